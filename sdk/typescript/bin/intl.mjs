/** Finds the uses of `Intl`, which the engine lacks, and supplies FormatJS's polyfills for them. */

import { SourceMap } from "node:module";
import { join } from "node:path";

import { SDK_CODE, findPackage } from "./project.mjs";

/** @import * as Esbuild from "esbuild" */

/** The members of `Intl` that have a polyfill, each after those that it needs. */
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
 * Makes esbuild's parser do the work. The output has no comments, and the global has a name that no
 * other variable or property has.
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
const USE = /(?<test>typeof )?\$logmillIntl(\.(?<member>\w+)(?<hasArguments>\((?!\)))?)?/g;

/** @param {string} member */
function packageFor(member) {
  return `@formatjs/intl-${member.toLowerCase()}`;
}

/**
 * A member, and those that its polyfill needs.
 *
 * @param {string} member
 * @returns {string[]}
 */
function withNeeds(member) {
  return [...(POLYFILLS.get(member)?.needs ?? []).flatMap(withNeeds), member];
}

/**
 * Returns the files to import first: the installed polyfills of the members that a bundle uses.
 *
 * A missing `DateTimeFormat` is an error, also in a package, because libraries catch the exception and
 * then compute a wrong time. Other missing members are warnings in the project's own code, unless their
 * file has `typeof Intl`.
 *
 * @param {typeof Esbuild} esbuild
 * @param {string} script the bundle
 * @param {string} sourceMap of the bundle
 * @param {(source: string) => string} sourceName is empty for the SDK
 */
export async function findIntl(esbuild, script, sourceMap, sourceName) {
  const uses = /\bIntl\b/.test(script)
    ? await findUses(esbuild, script, sourceMap, sourceName)
    : [];
  const testing = new Set(uses.filter((use) => use.test).map(({ file }) => file));
  /** @type {Record<"members" | "warnings", Set<string>>} */
  const { members, warnings } = { members: new Set(), warnings: new Set() };
  /** @type {string[]} */
  const errors = [];
  for (const { member = "", hasArguments, file, place } of uses) {
    const needed = POLYFILLS.has(member) ? withNeeds(member) : [];
    const missing = needed.map(packageFor).filter((name) => !findPackage(name));
    const problem =
      needed.length > 0
        ? `${place}: Intl.${member} needs a polyfill in a module; run: npm install ${missing.join(" ")}`
        : `${place}: Intl${member && "."}${member} is not available in a module; use a package that includes its locale data`;
    if (needed.length > 0 && missing.length === 0) needed.forEach((each) => members.add(each));
    else if (member === "DateTimeFormat" && hasArguments) errors[0] ??= problem;
    else if (!testing.has(file) && !file.startsWith("node_modules/")) warnings.add(problem);
  }
  const files = [...POLYFILLS]
    .filter(([member]) => members.has(member))
    .flatMap(([member, { data }]) =>
      ["polyfill-force.js", ...data].map((file) => `${packageFor(member)}/${file}`),
    );
  const imports = files.length > 0 ? [...files, join(SDK_CODE, "runtime", "intl.js")] : [];
  return { imports, errors, warnings: [...warnings] };
}

/** @type {(...args: Parameters<typeof findIntl>) => Promise<(Partial<Record<"test" | "member" | "hasArguments", string>> & { file: string, place: string })[]>} */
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
