/**
 * Replaces the built-in methods that depend on a locale or on Unicode data, which a component
 * lacks. A component would ignore a locale and Node would apply it, so both get the same simple
 * behavior, and throw for a locale.
 */

/** A property to replace: its object, its name and its new value. */
export type Replacement = [target: object, name: string, value: unknown];

/**
 * Returns the replacement for a locale-dependent method, which calls `method` instead. It throws if
 * it gets a locale or options, which are the arguments at `localeIndex` and after it.
 */
function withoutLocale<This>(
  target: This & object,
  name: string,
  method: (self: This, argument: unknown) => unknown,
  localeIndex = 0,
): Replacement {
  function replacement(this: This, ...args: unknown[]): unknown {
    if (args[localeIndex] !== undefined || args[localeIndex + 1] !== undefined) {
      throw new Error(
        `${name} with a locale or options is not available in a module; ` +
          "omit them, or use Intl",
      );
    }
    return method(this, args[0]);
  }
  return [target, name, replacement];
}

function compare(self: unknown, other: unknown): number {
  const a = `${self}`;
  const b = `${other}`;
  return a < b ? -1 : a > b ? 1 : 0;
}

function formatDate(name: string, format: (iso: string) => string | undefined): Replacement {
  return withoutLocale(Date.prototype, name, (date) =>
    Number.isNaN(date.getTime()) ? "Invalid Date" : format(date.toISOString()),
  );
}

function join(array: ArrayLike<{ toLocaleString(): string } | undefined>): string {
  return Array.from(array, (item) => item?.toLocaleString()).join();
}

/**
 * Replaces `String.prototype.normalize`. It accepts only ASCII text, which is the same in every
 * form.
 */
function normalize(this: unknown, form = "NFC"): string {
  if (!/^NFK?[CD]$/.test(form)) throw new RangeError("the form must be NFC, NFD, NFKC or NFKD");
  const text = `${this}`;
  if (!/[^\0-\x7f]/.test(text)) return text;
  throw new Error("normalize is not available in a module, except for ASCII text; use unorm");
}

export function replaceLocaleMethods(): Replacement[] {
  return [
    [String.prototype, "normalize", normalize],
    withoutLocale(String.prototype, "localeCompare", compare, 1),
    withoutLocale(String.prototype, "toLocaleLowerCase", (text) => `${text}`.toLowerCase()),
    withoutLocale(String.prototype, "toLocaleUpperCase", (text) => `${text}`.toUpperCase()),
    withoutLocale(Number.prototype, "toLocaleString", String),
    withoutLocale(BigInt.prototype, "toLocaleString", String),
    withoutLocale(Array.prototype, "toLocaleString", join),
    withoutLocale(Object.getPrototypeOf(Uint8Array.prototype), "toLocaleString", join),
    formatDate("toLocaleString", (iso) => iso),
    formatDate("toLocaleDateString", (iso) => iso.split("T")[0]),
    formatDate("toLocaleTimeString", (iso) => iso.split("T")[1]?.slice(0, 8)),
  ];
}
