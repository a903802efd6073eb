/**
 * Reads and writes JSON, optionally with a validator.
 *
 * `JSON.parse` and `JSON.stringify` silently change some values, such as infinite numbers, dates
 * and sets. These functions reject such values instead. They run for each record in an interpreter,
 * so each slow check follows a cheap test that usually rules it out.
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

/** Like `JSON.parse`, but rejects a number that it would read as infinite, such as `1e999`. */
export function parse(text: string): unknown {
  const value: unknown = JSON.parse(text);
  if (mayHaveInfinity(text, value) && !hasFiniteNumbers(value)) {
    throw new SyntaxError("invalid JSON: a number is out of range");
  }
  return value;
}

/**
 * The length of the longest text whose value `mayHaveInfinity` serializes again. For a longer one,
 * the copy is not worth its memory.
 */
const COPIED_TEXT_MAX = 64 << 10;

/**
 * Returns false if the value that was parsed from `text` certainly has no infinite number. Such a
 * number is written as `null`, and native code writes a value faster than a script can visit it.
 */
function mayHaveInfinity(text: string, value: unknown): boolean {
  try {
    return (
      text.length > COPIED_TEXT_MAX ||
      text.includes("null") ||
      JSON.stringify(value).includes("null")
    );
  } catch {
    // The value is nested too deeply.
    return true;
  }
}

/**
 * Returns whether all numbers in a parsed value are finite. A reviver for `JSON.parse` would be
 * several times slower, and a search of the text would match hexadecimal IDs.
 */
function hasFiniteNumbers(value: unknown): boolean {
  const pending: object[] = [[value]];
  for (let count = 1; count > 0;) {
    const items: unknown[] = Object.values(pending[--count]!);
    for (let index = items.length; index-- > 0;) {
      const item = items[index];
      if (typeof item === "string") continue;
      if (typeof item === "number") {
        // `item - item` is NaN for an infinite number. This saves a call of `Number.isFinite`.
        if (item - item !== 0) return false;
      } else if (item && item !== true) {
        pending[count++] = item;
      }
    }
  }
  return true;
}

/** Like `JSON.stringify`, but rejects the values that it would silently lose. */
export function stringify(value: unknown): string {
  if (typeof value === "number" && Number.isFinite(value)) return `${value}`;
  const text = JSON.stringify(value) as string | undefined;
  if (text === undefined) throw new TypeError(`${show(value)} has no JSON form`);
  // A replacer is slow, so it only runs if the text contains what a lost value turns into.
  const isSuspect = text.includes("{}") || text.includes("null") || text.includes('{"0":');
  if (isSuspect && !isPlain(value)) JSON.stringify(value, rejectLossy);
  return text;
}

/**
 * Serializes a value that is about to be stored. Throws unless reading the result with `schema`
 * would return an equal value.
 */
export function stringifyStored(value: unknown, schema: Schema<unknown> | undefined): string {
  if (schema === undefined && isPlain(value)) return JSON.stringify(value);
  const text = stringify(value);
  checkRestored(value, validate(JSON.parse(text), schema));
  return text;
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
