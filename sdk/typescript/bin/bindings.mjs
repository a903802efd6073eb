/** Changes the bindings that componentize-js generates, for which it has no option. */

import { join } from "node:path";
import { pathToFileURL } from "node:url";

/** The first line of a function that calls the host, its code up to that call, and the call. */
const IMPORT = /^(function import_.*\n)([^]*?)(\$import_.*\n)/gm;

const TRACK = `
  const $copies = [];
  const $allocate = (old, oldSize, align, size) =>
    ($copies[$copies.length] = $realloc(old, oldSize, align, size));
`;
const FREE = "while ($copies.length > 0) $dealloc($copies.pop());\n";

/**
 * Frees the copies of an import's arguments when it returns. The engine would keep them until the
 * export returns, so a handler that updates a large value repeatedly would run out of memory.
 *
 * @param {string} bindings
 */
function freeArguments(bindings) {
  return bindings.replace(IMPORT, (all, head, lowering, call) =>
    lowering.includes("$realloc")
      ? head + TRACK + lowering.replaceAll("$realloc", "$allocate") + call + FREE
      : all,
  );
}

/**
 * Makes the pinned version of componentize-js use the changed bindings, in this process.
 *
 * @param {string} directory Its package.
 */
export async function patchBindings(directory) {
  const path = join(directory, "lib", "spidermonkey-embedding-splicer.js");
  const { splicer } = await import(pathToFileURL(path).href);
  const { spliceBindings } = splicer;
  splicer.spliceBindings = (/** @type {unknown[]} */ ...args) => {
    const spliced = spliceBindings(...args);
    return { ...spliced, jsBindings: freeArguments(spliced.jsBindings) };
  };
}
