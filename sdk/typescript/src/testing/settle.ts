/** Waits for the promise of a handler. */

import { neverSettled } from "../runtime/handlers.js";

// These are read before `replaceGlobals`, or a test's fake timers, can replace them.
const startTimer = setTimeout.bind(globalThis);
const stopTimer = clearTimeout.bind(globalThis);

/** Resolves once all promise jobs have run, including those that they add. */
export function nextTask(): Promise<void> {
  return new Promise((resolve) => startTimer(resolve, 0));
}

/** Settles as `promise` does, or rejects if that is still pending after `waitMs`. */
export function settle(promise: PromiseLike<unknown>, waitMs: number): Promise<unknown> {
  return new Promise((resolve, reject) => {
    const timer = startTimer(() => reject(neverSettled()), waitMs);
    promise.then(
      (value) => {
        stopTimer(timer);
        resolve(value);
      },
      (error: unknown) => {
        stopTimer(timer);
        reject(error);
      },
    );
  });
}
