/** Converts between the generated bindings of `wit/module.wit` and the SDK's types. No other file knows them. */

import { type Bytes, type Data, byteLength, toBytes } from "../bytes.js";
import type { Host } from "../host.js";
import { type Header, Message } from "../message.js";
import type { CheckedOutput } from "../output.js";
import type { Level } from "../services.js";
import { type Entry, type TimeDomain, Timer } from "../stream/keyed.js";
import type { Verdict } from "../verdict.js";
import { completeTrace } from "./trace.js";

const NAME_BYTES_MAX = 1 << 10;
const VALUE_BYTES_MAX = 1 << 20;

interface RawDue {
  time: TimeDomain;
  at: bigint;
  call: boolean;
}

export interface RawMessage {
  topic: string;
  partition: number;
  offset?: bigint;
  key?: Bytes;
  value?: Bytes;
  headers: Header[];
  createTime: bigint;
  appendTime?: bigint;
  attempt: number;
  firstFailedTime?: bigint;
}

export interface RawTimer {
  key: Bytes;
  entry: Entry;
  due: RawDue;
  attempt: number;
}

/** The interfaces that the module's world imports. */
export interface Imports {
  log: { write(level: Level, text: string): void };
  clock: { now(): bigint };
  random: { bytes(count: number): Bytes };
  state?: {
    get(key: string): Bytes | undefined;
    set(key: string, value: Bytes): void;
    delete(key: string): void;
  };
  idempotency?: {
    claimKey(
      key: string,
    ):
      { tag: "first" } | { tag: "seen"; val: { topic: string; partition: number; offset: bigint } };
  };
  http?: { send(request: object): void };
  keyed?: {
    get(name: string): Bytes | undefined;
    set(name: string, value: Bytes, due: RawDue | undefined): void;
    delete(name: string): void;
    scan(prefix: string, after: string | undefined, max: number): Entry[];
    eventTime(): bigint;
    watermark(): bigint;
    processingTime(): bigint;
  };
  tables?: { get(topic: string, key: Bytes): Bytes | undefined };
}

/**
 * The bindings run in a realm of their own, so their arrays would fail `instanceof` in the author's code
 * and in libraries. All bytes and arrays from them are copied.
 */
function adopt(bytes: Bytes | undefined): Bytes | undefined {
  return bytes && new Uint8Array(bytes);
}

function adoptEntry({ name, value }: Entry): Entry {
  return { name, value: new Uint8Array(value) };
}

function adoptHeader(header: Header): Header {
  return [header[0], new Uint8Array(header[1])];
}

export function toHost({
  log,
  clock,
  random,
  state,
  idempotency,
  http,
  keyed,
  tables,
}: Imports): Host {
  /** Returns the name. Logs the stack if the broker is about to stop the call, since it cannot see it. */
  function checked(name: string, value?: Bytes): string {
    // A UTF-16 code unit has at most 3 bytes.
    if (name.length * 3 > NAME_BYTES_MAX)
      logExcess("a key or name", byteLength(name), NAME_BYTES_MAX);
    if (value) logExcess("a value", value.length, VALUE_BYTES_MAX);
    return name;
  }

  function logExcess(what: string, bytes: number, bytesMax: number): void {
    if (bytes <= bytesMax) return;
    const error = new RangeError(`${what} must have at most ${bytesMax} bytes, got ${bytes}`);
    log.write("error", completeTrace(error));
  }

  return {
    log: log.write,
    call: {
      nowMs: () => Number(clock.now()),
      randomBytes: (count) => new Uint8Array(random.bytes(count)),
    },
    consumer: state &&
      idempotency &&
      http && {
        get: (key) => adopt(state.get(checked(key))),
        set: (key, value) => state.set(checked(key, value), value),
        delete: (key) => state.delete(checked(key)),
        claimKey(key) {
          const claim = idempotency.claimKey(key);
          if (claim.tag === "first") return { isFirst: true };
          return { isFirst: false, by: { ...claim.val, offset: Number(claim.val.offset) } };
        },
        send(request) {
          const headers = request.headers.map(([name, value]) => [
            name,
            typeof value === "string"
              ? { tag: "text", val: value }
              : { tag: "secret", val: [value.prefix, value.secret] },
          ]);
          http.send({ ...request, headers, body: toBytes("a body", request.body) });
        },
      },
    stream: keyed &&
      tables && {
        get: (name) => adopt(keyed.get(checked(name))),
        set: (name, value, due) =>
          keyed.set(
            checked(name, value),
            value,
            due && { time: due.domain, at: BigInt(due.atMs), call: due.isTimer },
          ),
        delete: (name) => keyed.delete(checked(name)),
        scan: (prefix, after, max) => Array.from(keyed.scan(prefix, after, max), adoptEntry),
        lookUp: (topic, key) => adopt(tables.get(topic, key)),
        eventTimeMs: () => Number(keyed.eventTime()),
        watermarkMs: () => Number(keyed.watermark()),
        processingTimeMs: () => Number(keyed.processingTime()),
      },
  };
}

function toNumber(value: bigint | undefined): number | undefined {
  return value === undefined ? value : Number(value);
}

export function toMessage(raw: RawMessage): Message {
  // This runs for each record, so it skips the checks of the constructor.
  return {
    __proto__: Message.prototype,
    topic: raw.topic,
    partition: raw.partition,
    offset: toNumber(raw.offset),
    key: adopt(raw.key),
    value: adopt(raw.value),
    headers: raw.headers.length === 0 ? [] : Array.from(raw.headers, adoptHeader),
    createTimeMs: Number(raw.createTime),
    appendTimeMs: toNumber(raw.appendTime),
    attempt: raw.attempt,
    firstFailedTimeMs: toNumber(raw.firstFailedTime),
  } as unknown as Message;
}

export function toTimer({ key, entry, due, attempt }: RawTimer): Timer {
  return new Timer({
    key: new Uint8Array(key),
    ...adoptEntry(entry),
    domain: due.time,
    atMs: Number(due.at),
    attempt,
  });
}

function fromData(data: Data | undefined): Bytes | undefined {
  return data === undefined ? data : toBytes("an output", data);
}

export function fromOutput({ topic, key, value, headers }: CheckedOutput): object {
  return { topic, key: fromData(key), value: fromData(value), headers: headers.map(fromHeader) };
}

function fromHeader(header: readonly [string, Data]): unknown {
  return [header[0], fromData(header[1])];
}

export function fromVerdict(verdict: Verdict): object {
  if (verdict.kind === "done") return { tag: "done", val: verdict.outputs.map(fromOutput) };
  if (verdict.kind !== "retry") return { tag: verdict.kind, val: verdict.reason };
  const { afterMs, reason } = verdict;
  return {
    tag: "retry",
    val: { afterMs: afterMs === undefined ? afterMs : BigInt(afterMs), reason },
  };
}
