/**
 * Typed state for each record key of a stream module: a single value, or a sorted map.
 *
 * Each value is stored as one *entry*, which may have a *due time* at which it expires or fires as
 * a timer.
 */

import { compareText } from "../bytes.js";
import { checkFields, checkInteger, checkString } from "../check.js";
import {
  CODEC_FIELDS,
  type Codec,
  type CodecOptions,
  chooseCodec,
  decode,
  load,
  store,
} from "./codec.js";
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
import { Layout } from "./layout.js";
import { KEY_WORDS, MapKey, Owner, foreignEntry, requireKey } from "./name.js";

/** The options of a `ValueState`, `MapState` or `ListState`. */
export interface StateOptions<T> extends CodecOptions<T> {
  /**
   * The time to live: a value expires this long after it was last written. In event time, that
   * counts from the time of the record that wrote it, or from the watermark if that is later.
   */
  ttl?: { domain: TimeDomain; ms: number } | undefined;
}

export type Ttl = StateOptions<unknown>["ttl"];

export function checkTtl(ttl: Ttl): Ttl {
  if (ttl === undefined) return ttl;
  checkFields("ttl", ttl, ["domain", "ms"]);
  return { domain: checkDomain(ttl.domain), ms: checkInteger("ttl.ms", ttl.ms) };
}

/** Returns the expiry of an entry that is written now with this time to live. */
export function expiry(ttl: NonNullable<Ttl>): Due {
  // An out-of-order record must not write an entry that has already expired.
  const fromMs = Math.max(timeMs(ttl.domain), clockMs(ttl.domain));
  return Due.expiry(ttl.domain, Math.min(fromMs + ttl.ms, Number.MAX_SAFE_INTEGER));
}

/** One value for each record key. */
export class ValueState<T> extends Owner {
  readonly #codec: Codec<T>;
  readonly #layout: Layout;
  readonly #ttl: Ttl;

  constructor(name: string, options: StateOptions<T> = {}) {
    super(name);
    checkFields(`the options of ${name}`, options, [...CODEC_FIELDS, "ttl"]);
    this.#codec = chooseCodec(options);
    this.#layout = new Layout(name, ["kind: value"], { value: options });
    this.#ttl = checkTtl(options.ttl);
  }

  /** Returns a copy of the value. To store a change, call `set`. */
  get(): T | undefined {
    this.#layout.declare();
    return load(this.#codec, this.name);
  }

  /**
   * Sets the value of the current record key. `due` is a timer or expiry that replaces the time to
   * live.
   */
  set(value: T, due?: Due): void {
    this.#layout.declareWith("value", value);
    store(this.#codec, this.name, value, due ?? (this.#ttl && expiry(this.#ttl)));
  }

  /** Sets the value to the result of `change`, and returns that. */
  update(change: (value: T | undefined) => T): T {
    const value = change(this.get());
    this.set(value);
    return value;
  }

  /** Removes the value, which cancels its timer. */
  delete(): void {
    keyed.delete(this.name);
  }

  /** Returns the value that was stored with a timer. Throws if this state did not set the timer. */
  fired(timer: Timer): T {
    this.#layout.declareForTimer();
    if (timer.name !== this.name) throw foreignEntry(this.name, timer.name);
    return decode(this.#codec, timer.name, timer.value);
  }
}

/** Bounds on the keys of a map: at most one of `gt` and `gte`, and one of `lt` and `lte`. */
export interface KeyRange<K> {
  gt?: K;
  gte?: K;
  lt?: K;
  lte?: K;
}

/**
 * A sorted map for each record key. Each value is an entry with its own due time, so the cost of an
 * access does not depend on the map's size. Keys are strings unless the options have a `key`.
 */
export class MapState<K, V> extends Owner implements Iterable<[K, V]> {
  readonly #prefix = `${this.name}/`;
  readonly #key: MapKey<K>;
  readonly #codec: Codec<V>;
  readonly #layout: Layout;
  readonly #ttl: Ttl;

  constructor(name: string, options: StateOptions<V> & { key?: MapKey<K> | undefined } = {}) {
    super(name);
    checkFields(`the options of ${name}`, options, [...CODEC_FIELDS, "ttl", "key"]);
    this.#key = options.key ?? (MapKey.string as MapKey<unknown> as MapKey<K>);
    this.#codec = chooseCodec(options);
    const keyWord = KEY_WORDS.get(this.#key);
    const lines = keyWord ? ["kind: map", `type of key: ${keyWord}`] : ["kind: map"];
    this.#layout = new Layout(name, lines, { value: options });
    this.#ttl = checkTtl(options.ttl);
  }

  /** Returns a copy of the value of a key. To store a change, call `set`. */
  get(key: K): V | undefined {
    this.#layout.declare();
    return load(this.#codec, this.#nameOf(key));
  }

  /** Returns whether a key has a value. */
  has(key: K): boolean {
    this.#layout.declare();
    return keyed.get(this.#nameOf(key)) !== undefined;
  }

  /** Sets the value of a map key. `due` is a timer or expiry that replaces the time to live. */
  set(key: K, value: V, due?: Due): void {
    this.#layout.declareWith("value", value);
    store(this.#codec, this.#nameOf(key), value, due ?? (this.#ttl && expiry(this.#ttl)));
  }

  /** Sets a key unless it has a value, and returns whether it did. */
  setIfAbsent(key: K, value: V): boolean {
    if (this.has(key)) return false;
    this.set(key, value);
    return true;
  }

  /** Sets a key to the result of `change`, and returns that. */
  update(key: K, change: (value: V | undefined) => V): V {
    const value = change(this.get(key));
    this.set(key, value);
    return value;
  }

  /** Removes a key, which cancels its timer. */
  delete(key: K): void {
    keyed.delete(this.#nameOf(key));
  }

  /** Iterates over a range of keys and their values, in ascending order. It reads pages as it goes. */
  *entries(range: KeyRange<K> = {}): Generator<[K, V], void> {
    checkFields("a range", range, ["gt", "gte", "lt", "lte"]);
    this.#layout.declare();
    const gt = this.#bound(range.gt);
    const gte = this.#bound(range.gte);
    const lt = this.#bound(range.lt);
    const lte = this.#bound(range.lte);
    if ((gt && gte) || (lt && lte)) {
      throw new TypeError("a range has at most one bound on each side");
    }
    const isPastEnd = (name: string) =>
      (lt && compareText(name, lt) >= 0) || (lte && compareText(name, lte) > 0);

    // A scan begins after a name, so an inclusive bound needs a read of its own.
    const value = gte && keyed.get(gte);
    if (gte && value) {
      if (isPastEnd(gte)) return;
      yield this.#decode({ name: gte, value });
    }

    const cursor = new Cursor(this.#prefix, gt ?? gte);
    for (let entry = cursor.next(); entry; entry = cursor.next()) {
      if ((lt || lte) && isPastEnd(entry.name)) return;
      yield this.#decode(entry);
    }
  }

  [Symbol.iterator](): Iterator<[K, V]> {
    return this.entries();
  }

  /**
   * Returns the map key and the value that were stored with a timer. Throws if this map did not set
   * the timer.
   */
  fired(timer: Timer): [K, V] {
    this.#layout.declareForTimer();
    return this.#decode(timer);
  }

  #bound(key: K | undefined): string | undefined {
    return key === undefined ? undefined : this.#nameOf(key);
  }

  #nameOf(key: K): string {
    return checkString("a name", this.#prefix + this.#key.format(key));
  }

  #decode({ name, value }: Entry): [K, V] {
    return [requireKey(this.#key, this.#prefix, name), decode(this.#codec, name, value)];
  }
}
