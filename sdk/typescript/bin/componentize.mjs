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

/** Connects a bundle to the bindings. It follows the bundle, whose lines must not move. */
const CONNECT = `
const $logmill_connect = (core) => $logmill.runtime.createExports($logmill.module, core);
export { $logmill_connect as connect };
`;

/**
 * The WIT package, with a world that adds the batch call to that of a consumer or stream module.
 *
 * @param {Kind} kind
 */
async function createWorld(kind) {
  const wit = await readFile(join(WIT, "module.wit"), "utf8");
  const base = `${kind}-module`;
  if (kind === "router" || kind === "filter") return { name: base, wit };
  const name = `batched-${base}`;
  return { name, wit: `${wit}\nworld ${name} { include ${base}; include batch-calls; }\n` };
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
 * @param {Bundle} bundle
 * @param {Kind} kind
 * @returns {Promise<Uint8Array>}
 */
export async function componentize({ code, map }, kind) {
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
    await writeFile(sourcePath, code + CONNECT);
    const world = await createWorld(kind);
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
