/** Finds imports of packages that are installed only because another package depends on them. */

import { existsSync, readFileSync, realpathSync } from "node:fs";
import { isBuiltin } from "node:module";
import { dirname, join, relative, resolve } from "node:path";

import { ROOT, ancestors, isInstalled, packageName, packageOf } from "./project.mjs";

/** @import * as Esbuild from "esbuild" */

/** The fields of a package.json that declare dependencies. */
const FIELDS = ["dependencies", "devDependencies", "optionalDependencies", "peerDependencies"];

/**
 * Returns the names of the packages that the package.json in a directory declares, if there is one.
 *
 * @param {string} directory
 */
function readDeclared(directory) {
  const file = join(directory, "package.json");
  const manifest = existsSync(file) ? JSON.parse(readFileSync(file, "utf8").trim()) : {};
  return FIELDS.flatMap((field) => Object.keys(manifest[field] ?? {}));
}

/**
 * Whether `file` belongs to the package `name`, as an import in `directory` would find it. The
 * package may be a symbolic link.
 *
 * @param {string} file
 * @param {string} name
 * @param {string} directory
 */
function isInPackage(file, name, directory) {
  return ancestors(directory)
    .map((parent) => join(parent, "node_modules", name))
    .some((path) => existsSync(path) && ancestors(file).includes(realpathSync(path)));
}

/**
 * Returns an error for each package that a source of the project imports, but that no package.json
 * from its directory up to the root declares.
 *
 * @param {Esbuild.Metafile} metafile
 */
export function findUndeclared(metafile) {
  return Object.entries(metafile.inputs).flatMap(([input, { imports }]) => {
    const importer = resolve(ROOT, input);
    const directory = dirname(importer);
    const parents = ancestors(directory).filter((path) => ancestors(path).includes(ROOT));
    if (parents.length === 0 || isInstalled(relative(ROOT, importer))) return [];

    // The builder resolves the SDK itself.
    const declared = new Set(["@logmill/module", ...parents.flatMap(readDeclared)]);
    return imports.flatMap(({ path, original = path, external }) => {
      const written = packageName(original);
      if (external || path.startsWith("(disabled):") || declared.has(written)) return [];
      // The builder has chosen the polyfill, or generated the importer.
      if (isBuiltin(original) || !existsSync(importer)) return [];
      // An alias or a relative path may lead to a source of the project, or into a package.
      const isPackage =
        /^[^./]/.test(written) && isInPackage(resolve(ROOT, path), written, directory);
      const name = isPackage ? written : packageOf(path)?.name;
      if (!name || declared.has(name)) return [];
      return `${input} imports the package ${name}, which package.json does not declare; run: npm install ${name}`;
    });
  });
}
