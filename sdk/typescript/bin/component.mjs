/**
 * Builds a component by appending a bundle to a cached base.
 *
 * The *base* is a component with the engine, the polyfills and a loader. The bundle becomes the
 * custom section `logmill:source`, which `wit/module.wit` describes, and the loader evaluates it in
 * `init`.
 */

import { createHash } from "node:crypto";
import { mkdir, readFile, rename, utimes, writeFile } from "node:fs/promises";
import { dirname, join } from "node:path";

import { BUNDLE, toFunction } from "./bundle.mjs";
import { componentize } from "./componentize.mjs";
import { ownFiles } from "./project.mjs";

/** @import { Bundle } from "./bundle.mjs" */
/** @import { Kind } from "./inspect.mjs" */

/** The name of the custom section that holds the bundle. */
const SECTION = "logmill:source";

/**
 * The loader, whose source text runs in the engine and so must not refer to this file. It returns
 * the component's exports: at first only `init`, which evaluates the bundle and adds the others.
 *
 * @param {import("../src/runtime/core.js").Core} core
 */
function connect(core) {
  /** @type {any} */
  let shared;
  const exports = {
    /** @type {(config: number, count: number, result: number) => void} */
    init(config, count, result) {
      /** @type {unknown[]} The value that loading has thrown, or nothing once it has succeeded. */
      let thrown = [new Error("its top level does not finish")];
      load()
        .then(() => void Object.assign(exports, shared.runtime.createExports(shared.module, core)))
        .then(
          () => (thrown = []),
          (error) => (thrown = [error]),
        );
      core.runEventLoop();
      if (thrown.length === 0) return exports.init(config, count, result);

      // Write the error of `init`'s result: the tag 1, and the address and length of its text.
      const detail = shared?.runtime?.describe(thrown[0]).detail ?? thrown[0];
      const text = new TextEncoder().encode(`the module fails to load: ${detail}`);
      const address = core.realloc(0, 0, 1, text.length);
      new Uint8Array(core.memory.buffer).set(text, address);
      new Uint32Array(core.memory.buffer, result, 3).set([1, address, text.length]);
    },
  };

  async function load() {
    const option = core.host.source();
    const [isSome] = new Uint8Array(core.memory.buffer, option, 1);
    if (!isSome) throw new Error("the component has no section logmill:source");
    const [address = 0, length] = new Uint32Array(core.memory.buffer, option + 4, 2);
    const source = new TextDecoder().decode(new Uint8Array(core.memory.buffer, address, length));
    core.free(address);
    core.free(option);
    // An indirect `eval` runs the bundle in the global scope.
    await (0, eval)(source)((/** @type {unknown} */ value) => (shared = value));
  }
  return exports;
}

/**
 * Returns the component for a bundle, and builds its base unless that is cached.
 *
 * @param {Bundle} bundle
 * @param {Kind} kind
 * @param {string | undefined} directory the cache of bases, if there is one
 */
export async function buildComponent({ polyfills, code }, kind, directory) {
  const build = () => componentize(`${polyfills}\nexport ${connect}`, kind);
  const hash = createHash("sha256").update(kind).update(polyfills);
  for (const file of ownFiles()) hash.update(await readFile(file));
  const name = `base-${hash.digest("hex").slice(0, 32)}.wasm`;
  const base = directory ? await readOrBuild(join(directory, name), build) : await build();

  const source = Buffer.from(`${toFunction(code)}\n//# sourceURL=${BUNDLE}`);
  const sectionId = Buffer.of(0); // A custom section.
  const section = Buffer.concat([sized(Buffer.from(SECTION)), source]);
  return Buffer.concat([base, sectionId, sized(section)]);
}

/**
 * Returns the cached base at `path`, or builds and caches it.
 *
 * @param {string} path
 * @param {() => Promise<Uint8Array>} build makes the base if the file cannot be read
 */
async function readOrBuild(path, build) {
  try {
    // The least recently modified files of the directory are evicted.
    await utimes(path, new Date(), new Date());
    return await readFile(path);
  } catch {
    const base = await build();
    await mkdir(dirname(path), { recursive: true });
    await writeFile(`${path}.${process.pid}`, base);
    await rename(`${path}.${process.pid}`, path);
    return base;
  }
}

/**
 * Prefixes bytes with their length in LEB128.
 *
 * @param {Buffer} bytes
 */
function sized(bytes) {
  const prefix = [];
  let rest = bytes.length;
  while (rest >= 0x80) {
    prefix.push((rest & 0x7f) | 0x80);
    rest >>>= 7;
  }
  return Buffer.concat([Buffer.of(...prefix, rest), bytes]);
}
