/**
 * A list for each record key, in the state of a stream module. The entries are the same as in the
 * Rust SDK.
 *
 * Each element is the entry `NAME/NUMBER`, numbered from 1. The entry `NAME` is the list's *head*,
 * which has the range of the numbers in use. *Removing* elements only moves the start of that
 * range. Their entries are *deleted* afterward, as many as one call may, and the rest by the timer
 * `NAME/sweep`.
 */

import { checkFields, checkInteger } from "../check.js";
import { type Verdict, done } from "../verdict.js";
import { CODEC_FIELDS, Codec, chooseCodec, decode, load, store } from "./codec.js";
import { tuple } from "./composite.js";
import { Cursor, Due, type Entry, type Timer, keyed, nextStep } from "./keyed.js";
import { Layout } from "./layout.js";
import { MapKey, Owner, foreignEntry, requireKey } from "./name.js";
import { type StateOptions, type Ttl, checkTtl, expiry } from "./typed.js";
import { nameAt } from "./window.js";

/**
 * The most entries that one call deletes. With the longest record key, that is about half of the
 * broker's limit on the changes of a call.
 */
const STEP_ENTRIES_MAX = 256;
/** A call stops deleting once it has read this many bytes of values. */
const STEP_BYTES_MAX = 4 << 20;

/** The numbers of a list's last elements that were deleted, removed and added, or 0 for none. */
interface Head {
  deleted: number;
  removed: number;
  last: number;
  /** The time at which the last element and the head expire, or 0 if they never do. */
  expiryMs: number;
}

const NUMBER = Codec.json<number>();
const HEAD = tuple(NUMBER, NUMBER, NUMBER, NUMBER);

/**
 * A list for each record key. Each element is an entry, so the cost of adding one does not depend on the
 * list's length. With `ttl`, each expires as in `ValueState`, but not before those that precede it.
 *
 * Removed elements leave the list at once, but one call deletes at most 256 entries or 4 MiB. The rest
 * follows in timers, so **pass the list's timers to `resume`**.
 */
export class ListState<T> extends Owner implements Iterable<T> {
  readonly #prefix = `${this.name}/`;
  readonly #timer = `${this.name}/sweep`;
  readonly #codec: Codec<T>;
  readonly #layout: Layout;
  readonly #ttl: Ttl;

  constructor(name: string, options: StateOptions<T> = {}) {
    super(name);
    checkFields(`the options of ${name}`, options, [...CODEC_FIELDS, "ttl"]);
    this.#codec = chooseCodec(options);
    this.#layout = new Layout(name, ["kind: list"], { value: options });
    this.#ttl = checkTtl(options.ttl);
  }

  /** Appends an element. */
  push(value: T): void {
    this.#layout.declareWith("value", value);
    const head = this.#head();
    // A list that has a permanent element stays permanent.
    const ttl = head.last === 0 || head.expiryMs > 0 ? this.#ttl : undefined;
    head.expiryMs = ttl ? Math.max(expiry(ttl).atMs, head.expiryMs, 1) : 0;
    head.last++;
    store(this.#codec, nameAt(this.#prefix, head.last), value, this.#expiry(head));
    this.#setHead(head);
  }

  /** The number of elements, found without reading them all. */
  get length(): number {
    const { removed, last } = this.#head();
    const first = this.#entries(removed, last).next().value;
    return first ? last + 1 - requireKey(MapKey.integer, this.#prefix, first.name) : 0;
  }

  /** Iterates over the elements, oldest first. It reads pages as it goes. */
  *[Symbol.iterator](): Iterator<T> {
    const { removed, last } = this.#head();
    for (const { name, value } of this.#entries(removed, last))
      yield decode(this.#codec, name, value);
  }

  /** Removes all but the newest `count` elements. */
  keepLast(count: number): void {
    const head = this.#head();
    const removed = head.last - checkInteger("count", count);
    if (removed > head.removed) this.#deleteRemoved({ ...head, removed }, undefined);
  }

  /** Removes all elements. */
  clear(): void {
    this.keepLast(0);
  }

  /**
   * Continues to delete the entries of removed elements. Throws if this list did not set the timer.
   */
  resume(timer: Timer): Verdict {
    if (timer.name !== this.#timer) throw foreignEntry(this.name, timer.name);
    this.#deleteRemoved(this.#head(), timer.atMs);
    return done([]);
  }

  /**
   * Deletes as many entries of removed elements as one call may, sets a timer for the rest, and
   * stores the head. `timerMs` is the due time of the current such timer, if this call is one.
   */
  #deleteRemoved(head: Head, timerMs: number | undefined): void {
    let count = 0;
    let bytes = 0;
    for (const { name, value } of this.#entries(head.deleted, head.removed)) {
      if (count++ === STEP_ENTRIES_MAX || bytes >= STEP_BYTES_MAX) {
        keyed.set(this.#timer, "", nextStep(timerMs));
        head.deleted = requireKey(MapKey.integer, this.#prefix, name) - 1;
        return this.#setHead(head);
      }
      bytes += value.length;
      keyed.delete(name);
    }
    if (head.removed === head.last) keyed.delete(this.name);
    else this.#setHead({ ...head, deleted: head.removed });
  }

  /** Yields the entries of the elements numbered from `after + 1` to `last`. */
  *#entries(after: number, last: number): Generator<Entry, undefined> {
    const entries = new Cursor(this.#prefix, nameAt(this.#prefix, after));
    const end = nameAt(this.#prefix, last);
    for (let entry; (entry = entries.next()) && entry.name <= end;) yield entry;
  }

  #expiry({ expiryMs }: Head): Due | undefined {
    return this.#ttl && expiryMs > 0 ? Due.expiry(this.#ttl.domain, expiryMs) : undefined;
  }

  #head(): Head {
    // Each method begins with the head, so none reads an element without this.
    this.#layout.declare();
    const fields = load(HEAD, this.name) ?? [0, 0, 0, 0];
    return { deleted: fields[0], removed: fields[1], last: fields[2], expiryMs: fields[3] };
  }

  #setHead(head: Head): void {
    store(
      HEAD,
      this.name,
      [head.deleted, head.removed, head.last, head.expiryMs],
      this.#expiry(head),
    );
  }
}
