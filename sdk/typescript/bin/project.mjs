/** Finds the project's tools and the SDK's own files. */

import { existsSync, readFileSync, readdirSync, realpathSync, statSync } from "node:fs";
import { dirname, join, sep } from "node:path";
import { fileURLToPath, pathToFileURL } from "node:url";

/** An error whose message is all that the author needs. */
export class BuildError extends Error {}

export const ROOT = realpathSync(process.cwd());
export const SDK = realpathSync(fileURLToPath(new URL("..", import.meta.url)));
/** The tarball has compiled files instead of the sources. */
export const SDK_CODE = join(SDK, existsSync(join(SDK, "src")) ? "src" : "dist");
export const WIT = join(SDK, "wit");

/** The versions that the SDK is tested with. */
export const TOOLS = { esbuild: "0.28.2", "@bytecodealliance/componentize-js": "0.23.0" };

/**
 * Returns a directory and its ancestors.
 *
 * @param {string} directory
 * @returns {string[]}
 */
export function ancestors(directory) {
  return dirname(directory) === directory
    ? [directory]
    : [directory, ...ancestors(dirname(directory))];
}

/**
 * Finds the directory of a package in the project. A plain import would search from the SDK, which may
 * be a link to a directory outside the project.
 *
 * @param {string} name
 */
export function findPackage(name) {
  return ancestors(ROOT)
    .map((parent) => join(parent, "node_modules", name))
    .find((candidate) => existsSync(join(candidate, "package.json")));
}

/** @param {keyof typeof TOOLS} name */
export function findTool(name) {
  const directory = findPackage(name);
  if (!directory) {
    throw new BuildError(
      `${name} is not installed; run: npm install --save-dev --save-exact ${name}@${TOOLS[name]}`,
    );
  }
  return directory;
}

/** @param {keyof typeof TOOLS} name */
export async function importTool(name) {
  const directory = findTool(name);
  const manifest = JSON.parse(readFileSync(join(directory, "package.json"), "utf8"));
  return import(pathToFileURL(join(directory, manifest.exports?.import ?? manifest.main)).href);
}

/** @param {string} path */
export function isInstalled(path) {
  return path.split(sep).includes("node_modules");
}

/**
 * The installed package that a file belongs to.
 *
 * @param {string} path
 */
export function packageOf(path) {
  const match = /^(.*node_modules\/((?:@[^/]+\/)?[^/]+))\//.exec(path.replaceAll("\\", "/"));
  return match ? { directory: String(match[1]), name: String(match[2]) } : undefined;
}

/**
 * The name of the package in an import such as `@scope/name/file`.
 *
 * @param {string} specifier
 */
export function packageName(specifier) {
  return /^(@[^/]+\/)?[^/]*/.exec(specifier)?.[0] ?? specifier;
}

/** The builder's files and the WIT, which are not part of the bundle. */
export function ownFiles() {
  const paths = [join(SDK, "bin"), WIT].flatMap((directory) => {
    const names = readdirSync(directory, { recursive: true, encoding: "utf8" });
    return names.map((name) => realpathSync(join(directory, name)));
  });
  return paths.filter((path) => statSync(path).isFile() && !isInstalled(path));
}
