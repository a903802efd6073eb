/** The arguments and results of a component's exports, in the layouts of the canonical ABI. */

import type { Data } from "../bytes.js";
import { Config } from "../config.js";
import { type Header, Message } from "../message.js";
import type { CheckedOutput } from "../output.js";
import type { Verdict } from "../verdict.js";
import type { Address } from "./core.js";
import {
  allocate,
  heap,
  readU64,
  storeData,
  storeList,
  takeBytesAt,
  takePairs,
  takeTextAt,
  view,
} from "./memory.js";

/** The cases of a `verdict`. */
export const VERDICTS = { done: 0, retry: 1, "dead-letter": 2, drop: 3 };

/** The sizes of an `output` and a `header`. */
const OUTPUT_BYTES = 44;
const HEADER_BYTES = 16;

export function takeConfig(address: Address, count: number): Config {
  return new Config(
    takePairs(address, count, (at) => [takeTextAt(at), takeTextAt(at + 8)] as const),
  );
}

export function takeMessage(at: Address): Message {
  // This runs for each record, so it skips the checks of the constructor.
  return {
    __proto__: Message.prototype,
    topic: takeTextAt(at),
    partition: view.getUint32(at + 8, true),
    offset: heap[at + 16] ? readU64(at + 24) : undefined,
    key: heap[at + 32] ? takeBytesAt(at + 36) : undefined,
    value: heap[at + 44] ? takeBytesAt(at + 48) : undefined,
    headers: takePairs(view.getInt32(at + 56, true), view.getInt32(at + 60, true), takeHeader),
    createTimeMs: readU64(at + 64),
    appendTimeMs: heap[at + 72] ? readU64(at + 80) : undefined,
    attempt: view.getUint32(at + 88, true),
    firstFailedTimeMs: heap[at + 96] ? readU64(at + 104) : undefined,
  } as unknown as Message;
}

function takeHeader(at: Address): Header {
  return [takeTextAt(at), takeBytesAt(at + 8)];
}

export function storeBoolean(at: Address, value: boolean): void {
  heap[at] = value ? 1 : 0;
}

export function storeVerdict(at: Address, verdict: Verdict): void {
  heap[at] = VERDICTS[verdict.kind];
  if (verdict.kind === "done") {
    storeOutputs(at + 8, verdict.outputs);
  } else if (verdict.kind === "retry") {
    storeBoolean(at + 8, verdict.afterMs !== undefined);
    view.setBigUint64(at + 16, BigInt(verdict.afterMs ?? 0), true);
    storeData(at + 24, verdict.reason);
  } else {
    storeData(at + 8, verdict.reason);
  }
}

export function storeOutputs(at: Address, outputs: readonly CheckedOutput[]): void {
  const list = allocate(OUTPUT_BYTES * outputs.length);
  storeList(at, list, outputs.length);
  for (let index = 0; index < outputs.length; index++) {
    storeOutput(list + OUTPUT_BYTES * index, outputs[index]!);
  }
}

function storeOutput(at: Address, { topic, key, value, headers }: CheckedOutput): void {
  storeOptional(at, topic);
  storeOptional(at + 12, key);
  storeOptional(at + 24, value);
  const list = allocate(HEADER_BYTES * headers.length);
  storeList(at + 36, list, headers.length);
  for (let index = 0; index < headers.length; index++) {
    storeData(list + HEADER_BYTES * index, headers[index]![0]);
    storeData(list + HEADER_BYTES * index + 8, headers[index]![1]);
  }
}

function storeOptional(at: Address, data: Data | undefined): void {
  storeBoolean(at, data !== undefined);
  if (data !== undefined) storeData(at + 4, data);
}
