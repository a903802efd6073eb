/** Converts between text and bytes. The parameter `what` names a value in an error message. */

import { type ModernString, checkString, mismatch } from "./check.js";

/** Bytes, or text that is written as UTF-8. */
export type Data = string | Uint8Array;

/** A `Uint8Array` with a buffer type that the Web Crypto API accepts. */
export type Bytes = ReturnType<Uint8Array["slice"]>;

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

/** Returns `data` if it is bytes or a string that UTF-8 can encode, and otherwise throws. */
export function checkData(what: string, data: unknown): Data {
  if (typeof data === "string") {
    return (data as ModernString).isWellFormed() ? data : checkString(what, data);
  }
  if (data instanceof Uint8Array) return data;
  throw mismatch(what, "a string or a Uint8Array", data);
}

export function toBytes(what: string, data: Data): Bytes {
  checkData(what, data);
  return (typeof data === "string" ? encoder.encode(data) : data) as Bytes;
}

export function byteLength(data: Data | null | undefined): number {
  return (typeof data === "string" ? encoder.encode(data) : data)?.length ?? 0;
}

/**
 * Returns whether data has more than `bytesMax` bytes. Encodes a string only if its length does not
 * decide that.
 */
export function hasMoreBytes(data: Data, bytesMax: number): boolean {
  // A UTF-16 code unit has 1 to 3 bytes.
  return data.length > bytesMax || (data.length * 3 > bytesMax && byteLength(data) > bytesMax);
}

/**
 * Concatenates strings and bytes. The result is a string if all parts are, which saves encoding
 * them.
 */
export function concat(parts: readonly Data[]): Data {
  let text = "";
  for (let index = 0; index < parts.length; index++) {
    const part = parts[index];
    if (typeof part !== "string") return concatBytes(parts);
    text += part;
  }
  return text;
}

function concatBytes(parts: readonly Data[]): Bytes {
  const encoded = [];
  let length = 0;
  for (let index = 0; index < parts.length; index++) {
    const part = parts[index]!;
    encoded[index] = typeof part === "string" ? encoder.encode(part) : part;
    length += encoded[index]!.length;
  }

  const bytes = new Uint8Array(length);
  let offset = 0;
  for (let index = 0; index < encoded.length; index++) {
    const part = encoded[index]!;
    bytes.set(part, offset);
    offset += part.length;
  }
  return bytes;
}

/** Decodes UTF-8. Returns undefined if the bytes are missing or are not UTF-8. */
export function tryText(bytes: Uint8Array | undefined): string | undefined {
  try {
    return bytes && decoder.decode(bytes);
  } catch {
    return undefined;
  }
}

export function toText(what: string, bytes: Uint8Array): string {
  try {
    return decoder.decode(bytes);
  } catch {
    throw new TypeError(`${what} is not UTF-8`);
  }
}

/** Decodes Latin-1, in which each byte is one character. */
export function toLatin1(bytes: Uint8Array): string {
  return Array.from(bytes, (byte) => String.fromCharCode(byte)).join("");
}

const SURROGATE = /[\ud800-\udfff]/;

/**
 * Compares strings by their UTF-8 bytes, as the broker does. `<` compares UTF-16 code units
 * instead.
 */
export function compareText(a: string, b: string): number {
  if (!SURROGATE.test(a + b)) return a < b ? -1 : a > b ? 1 : 0;
  let index = 0;
  while (index < a.length && a[index] === b[index]) index++;
  return (a.codePointAt(index) ?? -1) - (b.codePointAt(index) ?? -1);
}
