/**
 * The encodings of the batch call, in which a module handles many attempts without returning.
 *
 * An *attempt* is one try at a record or a timer. The broker passes each as one buffer. The module
 * *settles* it by passing back an encoded verdict. `wit/deps/batch/batch.wit` defines both layouts.
 */

import type { Host } from "../host.js";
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
  appendU64,
  appendU8,
  beginVerdict,
  free,
  heap,
  memory,
  readText,
  view,
} from "./memory.js";

/** The size of the fixed-width fields at the end of an encoded attempt. */
const FIELDS_BYTES = 80;
// The kinds of attempts. The remaining one, 1, is a timer in processing time.
const RECORD = 0;
const EVENT_TIMER = 2;
/** The first byte of an encoded error, which follows the numbers of the kinds of verdicts. */
const ERROR = 4;

// The flags of an output's optional fields.
const HAS_CREATE_TIME = 1;
const HAS_DELIVER_AT = 2;
const HAS_TTL = 4;
const HAS_IDEMPOTENCY_KEY = 8;

/**
 * An aligned copy of the current attempt's fixed-width fields, since an index is much faster than a
 * method of a `DataView`. The index of a field is its offset in `batch.wit` divided by 4, or by 8 in
 * `wideFields`. An optional time is absent if its upper half is `NONE`.
 */
const fields = new Int32Array(FIELDS_BYTES / 4);
const fieldBytes = new Uint8Array(fields.buffer);
const wideFields = new BigUint64Array(fields.buffer);

/**
 * Returns a host that reads the clocks from the fields of the current attempt, which saves calling
 * the broker.
 */
export function withAttemptClocks(host: Host): Host {
  if (!host.stream) return host;
  return {
    ...host,
    stream: {
      ...host.stream,
      eventTimeMs: () => Number(wideFields[7]),
      watermarkMs: () => Number(wideFields[8]),
      processingTimeMs: () => Number(wideFields[9]),
    },
  };
}

/**
 * Decodes the attempt at `address`, and frees its memory. For speed, this bypasses the constructors
 * and their checks.
 */
export function takeAttempt(address: Address, length: number): Message | Timer {
  const end = address + length - FIELDS_BYTES;
  fieldBytes.set(new Uint8Array(memory, end, FIELDS_BYTES));
  const kind = fields[0]! & 0xffff;
  const isLastAttempt = fields[0]! >> 16 === 1;
  const valueBytes = fields[1]!;
  const keyBytes = fields[2]!;
  const nameBytes = fields[3]!;

  let at = address;
  const value = valueBytes === NONE ? undefined : heap.slice(at, (at += valueBytes));
  const key = keyBytes === NONE ? undefined : heap.slice(at, (at += keyBytes));
  const name = readText(at, nameBytes);

  const input: unknown =
    kind === RECORD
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
          isLastAttempt,
          firstFailedTimeMs: fields[13] === NONE ? undefined : Number(wideFields[6]),
        }
      : {
          __proto__: Timer.prototype,
          key,
          name,
          value,
          domain: kind === EVENT_TIMER ? "event" : "processing",
          atMs: Number(wideFields[4]),
          attempt: fields[4]! >>> 0,
          isLastAttempt,
        };
  free(address);
  return input as Message | Timer;
}

function readHeaders(at: Address, end: Address): Header[] {
  const headers: Header[] = [];
  while (at < end) {
    const nameBytes = view.getInt32(at, true);
    const name = readText(at + 4, nameBytes);
    at += nameBytes + 8;
    const valueBytes = view.getInt32(at - 4, true);
    headers.push([name, valueBytes === NONE ? null : heap.slice(at, (at += valueBytes))]);
  }
  return headers;
}

/** Encodes a verdict into the shared buffer, as the argument of `settle`. */
export function putVerdict(verdict: Verdict): void {
  beginVerdict(VERDICTS[verdict.kind]);
  if (verdict.kind !== "done") {
    if (verdict.kind === "retry") appendU64(verdict.afterMs ?? NONE);
    append(verdict.reason);
    return;
  }
  const { outputs } = verdict;
  for (let index = 0; index < outputs.length; index++) {
    const { topic, key, value, headers, createTimeMs, deliverAtMs, ttlMs, idempotencyKey } =
      outputs[index]!;
    appendSized(topic);
    appendSized(key);
    appendSized(value);
    appendU32(headers.length);
    for (let header = 0; header < headers.length; header++) {
      appendSized(headers[header]![0]);
      appendSized(headers[header]![1] ?? undefined);
    }

    let flags = 0;
    if (createTimeMs !== undefined) flags |= HAS_CREATE_TIME;
    if (deliverAtMs !== undefined) flags |= HAS_DELIVER_AT;
    if (ttlMs !== undefined) flags |= HAS_TTL;
    if (idempotencyKey !== undefined) flags |= HAS_IDEMPOTENCY_KEY;
    appendU8(flags);
    if (flags === 0) continue;
    if (createTimeMs !== undefined) appendU64(createTimeMs);
    if (deliverAtMs !== undefined) appendU64(deliverAtMs);
    if (ttlMs !== undefined) appendU64(ttlMs);
    if (idempotencyKey !== undefined) appendSized(idempotencyKey);
  }
}

/** Encodes the error of a failed attempt into the shared buffer, as the argument of `settle`. */
export function putError(detail: string): void {
  beginVerdict(ERROR);
  append(detail);
}
