/** Loads a bundle in a worker thread, to find its kind of module and errors at its top level. */

import { once } from "node:events";
import { runInThisContext } from "node:vm";
import { Worker, isMainThread, parentPort, workerData } from "node:worker_threads";

import { BUNDLE, toFunction } from "./bundle.mjs";
import { BuildError } from "./project.mjs";

/** @typedef {"consumer" | "stream" | "router" | "filter"} Kind */

/** The longest time that the top level of a module may take to load. */
const LOAD_MS_MAX = 60_000;
/** The globals of Node that the engine lacks. */
const NODE_ONLY = [
  "process",
  "Buffer",
  "global",
  "setImmediate",
  "Intl",
  "WebAssembly",
  "navigator",
];

/**
 * Returns the kind of module that a bundle exports. Throws a `BuildError` if the bundle fails to
 * load, or the export is not a module.
 *
 * @param {{ polyfills: string, code: string }} bundle
 * @param {string} what describes the export, for error messages
 * @returns {Promise<Kind>}
 */
export async function inspect({ polyfills, code }, what) {
  const worker = new Worker(new URL(import.meta.url), { workerData: { polyfills, code, what } });
  const timer = setTimeout(() => worker.terminate(), LOAD_MS_MAX);
  try {
    const exited = once(worker, "exit").then(() => [
      { error: "the top level of the module does not finish" },
    ]);
    const [{ kind, error }] = await Promise.race([once(worker, "message"), exited]);
    if (error !== undefined) throw new BuildError(error);
    return kind;
  } finally {
    clearTimeout(timer);
    await worker.terminate();
  }
}

/**
 * Runs in the worker: evaluates the bundle, and posts either its `kind` or an `error`.
 *
 * @param {{ polyfills: string, code: string, what: string }} task
 */
async function load({ polyfills, code, what }) {
  /** @type {any} */
  let shared;
  /** @param {unknown} thrown */
  const report = (thrown) =>
    parentPort?.postMessage({
      error: `the module fails to load: ${shared?.runtime?.describe(thrown).detail ?? thrown}`,
    });
  process.on("unhandledRejection", report);

  // Node loads these on first use, with the globals that are deleted next.
  void [crypto.subtle, performance, Headers, Blob, AbortSignal];
  for (const name of NODE_ONLY) Reflect.deleteProperty(globalThis, name);
  Error.stackTraceLimit = 100;

  try {
    runInThisContext(polyfills);
    await runInThisContext(toFunction(code), { filename: BUNDLE })(
      (/** @type {unknown} */ value) => (shared = value),
    );
  } catch (thrown) {
    return report(thrown);
  }

  try {
    parentPort?.postMessage({ kind: shared.runtime.kindOf(what, shared.module) });
  } catch (error) {
    parentPort?.postMessage({ error: /** @type {Error} */ (error).message });
  }
}

if (!isMainThread) void load(workerData);
