/** A record that a module produces. */

import { type Data, byteLength, checkData } from "./bytes.js";
import { checkFields, checkInteger, checkString, mismatch } from "./check.js";
import { type HeadersInit, checkJsonField, headerPairs, valueOrJson } from "./message.js";

/** A record that a module produces, committed together with the outcome of its input. */
export interface Output {
  /** An alias or topic that the deployment grants. Omit it for the deployment's only output. */
  topic?: string | undefined;
  key?: Data | undefined;
  /** Without this and `json`, the record is a tombstone. */
  value?: Data | undefined;
  /** The value, to be written as JSON. Unless the output has a `value`, it must not be set to undefined. */
  json?: unknown;
  /** Names that begin with `dlq-` or `logmill-` are reserved for the broker, and rejected. */
  headers?: HeadersInit | undefined;
  /** Delays delivery until this Unix time, at most 365 days after the call. */
  deliverAtMs?: number | undefined;
  /** The create time, as a Unix time. By default `deliverAtMs`, or else the time of the input. */
  createTimeMs?: number | undefined;
}

/** An output whose fields are valid, with `json` in its value and its times in its headers. */
export interface CheckedOutput {
  readonly topic: string | undefined;
  readonly key: Data | undefined;
  readonly value: Data | undefined;
  readonly headers: readonly (readonly [string, Data])[];
}

const FIELDS = ["topic", "key", "value", "json", "headers", "deliverAtMs", "createTimeMs"];

export function checkOutput(output: Output): CheckedOutput {
  checkFields("an output", output, FIELDS);
  const { topic, key, json, deliverAtMs, createTimeMs } = output;
  if (json === undefined) checkJsonField("an output", output, "value");
  const value = json === undefined ? output.value : valueOrJson("value", output.value, json);
  const headers = output.headers === undefined ? [] : headerPairs(output.headers);
  for (let index = 0; index < headers.length; index++) {
    checkData(`header ${headers[index]![0]}`, headers[index]![1]);
  }
  if (deliverAtMs !== undefined) {
    headers.push(["deliver-at", String(checkInteger("deliverAtMs", deliverAtMs))]);
  }
  if (createTimeMs !== undefined) {
    headers.push(["create-time", String(checkInteger("createTimeMs", createTimeMs))]);
  }
  return {
    topic: topic === undefined ? topic : checkString("the topic of an output", topic),
    key: key === undefined ? key : checkData("the key of an output", key),
    value:
      value === undefined || json !== undefined
        ? value
        : checkData("the value of an output", value),
    headers,
  };
}

/** Checks the result of a router. */
export function checkRoutes(outputs: unknown): CheckedOutput[] {
  if (!Array.isArray(outputs))
    throw mismatch("the result of route", "an array of outputs", outputs);
  const checked = [];
  for (let index = 0; index < outputs.length; index++) checked[index] = checkOutput(outputs[index]);
  return checked;
}

/** The bytes of an output's topic, key, value and headers. */
export function outputBytes({ topic, key, value, headers }: CheckedOutput): number {
  let bytes = byteLength(topic) + byteLength(key) + byteLength(value);
  for (let index = 0; index < headers.length; index++) {
    bytes += byteLength(headers[index]![0]) + byteLength(headers[index]![1]);
  }
  return bytes;
}
