/** The source topics of a test: their offsets and event times, and the watermark that follows from them. */

import { checkInteger, mismatch } from "../check.js";
import type { Message } from "../message.js";
import { parseTimeMs } from "./times.js";

/**
 * A record whose event time is more than this far ahead of its append time does not move the
 * watermark.
 */
const FUTURE_MS_MAX = 60_000;

/**
 * The source of a record's event time: a deployment's `event_time`, or a function. A header or JSON
 * pointer holds milliseconds since the Unix epoch, or an RFC 3339 time. For `upstream`, use `create-time`.
 */
export type EventTime =
  "create-time" | `header:${string}` | `json:${string}` | ((message: Message) => number);

/**
 * Returns a function that reads a record's event time from `source`. That function throws if the
 * record has none, and returns undefined for a tombstone if the time is in the value.
 */
export function eventTimeReader(source: EventTime): (message: Message) => number | undefined {
  if (typeof source === "function") return (message) => toTime(source(message));
  if (source === "create-time") return (message) => message.createTimeMs;
  const [, kind, name = ""] = /^(header|json):(.*)$/.exec(source) ?? [];
  if (kind === "header") return (message) => toTime(message.headerText(name));
  if (kind === "json") return (message) => message.value && toTime(follow(message.json(), name));
  throw mismatch("eventTime", "create-time, header:NAME, json:/POINTER or a function", source);
}

/** Returns the part of a parsed JSON value that a JSON pointer (RFC 6901) selects, if any. */
function follow(value: unknown, pointer: string): unknown {
  const keys = pointer
    .split("/")
    .slice(1)
    .map((key) => key.replaceAll("~1", "/").replaceAll("~0", "~"));
  return keys.reduce(
    (parent, key) => (parent as Record<string, unknown> | undefined)?.[key],
    value,
  );
}

function toTime(value: unknown): number {
  const ms = typeof value === "string" ? (parseTimeMs(value) ?? value) : value;
  return checkInteger("the time", ms);
}

/** The progress of one source topic. */
interface Source {
  nextOffset: number;
  highestEventMs: number | undefined;
  /** The processing time at which the source becomes idle, unless it has another record. */
  idleFromMs: number;
}

/** The source topics of a test driver. */
export class Sources {
  readonly #sources: Map<string, Source>;
  readonly #graceMs: number;
  readonly #idleMs: number;

  constructor(topics: readonly string[], nowMs: number, graceMs = 0, idleMs = 0) {
    this.#graceMs = checkInteger("graceMs", graceMs);
    this.#idleMs = checkInteger("idleMs", idleMs) || Infinity;
    const idleFromMs = nowMs + this.#idleMs;
    this.#sources = new Map(
      topics.map((topic) => [topic, { nextOffset: 0, highestEventMs: undefined, idleFromMs }]),
    );
  }

  has(topic: string): boolean {
    return this.#sources.has(topic);
  }

  /** Assigns the next offset of a source topic to a record, and returns it. */
  append(topic: string): number {
    return this.#sources.get(topic)!.nextOffset++;
  }

  /** Updates a source's highest event time and idle time for a record that was handled. */
  observe(topic: string, eventTimeMs: number, appendMs: number): void {
    const source = this.#sources.get(topic);
    if (source && eventTimeMs <= appendMs + FUTURE_MS_MAX) {
      source.idleFromMs = Math.max(source.idleFromMs, appendMs + this.#idleMs);
      source.highestEventMs = Math.max(source.highestEventMs ?? 0, eventTimeMs);
    }
  }

  /**
   * Returns the watermark that the sources allow: the lowest of the highest event times of those
   * that are not idle, minus the grace. It can be negative.
   */
  watermarkMs(nowMs: number): number {
    const busy = [...this.#sources.values()].filter((source) => nowMs < source.idleFromMs);
    if (busy.length === 0) return this.idleWatermarkMs(nowMs) ?? 0;
    return Math.min(...busy.map((source) => source.highestEventMs ?? 0)) - this.#graceMs;
  }

  /**
   * Returns the watermark while all sources are idle, when it advances with the clock. Returns
   * undefined if a source is not idle, or if none has had a record.
   */
  idleWatermarkMs(nowMs: number): number | undefined {
    const sources = [...this.#sources.values()];
    const passedMs = nowMs - Math.max(...sources.map((source) => source.idleFromMs));
    const highestMs = Math.max(...sources.map((source) => source.highestEventMs ?? -1));
    if (passedMs < 0 || highestMs < 0) return undefined;
    return Math.max(highestMs - this.#graceMs, 0) + passedMs;
  }

  /** Returns the next time at which a source becomes idle, or infinity if none will. */
  nextIdleMs(nowMs: number): number {
    const times = Array.from(this.#sources.values(), (source) => source.idleFromMs);
    return Math.min(...times.filter((ms) => ms > nowMs));
  }
}
