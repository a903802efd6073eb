/**
 * Lists the paths that a bundle depends on: the files that esbuild has read, and those that it would
 * read if they existed. esbuild does not report the latter, so this lists a superset of them.
 */

import { existsSync, readFileSync, readdirSync, statSync } from "node:fs";
import { createRequire } from "node:module";
import { basename, dirname, extname, isAbsolute, join, resolve } from "node:path";

import { ROOT, ancestors, isInstalled, ownFiles, packageName } from "./project.mjs";

/** @import * as Esbuild from "esbuild" */
/**
 * @typedef {object} Configuration
 * @property {string | string[]} [extends]
 * @property {{ baseUrl?: string, paths?: Record<string, string[]> }} [compilerOptions]
 */

/** The extensions that an import may resolve to if it omits or replaces the file's own. */
const EXTENSIONS = [".tsx", ".ts", ".jsx", ".js", ".css", ".json", ".mts", ".cts"];
const CONFIGURATIONS = ["tsconfig.json", "jsconfig.json"];

/**
 * The inputs of one build. They are recorded while esbuild runs, so those of a failed build are
 * known as well.
 */
export class Inputs {
  /**
   * The files that esbuild has loaded.
   *
   * @type {Set<string>}
   */
  #sources = new Set();
  /**
   * The imports in the project's own files, each with the directory that it is resolved from.
   *
   * @type {{ path: string, directory: string }[]}
   */
  #imports = [];
  /**
   * The directories in which an import of a template literal searches for matching files.
   *
   * @type {string[]}
   */
  #searched = [];

  /**
   * The plugin that records the inputs.
   *
   * @type {Esbuild.Plugin}
   */
  plugin = {
    name: "inputs",
    setup: (build) => {
      build.onResolve({ filter: /./ }, ({ path, resolveDir }) => {
        if (!isInstalled(resolveDir)) this.#imports.push({ path, directory: resolveDir });
        return undefined;
      });
      build.onLoad({ filter: /./, namespace: "file" }, ({ path }) => void this.#sources.add(path));
      // An import of a template literal bundles all files that match it.
      build.onEnd(({ metafile }) => {
        for (const [file, { imports }] of Object.entries(metafile?.inputs ?? {})) {
          for (const { path } of imports.filter(({ path }) => /^\..*\*/.test(path))) {
            this.#searched.push(resolve(ROOT, dirname(file), path.replace(/[^/]*\*.*/, "")));
          }
        }
      });
    },
  };

  /**
   * Returns the inputs, one path per line. A missing path outside the package starts with `!`,
   * which tells `logmill` that other changes to its directory, such as /tmp, do not concern the
   * build.
   */
  format() {
    const read = new Set([...this.#sources, ...ownFiles(), ...this.#searched.flatMap(directories)]);
    const lines = new Set(read);
    for (const candidate of new Set(this.#candidates())) {
      const paths = ancestors(candidate);
      const index = paths.findIndex((path) => existsSync(path));
      const isDirectory = statSync(String(paths[index])).isDirectory();
      // The outermost missing path stands for all below it.
      const missing = paths[index - 1];
      if (!missing && !isDirectory) lines.add(candidate);
      if (missing && isDirectory && !read.has(missing))
        lines.add(paths.includes(ROOT) ? missing : `!${missing}`);
    }
    return [...lines].sort().join("\n") + "\n";
  }

  /** Yields the paths, existing or not, that could affect how esbuild resolves the imports. */
  *#candidates() {
    const parents = new Set([...this.#sources].flatMap((source) => ancestors(dirname(source))));
    const manifests = [...parents].map((directory) => join(directory, "package.json"));
    yield* manifests.filter((path) => !isInstalled(path) || existsSync(path));

    const own = [...parents].filter((directory) => !isInstalled(directory));
    const configurations = readConfigurations(
      own.flatMap((directory) => CONFIGURATIONS.map((name) => join(directory, name))),
    );
    yield* configurations.keys();

    const aliasesOf = createAliases(configurations);
    for (const { path, directory } of this.#imports) {
      if (isPath(path)) {
        yield* variants(resolve(directory, path));
      } else {
        yield* aliasesOf(path).flatMap(variants);
        yield* packageManifests(path, directory);
      }
    }

    // A package.json may name a file without its extension, too.
    for (const source of [...this.#sources].filter((path) => !isInstalled(path))) {
      yield* variants(source);
      if (basename(source, extname(source)) === "index") yield* variants(dirname(source));
    }
  }
}

/**
 * Whether an import names a file by its path, and not a package.
 *
 * @param {string} specifier
 */
function isPath(specifier) {
  return /^\.\.?(\/|$)/.test(specifier) || isAbsolute(specifier);
}

/**
 * Returns the files that an import of a path may resolve to.
 *
 * @param {string} path
 */
function variants(path) {
  const stems = [path, path.replace(/\.[cm]?[jt]sx?$/, ""), join(path, "index")];
  const files = stems.flatMap((stem) => EXTENSIONS.map((extension) => stem + extension));
  return [path, join(path, "package.json"), ...files];
}

/**
 * Returns the package.json paths at which an import searches for its package, up to the first that
 * exists.
 *
 * @param {string} specifier
 * @param {string} directory
 */
function packageManifests(specifier, directory) {
  const name = packageName(specifier);
  const all = ancestors(directory).map((path) => join(path, "node_modules", name, "package.json"));
  const found = all.findIndex((path) => existsSync(path));
  return found < 0 ? all : all.slice(0, found + 1);
}

/**
 * Returns a directory and all directories below it, except hidden ones and `node_modules`.
 *
 * @param {string} directory
 * @returns {string[]}
 */
function directories(directory) {
  const children = existsSync(directory) ? readdirSync(directory, { withFileTypes: true }) : [];
  const below = children
    .filter((child) => child.isDirectory() && !/^(\.|node_modules$)/.test(child.name))
    .flatMap((child) => directories(join(directory, child.name)));
  return [directory, ...below];
}

/**
 * Reads tsconfig.json files and those that they extend. A missing or invalid one is undefined.
 *
 * The `typescript` package cannot do this, because JavaScript projects do not install it, and esbuild
 * has no API for the configuration that it uses.
 *
 * @param {string[]} files
 */
function readConfigurations(files) {
  /** @type {Map<string, Configuration | undefined>} */
  const found = new Map();
  const pending = new Set(files);
  for (const file of pending) {
    const configuration = readJsonWithComments(file);
    found.set(file, configuration);
    for (const base of strings(configuration?.extends)) {
      for (const path of basesOf(file, base)) pending.add(path);
    }
  }
  return found;
}

/**
 * Returns the files that `"extends": base` in the configuration `file` may refer to.
 *
 * @param {string} file
 * @param {string} base
 */
function basesOf(file, base) {
  const directory = dirname(file);
  const paths = isPath(base)
    ? [resolve(directory, base)]
    : ancestors(directory).map((parent) => join(parent, "node_modules", base));
  const files = paths.flatMap((path) => [path, `${path}.json`, join(path, "tsconfig.json")]);
  try {
    // Follows the `exports` of a package.
    return [...files, createRequire(file).resolve(base)].filter((path) => isAbsolute(path));
  } catch {
    return files;
  }
}

/**
 * Parses a JSON file that may have comments and trailing commas. Returns undefined if it is missing
 * or invalid.
 *
 * @param {string} file
 * @returns {Configuration | undefined}
 */
function readJsonWithComments(file) {
  try {
    const text = readFileSync(file, "utf8")
      .replace(/("(?:[^"\\]|\\.)*")|\/\/.*|\/\*[^]*?\*\//g, "$1")
      .replace(/("(?:[^"\\]|\\.)*")|,(?=\s*[\]}])/g, "$1");
    return JSON.parse(text.trim());
  } catch {
    // esbuild reports this if it needs the file.
    return undefined;
  }
}

/**
 * Returns the strings in a field that may be one string or an array.
 *
 * @param {unknown} value
 */
function strings(value) {
  return [value].flat().filter((item) => typeof item === "string");
}

/**
 * Returns a function that lists where `baseUrl` and `paths` of any configuration may send an import.
 *
 * @param {Map<string, Configuration | undefined>} configurations
 * @returns {(specifier: string) => string[]}
 */
function createAliases(configurations) {
  const all = [...configurations].flatMap(([file, configuration]) =>
    configuration ? [{ directory: dirname(file), options: configuration.compilerOptions }] : [],
  );
  /** @type {(bases: string[], path: string) => string[]} */
  const locate = (bases, path) =>
    path.startsWith("${configDir}")
      ? all.map(({ directory }) => resolve(path.replace("${configDir}", () => directory)))
      : bases.map((base) => resolve(base, path));
  const baseUrls = all.flatMap(({ directory, options }) =>
    strings(options?.baseUrl).flatMap((url) => locate([directory], url)),
  );
  return (specifier) => {
    const found = locate(baseUrls, specifier);
    for (const { directory, options } of all) {
      for (const [pattern, targets] of Object.entries(options?.paths ?? {})) {
        const [prefix = "", suffix = ""] = pattern.split("*");
        if (!specifier.startsWith(prefix) || !specifier.endsWith(suffix)) continue;
        const matched = specifier.slice(prefix.length, specifier.length - suffix.length);
        const paths = strings(targets).map((target) => target.replace("*", () => matched));
        found.push(...paths.flatMap((path) => locate([directory, ...baseUrls], path)));
      }
    }
    return found;
  };
}
