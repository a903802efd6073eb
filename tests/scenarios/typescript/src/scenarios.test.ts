/** Runs the scenarios on the SDK's test host, as their README specifies. */

import { existsSync, readFileSync, readdirSync } from "node:fs";

import { CallError, type Data, type HttpRequest, Timer } from "@logmill/module";
import { type Call, TestDriver, type TestFetch } from "@logmill/module/testing";
import { expect, test } from "vitest";

import Conformance from "./index.js";

/** Settings, steps and results, whose shapes the README gives. */
type Json = any;

const START_MS = 1_767_225_600_000;
const ROOT = new URL("../../", import.meta.url);
const scenarios = readdirSync(ROOT).filter((name) =>
  existsSync(new URL(`${name}/settings.json`, ROOT)),
);

test("there are scenarios", () => expect(scenarios).not.toEqual([]));

test.each(scenarios)("the test host has the expected results of %s", async (name) => {
  const read = (file: string) => readFileSync(new URL(`${name}/${file}`, ROOT), "utf8");
  const lines = (file: string): Json[] =>
    read(file)
      .trimEnd()
      .split("\n")
      .map((line) => JSON.parse(line));
  const expected = lines("expected.ndjson");
  const runner = new Runner(JSON.parse(read("settings.json")));
  for (const [index, step] of lines("test.ndjson").entries()) {
    const line = index + 1;
    const result = expected.find((result) => result.line === line) ?? {};
    expect(comparable(await runner.step(step)), `line ${line}`).toEqual(comparable(result));
  }
});

class Runner {
  readonly driver: TestDriver;
  readonly grants: string[][];

  constructor(settings: Json) {
    const { on, out, tables, config, event_time, grace, idle, max_attempts, ...rest } = settings;
    const ignored = [
      "backoff",
      "allow_http",
      "http_repeat",
      "http_max_attempts",
      "memory",
      "idempotency_keys",
    ];
    expect(ignored).toEqual(expect.arrayContaining(Object.keys(rest)));
    this.grants = out.map((grant: string) => grant.split("="));
    this.driver = new TestDriver(Conformance, {
      nowMs: START_MS,
      on,
      out,
      tables,
      config,
      eventTime: event_time,
      graceMs: grace && duration(grace),
      idleMs: idle && duration(idle),
      maxAttempts: max_attempts,
    });
  }

  async step(step: Json): Promise<Json> {
    const result = { timers: [], ...(await this.act(step)) };
    for (const call of this.driver.takeCalls()) {
      const { input } = call;
      const settled = await this.settle(call);
      if (input instanceof Timer) {
        const { key, name, domain, atMs } = input;
        result.timers.push({ key: show(key), name, clock: domain, due_ts: atMs, ...settled });
      } else {
        Object.assign(result, settled);
      }
    }
    return result;
  }

  async act(step: Json): Promise<Json> {
    const { driver } = this;
    if ("topic" in step) {
      await driver.send(step.topic, {
        key: content(step.key),
        value: content(step.value),
        headers: step.headers?.map(([name, value]: Json) => [name, content(value) ?? null]),
        createTimeMs: step.create_ts,
      });
    } else if ("advance_time" in step) {
      await driver.advance(duration(step.advance_time));
    } else if ("advance_watermark" in step) {
      const to = step.advance_watermark;
      await driver.advanceWatermark(
        typeof to === "number" ? to : driver.watermarkMs + duration(to),
      );
    } else if ("respond" in step && "error" in step) {
      const error = new CallError(step.error, { mayHaveArrived: step.may_have_arrived });
      driver.respond(step.respond, error);
    } else if ("respond" in step) {
      driver.respond(step.respond, {
        status: step.status,
        headers: step.headers?.map(([name, value]: Json) => [name, content(value)]),
        body: content(step.body),
      });
    } else {
      const entries = Object.entries(driver.entries(content(step.read_state.key)!));
      return { state: entries.map(([name, value]) => ({ name, value: show(value) })) };
    }
  }

  /** Retries a call until it is settled, and returns its attempts and outputs. */
  async settle(call: Call): Promise<Json> {
    const attempts = [];
    for (;;) {
      const { result } = call;
      const calls = call.fetches.map(showFetch);
      if (result.kind === "done") {
        const outputs = [
          ...result.outputs.map((output) => this.output(output)),
          ...this.driver.takeRequests().map(showRequest),
        ];
        return { attempts: [...attempts, { verdict: "done", calls }], outputs };
      }
      const verdict = verdictOf(call);
      attempts.push({
        verdict,
        reason: result.reason,
        after_ms: result.kind === "retry" ? result.afterMs : undefined,
        calls,
      });
      if (verdict !== "retry") return { attempts };
      await this.driver.retry(call);
      const retried = this.driver.takeCalls();
      expect(retried).toHaveLength(1);
      call = retried[0]!;
    }
  }

  output({ topic, key, value, headers, ttlMs, idempotencyKey }: Json): Json {
    const shown = headers.map(([name, data]: [string, Data | null]) => [name, show(data)]);
    if (ttlMs !== undefined) shown.push(["ttl", String(ttlMs)]);
    if (idempotencyKey !== undefined) shown.push(["idempotency-key", show(idempotencyKey)]);
    return {
      topic: this.grants.find(([name]) => topic === undefined || name === topic)?.at(-1),
      key: show(key),
      value: show(value),
      headers: shown,
    };
  }
}

/** The reasons of the failures that the broker does not retry. */
const PERMANENT_FAILURES = ["call-changed", "invalid-record", "missing-key"];

/** The verdict that the broker would record for an attempt. */
function verdictOf({ input, result }: Call): string {
  if (result.kind !== "failed" && result.kind !== "retry") return result.kind;
  const isPermanent = result.kind === "failed" && PERMANENT_FAILURES.includes(result.reason);
  return isPermanent || input.isLastAttempt ? "dead-letter" : "retry";
}

function showRequest({ method, url, headers, body }: HttpRequest): Json {
  return {
    topic: "_requests",
    value: show(body),
    headers: [["http-method", method], ["http-url", url], ...headers],
  };
}

function showFetch({ name, request, safe }: TestFetch): Json {
  const { method, url, headers, body } = request;
  return { name, method, url, headers, body: show(body), safe };
}

/** The parts of a step's result that are compared. */
function comparable({ timers = [], state = [], ...result }: Json): Json {
  return {
    attempts: attempts(result),
    outputs: outputs(result),
    timers: timers.map((timer: Json) => [
      timer.key,
      timer.name,
      timer.clock,
      timer.due_ts,
      attempts(timer),
      outputs(timer),
    ]),
    state: state.map(({ name, value }: Json) => [name, value]),
  };
}

function attempts({ attempts = [] }: Json): Json {
  return attempts.map(({ verdict, reason, after_ms, calls = [] }: Json) => [
    verdict,
    reason?.startsWith("error: ") ? "error" : reason,
    after_ms,
    calls,
  ]);
}

function outputs({ outputs = [] }: Json): Json {
  return outputs.map(({ topic, key, value, headers }: Json) => ({
    topic,
    key: topic === "_requests" ? null : key,
    value,
    headers,
  }));
}

function content(value: Json): Data | undefined {
  if (value === null || value === undefined) return undefined;
  if (typeof value === "string") return value;
  return Array.isArray(value) ? JSON.stringify(value) : Buffer.from(value.base64, "base64");
}

function show(data: Data | null | undefined): Json {
  if (data === undefined || data === null || typeof data === "string") return data ?? null;
  const bytes = Buffer.from(data);
  const text = bytes.toString();
  return bytes.equals(Buffer.from(text)) ? text : { base64: bytes.toString("base64") };
}

function duration(text: string): number {
  const [, number, unit] = /^(\d+)(ms|s|m|h)$/.exec(text)!;
  return Number(number) * { ms: 1, s: 1000, m: 60_000, h: 3_600_000 }[unit as "ms"];
}
