/**
 * Interval joins, which pair the *left* and *right* records of a key that are close in event time.
 * The state entries are the same as in the Rust SDK.
 *
 * Each record is stored as the entry `NAME/SIDE/TIME/TOPIC/PARTITION/OFFSET`, and *scans* the
 * entries of the other side for its partners. If one call cannot finish the scan, the timer
 * `NAME/resume/SIDE/…` continues it in further *steps*. Meanwhile, the stored record has a
 * *cursor*: the last name that its scan has passed. **Of two records, the one whose scan passes the
 * other second emits their pair.** So each pair is emitted once, even if records arrive between the
 * steps of a scan.
 *
 * A late record without an output is *unpaired*. It sets the timer `NAME/unpaired/SIDE/…`, which
 * reports it as a dead letter, and has that name as its cursor, which sorts after the names of all
 * records. A later pair cancels the timer.
 *
 * In a left join, a left record without an output sets the timer `NAME/unmatched/TIME/…` instead,
 * late or not. That timer has its own copy of the value, for a redrive. Any pair of the record
 * cancels it.
 */

import { type Bytes, type Data, toBytes } from "../bytes.js";
import { checkFields, checkInteger, mismatch } from "../check.js";
import type { Message } from "../message.js";
import { type CheckedOutput, type Output, checkOutput, outputBytes } from "../output.js";
import { type Verdict, done } from "../verdict.js";
import {
  CODEC_FIELDS,
  Codec,
  type CodecOptions,
  chooseCodec,
  decode,
  encode,
  store,
} from "./codec.js";
import { tuple } from "./composite.js";
import { Cursor, Due, type Timer, keyed, nextStep } from "./keyed.js";
import { Layout, length } from "./layout.js";
import { MapKey, Owner, requireKey } from "./name.js";
import { type Late, checkLate, rejectLate } from "./window.js";

/** The most stored records of the other side that one step of a scan reads. */
const STEP_RECORDS_MAX = 1000;
/**
 * A step ends once it has read and produced this many bytes, to stay well within a call's limits.
 */
const STEP_BYTES_MAX = 1 << 20;

/** The format of a record's event time and position, with which its entry names end. */
const ID = MapKey.pair(MapKey.string);

/** Two records with the same key that a join has matched. */
export interface Pair<L, R> {
  readonly key: Bytes;
  readonly left: L;
  readonly right: R;
  /** The event time of the left record, in milliseconds since the Unix epoch. */
  readonly leftTimeMs: number;
  readonly rightTimeMs: number;
  /** Whether the record that caused the pair was late. */
  readonly isLate: boolean;
}

/** A left record that has no pair with an output. If it was late, a partner may have expired. */
export type Unmatched<L> = Omit<Pair<L, unknown>, "right" | "rightTimeMs">;

/** The options of an `IntervalJoin`. */
export interface JoinOptions<L, R> {
  /** How much earlier than a left record its partners may be. With `Infinity`, right records never expire. */
  beforeMs: number;
  /** How much later than a left record its partners may be. With `Infinity`, left records never expire. */
  afterMs: number;
  /** Returns the output for a pair, or undefined to skip it. */
  emit: (pair: Pair<L, R>) => Output | undefined;
  /**
   * Makes the join a left join. This function is called once for each left record that has no pair
   * with an output, when the watermark has passed the last time that the record can match.
   */
  unmatched?: ((record: Unmatched<L>) => Output | undefined) | undefined;
  /**
   * The policy for late records; the default is `dead-letter`. A record is late if it is behind the
   * watermark, unless the other side never expires.
   *
   * With `emit`, a late record is paired with the records that are still stored, and with later
   * ones. If that gives no output, it is reported as the dead letter `late`: at once, or by a timer
   * when no further partner can arrive. A left join emits such a left record as unmatched instead.
   */
  late?: Late | undefined;
  left?: CodecOptions<L> | undefined;
  right?: CodecOptions<R> | undefined;
}

/** The settings of a join's left or right side. */
interface Side {
  /** The start of the entry names of this side's records. */
  readonly records: string;
  /** The start of the names of the timers that continue the scans of this side's records. */
  readonly timers: string;
  /** The start of the names of the timers that report this side's late records without an output. */
  readonly unpaired: string;
  /** How much later than a record of this side its partners may be. */
  readonly reachMs: number;
  readonly codec: Codec<unknown>;
}

/** The codec for a value that is already encoded, which it leaves as it is. */
export const ENCODED: Codec<Data> = { encode: (data) => data, decode: (bytes) => bytes };
/**
 * The codec of a stored record: the cursor of its scan, and its value. After the scan, the cursor is
 * empty, or the name of the timer of an unpaired record.
 */
const RECORD = tuple<[cursor: string, data: Data]>(Codec.text, ENCODED);
/** The codec of the timer that emits a left record as unmatched. */
const UNMATCHED = tuple<[isLate: boolean, data: Data]>(Codec.json(), ENCODED);
/** The codec of the timer that continues a scan. The lateness is `false`, `true` or `unpaired`. */
const TIMER = tuple<[lateness: string, cursor: string, data: Data]>(
  Codec.text,
  Codec.text,
  ENCODED,
);

/** A record's scan of the other side, at the start of one step. */
interface Scan {
  readonly key: Bytes;
  readonly id: [timeMs: number, position: string];
  /** The name of the record's entry. */
  readonly name: string;
  /** The record's encoded value. Each pair decodes its own copy, since `emit` may change it. */
  readonly data: Data;
  readonly isLate: boolean;
  /** Whether the record is late, and the earlier steps of its scan had no output. */
  readonly isUnpaired: boolean;
  /** The last name that the scan has passed. */
  readonly cursor: string;
  /** The due time of the timer that continues the scan; undefined in the first step. */
  readonly resumedAtMs?: number;
}

function createSide(
  name: string,
  side: string,
  reachMs: number,
  options: CodecOptions<unknown> = {},
): Side {
  return {
    records: `${name}/${side}/`,
    timers: `${name}/resume/${side}/`,
    unpaired: `${name}/unpaired/${side}/`,
    reachMs,
    codec: chooseCodec(options),
  };
}

/** Checks the options that all joins have, and allows these further fields. */
export function checkJoin<L, R>(
  name: string,
  options: Omit<JoinOptions<L, R>, "beforeMs" | "afterMs">,
  fields: string[],
): void {
  const common = ["emit", "unmatched", "late", "left", "right"];
  checkFields(`the options of ${name}`, options, [...fields, ...common]);
  const { emit, unmatched, left = {}, right = {} } = options;
  if (typeof emit !== "function") throw mismatch("emit", "a function", emit);
  if (unmatched !== undefined && typeof unmatched !== "function")
    throw mismatch("unmatched", "a function", unmatched);
  checkFields(`the left side of ${name}`, left, CODEC_FIELDS);
  checkFields(`the right side of ${name}`, right, CODEC_FIELDS);
}

function checkReach(what: string, ms: number): number {
  return ms === Infinity ? ms : checkInteger(what, ms);
}

/**
 * A join of two sides by key: pairs each left record with the right records from `beforeMs`
 * earlier to `afterMs` later in event time, inclusive. Records are stored until the watermark has
 * passed the last time that they can match. It is an inner join, unless it has the option `unmatched`.
 *
 * One call pairs at most 1,000 records or about 1 MiB. The rest follows in timers, before the next
 * record, so **pass the join's timers to `resume`**.
 */
export class IntervalJoin<L, R> extends Owner {
  readonly #left: Side;
  readonly #right: Side;
  readonly #late: Late;
  readonly #layout: Layout;
  readonly #emit: JoinOptions<L, R>["emit"];
  readonly #unmatched: JoinOptions<L, R>["unmatched"];
  readonly #unmatchedPrefix = `${this.name}/unmatched/`;

  constructor(name: string, options: JoinOptions<L, R>) {
    super(name);
    checkJoin(name, options, ["beforeMs", "afterMs"]);
    if (options.unmatched) checkInteger("afterMs of a left join", options.afterMs);
    this.#left = createSide(name, "left", checkReach("afterMs", options.afterMs), options.left);
    this.#right = createSide(
      name,
      "right",
      checkReach("beforeMs", options.beforeMs),
      options.right,
    );
    const { beforeMs, afterMs, left = {}, right = {} } = options;
    const bounds = [length("bound before", beforeMs), length("bound after", afterMs)];
    this.#layout = new Layout(name, ["kind: interval join", ...bounds], { left, right });
    this.#late = checkLate(options.late);
    this.#emit = options.emit;
    this.#unmatched = options.unmatched;
  }

  /**
   * Stores a value for the current record on the left side. Returns done with the outputs of its pairs,
   * or the verdict of the late policy. Call it at most once for each record.
   */
  left(message: Message, value: L): Verdict {
    this.#layout.declareWith("left", value);
    return this.#begin(this.#left, message, value);
  }

  /**
   * Stores a value for the current record on the right side, and returns the same verdicts as
   * `left`. Call it at most once for each record.
   */
  right(message: Message, value: R): Verdict {
    this.#layout.declareWith("right", value);
    return this.#begin(this.#right, message, value);
  }

  /**
   * Handles one of this join's timers. Returns done with the outputs of a record's further pairs,
   * or with the output for an unmatched left record. For a late record that got no output, returns
   * the dead letter `late`.
   */
  resume(timer: Timer): Verdict {
    this.#layout.declareForTimer();
    if (timer.name.startsWith(`${this.name}/unpaired/`)) return rejectLate("dead-letter");
    if (timer.name.startsWith(this.#unmatchedPrefix)) return this.#emitUnmatched(timer);
    const own = timer.name.startsWith(this.#left.timers) ? this.#left : this.#right;
    const id = requireKey(ID, own.timers, timer.name);
    const [lateness, cursor, data] = decode(TIMER, timer.name, timer.value);
    return this.#step(own, {
      key: timer.key,
      id,
      name: own.records + ID.format(id),
      data,
      isLate: lateness !== "false",
      isUnpaired: lateness === "unpaired",
      cursor,
      resumedAtMs: timer.atMs,
    });
  }

  #emitUnmatched({ key, name, value }: Timer): Verdict {
    const [leftTimeMs] = requireKey(ID, this.#unmatchedPrefix, name);
    const [isLate, data] = decode(UNMATCHED, name, value);
    const left = decode(this.#left.codec, name, data as Bytes) as L;
    const output = this.#unmatched?.({ key, left, leftTimeMs, isLate });
    return done(output === undefined ? [] : [checkOutput(output)]);
  }

  /**
   * Cancels the timer that would emit the left record with the entry name `left` as unmatched.
   * Returns the bytes that this adds to the call's changes, or 0 if there is no such timer.
   */
  #cancelUnmatched(key: Bytes, left: string): number {
    const name = this.#unmatchedPrefix + left.slice(this.#left.records.length);
    if (!keyed.get(name)) return 0;
    keyed.delete(name);
    return key.length + name.length;
  }

  #opposite(side: Side): Side {
    return side === this.#left ? this.#right : this.#left;
  }

  /** Runs the first step of the scan of the current record, which is on the `own` side. */
  #begin(own: Side, message: Message, value: unknown): Verdict {
    const other = this.#opposite(own);
    const timeMs = keyed.eventTimeMs();
    const isLate = other.reachMs !== Infinity && timeMs < keyed.watermarkMs();
    if (isLate && this.#late !== "emit") return rejectLate(this.#late);

    const id: Scan["id"] = [timeMs, `${message.topic}/${message.partition}/${message.offset}`];
    const name = own.records + ID.format(id);
    const data = encode(own.codec, name, value);
    const isOuter = this.#unmatched !== undefined && own === this.#left;
    const verdict = this.#step(own, {
      // Without a key, the broker fails the attempt at the first access to an entry.
      key: message.key ?? new Uint8Array(),
      id,
      name,
      data,
      isLate,
      isUnpaired: isLate && !isOuter,
      // A time alone sorts before all names with that time.
      cursor: other.records + MapKey.integer.format(Math.max(timeMs - other.reachMs, 0)),
    });

    if (isOuter && verdict.kind === "done" && verdict.outputs.length === 0) {
      const due = Due.timer("event", timeMs + own.reachMs);
      store(UNMATCHED, this.#unmatchedPrefix + ID.format(id), [isLate, data], due);
    }
    return verdict;
  }

  /**
   * Runs one step of a scan: pairs a record of the `own` side with as many records of the other
   * side as one call may. Stores the record, and sets a timer if the scan is unfinished.
   */
  #step(own: Side, scan: Scan): Verdict {
    const other = this.#opposite(own);
    const { name } = scan;
    const lastMs = scan.id[0] + own.reachMs;
    const expiry = Number.isSafeInteger(lastMs) ? Due.expiry("event", lastMs) : undefined;

    const outputs: CheckedOutput[] = [];
    let { cursor } = scan;
    let count = 0;
    let bytes = 0;
    const entries = new Cursor(other.records, cursor);
    for (let entry; (entry = entries.next());) {
      const [otherMs] = requireKey(ID, other.records, entry.name);
      if (otherMs > lastMs) break;

      // The step is full, so a timer continues the scan.
      if (count++ === STEP_RECORDS_MAX || bytes >= STEP_BYTES_MAX) {
        store(RECORD, name, [cursor, scan.data], expiry);
        const lateness = scan.isUnpaired && outputs.length === 0 ? "unpaired" : String(scan.isLate);
        const timer = own.timers + ID.format(scan.id);
        store(TIMER, timer, [lateness, cursor, scan.data], nextStep(scan.resumedAtMs));
        return done(outputs);
      }

      // If the partner's own scan has yet to pass this record, that scan will emit the pair.
      const [partnerCursor, data] = decode(RECORD, entry.name, entry.value);
      const partner = decode(other.codec, entry.name, data as Bytes);
      const isSecond = partnerCursor === "" || partnerCursor >= name;
      const output = isSecond ? this.#pair(own, scan, partner, otherMs) : undefined;
      if (output) {
        outputs.push(output);
        bytes += outputBytes(output);
        if (partnerCursor.startsWith(other.unpaired)) keyed.delete(partnerCursor);
        if (this.#unmatched) {
          bytes += this.#cancelUnmatched(scan.key, own === this.#left ? name : entry.name);
        }
      }
      bytes += entry.value.length;
      cursor = entry.name;
    }

    cursor = "";
    if (scan.isUnpaired && outputs.length === 0) {
      // A dead letter discards the call's changes, also those of `emit`.
      if (bytes === 0 && lastMs < keyed.watermarkMs()) return rejectLate("dead-letter");
      cursor = own.unpaired + ID.format(scan.id);
      keyed.set(cursor, "", Due.timer("event", expiry ? lastMs : scan.id[0]));
    }
    store(RECORD, name, [cursor, scan.data], expiry);
    return done(outputs);
  }

  #pair(
    own: Side,
    { key, id, name, data, isLate }: Scan,
    partner: unknown,
    partnerMs: number,
  ): CheckedOutput | undefined {
    const value = decode(own.codec, name, toBytes("an encoded value", data));
    const output = this.#emit(
      own === this.#left
        ? {
            key,
            left: value as L,
            right: partner as R,
            leftTimeMs: id[0],
            rightTimeMs: partnerMs,
            isLate,
          }
        : {
            key,
            left: partner as L,
            right: value as R,
            leftTimeMs: partnerMs,
            rightTimeMs: id[0],
            isLate,
          },
    );
    return output === undefined ? output : checkOutput(output);
  }
}
