/** `TestHost`, which replaces the broker for direct calls of a handler, and its in-memory data. */

import { type Bytes, type Data, toBytes } from "../bytes.js";
import { checkFields, checkInteger, isPromise } from "../check.js";
import type { CallHost, ConsumerHost, Progress } from "../host.js";
import type { CallError } from "../response.js";
import type { Level, Position } from "../services.js";
import { createRandom } from "./random.js";
import { type TestFetch, TestRequest, readableValues } from "./readable.js";
import { Responses, type TestResponse, copyResult, missingResponse } from "./responses.js";
import { withHost } from "./scope.js";
import { Suspension } from "./suspension.js";

/** The options of a `TestHost`. */
export interface HostOptions {
  /** The initial time, in milliseconds since the Unix epoch. */
  nowMs?: number | undefined;
  /** The seed of the random numbers; the default is 0. */
  seed?: number | undefined;
  /** The initial keys and values of `state`. */
  state?: Record<string, Data> | undefined;
  /**
   * The idempotency keys that earlier records have claimed, each with the position of its record.
   */
  claimed?: Record<string, Position> | undefined;
}

/** The names of the fields of `HostOptions`. */
export const HOST_FIELDS = ["nowMs", "seed", "state", "claimed"];

/** A line of the module's log. */
export interface LogLine {
  readonly level: Level;
  readonly text: string;
}

/** The data that a test host or driver keeps in place of the broker. */
export class Memory {
  timeMs: number;
  state: Map<string, Bytes>;
  readonly seed: number;
  /** The position of the record that has claimed each idempotency key. */
  readonly claimed: Map<string, Position>;
  /** The idempotency keys that were claimed during the test, in order. */
  readonly claims = new Set<string>();
  readonly requests: TestRequest[] = [];
  readonly responses = new Responses();
  readonly lines: LogLine[] = [];

  constructor({ nowMs = 0, seed = 0, state = {}, claimed = {} }: HostOptions) {
    this.timeMs = checkInteger("nowMs", nowMs);
    this.seed = checkInteger("seed", seed);
    this.state = new Map(
      Object.entries(state).map(([key, value]) => [key, toBytes("a state value", value)]),
    );
    this.claimed = new Map(Object.entries(claimed));
  }

  readonly log = (level: Level, text: string): void => void this.lines.push({ level, text });

  nowMs(): number {
    return this.timeMs;
  }

  get(key: string): Bytes | undefined {
    return this.state.get(key)?.slice();
  }

  set(key: string, value: Data): void {
    this.state.set(key, new Uint8Array(toBytes("a state value", value)));
  }

  delete(key: string): void {
    this.state.delete(key);
  }

  /**
   * Claims idempotency keys for the record at `owner`. A key that has an owner already keeps it.
   */
  claim(keys: Iterable<string>, owner: Position): void {
    for (const key of keys) {
      if (!this.claimed.has(key)) this.claimed.set(key, owner);
      this.claims.add(key);
    }
  }

  /** Releases idempotency keys, so that any record can claim them again. */
  release(keys: Iterable<string>): void {
    for (const key of keys) {
      this.claimed.delete(key);
      this.claims.delete(key);
    }
  }
}

/**
 * Provides the log, clock, random numbers, state, claims and HTTP to code that a test calls directly.
 * It ignores verdicts, and `http.fetch` has its result at once. Entries, timers, tables and the
 * broker's rules for calls need a `TestDriver`.
 */
export class TestHost {
  readonly #memory: Memory;
  readonly #call: CallHost;
  readonly #fetches: TestFetch[] = [];

  /** Creates a host, by default at time 0. */
  constructor(options: HostOptions = {}) {
    checkFields("the options of a host", options, HOST_FIELDS);
    const memory = new Memory(options);
    this.#memory = memory;
    this.#call = { nowMs: () => memory.timeMs, randomBytes: createRandom(memory.seed) };
  }

  /** Supplies the result for a later call of `http.fetch`, as `TestDriver.respond` does. */
  respond(name: string, result: TestResponse | CallError): void {
    this.#memory.responses.add(name, result);
  }

  /**
   * Calls `work` with this host, which also drives `Date`, `Math.random`, `crypto` and `console`.
   * Throws or rejects if `work` makes a call for which the test has supplied no result.
   */
  run<T>(work: () => T): T {
    // An unanswered call suspends the work, so that it cannot catch the test's error.
    const suspension = new Suspension();
    let unanswered: TestFetch | undefined;
    const consumer = this.#createConsumer((call) => {
      unanswered ??= call;
      return suspension.suspend();
    });
    function checkAnswered(): void {
      if (unanswered) throw missingResponse(unanswered);
    }

    let result: T | undefined;
    try {
      result = withHost({ log: this.#memory.log, call: this.#call, consumer }, work, suspension);
      return isPromise(result) ? (Promise.resolve(result).finally(checkAnswered) as T) : result;
    } finally {
      if (!isPromise(result)) checkAnswered();
    }
  }

  /** The time that the module sees, in milliseconds since the Unix epoch. A test may set it. */
  get nowMs(): number {
    return this.#memory.timeMs;
  }

  set nowMs(ms: number) {
    this.#memory.timeMs = checkInteger("nowMs", ms);
  }

  /** Returns the keys and values of `state`. A value is a string if it is UTF-8. */
  state(): Record<string, Data> {
    return readableValues(this.#memory.state);
  }

  /** Returns the idempotency keys that were claimed for the first time, in order. */
  claims(): string[] {
    return [...this.#memory.claims];
  }

  /** Returns the requests of `http.send` and its shortcuts so far, in order. */
  requests(): TestRequest[] {
    return [...this.#memory.requests];
  }

  /** Returns the calls of `http.fetch` so far, in order. */
  fetches(): TestFetch[] {
    return [...this.#fetches];
  }

  /** Returns and clears the lines that the module has logged. */
  takeLog(): LogLine[] {
    return this.#memory.lines.splice(0);
  }

  /**
   * Creates the consumer services. `onUnanswered` handles each `http.fetch` for which the test has
   * supplied no result.
   */
  #createConsumer(onUnanswered: (call: TestFetch) => Progress): ConsumerHost {
    const memory = this.#memory;
    return {
      get: (key) => memory.get(key),
      set: (key, value) => memory.set(key, value),
      delete: (key) => memory.delete(key),
      claimKey(key) {
        const seen = memory.claimed.get(key);
        if (seen) return { isFirst: false, seen };
        memory.claims.add(key);
        return { isFirst: true };
      },
      send: (request) => void memory.requests.push(new TestRequest(request)),
      fetch: (name, request, safe) => {
        const call = { name, request: new TestRequest(request), safe };
        this.#fetches.push(call);
        const result = memory.responses.take(name);
        return result ? copyResult(result) : onUnanswered(call);
      },
    };
  }
}
