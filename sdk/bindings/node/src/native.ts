/**
 * Loads the native addon of `native/lib.rs`, and runs its operations on the event loop.
 *
 * An *operation* is a call into Rust that this thread polls. While it is pending, the addon reports
 * its *token*, a number, whenever it should be polled again.
 */

import { existsSync } from "node:fs";
import { createRequire } from "node:module";
import { fileURLToPath } from "node:url";

import { LogmillError } from "./error.js";
import type { Abortable, Data } from "./types.js";

/** A reference to a Rust object: a client, producer, delivery, cursor, worker or job. */
export interface Handle {
  call(request: string, data?: Data): Operation;
  send(
    isAwaited: boolean,
    value: Data | null,
    key: Data | undefined,
    headers: readonly (readonly [string, Data])[] | undefined,
    idempotencyKey: string | undefined,
    partition: number | undefined,
    createTimeMs: number | undefined,
  ): Operation;
  next(): Operation;
}

/** A call into Rust that is in progress. */
export interface Operation {
  /** Returns the result, an object with a `failure`, or null while the operation is pending. */
  poll(wakeups: Wakeups, token: number): any;
  cancel(): void;
}

/** The tokens of the operations that should be polled again. */
interface Wakeups {
  take(): number[];
}

interface Addon {
  connect(options: string): Operation;
  finishAll(scope: number): Operation;
  Wakeups: new (notify: () => void) => Wakeups;
}

/**
 * A producer or cursor yields to the event loop after this many calls. Calls that never have to
 * wait would otherwise keep timers and IO from running.
 */
export const CALLS_PER_TURN = 1024;

function load(): Addon {
  const platform = `${process.platform}-${process.arch}`;
  const path = fileURLToPath(new URL(`../logmill.${platform}.node`, import.meta.url));
  if (!existsSync(path)) throw new Error(`this package of @logmill/client is not for ${platform}`);
  return createRequire(import.meta.url)(path);
}

export const addon = load();
/** The function that polls each waiting operation, by its token. */
const waiting = new Map<number, () => void>();
const wakeups = new addon.Wakeups(() => wakeups.take().forEach((token) => waiting.get(token)?.()));
/** An idle timer that keeps the process alive while an operation waits. */
const keepAlive = setInterval(() => {}, 2 ** 30).unref();
/**
 * The poll functions of the waiting operations, by their abort signal. They share one listener,
 * since Node warns about more than ten on a signal.
 */
const abortable = new WeakMap<AbortSignal, Set<() => void>>();
let lastToken = 0;

/** Returns the poll functions that a signal's abort calls, and adds its listener on first use. */
function operationsOf(signal: AbortSignal): Set<() => void> {
  const operations = abortable.get(signal) ?? new Set();
  if (!abortable.has(signal)) {
    abortable.set(signal, operations);
    signal.addEventListener("abort", () => operations.forEach((poll) => poll()), { once: true });
  }
  return operations;
}

/**
 * Polls an operation at once, and then whenever it is woken, until it ends. Aborting `signal`
 * cancels the operation.
 */
export function run(operation: Operation, signal?: AbortSignal): Promise<any> {
  lastToken = (lastToken + 1) >>> 0;
  const token = lastToken;
  return new Promise((resolve, reject) => {
    function poll(): void {
      try {
        signal?.throwIfAborted();
        const result = operation.poll(wakeups, token);
        if (result === null) {
          if (waiting.size === 0) keepAlive.ref();
          waiting.set(token, poll);
          if (signal) operationsOf(signal).add(poll);
          return;
        }
        if (result?.failure) throw new LogmillError(result.failure);
        resolve(result);
      } catch (error) {
        operation.cancel();
        reject(error);
      }

      // The operation has ended.
      if (!waiting.delete(token)) return;
      if (signal) operationsOf(signal).delete(poll);
      if (waiting.size === 0) keepAlive.unref();
    }
    poll();
  });
}

/**
 * Encodes a request as JSON. Throws for a number that is not a safe integer, since JSON would turn
 * `NaN` or `Infinity` into null, which the addon ignores.
 */
export function encode(request: unknown): string {
  return JSON.stringify(request, (name, value: unknown) => {
    if (typeof value !== "number" || Number.isSafeInteger(value)) return value;
    throw new RangeError(`${name} must be an integer, got ${value}`);
  });
}

/** Returns the signal of a call that has no other options. Throws if `options` has any. */
export function signalOf(options: Abortable): AbortSignal | undefined {
  for (const name of Object.keys(checked(options))) {
    if (name !== "signal") throw new TypeError(`this call has no option ${name}`);
  }
  return options.signal;
}

/**
 * Returns `options`, or throws if it is not an object. Destructuring would accept a number, and so
 * ignore it.
 */
export function checked<T extends object>(options: T): T {
  if (typeof options === "object") return options;
  throw new TypeError(`the options must be an object, got ${options}`);
}
