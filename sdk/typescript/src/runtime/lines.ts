/** Maps positions in the bundle to the source files. `bin/lines.mjs` writes the map. */

import type { Locator } from "./trace.js";

export interface LineMap {
  /** The file name of the bundle. */
  readonly bundle: string;
  /** Relative to the package root; empty for files of the SDK. */
  readonly files: readonly string[];
  /** The bundle's lines, separated by `;`. Each has segments `COLUMN,FILE,LINE`, separated by spaces. */
  readonly lines: string;
}

export function createLocator(map: LineMap): Locator {
  let lines: string[] | undefined;
  return (file, line, column) => {
    // `Error.prototype.stack` has already mapped its frames.
    if (!file.endsWith(map.bundle)) return map.files.includes(file) ? { file, line } : undefined;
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
