/** The exceptions that nothing catches in a component. */

import { expect, test } from "vitest";

import { EMPTY_MESSAGE, Engine } from "./component.js";

/** Each export returns the text of its error, or else whether the record matches. */
function load(members: string) {
  const engine = new Engine();
  const exports = engine.load("Filter", members);
  function call(write: (result: number) => void): string | boolean {
    const result = engine.allocate(12);
    write(result);
    return engine.memory[result] ? engine.readAt(result + 4) : engine.memory[result + 4] === 1;
  }
  return {
    log: engine.log,
    init: () => call((result) => exports.init(0, 0, result)),
    matches: () => call((result) => exports.matches(...EMPTY_MESSAGE, result)),
  };
}

test.each([
  `matches() { lose("lost"); return true; }`,
  `matches() { queueMicrotask(() => lose("lost")); return true; }`,
  `matches() { (async () => { await Promise.resolve(); lose("lost"); })(); return true; }`,
  `matches() { (async () => { await 0; lose("lost"); })(); return true; }`,
  `async matches() { (async () => { for (let i = 0; i < 50; i++) await i; lose("lost"); })(); return true; }`,
])("an unhandled rejection fails the attempt: %s", (method) => {
  const { init, matches, log } = load(method);
  init();
  expect(matches()).toBe("Error: lost");
  expect(log).toEqual(["Error: lost"]);
});

test("an unhandled rejection fails the constructor", () => {
  expect(load(`a = lose("lost"); matches() {}`).init()).toBe("Error: lost");
});

test("a rejection that is handled before the call ends is no failure", () => {
  const { init, matches } = load(
    `async matches() { const p = lose("kept"); await 0; p.$logmillHandled = 1; return true; }`,
  );
  init();
  expect(matches()).toBe(true);
});

test("the method's own exception comes first, and the next call is not affected", () => {
  const { init, matches, log } = load(
    `n = 0; matches() { if (this.n++) return true; lose("lost"); throw new Error("own"); }`,
  );
  init();
  expect(matches()).toBe("Error: own");
  expect(log).toEqual(["Not awaited: Error: lost", "Error: own"]);
  expect(matches()).toBe(true);
});
