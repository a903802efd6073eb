/** Puts a bundle and a JavaScript engine into a component of the module's world. */

import { mkdtemp, readFile, realpath, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { patchBindings } from "./bindings.mjs";
import { BUNDLE } from "./bundle.mjs";
import { patchEngine } from "./engine.mjs";
import { BuildError, TOOLS, WIT, findTool, importTool } from "./project.mjs";

/** @import { Bundle } from "./bundle.mjs" */
/** @import { Kind } from "./inspect.mjs" */

const TOOL = "@bytecodealliance/componentize-js";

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
 * The WIT package, with a world for the kind of module and its additions.
 *
 * @param {Kind} kind
 * @param {string[]} additions
 */
async function createWorld(kind, additions) {
  const wit = await readFile(join(WIT, "module.wit"), "utf8");
  const batches = kind === "router" || kind === "filter" ? [] : ["batch-calls"];
  const includes = [`${kind}-module`, ...batches, ...additions].map((name) => `include ${name};`);
  const name = "javascript-module";
  return { name, wit: `${wit}\nworld ${name} { ${includes.join(" ")} }\n` };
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
 * @param {string[]} additions further worlds
 * @returns {Promise<Uint8Array>}
 */
export async function componentize(script, map, kind, additions = []) {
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
    const world = await createWorld(kind, additions);
    const witPath = join(directory, "module.wit");
    await writeFile(witPath, world.wit);
    const enginePath = join(directory, "engine.wasm");
    await writeFile(enginePath, engine);
    const { component } = await tool.componentize({
      sourcePath,
      engine: enginePath,
      witPath,
      worldName: world.name,
      disableFeatures: ["http", "fetch-event"],
    });
    return component;
  } catch (error) {
    throw new BuildError(explain(error instanceof Error ? error.message : String(error), map));
  } finally {
    await rm(directory, { recursive: true, force: true });
  }
}
