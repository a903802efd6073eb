/**
 * The *host*: the functions that the broker offers to a module. A component implements them with
 * its imports, and the test host imitates them.
 */

import type { Bytes, Data } from "./bytes.js";
import type { HttpRequest } from "./http.js";
import type { Claim, Level } from "./services.js";
import type { Due, Entry } from "./stream/keyed.js";

/**
 * The broker's functions, whose callers have checked all arguments. A group of functions is
 * undefined where the module cannot use it.
 */
export interface Host {
  log(level: Level, text: string): void;
  readonly call?: CallHost | undefined;
  readonly consumer?: ConsumerHost | undefined;
  readonly stream?: StreamHost | undefined;
}

/** The functions that every kind of module has while one of its handlers runs. */
export interface CallHost {
  nowMs(): number;
  randomBytes(count: number): Bytes;
}

/** The functions of consumers and stream modules: state, idempotency keys and HTTP. */
export interface ConsumerHost {
  get(key: string): Bytes | undefined;
  set(key: string, value: Data): void;
  delete(key: string): void;
  claimKey(key: string): Claim;
  send(request: HttpRequest): void;
  fetch(name: string, request: HttpRequest, isSafe: boolean): Progress;
}

/** The state of an HTTP call. After `pending`, the host discards the current run of the handler. */
export type Progress = { readonly kind: "pending" } | CallResult;

export type CallResult = Responded | Failed;

/** The final response to an HTTP call. The names of its headers are in lowercase. */
export interface Responded {
  readonly kind: "responded";
  readonly status: number;
  readonly headers: readonly (readonly [string, Bytes])[];
  readonly body: Bytes;
}

/** An HTTP call that has no final response. `CallError` describes the fields. */
export interface Failed {
  readonly kind: "failed";
  readonly reason: string;
  readonly status: number | undefined;
  readonly mayHaveArrived: boolean;
}

/**
 * The functions that only stream modules have: the entries of the current key, tables and clocks.
 */
export interface StreamHost {
  get(name: string): Bytes | undefined;
  set(name: string, value: Data, due: Due | undefined): void;
  delete(name: string): void;
  scan(prefix: string, after: string | undefined, max: number): Entry[];
  lookUp(topic: string, key: Data): Bytes | undefined;
  /**
   * Returns whether the answer holds for the rest of the batch. Throws if the layout does not fit
   * that of an earlier version.
   */
  declare(name: string, layout: string): boolean;
  eventTimeMs(): number;
  watermarkMs(): number;
  processingTimeMs(): number;
}

/** The host that the SDK's functions call. It is replaced for each call of a handler. */
export let currentHost: Host = { log() {} };

/** The number of the broker's current call of the module, all of whose records are of one lane. */
export let batchNumber = 0;

export function beginBatch(): void {
  batchNumber++;
}

/** Makes `next` the current host, and returns the previous one. */
export function replaceHost(next: Host): Host {
  const previous = currentHost;
  currentHost = next;
  return previous;
}

export function callHost(what: string): CallHost {
  return currentHost.call ?? missing(what, "a handler");
}

export function consumerHost(what: string): ConsumerHost {
  return currentHost.consumer ?? missing(what, "a Consumer or StreamModule");
}

export function streamHost(what: string): StreamHost {
  return currentHost.stream ?? missing(what, "a StreamModule");
}

/**
 * Throws the error for using the feature `what` where it is unavailable. `user` names the kinds of
 * modules that have it.
 */
function missing(what: string, user: string): never {
  const text = currentHost.call
    ? `only ${user} can use ${what}`
    : `cannot use ${what} outside a handler: at the top level, in a constructor, in a promise ` +
      "that the handler does not await, or in a test without a TestDriver or TestHost";
  throw new Error(text);
}
