/**
 * `TestDriver`, which calls a module as one lane of the broker would.
 *
 * An *attempt* is one try at a record or timer. It has several *runs* of the handler if the handler
 * uses `http.fetch`, as `calls.ts` explains.
 */

import { type Bytes, type Data, toBytes } from "../bytes.js";
import { checkFields, checkInteger, mismatch } from "../check.js";
import { Config, type ConfigValue } from "../config.js";
import { InvalidRecord } from "../invalid-record.js";
import { Message, type MessageInit } from "../message.js";
import { type Kind, type ModuleClass, kindOf } from "../module.js";
import type { CallError } from "../response.js";
import {
  type Handler,
  INVALID_RECORD_PREFIX,
  checkInstance,
  handle,
  invalidRecordVerdict,
  matches,
  onTimer,
  route,
} from "../runtime/handlers.js";
import { describe } from "../runtime/trace.js";
import { Timer } from "../stream/keyed.js";
import { Verdict } from "../verdict.js";
import { CallHistory } from "./calls.js";
import { type Failure, Grants, checkVerdict, failed } from "./checks.js";
import { HOST_FIELDS, type HostOptions, type LogLine, Memory } from "./host.js";
import { Lane, keyId } from "./lane.js";
import {
  type TestFetch,
  type TestOutput,
  type TestRequest,
  readableOutput,
  readableValues,
} from "./readable.js";
import { type TestResponse, missingResponse } from "./responses.js";
import { type Identity, Run, type Subject } from "./run.js";
import { withHost } from "./scope.js";
import { type EventTime, Sources, eventTimeReader } from "./sources.js";

export type { Failure };

/**
 * A driver's default start time, 2030-01-01T00:00:00Z. It is later than the event times of most
 * tests, and windows of most sizes begin at it.
 */
const START_MS = 1_893_456_000_000;
/** The topic that stands for a timer where a record's position is needed, as in a claim. */
const TIMERS_TOPIC = "test.timers";
const DEFAULT_MAX_ATTEMPTS = 5;

/** The settings of the deployment in a test. For others, such as `idempotency`, use `logmill module test`. */
export interface DriverOptions extends HostOptions {
  /** The source topics, each with one partition. */
  on: readonly string[];
  /** The granted outputs, each as `[ALIAS=]TOPIC`. By default, all are granted. */
  out?: readonly string[] | undefined;
  /** Topics that are tables, whose rows the test sends. */
  tables?: readonly string[] | undefined;
  /** The deployment's configuration, which the module's constructor gets. */
  config?: Record<string, ConfigValue> | undefined;
  /**
   * The source of each record's event time. If it is set, the watermark is the lowest of the
   * sources' highest event times, minus `graceMs`, and stays 0 until each source has had a record
   * or is idle.
   */
  eventTime?: EventTime | undefined;
  /** The time by which the watermark stays behind the event times. The default is 0. */
  graceMs?: number | undefined;
  /**
   * A source without a record for this long no longer holds back the watermark. By default, no
   * source is ever idle.
   */
  idleMs?: number | undefined;
  /** The number of the first attempt for which `isLastAttempt` is true. The default is 5. */
  maxAttempts?: number | undefined;
}

/** The names of the fields of `DriverOptions`. */
const FIELDS = [
  ...HOST_FIELDS,
  "on",
  "out",
  "tables",
  "config",
  "eventTime",
  "graceMs",
  "idleMs",
  "maxAttempts",
];

/** A record for `TestDriver.send`. Its create time defaults to the driver's time. */
export type TestRecord = Pick<MessageInit, "key" | "value" | "json" | "headers" | "createTimeMs">;

/**
 * The result of an attempt. A router's result is done with its outputs, and a filter's is done or
 * drop.
 */
export type Result = Verdict | Failure;

/** An attempt at a record or timer. */
export interface Call {
  readonly input: Message | Timer;
  readonly result: Result;
  /** The calls of `http.fetch` that the attempt has sent, without those whose stored response it has reused. */
  readonly fetches: readonly TestFetch[];
}

/** The record handler of each kind of module, with its result converted to a verdict. */
const HANDLERS: Record<Kind, Handler<Message, Verdict>> = {
  consumer: handle,
  stream: handle,
  router: { call: route.call, check: (result) => Verdict.done(route.check(result)) },
  filter: {
    call: matches.call,
    check: (result) => (matches.check(result) ? Verdict.done() : Verdict.drop("no match")),
  },
};

/**
 * Runs a module of any kind with the broker's rules for verdicts, clocks, timers and limits. Await each
 * method that returns a promise before the next call, also across drivers.
 *
 * - Time passes only in `advance`. It starts at 2030-01-01T00:00:00Z.
 * - Due timers fire before a method returns: those in processing time first, then by time, key and name.
 * - A record or timer that is not done changes nothing, and is not retried until the test calls `retry`.
 * - An `InvalidRecord` from `handle` is the failure `invalid-record`. The broker retries neither that
 *   failure nor `missing-key`, so `retry` stands for a redrive after them.
 * - The module does not read its outputs.
 * - The handler runs again after each `http.fetch`, which gets its result from `respond`.
 * - Outputs and requests are checked as in the broker, except that all hosts and secrets are granted.
 */
export class TestDriver {
  readonly #kind: Kind;
  readonly #module: object;
  readonly #memory: Memory;
  readonly #lane: Lane;
  readonly #sources: Sources;
  readonly #grants: Grants;
  readonly #readEventTime: ReturnType<typeof eventTimeReader> | undefined;
  /** The module's `state` for each source topic. All sources of a stream module share one map. */
  readonly #states: Map<string, Map<string, Bytes>>;
  readonly #maxAttempts: number;
  /** The identity of each record or timer that has had an attempt, which `retry` continues with. */
  readonly #identities = new WeakMap<Message | Timer, Identity>();
  readonly #outputs: TestOutput[] = [];
  readonly #calls: Call[] = [];
  #timersFired = 0;
  #nextRandomStream = 0;
  #isBusy = false;

  /** Creates an instance of the module. Throws what its constructor throws. */
  constructor(module: ModuleClass, options: DriverOptions) {
    checkFields("the options of a driver", options, FIELDS);
    const {
      on,
      tables = [],
      eventTime,
      nowMs = START_MS,
      maxAttempts = DEFAULT_MAX_ATTEMPTS,
    } = options;
    if (!Array.isArray(on)) throw mismatch("on", "an array of topics", on);

    this.#kind = kindOf("the module", module);
    this.#maxAttempts = checkInteger("maxAttempts", maxAttempts, 1);
    this.#memory = new Memory({ ...options, nowMs });
    this.#lane = new Lane(this.#memory);
    this.#sources = new Sources(on, nowMs, options.graceMs, options.idleMs);
    this.#grants = new Grants(options.out);

    if (eventTime !== undefined) {
      this.#readEventTime = eventTimeReader(eventTime);
      this.#lane.watermarkMs = 0;
    }
    for (const topic of tables) this.#lane.tables.set(topic, new Map());

    const { state, log } = this.#memory;
    this.#states = new Map(
      on.map((topic) => [topic, this.#kind === "stream" ? state : new Map(state)]),
    );

    const config = new Config(options.config);
    this.#module = withHost({ log }, () => checkInstance(this.#kind, new module(config)));
  }

  /** The processing time, which `Date` shows during a call. */
  get nowMs(): number {
    return this.#memory.timeMs;
  }

  /** The lane's watermark, or the processing time if the driver has no `eventTime`. */
  get watermarkMs(): number {
    return this.#lane.clockMs("event");
  }

  /**
   * Appends a record to a source or table. The module handles a source's record, and then the timers
   * that have become due. Returns the record's result; for a table, that is done.
   */
  send(topic: string, record: TestRecord): Promise<Result> {
    return this.#step(() => this.#append(topic, record));
  }

  /** Lets time pass, and fires each timer as it becomes due. The watermark moves only if a source is idle. */
  async advance(ms: number): Promise<void> {
    const untilMs = this.nowMs + checkInteger("the time to pass", ms);
    await this.#step(async () => {
      while (this.nowMs < untilMs) {
        this.#memory.timeMs = Math.min(this.#nextWakeupMs(), untilMs);
        this.#lane.raiseWatermark(this.#sources.watermarkMs(this.nowMs));
        await this.#fireTimers();
      }
    });
  }

  /** Moves the watermark forward to this time, and fires the timers before it. `Infinity` closes all windows. */
  async advanceWatermark(toMs: number): Promise<void> {
    if (!this.#readEventTime) throw new Error("the driver has no eventTime; call advance instead");
    const ms = checkInteger("the watermark", toMs === Infinity ? Number.MAX_SAFE_INTEGER : toMs);
    await this.#step(async () => this.#lane.raiseWatermark(ms));
  }

  /**
   * Makes the next attempt at the record or timer of an earlier call. Like a redriven dead letter,
   * the attempt sees the current clocks, and keeps its pinned HTTP calls. Until the handler has
   * repeated the last of those, `Date` shows their original time.
   */
  retry({ input }: Call): Promise<Result> {
    const attempt = input.attempt + 1;
    const next = { attempt, isLastAttempt: this.#isLast(attempt) };
    const identity = this.#identities.get(input) ?? this.#createIdentity();
    return this.#step(() => {
      if (input instanceof Timer) {
        return this.#callOnTimer(new Timer({ ...input, ...next }), 0, identity);
      }
      const firstFailedTimeMs = input.firstFailedTimeMs ?? input.appendTimeMs;
      return this.#callHandler(new Message({ ...input, ...next, firstFailedTimeMs }), identity);
    });
  }

  /**
   * Supplies the result for a later call of `http.fetch` with this name. A final `*` matches any rest
   * of the name. A call that is sent takes the oldest unused result that matches, or else the last used
   * one again. If none matches, the driver's method that ran the handler rejects.
   */
  respond(name: string, result: TestResponse | CallError): void {
    this.#checkIdle();
    this.#memory.responses.add(name, result);
  }

  /**
   * Returns and clears the outputs of done calls. Throws if an attempt has failed since the last
   * `takeCalls`, so that a test cannot overlook it.
   */
  takeOutputs(): TestOutput[] {
    this.#checkIdle();
    for (const { result } of this.#calls) {
      if (result.kind !== "failed") continue;
      throw new Error(`an attempt has failed as ${result.reason}: ${result.detail}`, {
        cause: result.error,
      });
    }
    return this.#outputs.splice(0);
  }

  /** Returns and clears the requests that done calls have queued with `http.send` and its shortcuts. */
  takeRequests(): TestRequest[] {
    this.#checkIdle();
    return this.#memory.requests.splice(0);
  }

  /** Returns and clears the attempts at records and timers so far, in order. */
  takeCalls(): Call[] {
    this.#checkIdle();
    return this.#calls.splice(0);
  }

  /** Returns and clears the lines that the module has logged. */
  takeLog(): LogLine[] {
    this.#checkIdle();
    return this.#memory.lines.splice(0);
  }

  /** Returns the state entries of a record key, by name. A value is a string if it is UTF-8. */
  entries(key: Data): Record<string, Data> {
    this.#checkIdle();
    const entries = this.#lane.from({ key: keyId(toBytes("a key", key)), name: "" });
    return readableValues(Array.from(entries, ({ name, value }) => [name, value] as const));
  }

  /**
   * Returns the keys and values of the module's `state`. A consumer has one state for each source
   * topic; `source` defaults to the one that it last read.
   */
  state(source?: string): Record<string, Data> {
    this.#checkIdle();
    const state = source === undefined ? this.#memory.state : this.#states.get(source);
    if (!state) throw new Error(`"${source}" is not a source of the driver`);
    return readableValues(state);
  }

  /** Returns the idempotency keys that records have claimed, in order. */
  claims(): string[] {
    this.#checkIdle();
    return [...this.#memory.claims];
  }

  #checkIdle(): void {
    if (this.#isBusy) throw new Error("the driver's previous call is in progress; await it first");
  }

  /** Runs an operation, and then the timers that have become due. */
  async #step<T>(operation: () => Promise<T>): Promise<T> {
    this.#checkIdle();
    this.#isBusy = true;
    try {
      const result = await operation();
      await this.#fireTimers();
      return result;
    } finally {
      this.#isBusy = false;
    }
  }

  /**
   * Applies a record to its table, if the topic is one, and handles it, if the topic is a source.
   */
  async #append(topic: string, record: TestRecord): Promise<Result> {
    checkFields("a record", record, ["key", "value", "json", "headers", "createTimeMs"]);
    const { nowMs } = this;
    const message = new Message({ ...record, topic, createTimeMs: record.createTimeMs ?? nowMs });

    const table = this.#lane.tables.get(topic);
    if (table) {
      if (!message.key) throw new Error("a record of a table must have a key");
      if (message.value) table.set(keyId(message.key), new Uint8Array(message.value));
      else table.delete(keyId(message.key));
    }

    if (!this.#sources.has(topic)) {
      if (table) return Verdict.done();
      throw new Error(`"${topic}" is neither a source nor a table of the driver`);
    }

    const offset = this.#sources.append(topic);
    // A router sees a record before the broker stores it.
    const isStored = this.#kind !== "router";
    return this.#callHandler(
      new Message({
        ...message,
        offset: isStored ? offset : undefined,
        appendTimeMs: isStored ? nowMs : undefined,
        isLastAttempt: this.#isLast(1),
      }),
      this.#createIdentity(),
    );
  }

  /**
   * Returns the next processing time at which a source becomes idle, or a timer or expiry becomes
   * due.
   */
  #nextWakeupMs(): number {
    const { nowMs } = this;
    // The event-time clock, if it currently advances with processing time.
    const movingClockMs = this.#readEventTime ? this.#sources.idleWatermarkMs(nowMs) : nowMs;
    const eventDueMs =
      movingClockMs === undefined
        ? Infinity
        : nowMs + Math.max(this.#lane.firstDueMs("event") - movingClockMs, 0);

    // An entry is due once its clock has passed its time, which is 1 ms later.
    return Math.min(
      this.#lane.firstDueMs("processing") + 1,
      eventDueMs + 1,
      this.#sources.nextIdleMs(nowMs),
    );
  }

  async #fireTimers(): Promise<void> {
    for (let fired = this.#lane.takeTimer(); fired; fired = this.#lane.takeTimer()) {
      const timer = new Timer({ ...fired.timer, isLastAttempt: this.#isLast(1) });
      await this.#callOnTimer(timer, fired.depth, this.#createIdentity());
    }
  }

  #createIdentity(): Identity {
    return { randomStream: this.#nextRandomStream++, history: new CallHistory(this.#memory) };
  }

  #isLast(attempt: number): boolean {
    const hasAttempts = this.#kind === "consumer" || this.#kind === "stream";
    return hasAttempts && attempt >= this.#maxAttempts;
  }

  /** Makes an attempt at a record, and then raises the watermark with the record's event time. */
  async #callHandler(message: Message, identity: Identity): Promise<Result> {
    const { topic, partition, offset = 0, key } = message;
    let ownMs;
    try {
      ownMs = this.#readEventTime ? this.#readEventTime(message) : this.nowMs;
    } catch (error) {
      const detail = `the record has no event time: ${error instanceof Error ? error.message : error}`;
      const result = failed("invalid-record", detail);
      this.#calls.push({ input: message, result, fetches: [] });
      return result;
    }

    this.#memory.state = this.#states.get(topic) ?? this.#memory.state;
    const eventTimeMs = ownMs ?? this.watermarkMs;
    const subject = { ...identity, key, position: { topic, partition, offset }, eventTimeMs };
    const result = await this.#attempt(HANDLERS[this.#kind], message, subject);

    if (ownMs !== undefined) this.#sources.observe(topic, ownMs, message.appendTimeMs ?? 0);
    this.#lane.raiseWatermark(this.#sources.watermarkMs(this.nowMs));
    return result;
  }

  #callOnTimer(timer: Timer, depth: number, identity: Identity): Promise<Result> {
    return this.#attempt(onTimer, timer, {
      ...identity,
      key: timer.key,
      position: { topic: TIMERS_TOPIC, partition: 0, offset: this.#timersFired++ },
      eventTimeMs: timer.domain === "event" ? timer.atMs : this.watermarkMs,
      fired: { timer, depth },
    });
  }

  /** Runs the handler until no HTTP call is pending, and keeps or discards the effects of its last run. */
  async #attempt<Input extends Message | Timer>(
    handler: Handler<Input, Verdict>,
    input: Input,
    subject: Subject,
  ): Promise<Result> {
    const { history } = subject;
    this.#identities.set(input, subject);
    history.beginAttempt();

    for (;;) {
      const run = new Run(this.#kind, this.#memory, this.#lane, subject);
      const returned = await this.#callModule(handler, copyInput(input), run);
      const { pending } = history;
      if (!pending) {
        const result = this.#check(returned, run, history);
        this.#commit(result, run, subject);
        this.#calls.push({ input, result, fetches: history.sent });
        return result;
      }

      run.rollBack();
      const callResult = this.#memory.responses.take(pending.name);
      if (!callResult) throw missingResponse(pending);
      history.complete(pending, callResult, run.claims);
    }
  }

  /**
   * Runs the handler once, and returns its verdict or failure. That result has no meaning if an
   * HTTP call is pending.
   */
  async #callModule<Input>(
    handler: Handler<Input, Verdict>,
    input: Input,
    run: Run,
  ): Promise<Result> {
    const host = run.createHost();
    try {
      const returned = await withHost(
        host,
        () => handler.call(this.#module, input),
        run.suspension,
      );
      return run.aborted ?? handler.check(returned);
    } catch (error) {
      if (run.aborted) return { ...run.aborted, error };
      if (error instanceof InvalidRecord && Object.is(handler, handle))
        return invalidRecordVerdict(error);
      const { complete, detail } = describe(error);
      host.log("error", complete);
      return { kind: "failed", reason: "error", detail, error };
    }
  }

  /** Returns the result of a run, or the failure for which the broker would reject its verdict. */
  #check(result: Result, run: Run, history: CallHistory): Result {
    if (result.kind === "failed") return result;
    if (result.kind === "dead-letter" && result.reason.startsWith(INVALID_RECORD_PREFIX)) {
      return failed("invalid-record", result.reason.slice(INVALID_RECORD_PREFIX.length));
    }
    if (result.kind === "done" || result.kind === "drop") {
      const failure = history.checkRepeated(`returned ${result.kind}`);
      if (failure) return failure;
    }
    const failure = checkVerdict(result, run.requests, { grants: this.#grants, nowMs: this.nowMs });
    return failure ?? result;
  }

  /**
   * Keeps or discards the effects of an attempt's last run. The log is always kept, and state
   * changes, outputs and requests only if the result is done.
   */
  #commit(result: Result, run: Run, { history, position }: Subject): void {
    const memory = this.#memory;
    for (const line of run.lines) memory.lines.push(line);

    if (result.kind === "done") {
      for (const output of result.outputs) this.#outputs.push(readableOutput(output));
      for (const request of run.requests) memory.requests.push(request);
    } else {
      run.rollBack();
    }

    if (result.kind === "done" || result.kind === "drop") {
      memory.claim(run.claims, position);
    } else if (history.hasPinnedCall()) {
      // An unsafe call may have had an effect, so the claims made before it stay.
      memory.claim(history.claims, position);
    } else {
      memory.release(history.claims);
      history.claims.clear();
    }
  }
}

/**
 * Copies a record or timer with all its bytes. As in a component, each run gets its own, since a
 * handler may change them.
 */
function copyInput<Input extends Message | Timer>(input: Input): Input {
  const copy = (bytes: Bytes) => new Uint8Array(bytes);
  if (input instanceof Timer) {
    return new Timer({ ...input, key: copy(input.key), value: copy(input.value) }) as Input;
  }
  const headers = input.headers.map(([name, value]) => [name, value && copy(value)] as const);
  const { key, value } = input;
  return new Message({
    ...input,
    key: key && copy(key),
    value: value && copy(value),
    headers,
  }) as Input;
}
