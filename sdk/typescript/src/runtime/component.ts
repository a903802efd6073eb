/**
 * The functions that a component exports to the broker. They catch every exception, since the
 * JavaScript engine would trap on it.
 */

import type { Config } from "../config.js";
import { type Host, beginBatch } from "../host.js";
import { InvalidRecord } from "../invalid-record.js";
import type { Message } from "../message.js";
import { type ModuleClass, kindOf } from "../module.js";
import { Timer } from "../stream/keyed.js";
import type { Verdict } from "../verdict.js";
import { putError, putVerdict, takeAttempt, withAttemptClocks } from "./batch.js";
import {
  storeBoolean,
  storeOutputs,
  storeVerdict,
  takeConfig,
  takeFlatMessage,
  takeMessage,
} from "./bindings.js";
import type { Address, Core, FlatMessage } from "./core.js";
import {
  type Handler,
  checkInstance,
  handle,
  invalidRecordVerdict,
  matches,
  onTimer,
  route,
} from "./handlers.js";
import { toHost } from "./imports.js";
import {
  buffer,
  bufferBytes,
  enter,
  firstBytes,
  free,
  refresh,
  storeData,
  takeBytes,
  takeText,
  trimBuffer,
  view,
} from "./memory.js";
import { SUSPENDED, createRunner } from "./promises.js";
import { describe } from "./trace.js";

/** The offset of the value in a WIT `result`, after the byte that distinguishes success from error. */
const VALUE_OFFSET = 4;
/** The offset of a verdict in a WIT `result`. A verdict has a `u64`, and so a wider alignment. */
const VERDICT_OFFSET = 8;

/**
 * Returns the exports for all kinds of modules, as functions with the raw signatures of the
 * canonical ABI.
 */
export function createExports(moduleClass: ModuleClass, core: Core) {
  const kind = kindOf("the module", moduleClass);
  const handling = toHost(core);
  const batching = withAttemptClocks(handling);
  // The host outside of a handler, as in a constructor, where a module can only log.
  const idle: Host = { log: handling.log };
  const run = createRunner(core.runEventLoop, idle);
  let module: object;

  const construct: Handler<Config, void> = {
    call: (_, config) => void (module = checkInstance(kind, new moduleClass(config))),
    check() {},
  };

  /** Runs the module's `handle`, and converts an `InvalidRecord` to its verdict. */
  function handleRecord(host: Host, message: Message): Verdict {
    try {
      return run(host, handle, module, message);
    } catch (thrown) {
      if (thrown instanceof InvalidRecord) return invalidRecordVerdict(thrown);
      throw thrown;
    }
  }

  /** Logs an exception, and returns the text for the failed attempt. */
  function report(thrown: unknown): string {
    if (thrown === SUSPENDED) return "";
    const { complete, detail } = describe(thrown);
    idle.log("error", complete);
    return detail;
  }

  /**
   * Writes a WIT `result` to the address `result`: the value that `store` writes at `offset`, or
   * else the text of its exception.
   */
  function respond(result: Address, offset: number, store: (at: Address) => void): void {
    enter(core);
    beginBatch();
    storeBoolean(result, false);
    try {
      store(result + offset);
    } catch (thrown) {
      storeBoolean(result, true);
      storeData(result + offset, report(thrown));
    }
  }

  /** Returns the export for a router's or filter's handler, whose only parameter is a message. */
  function toFlatExport<Result>(
    handler: Handler<Message, Result>,
    store: (at: Address, value: Result) => void,
  ) {
    return (...args: [...FlatMessage, result: Address]): void =>
      respond(args[16], VALUE_OFFSET, (at) =>
        store(at, run(handling, handler, module, takeFlatMessage(args))),
      );
  }

  return {
    init(config: Address, count: number, result: Address): void {
      respond(result, VALUE_OFFSET, () => run(idle, construct, module, takeConfig(config, count)));
    },

    handle(messageAndAttempt: Address, result: Address): void {
      respond(result, VERDICT_OFFSET, (at) =>
        storeVerdict(at, handleRecord(handling, takeMessage(messageAndAttempt))),
      );
    },

    route: toFlatExport(route, storeOutputs),
    matches: toFlatExport(matches, storeBoolean),

    // prettier-ignore
    onTimer(
      key: Address, keyBytes: number,
      name: Address, nameBytes: number,
      value: Address, valueBytes: number,
      clock: number, atMs: bigint,
      attempt: number, isLast: number, _hasFailed: number, _firstFailedTime: bigint,
      result: Address,
    ): void {
      respond(result, VERDICT_OFFSET, (at) => {
        const timer = new Timer({
          key: takeBytes(key, keyBytes),
          name: takeText(name, nameBytes),
          value: takeBytes(value, valueBytes),
          domain: clock === 0 ? "processing" : "event",
          atMs: Number(atMs),
          attempt: attempt >>> 0,
          isLastAttempt: isLast !== 0,
        });
        storeVerdict(at, run(handling, onTimer, module, timer));
      });
    },

    handleBatch(address: Address, length: number): void {
      enter(core);
      beginBatch();
      const { settle } = core.batchSource!;
      while (length > 0) {
        try {
          const input = takeAttempt(address, length);
          putVerdict(
            input instanceof Timer
              ? run(batching, onTimer, module, input)
              : handleRecord(batching, input),
          );
        } catch (thrown) {
          putError(report(thrown));
        }

        const next = settle(buffer + firstBytes, bufferBytes - firstBytes);
        trimBuffer();
        refresh();
        address = view.getInt32(next, true);
        length = view.getInt32(next + 4, true);
        free(next);
      }
    },
  };
}
