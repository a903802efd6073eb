/**
 * Replaces the bindings that componentize-js generates, for which it has no option. They would take
 * most of a module's time, and keep the arguments of each import until the export returns.
 *
 * `test/upstream/README.md` in the repository has a reproduction, and the steps for an upgrade.
 */

import { join } from "node:path";
import { pathToFileURL } from "node:url";

/**
 * @typedef {object} Spliced The core functions that componentize-js has added to the engine.
 * @property {[interfaceId: string, name: string][]} imports in the order of `$bindings`
 * @property {[global: string][]} exports each ends with `$` and the function's name in camel case
 */

/**
 * Returns the script that the engine runs before the bundle. That script passes the `Core` of
 * `src/runtime/core.ts` to the bundle's `connect`, which returns the exports.
 *
 * @param {Spliced} spliced
 */
function createInitializer({ imports, exports }) {
  const addImports = imports.map(([interfaceId, name], index) => {
    const path = interfaceId.replace(/^.*\/|@.*$/g, "");
    return `(core.${camelCase(path)} ??= {}).${camelCase(name)} = imports[${index}];`;
  });
  const defineExports = exports.map(
    ([name]) => `async function ${name}(...args) { exports.${name.split("$")[1]}(...args); }`,
  );
  return [
    "const [memory, realloc, free, ...imports] = $bindings;",
    // See `exposeEventLoop` in `engine.mjs`.
    "const core = { memory, realloc, free, runEventLoop: contentGlobal.queueMicrotask };",
    ...addImports,
    "let exports;",
    "function bindExports() { exports = $source_mod.connect(core); }",
    ...defineExports,
  ].join("\n");
}

/** @param {string} name */
function camelCase(name) {
  return name.replace(/-(.)/g, (_, letter) => letter.toUpperCase());
}

/**
 * Makes the pinned version of componentize-js use the SDK's bindings, in this process.
 *
 * @param {string} directory the directory of the installed componentize-js
 */
export async function patchBindings(directory) {
  const path = join(directory, "lib", "spidermonkey-embedding-splicer.js");
  const { splicer } = await import(pathToFileURL(path).href);
  const { spliceBindings } = splicer;
  splicer.spliceBindings = (/** @type {unknown[]} */ ...args) => {
    const spliced = spliceBindings(...args);
    return { ...spliced, jsBindings: createInitializer(spliced) };
  };
}
