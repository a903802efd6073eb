/**
 * Imitates the broker's rules for `http.fetch`.
 *
 * A handler cannot wait for a response. A call without a stored result is *pending* and ends the run.
 * The driver undoes that run, stores the call's result, and runs the handler again from its start.
 * So one attempt has several runs, and a record or timer has one history across all its attempts.
 *
 * An unsafe call is *pinned* unless it certainly had no effect. The invariant is that a pinned call
 * never changes and is never forgotten: each later run must repeat all pinned calls before it makes a
 * new unsafe call, or ends with done or drop. To make that possible, a run sees the time and the table
 * rows that the next pinned call was built from.
 */

import { type Bytes, type Data, byteLength, toBytes } from "../bytes.js";
import type { CallResult, Progress } from "../host.js";
import { type Failure, failed, requestProblem } from "./checks.js";
import type { TestFetch } from "./readable.js";
import { copyResult } from "./responses.js";

/** The maximum size of the name of an HTTP call. */
const NAME_BYTES_MAX = 128;
/** The most HTTP calls that one run of a handler may make. */
const CALLS_MAX = 32;
/** The most calls that an attempt may send. It stops a handler whose calls differ in each run. */
const SENDS_MAX = 2 * CALLS_MAX;

/** The table rows that a run has read, by table and key. A missing row is undefined. */
type Rows = Map<string, Bytes | undefined>;

/** An HTTP call in the history of a record or timer, with the inputs that it was built from. */
interface StoredCall {
  readonly call: TestFetch;
  /** The time that the handler saw before the call. */
  readonly timeMs: number;
  /** The rows that the handler read before the call. */
  readonly rows: Rows;
  /** The call's result, or undefined while the call has to be sent. */
  result: CallResult | undefined;
  /** Whether the call is unsafe and may have had an effect, so that later runs must repeat it. */
  isPinned: boolean;
}

/** The HTTP calls of one record or timer, across all its attempts and runs. */
export class CallHistory {
  /** The idempotency keys that the record had claimed when it sent an unsafe call. */
  readonly claims = new Set<string>();
  /** The calls that the current attempt has sent. */
  sent: TestFetch[] = [];
  /** The call that has ended the current run, and that the driver has to send. */
  pending: TestFetch | undefined;

  readonly #clock: { nowMs(): number };
  /** The stored calls by name, oldest first. */
  readonly #stored = new Map<string, StoredCall>();
  /** The names of the calls that the current run has made. */
  #usedNames = new Set<string>();
  /** The table rows that the current run has read. */
  #rows: Rows = new Map();

  constructor(clock: { nowMs(): number }) {
    this.#clock = clock;
  }

  /**
   * Prepares the history for a new attempt, by forgetting the calls after the last pinned one.
   *
   * Pinned calls that have failed will be sent again.
   */
  beginAttempt(): void {
    this.sent = [];

    const calls = [...this.#stored.values()];
    while (calls.at(-1)?.isPinned === false) {
      const newest = calls.pop()!;
      this.#stored.delete(newest.call.name);
    }

    for (const stored of calls) {
      if (stored.isPinned && stored.result?.kind === "failed") {
        stored.result = undefined;
      }
    }
  }

  beginRun(): void {
    this.pending = undefined;
    this.#usedNames = new Set();
    this.#rows = new Map();
  }

  hasPinnedCall(): boolean {
    return [...this.#stored.values()].some((stored) => stored.isPinned);
  }

  /** Returns the time that the run sees: that of the next pinned call, or else the current time. */
  nowMs(): number {
    return this.#nextPinned()?.timeMs ?? this.#clock.nowMs();
  }

  /** Returns the value that the run sees for a table row, given the row's current value. */
  readRow(id: string, current: Bytes | undefined): Bytes | undefined {
    const earlier = this.#nextPinned()?.rows;
    const value = earlier?.has(id) ? earlier.get(id) : current;
    this.#rows.set(id, value);
    return value;
  }

  /**
   * Returns the failure of the attempt if the run must not make this call, and otherwise undefined.
   */
  checkCall(call: TestFetch): Failure | undefined {
    const problem = this.#problem(call);
    if (problem) return failed("invalid-call", `call "${call.name}": ${problem}`);

    const stored = this.#stored.get(call.name);
    if (stored && isSameRequest(stored.call, call)) return undefined;
    if (stored?.isPinned) {
      const detail = `the pinned call "${call.name}" now has another method, URL or body`;
      return failed("call-changed", detail);
    }

    if (this.sent.length >= SENDS_MAX) {
      const detail = `call "${call.name}" keeps changing; build the same request in each run`;
      return failed("invalid-call", detail);
    }

    return call.safe ? undefined : this.checkRepeated(`made the unsafe call "${call.name}"`);
  }

  /**
   * Returns the failure of the attempt if the run has not yet repeated all pinned calls. `action`
   * tells what the handler did instead, for the failure's text.
   */
  checkRepeated(action: string): Failure | undefined {
    const omitted = this.#nextPinned()?.call.name;
    if (omitted === undefined) return undefined;
    const detail = `the handler ${action} without repeating the pinned call "${omitted}"`;
    return failed("call-changed", detail);
  }

  /**
   * Returns the stored result of a call that has passed `checkCall`. If there is none, the call
   * becomes pending.
   */
  fetch(call: TestFetch): Progress {
    let stored = this.#stored.get(call.name);
    if (!stored || !isSameRequest(stored.call, call)) {
      const rows = new Map(this.#rows);
      stored = { call, timeMs: this.nowMs(), rows, result: undefined, isPinned: false };
      this.#stored.delete(call.name);
      this.#stored.set(call.name, stored);
    }
    this.#usedNames.add(call.name);

    if (stored.result) return copyResult(stored.result);
    this.pending = stored.call;
    return { kind: "pending" };
  }

  /**
   * Stores the result of the pending call. `claims` has the idempotency keys that its run has
   * claimed.
   */
  complete(call: TestFetch, result: CallResult, claims: Iterable<string>): void {
    const stored = this.#stored.get(call.name)!;
    stored.result = result;
    stored.isPinned = !call.safe && mayHaveHadEffect(result);
    this.sent.push(call);
    if (call.safe) return;
    for (const key of claims) this.claims.add(key);
  }

  /** Returns the oldest pinned call that the run has not repeated yet. */
  #nextPinned(): StoredCall | undefined {
    for (const [name, stored] of this.#stored) {
      if (stored.isPinned && !this.#usedNames.has(name)) return stored;
    }
    return undefined;
  }

  /**
   * Returns the reason why the broker would reject a call as invalid, or undefined if it is valid.
   */
  #problem({ name, request }: TestFetch): string | undefined {
    const nameBytes = byteLength(name);
    if (nameBytes === 0 || nameBytes > NAME_BYTES_MAX) {
      return `its name must have 1 to ${NAME_BYTES_MAX} bytes, got ${nameBytes}`;
    }
    if (this.#usedNames.has(name)) return "the run has already used this name; choose another";
    if (this.#usedNames.size >= CALLS_MAX) return `a run may make at most ${CALLS_MAX} calls`;
    return requestProblem(request);
  }
}

/** Whether the receiver may have acted on a request. A response of 4xx shows that it has not. */
function mayHaveHadEffect(result: CallResult): boolean {
  if (result.kind === "failed") return result.mayHaveArrived;
  return result.status < 400 || result.status >= 500;
}

/** Compares the method, URL and body of two calls. The headers may change from run to run. */
function isSameRequest({ request: a }: TestFetch, { request: b }: TestFetch): boolean {
  return a.method === b.method && a.url === b.url && isSameData(a.body, b.body);
}

function isSameData(a: Data, b: Data): boolean {
  const left = toBytes("a body", a);
  const right = toBytes("a body", b);
  return left.length === right.length && left.every((byte, index) => byte === right[index]);
}
