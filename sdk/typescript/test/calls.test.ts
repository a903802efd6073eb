/** `http.fetch` on the test driver and host. The scenario `calls` has the cases that all SDKs share. */

import {
  CallError,
  Consumer,
  type FetchOptions,
  type Message,
  Table,
  Verdict,
  http,
  idempotency,
  keyed,
  log,
  state,
} from "@logmill/module";
import { TestDriver, TestHost, type TestResponse } from "@logmill/module/testing";
import { expect, test } from "vitest";
import { z } from "zod";

import { drive } from "./harness.js";

const API = "https://api.example.com/";

const get = (name: string) => http.fetch(name, "GET", API);
const post = (name: string, options: FetchOptions = {}) => http.fetch(name, "POST", API, options);

/** Returns what a call gets from a host that has this result. */
function receive(result: TestResponse | CallError) {
  const host = new TestHost();
  host.respond("a", result);
  return host.run(() => get("a"));
}

/** Retries the last attempt, and returns the names of the calls that the new one has sent. */
async function retry(driver: TestDriver): Promise<string[]> {
  await driver.retry(driver.takeCalls().at(-1)!);
  const [call] = driver.takeCalls();
  expect(call!.result).toMatchObject({ kind: "done" });
  return call!.fetches.map(({ name }) => name);
}

test("a response has a status, headers and a body", async () => {
  const headers = [
    ["X-Tag", "é"],
    ["x-tag", Uint8Array.of(0xe9, 0x80)],
  ] as const;
  const response = await receive({ headers, json: { n: 1 } });
  expect([response.status, response.ok, response.text()]).toEqual([200, true, '{"n":1}']);
  expect(response.headers.map(([name]) => name)).toEqual(["x-tag", "x-tag", "content-type"]);
  expect([response.header("X-TAG"), response.header("none")]).toEqual(["é, é\x80", undefined]);
  expect(response.json(z.object({ n: z.number() })).n).toBe(1);
  expect(() => response.json(z.string())).toThrow("Invalid input");

  const rejected = await receive({ status: 404, body: Uint8Array.of(0xff) });
  expect([rejected.ok, rejected.body]).toEqual([false, Uint8Array.of(0xff)]);
  expect(() => rejected.text()).toThrow("the body is not UTF-8");
});

test.each([
  ["; charset=ISO-8859-1", [0xe9, 0x80, 0x81], "é€\x81"],
  [';a=b; Charset="iso-8859-15"', [0xa4], "€"],
  ["; charset=Shift_JIS", [0x93, 0xfa], "日"],
  ["; charset=utf-16", [0xe9, 0], "é"],
  ["; charset=utf-16", [0xfe, 0xff, 0, 0xe9], "é"],
  ["", [0xef, 0xbb, 0xbf, 0xc3, 0xa9], "é"],
  ["; charset=utf8mb4", [0xc3, 0xa9], "é"],
])("text is decoded from the charset of text/plain%s", async (parameters, bytes, text) => {
  const body = Uint8Array.from(bytes);
  const response = await receive({ headers: { "content-type": `text/plain${parameters}` }, body });
  expect([response.text(), response.body]).toEqual([text, body]);
});

test("JSON is decoded from the charset, and invalid text is an error", async () => {
  const body = Uint8Array.of(0x22, 0xe9, 0x22);
  const inCharset = (charset: string) =>
    receive({ headers: { "content-type": `a/json; charset=${charset}` }, body });
  expect((await inCharset("latin1")).json()).toBe("é");
  const invalid = await inCharset("Shift_JIS");
  expect(() => invalid.json()).toThrow("the body is not Shift_JIS");
});

test("a secret can only be the whole value of a header", () => {
  const secret = http.secret("token", "Bearer ");
  const literal = { secret: "token" };
  const host = new TestHost();
  host.run(() => {
    for (const misuse of [
      () => http.post(API, { json: { tokens: [secret] } }),
      () => http.post(API, { body: `token=${secret}` }),
      () => http.post(API + "?token=" + secret),
      () => http.post(`${API}?token=${literal}`),
      () => http.post(API, { headers: { authorization: `Bearer ${literal}` } }),
    ]) {
      expect(misuse).toThrow("a secret can only be the whole value of a header");
    }
    http.post(API, { headers: { authorization: secret } });
  });
  expect(host.requests().map(({ headers }) => headers)).toEqual([
    [["authorization", { secret: "token", prefix: "Bearer " }]],
  ]);
});

test("a rejection with retry-after stands for a call whose tries ran out", async () => {
  const headers = { "Retry-After": "1" };
  const failure = { status: 403, mayHaveArrived: false };
  await expect(receive({ status: 403, headers })).rejects.toMatchObject(failure);
  expect((await receive({ status: 202, headers })).ok).toBe(true);
});

test("a compressed response cannot be supplied", () => {
  const compressed = { headers: { "content-encoding": "gzip" }, body: "x" };
  expect(() => receive(compressed)).toThrow("supply the plain body");
});

test.each([
  [408, false],
  [425, false],
  [429, false],
  [503, true],
])("the status %i stands for a call whose tries ran out", async (status, mayHaveArrived) => {
  const reason = `the receiver responded with ${status}`;
  await expect(receive({ status })).rejects.toMatchObject({ reason, status, mayHaveArrived });
});

test("the message of an error names the call, and says whether it may have arrived", async () => {
  await expect(receive(new CallError("reset"))).rejects.toThrow(
    'call "a" failed, and its request may have arrived: reset',
  );
  await expect(receive(new CallError("refused", { mayHaveArrived: false }))).rejects.toThrow(
    'call "a" failed, and its request cannot have arrived: refused',
  );
});

test("an uncaught error has the line of its call", async () => {
  const driver = drive(() => post("a"));
  driver.respond("a", { status: 503 });
  expect(await driver.send("in", {})).toMatchObject({
    detail: expect.stringMatching(/^CallError: call "a" failed.* \(calls\.test\.ts:\d+\)\n/),
  });
});

test("an invalid response is rejected", () => {
  const host = new TestHost();
  expect(() => host.respond("a", { status: 99 })).toThrow("an integer from 200 to 599, got 99");
  expect(() => host.respond("a", { text: "" } as never)).toThrow('unknown field "text"');
});

test("only GET and HEAD are safe by default", async () => {
  const host = new TestHost();
  host.respond("*", {});
  await host.run(async () => {
    for (const method of ["GET", "head", "POST", "OPTIONS"]) await http.fetch(method, method, API);
    await http.fetch("unsafe", "GET", API, { safe: false });
    await post("safe", { safe: true });
  });
  const safe = host.fetches().filter((call) => call.safe);
  expect(safe.map((call) => call.name)).toEqual(["GET", "head", "safe"]);
});

test("a call takes the oldest unused result that matches, or else the last used one", async () => {
  const host = new TestHost();
  host.respond("page-*", { body: "a" });
  host.respond("other", { body: "x" });
  host.respond("page-1", { body: "b" });
  const bodies: string[] = [];
  for (const name of ["page-1", "page-2", "page-1", "other", "page-1", "page-2"]) {
    bodies.push((await host.run(() => get(name))).text());
  }
  expect(bodies.join("")).toBe("aabxba");
});

test("a call without a result fails the test, and the module cannot catch that", async () => {
  const handle = () => get("price").catch(() => Verdict.done());
  const message = `no response for the call "price" (GET ${API}); supply one with respond("price"`;
  await expect(drive(handle).send("in", {})).rejects.toThrow(message);
  await expect(new TestHost().run(handle)).rejects.toThrow(message);
  expect(() => new TestHost().run(() => void handle())).toThrow(message);
});

test("the handler runs again after each call, and only its last run has effects", async () => {
  const inputs: string[] = [];
  let finished = 0;
  const driver = drive(async (message) => {
    inputs.push(`${message.text()} ${crypto.randomUUID()}`);
    message.valueBytes().fill(0);
    log.info(`run ${inputs.length}`);
    keyed.set(`entry ${inputs.length}`, "");
    state.set(`state ${inputs.length}`, "");
    idempotency.claimKey(`claim ${inputs.length}`);
    http.post(API);
    try {
      const first = await get("first");
      const value = first.text();
      first.body.fill(0);
      return Verdict.done({ value: value + (await get("second")).text() });
    } finally {
      finished++;
    }
  });
  driver.respond("first", { body: "1" });
  driver.respond("second", { body: "2" });
  await driver.send("in", { key: "k", value: "v" });

  expect([inputs, finished]).toEqual([Array(3).fill(inputs[0]), 1]);
  expect(driver.takeOutputs()).toEqual([{ value: "12" }]);
  expect(driver.takeLog()).toEqual([{ level: "info", text: "run 3" }]);
  expect([driver.entries("k"), driver.state()]).toEqual([{ "entry 3": "" }, { "state 3": "" }]);
  expect([driver.claims(), driver.takeRequests().length]).toEqual([["claim 3"], 1]);
  expect(driver.takeCalls()[0]!.fetches).toMatchObject([
    { name: "first", request: { method: "GET", url: API }, safe: true },
    { name: "second" },
  ]);
});

test("the calls of Promise.all are made in order, also after work in other threads", async () => {
  async function sign(name: string, bytes: number): Promise<string> {
    await crypto.subtle.digest("SHA-256", new Uint8Array(bytes));
    return (await post(name)).text();
  }
  const driver = drive(async () => {
    const texts = await Promise.all([sign("a", 4 << 20), sign("b", 1), sign("c", 8 << 20)]);
    return Verdict.done({ value: texts.join("") });
  });
  for (const name of ["a", "b", "c"]) driver.respond(name, { body: name });
  await driver.send("in", {});
  expect(driver.takeOutputs()).toEqual([{ value: "abc" }]);
  expect(driver.takeCalls()[0]!.fetches.map(({ name }) => name)).toEqual(["a", "b", "c"]);
});

test("a run that does not wait for its pending call is discarded too", async () => {
  const driver = drive(async () => {
    const response = await Promise.race([get("a"), Promise.resolve()]);
    return Verdict.done({ value: response?.text() ?? "too early" });
  });
  driver.respond("a", { body: "answered" });
  await driver.send("in", {});
  expect(driver.takeOutputs()).toEqual([{ value: "answered" }]);
});

test.each<[string, () => Promise<unknown>]>([
  ["must have 1 to 128 bytes, got 0", () => get("")],
  ["must have 1 to 128 bytes, got 130", () => get("é".repeat(65))],
  ["has already used this name", () => get("a").then(() => get("a"))],
  ["at most 32 calls", () => Promise.all(Array.from({ length: 33 }, (_, n) => get(`call-${n}`)))],
  ["header host is set by the broker", () => post("a", { headers: { host: "b" } })],
  ["the run has read state", () => post("a", { body: state.get("shared") })],
])("an invalid call fails the attempt, even if the module catches it: %s", async (text, call) => {
  const driver = drive(() => call().catch(() => Verdict.done()));
  driver.respond("*", {});
  expect(await driver.send("in", {})).toMatchObject({
    reason: "invalid-call",
    detail: expect.stringContaining(text),
  });
});

test("a plain consumer may read its state before a call", async () => {
  class Reader extends Consumer {
    handle = () => post("a", { body: state.get("shared") }).then(() => Verdict.done());
  }
  const driver = new TestDriver(Reader, { on: ["in"] });
  driver.respond("a", {});
  expect(await driver.send("in", {})).toEqual(Verdict.done());
});

test.each([
  [false, "call-changed"],
  [true, "invalid-call"],
])("a request that changes in each run fails: safe is %s", async (safe, reason) => {
  let runs = 0;
  const driver = drive(() => post("a", { json: runs++, safe }));
  driver.respond("a", {});
  expect(await driver.send("in", {})).toMatchObject({ reason });
});

test("a later attempt reuses the responses up to a pinned one, and the random bytes", async () => {
  const driver = drive(async ({ attempt }) => {
    await get("safe");
    await post("pinned", { body: crypto.randomUUID(), headers: { "x-attempt": `${attempt}` } });
    await post("rejected", { json: attempt });
    await post("failed").catch(() => {});
    return attempt === 1 ? Verdict.retry("again") : Verdict.done();
  });
  driver.respond("rejected", { status: 402 });
  driver.respond("failed", new CallError("refused", { mayHaveArrived: false }));
  driver.respond("safe", {});
  driver.respond("pinned", {});
  await driver.send("in", {});
  expect(await retry(driver)).toEqual(["rejected", "failed"]);
});

test("a pinned failure is sent again", async () => {
  const driver = drive(() => post("a").then(() => Verdict.done()));
  driver.respond("a", { status: 503 });
  driver.respond("a", {});
  await driver.send("in", {});
  expect(await retry(driver)).toEqual(["a"]);
});

test.each<[string, () => unknown]>([
  ['the pinned call "a" now has another', () => post("a", { body: "changed" })],
  ['made the unsafe call "b" without repeating the pinned call "a"', () => post("b")],
  ["returned done without repeating", () => get("b").then(() => Verdict.done())],
  ["returned drop without repeating", () => Verdict.drop("no")],
])("a later attempt must repeat a pinned call: %s", async (text, later) => {
  const driver = drive(({ attempt }) =>
    attempt === 1 ? post("a").then(() => Verdict.retry("again")) : later(),
  );
  driver.respond("*", {});
  await driver.send("in", {});
  expect(await driver.retry(driver.takeCalls()[0]!)).toMatchObject({
    reason: "call-changed",
    detail: expect.stringContaining(text),
  });
});

test("a later attempt sees the same time and table rows up to the last pinned call", async () => {
  const prices = new Table<number>("prices");
  const observe = () => [Date.now(), prices.get("tea")];
  async function handle({ attempt }: Message): Promise<Verdict> {
    await get("safe");
    const before = observe();
    await post("pinned", { json: before });
    return attempt === 1 ? Verdict.retry("again") : Verdict.done({ json: [before, observe()] });
  }
  const driver = drive(handle, { nowMs: 1000, tables: ["prices"] });
  driver.respond("*", {});
  await driver.send("prices", { key: "tea", json: 1 });
  await driver.send("in", {});
  await driver.advance(500);
  await driver.send("prices", { key: "tea", json: 2 });
  await retry(driver);
  expect(driver.takeOutputs()).toEqual([{ value: "[[1000,1],[1500,2]]" }]);
});

test("the claims before a pinned call outlast a failed attempt, and their record passes them", async () => {
  const driver = drive(async ({ attempt }) => {
    if (!idempotency.claimKey("before").isFirst) return Verdict.drop("duplicate");
    await post("charge");
    idempotency.claimKey("after");
    return attempt === 1 ? Verdict.deadLetter("no") : Verdict.done();
  });
  driver.respond("charge", { status: 402 });
  await driver.send("in", {});
  expect(driver.claims()).toEqual([]);

  driver.respond("charge", {});
  await driver.send("in", {});
  const charged = driver.takeCalls().at(-1)!;
  expect(driver.claims()).toEqual(["before"]);
  expect(await driver.send("in", {})).toEqual(Verdict.drop("duplicate"));
  expect(await driver.retry(charged)).toEqual(Verdict.done());
  expect(driver.claims()).toEqual(["before", "after"]);
});
