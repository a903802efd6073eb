/** `Producer`, which sends records to a topic. */

import { setImmediate } from "node:timers/promises";

import { stringify } from "./json.js";
import { CALLS_PER_TURN, type Handle, type Operation, run, signalOf } from "./native.js";
import type { Abortable, Ack, Data } from "./types.js";

/** A record to send. It must have either `value` or `json`. */
export interface Outgoing {
  /** The record's value, or null for a tombstone. */
  value?: Data | null;
  /**
   * The record's value, to be written as JSON. As in a module, a value that JSON would lose is an
   * error: for example `NaN`, a `Map`, a `Set` or a `bigint`.
   */
  json?: unknown;
  /** The record's key. Records with the same key have the same partition, and keep their order. */
  key?: Data;
  headers?: Readonly<Record<string, Data>> | Iterable<readonly [name: string, value: Data]>;
  /** Within 24 hours, or the topic's dedupe window, only the first record with this key is stored. */
  idempotencyKey?: string;
  /** The partition to send to. By default, the producer chooses it by the key. */
  partition?: number;
  /** The record's create time in milliseconds since the Unix epoch; by default the current time. */
  createTimeMs?: number;
}

/** The names of the fields of `Outgoing`. */
const FIELDS = new Set([
  "value",
  "json",
  "key",
  "headers",
  "idempotencyKey",
  "partition",
  "createTimeMs",
]);

/** The future outcome of a record that `Producer.enqueue` has accepted. */
export class Delivery {
  readonly #handle: Handle;

  /** @internal */
  constructor(handle: Handle) {
    this.#handle = handle;
  }

  /** Waits until the record is durable. */
  async wait(options: Abortable = {}): Promise<Ack> {
    return toAck(await run(this.#handle.next(), signalOf(options)));
  }
}

/** Sends records to one topic. Concurrent calls share batches, and keep their order. */
export class Producer {
  readonly #handle: Handle;
  #calls = 0;

  /** @internal */
  constructor(handle: Handle) {
    this.#handle = handle;
  }

  /**
   * Sends a record, and waits until it is durable. After an abort, it may still be stored: send it
   * again with its `idempotencyKey`.
   */
  async send(record: Outgoing, options: Abortable = {}): Promise<Ack> {
    return toAck(await run(this.#send(record, true), signalOf(options)));
  }

  /**
   * Sends a record like `send`, but waits only for room in the producer's buffer of 16 MiB. A
   * failure is thrown by the returned delivery, or else by the next `flush`.
   */
  async enqueue(record: Outgoing, options: Abortable = {}): Promise<Delivery> {
    const delivery = new Delivery(await run(this.#send(record, false), signalOf(options)));
    if (++this.#calls % CALLS_PER_TURN === 0) await setImmediate();
    return delivery;
  }

  /** Waits for the outcome of all enqueued records, and throws the first failure that no delivery has thrown. */
  async flush(options: Abortable = {}): Promise<void> {
    return run(this.#handle.call('"flush"'), signalOf(options));
  }

  #send(record: Outgoing, isAwaited: boolean): Operation {
    const value = valueOf(record);
    for (const name in record) {
      if (!FIELDS.has(name)) throw new TypeError(`a record has no field ${name}`);
    }

    const { key, headers, idempotencyKey, partition, createTimeMs } = record;
    checkInteger("partition", partition, 2 ** 32 - 1);
    checkInteger("createTimeMs", createTimeMs, Number.MAX_SAFE_INTEGER);

    const pairs = headers && (Symbol.iterator in headers ? [...headers] : Object.entries(headers));
    return this.#handle.send(isAwaited, value, key, pairs, idempotencyKey, partition, createTimeMs);
  }
}

/** Returns the `value` of a record, or its `json` as text. Throws unless it has exactly one. */
function valueOf(record: Outgoing): Data | null {
  if (record?.json !== undefined) {
    if (record.value !== undefined) throw new TypeError("set either value or json, not both");
    return stringify(record.json);
  }
  if (record?.value === undefined) {
    throw new TypeError('a record needs a value, as in { json: order } or { value: "text" }');
  }
  return record.value;
}

function checkInteger(name: string, value: number | undefined, max: number): void {
  if (value === undefined || (Number.isInteger(value) && value >= 0 && value <= max)) return;
  throw new RangeError(`${name} must be an integer between 0 and ${max}, got ${value}`);
}

/** Converts an acknowledgment from the list in which the addon passes it. */
function toAck([topic, partition, offset, duplicate, appendTimeMs]: any[]): Ack {
  return { topic, partition, offset, duplicate, appendTimeMs };
}
