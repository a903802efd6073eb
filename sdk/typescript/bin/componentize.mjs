/** Puts a script and a JavaScript engine into a component of the module's world. */

import { cp, mkdtemp, readFile, realpath, rm, writeFile } from "node:fs/promises";
import { tmpdir } from "node:os";
import { join } from "node:path";

import { patchBindings } from "./bindings.mjs";
import { BUNDLE } from "./bundle.mjs";
import { patchEngine } from "./engine.mjs";
import { BuildError, TOOLS, WIT, findTool, importTool } from "./project.mjs";

/** @import { Kind } from "./inspect.mjs" */

const TOOL = "@bytecodealliance/componentize-js";
/** The name of the world that the builder adds to the WIT package, for one kind of module. */
const WORLD = "javascript-module";
const BATCH_WORLD = "logmill:batch/batch-calls@0.1.0";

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
 * Returns a component in which the patched engine has evaluated a script.
 *
 * @param {string} script an ES module that exports `connect`
 * @param {Kind} kind
 * @returns {Promise<Uint8Array>}
 */
export async function componentize(script, kind) {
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
    const detail = error instanceof Error ? error.message : String(error);
    throw new BuildError(`${TOOL} has failed to prepare the engine: ${detail}`);
  } finally {
    await rm(directory, { recursive: true, force: true });
  }
}
