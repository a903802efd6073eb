import { ValueState, Verdict, http, idempotency, keyed, state } from "@logmill/module";
import { expect, test } from "vitest";
import { z } from "zod";

import { toHost } from "../src/runtime/imports.js";
import { enter } from "../src/runtime/memory.js";
import { Engine } from "./component.js";
import { drive, failure } from "./harness.js";

const HERE = /\(exceptions\.test\.ts:\d+\)$/;

function raise(thrown: unknown): never {
  throw thrown;
}

test("the first line has the type, the message and the innermost line of the author's code", async () => {
  class Declined extends Error {}
  const line = Number(/:(\d+):\d+\)?\n/.exec(new Error().stack!)![1]) + 1;
  const { reason, detail } = await failure(() => raise(new Declined("no\nfunds")));
  expect(reason).toBe("error");
  expect(detail.split("\n")[0]).toBe(`Declined: no funds (exceptions.test.ts:${line})`);
  expect(detail).not.toContain("typescript/src");
});

test("an error in a dependency has the line that called it", async () => {
  const { detail } = await failure(() => z.string().parse(1));
  expect(detail.split("\n")[0]).toMatch(HERE);
});

test("a long trace is shortened to 1 KiB, and logged completely in one line", async () => {
  const cause = new RangeError("ü".repeat(5000));
  const driver = drive(() => raise(new Error("€".repeat(5000), { cause })));
  const result = await driver.send("in", {});
  const detail = result.kind === "failed" ? result.detail : "";
  expect(Buffer.byteLength(detail)).toBeLessThanOrEqual(1024);
  expect(detail.split("\n")[0]).toMatch(HERE);
  expect(detail).toMatch(/\nCaused by: RangeError: ü+\.\.\. \(exceptions/);
  expect(driver.takeLog()).toEqual([
    { level: "error", text: expect.stringContaining(cause.message) },
  ]);
});

test("a cause has only the frames that its wrapper lacks", async () => {
  const { detail } = await failure(() => new ValueState("v").set(NaN));
  expect(detail).toMatch(/\n {4}at .*\nCaused by: TypeError: NaN has no JSON form \(.*\)$/);
  function encode(): never {
    throw new Error("no");
  }
  const own = await failure(() =>
    new ValueState("v", { codec: { encode, decode: encode } }).set(1 as never),
  );
  expect(own.detail).toMatch(/\nCaused by: Error: no \(.*\)\n {4}at \S*encode \(.*\)$/);
});

test("a message is not mistaken for frames", async () => {
  for (const message of ["no reply from db@10.0.0.1:5432:1", "remote:\n    at f (remote.js:1:2)"]) {
    const { detail } = await failure(() => raise(new Error(message)));
    expect(detail.split("\n")[0]).toMatch(HERE);
  }
});

test("a huge message leaves room for the frames in the log", async () => {
  const driver = drive(() => raise(new Error("x".repeat(100_000))));
  await driver.send("in", {});
  expect(driver.takeLog()[0]!.text.slice(0, 64 << 10)).toMatch(/\n {4}at .*exceptions\.test\.ts/);
});

test("a cycle of causes and a stack overflow are failed attempts", async () => {
  const cycle = new Error("x".repeat(300));
  cycle.cause = cycle;
  expect((await failure(() => raise(cycle))).detail.length).toBeLessThanOrEqual(1024);
  const recurse = (): number => recurse() + 1;
  expect((await failure(recurse)).detail).toMatch(/^RangeError: Maximum call stack/);
});

test.each(
  [
    ["why", "Thrown string: why"],
    [undefined, "Thrown undefined: undefined"],
    [{ code: 7n }, "Thrown object: { code: 7 }"],
    [new Proxy({}, { get: () => raise(1) }), "Error: the thrown value cannot be read"],
  ].map(([thrown, detail]) => [detail, () => raise(thrown)] as [string, () => never]),
)("any value can be thrown: %s", async (detail, handle) => {
  expect((await failure(handle)).detail).toBe(detail);
});

test("the methods that take a locale depend on none during a call", async () => {
  const date = new Date(86_399_000);
  let results;
  await drive(() => {
    results = [
      ["ä", "z", "a", "B"].sort((a, b) => a.localeCompare(b)).join(""),
      [1234.5, 1000n, null].toLocaleString(),
      Uint16Array.of(1000).toLocaleString(),
      [date.toLocaleString(), date.toLocaleDateString(), date.toLocaleTimeString()].join(" "),
      "Ä".toLocaleLowerCase(),
      z.string().normalize().parse("plain"),
    ];
    return Verdict.done();
  }).send("in", {});
  const times = "1970-01-01T23:59:59.000Z 1970-01-01 23:59:59";
  expect(results).toEqual(["Bazä", "1234.5,1000,", "1000", times, "ä", "plain"]);
  expect((1234.5).toLocaleString("de-DE")).toBe("1.234,5");
});

test.each<[string, () => unknown]>([
  ["must be a verdict, such as Verdict.done(), got undefined", () => {}],
  ["must be a verdict, such as Verdict.done(), got an object", () => ({ kind: "done" })],
  [
    "the value of an output must be a string or a Uint8Array, got 5",
    () => Verdict.done({ value: 5 as never }),
  ],
  ['unknown field "vaule" in an output', () => Verdict.done({ vaule: "" } as never)],
  ["header n must be a string or a Uint8Array", () => Verdict.done({ headers: { n: 1 as never } })],
  ["set either value or json", () => Verdict.done({ value: "", json: 1 })],
  ['NaN in field "sum" has no JSON form', () => Verdict.done({ json: { sum: NaN } })],
  ["an instance of Set has no JSON form", () => state.setJson("k", new Set([1]))],
  ["afterMs must be an integer of at least 0, got -1", () => Verdict.retry("", { afterMs: -1 })],
  ["json is undefined in an output", () => Verdict.done({ key: "k", json: undefined })],
  ["json is undefined in a request", () => http.post("http://localhost", { json: undefined })],
  [
    'unknown field "safe" in a request',
    () => http.post("http://localhost", { safe: true } as never),
  ],
  [
    "safe must be a boolean",
    () => http.fetch("a", "GET", "http://localhost", { safe: 1 as never }),
  ],
  ["ttlMs must be an integer of at least 0", () => Verdict.done({ ttlMs: 0.5 })],
  [
    "idempotencyKey must be a string or a Uint8Array",
    () => Verdict.done({ idempotencyKey: 1 as never }),
  ],
  ["header n must be a string", () => Verdict.done({ headers: { n: undefined as never } })],
  ["an output must be an object, got an instance of Set", () => Verdict.done(new Set() as never)],
  ["an output must be an object", () => Verdict.done([{ value: "a" }].values() as never)],
  ['an invalid date in field "at" has', () => Verdict.done({ json: { at: new Date("soon") } })],
  ['Uint8Array in field "key" has', () => Verdict.done({ json: { key: Uint8Array.of(1) } })],
  ['Error in field "error" has', () => Verdict.done({ json: { error: new Error("why") } })],
  ['undefined in field "1" has no JSON form', () => Verdict.done({ json: [1, undefined] })],
  ["must be free of lone surrogates", () => Verdict.done({ key: "a😀".slice(0, 2) })],
  ["a state key must be free of lone surrogates", () => state.set("\ud800", "")],
  ["must have 1 to 1024 bytes, got 1026", () => idempotency.claimKey("é".repeat(513))],
  ["a key must have at most 1024 bytes", () => state.get("k".repeat(1025))],
  ["a reason must be a string", () => Verdict.drop(undefined as never)],
  ["max must be an integer of at least 1", () => keyed.scan("", { max: 0 })],
  ["fetch is not available in a module; use http.fetch", () => fetch("http://localhost")],
  ["setTimeout is not available in a module", () => setTimeout(() => {})],
  ["AbortSignal.timeout is not available in a module", () => AbortSignal.timeout(5)],
  ["localeCompare with a locale or options is not", () => "a".localeCompare("b", "de")],
  ["localeCompare with a locale", () => "a".localeCompare("b", undefined, { numeric: true })],
  ["toLocaleString with a locale", () => (1234.5).toLocaleString("de-DE")],
  ["toLocaleString with a locale", () => [1].toLocaleString("de-DE")],
  ["toLocaleDateString with a locale", () => new Date(0).toLocaleDateString("de-DE")],
  ["toLocaleUpperCase with a locale", () => "i".toLocaleUpperCase("tr")],
  ["normalize is not available in a module", () => "é".normalize()],
  ["Error: later", async () => raise(new Error(await Promise.resolve("later")))],
])("a mistake is a failed attempt: %s", async (text, handle) => {
  expect((await failure(handle)).detail).toContain(text);
});

test("a component logs the line of a key or value that the broker will reject", () => {
  const { core, log } = new Engine();
  enter(core);
  const { set } = toHost(core).consumer!;
  set("é".repeat(512), new Uint8Array(1 << 20));
  set("é".repeat(513), new Uint8Array());
  set("a", new Uint8Array((1 << 20) + 1));
  set("a", "€".repeat(350_000));
  const lines = log.map((text) => text.split("\n")[0]);
  expect(lines).toEqual(Array(3).fill(expect.stringMatching(HERE)));
});
