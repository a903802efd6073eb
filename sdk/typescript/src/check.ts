/**
 * Checks the arguments that a module passes to the SDK, since JavaScript callers and `any` bypass
 * the types. The parameter `what` names an argument in an error message.
 */

/**
 * A string with the method `isWellFormed`, which Node and components have, but a project's `lib`
 * may not declare.
 */
export type ModernString = string & { isWellFormed(): boolean };

/** Describes an unexpected value for an error message. */
export function show(value: unknown): string {
  if (typeof value === "string") {
    return JSON.stringify(value.length > 40 ? `${value.slice(0, 40)}...` : value);
  }
  if (typeof value === "bigint") return `${value}n`;
  if (typeof value === "function") return "a function";
  if (typeof value !== "object" || value === null) return String(value);
  if (Array.isArray(value)) return "an array";
  const type = value.constructor?.name;
  return type && type !== "Object" ? `an instance of ${type}` : "an object";
}

export function mismatch(what: string, expected: string, value: unknown): TypeError {
  return new TypeError(`${what} must be ${expected}, got ${show(value)}`);
}

/**
 * Returns `value` if it is a string that UTF-8 can encode. Throws for a lone surrogate, which
 * encoding would replace.
 */
export function checkString(what: string, value: unknown): string {
  if (typeof value !== "string") throw mismatch(what, "a string", value);
  if ((value as ModernString).isWellFormed()) return value;
  throw mismatch(what, "free of lone surrogates", value);
}

export function isWellFormed(text: string): boolean {
  return (text as ModernString).isWellFormed();
}

export function checkInteger(what: string, value: unknown, min = 0): number {
  if (!Number.isSafeInteger(value) || (value as number) < min) {
    throw mismatch(what, `an integer of at least ${min}`, value);
  }
  return value as number;
}

export function checkBoolean(what: string, value: unknown): boolean {
  if (typeof value !== "boolean") throw mismatch(what, "a boolean", value);
  return value;
}

export function checkChoice<T extends string>(what: string, value: T, choices: readonly T[]): T {
  if (!choices.includes(value)) throw mismatch(what, `one of ${choices.join(", ")}`, value);
  return value;
}

const { toString } = Object.prototype;

/**
 * Throws unless `value` is an object with no other fields than these, so that a misspelled field is
 * not ignored.
 */
export function checkFields(what: string, value: unknown, fields: readonly string[]): void {
  // A set, an iterator or a date has no fields, so it would pass as an empty object.
  if (
    toString.call(value) !== "[object Object]" ||
    ("then" in (value as object) && isPromise(value))
  ) {
    throw mismatch(what, "an object", value);
  }

  const names = Object.keys(value as object);
  for (let index = 0; index < names.length; index++) {
    if (!fields.includes(names[index]!)) {
      throw new TypeError(
        `unknown field ${show(names[index])} in ${what}; expected ${fields.join(", ")}`,
      );
    }
  }
}

export function isPromise(value: unknown): value is PromiseLike<unknown> {
  return typeof (value as PromiseLike<unknown> | undefined)?.then === "function";
}
