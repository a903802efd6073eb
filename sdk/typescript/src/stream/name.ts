/** The names of entries: that of their owner, a slash, and a key that sorts like its value. */

import { checkInteger, checkString, mismatch } from "../check.js";
import type { Timer } from "./keyed.js";

/** Writes the keys of a `MapState` as a part of an entry's name. */
export interface MapKey<K> {
  /** The texts of two keys must sort like the keys. */
  format(key: K): string;
  /** Returns undefined if the text is not a key. */
  parse(text: string): K | undefined;
}

const string: MapKey<string> = {
  format: (key) => checkString("a key of a map without the option `key`", key),
  parse: (text) => text,
};

/** The zeros before each number of digits. */
const PADDING = Array.from({ length: 20 }, (_, digits) => "0".repeat(20 - digits));
const DIGITS = /^\d+$/;

const integer: MapKey<number> = {
  format(key) {
    const digits = `${checkInteger("a key", key)}`;
    return PADDING[digits.length] + digits;
  },
  parse: (text) => (DIGITS.test(text) ? Number(text) : undefined),
};

/** The provided types of keys. */
export const MapKey = {
  string,
  /** A non-negative integer, padded to 20 digits. */
  integer,

  /** An integer and another key, separated by `/`. */
  pair<K>(second: MapKey<K>): MapKey<[number, K]> {
    return {
      format: (key) => `${integer.format(key[0])}/${second.format(key[1])}`,
      parse(text) {
        const slash = text.indexOf("/");
        if (slash < 0) return undefined;
        const first = integer.parse(text.slice(0, slash));
        const rest = second.parse(text.slice(slash + 1));
        return first === undefined || rest === undefined ? undefined : [first, rest];
      },
    };
  },
};

/** A state, window or join. */
export abstract class Owner {
  /** The names of its entries begin with this, so it must be unique within the module. */
  readonly name: string;

  constructor(name: string) {
    if (checkString("a name", name).includes("/"))
      throw mismatch("a name", "free of slashes", name);
    this.name = name;
  }

  /** Returns whether this set the timer. */
  owns(timer: Timer): boolean {
    return timer.owner === this.name;
  }
}

/** The key in the name of an entry; undefined if the name has another prefix. */
function findKey<K>(type: MapKey<K>, prefix: string, name: string): K | undefined {
  return name.startsWith(prefix) ? type.parse(name.slice(prefix.length)) : undefined;
}

export function requireKey<K>(type: MapKey<K>, prefix: string, name: string): K {
  const key = findKey(type, prefix, name);
  if (key === undefined) throw foreignEntry(prefix.split("/", 1)[0]!, name);
  return key;
}

export function foreignEntry(owner: string, name: string): Error {
  return new Error(`entry ${name} does not belong to "${owner}"`);
}
