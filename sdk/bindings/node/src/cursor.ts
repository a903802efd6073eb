/** Asynchronous iterators that read from the broker. */

import { setImmediate } from "node:timers/promises";

import { CALLS_PER_TURN, type Handle, run, signalOf } from "./native.js";
import { type Abortable, type Omitted, StoredRecord } from "./types.js";

/**
 * A sequence of items that are read from the broker. Await each call before the next. Leaving a
 * `for await` loop early closes the cursor.
 */
export class Cursor<T> implements AsyncIterable<T> {
  /** @internal */
  protected readonly handle: Handle;
  readonly #convert: (item: any) => T;
  readonly #signal: AbortSignal | undefined;
  /** The items that have arrived but are not returned yet, in reverse order. */
  #ready: unknown[] = [];
  #calls = 0;

  /** @internal */
  constructor(handle: Handle, convert: (item: any) => T, signal: AbortSignal | undefined) {
    this.handle = handle;
    this.#convert = convert;
    this.#signal = signal;
  }

  /** Waits for the next item, and returns undefined at the end. Aborting the call loses no item. */
  async next(options: Abortable = {}): Promise<T | undefined> {
    const signal = signalOf(options) ?? this.#signal;
    if (++this.#calls % CALLS_PER_TURN === 0) await setImmediate();
    signal?.throwIfAborted();

    while (this.#ready.length === 0) {
      const items: unknown[] | undefined = await run(this.handle.next(), signal);
      if (items === undefined) return undefined;
      this.#ready = items.reverse().concat(this.#ready);
    }
    return this.#convert(this.#ready.pop());
  }

  /**
   * Ends the iteration, even if a call of `next` is waiting. A member of a consumer group commits
   * its offsets and leaves.
   */
  close(): Promise<void> {
    this.#ready = [];
    return run(this.handle.call('"close"'));
  }

  [Symbol.asyncIterator](): AsyncIterator<T, undefined> {
    return {
      next: () =>
        this.next().then(
          (value) =>
            value === undefined ? { done: true, value: undefined } : { done: false, value },
          (error) => this.close().then(() => Promise.reject(error)),
        ),
      return: () => this.close().then(() => ({ done: true, value: undefined })),
    };
  }

  [Symbol.asyncDispose](): Promise<void> {
    return this.close();
  }
}

/** A cursor over the records of a topic. The records of one partition are in order. */
export class Subscription extends Cursor<StoredRecord> {
  /** @internal */
  constructor(handle: Handle, signal: AbortSignal | undefined) {
    super(handle, (fields) => new StoredRecord(fields), signal);
  }

  /**
   * Commits the group's offsets for all records that were returned so far, including the last one.
   */
  async commit(options: Abortable = {}): Promise<void> {
    return run(this.handle.call('"commit"'), signalOf(options));
  }

  /**
   * Counts the records that the subscription has skipped so far, because they were removed or
   * unreadable.
   */
  omitted(): Promise<Omitted> {
    return run(this.handle.call('"omitted"'));
  }
}
