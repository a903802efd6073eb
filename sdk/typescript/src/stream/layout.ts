/**
 * Declares the *layout* of a state, window or join to the broker: its kind, its lengths and the
 * types of its values. The broker rejects a layout that does not fit that of an earlier version,
 * whose entries would be misread. `keyed-state.declare` in `wit/module.wit` has the rules, and the
 * words are those of the Rust SDK.
 *
 * Types do not exist at run time. So the type of a value comes from the first of these that the
 * declaration has: its codec, its schema, the type argument that the builder has found in the
 * source, and the values that the module stores.
 */

import { batchNumber, streamHost } from "../host.js";
import { Codec, type CodecOptions } from "./codec.js";
import { ENTRIES, type TimeDomain } from "./keyed.js";

/**
 * The lines for the type arguments in the module's source, by the name of the declaration and then
 * by `value`, `left` or `right`.
 */
export type SourceTypes = Record<string, Record<string, string[]>>;

/** The deepest part of a schema that is described. A recursive one has no end of them. */
const DEPTH_MAX = 6;
const CODEC_WORDS = new Map<unknown, string>([
  [Codec.text, "text"],
  [Codec.bytes, "bytes"],
  [Codec.bigint, "number"],
]);

let sourceTypes: SourceTypes = {};

export function setSourceTypes(types: SourceTypes): void {
  sourceTypes = types;
}

/** Returns the line for a length, where `Infinity` is no bound. */
export function length(aspect: string, ms: number): string {
  return ms === Infinity ? `${aspect}: none` : `${aspect}: ${ms} ms`;
}

export function clock(domain: TimeDomain = "event"): string {
  return `clock: ${domain} time`;
}

/** A value whose type is known only from what the module stores. */
interface Untyped {
  readonly stringWord: string;
  /** For each `typeof` of a stored value, the batch for which the broker has accepted it. */
  readonly declaredIn: Record<string, number>;
}

export class Layout {
  readonly #name: string;
  readonly #text: string;
  readonly #untyped: Record<string, Untyped> = {};
  /** The batch for which the broker has accepted the layout. */
  #declaredIn = -1;
  /** The line for the type of a stored value, while the broker has not accepted it. */
  #rejected = "";

  /** `lines` has the kind and the lengths, and `values` the options of each stored value. */
  constructor(name: string, lines: string[], values: Record<string, CodecOptions<unknown>> = {}) {
    this.#name = name;
    const types = Object.entries(values).flatMap(([path, options]) =>
      this.#describe(path, options),
    );
    this.#text = [...lines, ...types].join("\n");
  }

  /**
   * Throws if an earlier version has stored this name with another layout. Each method that reads a
   * value calls this first.
   */
  declare(): void {
    if (this.#declaredIn !== batchNumber && this.#ask(this.#text)) this.#declaredIn = batchNumber;
  }

  /** Like `declare`, for a method that stores a value from the module. */
  declareWith(path: string, value: unknown): void {
    if (this.#declaredIn !== batchNumber) this.declare();
    const untyped = this.#untyped[path];
    if (untyped === undefined || value === null || value === undefined) return;
    const type = Array.isArray(value) ? "array" : typeof value;
    if (untyped.declaredIn[type] === batchNumber) return;
    const word = type === "string" ? untyped.stringWord : type === "bigint" ? "number" : type;
    this.#rejected = `type of ${path}: ${word}`;
    if (this.#ask(this.#rejected)) untyped.declaredIn[type] = batchNumber;
    this.#rejected = "";
  }

  /**
   * Like `declare`, for a timer. Its value was stored earlier and says nothing about this version's
   * type, but a value that this instance has failed to store does.
   */
  declareForTimer(): void {
    if (this.#declaredIn !== batchNumber) this.declare();
    if (this.#rejected !== "") this.#ask(this.#rejected);
  }

  #ask(text: string): boolean {
    return text === "" || streamHost(ENTRIES).declare(this.#name, text);
  }

  /** Returns the lines for a value. A custom codec has none, so it decides what it can read. */
  #describe(path: string, { codec, schema }: CodecOptions<unknown>): string[] {
    if (CODEC_WORDS.has(codec)) return [`type of ${path}: ${CODEC_WORDS.get(codec)}`];
    if (codec !== undefined && codec !== Codec.json()) return [];
    if (schema !== undefined) return describeSchema(path, schema, 0);

    // The default codec omits the quotes of a string that is the whole value.
    const stringWord = codec === undefined ? "unquoted string" : "string";
    const [first, ...rest] = sourceTypes[this.#name]?.[path] ?? [];
    if (first !== undefined) return [first.replace(/\bstring\b/, stringWord), ...rest];
    this.#untyped[path] = { stringWord, declaredIn: {} };
    return [];
  }
}

/**
 * Lists the fields of the objects in a schema of Zod or Valibot. The schema itself rejects a value
 * of another type, but would silently replace a renamed field with its default.
 */
function describeSchema(path: string, schema: unknown, depth: number): string[] {
  const { shape, entries, element, item, wrapped, def } = Object(schema);
  if (depth === DEPTH_MAX) return [];
  const inner = wrapped ?? def?.innerType;
  if (inner) return describeSchema(path, inner, depth);
  if (element ?? item) return describeSchema(`${path}[]`, element ?? item, depth + 1);

  const fields = Object.entries(Object(shape ?? entries));
  if (fields.length === 0) return [];
  return [
    `type of ${path}: object`,
    `fields of ${path}: ${fields.map(([name]) => name).join(", ")}`,
    ...fields.flatMap(([name, field]) => describeSchema(`${path}.${name}`, field, depth + 1)),
  ];
}
