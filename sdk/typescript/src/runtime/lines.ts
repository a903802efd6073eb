/**
 * Maps positions in the *bundle*, the single script that the builder makes of a module, to its
 * source files. `bin/lines.mjs` writes the map.
 */

import type { Locator } from "./trace.js";

export interface LineMap {
  /** The file name of the bundle. */
  readonly bundle: string;
  /**
   * The paths of the source files, relative to the package root. Those of the SDK's files are
   * empty.
   */
  readonly files: readonly string[];
  /**
   * The origins of the bundle's lines, separated by `;`. Each line has segments `COLUMN,FILE,LINE`,
   * separated by spaces, where `FILE` is an index into `files`.
   */
  readonly lines: string;
}

export function createLocator(map: LineMap): Locator {
  let lines: string[] | undefined;
  return (file, line, column) => {
    // A frame that is not in the bundle has already been mapped by `Error.prototype.stack`.
    if (!file.endsWith(map.bundle)) return map.files.includes(file) ? { file, line } : undefined;

    // Finds the last segment of the line that starts before the column.
    lines ??= map.lines.split(";");
    let found;
    for (const text of lines[line - 1]?.split(" ") ?? []) {
      const segment = text.split(",").map(Number);
      if (found && segment[0]! >= column) break;
      found = segment;
    }
    const source = map.files[found?.[1] ?? -1];
    return source ? { file: source, line: found![2]! } : undefined;
  };
}
