/** A stored value is read back equal, or its write is rejected. */

import { isDeepStrictEqual } from "node:util";

import {
  Codec,
  Due,
  Hopping,
  IntervalJoin,
  MapState,
  type Message,
  Sessions,
  Tumbling,
  ValueState,
  Verdict,
  state,
} from "@logmill/module";
import { expect, test } from "vitest";
import { z } from "zod";

import { drive, failure } from "./harness.js";

class Cart {
  items = 1;
}

const PLAIN = [
  null,
  true,
  0.1,
  2 ** 60,
  "",
  "42",
  "0x1",
  "Infinity",
  " null",
  "1e999",
  "a\ud800",
  [],
  {},
];
const OTHER = [
  NaN,
  -Infinity,
  1n,
  Symbol(),
  () => 1,
  [undefined],
  Array(1),
  new Date(0),
  new Map([[1, 2]]),
  new Set([1]),
  new Cart(),
  new Error("x"),
  Object(1),
  /a/,
  /a/.exec("a"),
  Uint8Array.of(1),
  Buffer.of(1),
  { [Symbol()]: 1 },
  { toJSON: () => 1 },
];

/** The values, and each within all combinations of containers up to this depth. */
function nested(values: unknown[], depth: number): unknown[] {
  if (depth === 0) return values;
  const wrapped = values.flatMap((value) => [
    [1, value],
    { a: 1, value },
    { ["__proto__"]: value },
  ]);
  return [...values, ...nested(wrapped, depth - 1)];
}

test.each<[string, { set(value: unknown): void; get(): unknown }]>([
  ["the default codec", new ValueState("v")],
  ["the JSON codec", new ValueState("v", { codec: Codec.json() })],
  ["setJson", { set: (value) => state.setJson("v", value), get: () => state.getJson("v") }],
])("%s keeps plain data, and rejects any other", async (_, stored) => {
  const driver = drive(() => {
    for (const value of nested(PLAIN, 2)) {
      stored.set(value);
      expect(isDeepStrictEqual(stored.get(), value)).toBe(true);
    }
    for (const value of nested(OTHER, 2)) expect(() => stored.set(value)).toThrow();
    stored.set({ optional: undefined });
    return Verdict.done();
  });
  expect(await driver.send("in", { key: "k" })).toEqual(Verdict.done());
});

const reduce = (a: object) => a;
const join = new IntervalJoin("v", { beforeMs: 1, afterMs: 1, emit: () => undefined });

test.each<(value: object, message: Message) => unknown>([
  (value) => new ValueState("v").set(value, Due.timer("event", 1)),
  (value) => new MapState("v").set("k", value),
  (value) => new Tumbling("v", { sizeMs: 1, reduce }).add(value),
  (value) => new Hopping("v", { sizeMs: 1, slideMs: 1, reduce }).add(value),
  (value) => new Sessions("v", { gapMs: 1, reduce }).add(value),
  (value, message) => join.left(message, value),
])("each kind of state reports what would change: %#", async (write) => {
  const { detail } = await failure((message) => write({ at: new Date(0) }, message));
  expect(detail).toContain('value.at: an instance of Date would be read as "1970');
});

test("a schema may restore a value, but not remove a field", async () => {
  const schema = z.object({ at: z.coerce.date() });
  const stored = new ValueState("v", { schema });
  const { detail } = await failure(() => {
    const value = { at: new Date(5) };
    stored.set(value);
    state.setJson("v", value, schema);
    expect([stored.get(), state.getJson("v", schema)]).toEqual([value, value]);
    stored.set(Object.assign(value, { more: 1 }));
  });
  expect(detail).toContain("value.more: 1 would be read as undefined");
});
