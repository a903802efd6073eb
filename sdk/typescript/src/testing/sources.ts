/** The source topics of a test: their offsets and event times, and the watermark that follows from them. */

import { checkInteger, mismatch } from "../check.js";
import type { Message } from "../message.js";
import { parseTimeMs } from "./times.js";

/** An event time that is further ahead of its record's append time moves no watermark. */
const FUTURE_MS_MAX = 60_000;

/**
 * The source of a record's event time: a deployment's `event_time`, or a function. A header or JSON
 * pointer holds milliseconds since the Unix epoch, or an RFC 3339 time. For `upstream`, use `create-time`.
 */
export type EventTime =
  "create-time" | `header:${string}` | `json:${string}` | ((message: Message) => number);

/**
 * Returns a function that throws if a record has no event time. It returns undefined for a tombstone if
 * the time is in the value.
 */
export function eventTimeReader(source: EventTime): (message: Message) => number | undefined {
  if (typeof source === "function") return (message) => toTime(source(message));
  if (source === "create-time") return (message) => message.createTimeMs;
  const [, kind, name = ""] = /^(header|json):(.*)$/.exec(source) ?? [];
  if (kind === "header") return (message) => toTime(message.headerText(name));
  if (kind === "json") return (message) => message.value && toTime(follow(message.json(), name));
  throw mismatch("eventTime", "create-time, header:NAME, json:/POINTER or a function", source);
}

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

interface Source {
  nextOffset: number;
  highestEventMs: number | undefined;
  /** When the source becomes idle, unless it has another record. */
  idleFromMs: number;
}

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

  /** Returns the offset of the next record of a source. */
  append(topic: string): number {
    return this.#sources.get(topic)!.nextOffset++;
  }

  observe(topic: string, eventTimeMs: number, appendMs: number): void {
    const source = this.#sources.get(topic);
    if (source && eventTimeMs <= appendMs + FUTURE_MS_MAX) {
      source.idleFromMs = Math.max(source.idleFromMs, appendMs + this.#idleMs);
      source.highestEventMs = Math.max(source.highestEventMs ?? 0, eventTimeMs);
    }
  }

  /** The lowest event time of the sources that are not idle, minus the grace. It can be negative. */
  watermarkMs(nowMs: number): number {
    const busy = [...this.#sources.values()].filter((source) => nowMs < source.idleFromMs);
    if (busy.length === 0) return this.idleWatermarkMs(nowMs) ?? 0;
    return Math.min(...busy.map((source) => source.highestEventMs ?? 0)) - this.#graceMs;
  }

  /** The watermark that advances with the clock; undefined unless all sources are idle and one has had a record. */
  idleWatermarkMs(nowMs: number): number | undefined {
    const sources = [...this.#sources.values()];
    const passedMs = nowMs - Math.max(...sources.map((source) => source.idleFromMs));
    const highestMs = Math.max(...sources.map((source) => source.highestEventMs ?? -1));
    return passedMs < 0 || highestMs < 0
      ? undefined
      : Math.max(highestMs - this.#graceMs, 0) + passedMs;
  }

  /** The next time at which a source becomes idle; infinite if none will. */
  nextIdleMs(nowMs: number): number {
    const times = Array.from(this.#sources.values(), (source) => source.idleFromMs);
    return Math.min(...times.filter((ms) => ms > nowMs));
  }
}
