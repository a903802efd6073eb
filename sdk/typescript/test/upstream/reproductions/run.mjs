/**
 * Runs reproductions: `node run.mjs FILE...`. Needs only componentize-js and its dependencies.
 *
 * Each file exports the items of a WIT `world`, the `source` of a guest, optionally its `imports`, and
 * a function `report`. Several files share one component, which saves time, but not an instance.
 */

import { mkdtemp, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";
import { pathToFileURL } from "node:url";

import { componentize } from "@bytecodealliance/componentize-js";
import { transpile } from "@bytecodealliance/jco";
import { WASIShim } from "@bytecodealliance/preview2-shim/instantiation";

const paths = process.argv.slice(2);
const reproductions = await Promise.all(paths.map((path) => import(pathToFileURL(path).href)));
const world = reproductions.map(({ world }) => world).join("\n");
const source = reproductions.map(({ source }) => source).join("\n");
const imports = Object.assign({}, ...reproductions.map(({ imports }) => imports));

const directory = await mkdtemp(join(tmpdir(), "reproduction-"));
const sourcePath = join(directory, "guest.js");
await writeFile(sourcePath, source);
const { component } = await componentize({
  sourcePath,
  witWorld: `package local:reproduction; world guest { ${world} }`,
  disableFeatures: ["http", "fetch-event"],
}).finally(() => rm(directory, { recursive: true }));

const { files } = await transpile(component, {
  name: "guest",
  instantiation: "sync",
  noTypescript: true,
});
const script = Buffer.from(files["guest.js"]).toString("base64");
const { instantiate } = await import(`data:text/javascript;base64,${script}`);

for (const { report } of reproductions) {
  let memory;
  const exports = instantiate(
    (name) => new WebAssembly.Module(files[name]),
    { ...new WASIShim().getImportObject(), ...imports },
    (module, coreImports) => {
      const instance = new WebAssembly.Instance(module, coreImports);
      memory ??= instance.exports.memory;
      return instance;
    },
  );
  report(exports, () => memory.buffer.byteLength >> 20);
}
