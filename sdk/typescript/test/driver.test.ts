import {
  Codec,
  Config,
  Consumer,
  Due,
  Filter,
  Message,
  Router,
  Verdict,
  http,
  idempotency,
  keyed,
  random,
  state,
} from "@logmill/module";
import { TestDriver, TestHost } from "@logmill/module/testing";
import { expect, test } from "vitest";
import { z } from "zod";

import { drive, failure } from "./harness.js";

test("the driver's clock and seed drive the standard library during a call, and only then", async () => {
  const globals = () => [
    Date,
    Math.random,
    performance.now,
    crypto.randomUUID,
    console.log,
    setTimeout,
  ];
  const before = globals();
  async function run(seed: number) {
    const handle = async () => {
      await crypto.subtle.digest("SHA-256", new Uint8Array());
      const bytes = [...crypto.getRandomValues(new Uint8Array(4))];
      return Verdict.done({
        json: [
          Date.now(),
          +new Date(),
          performance.now(),
          Math.random(),
          crypto.randomUUID(),
          bytes,
        ],
      });
    };
    const driver = drive(handle, { nowMs: 1000, seed });
    await driver.advance(500);
    await driver.send("in", {});
    return JSON.parse(driver.takeOutputs()[0]!.value as string);
  }
  const first = await run(1);
  expect(first.slice(0, 3)).toEqual([1500, 1500, 1500]);
  expect(first[4]).toMatch(/^\w{8}-\w{4}-4\w{3}-[89ab]\w{3}-\w{12}$/);
  expect(await run(1)).toEqual(first);
  expect(await run(2)).not.toEqual(first);
  expect(globals()).toEqual(before);
});

test("a constructor sees no time and no random bytes, which would depend on the instance", () => {
  class Started extends Consumer {
    atMs = console.log(Date.now());
    id = this.config.get("id") ?? crypto.randomUUID();
    handle = () => Verdict.done();
  }
  const driver = new TestDriver(Started, { on: [], config: { id: "1" } });
  expect(driver.takeLog()).toEqual([{ level: "info", text: "0" }]);
  expect(() => new TestDriver(Started, { on: [] })).toThrow(
    "cannot use random numbers outside a handler",
  );
});

test("a host serves direct calls, and ignores verdicts", () => {
  const by = { topic: "t", partition: 1, offset: 2 };
  const host = new TestHost({ state: { a: "1" }, claimed: { old: by } });
  host.run(() => {
    state.setJson("b", [state.getJson("a")]);
    state.delete("a");
    expect(idempotency.claimKey("old")).toEqual({ isFirst: false, seen: by });
    expect(idempotency.claimKey("new")).toEqual({ isFirst: true });
    http.post("https://example.com", { json: 1, headers: { authorization: { secret: "token" } } });
    console.warn("%s of", 3, { n: [1] });
    // The first outputs of SplitMix64 with seed 0 end in these bytes.
    expect([...random.bytes(3)]).toEqual([0xaf, 0xf4, 0x4f]);
  });
  expect([host.state(), host.claims()]).toEqual([{ b: "[1]" }, ["new"]]);
  expect(host.takeLog()).toEqual([{ level: "warn", text: "3 of { n: [1] }" }]);
  expect(host.requests()[0]!.headers).toEqual([
    ["authorization", { secret: "token", prefix: "" }],
    ["content-type", "application/json"],
  ]);
  expect(() => state.get("b")).toThrow("without a TestDriver or TestHost");
});

test("a consumer has a state for each source, and no entries", async () => {
  class Counter extends Consumer {
    handle(message: Message) {
      state.setJson("n", (state.getJson<number>("n") ?? 0) + 1);
      if (message.key) keyed.get("");
      return Verdict.done();
    }
  }
  const driver = new TestDriver(Counter, { on: ["a", "b"] });
  for (const topic of ["a", "b", "a"]) await driver.send(topic, {});
  expect(await driver.send("a", { key: "k" })).toMatchObject({
    detail: expect.stringContaining("only a StreamModule"),
  });
  expect([driver.state("a"), driver.state("b")]).toEqual([{ n: "2" }, { n: "1" }]);
});

test("routers and filters have verdicts too", async () => {
  class Offsets extends Router {
    route = (message: Message) => [{ json: [message.offset, message.appendTimeMs].join() }];
  }
  class Echo extends Filter {
    matches = (message: Message) => message.json<boolean>();
  }
  expect(await new TestDriver(Offsets, { on: ["in"] }).send("in", {})).toEqual(
    Verdict.done({ json: "," }),
  );
  const driver = new TestDriver(Echo, { on: ["in"] });
  const kinds = [];
  for (const json of [true, false, 1]) kinds.push((await driver.send("in", { json })).kind);
  expect(kinds).toEqual(["done", "drop", "failed"]);
});

test("a module cannot catch a limit", async () => {
  const result = await failure(() => {
    try {
      keyed.set("big", new Uint8Array((1 << 20) + 1));
    } catch {}
    return Verdict.done();
  });
  expect(result.reason).toBe("state-limit");
  const output = { value: new Uint8Array(12 << 20) };
  expect((await failure(() => Verdict.done(output, output, output))).reason).toBe("output-limit");
});

test("an output has typed fields, and headers of the same names are plain data", async () => {
  const fields = { createTimeMs: 1, deliverAtMs: 2, ttlMs: 3, idempotencyKey: "k" };
  const headers = { ttl: "forever", "deliver-at": "noon", "idempotency-key": "" };
  const driver = drive(() => Verdict.done(fields, { headers }));
  await driver.send("in", {});
  expect(driver.takeOutputs()).toStrictEqual([fields, { headers: Object.entries(headers) }]);
});

test("an idempotency key must not be empty, and a delay is at most 365 days", async () => {
  const driver = drive((message) => Verdict.done(message.json<object>()), { nowMs: 0 });
  const yearMs = 365 * 86_400_000;
  expect((await driver.send("in", { json: { deliverAtMs: yearMs } })).kind).toBe("done");
  for (const json of [{ deliverAtMs: yearMs + 1 }, { idempotencyKey: "" }]) {
    expect(await driver.send("in", { json })).toMatchObject({ reason: "invalid-output" });
  }
});

test("a copy of the headers keeps a null value", async () => {
  const headers = { null: null, empty: "" };
  expect(new Message({ headers }).header("null")).toBeUndefined();
  const driver = drive((message) => Verdict.done({ headers: message.headers }));
  await driver.send("in", { headers });
  expect(driver.takeOutputs()).toEqual([{ headers: Object.entries(headers) }]);
});

test.each([
  [undefined, 5],
  [1, 1],
])(
  "with maxAttempts %s, attempt %i at a record or timer is the last",
  async (maxAttempts, last) => {
    function handle(message: Message): Verdict {
      if (!message.isLastAttempt) return Verdict.retry("early");
      keyed.set("timer", "", Due.timer("processing", 0));
      return Verdict.done({ value: `record ${message.attempt}` });
    }
    const driver = drive(handle, {
      maxAttempts,
      onTimer: ({ isLastAttempt, attempt }) =>
        isLastAttempt ? Verdict.done({ value: `timer ${attempt}` }) : Verdict.retry("early"),
    });
    await driver.send("in", { key: "k" });
    for (let count = 0; count < 2 * (last - 1); count++)
      await driver.retry(driver.takeCalls().at(-1)!);
    expect(driver.takeOutputs()).toEqual([{ value: `record ${last}` }, { value: `timer ${last}` }]);
  },
);

test("a test cannot overlook a failure or a missing await", async () => {
  const driver = drive((message) => message.json());
  const sent = driver.send("in", { value: "{" });
  expect(() => driver.takeCalls()).toThrow("await it first");
  await sent;
  expect(() => driver.takeOutputs()).toThrow(
    "an attempt has failed as invalid-record: invalid JSON",
  );
});

test("event time is read as the deployment specifies", async () => {
  const driver = drive(() => Verdict.done(), { eventTime: "json:/at/0" });
  await driver.send("in", { json: { at: ["1970-01-01T00:00:02Z"] } });
  expect(driver.watermarkMs).toBe(2000);
  expect(await driver.send("in", { json: {} })).toMatchObject({ reason: "invalid-record" });
});

test.each(["1e999", '{"a":[null,{"b":-1e999}]}', "[[1e999]]", "NaN"])(
  "%s is not read as JSON",
  (value) => {
    const message = new Message({ value });
    expect(() => message.json()).toThrow(SyntaxError);
    expect(() => Codec.json().decode(message.valueBytes())).toThrow(SyntaxError);
    const host = new TestHost({ state: { a: value } });
    expect(() => host.run(() => state.getJson("a"))).toThrow(SyntaxError);
  },
);

test("a header is read as bytes or as text", () => {
  const message = new Message({ headers: { a: "1", raw: Uint8Array.of(0xff) } });
  expect([message.header("a"), message.headerText("a")]).toEqual([Uint8Array.of(49), "1"]);
  expect([message.header("raw"), message.headerText("raw")]).toEqual([
    Uint8Array.of(0xff),
    undefined,
  ]);
});

test("values and settings are validated by a schema", () => {
  const schema = z.object({ n: z.coerce.number() });
  const { n }: { n: number } = new Message({ json: { n: "1" } }).json(schema);
  expect(n).toBe(1);
  expect(() => new Message({ json: { n: "x" } }).json(schema)).toThrow(/^n: Invalid input/);
  expect(new Config({ n: "2" }).validate(schema)).toEqual({ n: 2 });
  const config = new Config({ n: "2", bad: "x" });
  expect([config.parse("n", BigInt), config.parse("missing", BigInt)]).toEqual([2n, undefined]);
  expect(() => config.parse("bad", BigInt)).toThrow("invalid config bad=x: ");
  expect(() => new Config({ n: "" }).number("n")).toThrow("invalid config n=: expected a number");
  expect(() => new Config().require("n")).toThrow("deploy with --config n=VALUE");
});

test("a driver accepts the config values of a project file", async () => {
  class Configured extends Consumer {
    handle = () => Verdict.done({ json: Object.fromEntries(this.config) });
  }
  const config = { a: 20, b: 1.5, c: true, d: "1.10" };
  expect(await new TestDriver(Configured, { on: ["in"], config }).send("in", {})).toEqual(
    Verdict.done({ json: { a: "20", b: "1.5", c: "true", d: "1.10" } }),
  );
  expect(() => new Config({ a: [1] as never })).toThrow(
    "the config a must be a string, a number or a boolean, got an array",
  );
});

test("the body of a request is read as text or JSON", async () => {
  const driver = drive(() => {
    http.post("https://example.com", { json: [1] });
    http.post("https://example.com", { body: Uint8Array.of(0xff) });
    return Verdict.done();
  });
  await driver.send("in", {});
  const [first, second] = driver.takeRequests();
  expect(driver.takeRequests()).toEqual([]);
  expect([first!.text(), first!.json()]).toEqual(["[1]", [1]]);
  expect(() => first!.json(z.string())).toThrow("Invalid input");
  expect(() => second!.json()).toThrow("the body is not UTF-8");
});

test("random.float is the source of Math.random", () => {
  const float = new TestHost().run(random.float);
  expect(Math.floor(float * 256)).toBe(0xaf);
  expect(new TestHost().run(() => Math.random())).toBe(float);
});

test("JSON is read and checked at any depth", () => {
  const nest = (text: string) =>
    new Message({ value: "[".repeat(30_000) + text + "]".repeat(30_000) });
  expect(() => nest("1").json()).not.toThrow();
  expect(() => nest("1e999").json()).toThrow("out of range");
});
