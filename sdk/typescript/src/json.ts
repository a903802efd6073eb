/** Reads and writes JSON, optionally with a validator. */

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

/** A value does not match its schema. */
export class ValidationError extends Error {
  override readonly name = "ValidationError";
  /** The validator's findings. */
  readonly issues: readonly Issue[];

  constructor(issues: readonly Issue[]) {
    super(issues.map(describeIssue).join("; "));
    this.issues = issues;
  }
}

function describeIssue({ message, path = [] }: Issue): string {
  const keys = Array.from(path, (part) => String(typeof part === "object" ? part.key : part));
  return keys.length > 0 ? `${keys.join(".")}: ${message}` : message;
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
  // A reviver is several times slower, and a search of the text would match hexadecimal IDs.
  const pending: unknown[][] = [[value]];
  for (let items; (items = pending.pop());) {
    for (let index = 0; index < items.length; index++) {
      const item = items[index];
      if (typeof item === "object") {
        if (item) pending.push(Array.isArray(item) ? item : Object.values(item));
      } else if (item === Infinity || item === -Infinity) {
        throw new SyntaxError("invalid JSON: a number is out of range");
      }
    }
  }
  return value;
}

/** Like `JSON.stringify`, but rejects the values that it would silently lose. */
export function stringify(value: unknown): string {
  const text = JSON.stringify(value) as string | undefined;
  if (text === undefined) throw new TypeError(`${show(value)} has no JSON form`);
  // A replacer is slow, so it only runs if the text has what a lost value turns into.
  if (text.includes("{}") || text.includes("null") || text.includes('{"0":')) {
    JSON.stringify(value, rejectLossy);
  }
  return text;
}

/** `value` is the result of `toJSON`, which is null for an invalid date. */
function rejectLossy(this: Record<string, unknown>, key: string, value: unknown): unknown {
  const isInvalidDate = value === null && this[key] instanceof Date;
  if (isInvalidDate || isLossy(value, Array.isArray(this))) {
    const what = isInvalidDate ? "an invalid date" : show(value);
    throw new TypeError(`${what}${key && ` in field ${show(key)}`} has no JSON form`);
  }
  return value;
}

function isLossy(value: unknown, isItem: boolean): boolean {
  if (typeof value === "number") return !Number.isFinite(value);
  // An object omits such a field, but an array has null instead.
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

/** The path and description of the first difference. */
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
