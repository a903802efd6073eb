/** Finds the exceptions that nothing catches in a component. In a test, Node reports them. */

import { mismatch } from "../check.js";
import { host } from "../host.js";
import { drain } from "./settle.js";
import { completeTrace } from "./trace.js";

const unhandled = new Set<Promise<unknown>>();
let isWatching = false;
let hasUsedPromise = false;

export function trackRejections(): void {
  let constructor: unknown = Promise;
  Object.defineProperties(Promise.prototype, {
    // The engine sets this when a promise is rejected without a handler, and when it gets one
    // later. See `bin/engine.mjs`.
    $logmillHandled: {
      configurable: true,
      set(this: Promise<unknown>, isHandled: number) {
        hasUsedPromise = true;
        if (isHandled) return void unhandled.delete(this);
        unhandled.add(this);
        if (!isWatching) void logUnhandled(this);
      },
    },
    // Both `then` and `await` read this.
    constructor: {
      get() {
        hasUsedPromise = true;
        return constructor;
      },
      set(this: object, value: unknown) {
        if (this === Promise.prototype) constructor = value;
        else
          Object.defineProperty(this, "constructor", { value, writable: true, configurable: true });
      },
    },
  });
  // The engine's own function discards exceptions.
  globalThis.queueMicrotask = (callback) => {
    if (typeof callback !== "function") throw mismatch("a microtask", "a function", callback);
    void Promise.resolve().then(() => void callback());
  };
}

/** For a rejection that can no longer fail its call. */
async function logUnhandled(promise: Promise<unknown>): Promise<void> {
  // An async function that returns the promise handles it one step later.
  await undefined;
  await undefined;
  if (!unhandled.delete(promise)) return;
  try {
    await promise;
  } catch (thrown) {
    logNotAwaited(thrown);
  }
}

export function logNotAwaited(thrown: unknown): void {
  host().log("error", `Not awaited: ${completeTrace(thrown)}`);
}

export function beginCall(): void {
  isWatching = true;
  hasUsedPromise = false;
}

/** Ends the call, unless it has used a promise and therefore needs `endAsyncCall`. */
export function tryEndCall(): boolean {
  isWatching = hasUsedPromise;
  return !hasUsedPromise;
}

/** Lets all promises of the call run, and throws the first exception that none has handled. */
export async function endAsyncCall(): Promise<void> {
  await drain();
  isWatching = false;
  const [first] = unhandled;
  unhandled.clear();
  await first;
}
