/** A record that a module produces. */

import { type Data, byteLength, checkData } from "./bytes.js";
import { checkFields, checkInteger, checkString, mismatch } from "./check.js";
import { type HeadersInit, checkJsonField, headerPairs, valueOrJson } from "./message.js";

/** A record that a module produces, committed together with the outcome of its input. */
export interface Output {
  /** An alias or topic that the deployment grants. Omit it for the deployment's only output. */
  topic?: string | undefined;
  key?: Data | undefined;
  /** The record's value. Without this and `json`, the record is a tombstone. */
  value?: Data | undefined;
  /** The value, to be written as JSON. Unless the output has a `value`, it must not be set to undefined. */
  json?: unknown;
  /**
   * The record's headers. They never delay, expire or deduplicate the output; the fields below do.
   * Names that begin with `dlq-` or `logmill-` are reserved for the broker, and rejected.
   */
  headers?: HeadersInit | undefined;
  /**
   * Delays delivery until this time, in milliseconds since the Unix epoch. It may be at most 365
   * days after the call.
   */
  deliverAtMs?: number | undefined;
  /**
   * The create time, in milliseconds since the Unix epoch. By default `deliverAtMs`, or else the
   * time of the input.
   */
  createTimeMs?: number | undefined;
  /**
   * The time to live in milliseconds, after which queues and modules skip the output. It is not
   * inherited from the input.
   */
  ttlMs?: number | undefined;
  /**
   * The key by which a topic with a dedupe window discards duplicates: it stores only the first
   * record with this key. The key must not be empty.
   */
  idempotencyKey?: Data | undefined;
}

/** An output whose fields have been checked, and whose `json` has been converted to its `value`. */
export interface CheckedOutput {
  readonly topic: string | undefined;
  readonly key: Data | undefined;
  readonly value: Data | undefined;
  readonly headers: readonly (readonly [string, Data | null])[];
  createTimeMs?: number;
  deliverAtMs?: number;
  ttlMs?: number;
  idempotencyKey?: Data;
}

const FIELDS = [
  "topic",
  "key",
  "value",
  "json",
  "headers",
  "deliverAtMs",
  "createTimeMs",
  "ttlMs",
  "idempotencyKey",
];

export function checkOutput(output: Output): CheckedOutput {
  checkFields("an output", output, FIELDS);
  const { topic, key, json, createTimeMs, deliverAtMs, ttlMs, idempotencyKey } = output;
  if (json === undefined) checkJsonField("an output", output, "value");
  const value = json === undefined ? output.value : valueOrJson("value", output.value, json);
  const headers = output.headers === undefined ? [] : headerPairs(output.headers);
  for (let index = 0; index < headers.length; index++) {
    const header = headers[index]!;
    if (header[1] !== null) checkData(`header ${header[0]}`, header[1]);
  }

  const checked: CheckedOutput = {
    topic: topic === undefined ? topic : checkString("the topic of an output", topic),
    key: key === undefined ? key : checkData("the key of an output", key),
    value:
      value === undefined || json !== undefined
        ? value
        : checkData("the value of an output", value),
    headers,
  };
  if (createTimeMs !== undefined) checked.createTimeMs = checkInteger("createTimeMs", createTimeMs);
  if (deliverAtMs !== undefined) checked.deliverAtMs = checkInteger("deliverAtMs", deliverAtMs);
  if (ttlMs !== undefined) checked.ttlMs = checkInteger("ttlMs", ttlMs);
  if (idempotencyKey !== undefined) {
    checked.idempotencyKey = checkData("idempotencyKey", idempotencyKey);
  }
  return checked;
}

/** Checks the result of a router, which must be an array of outputs. */
export function checkRoutes(outputs: unknown): CheckedOutput[] {
  if (!Array.isArray(outputs))
    throw mismatch("the result of route", "an array of outputs", outputs);
  const checked = [];
  for (let index = 0; index < outputs.length; index++) checked[index] = checkOutput(outputs[index]);
  return checked;
}

/**
 * Returns the total size in bytes of an output's topic, key, value, headers and idempotency key.
 */
export function outputBytes({ topic, key, value, headers, idempotencyKey }: CheckedOutput): number {
  let bytes = byteLength(topic) + byteLength(key) + byteLength(value);
  if (idempotencyKey !== undefined) bytes += byteLength(idempotencyKey);
  for (let index = 0; index < headers.length; index++) {
    bytes += byteLength(headers[index]![0]) + byteLength(headers[index]![1]);
  }
  return bytes;
}
