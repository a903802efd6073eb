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
import { settle } from "./settle.js";
import { describe } from "./trace.js";

/** The engine's clock only advances once nothing else can run, so any wait detects a stuck promise. */
const WAIT_MS = 1;

/** Returns the functions of all worlds. A thrown string is the `err` of a result. */
export function createExports(moduleClass: ModuleClass, imports: Imports) {
  const kind = kindOf("the module", moduleClass);
  const handling = toHost(imports);
  const constructing: Host = { log: handling.log };
  // Only a promise that a handler did not await runs with this host, and its rejection reaches no caller.
  const idle: Host = { log: handling.log, onMissing: (text) => handling.log("error", text) };
  let module: object;

  function fail(thrown: unknown): never {
    replaceHost(idle);
    const { complete, detail } = describe(thrown);
    handling.log("error", complete);
    throw detail;
  }

  function init(config: [string, string][]): void {
    replaceHost(constructing);
    try {
      module = checkInstance(kind, new moduleClass(new Config(config)));
    } catch (thrown) {
      fail(thrown);
    }
    replaceHost(idle);
  }

  function toExport<Raw, Input, Result>(
    handler: Handler<Input, Result>,
    toInput: (raw: Raw) => Input,
    fromResult: (result: Result) => unknown,
  ): (raw: Raw) => unknown {
    function finish(result: unknown): unknown {
      replaceHost(idle);
      return fromResult(handler.check(result));
    }
    return (raw) => {
      replaceHost(handling);
      try {
        const result = handler.call(module, toInput(raw));
        return isPromise(result)
          ? settle(result, WAIT_MS).then(finish).catch(fail)
          : finish(result);
      } catch (thrown) {
        fail(thrown);
      }
    };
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
