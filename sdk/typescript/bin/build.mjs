#!/usr/bin/env node
/**
 * Builds a module as a WebAssembly component. The working directory is the package root.
 *
 * It bundles the entry, loads the bundle in Node to find the kind of module, and puts it into a
 * component together with a JavaScript engine. It does not check types. The engine takes long to
 * prepare, and is kept in `LOGMILL_BASE_DIR` if that is set.
 */

import { mkdir, writeFile } from "node:fs/promises";
import { dirname } from "node:path";
import { parseArgs } from "node:util";

import { bundle } from "./bundle.mjs";
import { buildComponent } from "./component.mjs";
import { Inputs } from "./inputs.mjs";
import { inspect } from "./inspect.mjs";
import { BuildError } from "./project.mjs";

const USAGE = "usage: build.mjs ENTRY[:EXPORT] --out FILE [--inputs FILE]";

/**
 * Parses the command line: the entry's `file` and export `name`, the component's path `out`, and
 * the optional path `inputs` for the list of the build's inputs.
 */
function parseArguments() {
  try {
    const { positionals, values } = parseArgs({
      allowPositionals: true,
      options: { out: { type: "string" }, inputs: { type: "string" } },
    });
    const [, file, name = "default"] = /^(.+?)(?::([^:/\\]+))?$/.exec(positionals[0] ?? "") ?? [];
    if (!file || positionals.length > 1 || !values.out)
      throw new Error("expected one entry and --out");
    return { file, name, out: values.out, inputs: values.inputs };
  } catch (error) {
    throw new BuildError(`${/** @type {Error} */ (error).message}\n${USAGE}`);
  }
}

/**
 * Writes a file, and creates its directory if needed.
 *
 * @param {string} path
 * @param {string | Uint8Array} content
 */
async function write(path, content) {
  await mkdir(dirname(path), { recursive: true });
  await writeFile(path, content);
}

try {
  const { file, name, out, inputs } = parseArguments();
  const used = new Inputs();
  // The inputs are written after a failure too, so that `logmill dev` knows which files to watch.
  const bundled = await bundle(file, name, used.plugin).finally(
    () => inputs && write(inputs, used.format()),
  );

  const exportText = name === "default" ? `the default export of ${file}` : `${file}:${name}`;
  const kind = await inspect(bundled, exportText);
  await write(out, await buildComponent(bundled, kind, process.env.LOGMILL_BASE_DIR));
  if (bundled.note) console.error(bundled.note);
} catch (error) {
  console.error(error instanceof BuildError ? `error: ${error.message}` : error);
  process.exitCode = 1;
}
