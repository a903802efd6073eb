/**
 * Collecting windows, which keep each of their values, an *element*, as a state entry of its own.
 * The entries are the same as in the Rust SDK:
 *
 * - `NAME/values/TIME/NUMBER` is an element: its delay, and the value.
 * - `NAME/END` is the timer of a window, with its start. A session has the timer of `Sessions`
 *   instead.
 * - `NAME/open/END` is a *hold*, which keeps the elements of a hopping window until its timer is
 *   done.
 * - `NAME/late/END/NUMBER` is the timer of a late result: the start, and the value.
 * - `NAME/sweep/END/TIME/NUMBER` is a timer that deletes the rest of a selection.
 *
 * **Elements are deleted only when the timers of all their windows are done**, so a redriven timer
 * still finds them. Meanwhile, other windows may get elements in the same range of time. An
 * element's *arrival*, which is its time plus its delay, tells them apart. The arrival is before
 * the end of each window that the element belongs to, and not before the end of any window that it
 * was too late for.
 */

import type { Bytes } from "../bytes.js";
import { checkFields, checkInteger, mismatch } from "../check.js";
import { type Verdict, done, verdictChecker } from "../verdict.js";
import { CALENDAR_FIELDS, type CalendarOptions, Periods } from "./calendar.js";
import { CODEC_FIELDS, Codec, chooseCodec, decode, store } from "./codec.js";
import { tuple } from "./composite.js";
import {
  Cursor,
  Due,
  type Entry,
  type TimeDomain,
  type Timer,
  checkDomain,
  clockMs,
  keyed,
  timeMs,
} from "./keyed.js";
import { Layout, clock, length } from "./layout.js";
import { MapKey, Owner, requireKey } from "./name.js";
import {
  type Late,
  Sessions,
  type Window,
  type WindowOptions,
  checkLate,
  lastEndMs,
  nameAt,
  rejectLate,
} from "./window.js";

/** The most hopping windows that may contain the same time. One call may have to open them all. */
const OVERLAP_MAX = 2000;
/**
 * A call stops deleting elements after this many bytes, which leaves most of the broker's limit on
 * its changes to the module.
 */
const STEP_BYTES_MAX = 256 << 10;
/** The bytes that the broker counts for a state change, besides its record key, name and value. */
const OVERHEAD_BYTES = 128;
const TIME_DIGITS = 20;
const DIGIT_ZERO = 0x30;

/** A range of arrivals: the earliest and the latest, both inclusive. */
type Arrivals = [firstMs: number, lastMs: number];

const TIME = Codec.json<number>();
const ARRIVALS = tuple<Arrivals>(TIME, TIME);
const SWEEP = tuple(TIME, ARRIVALS);
const DELAYED = tuple(TIME, Codec.bytes);
const checkResult = verdictChecker("the result of emit");

/** A set of stored elements, such as those of one window. */
interface Selection {
  /**
   * Only elements whose entry names sort after this name are selected. A time alone sorts before all
   * names with that time.
   */
  readonly after: string;
  /** Only elements with an earlier time are selected. */
  readonly endMs: number;
  /** Only elements whose arrival is in this range are selected. */
  readonly arrivals: Arrivals;
}

/**
 * The way in which collecting windows divide time. Fixed windows are tumbling if their slide equals
 * their size.
 */
type Shape =
  | { kind: "fixed"; sizeMs: number; slideMs: number }
  | { kind: "sessions"; gapMs: number; timers: Sessions<Arrivals> }
  | { kind: "calendar"; periods: Periods };

function describe(shape: Shape): string[] {
  if (shape.kind === "sessions") return ["kind: collecting sessions", length("gap", shape.gapMs)];
  if (shape.kind === "calendar")
    return ["kind: collecting calendar windows", ...shape.periods.describe()];
  return ["kind: collecting windows", length("size", shape.sizeMs), length("slide", shape.slideMs)];
}

/** The sessions that keep the timers of collecting windows, which declare the layout of both. */
class SessionTimers extends Sessions<Arrivals> {
  protected override readonly layout = new Layout(this.name, []);
}

/** The options of all kinds of collecting windows. */
export type CollectingOptions<T> = Omit<WindowOptions<T>, "reduce">;

/**
 * Windows that keep all their values, for results such as a median. Each value is stored once, as an
 * entry of its own, so the cost of adding one does not depend on the window's size.
 *
 * One call reads a window, within its deadline. If it fails, the values stay until a retry or a redrive
 * is done, and other windows are not affected.
 */
export class Collecting<T> extends Owner {
  readonly #timers = `${this.name}/`;
  // These sort after the names that `Sessions` scans.
  readonly #values = `${this.name}/values/`;
  readonly #holds = `${this.name}/open/`;
  readonly #lateResults = `${this.name}/late/`;
  readonly #sweeps = `${this.name}/sweep/`;
  readonly #shape: Shape;
  readonly #domain: TimeDomain;
  readonly #late: Late;
  readonly #codec: Codec<T>;
  readonly #layout: Layout;
  /**
   * The codec of a value with a number before it: the delay of an element, or the start of a late
   * result's window.
   */
  readonly #timed: Codec<[number, T]>;

  private constructor(name: string, options: CollectingOptions<T>, shape: Shape) {
    super(name);
    this.#shape = shape;
    this.#domain = checkDomain(options.domain ?? "event");
    this.#late = checkLate(options.late);
    this.#codec = chooseCodec(options);
    this.#timed = tuple(TIME, this.#codec);
    this.#layout = new Layout(name, [...describe(shape), clock(this.#domain)], { value: options });
  }

  /** Declares windows of a fixed size that do not overlap, like those of `Tumbling`. */
  static tumbling<T>(
    name: string,
    options: CollectingOptions<T> & { sizeMs: number },
  ): Collecting<T> {
    checkOptions(name, options, ["sizeMs"]);
    return Collecting.hopping(name, { ...options, slideMs: options.sizeMs });
  }

  /** Declares overlapping windows, like those of `Hopping`. The size must be 1 to 2,000 slides. */
  static hopping<T>(
    name: string,
    options: CollectingOptions<T> & { sizeMs: number; slideMs: number },
  ): Collecting<T> {
    checkOptions(name, options, ["sizeMs", "slideMs"]);
    const sizeMs = checkInteger("sizeMs", options.sizeMs, 1);
    const slideMs = checkInteger("slideMs", options.slideMs, 1);
    if (sizeMs < slideMs || sizeMs > slideMs * OVERLAP_MAX)
      throw mismatch("sizeMs", `1 to ${OVERLAP_MAX} slides of ${slideMs}`, sizeMs);
    return new Collecting(name, options, { kind: "fixed", sizeMs, slideMs });
  }

  /** Declares session windows, like those of `Sessions`. Merging two sessions moves no values. */
  static sessions<T>(
    name: string,
    options: CollectingOptions<T> & { gapMs: number },
  ): Collecting<T> {
    checkOptions(name, options, ["gapMs"]);
    const { gapMs, domain } = options;
    const timers = new SessionTimers(name, {
      gapMs,
      domain,
      codec: ARRIVALS,
      reduce: mergeArrivals,
    });
    return new Collecting(name, options, { kind: "sessions", gapMs, timers });
  }

  /** Declares windows that follow the calendar of a time zone, like those of `Calendar`. */
  static calendar<T>(name: string, options: CollectingOptions<T> & CalendarOptions): Collecting<T> {
    checkOptions(name, options, CALENDAR_FIELDS);
    return new Collecting(name, options, { kind: "calendar", periods: new Periods(options) });
  }

  /**
   * Adds a value to those windows of the current record that are open. Returns done without outputs,
   * or the verdict of the late policy if all have closed. With `emit`, each closed window gets a
   * separate result with only this value.
   */
  add(value: T): Verdict {
    this.#layout.declareWith("value", value);
    const atMs = timeMs(this.#domain);
    const arrivalMs = this.#open(atMs, value);
    if (arrivalMs === undefined) return this.#late === "emit" ? done([]) : rejectLate(this.#late);
    store(this.#timed, freeName(this.#values, atMs), [arrivalMs - atMs, value], undefined);
    return done([]);
  }

  /**
   * Calls `emit` with the window that a timer closes, and returns its verdict, which the handler
   * must return. The values are ordered by time and then arrival, and read page by page until
   * `emit` returns.
   *
   * If that verdict is done, the values are deleted. For a large window, the deletion continues in
   * further timers. For those, this method returns done without calling `emit`.
   *
   * Throws if these windows did not set the timer, or if `emit` returns a drop, which would keep
   * the values forever.
   */
  close(timer: Timer, emit: (window: Window<Iterable<T>>) => Verdict): Verdict {
    this.#layout.declareForTimer();
    const { name } = timer;
    const endMs = timer.atMs + 1;
    if (name.startsWith(this.#sweeps)) {
      const [, cursor] = requireKey(MapKey.pair(MapKey.string), this.#sweeps, name);
      const [toMs, arrivals] = decode(SWEEP, name, timer.value);
      this.#delete({ after: this.#values + cursor, endMs: toMs, arrivals }, timer);
      return done([]);
    }
    if (name.startsWith(this.#lateResults)) {
      const [startMs, value] = decode(this.#timed, name, timer.value);
      return checkResult(emit({ startMs, endMs, value: [value], isLate: true }));
    }

    const { startMs, value: arrivals } = this.#fired(timer);
    const selection = { after: nameAt(this.#values, startMs), endMs, arrivals };
    const access = { isOpen: true };
    const value = { [Symbol.iterator]: () => this.#read(selection, access) };
    const verdict = checkResult(emit({ startMs, endMs, value, isLate: false }));
    access.isOpen = false;

    if (verdict.kind === "drop")
      throw new Error("a drop would keep the window's values; return done instead");
    if (verdict.kind === "done") this.#delete(this.#release(selection), timer);
    return verdict;
  }

  /**
   * Sets the timers of the current record's windows. Returns the arrival of its element, or
   * undefined if all those windows have closed.
   */
  #open(atMs: number, value: T): number | undefined {
    const shape = this.#shape;
    if (shape.kind === "fixed") {
      const { sizeMs, slideMs } = shape;
      return this.#openUpTo(lastEndMs(atMs, sizeMs, slideMs), sizeMs, slideMs, atMs, value);
    }
    if (shape.kind === "calendar") {
      const endMs = shape.periods.endMs(atMs);
      const sizeMs = endMs - shape.periods.startMs(endMs);
      return this.#openUpTo(endMs, sizeMs, sizeMs, atMs, value);
    }
    const arrivalMs = Math.max(atMs, clockMs(this.#domain));
    if (shape.timers.add([arrivalMs, arrivalMs]).kind === "done") return arrivalMs;
    this.#addLate(atMs, atMs + shape.gapMs, value);
    return undefined;
  }

  /** Implements `#open` for windows of a size and a slide, the last of which ends at `lastMs`. */
  #openUpTo(lastMs: number, sizeMs: number, slideMs: number, atMs: number, value: T) {
    const nowMs = clockMs(this.#domain);
    let arrivalMs = atMs;
    let endMs = lastMs - Math.floor((lastMs - atMs - 1) / slideMs) * slideMs;
    while (endMs <= nowMs && !keyed.get(nameAt(this.#timers, endMs))) {
      this.#addLate(Math.max(endMs - sizeMs, 0), endMs, value);
      if (endMs === lastMs) return undefined;
      arrivalMs = endMs;
      endMs += slideMs;
    }

    // An earlier element that is in both the first open window and the last has opened them all.
    if (endMs < lastMs) {
      const after = nameAt(this.#values, lastMs - sizeMs);
      const next = keyed.scan(this.#values, { after, max: 1 })[0];
      if (next && next.name < nameAt(this.#values, endMs)) return arrivalMs;
    }

    for (; endMs <= lastMs; endMs += slideMs) {
      const name = nameAt(this.#timers, endMs);
      if (keyed.get(name)) continue;
      store(TIME, name, Math.max(endMs - sizeMs, 0), Due.timer(this.#domain, endMs - 1));
      if (slideMs < sizeMs) keyed.set(nameAt(this.#holds, endMs), "");
    }
    return arrivalMs;
  }

  /**
   * Sets a timer that emits one value as a late result of a closed window, if the policy is `emit`.
   */
  #addLate(startMs: number, endMs: number, value: T): void {
    if (this.#late !== "emit") return;
    const due = Due.timer(this.#domain, endMs - 1);
    store(this.#timed, freeName(this.#lateResults, endMs), [startMs, value], due);
  }

  /** Returns the start of the window that a timer closes, and the arrivals of its elements. */
  #fired(timer: Timer): Pick<Window<Arrivals>, "startMs" | "value"> {
    if (this.#shape.kind === "sessions") return this.#shape.timers.close(timer);
    requireKey(MapKey.integer, this.#timers, timer.name);
    return { startMs: decode(TIME, timer.name, timer.value), value: [0, timer.atMs] };
  }

  /**
   * Yields the values of a selection. Throws once `access` is closed, since they are deleted then.
   */
  *#read({ after, endMs, arrivals }: Selection, access: { isOpen: boolean }): Iterator<T> {
    const entries = access.isOpen ? new Cursor(this.#values, after) : undefined;
    const end = nameAt(this.#values, endMs);
    for (let entry; access.isOpen && (entry = entries?.next()) && entry.name < end;) {
      const bytes = this.#select(entry, arrivals);
      if (bytes) yield decode(this.#codec, entry.name, bytes);
    }
    if (!access.isOpen)
      throw new Error("the values of a window can only be read until emit returns");
  }

  /**
   * Returns the encoded value in an element's entry, or undefined if its arrival is outside of
   * `arrivals`.
   */
  #select({ name, value }: Entry, arrivals: Arrivals): Bytes | undefined {
    // Most elements have no delay, so their entry begins with "0|" and needs no decoding.
    const fields = value[0] === DIGIT_ZERO ? undefined : decode(DELAYED, name, value);
    const at = this.#values.length;
    const arrivalMs = +name.slice(at, at + TIME_DIGITS) + (fields ? fields[0] : 0);
    if (arrivalMs < arrivals[0] || arrivalMs > arrivals[1]) return undefined;
    return fields ? (fields[1] as Bytes) : value.slice("0|".length);
  }

  /**
   * Deletes the hold of a hopping window, and returns those of its elements that no other window
   * needs. For any other window, returns all its elements.
   */
  #release(window: Selection): Selection {
    if (this.#shape.kind !== "fixed" || this.#shape.slideMs === this.#shape.sizeMs) return window;
    const { sizeMs, slideMs } = this.#shape;
    const { endMs } = window;
    keyed.delete(nameAt(this.#holds, endMs));
    const nowMs = Math.max(clockMs(this.#domain), endMs);
    // The ends of the nearest windows that are held, or that can still be opened.
    let previousMs = Math.max(endMs - sizeMs, 0);
    let nextMs = nowMs - ((nowMs - endMs) % slideMs) + slideMs;
    const holds = new Cursor(this.#holds, nameAt(this.#holds, previousMs));
    for (let hold; (hold = holds.next());) {
      const heldMs = requireKey(MapKey.integer, this.#holds, hold.name);
      if (heldMs > endMs) {
        nextMs = Math.min(nextMs, heldMs);
        break;
      }
      previousMs = heldMs;
    }
    const toMs = Math.min(Math.max(nextMs - sizeMs, 0), endMs);
    return { after: nameAt(this.#values, previousMs), endMs: toMs, arrivals: [0, endMs + sizeMs] };
  }

  /** Deletes as many of the selected elements as one call may, and sets a timer for the rest. */
  #delete({ after, endMs, arrivals }: Selection, timer: Timer): void {
    const entries = new Cursor(this.#values, after);
    const end = nameAt(this.#values, endMs);
    let bytes = 0;
    for (let entry; (entry = entries.next()) && entry.name < end; after = entry.name) {
      if (bytes >= STEP_BYTES_MAX) {
        const name = `${nameAt(this.#sweeps, timer.atMs + 1)}/${after.slice(this.#values.length)}`;
        return store(SWEEP, name, [endMs, arrivals], Due.timer(timer.domain, timer.atMs));
      }
      if (this.#select(entry, arrivals)) keyed.delete(entry.name);
      bytes += timer.key.length + entry.name.length + entry.value.length + OVERHEAD_BYTES;
    }
  }
}

function checkOptions(name: string, options: unknown, fields: string[]): void {
  checkFields(`the options of ${name}`, options, [...fields, "late", "domain", ...CODEC_FIELDS]);
}

function mergeArrivals(a: Arrivals, b: Arrivals): Arrivals {
  return [Math.min(a[0], b[0]), Math.max(a[1], b[1])];
}

/**
 * Returns the entry name in `section` with the first unused number for a time.
 *
 * The used numbers start at 1 and have no gaps, so a binary search finds it. A search, unlike a
 * counter, needs no write, and makes names independent of the order of records with different
 * times.
 */
function freeName(section: string, atMs: number): string {
  const prefix = `${nameAt(section, atMs)}/`;
  let used = 0;
  let free = 1;
  while (keyed.get(nameAt(prefix, free))) {
    used = free;
    free *= 2;
  }
  while (free - used > 1) {
    const middle = Math.floor((used + free) / 2);
    if (keyed.get(nameAt(prefix, middle))) used = middle;
    else free = middle;
  }
  return nameAt(prefix, free);
}
