/**
 * Replaces the globals that would make a call depend on the instance's history, the build or the
 * locale. A component has the replacements from its start, and a test during each call.
 */

import { mismatch } from "../check.js";
import { currentHost } from "../host.js";
import { log, random } from "../services.js";
import { type Replacement, replaceLocaleMethods } from "./locale.js";

/**
 * Returns the broker's time, or 0 outside of a handler, since libraries read the time while they
 * load.
 */
function nowMs(): number {
  return currentHost.call?.nowMs() ?? 0;
}

function replaceDate(): Replacement[] {
  const Native = Date;
  const replacement = function Date(...args: unknown[]): unknown {
    if (!new.target) return new Native(nowMs()).toString();
    return Reflect.construct(Native, args.length > 0 ? args : [nowMs()], new.target);
  };
  // A bundler renames the function, since it shadows the global.
  Object.defineProperty(replacement, "name", { value: Native.name });
  Object.assign(replacement, {
    prototype: Native.prototype,
    now: nowMs,
    parse: Native.parse,
    UTC: Native.UTC,
  });
  return [
    [globalThis, "Date", replacement],
    [Native.prototype, "constructor", replacement],
  ];
}

/**
 * Returns a replacement for `Math.random` that uses the broker's random bytes. Outside of a
 * handler, it follows a fixed sequence, since libraries call it while they load.
 */
function createMathRandom(): () => number {
  let seed = 1;
  return () => {
    if (currentHost.call) return random.float();
    seed = (seed * 48_271) % 0x7fff_ffff;
    return seed / 0x7fff_ffff;
  };
}

function getRandomValues<T>(array: T): T {
  if (!ArrayBuffer.isView(array) || !/Int|Uint/.test(Object.prototype.toString.call(array))) {
    throw mismatch("the argument of getRandomValues", "a typed array of integers", array);
  }
  new Uint8Array(array.buffer, array.byteOffset, array.byteLength).set(
    random.bytes(array.byteLength),
  );
  return array;
}

function unavailable(name: string, alternative: string): () => never {
  return () => {
    throw new Error(`${name} is not available in a module; ${alternative}`);
  };
}

/**
 * Replaces the globals for time, randomness, locales, logging and I/O. Returns a function that
 * restores them.
 */
export function replaceGlobals(): () => void {
  const wait = "use Verdict.retry, deliverAtMs or the timers of a StreamModule";
  return replaceProperties([
    ...replaceDate(),
    ...replaceLocaleMethods(),
    [performance, "now", nowMs],
    [performance, "timeOrigin", 0],
    [Math, "random", createMathRandom()],
    [crypto, "getRandomValues", getRandomValues],
    [crypto, "randomUUID", random.uuid],
    [console, "log", log.info],
    [console, "dir", log.info],
    [console, "table", log.info],
    ...Object.entries(log).map(([level, write]): Replacement => [console, level, write]),
    [globalThis, "fetch", unavailable("fetch", "use http.fetch from @logmill/module")],
    [globalThis, "setTimeout", unavailable("setTimeout", wait)],
    [globalThis, "setInterval", unavailable("setInterval", wait)],
    [AbortSignal, "timeout", unavailable("AbortSignal.timeout", wait)],
  ]);
}

/** Sets properties of objects, and returns a function that restores their previous definitions. */
export function replaceProperties(replacements: readonly Replacement[]): () => void {
  const originals = replacements.map(([target, name, value]) => {
    const original = Object.getOwnPropertyDescriptor(target, name);
    Object.defineProperty(target, name, { value, writable: true, configurable: true });
    return { target, name, original };
  });
  return () => {
    for (const { target, name, original } of originals) {
      if (original) Object.defineProperty(target, name, original);
      else Reflect.deleteProperty(target, name);
    }
  };
}
