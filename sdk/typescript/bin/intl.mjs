/** Finds the uses of `Intl`, which the engine lacks, and supplies FormatJS's polyfills for them. */

import { SourceMap } from "node:module";
import { join } from "node:path";

import { SDK_CODE, findPackage } from "./project.mjs";

/** @import * as Esbuild from "esbuild" */

/**
 * The members of `Intl` that have a polyfill, with the members that it `needs` and its `data`
 * files. A member comes after those that it needs.
 */
const POLYFILLS = new Map([
  ["getCanonicalLocales", { needs: [], data: [] }],
  ["Locale", { needs: ["getCanonicalLocales"], data: [] }],
  ["PluralRules", { needs: ["Locale"], data: ["locale-data/en.js"] }],
  ["NumberFormat", { needs: ["PluralRules"], data: ["locale-data/en.js"] }],
  ["DateTimeFormat", { needs: ["NumberFormat"], data: ["locale-data/en.js", "add-all-tz.js"] }],
  ["ListFormat", { needs: ["Locale"], data: ["locale-data/en.js"] }],
  ["RelativeTimeFormat", { needs: ["NumberFormat"], data: ["locale-data/en.js"] }],
]);

/**
 * The options of an esbuild pass that makes the uses of `Intl` easy to find. Its output has no
 * comments, and the global has a name that no other variable or property has.
 *
 * @type {Esbuild.TransformOptions}
 */
const NORMALIZE = {
  define: { Intl: "$logmillIntl" },
  minifyWhitespace: true,
  sourcemap: true,
  sourcesContent: false,
  logLevel: "silent",
};
/**
 * Matches a use of `Intl` after that pass, with any `typeof` test, member and call with arguments.
 */
const USE = /(?<test>typeof )?\$logmillIntl(\.(?<member>\w+)(?<hasArguments>\((?!\)))?)?/g;

/**
 * Returns the name of the package with the polyfill for a member of `Intl`.
 *
 * @param {string} member
 */
function packageFor(member) {
  return `@formatjs/intl-${member.toLowerCase()}`;
}

/**
 * Returns a member of `Intl`, preceded by all members that its polyfill needs.
 *
 * @param {string} member
 * @returns {string[]}
 */
function withNeeds(member) {
  return [...(POLYFILLS.get(member)?.needs ?? []).flatMap(withNeeds), member];
}

/**
 * Checks a bundle's uses of `Intl`. Returns `errors`, `warnings`, and the `imports` to run first:
 * the installed polyfills of the members that the bundle uses.
 *
 * A missing `DateTimeFormat` is an error, also in a package, because libraries catch the exception
 * and then compute a wrong time. Other missing members are warnings in the project's own code,
 * unless their file has `typeof Intl`.
 *
 * @param {typeof Esbuild} esbuild
 * @param {string} script the bundle
 * @param {string} sourceMap the bundle's source map
 * @param {(source: string) => string} sourceName names a source file, and is empty for the SDK's
 */
export async function findIntl(esbuild, script, sourceMap, sourceName) {
  const uses = /\bIntl\b/.test(script)
    ? await findUses(esbuild, script, sourceMap, sourceName)
    : [];
  const testingFiles = new Set(uses.filter((use) => use.test).map(({ file }) => file));

  /** @type {Set<string>} */
  const members = new Set();
  /** @type {Set<string>} */
  const warnings = new Set();
  /** @type {string[]} */
  const errors = [];
  for (const { member = "", hasArguments, file, place } of uses) {
    const needed = POLYFILLS.has(member) ? withNeeds(member) : [];
    const missing = needed.map(packageFor).filter((name) => !findPackage(name));
    const problem =
      needed.length > 0
        ? `${place}: Intl.${member} needs a polyfill in a module; run: npm install ${missing.join(" ")}`
        : `${place}: Intl${member && "."}${member} is not available in a module; use a package that includes its locale data`;
    if (needed.length > 0 && missing.length === 0) {
      for (const name of needed) members.add(name);
    } else if (member === "DateTimeFormat" && hasArguments) {
      errors[0] ??= problem;
    } else if (!testingFiles.has(file) && !file.startsWith("node_modules/")) {
      warnings.add(problem);
    }
  }

  const files = [...POLYFILLS]
    .filter(([member]) => members.has(member))
    .flatMap(([member, { data }]) =>
      ["polyfill-force.js", ...data].map((file) => `${packageFor(member)}/${file}`),
    );
  const imports = files.length > 0 ? [...files, join(SDK_CODE, "runtime", "intl.js")] : [];
  return { imports, errors, warnings: [...warnings] };
}

/**
 * @typedef {object} Use A use of `Intl` in a source file, with the groups of the pattern `USE`.
 * @property {string} [test] present in `typeof Intl`
 * @property {string} [member]
 * @property {string} [hasArguments] present if the member is called with arguments
 * @property {string} file
 * @property {string} place the file and line, for messages
 */

/**
 * Returns the uses of `Intl` in a bundle, except those in the SDK and in the polyfills.
 *
 * @type {(...args: Parameters<typeof findIntl>) => Promise<Use[]>}
 */
async function findUses(esbuild, script, sourceMap, sourceName) {
  const { code, map } = await esbuild.transform(script, NORMALIZE);
  const toScript = new SourceMap(JSON.parse(map));
  const toSource = new SourceMap(JSON.parse(sourceMap));
  return code.split("\n").flatMap((text, line) =>
    [...text.matchAll(USE)].flatMap(({ groups, index }) => {
      const inScript = toScript.findEntry(line, index);
      if (!("originalLine" in inScript)) return [];
      const entry = toSource.findEntry(inScript.originalLine, inScript.originalColumn);
      if (!("originalLine" in entry)) return [];
      const file = sourceName(entry.originalSource);
      // A polyfill that the project imports itself tests what it needs.
      if (!file || file.startsWith("node_modules/@formatjs/intl-")) return [];
      return [{ ...groups, file, place: `${file}:${entry.originalLine + 1}` }];
    }),
  );
}
