/** `Worker`, which leases the records of a queue and calls a handler for each. */

import { inspect } from "node:util";

import { type Handle, encode, run, signalOf } from "./native.js";
import { StoredRecord } from "./types.js";

/** A record that a worker has leased from a queue. */
export interface Job {
  readonly record: StoredRecord;
  /** The number of this attempt at the record, starting at 1. */
  readonly attempt: number;
}

/** The options of `Client.worker`. */
export interface WorkerOptions {
  /** The number of records that are handled at a time; 1 by default. */
  concurrency?: number;
  /**
   * The duration of a lease. If the process exits, its records are redelivered after this time; 30
   * s by default.
   */
  leaseMs?: number;
  /** The worker's name, which `logmill queue pending` shows. */
  name?: string;
}

/** A handler's result for a record that it does not acknowledge. */
export class Verdict {
  /** @internal */
  readonly request: string;

  private constructor(request: object) {
    this.request = encode(request);
  }

  /**
   * Fails the attempt, so that the record is tried again. Without `afterMs`, the queue's backoff
   * applies.
   */
  static retry(reason: string, options: { afterMs?: number } = {}): Verdict {
    return new Verdict({ retry: { ...options, reason: wellFormed(reason) } });
  }

  /** Makes the record a dead letter at once, without further attempts. */
  static reject(reason: string): Verdict {
    return new Verdict({ reject: { reason: wellFormed(reason) } });
  }
}

/** Handles the records of a queue. It leases none until `run` is called. */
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
   * The promise resolves once the running handlers have returned and their results are durable.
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
      for (let next = await run(worker.next()); next; next = await run(worker.next())) {
        const job = { record: new StoredRecord(next.record), attempt: next.attempt };
        void handle(handler, job, next.handle);
      }
    } finally {
      signal?.removeEventListener("abort", stop);
    }
  }
}

/** Calls the handler for a job, and reports its result or exception through the job's `lease`. */
async function handle(handler: (job: Job) => unknown, job: Job, lease: Handle): Promise<void> {
  try {
    const result = await handler(job);
    await run(lease.call(result instanceof Verdict ? result.request : '"done"'));
  } catch (error) {
    console.warn("the handler of a worker has failed:", error);
    const reason = error instanceof Error ? `${error}` : inspect(error);
    await run(lease.call(Verdict.retry(reason).request));
  }
}

/** Replaces lone surrogates, which UTF-8 cannot encode. */
function wellFormed(text: string): string {
  return Buffer.from(text).toString();
}
