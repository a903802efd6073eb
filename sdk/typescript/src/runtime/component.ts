/** The exports of a component. No exception may reach the bindings, which would trap on it. */

import { isPromise } from "../check.js";
import { Config } from "../config.js";
import { type Host, replaceHost } from "../host.js";
import { type ModuleClass, kindOf } from "../module.js";
import {
  type Imports,
  type RawMessage,
  type RawTimer,
  fromOutput,
  fromVerdict,
  toHost,
  toMessage,
  toTimer,
} from "./bindings.js";
import { type Handler, checkInstance, handle, matches, onTimer, route } from "./handlers.js";
import { beginCall, endAsyncCall, logNotAwaited, tryEndCall } from "./rejections.js";
import { settle } from "./settle.js";
import { describe } from "./trace.js";

/** The engine's clock only advances once nothing else can run, so any wait detects a stuck promise. */
const WAIT_MS = 1;

/** Returns the functions of all worlds. A thrown string is the `err` of a result. */
export function createExports(moduleClass: ModuleClass, imports: Imports) {
  const kind = kindOf("the module", moduleClass);
  const handling = toHost(imports);
  const idle: Host = { log: handling.log };
  let module: object;

  function fail(thrown: unknown): never {
    const { complete, detail } = describe(thrown);
    handling.log("error", complete);
    throw detail;
  }

  /** Calls the module, and passes its result to `finish` unless an exception has escaped. */
  function run<Raw>(
    host: Host,
    call: (raw: Raw) => unknown,
    finish: (result: unknown) => unknown,
    raw: Raw,
  ): unknown {
    replaceHost(host);
    beginCall();
    let result;
    try {
      result = call(raw);
      if (isPromise(result)) return finishLater(settle(result, WAIT_MS), finish);
    } catch (thrown) {
      replaceHost(idle);
      return finishLater(Promise.reject(thrown), finish);
    }
    replaceHost(idle);
    if (!tryEndCall()) return finishLater(result, finish);
    try {
      return finish(result);
    } catch (thrown) {
      fail(thrown);
    }
  }

  async function finishLater(pending: unknown, finish: (result: unknown) => unknown) {
    const [outcome] = await Promise.allSettled([pending]);
    replaceHost(idle);
    try {
      await endAsyncCall();
    } catch (thrown) {
      if (outcome.status === "fulfilled") fail(thrown);
      // This may be why the method has failed, or its promise has not settled.
      logNotAwaited(thrown);
    }
    try {
      if (outcome.status === "rejected") throw outcome.reason;
      return finish(outcome.value);
    } catch (thrown) {
      fail(thrown);
    }
  }

  function construct(config: [string, string][]): void {
    module = checkInstance(kind, new moduleClass(new Config(config)));
  }

  function init(config: [string, string][]): unknown {
    return run(idle, construct, () => {}, config);
  }

  function toExport<Raw, Input, Result>(
    handler: Handler<Input, Result>,
    toInput: (raw: Raw) => Input,
    fromResult: (result: Result) => unknown,
  ): (raw: Raw) => unknown {
    const call = (raw: Raw) => handler.call(module, toInput(raw));
    const finish = (result: unknown) => fromResult(handler.check(result));
    return (raw) => run(handling, call, finish, raw);
  }

  const exports: Record<"handle" | "route" | "matches", (raw: RawMessage) => unknown> & {
    init: typeof init;
    onTimer(raw: RawTimer): unknown;
  } = {
    init,
    handle: toExport(handle, toMessage, fromVerdict),
    onTimer: toExport(onTimer, toTimer, fromVerdict),
    route: toExport(route, toMessage, (outputs) => outputs.map(fromOutput)),
    matches: toExport(matches, toMessage, (isMatch) => isMatch),
  };
  return exports;
}
