/** Replaces the broker for direct calls of a handler. */

import { type Bytes, type Data, toBytes } from "../bytes.js";
import { checkFields, checkInteger } from "../check.js";
import type { CallHost, ConsumerHost, Host } from "../host.js";
import type { HttpRequest } from "../http.js";
import type { Level, Position } from "../services.js";
import { TestRequest, readableValues } from "./readable.js";
import { withHost } from "./scope.js";

/** The options of a `TestHost`. */
export interface HostOptions {
  /** The time, in milliseconds since the Unix epoch. */
  nowMs?: number | undefined;
  /** The seed of the random numbers; the default is 0. */
  seed?: number | undefined;
  /** The initial keys and values of `state`. */
  state?: Record<string, Data> | undefined;
  /** The idempotency keys that earlier records have claimed. */
  claimed?: Record<string, Position> | undefined;
}

export const HOST_FIELDS = ["nowMs", "seed", "state", "claimed"];

/** A line of the module's log. */
export interface LogLine {
  readonly level: Level;
  readonly text: string;
}

/** The contents of a test host, and the module's access to them. */
export class Memory implements CallHost, ConsumerHost {
  timeMs: number;
  state: Map<string, Bytes>;
  readonly claimed: Map<string, Position>;
  readonly claims: string[] = [];
  readonly requests: TestRequest[] = [];
  readonly lines: LogLine[] = [];
  #random: bigint;

  constructor({ nowMs = 0, seed = 0, state = {}, claimed = {} }: HostOptions) {
    this.timeMs = checkInteger("nowMs", nowMs);
    this.#random = BigInt(checkInteger("seed", seed));
    this.state = new Map(
      Object.entries(state).map(([key, value]) => [key, toBytes("a state value", value)]),
    );
    this.claimed = new Map(Object.entries(claimed));
  }

  readonly log = (level: Level, text: string): void => void this.lines.push({ level, text });

  nowMs(): number {
    return this.timeMs;
  }

  /** SplitMix64 with one byte per step, as in the Rust SDK's test host. */
  randomBytes(count: number): Bytes {
    return new Uint8Array(count).map(() => {
      let z = (this.#random = BigInt.asUintN(64, this.#random + 0x9e37_79b9_7f4a_7c15n));
      z = BigInt.asUintN(64, (z ^ (z >> 30n)) * 0xbf58_476d_1ce4_e5b9n);
      z = BigInt.asUintN(64, (z ^ (z >> 27n)) * 0x94d0_49bb_1331_11ebn);
      return Number((z ^ (z >> 31n)) & 0xffn);
    });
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

  claimKey(key: string): ReturnType<ConsumerHost["claimKey"]> {
    const seen = this.claimed.get(key);
    if (seen) return { isFirst: false, seen };
    if (!this.claims.includes(key)) this.claims.push(key);
    return { isFirst: true };
  }

  send(request: HttpRequest): void {
    this.requests.push(new TestRequest(request));
  }
}

/**
 * Provides the log, clock, random numbers, state, claims and HTTP to code that a test calls directly.
 * It ignores verdicts. Entries, timers and tables need a `TestDriver`.
 */
export class TestHost {
  readonly #memory: Memory;

  /** Creates a host, by default at time 0. */
  constructor(options: HostOptions = {}) {
    checkFields("the options of a host", options, HOST_FIELDS);
    this.#memory = new Memory(options);
  }

  /** Calls `work` with this host, which also drives `Date`, `Math.random`, `crypto` and `console`. */
  run<T>(work: () => T): T {
    const memory = this.#memory;
    const host: Host = { log: memory.log, call: memory, consumer: memory };
    return withHost(host, work);
  }

  /** The time, in milliseconds since the Unix epoch. */
  get nowMs(): number {
    return this.#memory.timeMs;
  }

  set nowMs(ms: number) {
    this.#memory.timeMs = checkInteger("nowMs", ms);
  }

  /** Returns the state. A value is a string if it is UTF-8. */
  state(): Record<string, Data> {
    return readableValues(this.#memory.state);
  }

  /** Returns the keys that were claimed for the first time, in order. */
  claims(): string[] {
    return [...this.#memory.claims];
  }

  /** Returns the HTTP requests so far, in order. */
  requests(): TestRequest[] {
    return [...this.#memory.requests];
  }

  /** Returns and clears the log. */
  takeLog(): LogLine[] {
    return this.#memory.lines.splice(0);
  }
}
