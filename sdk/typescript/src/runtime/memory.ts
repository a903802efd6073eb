/**
 * Copies bytes and text to and from the component's linear memory. A module never gets a view of
 * that memory.
 *
 * - A function named `take…` converts a value that the broker has allocated, and frees it.
 * - A function named `store…` writes a value at the address `at`.
 * - The *buffer* is one reusable allocation for the arguments of an import. `put` starts it with a
 *   text, and `append…` adds to it. That first text is remembered, since the next import often
 *   passes the same one.
 */

import { type Bytes, type Data, checkData } from "../bytes.js";
import type { Address, Core } from "./core.js";

/** The length that stands for absent bytes in the batch call, read as a signed integer. */
export const NONE = -1;
/** The size in memory of a pair of strings or lists, such as a name and a value. */
export const PAIR_BYTES = 16;

/** The least number of spare bytes after the buffer has grown. */
const BUFFER_BYTES_MIN = 1 << 10;
/** The largest capacity of a buffer that is kept for the next attempt of a batch. */
const KEPT_BYTES_MAX = 64 << 10;
/** For a text up to this length, the buffer reserves the worst case of 3 bytes per code unit. */
const SHORT_TEXT_MAX = 8 << 10;

const encoder = new TextEncoder();
const decoder = new TextDecoder("utf-8", { ignoreBOM: true });

let core: Core;
/** The component's whole memory, as of the last `refresh`. `heap` and `view` are views of it. */
export let memory: ArrayBuffer;
export let heap: Bytes;
export let view: DataView;
export let free: Core["free"];

/** The address of the buffer for the arguments of an import. Appending may move it. */
export let buffer: Address = 0;
/** The number of bytes in the buffer that are in use. */
export let bufferBytes = 0;
let capacity = 0;
/** The text with which the buffer begins, if it is known. */
let firstText: string | undefined;
/** The length in bytes of the text with which the buffer begins. */
export let firstBytes = 0;

/** Prepares the memory for a call of an export. The engine has freed the previous call's buffer. */
export function enter(engine: Core): void {
  core = engine;
  free = engine.free;
  forgetBuffer();
  refresh();
}

/** Extends `heap` and `view` to the whole memory. Call it before reading the result of an import. */
export function refresh(): void {
  if (memory === core.memory.buffer) return;
  memory = core.memory.buffer;
  heap = new Uint8Array(memory);
  view = new DataView(memory);
}

/** Allocates memory with the alignment of a `u64`, which suits every type. */
export function allocate(bytes: number): Address {
  const address = core.realloc(0, 0, 8, bytes);
  refresh();
  return address;
}

export function readU64(at: Address): number {
  return Number(view.getBigUint64(at, true));
}

export function readText(address: Address, length: number): string {
  return decoder.decode(new Uint8Array(memory, address, length));
}

/** Copies bytes that the broker has allocated, and frees them. */
export function takeBytes(address: Address, length: number): Bytes {
  const bytes = heap.slice(address, address + length);
  if (length > 0) free(address);
  return bytes;
}

export function takeText(address: Address, length: number): string {
  const text = readText(address, length);
  if (length > 0) free(address);
  return text;
}

/** Copies and frees the bytes whose address and length are stored at `at`. */
export function takeBytesAt(at: Address): Bytes {
  return takeBytes(view.getInt32(at, true), view.getInt32(at + 4, true));
}

export function takeTextAt(at: Address): string {
  return takeText(view.getInt32(at, true), view.getInt32(at + 4, true));
}

/** Converts a list of `count` items of `itemBytes` each with `take`, and frees it. */
export function takeList<T>(
  address: Address,
  count: number,
  itemBytes: number,
  take: (at: Address) => T,
): T[] {
  const items = [];
  for (let index = 0; index < count; index++) items[index] = take(address + itemBytes * index);
  if (count > 0) free(address);
  return items;
}

/** Converts and frees the list whose address and length are stored at `at`. */
export function takeListAt<T>(at: Address, itemBytes: number, take: (at: Address) => T): T[] {
  return takeList(view.getInt32(at, true), view.getInt32(at + 4, true), itemBytes, take);
}

/** Writes the address and the length of a list at `at`. */
export function storeList(at: Address, address: Address, length: number): void {
  view.setInt32(at, address, true);
  view.setInt32(at + 4, length, true);
}

/**
 * Copies data to a new allocation, and writes its address and length at `at`. Returns that address.
 */
export function storeData(at: Address, data: Data): Address {
  const bytes = encode(data);
  const address = allocate(bytes.length);
  heap.set(bytes, address);
  storeList(at, address, bytes.length);
  return address;
}

/** Encodes text as UTF-8. This replaces lone surrogates, which a reason or a log line may have. */
function encode(data: Data): Uint8Array {
  if (data instanceof Uint8Array) return data;
  // JavaScript can change the outputs of a verdict after they were checked.
  if (typeof data !== "string") checkData("an output", data);
  return encoder.encode(data);
}

/** Replaces the content of the buffer with a text, and returns its length in bytes. */
export function put(text: string): number {
  // A write of state usually follows a read of the same name, which is still in the buffer.
  if (text === firstText) {
    bufferBytes = firstBytes;
    return firstBytes;
  }

  firstText = undefined;
  bufferBytes = 0;
  firstBytes = append(text);
  firstText = text;
  return firstBytes;
}

/**
 * Begins an encoded verdict of this kind in the buffer, at the offset `firstBytes`. The text before
 * it stays, since the next attempt may use it too.
 */
export function beginVerdict(kind: number): void {
  bufferBytes = firstBytes;
  if (bufferBytes === capacity) grow(1);
  heap[buffer + bufferBytes++] = kind;
}

/** Appends data to the buffer, and returns its length in bytes. */
export function append(data: Data): number {
  if (typeof data !== "string" || data.length > SHORT_TEXT_MAX) return appendBytes(encode(data));
  const room = 3 * data.length;
  if (bufferBytes + room > capacity) grow(room);
  const { written } = encoder.encodeInto(data, new Uint8Array(memory, buffer + bufferBytes, room));
  bufferBytes += written;
  return written;
}

function appendBytes(bytes: Uint8Array): number {
  const { length } = bytes;
  if (bufferBytes + length > capacity) grow(length);
  heap.set(bytes, buffer + bufferBytes);
  bufferBytes += length;
  return length;
}

export function appendU8(value: number): void {
  if (bufferBytes === capacity) grow(1);
  heap[buffer + bufferBytes++] = value;
}

export function appendU32(value: number): void {
  if (bufferBytes + 4 > capacity) grow(4);
  view.setInt32(buffer + bufferBytes, value, true);
  bufferBytes += 4;
}

/** Appends a safe integer as a little-endian `u64`. `NONE` sets all its bits. */
export function appendU64(value: number): void {
  appendU32(value % 2 ** 32);
  appendU32(Math.floor(value / 2 ** 32));
}

/** Appends the length of the data or `NONE`, and then the data. */
export function appendSized(data: Data | undefined): void {
  if (bufferBytes + 4 > capacity) grow(4);
  const offset = bufferBytes;
  bufferBytes += 4;
  const length = data === undefined ? NONE : append(data);
  view.setInt32(buffer + offset, length, true);
}

function grow(addedBytes: number): void {
  const bytes = bufferBytes + (bufferBytes >> 1) + addedBytes + BUFFER_BYTES_MIN;
  buffer = core.realloc(buffer, capacity, 1, bytes);
  capacity = bytes;
  refresh();
}

function forgetBuffer(): void {
  buffer = bufferBytes = firstBytes = capacity = 0;
  firstText = undefined;
}

/** Frees a large buffer, so that it does not count against the memory of the next attempt. */
export function trimBuffer(): void {
  if (capacity <= KEPT_BYTES_MAX) return;
  free(buffer);
  forgetBuffer();
}
