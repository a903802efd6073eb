/** Finds `Intl` and Unicode property escapes in the project's code. Node has them, and the engine does not. */

import { SourceMap } from "node:module";

/** @import * as Esbuild from "esbuild" */

const INTL =
  "Intl is not available in a module; use toFixed, toISOString, or a package that includes its locale data";
const ESCAPE =
  "a regular expression with \\p{…} or \\P{…} is a SyntaxError in a module; list the characters instead, as in [A-Za-zÀ-ÖØ-öø-ÿ]";

/**
 * Makes esbuild's parser do the work. The output has no comments, the globals have names that no other
 * variable or property has, and each literal with the flag `u` is a call of `new RegExp`.
 *
 * @type {Esbuild.TransformOptions}
 */
const NORMALIZE = {
  define: { Intl: "$logmillIntl", RegExp: "$logmillRegExp" },
  supported: { "regexp-sticky-and-unicode-flags": false },
  minifyWhitespace: true,
  sourcemap: true,
  sourcesContent: false,
  logLevel: "silent",
};
const USE = new RegExp(
  String.raw`(?<test>typeof )?\$logmillIntl|(?:(?<literal>new )|\$logmill)RegExp\(` +
    String.raw`(?<quote>["'\x60])(?<pattern>(?:\\.|(?!\k<quote>)[^\\])*)\k<quote>,["'\x60][a-z]*[uv]`,
  "g",
);

/** @param {string} pattern as the content of a string literal, in which a backslash is doubled */
function hasPropertyEscape(pattern) {
  return /\\\\[pP]\{/.test(pattern.replaceAll("\\".repeat(4), ""));
}

/**
 * A literal is an error, because the engine cannot parse the script. Other uses are warnings, because
 * the code may catch the exception or load a polyfill. Installed packages are not checked, and neither
 * is the use of `Intl` in a file that has `typeof Intl`.
 *
 * @param {typeof Esbuild} esbuild
 * @param {string} script the bundle
 * @param {string} sourceMap of the bundle
 * @param {(source: string) => string} sourceName is empty for the SDK
 */
export async function findUnsupported(esbuild, script, sourceMap, sourceName) {
  const { code, map } = await esbuild.transform(script, NORMALIZE);
  const toScript = new SourceMap(JSON.parse(map));
  const toSource = new SourceMap(JSON.parse(sourceMap));
  const uses = code.split("\n").flatMap((text, line) =>
    [...text.matchAll(USE)].flatMap(({ groups = {}, index }) => {
      const inScript = toScript.findEntry(line, index);
      if (!("originalLine" in inScript)) return [];
      const entry = toSource.findEntry(inScript.originalLine, inScript.originalColumn);
      if (!("originalLine" in entry)) return [];
      const file = sourceName(entry.originalSource);
      if (!file || file.startsWith("node_modules/")) return [];
      return [{ groups, file, place: `${file}:${entry.originalLine + 1}` }];
    }),
  );
  const testing = new Set(uses.filter(({ groups }) => groups.test).map(({ file }) => file));
  /** @type {Set<string>} */
  const errors = new Set();
  /** @type {Set<string>} */
  const warnings = new Set();
  for (const { groups, file, place } of uses) {
    if (groups.pattern === undefined) {
      if (!testing.has(file)) warnings.add(`${place}: ${INTL}`);
    } else if (hasPropertyEscape(groups.pattern)) {
      (groups.literal ? errors : warnings).add(`${place}: ${ESCAPE}`);
    }
  }
  return { errors: [...errors], warnings: [...warnings] };
}
