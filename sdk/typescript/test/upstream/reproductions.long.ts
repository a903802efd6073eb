/**
 * Fails once the pinned componentize-js no longer has a problem that the builder patches. See
 * `README.md`. It builds a component, so only `npm run test:upstream` runs it.
 */

import { execFileSync } from "node:child_process";
import { fileURLToPath } from "node:url";

import { beforeAll, expect, test } from "vitest";

/** The default memory limit of a module. */
const LIMIT_MIB = 64;

let output = "";

beforeAll(() => {
  const files = ["garbage.mjs", "rejections.mjs", "event-loop.mjs", "bindings.mjs"];
  const cwd = fileURLToPath(new URL("reproductions", import.meta.url));
  output = execFileSync(process.execPath, ["run.mjs", ...files], { cwd, encoding: "utf8" });
}, 600_000);

/** Returns the number after a label in the output of the reproductions. */
function reported(label: string): number {
  const line = output.split("\n").find((line) => line.startsWith(`${label}: `));
  if (!line) throw new Error(`the output lacks "${label}":\n${output}`);
  return parseFloat(line.slice(label.length + 2));
}

test("lowerGcThresholds is still needed", () => {
  expect(reported("memory with 5,000 live objects")).toBeGreaterThan(LIMIT_MIB);
});

test("exposeRejections is still needed", () => {
  expect(reported("events for 200 rejections")).toBe(0);
});

test("exposeEventLoop is still needed", () => {
  expect(reported("jobs in time without a timer")).toBe(0);
  expect(reported("slowdown by the timer")).toBeGreaterThan(1.5);
});

test("patchBindings is still needed", () => {
  expect(reported("memory after 200 calls with the same 1 MiB")).toBeGreaterThan(LIMIT_MIB);
});
