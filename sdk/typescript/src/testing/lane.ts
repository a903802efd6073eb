/** The entries, tables and watermark of a stream module's only lane. */

import { type Bytes, compareText, toLatin1 } from "../bytes.js";
import { type Due, type TimeDomain, Timer } from "../stream/keyed.js";
import { Sorted } from "./sorted.js";

export interface EntryId {
  /** The record key, from `keyId`. */
  readonly key: string;
  readonly name: string;
}

export interface Stored extends EntryId {
  readonly value: Bytes;
  readonly due: Due | undefined;
  /** The number of timers in a row that have led to this one, each set to a time that had passed. */
  readonly depth: number;
}

/** A string with one character per byte, which sorts like the bytes. */
export function keyId(key: Uint8Array): string {
  return toLatin1(key);
}

function compareIds(a: EntryId, b: EntryId): number {
  return compareText(a.key, b.key) || compareText(a.name, b.name);
}

function compareDue(a: Stored, b: Stored): number {
  return a.due!.atMs - b.due!.atMs || compareIds(a, b);
}

export class Lane {
  readonly tables = new Map<string, Map<string, Bytes>>();
  /** Undefined without event time. */
  watermarkMs: number | undefined;
  readonly #entries = new Sorted<EntryId, Stored>(compareIds);
  readonly #byDue = { processing: new Sorted(compareDue), event: new Sorted(compareDue) };
  readonly #clock: { nowMs(): number };

  constructor(clock: { nowMs(): number }) {
    this.#clock = clock;
  }

  clockMs(domain: TimeDomain): number {
    return (domain === "event" ? this.watermarkMs : undefined) ?? this.#clock.nowMs();
  }

  /** Does nothing without event time. */
  raiseWatermark(toMs: number): void {
    if (this.watermarkMs !== undefined) this.watermarkMs = Math.max(this.watermarkMs, toMs);
  }

  get(id: EntryId): Stored | undefined {
    return this.#entries.get(id);
  }

  /** Sets or removes an entry, and returns the old one. */
  replace(id: EntryId, stored: Stored | undefined): Stored | undefined {
    const old = this.#entries.remove(id);
    if (old?.due) this.#byDue[old.due.domain].remove(old);
    if (stored) this.#entries.insert(stored);
    if (stored?.due) this.#byDue[stored.due.domain].insert(stored);
    return old;
  }

  /** Iterates over the entries of a record key, from a name on. */
  *from(first: EntryId): Generator<Stored, void> {
    const { items } = this.#entries;
    for (let index = this.#entries.lowerBound(first); items[index]?.key === first.key; index++) {
      yield items[index]!;
    }
  }

  /** The earliest due time of a domain; infinite if there is none. */
  firstDueMs(domain: TimeDomain): number {
    return this.#byDue[domain].items[0]?.due?.atMs ?? Infinity;
  }

  /** Removes due entries up to the next timer, and returns that. Processing time comes first. */
  takeTimer(): { timer: Timer; depth: number } | undefined {
    for (;;) {
      const domains = ["processing", "event"] as const;
      const domain = domains.find((domain) => this.firstDueMs(domain) < this.clockMs(domain));
      if (!domain) return undefined;
      const { key, name, value, due, depth } = this.replace(
        this.#byDue[domain].items[0]!,
        undefined,
      )!;
      if (!due?.isTimer) continue;
      const bytes = Uint8Array.from(key, (char) => char.charCodeAt(0));
      return { timer: new Timer({ key: bytes, name, value, domain, atMs: due.atMs }), depth };
    }
  }
}
