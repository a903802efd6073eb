/** The attempts and verdicts of the batch call, in the layouts that `wit/module.wit` defines. */

import { type Header, Message } from "../message.js";
import { Timer } from "../stream/keyed.js";
import type { Verdict } from "../verdict.js";
import { VERDICTS } from "./bindings.js";
import type { Address } from "./core.js";
import {
  NONE,
  append,
  appendSized,
  appendU32,
  beginVerdict,
  free,
  heap,
  memory,
  readText,
  view,
} from "./memory.js";

/** The size of the fields at the end of an attempt. */
const FIELDS_BYTES = 80;
const RECORD = 0;
const EVENT_TIMER = 2;
/** Follows the kinds of verdicts. */
const ERROR = 4;

/** An aligned copy of the fields. An index is much faster than a method of a `DataView`. */
const fields = new Int32Array(FIELDS_BYTES / 4);
const fieldBytes = new Uint8Array(fields.buffer);
const wideFields = new BigUint64Array(fields.buffer);

/** Converts and frees an attempt. It skips the checks of the constructors. */
export function takeAttempt(address: Address, length: number): Message | Timer {
  const end = address + length - FIELDS_BYTES;
  fieldBytes.set(new Uint8Array(memory, end, FIELDS_BYTES));
  const valueBytes = fields[1]!;
  const keyBytes = fields[2]!;
  const nameBytes = fields[3]!;
  let at = address;
  const value = valueBytes === NONE ? undefined : heap.slice(at, (at += valueBytes));
  const key = keyBytes === NONE ? undefined : heap.slice(at, (at += keyBytes));
  const name = readText(at, nameBytes);
  const input: unknown =
    fields[0] === RECORD
      ? {
          __proto__: Message.prototype,
          topic: name,
          partition: fields[5]! >>> 0,
          offset: Number(wideFields[3]),
          key,
          value,
          headers: at + nameBytes === end ? [] : readHeaders(at + nameBytes, end),
          createTimeMs: Number(wideFields[4]),
          appendTimeMs: fields[11] === NONE ? undefined : Number(wideFields[5]),
          attempt: fields[4]! >>> 0,
          firstFailedTimeMs: fields[13] === NONE ? undefined : Number(wideFields[6]),
        }
      : {
          __proto__: Timer.prototype,
          key,
          name,
          value,
          domain: fields[0] === EVENT_TIMER ? "event" : "processing",
          atMs: Number(wideFields[4]),
          attempt: fields[4]! >>> 0,
        };
  free(address);
  return input as Message | Timer;
}

function readHeaders(at: Address, end: Address): Header[] {
  const headers: Header[] = [];
  while (at < end) {
    const nameBytes = view.getInt32(at, true);
    const name = readText(at + 4, nameBytes);
    const valueAt = at + nameBytes + 8;
    at = valueAt + view.getInt32(valueAt - 4, true);
    headers.push([name, heap.slice(valueAt, at)]);
  }
  return headers;
}

/** Puts the argument of `settle` into the buffer. */
export function putVerdict(verdict: Verdict): void {
  beginVerdict(VERDICTS[verdict.kind]);
  if (verdict.kind !== "done") {
    if (verdict.kind === "retry") {
      const { afterMs } = verdict;
      appendU32(afterMs === undefined ? NONE : afterMs % 2 ** 32);
      appendU32(afterMs === undefined ? NONE : Math.floor(afterMs / 2 ** 32));
    }
    append(verdict.reason);
    return;
  }
  const { outputs } = verdict;
  for (let index = 0; index < outputs.length; index++) {
    const { topic, key, value, headers } = outputs[index]!;
    appendSized(topic);
    appendSized(key);
    appendSized(value);
    appendU32(headers.length);
    for (let header = 0; header < headers.length; header++) {
      appendSized(headers[header]![0]);
      appendSized(headers[header]![1]);
    }
  }
}

export function putError(detail: string): void {
  beginVerdict(ERROR);
  append(detail);
}
