/** A record as passed to a module. */

import { type Bytes, type Data, toBytes, tryText } from "./bytes.js";
import { checkFields, mismatch } from "./check.js";
import { asInvalidRecord } from "./invalid-record.js";
import { type Schema, ValidationError, parse, stringify, validate } from "./json.js";

/**
 * A record's header: a name and its value. Names can repeat and keep their order. Only Kafka
 * clients can distinguish a null value from an empty one.
 */
export type Header = readonly [name: string, value: Bytes | null];

/** Headers by name, or as pairs if a name repeats. */
export type HeadersInit<V = Data | null> =
  Readonly<Record<string, V>> | Iterable<readonly [string, V]>;

/** The fields of a record in a test. By default, it is the first of the topic `test`, at time 0. */
export interface MessageInit {
  topic?: string | undefined;
  partition?: number | undefined;
  offset?: number | undefined;
  key?: Data | undefined;
  /** The record's value. Without this and `json`, the record is a tombstone. */
  value?: Data | undefined;
  /** The value, to be written as JSON. */
  json?: unknown;
  headers?: HeadersInit | undefined;
  createTimeMs?: number | undefined;
  appendTimeMs?: number | undefined;
  attempt?: number | undefined;
  isLastAttempt?: boolean | undefined;
  firstFailedTimeMs?: number | undefined;
}

const FIELDS = [
  "topic",
  "partition",
  "offset",
  "key",
  "value",
  "json",
  "headers",
  "createTimeMs",
  "appendTimeMs",
  "attempt",
  "isLastAttempt",
  "firstFailedTimeMs",
];

/** A record as passed to a module. Times are milliseconds since the Unix epoch. */
export class Message {
  declare readonly topic: string;
  declare readonly partition: number;
  /** The record's offset; undefined for a router, which is called before the record has one. */
  declare readonly offset: number | undefined;
  declare readonly key: Bytes | undefined;
  /** The record's value; undefined if the record is a tombstone. */
  declare readonly value: Bytes | undefined;
  declare readonly headers: readonly Header[];
  /** When the producer created the record. */
  declare readonly createTimeMs: number;
  /** When the broker appended the record; undefined for a router. */
  declare readonly appendTimeMs: number | undefined;
  /**
   * The number of the current attempt at this record, starting at 1. Waiting for the response to
   * `http.fetch` does not begin a new attempt.
   */
  declare readonly attempt: number;
  /** Whether the deployment's attempts are used up if this one fails. False for a router or filter. */
  declare readonly isLastAttempt: boolean;
  /** When the first attempt at this record failed; undefined during the first attempt. */
  declare readonly firstFailedTimeMs: number | undefined;

  /** Creates a record for a test. */
  constructor(init: MessageInit = {}) {
    checkFields("a message", init, FIELDS);
    const value = valueOrJson("value", init.value, init.json);
    this.topic = init.topic ?? "test";
    this.partition = init.partition ?? 0;
    this.offset = "offset" in init ? init.offset : 0;
    this.key = init.key === undefined ? undefined : toBytes("a key", init.key);
    this.value = value === undefined ? undefined : toBytes("a value", value);
    this.headers = headerPairs(init.headers).map(([name, data]) => [
      name,
      data === null ? data : toBytes(`header ${name}`, data),
    ]);
    this.createTimeMs = init.createTimeMs ?? 0;
    this.appendTimeMs = "appendTimeMs" in init ? init.appendTimeMs : 0;
    this.attempt = init.attempt ?? 1;
    this.isLastAttempt = init.isLastAttempt ?? false;
    this.firstFailedTimeMs =
      init.firstFailedTimeMs ?? (this.attempt > 1 ? this.createTimeMs : undefined);
  }

  /** Returns the record's value. Throws an `InvalidRecord` if the record is a tombstone. */
  valueBytes(): Bytes {
    if (this.value === undefined) throw asInvalidRecord(new TypeError("the record has no value"));
    return this.value;
  }

  /** Returns the record's value as text. Throws an `InvalidRecord` if it is a tombstone, or is not UTF-8. */
  text(): string {
    const text = tryText(this.value ?? this.valueBytes());
    if (text === undefined) throw asInvalidRecord(new TypeError("the value is not UTF-8"));
    return text;
  }

  /**
   * Parses the value as JSON. Throws as `text` does, a `SyntaxError`, or a `ValidationError` if it
   * does not match the schema. Each of these errors is also an `InvalidRecord`. Without a schema,
   * nothing checks that the value is a `T`. An integer beyond 2^53 becomes a `bigint`.
   */
  json<T = unknown>(schema?: Schema<T>): T {
    const text = this.text();
    let value;
    try {
      value = parse(text);
    } catch (error) {
      // Each JavaScript engine has its own messages, so they get a common beginning.
      const problem = (error as Error).message.replace(/^(JSON\.parse|invalid JSON): /, "");
      throw asInvalidRecord(new SyntaxError(`invalid JSON: ${problem}`));
    }

    if (schema === undefined) return value as T;
    try {
      return validate(value, schema);
    } catch (error) {
      throw error instanceof ValidationError ? asInvalidRecord(error) : error;
    }
  }

  /** Returns the key as text; undefined if there is none, or it is not UTF-8. */
  keyText(): string | undefined {
    return tryText(this.key);
  }

  /** Returns the first header of this name as text; undefined if there is none, or it is null or not UTF-8. */
  headerText(name: string): string | undefined {
    return tryText(this.header(name));
  }

  /** Returns the value of the first header of this name; undefined if there is none, or it is null. */
  header(name: string): Bytes | undefined {
    const { headers } = this;
    for (let index = 0; index < headers.length; index++) {
      if (headers[index]![0] === name) return headers[index]![1] ?? undefined;
    }
    return undefined;
  }
}

/** Converts headers in either form to a new array of pairs. Throws for any other value. */
export function headerPairs<V>(headers: HeadersInit<V> | undefined): (readonly [string, V])[] {
  if (headers === undefined) return [];
  const expected = "an object, or pairs of a name and a value";
  if (typeof headers !== "object" || headers === null) throw mismatch("headers", expected, headers);
  if (!(Symbol.iterator in headers)) return Object.entries(headers);
  const pairs = Array.isArray(headers) ? headers.slice() : Array.from(headers);
  for (let index = 0; index < pairs.length; index++) {
    const pair: unknown = pairs[index];
    if (!Array.isArray(pair) || typeof pair[0] !== "string")
      throw mismatch("headers", expected, pair);
  }
  return pairs;
}

/**
 * Throws for `{ json: undefined }`, which would silently become a tombstone or an empty body.
 * `other` is the name of the alternative field, such as `value`.
 */
export function checkJsonField(what: string, fields: { json?: unknown }, other: string): void {
  if (fields.json === undefined && "json" in fields && !(other in fields)) {
    throw new TypeError(`json is undefined in ${what}; omit the field to send no ${other}`);
  }
}

/**
 * Returns `value`, or else `json` as text. Throws if both are set; `field` names the first in that
 * error.
 */
export function valueOrJson(
  field: string,
  value: Data | undefined,
  json: unknown,
): Data | undefined {
  if (json === undefined) return value;
  if (value !== undefined) throw new TypeError(`set either ${field} or json, not both`);
  return stringify(json);
}
