/** Handles the records of a queue. */

import { inspect } from "node:util";

import { type Handle, encode, run, signalOf } from "./native.js";
import { StoredRecord } from "./types.js";

/** A record that a worker has leased from a queue. */
export interface Job {
  readonly record: StoredRecord;
  /** 1 for the first attempt. */
  readonly attempt: number;
}

export interface WorkerOptions {
  /** The number of records that are handled at a time; 1 by default. */
  concurrency?: number;
  /** If the process exits, its records are redelivered after this time; 30 s by default. */
  leaseMs?: number;
  /** The name that `logmill queue pending` shows. */
  name?: string;
}

/** A handler's result for a record that it does not acknowledge. */
export class Verdict {
  /** @internal */
  readonly request: string;

  private constructor(request: object) {
    this.request = encode(request);
  }

  /** The attempt has failed. Without `afterMs`, the queue's backoff applies. */
  static retry(reason: string, options: { afterMs?: number } = {}): Verdict {
    return new Verdict({ retry: { ...options, reason: wellFormed(reason) } });
  }

  /** The record becomes a dead letter now. */
  static reject(reason: string): Verdict {
    return new Verdict({ reject: { reason: wellFormed(reason) } });
  }
}

export class Worker {
  readonly #start: () => Promise<Handle>;

  /** @internal */
  constructor(start: () => Promise<Handle>) {
    this.#start = start;
  }

  /**
   * Calls `handler` for each record, until `signal` is aborted. Returning acknowledges the record,
   * unless the result is a {@link Verdict}. An exception is a failed attempt.
   *
   * It resolves once the running calls have returned and their results are durable.
   */
  async run(handler: (job: Job) => unknown, options: { signal?: AbortSignal } = {}): Promise<void> {
    if (typeof handler !== "function") throw new TypeError("the handler must be a function");
    const signal = signalOf(options);
    if (signal?.aborted) return;
    const worker = await this.#start();
    const stop = () => void run(worker.call('"stop"'));
    signal?.addEventListener("abort", stop);
    if (signal?.aborted) stop();
    try {
      for (let job; (job = await run(worker.next()));) {
        void handle(
          handler,
          { record: new StoredRecord(job.record), attempt: job.attempt },
          job.handle,
        );
      }
    } finally {
      signal?.removeEventListener("abort", stop);
    }
  }
}

async function handle(handler: (job: Job) => unknown, job: Job, lease: Handle): Promise<void> {
  try {
    const result = await handler(job);
    await run(lease.call(result instanceof Verdict ? result.request : '"done"'));
  } catch (error) {
    console.warn("the handler of a worker has failed:", error);
    await run(
      lease.call(Verdict.retry(error instanceof Error ? `${error}` : inspect(error)).request),
    );
  }
}

/** Replaces lone surrogates, which UTF-8 cannot encode. */
function wellFormed(text: string): string {
  return Buffer.from(text).toString();
}
