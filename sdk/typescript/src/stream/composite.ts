/**
 * The tuples and lists in which windows and joins store their values, with the Rust SDK's encoding:
 * `|` separates fields, and `;` follows each item. In items, and in fields other than the last, a
 * backslash precedes each separator and backslash.
 */

import { type Bytes, type Data, checkData, concat } from "../bytes.js";
import type { Codec } from "./codec.js";

const FIELD_END = 0x7c;
const ITEM_END = 0x3b;
const ESCAPE = 0x5c;
const ENCODED = "an encoded value";

/** Returns the codec of a tuple whose fields have these codecs. */
export function tuple<T extends unknown[]>(...codecs: { [I in keyof T]: Codec<T[I]> }): Codec<T> {
  const last = codecs.length - 1;
  return {
    encode(fields) {
      const parts = [];
      for (let index = 0; index <= last; index++) {
        const part = checkData(ENCODED, codecs[index]!.encode(fields[index]));
        parts[index] = index === last ? part : terminate(part, "|");
      }
      return concat(parts);
    },
    decode(bytes) {
      const reader = { bytes, offset: 0 };
      const fields = [];
      for (let index = 0; index < last; index++) {
        fields[index] = codecs[index]!.decode(take(reader, FIELD_END));
      }
      fields[last] = codecs[last]!.decode(bytes.slice(reader.offset));
      return fields as T;
    },
  };
}

export function list<T>(codec: Codec<T>): Codec<T[]> {
  return {
    encode(items) {
      const parts = [];
      for (let index = 0; index < items.length; index++) {
        parts[index] = terminate(checkData(ENCODED, codec.encode(items[index]!)), ";");
      }
      return concat(parts);
    },
    decode(bytes) {
      const reader = { bytes, offset: 0 };
      const items = [];
      while (reader.offset < bytes.length) items.push(codec.decode(take(reader, ITEM_END)));
      return items;
    },
  };
}

/**
 * Returns the offset at which the item that ends before the offset `end` starts, in an encoded
 * list.
 */
export function itemStart(bytes: Bytes, end: number): number {
  let index = end - 1;
  while (index > 0 && (index = bytes.lastIndexOf(ITEM_END, index - 1)) >= 0) {
    if (!isEscaped(bytes, index)) return index + 1;
  }
  return 0;
}

function isEscaped(bytes: Bytes, index: number): boolean {
  let count = 0;
  while (count < index && bytes[index - count - 1] === ESCAPE) count++;
  return count % 2 === 1;
}

/** Escapes an encoded field or item, and appends the separator. */
function terminate(part: Data, separator: string): Data {
  if (typeof part === "string") {
    if (part.includes("\\")) part = part.replaceAll("\\", "\\\\");
    if (part.includes(separator)) part = part.replaceAll(separator, `\\${separator}`);
    return part + separator;
  }

  const end = separator.charCodeAt(0);
  if (!part.includes(end) && !part.includes(ESCAPE)) return concat([part, separator]);
  const escaped = new Uint8Array(2 * part.length + 1);
  let length = 0;
  for (let index = 0, count = part.length; index < count; index++) {
    const byte = part[index]!;
    if (byte === end || byte === ESCAPE) escaped[length++] = ESCAPE;
    escaped[length++] = byte;
  }
  escaped[length++] = end;
  return escaped.slice(0, length);
}

/**
 * Reads and unescapes the field or item at the reader's offset, and advances past its separator
 * `end`.
 */
function take(reader: { bytes: Bytes; offset: number }, end: number): Bytes {
  const { bytes, offset } = reader;
  let index = bytes.indexOf(end, offset);
  while (index > 0 && isEscaped(bytes, index)) index = bytes.indexOf(end, index + 1);
  if (index < 0) throw new SyntaxError(`expected \`${String.fromCharCode(end)}\``);
  reader.offset = index + 1;

  const part = bytes.slice(offset, index);
  let escape = part.indexOf(ESCAPE);
  if (escape < 0) return part;
  // Removes each backslash, by moving the bytes up to the next one forward.
  let length = escape;
  while (escape < part.length) {
    const found = part.indexOf(ESCAPE, escape + 2);
    const next = found < 0 ? part.length : found;
    part.copyWithin(length, escape + 1, next);
    length += next - escape - 1;
    escape = next;
  }
  return part.slice(0, length);
}
