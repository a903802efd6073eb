/** Runs the exports of a component in a context of their own, with a stand-in for the engine's tracker. */

import { fileURLToPath } from "node:url";
import { runInNewContext } from "node:vm";

import { buildSync } from "esbuild";
import { expect, test } from "vitest";

const [bundle] = buildSync({
  stdin: {
    contents: `export { createExports } from "./runtime/component.js";
      export { trackRejections } from "./runtime/rejections.js";
      export { Filter } from "./module.js";`,
    resolveDir: fileURLToPath(new URL("../src", import.meta.url)),
  },
  bundle: true,
  globalName: "sdk",
  write: false,
}).outputFiles;

function load(members: string) {
  const log: string[] = [];
  const imports = { log: { write: (_: string, text: string) => log.push(text) } };
  const source = `${bundle!.text}
    sdk.trackRejections();
    function lose(text) {
      const promise = Promise.reject(new Error(text));
      promise.catch(() => {});
      promise.$logmillHandled = 0;
      return promise;
    }
    sdk.createExports(class extends sdk.Filter { ${members} }, imports);`;
  const globals = { imports, setTimeout, clearTimeout, TextEncoder, TextDecoder };
  const exports = runInNewContext(source, globals);
  const message = { topic: "in", partition: 0, headers: [], createTime: 0n, attempt: 1 };
  return { log, init: () => exports.init([]), matches: () => exports.matches(message) };
}

test.each([
  `matches() { lose("lost"); return true; }`,
  `matches() { queueMicrotask(() => lose("lost")); return true; }`,
  `matches() { (async () => { await Promise.resolve(); lose("lost"); })(); return true; }`,
  `async matches() { (async () => { for (let i = 0; i < 50; i++) await i; lose("lost"); })(); return true; }`,
])("an unhandled rejection fails the attempt: %s", async (method) => {
  const { init, matches, log } = load(method);
  init();
  await expect(matches()).rejects.toBe("Error: lost");
  expect(log).toEqual(["Error: lost"]);
});

test("an unhandled rejection fails the constructor", async () => {
  await expect(load(`a = lose("lost"); matches() {}`).init()).rejects.toBe("Error: lost");
});

test("a rejection that is handled before the call ends is no failure", async () => {
  const { init, matches } = load(
    `async matches() { const p = lose("kept"); await 0; p.$logmillHandled = 1; return true; }`,
  );
  init();
  expect(await matches()).toBe(true);
});

test("the method's own exception comes first, and the next call is synchronous again", async () => {
  const { init, matches, log } = load(
    `n = 0; matches() { if (this.n++) return true; lose("lost"); throw new Error("own"); }`,
  );
  init();
  await expect(matches()).rejects.toBe("Error: own");
  expect(log).toEqual(["Not awaited: Error: lost", "Error: own"]);
  expect(matches()).toBe(true);
});

test("a rejection after the result is logged", async () => {
  const { init, matches, log } = load(
    `matches() { (async () => { await 0; lose("late"); })(); return true; }`,
  );
  init();
  expect(matches()).toBe(true);
  await expect.poll(() => log).toEqual(["Not awaited: Error: late"]);
});
