/** The error for a malformed record, which becomes a dead letter without further attempts. */

/** The errors that the methods of `Message` have thrown for a value that they cannot decode. */
const decodeErrors = new WeakSet<object>();

/**
 * The record that a module handles is malformed, so that another attempt cannot succeed. Throw it
 * for your own checks, with the field first: `new InvalidRecord("cents: must not be negative")`.
 *
 * `error instanceof InvalidRecord` is also true for the `TypeError`, `SyntaxError` or
 * `ValidationError` with which `valueBytes`, `text` and `json` of a `Message` reject its value.
 *
 * If such an error leaves `handle`, the record becomes a dead letter at once, with the reason
 * `invalid-record`. In any other method, it is an ordinary exception.
 */
export class InvalidRecord extends Error {
  override readonly name: string = "InvalidRecord";

  static override [Symbol.hasInstance](value: unknown): boolean {
    // A subclass inherits this method, but the errors of `Message` are not its instances.
    if (this === InvalidRecord && decodeErrors.has(value as object)) return true;
    return super[Symbol.hasInstance](value);
  }
}

/** Makes an error count as an `InvalidRecord` in addition to its own class, and returns it. */
export function asInvalidRecord(error: Error): Error {
  decodeErrors.add(error);
  return error;
}
