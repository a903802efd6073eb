/** Calls the methods of a module and checks their results, for a component and for a test alike. */

import { mismatch } from "../check.js";
import type { Message } from "../message.js";
import type { Consumer, Filter, Router, StreamModule } from "../module.js";
import { type CheckedOutput, checkRoutes } from "../output.js";
import type { Timer } from "../stream/keyed.js";
import { type Verdict, verdictChecker } from "../verdict.js";

/** One method of a module, such as `handle`: how to call it, and how to check its result. */
export interface Handler<Input, Result> {
  call(module: object, input: Input): unknown;
  /**
   * Checks and converts the result of `call`, or the value of its promise. Throws if it has the
   * wrong type.
   */
  check(result: unknown): Result;
}

export const handle: Handler<Message, Verdict> = {
  call: (module, message) => (module as Consumer).handle(message),
  check: verdictChecker("the result of handle"),
};

export const onTimer: Handler<Timer, Verdict> = {
  call: (module, timer) => (module as StreamModule).onTimer(timer),
  check: verdictChecker("the result of onTimer"),
};

export const route: Handler<Message, CheckedOutput[]> = {
  call: (module, message) => (module as Router).route(message),
  check: checkRoutes,
};

export const matches: Handler<Message, boolean> = {
  call: (module, message) => (module as Filter).matches(message),
  check(result) {
    if (typeof result !== "boolean") throw mismatch("the result of matches", "a boolean", result);
    return result;
  },
};

export function neverSettled(): Error {
  return new Error("the handler's promise never settled");
}

const METHODS = { consumer: "handle", stream: "handle", router: "route", filter: "matches" };

/**
 * Returns a module's instance, or throws if it lacks the method that its kind needs. The class
 * cannot be checked instead, since the method may be a field.
 */
export function checkInstance<M extends object>(kind: keyof typeof METHODS, module: M): M {
  if (typeof Reflect.get(module, METHODS[kind]) === "function") return module;
  throw new TypeError(`${module.constructor.name} must have the method ${METHODS[kind]}`);
}
