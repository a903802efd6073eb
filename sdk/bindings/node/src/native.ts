/** Loads the addon of `native/lib.rs`, and runs its operations on the event loop. */

import { existsSync } from "node:fs";
import { createRequire } from "node:module";
import { fileURLToPath } from "node:url";

import { LogmillError } from "./error.js";
import type { Abortable, Data } from "./types.js";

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

export interface Operation {
  poll(wakeups: Wakeups, token: number): any;
  cancel(): void;
}

interface Wakeups {
  take(): number[];
}

interface Addon {
  connect(options: string): Operation;
  finishAll(scope: number): Operation;
  Wakeups: new (notify: () => void) => Wakeups;
}

/** Calls that never have to wait would keep timers and IO from running. */
export const CALLS_PER_TURN = 1024;

function load(): Addon {
  const platform = `${process.platform}-${process.arch}`;
  const path = fileURLToPath(new URL(`../logmill.${platform}.node`, import.meta.url));
  if (!existsSync(path)) throw new Error(`this package of @logmill/client is not for ${platform}`);
  return createRequire(import.meta.url)(path);
}

export const addon = load();
/** The function that polls each waiting operation. */
const waiting = new Map<number, () => void>();
const wakeups = new addon.Wakeups(() => wakeups.take().forEach((token) => waiting.get(token)?.()));
/** Keeps the process alive while an operation waits. */
const keepAlive = setInterval(() => {}, 2 ** 30).unref();
/** The waiting operations of each signal, which warns about more than ten listeners. */
const abortable = new WeakMap<AbortSignal, Set<() => void>>();
let lastToken = 0;

function operationsOf(signal: AbortSignal): Set<() => void> {
  const operations = abortable.get(signal) ?? new Set();
  if (!abortable.has(signal)) {
    abortable.set(signal, operations);
    signal.addEventListener("abort", () => operations.forEach((poll) => poll()), { once: true });
  }
  return operations;
}

/** Polls an operation at once, and then until it ends. An abort cancels it. */
export function run(operation: Operation, signal?: AbortSignal): Promise<any> {
  const token = (lastToken = (lastToken + 1) >>> 0);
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
      if (!waiting.delete(token)) return;
      if (signal) operationsOf(signal).delete(poll);
      if (waiting.size === 0) keepAlive.unref();
    }
    poll();
  });
}

/** Encodes a request. A number that JSON cannot represent would become null, and so be ignored. */
export function encode(request: unknown): string {
  return JSON.stringify(request, (name, value: unknown) => {
    if (typeof value !== "number" || Number.isSafeInteger(value)) return value;
    throw new RangeError(`${name} must be an integer, got ${value}`);
  });
}

/** Returns the signal of a call that has no other options. */
export function signalOf(options: Abortable): AbortSignal | undefined {
  for (const name of Object.keys(checked(options))) {
    if (name !== "signal") throw new TypeError(`this call has no option ${name}`);
  }
  return options.signal;
}

/** Destructuring would accept a number as options, and so ignore it. */
export function checked<T extends object>(options: T): T {
  if (typeof options === "object") return options;
  throw new TypeError(`the options must be an object, got ${options}`);
}
