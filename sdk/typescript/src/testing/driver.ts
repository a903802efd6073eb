/** Calls a module as one lane of the broker would. */

import { type Bytes, type Data, toBytes } from "../bytes.js";
import { checkFields, checkInteger, mismatch } from "../check.js";
import { Config, type ConfigValue } from "../config.js";
import type { Host } from "../host.js";
import { Message, type MessageInit } from "../message.js";
import { type Kind, type ModuleClass, kindOf } from "../module.js";
import {
  type Handler,
  checkInstance,
  handle,
  matches,
  onTimer,
  route,
} from "../runtime/handlers.js";
import { describe } from "../runtime/trace.js";
import { Timer } from "../stream/keyed.js";
import { Verdict } from "../verdict.js";
import { Attempt, type Failure, type Subject } from "./attempt.js";
import { Grants, checkCall } from "./checks.js";
import { HOST_FIELDS, type HostOptions, type LogLine, Memory } from "./host.js";
import { Lane, keyId } from "./lane.js";
import { type TestOutput, type TestRequest, readableOutput, readableValues } from "./readable.js";
import { type Pending, type TestResponse, isRetried, toReply } from "./reply.js";
import { withHost } from "./scope.js";
import { type EventTime, Sources, eventTimeReader } from "./sources.js";

export type { Failure };

/** 2030-01-01T00:00:00Z: later than the event times of most tests, and the start of most windows. */
const START_MS = 1_893_456_000_000;
/** The topic in the position of a timer. */
const TIMERS_TOPIC = "test.timers";

/** The settings of the deployment in a test. For others, such as `idempotency`, use `logmill module test`. */
export interface DriverOptions extends HostOptions {
  /** The source topics, each with one partition. */
  on: readonly string[];
  /** The granted outputs, each as `[ALIAS=]TOPIC`. By default, all are granted. */
  out?: readonly string[] | undefined;
  /** Topics that are tables, whose rows the test sends. */
  tables?: readonly string[] | undefined;
  config?: Record<string, ConfigValue> | undefined;
  /**
   * With this, the watermark is the lowest of the sources' highest event times, minus the grace. It
   * stays 0 until each source has had a record or is idle.
   */
  eventTime?: EventTime | undefined;
  graceMs?: number | undefined;
  /** A source without a record for this long no longer holds the watermark. By default, none is ever idle. */
  idleMs?: number | undefined;
}

const FIELDS = [...HOST_FIELDS, "on", "out", "tables", "config", "eventTime", "graceMs", "idleMs"];

/** A record for `TestDriver.send`. Its create time defaults to the driver's time. */
export type TestRecord = Pick<MessageInit, "key" | "value" | "json" | "headers" | "createTimeMs">;

/** The result of an attempt. A router's is done with its outputs, and a filter's is done or drop. */
export type Result = Verdict | Failure;

/** An attempt at a record or timer. */
export interface Call {
  readonly input: Message | Timer;
  readonly result: Result;
}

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
 * - The module reads the replies to its requests, but not its outputs.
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
  /** The `state` of each source. Those of a stream module are the same map. */
  readonly #states: Map<string, Map<string, Bytes>>;
  readonly #pending: Pending[] = [];
  readonly #outputs: TestOutput[] = [];
  readonly #calls: Call[] = [];
  #timersFired = 0;
  #isBusy = false;

  /** Creates an instance of the module. Throws what its constructor throws. */
  constructor(module: ModuleClass, options: DriverOptions) {
    checkFields("the options of a driver", options, FIELDS);
    const { on, tables = [], eventTime, nowMs = START_MS } = options;
    if (!Array.isArray(on)) throw mismatch("on", "an array of topics", on);
    this.#kind = kindOf("the module", module);
    this.#memory = new Memory({ ...options, nowMs });
    this.#lane = new Lane(this.#memory);
    this.#sources = new Sources(on, nowMs, options.graceMs, options.idleMs);
    this.#grants = new Grants(options.out);
    this.#readEventTime = eventTime === undefined ? eventTime : eventTimeReader(eventTime);
    if (eventTime !== undefined) this.#lane.watermarkMs = 0;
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

  /** The watermark; without event time, the processing time. */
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

  /** Makes the next attempt at the input of an earlier call. It sees the current clocks, like a redriven dead letter. */
  retry({ input }: Call): Promise<Result> {
    const attempt = input.attempt + 1;
    return this.#step(() =>
      input instanceof Timer
        ? this.#callOnTimer(new Timer({ ...input, attempt }), 0)
        : this.#callHandler(
            new Message({
              ...input,
              attempt,
              firstFailedTimeMs: input.firstFailedTimeMs ?? input.appendTimeMs,
            }),
          ),
    );
  }

  /**
   * Responds to the oldest pending request. A success becomes an output to its `replyTo`, which the
   * module also handles if that is one of its sources. After a status that the broker retries, the
   * request is still pending; after any other, it has no reply.
   */
  respond(response: TestResponse = {}): Promise<void> {
    return this.#step(async () => {
      checkFields("a response", response, ["status", "body", "json", "contentType"]);
      if (this.#pending.length === 0) throw new Error("no HTTP request awaits a response");
      const reply = isRetried(response) ? undefined : toReply(this.#pending.shift()!, response);
      if (!reply) return;
      this.#outputs.push(readableOutput(reply));
      const topic = this.#grants.topicOf(reply.topic!);
      const { key, value, headers } = reply;
      if (this.#sources.has(topic)) await this.#append(topic, { key, value, headers });
    });
  }

  /** Returns the requests of done calls that await a response, oldest first. */
  pendingRequests(): TestRequest[] {
    this.#checkIdle();
    return this.#pending.map((pending) => pending.request);
  }

  /**
   * Returns and clears the outputs of done calls, and the replies. Throws if an attempt has failed
   * since the last `takeCalls`, so that a test cannot overlook it.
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

  /** Returns and clears the calls so far, in order. */
  takeCalls(): Call[] {
    this.#checkIdle();
    return this.#calls.splice(0);
  }

  /** Returns and clears the log. */
  takeLog(): LogLine[] {
    this.#checkIdle();
    return this.#memory.lines.splice(0);
  }

  /** Returns the entries of a record key, by name. A value is a string if it is UTF-8. */
  entries(key: Data): Record<string, Data> {
    this.#checkIdle();
    const entries = this.#lane.from({ key: keyId(toBytes("a key", key)), name: "" });
    return readableValues(Array.from(entries, ({ name, value }) => [name, value] as const));
  }

  /** Returns the `state`. A consumer has one for each source; the default is the source that it last read. */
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
    const isStored = this.#kind !== "router";
    return this.#callHandler(
      new Message({
        ...message,
        offset: isStored ? offset : undefined,
        appendTimeMs: isStored ? nowMs : undefined,
      }),
    );
  }

  /** The next time at which a source becomes idle, or a clock passes its earliest due time. */
  #nextWakeupMs(): number {
    const { nowMs } = this;
    const movingMs = this.#readEventTime ? this.#sources.idleWatermarkMs(nowMs) : nowMs;
    const eventDueMs =
      movingMs === undefined
        ? Infinity
        : nowMs + Math.max(this.#lane.firstDueMs("event") - movingMs, 0);
    return Math.min(
      this.#lane.firstDueMs("processing") + 1,
      eventDueMs + 1,
      this.#sources.nextIdleMs(nowMs),
    );
  }

  async #fireTimers(): Promise<void> {
    for (let fired; (fired = this.#lane.takeTimer());)
      await this.#callOnTimer(fired.timer, fired.depth);
  }

  async #callHandler(message: Message): Promise<Result> {
    const { topic, partition, offset = 0, key } = message;
    let ownMs;
    try {
      ownMs = this.#readEventTime ? this.#readEventTime(message) : this.nowMs;
    } catch (error) {
      const detail = `the record has no event time: ${error instanceof Error ? error.message : error}`;
      return this.#record(message, { kind: "failed", reason: "invalid-record", detail });
    }
    this.#memory.state = this.#states.get(topic) ?? this.#memory.state;
    const eventTimeMs = ownMs ?? this.watermarkMs;
    const subject = { key, position: { topic, partition, offset }, eventTimeMs };
    const result = await this.#attempt(HANDLERS[this.#kind], message, subject);
    if (ownMs !== undefined) this.#sources.observe(topic, ownMs, message.appendTimeMs ?? 0);
    this.#lane.raiseWatermark(this.#sources.watermarkMs(this.nowMs));
    return result;
  }

  #callOnTimer(timer: Timer, depth: number): Promise<Result> {
    return this.#attempt(onTimer, timer, {
      key: timer.key,
      position: { topic: TIMERS_TOPIC, partition: 0, offset: this.#timersFired++ },
      eventTimeMs: timer.domain === "event" ? timer.atMs : this.watermarkMs,
      fired: { timer, depth },
    });
  }

  /** Calls the module, and keeps or discards its effects. */
  async #attempt<Input extends Message | Timer>(
    handler: Handler<Input, Verdict>,
    input: Input,
    subject: Subject,
  ): Promise<Result> {
    const { claims, claimed, requests } = this.#memory;
    const firstClaim = claims.length;
    const firstRequest = requests.length;
    const attempt = new Attempt(this.#memory, this.#lane, subject);
    let result = await this.#call(handler, input, attempt);
    if (result.kind !== "failed") {
      const inputHeaders = input instanceof Message ? input.headers : [];
      const context = { grants: this.#grants, inputHeaders, nowMs: this.nowMs };
      result = checkCall(result, requests.slice(firstRequest), context) ?? result;
    }

    if (result.kind !== "done" && result.kind !== "drop") claims.length = firstClaim;
    for (const claim of claims.slice(firstClaim)) claimed.set(claim, subject.position);
    if (result.kind === "done") {
      for (const output of result.outputs) this.#outputs.push(readableOutput(output));
    } else {
      attempt.rollBack();
      requests.length = firstRequest;
    }
    for (const [index, request] of requests.slice(firstRequest).entries()) {
      this.#pending.push({
        request,
        source: subject.position,
        key: subject.key,
        index,
        number: firstRequest + index,
      });
    }
    return this.#record(input, result);
  }

  async #call<Input>(
    handler: Handler<Input, Verdict>,
    input: Input,
    attempt: Attempt,
  ): Promise<Result> {
    const kind = this.#kind;
    const host: Host = {
      log: this.#memory.log,
      call: this.#memory,
      consumer: kind === "consumer" || kind === "stream" ? attempt.consumer : undefined,
      stream: kind === "stream" ? attempt.stream : undefined,
    };
    try {
      const verdict = handler.check(await withHost(host, () => handler.call(this.#module, input)));
      return attempt.aborted ?? verdict;
    } catch (error) {
      if (attempt.aborted) return { ...attempt.aborted, error };
      const { complete, detail } = describe(error);
      host.log("error", complete);
      return { kind: "failed", reason: "error", detail, error };
    }
  }

  #record(input: Message | Timer, result: Result): Result {
    this.#calls.push({ input, result });
    return result;
  }
}
