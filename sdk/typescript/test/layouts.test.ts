/**
 * The layouts that states, windows and joins declare, which the broker compares between versions.
 * They are stored, so their words must stay as they are.
 */

import {
  AsOfJoin,
  Codec,
  Collecting,
  Hopping,
  IntervalJoin,
  ListState,
  MapKey,
  MapState,
  Sessions,
  Timer,
  Tumbling,
  ValueState,
  Verdict,
  state,
} from "@logmill/module";
import { expect, onTestFinished, test, vi } from "vitest";
import { z } from "zod";

import { findTypes } from "../bin/types.mjs";
import { beginBatch, currentHost } from "../src/host.js";
import type { Message } from "../src/message.js";
import { setSourceTypes } from "../src/stream/layout.js";
import { drive, failure } from "./harness.js";

const reduce = (a: number, b: number) => a + b;
const emit = () => undefined;

/** Returns the layouts that a handler declares, each in one line. */
async function declaredBy(handle: (message: Message) => unknown): Promise<string[]> {
  const layouts: string[] = [];
  const result = await drive((message) => {
    vi.spyOn(currentHost.stream!, "declare").mockImplementation(
      (_, layout) => layouts.push(layout.replaceAll("\n", "; ")) > 0,
    );
    handle(message);
    return Verdict.done();
  }).send("in", { key: "k" });
  expect(result).toEqual(Verdict.done());
  return layouts;
}

test("each kind declares its lengths and types", async () => {
  const codec = Codec.bigint;
  const sum = { codec, reduce: (a: bigint, b: bigint) => a + b };
  const sides = { left: { codec }, right: { codec: Codec.text }, emit };
  const layouts = await declaredBy((message) => {
    new ValueState("a", { codec: Codec.text }).get();
    new MapState("b", { key: MapKey.integer, codec: Codec.bytes }).has(1);
    new ListState("c", { codec }).push(1n);
    new Tumbling("d", { sizeMs: 5, domain: "processing", ...sum }).add(1n);
    new Hopping("e", { sizeMs: 6, slideMs: 3, ...sum }).add(1n);
    new Sessions("f", { gapMs: 7, ...sum }).add(1n);
    Collecting.sessions("g", { gapMs: 8, codec }).add(1n);
    new IntervalJoin("h", { beforeMs: 1, afterMs: Infinity, ...sides }).left(message, 1n);
    new AsOfJoin("i", sides).right(message, "");
  });
  expect(layouts).toEqual([
    "kind: value; type of value: text",
    "kind: map; type of key: number; type of value: bytes",
    "kind: list; type of value: number",
    "kind: tumbling windows; size: 5 ms; clock: processing time; type of value: number",
    "kind: hopping windows; size: 6 ms; slide: 3 ms; clock: event time; type of value: number",
    "kind: sessions; gap: 7 ms; clock: event time; type of value: number",
    "kind: collecting sessions; gap: 8 ms; clock: event time; type of value: number",
    "kind: interval join; bound before: 1 ms; bound after: none; type of left: number; type of right: text",
    "kind: as-of join; type of left: number; type of right: text",
  ]);
});

test("a type comes from the schema, the source or the stored values, once per batch", async () => {
  setSourceTypes(findTypes(['new ValueState<string | null>("typed")']));
  onTestFinished(() => setSourceTypes({}));
  const schema = z.object({ lines: z.array(z.object({ cents: z.number() })).optional() });
  const layouts = await declaredBy(() => {
    new ValueState("checked", { schema }).get();
    new ValueState("typed").set("a");
    const untyped = new ValueState("untyped");
    for (const value of [1, 2, null, [3]]) untyped.set(value);
    beginBatch();
    untyped.get();
  });
  expect(layouts).toEqual([
    "kind: value; type of value: object; fields of value: lines; type of value.lines[]: object; fields of value.lines[]: cents",
    "kind: value; type of value: unquoted string",
    "kind: value",
    "type of value: number",
    "type of value: array",
    "kind: value",
  ]);
});

test("an untyped window is not closed once the type of its values is rejected", async () => {
  const windows = new Tumbling("w", { sizeMs: 20, reduce });
  const timer = new Timer({ key: "k", name: "w/20", value: "{}", domain: "event", atMs: 19 });
  const { detail } = await failure(() => {
    vi.spyOn(currentHost.stream!, "declare").mockImplementation((_, layout) => {
      if (layout === "type of value: number") throw new Error("was an object");
      return true;
    });
    expect(() => windows.add(1)).toThrow();
    windows.close(timer);
  });
  expect(detail).toContain("was an object");
});

test("a consumer's state may gain or lose a field, but a renamed one is not reset", async () => {
  const number = z.number().default(0);
  const { detail } = await failure(() => {
    state.setJson("a", { sum: 5, count: 1 });
    expect(state.getJson("a", z.object({ sum: number }))).toEqual({ sum: 5 });
    const wider = z.object({ sum: number, count: number, max: number });
    expect(state.getJson("a", wider)).toEqual({ sum: 5, count: 1, max: 0 });
    state.getJson("a", z.object({ total: number, count: number }));
  });
  expect(detail).toContain('"a" with the field sum, but without total');
});

test("the builder reads the type arguments that describe plain data", () => {
  const source = `
    export interface Order {
      readonly lines: Line[] // A comment; with "anything".
      at?: Date
    }
    type Line = { cents: number; unit: "kg" | "l" } | null;
    type Loop = Loop;
    const a = new MapState<string, Order>("a", {});
    const b = new IntervalJoin<[sum: number, count: number], Record<string, bigint>>('b', {});
    const c = Collecting.tumbling<Loop>("c", {});
    const d = new Tumbling<z.infer<typeof Totals>>("d", {});
    const e = new ValueState<number>("e" + suffix);
    // const f = new ValueState<string>("f");
    const f = new ValueState<number>("f");`;
  expect(findTypes([source])).toEqual({
    a: {
      value: [
        "type of value: object",
        "fields of value: at, lines",
        "type of value.lines: array",
        "type of value.lines[]: object",
        "fields of value.lines[]: cents, unit",
        "type of value.lines[].cents: number",
        "type of value.lines[].unit: string",
      ],
    },
    b: {
      left: ["type of left: array of 2"],
      right: ["type of right: object", "type of right[]: number"],
    },
    c: { value: [] },
    f: {},
  });
});

test("a window that does not end where its length says is not closed", async () => {
  const timer = new Timer({ key: "k", name: "w/20", value: "1", domain: "event", atMs: 19 });
  const { detail } = await failure(() => new Tumbling("w", { sizeMs: 60, reduce }).close(timer));
  expect(detail).toMatch(/does not have the declared length; .* new name/);
});
