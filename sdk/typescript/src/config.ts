/** The deployment's configuration for the module. */

import { checkString, mismatch } from "./check.js";
import { type Schema, validate } from "./json.js";

/** The value of a setting in a test. A number or a boolean becomes text, as in the project file. */
export type ConfigValue = string | number | bigint | boolean;

/** Matches the texts that `Number` reads as integers without a fraction or an exponent. */
const INTEGER = /^\s*(?:[-+]?\d+|0[box][\da-f]+)\s*$/i;

function formatValue(what: string, value: unknown): string {
  if (["number", "bigint", "boolean"].includes(typeof value)) return String(value);
  if (typeof value !== "string") throw mismatch(what, "a string, a number or a boolean", value);
  return checkString(what, value);
}

/** The settings from `logmill module deploy --config K=V` or `[deploy.config]`, as text. */
export class Config implements Iterable<[string, string]> {
  readonly #settings = new Map<string, string>();

  constructor(
    settings: Record<string, ConfigValue> | Iterable<readonly [string, ConfigValue]> = [],
  ) {
    for (const [name, value] of Symbol.iterator in settings ? settings : Object.entries(settings)) {
      this.#settings.set(name, formatValue(`the config ${name}`, value));
    }
  }

  /** Returns a setting, or undefined if it is not set. */
  get(name: string): string | undefined {
    return this.#settings.get(name);
  }

  /** Returns a setting. Throws if it is not set. */
  require(name: string): string {
    const value = this.get(name);
    if (value !== undefined) return value;
    throw new Error(`the module needs the config "${name}"; deploy with --config ${name}=VALUE`);
  }

  /**
   * Returns a setting as a number, or undefined if it is not set. Throws if it is not a number, or
   * is an integer beyond 2^53, which would be rounded.
   */
  number(name: string): number | undefined {
    const text = this.get(name);
    if (text === undefined) return undefined;
    if (INTEGER.test(text) && !Number.isSafeInteger(Number(text))) {
      throw new Error(
        `invalid config ${name}=${text}: too large for a number; read it with config.parse(name, BigInt)`,
      );
    }
    if (text.trim() !== "" && Number.isFinite(Number(text))) return Number(text);
    throw new Error(`invalid config ${name}=${text}: expected a number`);
  }

  /**
   * Converts a setting with a function such as `BigInt`, or returns undefined if it is not set.
   * Throws if the function does.
   */
  parse<T>(name: string, parser: (text: string) => T): T | undefined {
    if (typeof parser !== "function") throw mismatch("a parser", "a function", parser);
    const text = this.get(name);
    try {
      return text === undefined ? text : parser(text);
    } catch (cause) {
      const problem = cause instanceof Error ? cause.message : String(cause);
      throw new Error(`invalid config ${name}=${text}: ${problem}`, { cause });
    }
  }

  /**
   * Validates all settings as one object of strings, and returns the schema's result. Throws a
   * `ValidationError`.
   */
  validate<T>(schema: Schema<T>): T {
    return validate(Object.fromEntries(this.#settings), schema);
  }

  /** Iterates over the settings, in the deployment's order. */
  [Symbol.iterator](): Iterator<[string, string]> {
    return this.#settings.entries();
  }
}
