/** The batch call, and the layouts of the other exports. The scenarios run them in the real engine. */

import { Message, Timer } from "@logmill/module";
import { expect, test } from "vitest";

import { takeAttempt } from "../src/runtime/batch.js";
import { takeFlatMessage, takeMessage } from "../src/runtime/bindings.js";
import { enter } from "../src/runtime/memory.js";
import { EMPTY_MESSAGE, Engine, u32 } from "./component.js";

const NONE = u32(-1);
const CLOCKS = u32(4, 0, 5, 0, 6, 1);
/** Marks the last attempt in the first field. */
const IS_LAST = 1 << 16;
const TIMER = `vkname${u32(2 | IS_LAST, 1, 1, 4, 3, 0, 0, 0, 7, 1, 0, 0, 0, 0)}${CLOCKS}`;

const sized = (bytes: string) => u32(bytes.length) + bytes;
const record = (value: string) =>
  `${value}in${u32(0, value.length, -1, 2, 1, 0, 0, 0, 0, 0, 0, 0, -1, -1)}${CLOCKS}`;

/** Handles records whose values are the expressions for their verdicts. */
function handleBatch(...attempts: string[]) {
  return handleBatchWith(new Engine(), attempts);
}

function handleBatchWith(engine: Engine, attempts: string[]) {
  const verdicts: string[] = [];
  const logs: string[][] = [];
  engine.core.batchSource = {
    settle(...verdict) {
      verdicts.push(engine.read(...verdict));
      logs.push(engine.log.splice(0));
      return engine.words(...engine.list(attempts.shift() ?? ""));
    },
  };
  const exports = engine.load(
    "StreamModule",
    `handle(message) { const { Verdict, http, idempotency, keyed, log, random, state } = sdk; return eval(message.text()); }
    onTimer(timer) { return sdk.Verdict.drop(timer.name); }`,
  );
  const result = engine.allocate(12);
  exports.init(0, 0, result);
  engine.core.free(result);
  exports.handleBatch(...engine.list(attempts.shift()!));
  return { engine, verdicts, logs };
}

test("records and timers have all their fields, and outlast the broker's copy", () => {
  const engine = new Engine();
  enter(engine.core);
  const take = (attempt: string) => takeAttempt(...engine.list(attempt));
  const message = new Message({
    topic: "in",
    partition: 3,
    offset: 2 ** 32 + 5,
    key: "k",
    headers: { h: "v", null: null, "": "" },
    createTimeMs: 7,
    appendTimeMs: 8,
    attempt: 2,
    isLastAttempt: true,
    firstFailedTimeMs: 9,
  });
  const headers = [sized("h"), sized("v"), sized("null"), NONE, sized(""), sized("")];
  const fields = u32(IS_LAST, -1, 1, 2, 2, 3, 5, 1, 7, 0, 8, 0, 9, 0) + CLOCKS;
  expect(take(`kin${headers.join("")}${fields}`)).toStrictEqual(message);
  expect(take(record(""))).toStrictEqual(new Message({ topic: "in", value: "" }));
  expect(take(TIMER)).toStrictEqual(
    new Timer({
      key: "k",
      name: "name",
      value: "v",
      domain: "event",
      atMs: 2 ** 32 + 7,
      attempt: 3,
      isLastAttempt: true,
    }),
  );

  const headerList = () =>
    engine.words(
      ...[...engine.list("h"), 1, ...engine.list("v")],
      ...[...engine.list("null"), 0, 0, 0],
      ...[...engine.list(""), 1, ...engine.list("")],
    );
  // prettier-ignore
  const flat = takeFlatMessage([
    ...engine.list("in"), 3, 1, 2n ** 32n + 5n,
    1, ...engine.list("k"), 0, 0, 0,
    headerList(), 3,
    7n, 1, 8n,
  ]);
  const firstAttempt = { attempt: 1, isLastAttempt: false, firstFailedTimeMs: undefined };
  expect(flat).toStrictEqual(new Message({ ...message, ...firstAttempt }));

  const position = [...engine.list("in"), 3, 0, 1, 0, 5, 1];
  const content = [1, ...engine.list("k"), 0, 0, 0, headerList(), 3];
  const times = [7, 0, 1, 0, 8, 0];
  const attempt = [2, 1, 1, 0, 9, 0];
  const argument = engine.words(...position, ...content, ...times, ...attempt);
  expect(takeMessage(argument)).toStrictEqual(message);
  expect([...engine.allocated.keys()]).toEqual([argument]);
});

test("each verdict has its layout", () => {
  const cases = {
    "Verdict.done()": "\0",
    'Verdict.done({ topic: "t", key: "", headers: { h: "v" } }, [{ value: "\\u20ac".repeat(999) }])':
      `\0${sized("t")}${sized("")}${NONE}${u32(1)}${sized("h")}${sized("v")}\0` +
      `${NONE}${NONE}${sized("\xe2\x82\xac".repeat(999))}${u32(0)}\0`,
    "Verdict.done({ headers: { h: null }, ttlMs: 3 })": `\0${NONE}${NONE}${NONE}${u32(1)}${sized("h")}${NONE}\x04${u32(3, 0)}`,
    'Verdict.done({ createTimeMs: 2 ** 32 + 1, deliverAtMs: 2, ttlMs: 0, idempotencyKey: "k" })': `\0${NONE}${NONE}${NONE}${u32(0)}\x0f${u32(1, 1, 2, 0, 0, 0)}${sized("k")}`,
    'Verdict.retry("r")': `\x01${NONE}${NONE}r`,
    'Verdict.retry("", { afterMs: 2 ** 32 + 2 })': `\x01${u32(2, 1)}`,
    'Verdict.deadLetter("\\ud800")': "\x02\xef\xbf\xbd",
    'throw new Error("no")': "\x04Error: no",
  };
  const { verdicts } = handleBatch(...Object.keys(cases).map(record), TIMER);
  expect(verdicts).toEqual([...Object.values(cases), "\x03name"]);
});

test("promises end with the attempt that has started them", () => {
  const later = (code: string) =>
    `(async () => { for (let i = 0; i < 9; i++) await i; ${code} })()`;
  const { verdicts, logs, engine } = handleBatch(
    record(`${later('try { state.set("a", "") } catch { log.info("idle") }')}; Verdict.done()`),
    record(`${later('lose("lost")')}; Verdict.done()`),
    record("new Promise((resolve) => (this.resolve = resolve))"),
    record(`this.resolve(); ${later('state.set("b", ""); return Verdict.drop("async")')}`),
  );
  const stuck = "Error: the handler's promise never settled";
  expect(verdicts).toEqual(["\0", "\x04Error: lost", `\x04${stuck}`, "\x03async"]);
  expect(logs).toEqual([["idle"], ["Error: lost"], [stuck], []]);
  expect([...engine.state.keys()]).toEqual(["b"]);
});

test("the name of one access does not affect the next, or a verdict", () => {
  const append = (name: string) =>
    record(`state.set("${name}", (state.getText("${name}") ?? "") + 1); Verdict.drop("verdict")`);
  const { verdicts, engine } = handleBatch(...["a", "a", "bc", "", "a"].map(append));
  expect(verdicts).toEqual(Array(5).fill("\x03verdict"));
  expect(Object.fromEntries(engine.state)).toEqual({ a: "111", bc: "1", "": "1" });
});

test("an attempt leaves no memory to the next but a small buffer", () => {
  const { verdicts, engine } = handleBatch(
    record(`state.set("a", "x".repeat(100_000));
      http.post("url", { headers: { a: "b", c: { secret: "d" } }, body: random.bytes(3) });
      Verdict.done({ key: state.get("none"), value: state.get("a") })`),
    record("Verdict.done()"),
  );
  expect(verdicts).toEqual([`\0${NONE}${NONE}${sized("x".repeat(100_000))}${u32(0)}\0`, "\0"]);
  expect([...engine.allocated.values()].reduce((a, b) => a + b)).toBeLessThan(2000);
  expect(engine.allocated.size).toBe(1);
});

test("the clocks of a batch are those of its attempt", () => {
  const clocks = "[keyed.eventTimeMs(), keyed.watermarkMs(), keyed.processingTimeMs()]";
  const { verdicts } = handleBatch(record(`Verdict.drop(${clocks}.join())`));
  expect(verdicts).toEqual([`\x034,5,${2 ** 32 + 6}`]);
});

test("a call has its layout, and so have a response and a failure", () => {
  const engine = new Engine();
  const header = [...engine.list("x-a"), ...engine.list("\xe9")];
  const results = [
    engine.words(1, 201, engine.words(...header), 1, ...engine.list("paid")),
    engine.words(2, ...engine.list("down"), 1 | (503 << 16), 1),
    engine.words(2, ...engine.list("refused"), 0, 0),
  ];
  const calls: unknown[] = [];
  engine.core.http!.fetch = (...flat) => {
    const texts = [0, 2, 4, 8].map((index) => engine.read(flat[index]!, flat[index + 1]!));
    const secret = flat[7] === 1 ? [0, 12, 20].map((at) => engine.readAt(flat[6] + at)) : [];
    calls.push([...texts, ...secret, flat[10]]);
    return results.shift()!;
  };
  const failing = `http.fetch("b", "GET", "u").catch((error) =>
    Verdict.drop([error.reason, error.status, error.mayHaveArrived].join()))`;
  const { verdicts } = handleBatchWith(engine, [
    record(`http
      .fetch("a", "POST", "url", { body: "x".repeat(2000), headers: { h: { secret: "s", prefix: "p" } } })
      .then((response) => Verdict.drop([response.status, response.headers, response.text()].join()))`),
    record(failing),
    record(failing),
  ]);
  expect(calls[0]).toEqual(["a", "POST", "url", "x".repeat(2000), "h", "s", "p", 0]);
  expect(calls[1]).toEqual(["b", "GET", "u", "", 1]);
  expect(verdicts).toEqual([
    "\x03201,x-a,\xc3\xa9,paid",
    "\x03down,503,true",
    "\x03refused,,false",
  ]);
  expect(engine.allocated.size).toBe(1);
});

test.each([
  'call().catch(() => log.info("caught")).finally(() => log.info("finally"))',
  "Promise.all([call(), call()])",
  'lose("lost"); call()',
  'call(); lose("lost"); Verdict.done()',
  'call(); lose("lost"); throw new Error("own")',
  'call(); "not a verdict"',
])("a pending call ends its run quietly, and does not affect the next: %s", (code) => {
  const { verdicts, logs } = handleBatch(
    record(`const call = () => http.fetch("a", "GET", "url"); ${code}`),
    record('throw new Error("next")'),
  );
  expect(verdicts).toEqual(["\x04", "\x04Error: next"]);
  expect(logs).toEqual([[], ["Error: next"]]);
});

test("a busy claim leaves the handler quietly, and does not affect the next", () => {
  const { verdicts, logs } = handleBatch(
    record('idempotency.claimKey("busy"); log.info("continued")'),
    record('throw new Error("next")'),
  );
  expect(verdicts).toEqual(["\x04", "\x04Error: next"]);
  expect(logs).toEqual([[], ["Error: next"]]);
});

test("a timer outside a batch gets its verdict", () => {
  const engine = new Engine();
  const exports = engine.load(
    "StreamModule",
    `handle() {} onTimer(t) {
      return sdk.Verdict.retry([t.keyText(), t.name, t.text(), t.domain, t.attempt, t.isLastAttempt, sdk.keyed.watermarkMs()].join(), { afterMs: t.atMs });
    }`,
  );
  const result = engine.allocate(40);
  exports.init(0, 0, result);
  exports.onTimer(
    ...engine.list("k"),
    ...engine.list("n"),
    ...engine.list("v"),
    1,
    7n,
    2,
    1,
    1,
    9n,
    result,
  );
  expect([0, 8, 16, 24].map((offset) => engine.memory[result + offset])).toEqual([0, 1, 1, 7]);
  expect(engine.readAt(result + 32)).toBe("k,n,v,event,2,true,2");
});

test("a router returns its outputs", () => {
  const engine = new Engine();
  const exports = engine.load(
    "Router",
    `route() {
      const fields = { createTimeMs: 1, deliverAtMs: 2, ttlMs: 3, idempotencyKey: "i" };
      return [{}, { topic: "t", key: "k", value: "v", headers: { a: "b", c: null }, ...fields }];
    }`,
  );
  const result = engine.allocate(12);
  exports.init(0, 0, result);
  exports.route(...EMPTY_MESSAGE, result);
  const word = (at: number) => engine.memory.readInt32LE(at);
  expect([engine.memory[result], word(result + 8)]).toEqual([0, 2]);

  const first = word(result + 4);
  const second = first + 112;
  const options = (output: number) =>
    [0, 12, 24, 48, 64, 80, 96].map((at) => engine.memory[output + at]);
  expect([options(first).join(""), options(second).join("")]).toEqual(["0000000", "1111111"]);
  expect([4, 16, 28, 100].map((at) => engine.readAt(second + at)).join("")).toBe("tkvi");
  expect([56, 72, 88].map((at) => engine.memory.readBigUInt64LE(second + at))).toEqual([
    1n,
    2n,
    3n,
  ]);

  const headers = word(second + 36);
  expect([0, 12, 20].map((at) => engine.readAt(headers + at)).join("")).toBe("abc");
  expect([8, 28].map((at) => engine.memory[headers + at])).toEqual([1, 0]);
});

test("an invalid record is a dead-letter verdict in both calls, and is not logged", () => {
  const { verdicts, logs } = handleBatch(record('throw new sdk.InvalidRecord("too old")'));
  expect(verdicts).toEqual(["\x02invalid-record: too old"]);
  expect(logs).toEqual([[]]);

  const engine = new Engine();
  const exports = engine.load("Consumer", "async handle(message) { message.text(); }");
  const result = engine.allocate(48);
  exports.init(0, 0, result);
  const tombstone = engine.words(...Array<number>(28).fill(0));
  exports.handle(tombstone, result);
  expect([engine.memory[result], engine.memory[result + 8]]).toEqual([0, 2]);
  expect(engine.readAt(result + 16)).toBe("invalid-record: the record has no value");
});
