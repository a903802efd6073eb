/**
 * The names of a stream module's state entries.
 *
 * A name begins with its *owner*, which is the name that the module has given to a state, window or
 * join. After a slash follows a *key*, whose text sorts like its value.
 */

import { checkInteger, checkString, mismatch } from "../check.js";
import type { Timer } from "./keyed.js";

/** The conversion of a `MapState`'s keys to a part of an entry's name, and back. */
export interface MapKey<K> {
  /** Returns a key's text. The texts of two keys must sort like the keys. */
  format(key: K): string;
  /** Parses a key. Returns undefined if the text is not one. */
  parse(text: string): K | undefined;
}

const string: MapKey<string> = {
  format: (key) => checkString("a key of a map without the option `key`", key),
  parse: (text) => text,
};

/** The leading zeros that pad a number to 20 digits, by its own number of digits. */
const PADDING = Array.from({ length: 20 }, (_, digits) => "0".repeat(20 - digits));
const DIGITS = /^\d+$/;

const integer: MapKey<number> = {
  format(key) {
    const digits = `${checkInteger("a key", key)}`;
    return PADDING[digits.length] + digits;
  },
  parse: (text) => (DIGITS.test(text) && Number.isSafeInteger(+text) ? +text : undefined),
};

/** The word for each provided type of keys in a layout. */
export const KEY_WORDS = new WeakMap<object, string>().set(string, "text").set(integer, "number");

/** The provided types of keys. */
export const MapKey = {
  string,
  /** Keys that are non-negative integers. They are padded to 20 digits. */
  integer,

  /** Returns the type of keys that are pairs of an integer and another key, separated by `/`. */
  pair<K>(second: MapKey<K>): MapKey<[number, K]> {
    const pair: MapKey<[number, K]> = {
      format: (key) => `${integer.format(key[0])}/${second.format(key[1])}`,
      parse(text) {
        const slash = text.indexOf("/");
        if (slash < 0) return undefined;
        const first = integer.parse(text.slice(0, slash));
        const rest = second.parse(text.slice(slash + 1));
        return first === undefined || rest === undefined ? undefined : [first, rest];
      },
    };
    KEY_WORDS.set(pair, "pair");
    return pair;
  },
};

/**
 * The base class of states, windows and joins, which own the entries that begin with their name.
 */
export abstract class Owner {
  /**
   * The name of this state, window or join, which must be unique within the module. The names of
   * its entries begin with it.
   */
  readonly name: string;

  constructor(name: string) {
    if (checkString("a name", name).includes("/"))
      throw mismatch("a name", "free of slashes", name);
    this.name = name;
  }

  /** Returns whether this state, window or join set the timer. */
  owns(timer: Timer): boolean {
    return timer.owner === this.name;
  }
}

/**
 * Parses the key that follows `prefix` in an entry's name. Returns undefined if the name has
 * another prefix, or its key is invalid.
 */
function findKey<K>(type: MapKey<K>, prefix: string, name: string): K | undefined {
  return name.startsWith(prefix) ? type.parse(name.slice(prefix.length)) : undefined;
}

/**
 * Parses the key that follows `prefix` in an entry's name. Throws if the entry is not of that form.
 */
export function requireKey<K>(type: MapKey<K>, prefix: string, name: string): K {
  const key = findKey(type, prefix, name);
  if (key === undefined) throw foreignEntry(prefix.split("/", 1)[0]!, name);
  return key;
}

export function foreignEntry(owner: string, name: string): Error {
  return new Error(`entry ${name} does not belong to "${owner}"`);
}
