/**
 * Tumbling, hopping and session windows, which keep an aggregate of their records for each record
 * key. The state entries are the same as in the Rust SDK.
 *
 * An open window is stored as a timer at its last millisecond, whose value is its aggregate.
 *
 * | kind     | name        | value                                |
 * | -------- | ----------- | ------------------------------------ |
 * | tumbling | `NAME/END`  | the aggregate                        |
 * | hopping  | `NAME/END`  | a list of panes                      |
 * | session  | `NAME/SLOT` | the start, the end and the aggregate |
 *
 * A *pane* is the aggregate of the records that have the same last hopping window, together with
 * the end of that window. A session's *slot* is its end, rounded down to a multiple of the gap.
 *
 * A late record that is emitted is such a timer under `NAME/late/END`, which is due at once.
 *
 * A small session is named `NAME/last` instead if no open one is later, so a record within it needs
 * no scan. The latest session may also be under its slot, where a scan finds it.
 */

import { concat, hasMoreBytes } from "../bytes.js";
import { checkChoice, checkFields, checkInteger, mismatch } from "../check.js";
import { Verdict, done } from "../verdict.js";
import {
  CODEC_FIELDS,
  Codec,
  type CodecOptions,
  WAYS_OUT,
  chooseCodec,
  decode,
  encode,
  load,
  store,
} from "./codec.js";
import { itemStart, list, tuple } from "./composite.js";
import {
  Cursor,
  Due,
  type TimeDomain,
  type Timer,
  checkDomain,
  clockMs,
  keyed,
  timeMs,
} from "./keyed.js";
import { Layout, clock, length } from "./layout.js";
import { MapKey, Owner, foreignEntry, requireKey } from "./name.js";

/**
 * The policy for a record that arrives after the watermark has closed its window, or has expired
 * records that it could have joined: a dead letter or a drop with the reason `late`, or separate
 * results that have `isLate` set.
 */
export type Late = "dead-letter" | "drop" | "emit";

export function checkLate(late: Late = "dead-letter"): Late {
  return checkChoice("late", late, ["dead-letter", "drop", "emit"]);
}

/** Returns the verdict with which a policy other than `emit` rejects a late record. */
export function rejectLate(late: "dead-letter" | "drop"): Verdict {
  return late === "drop" ? Verdict.drop("late") : Verdict.deadLetter("late");
}

/** A window that has closed. Times are milliseconds since the Unix epoch. */
export interface Window<T> {
  /** The start of the window (inclusive). */
  readonly startMs: number;
  /** The end of the window (exclusive). */
  readonly endMs: number;
  /** The aggregate of the window's records, or the values of a `Collecting` window. */
  readonly value: T;
  /** Whether this is a separate result of a late record. */
  readonly isLate: boolean;
}

/** The options of all kinds of windows. */
export interface WindowOptions<T> extends CodecOptions<T> {
  /** Combines two aggregates. For hopping and session windows, it must be associative and commutative. */
  reduce: (earlier: T, later: T) => T;
  /**
   * The policy for records that arrive after their window has closed. The default is `dead-letter`.
   */
  late?: Late | undefined;
  /**
   * The time by which records are assigned to windows. The default is `event`. In processing time,
   * no record is late.
   */
  domain?: TimeDomain | undefined;
}

const TIME = Codec.json<number>();

/**
 * The settings and the storage logic that all windows with an aggregate share. `T` is the
 * aggregate, and `Stored` the value of a window's entry.
 */
abstract class Windows<T, Stored> extends Owner {
  protected readonly domain: TimeDomain;
  protected readonly late: Late;
  protected readonly reduce: (earlier: T, later: T) => T;
  protected readonly codec: Codec<Stored>;
  protected abstract readonly layout: Layout;
  protected readonly openPrefix = `${this.name}/`;
  protected readonly latePrefix = `${this.name}/late/`;

  constructor(
    name: string,
    options: WindowOptions<T>,
    lengths: string[],
    wrap: (codec: Codec<T>) => Codec<Stored>,
  ) {
    super(name);
    checkFields(`the options of ${name}`, options, [
      ...lengths,
      "reduce",
      "late",
      "domain",
      ...CODEC_FIELDS,
    ]);
    if (typeof options.reduce !== "function")
      throw mismatch("reduce", "a function", options.reduce);
    this.domain = checkDomain(options.domain ?? "event");
    this.late = checkLate(options.late);
    this.reduce = options.reduce;
    this.codec = wrap(chooseCodec(options));
  }

  /** Creates the layout of these windows, given the lines that say how they divide time. */
  protected createLayout(options: CodecOptions<T>, ...shape: string[]): Layout {
    return new Layout(this.name, [...shape, clock(this.domain)], { value: options });
  }

  protected merge(earlier: T | undefined, value: T): T {
    return earlier === undefined ? value : this.reduce(earlier, value);
  }

  /** Stores a value as the timer of the window that ends at `endMs`, and returns done. */
  protected store(name: string, value: Stored, endMs: number): Verdict {
    store(this.codec, name, value, Due.timer(this.domain, endMs - 1));
    return done([]);
  }

  /**
   * Decodes the window that a timer closes, which starts `sizeMs` before its end. Throws if these
   * windows did not set the timer.
   */
  protected fired(timer: Timer, sizeMs: number): Window<Stored> {
    this.layout.declareForTimer();
    const isLate = timer.name.startsWith(this.latePrefix);
    requireKey(MapKey.integer, isLate ? this.latePrefix : this.openPrefix, timer.name);
    const endMs = timer.atMs + 1;
    const value = decode(this.codec, timer.name, timer.value);
    return { startMs: Math.max(endMs - sizeMs, 0), endMs, value, isLate };
  }
}

export function tooLarge(atMs: number): RangeError {
  return new RangeError(`time ${atMs} is too large for a window`);
}

/**
 * Returns an entry name that ends with a padded number, so that the names sort like the numbers.
 */
export function nameAt(prefix: string, ms: number): string {
  return prefix + MapKey.integer.format(ms);
}

/**
 * Returns the end of the last window that contains `atMs`, if a window of `sizeMs` begins at each
 * multiple of `slideMs`.
 */
export function lastEndMs(atMs: number, sizeMs: number, slideMs: number): number {
  const endMs = atMs - (atMs % slideMs) + sizeMs;
  if (!Number.isSafeInteger(endMs)) throw tooLarge(atMs);
  return endMs;
}

/**
 * Throws unless a timer closes one of the windows of `sizeMs` that begin at each multiple of
 * `slideMs`. This reveals another length of a version that has not declared its layouts.
 */
function checkEnd(timer: Timer, sizeMs: number, slideMs: number): void {
  if ((timer.atMs + 1 - sizeMs) % slideMs === 0) return;
  throw new Error(`window ${timer.name} does not have the declared length; ${WAYS_OUT}`);
}

/** A division of time into windows that do not overlap. */
export interface Grid {
  /** Returns the end of the window that contains a time. */
  endMs(atMs: number): number;
  /** Returns the start of the window that ends at `endMs`. */
  startMs(endMs: number): number;
}

/** Windows that do not overlap, so that exactly one contains each time. */
export abstract class DisjointWindows<T> extends Windows<T, T> {
  protected abstract readonly grid: Grid;

  /**
   * Adds a value to the window of the current record. Returns done without outputs, or the verdict of
   * the late policy if the window has closed.
   */
  add(value: T): Verdict {
    this.layout.declareWith("value", value);
    return this.aggregate((earlier) => this.merge(earlier, value));
  }

  /**
   * Replaces the aggregate of the current record's window with the result of `change`, which gets
   * undefined in a new window. Returns the same verdicts as `add`.
   */
  aggregate(change: (aggregate: T | undefined) => T): Verdict {
    this.layout.declare();
    const endMs = this.grid.endMs(timeMs(this.domain));
    let name = nameAt(this.openPrefix, endMs);
    let aggregate = load(this.codec, name);
    if (aggregate === undefined && endMs <= clockMs(this.domain)) {
      if (this.late !== "emit") return rejectLate(this.late);
      name = nameAt(this.latePrefix, endMs);
      aggregate = load(this.codec, name);
    }
    const value = change(aggregate);
    this.layout.declareWith("value", value);
    return this.store(name, value, endMs);
  }

  /** Returns the window that a timer closes. Throws if these windows did not set it. */
  close(timer: Timer): Window<T> {
    return this.fired(timer, timer.atMs + 1 - this.grid.startMs(timer.atMs + 1));
  }
}

class FixedGrid implements Grid {
  readonly sizeMs: number;

  constructor(sizeMs: number) {
    this.sizeMs = checkInteger("sizeMs", sizeMs, 1);
  }

  endMs(atMs: number): number {
    const endMs = atMs - (atMs % this.sizeMs) + this.sizeMs;
    if (!Number.isSafeInteger(endMs)) throw tooLarge(atMs);
    return endMs;
  }

  startMs(endMs: number): number {
    return endMs - this.sizeMs;
  }
}

/** Windows of a fixed size that don't overlap, aligned to the Unix epoch. */
export class Tumbling<T> extends DisjointWindows<T> {
  protected readonly grid: Grid;
  protected readonly layout: Layout;
  readonly #sizeMs: number;

  constructor(name: string, options: WindowOptions<T> & { sizeMs: number }) {
    super(name, options, ["sizeMs"], (codec) => codec);
    this.grid = new FixedGrid(options.sizeMs);
    this.#sizeMs = options.sizeMs;
    this.layout = this.createLayout(
      options,
      "kind: tumbling windows",
      length("size", this.#sizeMs),
    );
  }

  /** Returns the window that a timer closes. Throws if these windows did not set it. */
  override close(timer: Timer): Window<T> {
    const window = this.fired(timer, this.#sizeMs);
    checkEnd(timer, this.#sizeMs, this.#sizeMs);
    return window;
  }
}

/**
 * The panes of a hopping window, in ascending order. Each is the end of the last window that
 * contains its records, and their aggregate.
 */
type Panes<T> = [lastMs: number, value: T][];

/**
 * Windows of a fixed size that overlap: one begins at each multiple of the slide since the Unix epoch.
 *
 * A record costs one read and one write. It is added to a *pane* of its first open window, and each
 * window passes its panes on to the next when it closes. So while a window's timer is a dead letter,
 * the following windows lack its records; a redrive adds them.
 */
export class Hopping<T> extends Windows<T, Panes<T>> {
  protected readonly layout: Layout;
  readonly #sizeMs: number;
  readonly #slideMs: number;

  constructor(name: string, options: WindowOptions<T> & { sizeMs: number; slideMs: number }) {
    super(name, options, ["sizeMs", "slideMs"], (codec) => list(tuple(TIME, codec)));
    this.#sizeMs = checkInteger("sizeMs", options.sizeMs, 1);
    this.#slideMs = checkInteger("slideMs", options.slideMs, 1);
    if (this.#slideMs > this.#sizeMs)
      throw mismatch("slideMs", `at most the size, ${this.#sizeMs}`, this.#slideMs);
    const lengths = [length("size", this.#sizeMs), length("slide", this.#slideMs)];
    this.layout = this.createLayout(options, "kind: hopping windows", ...lengths);
  }

  /**
   * Adds a value to those windows of the current record that are open. Returns done without outputs,
   * or the verdict of the late policy if all have closed. With `emit`, each closed window gets a
   * separate result.
   */
  add(value: T): Verdict {
    this.layout.declareWith("value", value);
    const atMs = timeMs(this.domain);
    const lastMs = lastEndMs(atMs, this.#sizeMs, this.#slideMs);
    let endMs = this.#firstEndAfter(atMs, lastMs);
    const nowMs = clockMs(this.domain);
    if (endMs <= nowMs && keyed.get(nameAt(this.openPrefix, endMs)) === undefined) {
      // The record's first window has closed, and perhaps others too.
      if (this.late === "emit") {
        for (; endMs <= Math.min(lastMs, nowMs); endMs += this.#slideMs) {
          this.#addPanes(this.latePrefix, endMs, [[endMs, value]]);
        }
      }
      if (lastMs <= nowMs) return this.late === "emit" ? done([]) : rejectLate(this.late);
      endMs = this.#firstEndAfter(nowMs, lastMs);
    }
    return this.#addPanes(this.openPrefix, endMs, [[lastMs, value]]);
  }

  /**
   * Returns the window that a timer closes, and passes its panes on to the next window.
   *
   * Call this once for each timer and return done, even without outputs. Any other verdict discards
   * that change, so the following windows would lack this window's records. Throws if these windows
   * did not set the timer.
   */
  close(timer: Timer): Window<T> {
    const { startMs, endMs, value: panes, isLate } = this.fired(timer, this.#sizeMs);
    checkEnd(timer, this.#sizeMs, this.#slideMs);
    if (panes.length === 0) throw foreignEntry(this.name, timer.name);

    let closed = 0;
    while (closed < panes.length && panes[closed]![0] <= endMs) closed++;
    if (closed < panes.length)
      this.#addPanes(this.openPrefix, endMs + this.#slideMs, panes.slice(closed));

    let value = panes[0]![1];
    for (let index = 1; index < panes.length; index++) value = this.reduce(value, panes[index]![1]);
    return { startMs, endMs, value, isLate };
  }

  /**
   * Returns the end of the earliest window that ends after `ms`, given the end `lastMs` of any
   * later one.
   */
  #firstEndAfter(ms: number, lastMs: number): number {
    return lastMs - Math.floor((lastMs - ms - 1) / this.#slideMs) * this.#slideMs;
  }

  /** Merges sorted panes into the entry of the window that ends at `endMs`, and returns done. */
  #addPanes(prefix: string, endMs: number, added: Panes<T>): Verdict {
    const name = nameAt(prefix, endMs);
    const stored = keyed.get(name) ?? new Uint8Array();

    // Most records belong to the last pane. The panes before those that change stay encoded.
    const panes: Panes<T> = [];
    let keptBytes = stored.length;
    while (keptBytes > 0 && (panes.length === 0 || panes[0]![0] > added[0]![0])) {
      const start = itemStart(stored, keptBytes);
      panes.unshift(decode(this.codec, name, stored.slice(start, keptBytes))[0]!);
      keptBytes = start;
    }

    for (let index = 0, at = 0; index < added.length; index++) {
      const pane = added[index]!;
      while (at < panes.length && panes[at]![0] < pane[0]) at++;
      const earlier = panes[at];
      if (earlier?.[0] === pane[0]) earlier[1] = this.merge(earlier[1], pane[1]);
      else panes.splice(at, 0, pane);
    }

    const changed = encode(this.codec, name, panes);
    const value = keptBytes > 0 ? concat([stored.slice(0, keptBytes), changed]) : changed;
    keyed.set(name, value, Due.timer(this.domain, endMs - 1));
    return done([]);
  }
}

/**
 * The size of the largest session that is stored under `NAME/last`. A larger one stays under its
 * slot, because moving it there later would count toward the limit on the changes of a call.
 */
const LAST_BYTES_MAX = 4096;

type Session<T> = [startMs: number, endMs: number, value: T];

/**
 * Windows of activity: records that are less than a gap apart are in the same session, which lasts from
 * its first record until the gap after its last. An out-of-order record extends a session, or merges
 * two. A session that has closed is not reopened.
 */
export class Sessions<T> extends Windows<T, Session<T>> {
  protected readonly layout: Layout;
  readonly #gapMs: number;
  /** The entry name of the latest session. It sorts after all slots, and before late results. */
  readonly #last = `${this.name}/last`;

  constructor(name: string, options: WindowOptions<T> & { gapMs: number }) {
    super(name, options, ["gapMs"], (codec) => tuple(TIME, TIME, codec));
    this.#gapMs = checkInteger("gapMs", options.gapMs, 1);
    this.layout = this.createLayout(options, "kind: sessions", length("gap", this.#gapMs));
  }

  /**
   * Adds a value to the session of the current record. Returns done without outputs, or the verdict of
   * the late policy if that session would have closed.
   */
  add(value: T): Verdict {
    this.layout.declareWith("value", value);
    const atMs = timeMs(this.domain);
    const ownEndMs = lastEndMs(atMs, this.#gapMs, 1);

    // Most records extend the latest session, which needs no scan.
    const last = this.#last;
    const latest = load(this.codec, last);
    if (latest !== undefined && latest[0] <= atMs && atMs < latest[1]) {
      const total = this.merge(latest[2], value);
      return this.#replace(last, last, [latest[0], Math.max(latest[1], ownEndMs), total]);
    }

    // Merges the record's own session with the open ones that overlap it, which are at most two.
    let isLatest = true;
    let startMs = atMs;
    let endMs = ownEndMs;
    let earlier: T | undefined;
    let oldName: string | undefined;
    const slot = this.#slot(atMs);
    const after = slot > 0 ? nameAt(this.openPrefix, slot - 1) : undefined;
    const entries = new Cursor(this.openPrefix, after);
    for (let entry; (entry = entries.next());) {
      if (entry.name > last) break;
      const session = decode(this.codec, entry.name, entry.value);
      const otherStartMs = session[0];
      const otherEndMs = session[1];
      if (otherStartMs >= ownEndMs) {
        isLatest = false;
        break;
      }
      if (otherEndMs <= atMs) {
        // The record begins a later session, so the one that was the latest moves to its slot.
        if (entry.name === last) this.#replace(last, this.#slotName(otherEndMs), session);
        continue;
      }
      startMs = Math.min(startMs, otherStartMs);
      endMs = Math.max(endMs, otherEndMs);
      earlier = this.merge(earlier, session[2]);
      if (oldName !== undefined) keyed.delete(oldName);
      oldName = entry.name;
    }

    // The record is late if it joins no open session, and its own would already have closed.
    if (oldName === undefined && endMs <= clockMs(this.domain)) {
      if (this.late !== "emit") return rejectLate(this.late);
      const name = nameAt(this.latePrefix, endMs);
      earlier = load(this.codec, name)?.[2];
      return this.store(name, [startMs, endMs, this.merge(earlier, value)], endMs);
    }

    const name = isLatest ? last : this.#slotName(endMs);
    return this.#replace(oldName, name, [startMs, endMs, this.merge(earlier, value)]);
  }

  /** Returns the session that a timer closes. Throws if these sessions did not set it. */
  close(timer: Timer): Window<T> {
    this.layout.declareForTimer();
    const { value: session, isLate } =
      timer.name === this.#last
        ? { value: decode(this.codec, timer.name, timer.value), isLate: false }
        : this.fired(timer, this.#gapMs);
    return { startMs: session[0], endMs: session[1], value: session[2], isLate };
  }

  /**
   * Stores an open session under `name`, or under its slot if it is large, and returns done.
   * Deletes its previous entry, `oldName`, if that has another name.
   */
  #replace(oldName: string | undefined, name: string, session: Session<T>): Verdict {
    const value = encode(this.codec, name, session);
    if (hasMoreBytes(value, LAST_BYTES_MAX)) name = this.#slotName(session[1]);
    if (oldName !== undefined && oldName !== name) keyed.delete(oldName);
    keyed.set(name, value, Due.timer(this.domain, session[1] - 1));
    return done([]);
  }

  #slotName(endMs: number): string {
    return nameAt(this.openPrefix, this.#slot(endMs));
  }

  /**
   * Returns the slot of the session that ends at `endMs`, which names its entry. The ends of two
   * sessions are at least a gap apart. So rounding them keeps the names unique and sorted, and most
   * records do not rename their session.
   */
  #slot(endMs: number): number {
    return endMs - (endMs % this.#gapMs);
  }
}
