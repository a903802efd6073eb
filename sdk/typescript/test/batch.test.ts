/** The batch call, and the layouts of the other exports. The scenarios run them in the real engine. */

import { Message, Timer } from "@logmill/module";
import { expect, test } from "vitest";

import { takeAttempt } from "../src/runtime/batch.js";
import { takeMessage } from "../src/runtime/bindings.js";
import { enter } from "../src/runtime/memory.js";
import { Engine, u32 } from "./component.js";

const NONE = u32(-1);
const CLOCKS = u32(0, 0, 0, 0, 0, 0);
const TIMER = `vkname${u32(2, 1, 1, 4, 3, 0, 0, 0, 7, 1, 0, 0, 0, 0)}${CLOCKS}`;

const sized = (bytes: string) => u32(bytes.length) + bytes;
const record = (value: string) =>
  `${value}in${u32(0, value.length, -1, 2, 1, 0, 0, 0, 0, 0, 0, 0, -1, -1)}${CLOCKS}`;

/** Handles records whose values are the expressions for their verdicts. */
function handleBatch(...attempts: string[]) {
  const engine = new Engine();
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
    `handle(message) { const { Verdict, http, log, random, state } = sdk; return eval(message.text()); }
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
    headers: { h: "v", "": "" },
    createTimeMs: 7,
    appendTimeMs: 8,
    attempt: 2,
    firstFailedTimeMs: 9,
  });
  const headers = ["h", "v", "", ""];
  const fields = u32(0, -1, 1, 2, 2, 3, 5, 1, 7, 0, 8, 0, 9, 0) + CLOCKS;
  expect(take(`kin${headers.map(sized).join("")}${fields}`)).toStrictEqual(message);
  expect(take(record(""))).toStrictEqual(new Message({ topic: "in", value: "" }));
  expect(take(TIMER)).toStrictEqual(
    new Timer({
      key: "k",
      name: "name",
      value: "v",
      domain: "event",
      atMs: 2 ** 32 + 7,
      attempt: 3,
    }),
  );

  const position = [...engine.list("in"), 3, 0, 1, 0, 5, 1];
  const content = [1, ...engine.list("k"), 0, 0, 0];
  const list = engine.words(...headers.flatMap((text) => engine.list(text)));
  const argument = engine.words(
    ...position,
    ...content,
    list,
    2,
    7,
    0,
    1,
    0,
    8,
    0,
    2,
    0,
    1,
    0,
    9,
    0,
  );
  expect(takeMessage(argument)).toStrictEqual(message);
  expect([...engine.allocated.keys()]).toEqual([argument]);
});

test("each verdict has its layout", () => {
  const cases = {
    "Verdict.done()": "\0",
    'Verdict.done({ topic: "t", key: "", headers: { h: "v" } }, [{ value: "\\u20ac".repeat(999) }])':
      `\0${sized("t")}${sized("")}${NONE}${u32(1)}${sized("h")}${sized("v")}` +
      `${NONE}${NONE}${sized("\xe2\x82\xac".repeat(999))}${u32(0)}`,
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
  expect(verdicts).toEqual([`\0${NONE}${NONE}${sized("x".repeat(100_000))}${u32(0)}`, "\0"]);
  expect([...engine.allocated.values()].reduce((a, b) => a + b)).toBeLessThan(2000);
  expect(engine.allocated.size).toBe(1);
});

test("a timer outside a batch gets its verdict", () => {
  const engine = new Engine();
  const exports = engine.load(
    "StreamModule",
    `handle() {} onTimer(t) {
      return sdk.Verdict.retry([t.keyText(), t.name, t.text(), t.domain, t.attempt].join(), { afterMs: t.atMs });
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
    1,
    2,
    result,
  );
  expect([0, 8, 16, 24].map((offset) => engine.memory[result + offset])).toEqual([0, 1, 1, 7]);
  expect(engine.readAt(result + 32)).toBe("k,n,v,event,2");
});

test("a router returns its outputs", () => {
  const engine = new Engine();
  const exports = engine.load(
    "Router",
    'route() { return [{}, { topic: "t", key: "k", value: "v", headers: { a: "b" } }]; }',
  );
  const result = engine.allocate(12);
  exports.init(0, 0, result);
  exports.route(engine.list("\0".repeat(112))[0], result);
  const word = (at: number) => engine.memory.readInt32LE(at);
  expect([engine.memory[result], word(result + 8)]).toEqual([0, 2]);
  const first = word(result + 4);
  expect([0, 12, 24, 44, 56, 68].map((at) => engine.memory[first + at]).join("")).toBe("000111");
  const lists = [first + 48, first + 60, first + 72, word(first + 80), word(first + 80) + 8];
  expect(lists.map((at) => engine.readAt(at)).join("")).toBe("tkvab");
});
