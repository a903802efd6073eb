/** Finds the project's tools and the SDK's own files. */

import { existsSync, readFileSync, readdirSync, realpathSync, statSync } from "node:fs";
import { dirname, join, sep } from "node:path";
import { fileURLToPath, pathToFileURL } from "node:url";

/**
 * A build error that is shown without a stack trace, since its message is all that the module's
 * author needs.
 */
export class BuildError extends Error {}

/** The root directory of the project that is being built. */
export const ROOT = realpathSync(process.cwd());
/** The directory of the SDK's package. */
export const SDK = realpathSync(fileURLToPath(new URL("..", import.meta.url)));
/**
 * The directory of the SDK's code: its sources in the repository, and the compiled files in the
 * published package.
 */
export const SDK_CODE = join(SDK, existsSync(join(SDK, "src")) ? "src" : "dist");
export const WIT = join(SDK, "wit");

/** The build tools that a project must install, with the versions that the SDK is tested with. */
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

/**
 * Returns the directory of a build tool. Throws a `BuildError` if the project has not installed it.
 *
 * @param {keyof typeof TOOLS} name
 */
export function findTool(name) {
  const directory = findPackage(name);
  if (!directory) {
    throw new BuildError(
      `${name} is not installed; run: npm install --save-dev --save-exact ${name}@${TOOLS[name]}`,
    );
  }
  return directory;
}

/**
 * Imports a build tool from the project.
 *
 * @param {keyof typeof TOOLS} name
 */
export async function importTool(name) {
  const directory = findTool(name);
  const manifest = JSON.parse(readFileSync(join(directory, "package.json"), "utf8"));
  return import(pathToFileURL(join(directory, manifest.exports?.import ?? manifest.main)).href);
}

/**
 * Whether a path is under `node_modules`.
 *
 * @param {string} path
 */
export function isInstalled(path) {
  return path.split(sep).includes("node_modules");
}

/**
 * Returns the installed package that a file belongs to, or undefined if it is not in one.
 *
 * @param {string} path
 */
export function packageOf(path) {
  const match = /^(.*node_modules\/((?:@[^/]+\/)?[^/]+))\//.exec(path.replaceAll("\\", "/"));
  return match ? { directory: String(match[1]), name: String(match[2]) } : undefined;
}

/**
 * Returns the name of the package in an import such as `@scope/name/file`.
 *
 * @param {string} specifier
 */
export function packageName(specifier) {
  return /^(@[^/]+\/)?[^/]*/.exec(specifier)?.[0] ?? specifier;
}

/**
 * Returns the builder's scripts and the WIT files, which affect a build but are not in the bundle.
 */
export function ownFiles() {
  const paths = [join(SDK, "bin"), WIT].flatMap((directory) => {
    const names = readdirSync(directory, { recursive: true, encoding: "utf8" });
    return names.map((name) => realpathSync(join(directory, name)));
  });
  return paths.filter((path) => statSync(path).isFile() && !isInstalled(path));
}
