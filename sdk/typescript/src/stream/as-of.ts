/**
 * As-of joins, which pair each *left* record with the *right* record of the same key that was
 * current at its event time. The state entries are the same as in the Rust SDK.
 *
 * A left record waits until the watermark has passed it, as the timer
 * `NAME/left/TIME/TOPIC/PARTITION/OFFSET`.
 *
 * A right record is stored as a *version*, which is current from its own event time until that of
 * the next version. Its entry is named after that end: `NAME/right/END`, or `NAME/right/last` for
 * the latest. So the first name that sorts after a time is the version of that time. A version
 * expires at its end, after the timers before that time have fired.
 */

import type { Bytes, Data } from "../bytes.js";
import { checkInteger } from "../check.js";
import { log } from "../services.js";
import type { Message } from "../message.js";
import { type Output, checkOutput } from "../output.js";
import { type Verdict, done } from "../verdict.js";
import { Codec, chooseCodec, decode, encode, store } from "./codec.js";
import { tuple } from "./composite.js";
import { ENCODED, type JoinOptions, checkJoin } from "./join.js";
import { Due, type Timer, keyed } from "./keyed.js";
import { Layout } from "./layout.js";
import { MapKey, Owner, foreignEntry } from "./name.js";
import { type Late, checkLate, nameAt, rejectLate } from "./window.js";

/** A stored right record, with the range of event time in which it is current. */
interface Version {
  readonly startMs: number;
  /** The event time of the next version, or undefined for the latest version. */
  readonly endMs: number | undefined;
  readonly offset: number;
  /** Whether the key never had an earlier version. Otherwise, a missing earlier one has expired. */
  readonly isFirst: boolean;
  readonly data: Data;
}

/** The codec of a stored version: its start, its offset, whether it is the first, and its value. */
const VERSION = tuple(Codec.json<number>(), Codec.json<number>(), Codec.json<boolean>(), ENCODED);

/**
 * Pairs each left record with the latest right record of its key that is not later in event time. It is
 * an inner join, unless it has the option `unmatched`.
 *
 * A left record waits in a timer until the watermark has passed it, so **pass the join's timers to
 * `resume`**. A right record is stored until the watermark has reached the next; the latest stays.
 *
 * A left record is late if it is behind the watermark, and a right one if the watermark has reached a
 * later one. With the policy `emit`, a left record is paired if its partner is still stored. A late
 * record without an output is the dead letter `late`.
 */
export class AsOfJoin<L, R> extends Owner {
  readonly #timers = `${this.name}/left/`;
  readonly #versions = `${this.name}/right/`;
  readonly #left: Codec<L>;
  readonly #right: Codec<R>;
  readonly #late: Late;
  readonly #layout: Layout;
  readonly #emit: JoinOptions<L, R>["emit"];
  readonly #unmatched: JoinOptions<L, R>["unmatched"];

  constructor(name: string, options: Omit<JoinOptions<L, R>, "beforeMs" | "afterMs">) {
    super(name);
    checkJoin(name, options, []);
    const { left = {}, right = {} } = options;
    this.#left = chooseCodec(left);
    this.#right = chooseCodec(right);
    this.#layout = new Layout(name, ["kind: as-of join"], { left, right });
    this.#late = checkLate(options.late);
    this.#emit = options.emit;
    this.#unmatched = options.unmatched;
  }

  /**
   * Stores a value for the current record on the left side. Returns done without outputs, or the verdict
   * of the late policy. Call it at most once for each record.
   */
  left({ key, topic, partition, offset }: Message, value: L): Verdict {
    this.#layout.declareWith("left", value);
    const atMs = keyed.eventTimeMs();
    if (atMs < keyed.watermarkMs()) {
      if (this.#late !== "emit") return this.#reject();
      return this.#pair(key ?? new Uint8Array(), value, atMs, true);
    }
    const prefix = `${nameAt(this.#timers, atMs)}/${topic}/${partition}/`;
    const name = nameAt(prefix, checkInteger("the record's offset", offset));
    store(this.#left, name, value, Due.timer("event", atMs));
    return done([]);
  }

  /**
   * Stores a value for the current record on the right side, and returns the same verdicts as
   * `left`. Among right records with equal event times, the one with the highest offset applies.
   */
  right(message: Message, value: R): Verdict {
    this.#layout.declareWith("right", value);
    const startMs = keyed.eventTimeMs();
    const offset = checkInteger("the record's offset", message.offset);
    const data = encode(this.#right, this.name, value);

    const old = this.#find(startMs);
    if (!old) {
      this.#store({ startMs, endMs: undefined, offset, isFirst: true, data });
    } else if (old.startMs < startMs) {
      // The new version splits the one that was current at its time.
      this.#store({ startMs, endMs: old.endMs, offset, isFirst: false, data });
      this.#store({ ...old, endMs: startMs });
    } else if (old.startMs === startMs) {
      if (old.offset <= offset) this.#store({ ...old, offset, data });
    } else if (old.startMs <= keyed.watermarkMs()) {
      // The new version precedes all stored ones, and the watermark has reached its end.
      return this.#reject();
    } else {
      this.#store({ startMs, endMs: old.startMs, offset, isFirst: true, data });
      this.#store({ ...old, isFirst: false });
    }

    const watermarkMs = keyed.watermarkMs();
    if (startMs < watermarkMs) {
      log.warn(
        `join ${this.name} has a late right record: the left records of its key ` +
          `from ${startMs} to ${watermarkMs} ms were paired without it`,
      );
    }
    return done([]);
  }

  /**
   * Pairs the left record of a timer, and returns done with its output. A timer that is redriven after
   * its partner has expired is late. Throws if this join did not set the timer.
   */
  resume({ key, name, value, atMs }: Timer): Verdict {
    this.#layout.declareForTimer();
    if (!name.startsWith(this.#timers)) throw foreignEntry(this.name, name);
    return this.#pair(key, decode(this.#left, name, value), atMs, false);
  }

  /** Pairs a left record with the version of its event time, and returns the verdict. */
  #pair(key: Bytes, left: L, leftTimeMs: number, isLate: boolean): Verdict {
    const version = this.#find(leftTimeMs);
    let output: Output | undefined;
    if (version && version.startMs <= leftTimeMs) {
      const right = decode(this.#right, this.#nameOf(version), version.data as Bytes);
      output = this.#emit({ key, left, right, leftTimeMs, rightTimeMs: version.startMs, isLate });
    } else if (version && !version.isFirst) {
      // The version of that time has expired.
      return this.#reject();
    }

    if (output === undefined) output = this.#unmatched?.({ key, left, leftTimeMs, isLate });
    if (output === undefined) return isLate ? this.#reject() : done([]);
    return done([checkOutput(output)]);
  }

  #reject(): Verdict {
    return rejectLate(this.#late === "emit" ? "dead-letter" : this.#late);
  }

  /**
   * Returns the earliest stored version that ends after `atMs`, if any. That version is current at
   * this time, unless it also starts later.
   */
  #find(atMs: number): Version | undefined {
    const entry = keyed.scan(this.#versions, { after: nameAt(this.#versions, atMs), max: 1 })[0];
    if (!entry) return undefined;
    const fields = decode(VERSION, entry.name, entry.value);
    const endMs = MapKey.integer.parse(entry.name.slice(this.#versions.length));
    return { startMs: fields[0], endMs, offset: fields[1], isFirst: fields[2], data: fields[3] };
  }

  #nameOf({ endMs }: Version): string {
    return endMs === undefined ? `${this.#versions}last` : nameAt(this.#versions, endMs);
  }

  #store(version: Version): void {
    const { startMs, endMs, offset, isFirst, data } = version;
    const expiry = endMs === undefined ? endMs : Due.expiry("event", endMs - 1);
    store(VERSION, this.#nameOf(version), [startMs, offset, isFirst, data], expiry);
  }
}
