/**
 * The tuples and lists in which windows and joins store their values, with the Rust SDK's encoding:
 * `|` separates fields, and `;` follows each item. In items, and in fields other than the last, a
 * backslash precedes each separator and backslash.
 */

import { type Bytes, toBytes } from "../bytes.js";
import type { Codec } from "./codec.js";

const FIELD_END = 0x7c;
const ITEM_END = 0x3b;
const ESCAPE = 0x5c;

export function tuple<T extends unknown[]>(...codecs: { [I in keyof T]: Codec<T[I]> }): Codec<T> {
  const last = codecs.length - 1;
  return {
    encode: (fields) =>
      concat(
        codecs.map((codec, index) => {
          const bytes = toBytes("an encoded value", codec.encode(fields[index]));
          return index === last ? bytes : terminate(bytes, FIELD_END);
        }),
      ),
    decode(bytes) {
      const reader = { rest: bytes };
      return codecs.map((codec, index) =>
        codec.decode(index === last ? reader.rest : take(reader, FIELD_END)),
      ) as T;
    },
  };
}

export function list<T>(codec: Codec<T>): Codec<T[]> {
  return {
    encode: (items) =>
      concat(
        items.map((item) => terminate(toBytes("an encoded value", codec.encode(item)), ITEM_END)),
      ),
    decode(bytes) {
      const reader = { rest: bytes };
      const items = [];
      while (reader.rest.length > 0) items.push(codec.decode(take(reader, ITEM_END)));
      return items;
    },
  };
}

/** Escapes a part, and appends `end`. */
function terminate(part: Bytes, end: number): Bytes {
  if (!part.includes(end) && !part.includes(ESCAPE)) return concat([part, Uint8Array.of(end)]);
  const escaped = [];
  for (const byte of part) {
    if (byte === end || byte === ESCAPE) escaped.push(ESCAPE);
    escaped.push(byte);
  }
  escaped.push(end);
  return new Uint8Array(escaped);
}

/** Reads what `terminate` wrote. */
function take(reader: { rest: Bytes }, end: number): Bytes {
  const { rest } = reader;
  const first = rest.indexOf(end);
  if (first >= 0 && rest.lastIndexOf(ESCAPE, first) < 0) {
    reader.rest = rest.subarray(first + 1);
    return rest.subarray(0, first);
  }
  const part = [];
  for (let index = 0; index < rest.length; index++) {
    if (rest[index] === end) {
      reader.rest = rest.subarray(index + 1);
      return new Uint8Array(part);
    }
    if (rest[index] === ESCAPE) index++;
    part.push(rest[index]!);
  }
  throw new SyntaxError(`expected \`${String.fromCharCode(end)}\``);
}

function concat(parts: Bytes[]): Bytes {
  const bytes = new Uint8Array(parts.reduce((sum, part) => sum + part.length, 0));
  let offset = 0;
  for (const part of parts) {
    bytes.set(part, offset);
    offset += part.length;
  }
  return bytes;
}
