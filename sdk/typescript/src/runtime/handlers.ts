/** Calls the methods of a module and checks their results, for a component and for a test alike. */

import { mismatch } from "../check.js";
import type { InvalidRecord } from "../invalid-record.js";
import { ValidationError, describeIssue } from "../json.js";
import type { Message } from "../message.js";
import type { Consumer, Filter, Router, StreamModule } from "../module.js";
import { type CheckedOutput, checkRoutes } from "../output.js";
import type { Timer } from "../stream/keyed.js";
import { Verdict, verdictChecker } from "../verdict.js";
import { withLocation } from "./trace.js";

/**
 * The broker reports a dead-letter verdict whose text has this prefix as the failure
 * `invalid-record`. The rest of the text is the failure's detail.
 */
export const INVALID_RECORD_PREFIX = "invalid-record: ";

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

/** The maximum number of a validator's issues that a dead letter lists. */
const ISSUES_MAX = 10;

/**
 * Returns the verdict for a record for which a module's `handle` has thrown `error`.
 *
 * Dead letters are grouped by the first line of their text. So each issue of a validator gets its
 * own line, and records with the same first issue form one group.
 */
export function invalidRecordVerdict(error: InvalidRecord): Verdict {
  const issues = error instanceof ValidationError ? error.issues.slice(0, ISSUES_MAX) : [];
  const [first = error.message, ...others] = issues.map(describeIssue);
  const lines = [withLocation(first, error), ...others];
  return Verdict.deadLetter(INVALID_RECORD_PREFIX + lines.join("\n"));
}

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
