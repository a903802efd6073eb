/** The fast checks of the patches. See `README.md`. */

import { readFileSync } from "node:fs";
import { join } from "node:path";

import { expect, test } from "vitest";

import { LOCATIONS } from "../../bin/engine.mjs";
import { PINNED, locateBindings, locateInEngine } from "./locate.mjs";

const read = (path: string) => readFileSync(join(PINNED, path), "latin1");

test("the script finds the locations that the builder patches", () => {
  expect(locateInEngine(PINNED)).toEqual(LOCATIONS);
  expect(locateBindings(PINNED)).toHaveLength(3);
});

// A reproduction cannot notice a fix that has to be enabled.
test("componentize-js has no new option that might replace a patch", () => {
  const declaration = /interface ComponentizeOptions \{.*?\n\}/s.exec(read("types.d.ts"))?.[0];
  expect(declaration?.match(/(?<=^ {2})\w+/gm)?.join(" ")).toBe(
    "sourcePath witPath worldName engine aotCache enableAot wevalBin wizerBin preview2Adapter " +
      "disableFeatures enableFeatures env runtimeArgs debugBuild debug",
  );
});

test("the engine has no new flag that might replace a patch", () => {
  const flags = read("lib/starlingmonkey_embedding.wasm").match(/(?<=\0)--[a-z][a-z-]+(?=\0)/g);
  expect(flags?.sort().join(" ")).toBe(
    "--enable-script-debugging --eval --init-location --initializer-script-path " +
      "--legacy-script --strip-path-prefix --verbose --wpt-mode",
  );
});
