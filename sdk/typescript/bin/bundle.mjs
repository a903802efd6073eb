/**
 * Bundles a module's entry file, its dependencies and the SDK's runtime into one script.
 *
 * A file is *installed* if it is under `node_modules`; the other files are the project's own. An
 * *addon* is a Node package with native code.
 */

import { existsSync } from "node:fs";
import { readFile } from "node:fs/promises";
import { isBuiltin } from "node:module";
import { join, relative, resolve } from "node:path";

import { findUndeclared } from "./dependencies.mjs";
import { findIntl } from "./intl.mjs";
import { createLineMap } from "./lines.mjs";
import {
  BuildError,
  ROOT,
  SDK,
  SDK_CODE,
  ancestors,
  findPackage,
  importTool,
  isInstalled,
  packageOf,
} from "./project.mjs";
import { listProperties } from "./properties.mjs";
import { findTypes } from "./types.mjs";

/** @import * as Esbuild from "esbuild" */
/** @typedef {Awaited<ReturnType<typeof bundle>>} Bundle */

/** The file name of the bundle in stack traces. */
export const BUNDLE = "logmill-bundle.js";
/** The file name of the generated script that imports the runtime and the module's entry. */
const GENERATED = "logmill-entry";
/**
 * The options with which esbuild bundles the `Intl` polyfills.
 *
 * @type {Esbuild.BuildOptions}
 */
const POLYFILLS = { format: "iife", minify: true, keepNames: false, sourcemap: false };
/** The most errors that a failed build shows. */
const ERRORS_MAX = 5;
/** The most data files that the note after a build lists. */
const LISTED_MAX = 30;
/**
 * A pattern for the file names that are usual for secrets. A test compares it with the pattern of
 * the Python builder.
 */
export const SECRET_NAME =
  String.raw`.*\.env(\..*)?|.*\.(key|pem|p8|p12|pfx|ppk|jks|keystore|tfvars|tfstate)` +
  "|id_(rsa|dsa|ecdsa|ed25519)|(.*[._-])?(credentials|secrets?|service[_-]?account)" +
  String.raw`(([._-].*)?\.(json|ya?ml|toml|ini|cfg|conf|txt))?`;
/** Matches the names of hidden files and directories, and the names that are usual for secrets. */
const PRIVATE_NAME = new RegExp(String.raw`^(\.(?!\.$).*|${SECRET_NAME})$`, "i");

/**
 * Patterns for Node built-ins that a module cannot have, each with advice on what to use instead.
 *
 * @type {[RegExp, string][]}
 */
const ALTERNATIVES = [
  [/^crypto/, "use the global crypto (crypto.subtle, crypto.randomUUID), or @noble/hashes"],
  [/^fs/, "a module has no files; import the data as JSON, or use the config or a table"],
  [/^(http|net|tls|dns|dgram)/, "a module has no sockets; use http from @logmill/module"],
  [/^(process|os)/, "a module has no environment; use this.config"],
  [/^timers/, "use Verdict.retry, deliverAtMs or the timers of a StreamModule"],
];
/** The package with browser versions of Node's built-ins. */
const NODE_LIBS = "@jspm/core";
/** Matches the Node built-ins that only compute, so that their browser versions work in a module. */
const COMPUTING =
  /^(node:)?(assert|buffer|events|path|punycode|querystring|stream|string_decoder|url|util|zlib)$/;
/** The general advice for an import of a built-in that a module cannot have. */
const PORTABLE = "use a package that runs in browsers";
/** Matches the packages that addons use to load their native code. */
const ADDON_LOADERS = /^(bindings|node-gyp-build(-optional-packages)?|(@mapbox\/)?node-pre-gyp)$/;

/**
 * Advice on what to use instead of some popular addons, by package name.
 *
 * @type {Record<string, string>}
 */
const ADDON_ALTERNATIVES = {
  bcrypt: "use bcryptjs",
  argon2: "use @noble/hashes",
  re2: "use RegExp or re2js",
  "better-sqlite3": "use state or a table",
  sqlite3: "use state or a table",
};

/**
 * Returns a plugin that handles the imports that need Node. It supplies browser versions of the
 * built-ins that only compute. It marks other built-ins and addons as external, and records the
 * reason, so that the metafile can show which of the project's files leads to them.
 *
 * @param {Map<string, { text: string, isAddon: boolean }>} rejected gets a reason per importing
 * file
 * @returns {Esbuild.Plugin}
 */
function rejectNodeOnly(rejected) {
  return {
    name: "node-only",
    setup(build) {
      // One copy of the SDK, even if a linked package has its own.
      build.onResolve({ filter: /^@logmill\/module$/ }, () =>
        build.resolve("./index.js", { resolveDir: SDK_CODE, kind: "import-statement" }),
      );

      // The `process` of `@jspm/core` reads `navigator` at its top level. A global one would
      // mislead other packages.
      build.onLoad({ filter: /[\\/]@jspm[\\/]core[\\/]/, namespace: "file" }, async ({ path }) => ({
        contents: `const navigator = { language: "en-US" }; ${await readFile(path, "utf8")}`,
      }));

      // In CommonJS, a built-in is its default export, which may be a function.
      build.onLoad({ filter: /./, namespace: NODE_LIBS }, ({ path }) => ({
        contents: `module.exports = require("${NODE_LIBS}/nodelibs/${path}").default;`,
        resolveDir: ROOT,
      }));

      build.onResolve(
        { filter: /^[^.]|\.node$/ },
        async ({ path, importer, resolveDir, kind, pluginData }) => {
          const isAddon = path.endsWith(".node") || ADDON_LOADERS.test(path);
          if (pluginData || !(isAddon || isBuiltin(path))) return undefined;

          // The `browser` field of a package, or a package of the same name, can replace a built-in.
          if (!isAddon && !path.startsWith("node:")) {
            const found = await build.resolve(path, {
              importer,
              resolveDir,
              kind,
              pluginData: true,
            });
            if (found.errors.length === 0) return undefined;
          }

          const name = path.replace("node:", "");
          if (COMPUTING.test(path) && findPackage(NODE_LIBS)) {
            if (kind === "require-call") return { path: name, namespace: NODE_LIBS };
            return build.resolve(`${NODE_LIBS}/nodelibs/${name}`, { resolveDir: ROOT, kind });
          }

          const owner = packageOf(importer);
          const who = owner ? `the package ${owner.name}` : relative(ROOT, importer);
          const alternative = ALTERNATIVES.find(([pattern]) => pattern.test(name));
          if (isAddon || (owner && existsSync(join(owner.directory, "binding.gyp")))) {
            const advice =
              ADDON_ALTERNATIVES[owner?.name ?? ""] ?? "use a package in pure JavaScript";
            const text = `${who} loads a native addon${path.endsWith(".node") ? ` (${path})` : ""}, which a module cannot run; ${advice}`;
            rejected.set(importer, { text, isAddon: true });
          } else if (COMPUTING.test(path)) {
            const text = `${who} imports a Node built-in that needs a polyfill in a module; run: npm install ${NODE_LIBS}`;
            if (!rejected.has(importer)) rejected.set(importer, { text, isAddon: false });
          } else if (!rejected.has(importer)) {
            const advice = owner
              ? [PORTABLE, alternative?.[1]].filter(Boolean).join(", or: ")
              : (alternative?.[1] ?? PORTABLE);
            const text = `${who} imports the Node built-in "${path}", which a module does not have; ${advice}`;
            rejected.set(importer, { text, isAddon: false });
          }
          return { path, external: true };
        },
      );
    },
  };
}

/**
 * Extends an error text about the installed file at `path` with the nearest file of the project
 * that imports it, directly or not.
 *
 * @param {string} text
 * @param {string} path
 * @param {Esbuild.Metafile} metafile
 */
function withImporter(text, path, metafile) {
  if (!isInstalled(path)) return text;
  const inputs = Object.entries(metafile.inputs);
  const queue = new Set([path]);
  for (const imported of queue) {
    for (const [importer, { imports }] of inputs) {
      if (!imports.some((edge) => resolve(ROOT, edge.path) === imported)) continue;
      if (!isInstalled(resolve(ROOT, importer)))
        return `${text}\n    ${importer} imports ${packageOf(imported)?.name}`;
      queue.add(resolve(ROOT, importer));
    }
  }
  return text;
}

/**
 * Returns a note that lists the project's files in the bundle that are not code, or an empty string
 * if there are none. A dynamic import includes all files that it could match. A symbolic link is
 * listed by its target.
 *
 * @param {Esbuild.Metafile} metafile
 * @throws {BuildError} if one may hold secrets
 */
function describeData(metafile) {
  const paths = Object.keys(metafile.inputs).map((input) => input.replace(/ with \{.*\}$/, ""));
  const files = [...new Set(paths)]
    .filter((path) => !/\.[cm]?[jt]sx?$/.test(path) && !isInstalled(resolve(ROOT, path)))
    .filter((path) => existsSync(resolve(ROOT, path)))
    .sort();

  const secret = files.find((path) => path.split("/").some((name) => PRIVATE_NAME.test(name)));
  if (secret) {
    throw new BuildError(
      `the module imports ${secret}, which would put that file into the component; pass settings as config and credentials as secrets, or, if it is not secret, rename the file`,
    );
  }

  if (files.length === 0) return "";
  const more = files.length > LISTED_MAX ? [`and ${files.length - LISTED_MAX} more`] : [];
  const heading = "the component includes these data files, unencrypted:";
  return [heading, ...files.slice(0, LISTED_MAX), ...more].join("\n  ");
}

/**
 * Reads the project's own TypeScript files in the bundle.
 *
 * @param {Esbuild.Metafile} metafile
 */
function readTypeScript(metafile) {
  const paths = Object.keys(metafile.inputs)
    .filter((input) => /\.[cm]?tsx?$/.test(input) && sourceName(encodeURI(input)) !== "")
    .map((input) => resolve(ROOT, input))
    .filter((path) => !isInstalled(path) && existsSync(path));
  return Promise.all(paths.map((path) => readFile(path, "utf8")));
}

/**
 * Formats an error or warning of esbuild, with its location and source line.
 *
 * @param {Esbuild.Message} message
 */
function formatMessage({ text, location }) {
  if (!location || location.file === GENERATED) return text;
  return `${location.file}:${location.line}:${location.column + 1}: ${text}\n    ${location.lineText.trim().slice(0, 120)}`;
}

/**
 * Combines error texts into one error, which shows only the first few.
 *
 * @param {string[]} texts
 */
function toError(texts) {
  const more = texts.length > ERRORS_MAX ? `\n${texts.length - ERRORS_MAX} more errors` : "";
  return new BuildError(texts.slice(0, ERRORS_MAX).join("\nerror: ") + more);
}

/**
 * Bundles a module. Returns two scripts without imports or exports, and a `note` for the user. The
 * `polyfills` run first, and the `code` sets `$logmill.runtime` and `$logmill.module`.
 *
 * @param {string} file the entry, relative to the package root
 * @param {string} name the name of the export that is the module's class
 * @param {Esbuild.Plugin} observer a plugin that sees every import and file
 */
export async function bundle(file, name, observer) {
  if (!existsSync(resolve(ROOT, file))) throw new BuildError(`the entry ${file} does not exist`);
  /** @type {typeof Esbuild} */
  const esbuild = await importTool("esbuild");
  const entry = `
    import ${JSON.stringify(join(SDK_CODE, "runtime", "start.js"))};
    import { ${JSON.stringify(name)} as Module } from ${JSON.stringify(resolve(ROOT, file))};
    $logmill.module = Module;`;
  const { script, sourceMap, metafile, warnings } = await link(esbuild, entry, observer);

  const undeclared = findUndeclared(metafile);
  if (undeclared.length > 0) throw toError([...new Set(undeclared)].sort());
  const note = describeData(metafile);
  const intl = await findIntl(esbuild, script, sourceMap, sourceName);
  if (intl.errors.length > 0) throw toError(intl.errors);
  for (const warning of [...warnings.map(formatMessage), ...intl.warnings]) {
    console.error(`warning: ${warning}`);
  }

  const imports = intl.imports.map((path) => `import ${JSON.stringify(path)};`).join("");
  const polyfills = imports && (await link(esbuild, imports, observer, POLYFILLS)).script;

  const map = { bundle: BUNDLE, ...createLineMap(JSON.parse(sourceMap), sourceName) };
  const types = findTypes(await readTypeScript(metafile));
  const shared = JSON.stringify({ map, properties: listProperties(polyfills + script), types });
  return { polyfills, code: `const $logmill = ${shared};\n${script}`, note };
}

/**
 * Wraps a bundle's `code` in the source of an async function, which passes `$logmill` to its
 * argument before it runs the rest. No line is added, so the line map still applies.
 *
 * @param {string} code
 */
export function toFunction(code) {
  return `async ($share) => { "use strict"; ${code.replace("\n", " $share($logmill);\n")}\n}`;
}

/**
 * Bundles a script and its imports with esbuild. Throws a `BuildError` if any of them needs Node.
 *
 * @param {typeof Esbuild} esbuild
 * @param {string} contents the script's source
 * @param {Esbuild.Plugin} observer
 * @param {Esbuild.BuildOptions} [options]
 */
async function link(esbuild, contents, observer, options) {
  /** @type {Parameters<typeof rejectNodeOnly>[0]} */
  const rejected = new Map();
  const result = await esbuild
    .build({
      stdin: { contents, resolveDir: ROOT, sourcefile: GENERATED },
      absWorkingDir: ROOT,
      outfile: BUNDLE,
      bundle: true,
      format: "esm",
      // The engine has the APIs of a web worker, but no DOM.
      platform: "browser",
      conditions: ["worker", "module"],
      target: "es2022",
      supported: { "regexp-unicode-property-escapes": false },
      define: { "process.env.NODE_ENV": '"production"', "import.meta": "{}" },
      keepNames: true,
      legalComments: "none",
      sourcemap: "external",
      sourcesContent: false,
      ...options,
      write: false,
      metafile: true,
      logLevel: "silent",
      plugins: [observer, rejectNodeOnly(rejected)],
    })
    .catch((/** @type {Esbuild.BuildFailure} */ failure) => {
      if (!failure.errors) throw failure;
      const addons = [...rejected.values()]
        .filter(({ isAddon }) => isAddon)
        .map(({ text }) => text);
      throw toError(addons.length > 0 ? addons : failure.errors.map(formatMessage));
    });

  // A native addon also imports built-ins, but replacing those would not help.
  const hasAddon = [...rejected.values()].some(({ isAddon }) => isAddon);
  const reasons = [...rejected].filter(([, { isAddon }]) => isAddon === hasAddon);
  const texts = reasons.map(([path, { text }]) => withImporter(text, path, result.metafile));
  if (texts.length > 0) throw toError([...new Set(texts)].sort());

  const [sourceMap = "", script = ""] = [".map", ".js"].map(
    (extension) => result.outputFiles.find(({ path }) => path.endsWith(extension))?.text,
  );
  return { script, sourceMap, metafile: result.metafile, warnings: result.warnings };
}

/**
 * Returns the name of a source file in stack traces, which must not depend on the machine. The name
 * is empty for the SDK's files.
 *
 * @param {string} source relative to the package root
 */
function sourceName(source) {
  const path = resolve(ROOT, decodeURI(source));
  const isSdk = ["src", "dist"].some((directory) => ancestors(path).includes(join(SDK, directory)));
  if (isSdk || source === GENERATED) return "";
  return relative(ROOT, path)
    .replaceAll("\\", "/")
    .replace(/^.*node_modules\//, "node_modules/");
}
