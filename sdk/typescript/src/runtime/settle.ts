/** Waits for the promises of a handler. */

// These are read before `replaceGlobals`, or a test's fake timers, can replace them.
const startTimer = setTimeout.bind(globalThis);
const stopTimer = clearTimeout.bind(globalThis);

/** Resolves once no other promise can run. The engine's wait takes no time. */
export function drain(): Promise<void> {
  return new Promise((resolve) => startTimer(resolve, 0));
}

/** Rejects if the promise is still pending after `waitMs`; the engine would trap on it. */
export function settle(promise: PromiseLike<unknown>, waitMs: number): Promise<unknown> {
  return new Promise((resolve, reject) => {
    const timer = startTimer(
      () => reject(new Error("the handler's promise never settled")),
      waitMs,
    );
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
