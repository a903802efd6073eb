import {
  Codec,
  Hopping,
  IntervalJoin,
  MapKey,
  MapState,
  Sessions,
  ValueState,
  Verdict,
} from "@logmill/module";
import { expect, test } from "vitest";
import { z } from "zod";

import { drive, failure } from "./harness.js";

test.each([
  [42, "42"],
  ["tea", "tea"],
  ["2020-01-01", "2020-01-01"],
  ["", ""],
  ["42", '"42"'],
  ['"a"', '"\\"a\\""'],
  ["a\ud800", '"a\\ud800"'],
  [null, "null"],
  [{ a: ["b"] }, '{"a":["b"]}'],
])("the value %j is stored as %j, and keeps its type", async (value, stored) => {
  const state = new ValueState<unknown>("v");
  const driver = drive(() => {
    state.set(value);
    return Verdict.done({ json: [state.get()] });
  });
  await driver.send("in", { key: "k" });
  expect(driver.takeOutputs()).toEqual([{ value: JSON.stringify([value]) }]);
  expect(driver.entries("k")).toEqual({ v: stored });
});

test("an invalid value is reported with its entry", async () => {
  const { detail } = await failure(() => {
    new ValueState("v").set("x");
    new ValueState("v", { schema: z.number() }).get();
  });
  expect(detail).toMatch(/^Error: invalid value in entry v: Invalid input/);
});

test.each<[string, () => unknown]>([
  [
    "cannot encode entry v: Invalid",
    () => new ValueState("v", { schema: z.date() }).set(new Date()),
  ],
  ["must be a bigint", () => new ValueState("v", { codec: Codec.bigint }).set((2 ** 60) as never)],
  ['must be an integer, got ""', () => Codec.bigint.decode(new Uint8Array())],
  ["isTimer", () => new ValueState("v").set(1, { domain: "processing", atMs: 1 } as never)],
])("state that would change or be lost is rejected: %s", async (text, handle) => {
  expect((await failure(handle)).detail).toContain(text);
});

test("a range of a map spans pages, and honors its bounds", async () => {
  const map = new MapState<[number, string], number>("m", { key: MapKey.pair(MapKey.string) });
  const driver = drive(() => {
    for (let n = 0; n < 100; n++) map.set([n, "a/b"], n);
    const values = (range: object) => Array.from(map.entries(range), ([, value]) => value);
    return Verdict.done({
      json: [
        [...map].length,
        values({ gt: [8, "a/b"], lte: [10, "a/b"] }),
        values({ gte: [8, "a/b"], lt: [10, "a/b"] }),
      ],
    });
  });
  await driver.send("in", { key: "k" });
  expect(driver.takeOutputs()).toEqual([{ value: "[100,[9,10],[8,9]]" }]);
});

test("panes and sessions have the encoding of the Rust SDK", async () => {
  const reduce = (a: string, b: string) => a + b;
  const hopping = new Hopping("h", { sizeMs: 10, slideMs: 5, reduce });
  const sessions = new Sessions("s", { gapMs: 10, reduce });
  const driver = drive(
    (message) => Verdict.all(hopping.add(message.text()), sessions.add(message.text())),
    { eventTime: "create-time" },
  );
  for (const value of ["a;", "|\\"]) await driver.send("in", { key: "k", value, createTimeMs: 7 });
  expect(driver.entries("k")).toEqual({
    "h/00000000000000000010": "15|a\\;|\\\\;",
    "s/last": "7|17|a;|\\",
  });
});

test("a join with more partners than one call pairs emits each pair once", async () => {
  const join = new IntervalJoin<number, number>("j", {
    beforeMs: Infinity,
    afterMs: Infinity,
    emit: ({ right }) => ({ json: right }),
  });
  const driver = drive(
    (message) => (message.value ? join.right(message, message.json()) : join.left(message, 0)),
    { onTimer: (timer) => join.resume(timer) },
  );
  for (let json = 0; json < 2100; json++) await driver.send("in", { key: "k", json });
  driver.takeCalls();
  await driver.send("in", { key: "k" });
  const values = driver.takeOutputs().map((output) => output.value);
  expect([values.length, new Set(values).size, driver.takeCalls().length]).toEqual([2100, 2100, 3]);
});

test("each pair has the stored values, even if emit changes them", async () => {
  const join = new IntervalJoin<object, object>("j", {
    beforeMs: Infinity,
    afterMs: Infinity,
    emit: ({ left, right }) => ({ json: Object.assign(left, right) }),
  });
  const driver = drive((message) => join[message.topic as "left"](message, message.json()), {
    on: ["left", "right"],
  });
  for (const [topic, field] of ["right a", "right b", "left l", "right c"].map((s) =>
    s.split(" "),
  )) {
    await driver.send(topic!, { key: "k", json: { [field!]: 1 } });
  }
  const values = driver.takeOutputs().map((output) => output.value);
  expect(values).toEqual(['{"l":1,"a":1}', '{"l":1,"b":1}', '{"l":1,"c":1}']);
});

test("an invalid declaration is rejected", () => {
  expect(() => new ValueState("a/b")).toThrow("free of slashes");
  expect(() => new ValueState("a", { ttlMs: 1 } as never)).toThrow('unknown field "ttlMs"');
  expect(() => new Hopping("h", { sizeMs: 1, slideMs: 2, reduce: Math.max })).toThrow(
    "slideMs must be at most the size",
  );
});
