/** Converts typed values to the bytes of a stream module's state entries, and back. */

import { type Bytes, type Data, checkData, toBytes, toText } from "../bytes.js";
import { checkString, isWellFormed, mismatch } from "../check.js";
import { currentHost, streamHost } from "../host.js";
import {
  type Schema,
  checkRestored,
  parse,
  parseStored,
  stringify,
  stringifyStored,
  validate,
} from "../json.js";
import { type Due, ENTRIES, checkDue } from "./keyed.js";

/** An encoding with which values of a type are stored in entries, or read from a table. */
export interface Codec<T> {
  encode(value: T): Data;
  /** Decodes a value. Throws if the bytes are not the encoding of one. */
  decode(bytes: Bytes): T;
}

/**
 * How values are stored. The default is JSON, except that a string is stored without quotes unless
 * it would then read as JSON. A value that JSON would change, such as a date, is rejected unless the
 * schema restores it.
 */
export interface CodecOptions<T> {
  /**
   * A validator for each value that is read. Before a value is stored, it also checks that the
   * value can be read back.
   */
  schema?: Schema<T> | undefined;
  /** An encoding that replaces the default one. */
  codec?: Codec<T> | undefined;
}

/** The advice for an entry that does not fit its declaration. */
export const WAYS_OUT =
  "if an earlier version has stored it with another type or length, restore that declaration, " +
  "give this one a new name, or rebuild the state with " +
  "`logmill replay MODULE --from earliest --apply`";

const JSON_CODEC: Codec<unknown> = {
  encode: (value) => stringify(value),
  decode: decoder(parse),
};
/** The counterpart of `JSON_CODEC` for entries, which may have a `number` beyond 2^53. */
const STORED_JSON: Codec<unknown> = { ...JSON_CODEC, decode: decoder(parseStored) };

/**
 * Returns a `decode` function that passes the text to `parseText`, with a shortcut for plain
 * numbers, such as counts, sums and times.
 */
function decoder(parseText: (text: string) => unknown): Codec<unknown>["decode"] {
  return (bytes) => {
    const text = toText("the value", bytes);
    const number = +text;
    // The conversion accepts more than JSON does, such as `0x1`, and rounds large integers.
    return number < 1e15 && number > -1e15 && `${number}` === text ? number : parseText(text);
  };
}

/** The provided codecs. */
export const Codec = {
  /** Stores a string as its UTF-8. */
  text: {
    encode: (value) => checkString("the value", value),
    decode: (bytes) => toText("the value", bytes),
  } satisfies Codec<string> as Codec<string>,

  /** Stores bytes as they are. */
  bytes: {
    encode(value) {
      if (!(value instanceof Uint8Array)) throw mismatch("the value", "a Uint8Array", value);
      return value;
    },
    decode: (bytes) => bytes,
  } satisfies Codec<Uint8Array> as Codec<Uint8Array>,

  /** Stores an integer of any size in decimal. */
  bigint: {
    encode(value) {
      if (typeof value !== "bigint") throw mismatch("the value", "a bigint", value);
      return value.toString();
    },
    decode(bytes) {
      const text = toText("the value", bytes);
      if (!/^-?\d+$/.test(text)) throw mismatch("the value", "an integer", text);
      return BigInt(text);
    },
  } satisfies Codec<bigint> as Codec<bigint>,

  /**
   * Returns a codec that stores any value as JSON. Unlike with the default, a string has quotes.
   */
  json<T>(): Codec<T> {
    return JSON_CODEC as Codec<T>;
  },
};

/**
 * Matches the start of every JSON text. Most other strings do not match, and so need no attempt to
 * parse them.
 */
const JSON_START = /^\s*(?:[-\d"[{]|true|false|null)/;

/** Parses a text as JSON, or returns it unchanged if it is not JSON. */
function parseOrKeep(text: string): unknown {
  try {
    // An object needs no regular expression.
    return text[0] === "{" || JSON_START.test(text) ? parseStored(text) : text;
  } catch {
    return text;
  }
}

const DEFAULT: Codec<unknown> = {
  encode: (value) =>
    typeof value === "string" && isWellFormed(value) && parseOrKeep(value) === value
      ? value
      : stringify(value),
  decode: decoder(parseOrKeep),
};

export const CODEC_FIELDS = ["schema", "codec"];

/**
 * Returns the codec that a user's options select. It rejects values that could not be read back,
 * and applies the schema, if any.
 */
export function chooseCodec<T>(options: CodecOptions<T>): Codec<T> {
  const { schema, codec: chosen = DEFAULT } = options;
  const codec = (chosen === JSON_CODEC ? STORED_JSON : chosen) as Codec<T>;
  const isJson = codec === DEFAULT || codec === STORED_JSON;
  if (schema === undefined) {
    if (!isJson) return codec;
    return {
      encode(value) {
        if (typeof value === "number" && value - value === 0) return `${value}`;
        const isChecked = typeof value === "object" || typeof value === "bigint";
        return isChecked ? stringifyStored(value, schema) : codec.encode(value);
      },
      decode: codec.decode,
    };
  }
  return {
    encode(value) {
      // A value that cannot be read back would fail each later record of its key.
      const isChecked = typeof value === "object" || typeof value === "bigint";
      if (isJson && isChecked) return stringifyStored(value, schema);
      const bytes = toBytes("an encoded value", codec.encode(value));
      const read = validate(codec.decode(bytes), schema);
      if (isJson) checkRestored(value, read);
      return bytes;
    },
    decode: (bytes) => validate(codec.decode(bytes), schema),
  };
}

/**
 * Decodes a stored value. An error names its origin: the `place`, such as `entry` or `table`, and
 * its `name`.
 */
export function decode<T>(codec: Codec<T>, name: string, bytes: Bytes, place = "entry"): T {
  try {
    return codec.decode(bytes);
  } catch (cause) {
    throw withContext(`invalid value in ${place} ${name}`, cause, place === "entry");
  }
}

/**
 * Reads and decodes an entry of the current key, or returns undefined if there is none. The caller
 * must have checked the name.
 */
export function load<T>(codec: Codec<T>, name: string): T | undefined {
  const bytes = (currentHost.stream ?? streamHost(ENTRIES)).get(name);
  return bytes && decode(codec, name, bytes);
}

/** Encodes the value of an entry. An error includes the entry's `name`. */
export function encode<T>(codec: Codec<T>, name: string, value: T): Data {
  try {
    return checkData("an encoded value", codec.encode(value));
  } catch (cause) {
    // Arithmetic with a field that an earlier version has not stored results in NaN.
    const isNotANumber = cause instanceof TypeError && cause.message.startsWith("NaN");
    throw withContext(`cannot encode entry ${name}`, cause, isNotANumber);
  }
}

/**
 * Encodes and writes an entry of the current key, with an optional timer or expiry. The caller must
 * have checked the name.
 */
export function store<T>(codec: Codec<T>, name: string, value: T, due: Due | undefined): void {
  const data = encode(codec, name, value);
  const checked = due === undefined ? due : checkDue(due);
  (currentHost.stream ?? streamHost(ENTRIES)).set(name, data, checked);
}

function withContext(context: string, cause: unknown, mayBeEarlier: boolean): Error {
  const text = cause instanceof Error ? `${context}: ${cause.message}` : context;
  return new Error(mayBeEarlier ? `${text}; ${WAYS_OUT}` : text, { cause });
}
