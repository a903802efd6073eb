/** Converts between text and bytes. */

import { type ModernString, checkString, mismatch } from "./check.js";

/** Bytes, or text that is written as UTF-8. */
export type Data = string | Uint8Array;

/** Bytes that the Web Crypto API accepts. */
export type Bytes = ReturnType<Uint8Array["slice"]>;

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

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

export function hasMoreBytes(data: Data, bytesMax: number): boolean {
  // A UTF-16 code unit has 1 to 3 bytes.
  return data.length > bytesMax || (data.length * 3 > bytesMax && byteLength(data) > bytesMax);
}

/** Returns text if all parts are text, which saves encoding each. */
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
  for (let part; (part = encoded.pop());) bytes.set(part, (length -= part.length));
  return bytes;
}

/** Returns undefined unless the bytes are UTF-8. */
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

/** Returns a string with one character for each byte. */
export function toLatin1(bytes: Uint8Array): string {
  return Array.from(bytes, (byte) => String.fromCharCode(byte)).join("");
}

const SURROGATE = /[\ud800-\udfff]/;

/** Orders texts by their UTF-8 bytes, as the broker does; `<` compares UTF-16 code units. */
export function compareText(a: string, b: string): number {
  if (!SURROGATE.test(a + b)) return a < b ? -1 : a > b ? 1 : 0;
  let index = 0;
  while (index < a.length && a[index] === b[index]) index++;
  return (a.codePointAt(index) ?? -1) - (b.codePointAt(index) ?? -1);
}
