/** Puts a bundle and a JavaScript engine into a component of the module's world. */

import { cp, mkdtemp, readFile, realpath, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { patchBindings } from "./bindings.mjs";
import { BUNDLE } from "./bundle.mjs";
import { patchEngine } from "./engine.mjs";
import { BuildError, TOOLS, WIT, findTool, importTool } from "./project.mjs";

/** @import { Bundle } from "./bundle.mjs" */
/** @import { Kind } from "./inspect.mjs" */

const TOOL = "@bytecodealliance/componentize-js";
const WORLD = "javascript-module";
const BATCH_WORLD = "logmill:batch/batch-calls@0.1.0";

/**
 * Connects a bundle to the bindings. Its lines must not move, so everything else follows it.
 *
 * @param {Bundle} bundle
 */
export function toScript({ polyfills, code }) {
  return `$logmill_polyfill(); ${code}
    function $logmill_polyfill() { ${polyfills} }
    const $logmill_connect = (core) => $logmill.runtime.createExports($logmill.module, core);
    export { $logmill_connect as connect };`;
}

/**
 * Copies the WIT packages to a new directory, and adds the world for a kind of module.
 *
 * @param {string} directory
 * @param {Kind} kind
 */
async function writeWit(directory, kind) {
  const worlds = [`${kind}-module`];
  if (kind === "consumer" || kind === "stream") worlds.push(BATCH_WORLD);
  const includes = worlds.map((name) => `include ${name};`).join(" ");

  await cp(join(WIT, "deps"), join(directory, "deps"), { recursive: true, dereference: true });
  const wit = await readFile(join(WIT, "module.wit"), "utf8");
  await writeFile(join(directory, "module.wit"), `${wit}\nworld ${WORLD} { ${includes} }\n`);
}

/**
 * Shortens an error of the engine, and maps its positions to the sources.
 *
 * @param {string} message
 * @param {Bundle["map"]} map
 */
function explain(message, map) {
  const lines = map.lines.split(";");
  const mapped = message.split("\n").flatMap((text) => {
    const position = new RegExp(`[^\\s@]*${BUNDLE}:(\\d+):\\d+`).exec(text);
    if (!position) return text.trim() === "" || text.includes("initializer.js") ? [] : [text];
    const [, file = -1, line] = (lines[Number(position[1]) - 1] ?? "").split(/[, ]/).map(Number);
    return [
      text.replace(position[0], map.files[file] ? `${map.files[file]}:${line}` : "@logmill/module"),
    ];
  });
  return mapped
    .slice(0, 12)
    .join("\n")
    .replace(/^Failed to initialize component.*\n/, "the module fails to load: ");
}

/**
 * @param {string} script exports `connect`
 * @param {Bundle["map"]} map
 * @param {Kind} kind
 * @returns {Promise<Uint8Array>}
 */
export async function componentize(script, map, kind) {
  const tool = await importTool(TOOL);
  const engine = patchEngine(
    await readFile(join(findTool(TOOL), "lib", "starlingmonkey_embedding.wasm")),
  );
  if (!engine) {
    throw new BuildError(
      `this version of ${TOOL} is not supported; run: npm install --save-dev --save-exact ${TOOL}@${TOOLS[TOOL]}`,
    );
  }
  await patchBindings(findTool(TOOL));
  const directory = await realpath(await mkdtemp(join(tmpdir(), "logmill-")));
  try {
    const sourcePath = join(directory, BUNDLE);
    await writeFile(sourcePath, script);
    const witPath = join(directory, "wit");
    await writeWit(witPath, kind);
    const enginePath = join(directory, "engine.wasm");
    await writeFile(enginePath, engine);
    const { component } = await tool.componentize({
      sourcePath,
      engine: enginePath,
      witPath,
      worldName: WORLD,
      disableFeatures: ["http", "fetch-event"],
    });
    return component;
  } catch (error) {
    throw new BuildError(explain(error instanceof Error ? error.message : String(error), map));
  } finally {
    await rm(directory, { recursive: true, force: true });
  }
}
