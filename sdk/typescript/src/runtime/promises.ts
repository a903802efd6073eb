/**
 * Runs a module's method and all its promises to their end in a component, so that none continues
 * in the next attempt. It also finds the rejections that nothing handles; in a test, Node reports
 * those.
 *
 * A *run* is one execution of a handler. It is *suspended* if it has to wait for an HTTP call or an
 * idempotency claim. The broker then discards its result, and calls the handler again later.
 */

import { isPromise, mismatch } from "../check.js";
import { type Host, replaceHost } from "../host.js";
import { type Handler, neverSettled } from "./handlers.js";
import { completeTrace } from "./trace.js";

/** The value that is thrown to end a suspended run. An `Error` would cost a stack trace. */
export const SUSPENDED = Symbol("suspended");

/** The promises of the current run that were rejected and have no handler, if any. */
let unhandled: Set<Promise<unknown>> | undefined;
let isSuspended = false;

/**
 * Notes that an HTTP call or a claim of the current run is pending. The broker ignores the result of
 * such a run, so the runner reports neither a promise that never settles nor any exception.
 */
export function suspendRun(): void {
  isSuspended = true;
}

/**
 * Starts collecting unhandled rejections, and replaces `queueMicrotask`. Call it once, before user
 * code runs.
 */
export function trackRejections(): void {
  // The patched engine sets this property when a promise is rejected without a handler, and when it
  // gets one later. See `bin/engine.mjs`.
  Object.defineProperty(Promise.prototype, "$logmillHandled", {
    configurable: true,
    set(this: Promise<unknown>, isHandled: number) {
      if (isHandled) unhandled?.delete(this);
      else (unhandled ??= new Set()).add(this);
    },
  });
  // The engine's own function discards exceptions, and the builder gives it another use.
  globalThis.queueMicrotask = (callback) => {
    if (typeof callback !== "function") throw mismatch("a microtask", "a function", callback);
    void Promise.resolve().then(() => void callback());
  };
}

/**
 * Returns a function that calls a method with a host, and returns its checked result or throws.
 * Promises that outlast the method get the host `idle`.
 */
export function createRunner(runEventLoop: () => void, idle: Host) {
  /**
   * Runs the event loop until it is empty, and returns the promise's value or throws its reason,
   * like a synchronous `await`.
   */
  function wait(promise: PromiseLike<unknown>): unknown {
    let outcome: { value: unknown } | { reason: unknown } | undefined;
    let isWaiting = true;
    void Promise.resolve(promise)
      .then(
        (value) => void (outcome = { value }),
        (reason: unknown) => void (outcome = { reason }),
      )
      .then(() => {
        // A later attempt may settle a promise that is stuck in this one, and must keep its host.
        if (isWaiting) replaceHost(idle);
      });
    runEventLoop();
    isWaiting = false;

    if (isSuspended) throw SUSPENDED;
    if (!outcome) throw neverSettled();
    if ("reason" in outcome) throw outcome.reason;
    return outcome.value;
  }

  /** Runs the remaining promises, and throws the first exception that none has handled. */
  function finish(): void {
    replaceHost(idle);
    runEventLoop();
    if (unhandled?.size) wait(unhandled.values().next().value!);
  }

  return function run<Input, Result>(
    host: Host,
    handler: Handler<Input, Result>,
    module: object,
    input: Input,
  ): Result {
    unhandled = undefined;
    isSuspended = false;
    replaceHost(host);

    let result;
    try {
      result = handler.call(module, input);
      if (isPromise(result)) result = wait(result);
    } catch (thrown) {
      try {
        finish();
      } catch (lost) {
        // This may be why the method has failed, or its promise has not settled.
        if (!isSuspended) idle.log("error", `Not awaited: ${completeTrace(lost)}`);
      }
      throw isSuspended ? SUSPENDED : thrown;
    }

    finish();
    if (isSuspended) throw SUSPENDED;
    return handler.check(result);
  };
}
