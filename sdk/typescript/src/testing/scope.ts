/** Runs module code in a test with its host installed, and with the globals of a component. */

import { isPromise } from "../check.js";
import { type Host, replaceHost } from "../host.js";
import { replaceGlobals } from "../runtime/globals.js";
import { type Location, parseStack, setLocator } from "../runtime/trace.js";
import { settle } from "./settle.js";
import { Suspension } from "./suspension.js";

/**
 * A handler's promise that is pending for this long counts as stuck, so that it cannot block later
 * tests.
 */
const WAIT_MS = 3000;
/** The directory of the SDK's code, whose frames are left out of stack traces. */
const SDK_CODE = findSdk();

/** Whether a call of `withHost` is in progress. The host is global, so calls must not overlap. */
let isBusy = false;

/**
 * Calls `work` with a host and a component's globals installed, and restores the previous ones once
 * `work` has returned, or its promise has settled.
 *
 * After a suspension, this function does not wait for that promise, and the caller must ignore the
 * result.
 */
export function withHost<T>(host: Host, work: () => T, suspension = new Suspension()): T {
  if (isBusy) throw new Error("another call of a module is in progress; await it first");
  isBusy = true;

  const previous = replaceHost(host);
  const restoreGlobals = replaceGlobals();
  const restoreCrypto = suspension.trackCrypto();
  function restore(): void {
    restoreCrypto();
    restoreGlobals();
    replaceHost(previous);
    isBusy = false;
  }

  let isPending = false;
  try {
    const result = work();
    if (!isPromise(result)) return result;
    isPending = true;
    return finishRun(result, suspension).finally(restore) as T;
  } finally {
    if (!isPending) restore();
  }
}

/**
 * Waits until a handler's promise has settled, or its run was suspended and has nothing left to do.
 */
async function finishRun(result: PromiseLike<unknown>, suspension: Suspension): Promise<unknown> {
  try {
    return await settle(Promise.race([result, suspension.begun]), WAIT_MS);
  } finally {
    if (suspension.isSuspended) await suspension.drain();
  }
}

/** Converts the file of a stack frame, which may be a URL, to a path with forward slashes. */
function toPath(file: string): string {
  const path = file.startsWith("file://") ? decodeURI(file.slice("file://".length)) : file;
  return path.replaceAll("\\", "/").replace(/^\/(\w:)/, "$1");
}

/** Returns the SDK's directory as stacks name it. `import.meta.url` may be that of a bundle. */
function findSdk(): string {
  const [frame] = parseStack(new Error().stack ?? "", (file, line) => ({ file, line }));
  return toPath(frame?.file ?? import.meta.url).replace(/(testing\/)?[^/]*$/, "");
}

/**
 * Returns the location to report for a stack frame, or undefined for a frame of the SDK, Node or
 * the test runner. The test runner has already applied its source maps.
 */
function locate(file: string, line: number): Location | undefined {
  const path = toPath(file);
  if (path.startsWith(SDK_CODE) || /^node:|\/node_modules\/(@?vitest|tinypool)\//.test(path))
    return undefined;

  const root = `${toPath((globalThis as { process?: { cwd(): string } }).process?.cwd() ?? "")}/`;
  const relative = path.startsWith(root) ? path.slice(root.length) : path;
  return { file: relative.replace(/^.*node_modules\//, "node_modules/"), line };
}

setLocator(locate);
