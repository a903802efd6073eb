/** Converts between text and bytes. */

import { checkString, mismatch } from "./check.js";

/** Bytes, or text that is written as UTF-8. */
export type Data = string | Uint8Array;

/** Bytes that the Web Crypto API accepts. */
export type Bytes = ReturnType<Uint8Array["slice"]>;

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { fatal: true, ignoreBOM: true });

export function checkData(what: string, data: unknown): Data {
  if (typeof data === "string") return checkString(what, data);
  if (data instanceof Uint8Array) return data;
  throw mismatch(what, "a string or a Uint8Array", data);
}

export function toBytes(what: string, data: Data): Bytes {
  checkData(what, data);
  return (typeof data === "string" ? encoder.encode(data) : data) as Bytes;
}

export function byteLength(data: Data | undefined): number {
  return (typeof data === "string" ? encoder.encode(data) : data)?.length ?? 0;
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
  const text = tryText(bytes);
  if (text === undefined) throw new TypeError(`${what} is not UTF-8`);
  return text;
}

/** Orders texts by their UTF-8 bytes, as the broker does; `<` compares UTF-16 code units. */
export function compareText(a: string, b: string): number {
  let index = 0;
  while (index < a.length && a[index] === b[index]) index++;
  return (a.codePointAt(index) ?? -1) - (b.codePointAt(index) ?? -1);
}
