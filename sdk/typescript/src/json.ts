/**
 * Reads and writes JSON, optionally with a validator.
 *
 * `JSON.parse` and `JSON.stringify` silently change some values, such as infinite numbers, dates
 * and sets. These functions reject such values instead. A *large* integer, which is beyond 2^53 and
 * would be rounded, is a `bigint`. They run for each record in an interpreter, so each slow check
 * follows a cheap test that usually rules it out.
 */

import { isPromise, mismatch, show } from "./check.js";

/** A validator that implements https://standardschema.dev, such as one of Zod or Valibot. */
export interface Schema<T> {
  readonly "~standard": {
    readonly validate: (value: unknown) => Validation<T> | Promise<Validation<T>>;
    readonly types?: { readonly output: T } | undefined;
  };
}

type Validation<T> =
  { readonly value: T; readonly issues?: undefined } | { readonly issues: readonly Issue[] };

interface Issue {
  readonly message: string;
  readonly path?: readonly (PropertyKey | { readonly key: PropertyKey })[] | undefined;
}

/** The error for a value that does not match its schema. */
export class ValidationError extends Error {
  override readonly name = "ValidationError";
  /** The validator's findings. */
  readonly issues: readonly Issue[];

  constructor(issues: readonly Issue[]) {
    super(issues.map(describeIssue).join("; "));
    this.issues = issues;
  }
}

/** Describes an issue with the path of its field, as in `lines[2].cents: expected a number`. */
export function describeIssue({ message, path = [] }: Issue): string {
  const steps = Array.from(path, (part) => {
    const key = typeof part === "object" ? part.key : part;
    return typeof key === "number" ? `[${key}]` : `.${String(key)}`;
  });
  return steps.length > 0 ? `${steps.join("").replace(/^\./, "")}: ${message}` : message;
}

export function validate<T>(value: unknown, schema: Schema<T> | undefined): T {
  if (schema === undefined) return value as T;
  if (!schema?.["~standard"]) throw mismatch("a schema", "a Standard Schema validator", schema);
  const result = schema["~standard"].validate(value);
  if (isPromise(result)) throw new TypeError("a schema must validate synchronously");
  if (result.issues) throw new ValidationError(result.issues);
  return result.value;
}

/**
 * Like `JSON.parse`, but reads a large integer as a `bigint`, and rejects a number that it would
 * read as infinite, such as `1e999`.
 */
export function parse(text: string): unknown {
  const value: unknown = JSON.parse(text);
  return isExact(text, value) ? value : withBigInts(text, value, () => true);
}

/**
 * Parses what `stringifyStored` has written. A `number` beyond 2^53 has the same digits there as a
 * `bigint`, so such a `bigint` is followed by a space.
 */
export function parseStored(text: string): unknown {
  const value: unknown = JSON.parse(text);
  if (isExact(text, value)) return value;
  return withBigInts(text, value, (digits, end) => !looksLikeNumber(digits) || text[end] === " ");
}

/** Returns whether `JSON.stringify` writes some `number` with exactly these digits. */
function looksLikeNumber(digits: string): boolean {
  return `${+digits}` === digits;
}

/**
 * Matches 16 digits or a long exponent, and so every large integer and every number that is too
 * large for a double. Without quantifiers, the search skips most characters.
 */
const MAYBE_LARGE = /\d(?:\d\d\d\d\d\d\d\d\d\d\d\d\d\d\d|[eE][+\d]\d\d)/;

/** Returns whether the value that `JSON.parse` has made of a text certainly has no wrong number. */
function isExact(text: string, value: unknown): boolean {
  // The pattern also matches in strings, such as hexadecimal IDs, and in long fractions.
  return !MAYBE_LARGE.test(text) || hasOnlySmallNumbers(value);
}

/**
 * Returns whether no number in a parsed value is beyond 2^53. A reviver for `JSON.parse` would be
 * several times slower.
 */
function hasOnlySmallNumbers(value: unknown): boolean {
  const max = Number.MAX_SAFE_INTEGER;
  const pending: object[] = [[value]];
  for (let count = 1; count > 0;) {
    const items: unknown[] = Object.values(pending[--count]!);
    for (let index = items.length; index-- > 0;) {
      const item = items[index];
      if (typeof item === "string") continue;
      if (typeof item === "number") {
        if (item > max || item < -max) return false;
      } else if (item && item !== true) {
        pending[count++] = item;
      }
    }
  }
  return true;
}

/** Selects a large integer by its digits, and the position of their end in the text. */
type IsBigInt = (digits: string, end: number) => boolean;

/**
 * Replaces the rounded integers that `isBigInt` selects in `value`, which was parsed from `text`.
 * Throws for an infinite number.
 */
function withBigInts(text: string, value: unknown, isBigInt: IsBigInt): unknown {
  // Both values have the same structure, but the second has a string for each selected integer.
  const root = { value };
  const pending: Fields[] = [root, { value: JSON.parse(quoteIntegers(text, isBigInt)) }];
  while (pending.length > 0) {
    const quoted = pending.pop()!;
    const rounded = pending.pop()!;
    const keys = Object.keys(rounded);
    for (let index = keys.length; index-- > 0;) {
      const key = keys[index]!;
      const item = rounded[key];
      if (typeof item === "number") {
        // `item - item` is NaN for an infinite number. This saves a call of `Number.isFinite`.
        if (item - item !== 0) throw new SyntaxError("invalid JSON: a number is out of range");
        if (item !== quoted[key]) rounded[key] = BigInt(quoted[key] as string);
      } else if (typeof item === "object" && item !== null) {
        pending.push(item as Fields, quoted[key] as Fields);
      }
    }
  }
  return root.value;
}

/** Matches each number of at least 16 characters, and similar text in strings. */
const LONG_NUMBER = /[-+.\deE]{16,}/g;
const INTEGER = /^-?\d+$/;

/** Puts quotes around the large integers of a JSON text that `isBigInt` selects. */
function quoteIntegers(text: string, isBigInt: IsBigInt): string {
  // Without its escapes, the text is inside a string after each odd number of quotes.
  const unescaped = text.includes("\\") ? text.replace(/\\./g, "__") : text;
  let quotes = 0;
  let counted = 0;
  return text.replace(LONG_NUMBER, (digits, at: number) => {
    quotes += unescaped.slice(counted, at).split('"').length - 1;
    counted = at;
    const isLarge = quotes % 2 === 0 && INTEGER.test(digits) && !Number.isSafeInteger(+digits);
    return isLarge && isBigInt(digits, at + digits.length) ? `"${digits}"` : digits;
  });
}

/**
 * Like `JSON.stringify`, but writes a `bigint` as an integer, and rejects the values that it would
 * silently lose.
 */
export function stringify(value: unknown, format: (integer: bigint) => string = String): string {
  if (typeof value === "number" && Number.isFinite(value)) return `${value}`;
  let text: string | undefined;
  try {
    text = JSON.stringify(value);
  } catch (error) {
    if (error instanceof TypeError) return stringifyBigInts(value, format);
    throw error;
  }
  if (text === undefined) throw new TypeError(`${show(value)} has no JSON form`);
  // A replacer is slow, so it only runs if the text contains what a lost value turns into.
  const isSuspect = text.includes("{}") || text.includes("null") || text.includes('{"0":');
  if (isSuspect && !isPlain(value)) JSON.stringify(value, rejectLossy);
  return text;
}

/**
 * Serializes a value that may contain a `bigint`. A replacer cannot write one, so it writes a
 * string with a mark that the rest of the text lacks, whose quotes are then removed.
 */
function stringifyBigInts(value: unknown, format: (integer: bigint) => string): string {
  const rest = JSON.stringify(value, function (this: Fields, key, item: unknown) {
    return typeof item === "bigint" ? 0 : rejectLossy.call(this, key, item);
  });
  let mark = "#";
  while (rest.includes(mark)) mark += mark;
  const marked = JSON.stringify(value, (_, item: unknown) =>
    typeof item === "bigint" ? mark + format(item) : item,
  );
  const parts = marked.split(`"${mark}`);
  return parts.map((part, index) => (index > 0 ? part.replace('"', "") : part)).join("");
}

/**
 * Serializes a value that is about to be stored. Throws unless reading the result with
 * `parseStored` and `schema` would return an equal value.
 */
export function stringifyStored(value: unknown, schema: Schema<unknown> | undefined): string {
  if (schema === undefined && isPlain(value)) return JSON.stringify(value);
  const text = stringify(value, formatStored);
  checkRestored(value, validate(parseStored(text), schema));
  return text;
}

function formatStored(integer: bigint): string {
  const digits = `${integer}`;
  return !Number.isSafeInteger(+digits) && looksLikeNumber(digits) ? `${digits} ` : digits;
}

/** The deepest nesting at which a value counts as plain. The limit also stops at a cycle. */
const PLAIN_DEPTH_MAX = 32;

/**
 * Returns whether JSON is certain to restore a value, so that it needs none of the slower checks.
 */
function isPlain(value: unknown, depth = 0): boolean {
  if (typeof value === "number") return Number.isFinite(value);
  if (typeof value !== "object") return typeof value === "string" || typeof value === "boolean";
  if (value === null) return true;
  if (depth === PLAIN_DEPTH_MAX || "toJSON" in value) return false;

  const isArray = Array.isArray(value);
  if (Object.getPrototypeOf(value) !== (isArray ? Array.prototype : Object.prototype)) return false;
  const values: unknown[] = Object.values(value);
  // JSON omits symbols, hidden fields, and the fields of an array.
  if (values.length !== (isArray ? value : Reflect.ownKeys(value)).length) return false;

  const items: unknown[] = isArray ? value : values;
  for (let index = items.length; index-- > 0;) {
    const item = items[index];
    if (typeof item === "string") continue;
    if (typeof item === "number" ? item - item !== 0 : !isPlain(item, depth + 1)) return false;
  }
  return true;
}

/**
 * A replacer for `JSON.stringify` that throws for a value that JSON would lose. `value` is the
 * result of `toJSON`, which is null for an invalid date.
 */
function rejectLossy(this: Record<string, unknown>, key: string, value: unknown): unknown {
  const isInvalidDate = value === null && this[key] instanceof Date;
  if (isInvalidDate || isLossy(value, Array.isArray(this))) {
    const what = isInvalidDate ? "an invalid date" : show(value);
    throw new TypeError(`${what}${key && ` in field ${show(key)}`} has no JSON form`);
  }
  return value;
}

/**
 * Returns whether JSON would silently turn a value into another. `isItem` says whether the value is
 * in an array.
 */
function isLossy(value: unknown, isItem: boolean): boolean {
  if (typeof value === "number") return !Number.isFinite(value);
  // An object omits such a field, but an array gets null instead.
  if (value === undefined || typeof value === "function") return isItem;
  if (typeof value !== "object" || value === null || Array.isArray(value)) return false;
  const type = Object.prototype.toString.call(value);
  return (
    ArrayBuffer.isView(value) || (type !== "[object Object]" && Object.keys(value).length === 0)
  );
}

/**
 * Throws unless a value that is about to be stored equals what reading it would return. An undefined
 * field equals a missing one, and a schema may add fields, such as those with a default.
 */
export function checkRestored(written: unknown, read: unknown): void {
  const change = findChange(written, read);
  if (change === undefined) return;
  throw new TypeError(`value${change}; store plain data, or use a schema that restores the value`);
}

type Fields = Record<PropertyKey, unknown>;

/**
 * Compares a value with the result of reading it back. Returns the path and a description of the
 * first difference, or undefined.
 */
function findChange(written: unknown, read: unknown): string | undefined {
  if (written === read) return undefined;
  if (!isObject(written) || !isObject(read) || classOf(written) !== classOf(read)) {
    return `: ${show(written)} would be read as ${show(read)}`;
  }

  // The content of an object such as a date is not in its fields.
  if (typeof written.toJSON === "function" && written.toJSON === read.toJSON) {
    const change = findChange(stringify(written), stringify(read));
    if (change !== undefined) return change;
  }

  // Listing the keys of an array would create a string for each item.
  const hasOnlyItems = Array.isArray(written) && Object.values(written).length === written.length;
  const keys = hasOnlyItems ? undefined : Reflect.ownKeys(written);
  const count = keys?.length ?? (written.length as number);
  for (let index = 0; index < count; index++) {
    const key = keys?.[index] ?? index;
    const change = written[key] === read[key] ? undefined : findChange(written[key], read[key]);
    if (change !== undefined) return `.${String(key)}${change}`;
  }
  return undefined;
}

function isObject(value: unknown): value is Fields {
  return typeof value === "object" && value !== null;
}

function classOf(value: object): unknown {
  return Object.getPrototypeOf(value) ?? Object.prototype;
}
