/**
 * Converts the arguments and results of a component's exports, which have the memory layouts of the
 * component model's canonical ABI.
 *
 * The numeric offsets follow from the types in `wit/module.wit`. A function named `take…` converts
 * a value from the broker and frees its memory, and `store…` writes a value at the address `at`.
 */

import type { Data } from "../bytes.js";
import { Config } from "../config.js";
import { type Header, Message } from "../message.js";
import type { CheckedOutput } from "../output.js";
import type { Verdict } from "../verdict.js";
import type { Address, FlatMessage } from "./core.js";
import {
  PAIR_BYTES,
  allocate,
  heap,
  readU64,
  storeData,
  storeList,
  takeBytes,
  takeBytesAt,
  takeList,
  takeListAt,
  takeText,
  takeTextAt,
  view,
} from "./memory.js";

/** The numbers of the cases of the WIT variant `verdict`. */
export const VERDICTS = { done: 0, retry: 1, "dead-letter": 2, drop: 3 };

// The sizes of the WIT records `output` and `header`.
const OUTPUT_BYTES = 112;
const HEADER_BYTES = 20;

export function takeConfig(address: Address, count: number): Config {
  return new Config(
    takeList(address, count, PAIR_BYTES, (at) => [takeTextAt(at), takeTextAt(at + 8)] as const),
  );
}

/** Converts the arguments of `handle`, which are in memory: a `message`, and at byte 88 an `attempt`. */
export function takeMessage(at: Address): Message {
  // This runs for each record, so it skips the checks of the constructor.
  return {
    __proto__: Message.prototype,
    topic: takeTextAt(at),
    partition: view.getUint32(at + 8, true),
    offset: heap[at + 16] ? readU64(at + 24) : undefined,
    key: heap[at + 32] ? takeBytesAt(at + 36) : undefined,
    value: heap[at + 44] ? takeBytesAt(at + 48) : undefined,
    headers: takeListAt(at + 56, HEADER_BYTES, takeHeader),
    createTimeMs: readU64(at + 64),
    appendTimeMs: heap[at + 72] ? readU64(at + 80) : undefined,
    attempt: view.getUint32(at + 88, true),
    isLastAttempt: heap[at + 92] !== 0,
    firstFailedTimeMs: heap[at + 96] ? readU64(at + 104) : undefined,
  } as unknown as Message;
}

/**
 * Converts the argument of `route` or `matches`: a `message` that is passed as separate numbers
 * rather than in memory. Further arguments may follow it.
 */
export function takeFlatMessage(flat: readonly [...FlatMessage, ...unknown[]]): Message {
  return {
    __proto__: Message.prototype,
    topic: takeText(flat[0], flat[1]),
    partition: flat[2] >>> 0,
    offset: flat[3] ? Number(flat[4]) : undefined,
    key: flat[5] ? takeBytes(flat[6], flat[7]) : undefined,
    value: flat[8] ? takeBytes(flat[9], flat[10]) : undefined,
    headers: takeList(flat[11], flat[12], HEADER_BYTES, takeHeader),
    createTimeMs: Number(flat[13]),
    appendTimeMs: flat[14] ? Number(flat[15]) : undefined,
    attempt: 1,
    isLastAttempt: false,
    firstFailedTimeMs: undefined,
  } as unknown as Message;
}

function takeHeader(at: Address): Header {
  return [takeTextAt(at), heap[at + 8] ? takeBytesAt(at + 12) : null];
}

export function storeBoolean(at: Address, value: boolean): void {
  heap[at] = value ? 1 : 0;
}

export function storeVerdict(at: Address, verdict: Verdict): void {
  heap[at] = VERDICTS[verdict.kind];
  if (verdict.kind === "done") {
    storeOutputs(at + 8, verdict.outputs);
  } else if (verdict.kind === "retry") {
    storeOptionalU64(at + 8, verdict.afterMs);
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

function storeOutput(at: Address, output: CheckedOutput): void {
  storeOptional(at, output.topic);
  storeOptional(at + 12, output.key);
  storeOptional(at + 24, output.value);

  const { headers } = output;
  const list = allocate(HEADER_BYTES * headers.length);
  storeList(at + 36, list, headers.length);
  for (let index = 0; index < headers.length; index++) {
    storeData(list + HEADER_BYTES * index, headers[index]![0]);
    storeOptional(list + HEADER_BYTES * index + 8, headers[index]![1] ?? undefined);
  }

  storeOptionalU64(at + 48, output.createTimeMs);
  storeOptionalU64(at + 64, output.deliverAtMs);
  storeOptionalU64(at + 80, output.ttlMs);
  storeOptional(at + 96, output.idempotencyKey);
}

function storeOptional(at: Address, data: Data | undefined): void {
  heap[at] = data === undefined ? 0 : 1;
  if (data !== undefined) storeData(at + 4, data);
}

function storeOptionalU64(at: Address, value: number | undefined): void {
  heap[at] = value === undefined ? 0 : 1;
  if (value !== undefined) view.setBigUint64(at + 8, BigInt(value), true);
}
