/** The keyed state entries, tables and watermark of the only lane that a test driver imitates. */

import { type Bytes, compareText, toLatin1 } from "../bytes.js";
import { type Due, type TimeDomain, Timer } from "../stream/keyed.js";
import { Sorted } from "./sorted.js";

/** The identity of a state entry: a record key, and the entry's name under that key. */
export interface EntryId {
  /** The record key, from `keyId`. */
  readonly key: string;
  readonly name: string;
}

/** A state entry, with its value and its expiry or timer. */
export interface Stored extends EntryId {
  readonly value: Bytes;
  readonly due: Due | undefined;
  /**
   * The number of timers in a row that have led to this entry's timer, each set to a time that had
   * already passed.
   */
  readonly depth: number;
}

/** Converts a record key to a string with one character per byte, which sorts like the bytes. */
export function keyId(key: Uint8Array): string {
  return toLatin1(key);
}

function compareIds(a: EntryId, b: EntryId): number {
  return compareText(a.key, b.key) || compareText(a.name, b.name);
}

/** Orders entries by due time, then by key and name. Both entries must have a due time. */
function compareDue(a: Stored, b: Stored): number {
  return a.due!.atMs - b.due!.atMs || compareIds(a, b);
}

/** The state that a stream module's lane has in the broker. */
export class Lane {
  /** The rows of each table, by topic and then by `keyId`. */
  readonly tables = new Map<string, Map<string, Bytes>>();
  /** The lane's watermark, or undefined if the deployment has no event time. */
  watermarkMs: number | undefined;
  readonly #entries = new Sorted<EntryId, Stored>(compareIds);
  /** The entries that have an expiry or a timer, by time domain, earliest first. */
  readonly #byDue = { processing: new Sorted(compareDue), event: new Sorted(compareDue) };
  readonly #clock: { nowMs(): number };

  constructor(clock: { nowMs(): number }) {
    this.#clock = clock;
  }

  /**
   * Returns the current time of a domain. Without event time, both domains have the processing
   * time.
   */
  clockMs(domain: TimeDomain): number {
    return (domain === "event" ? this.watermarkMs : undefined) ?? this.#clock.nowMs();
  }

  /** Moves the watermark forward to `toMs`. Does nothing if the deployment has no event time. */
  raiseWatermark(toMs: number): void {
    if (this.watermarkMs !== undefined) this.watermarkMs = Math.max(this.watermarkMs, toMs);
  }

  get(id: EntryId): Stored | undefined {
    return this.#entries.get(id);
  }

  /** Sets an entry, or removes it if `stored` is undefined. Returns the previous entry. */
  replace(id: EntryId, stored: Stored | undefined): Stored | undefined {
    const old = this.#entries.remove(id);
    if (old?.due) this.#byDue[old.due.domain].remove(old);
    if (stored) this.#entries.insert(stored);
    if (stored?.due) this.#byDue[stored.due.domain].insert(stored);
    return old;
  }

  /**
   * Iterates over the entries of the record key `first.key`, beginning at the name `first.name`.
   */
  *from(first: EntryId): Generator<Stored, void> {
    const { items } = this.#entries;
    for (let index = this.#entries.lowerBound(first); items[index]?.key === first.key; index++) {
      yield items[index]!;
    }
  }

  /** Returns the earliest due time in a time domain, or infinity if no entry has one. */
  firstDueMs(domain: TimeDomain): number {
    return this.#byDue[domain].items[0]?.due?.atMs ?? Infinity;
  }

  /**
   * Removes and returns the next timer that is due, after removing the expired entries before it.
   * Entries in processing time come before those in event time.
   */
  takeTimer(): { timer: Timer; depth: number } | undefined {
    for (;;) {
      const domains = ["processing", "event"] as const;
      const domain = domains.find((domain) => this.firstDueMs(domain) < this.clockMs(domain));
      if (!domain) return undefined;

      const earliest = this.#byDue[domain].items[0]!;
      this.replace(earliest, undefined);
      const { key, name, value, due, depth } = earliest;
      if (!due?.isTimer) continue;

      const bytes = Uint8Array.from(key, (char) => char.charCodeAt(0));
      return { timer: new Timer({ key: bytes, name, value, domain, atMs: due.atMs }), depth };
    }
  }
}
