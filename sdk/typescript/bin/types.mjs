/**
 * Finds the type arguments of states, windows and joins in a module's source, as in
 * `new Tumbling<Totals>("minute", …)`, for their layouts (`src/stream/layout.ts`).
 *
 * esbuild discards types unread, and the TypeScript compiler would add seconds to each build. So
 * this reads the types that describe plain data: primitives, literals, arrays, objects, unions, and
 * the aliases and interfaces of the same file. Any other type is left out.
 */

/**
 * @typedef {object} Alternative One member of a union.
 * @property {string} word its JSON type, or `unknown` if it has several or cannot be read
 * @property {Record<string, Type>} [parts] each field as `.NAME`, or all items or values as `[]`
 *
 * @typedef {(Alternative | string)[]} Type A union. A string is the name of another type.
 */

const DECLARATION =
  /\b(ValueState|MapState|ListState|Tumbling|Hopping|Sessions|Calendar|IntervalJoin|AsOfJoin|Collecting\s*\.\s*\w+)\s*(?=<)/g;
const DEFINITION = /^\s*(?:export\s+)?(?:interface\s+([\w$]+)\s*(?=\{)|type\s+([\w$]+)\s*=)/gm;
/** Matches the spaces and comments at a position, and captures the token that follows them. */
const TOKEN = /(?:\s|\/\/.*|\/\*[^]*?\*\/)*("(?:[^"\\\n])*"|'(?:[^'\\\n])*'|-?[\w$]+|=>|\S|$)/y;
/** The most parts of a type that are described. A recursive type has no end of them. */
const PARTS_MAX = 256;
/** @type {Type} */
const UNKNOWN = [{ word: "unknown" }];

/** The error for syntax that this file does not read. */
class Unsupported extends Error {}

/** Reads types from a position in a source. */
class Reader {
  /**
   * @param {string} source
   * @param {number} at
   */
  constructor(source, at) {
    this.source = source;
    this.at = at;
  }

  next() {
    TOKEN.lastIndex = this.at;
    const token = TOKEN.exec(this.source)?.[1];
    if (!token) throw new Unsupported();
    this.at = TOKEN.lastIndex;
    return token;
  }

  /** Skips the next token if it is one of these. @param {string[]} tokens */
  accept(...tokens) {
    TOKEN.lastIndex = this.at;
    if (!tokens.includes(TOKEN.exec(this.source)?.[1] ?? "")) return false;
    this.at = TOKEN.lastIndex;
    return true;
  }

  /** @param {string} token */
  expect(token) {
    if (!this.accept(token)) throw new Unsupported();
  }

  /** Reads `<A, B>`, if that follows. */
  typeArguments() {
    /** @type {Type[]} */
    const types = [];
    if (!this.accept("<")) return types;
    while (!this.accept(">")) {
      types.push(this.union());
      this.accept(",");
    }
    return types;
  }

  /** @returns {Type} */
  union() {
    this.accept("|");
    /** @type {Type} */
    const members = [];
    do {
      this.accept("readonly");
      let type = this.member();
      while (this.accept("[")) {
        this.expect("]");
        type = [{ word: "array", parts: { "[]": type } }];
      }
      members.push(...type);
    } while (this.accept("|"));
    if (this.accept("&", ".", "=>", "extends")) throw new Unsupported();
    return members;
  }

  /** @returns {Type} */
  member() {
    const token = this.next();
    if (token === "{") return this.fields();
    if (token === "[") return this.tuple();
    if (token === "(") {
      const type = this.union();
      this.expect(")");
      return type;
    }
    if (/^["']|^string$/.test(token)) return [{ word: "string" }];
    if (/^-?\d|^(number|bigint)$/.test(token)) return [{ word: "number" }];
    if (/^(boolean|true|false)$/.test(token)) return [{ word: "boolean" }];
    if (/^(null|undefined)$/.test(token)) return [];
    if (!/^[\w$]+$/.test(token) || /^(typeof|keyof)$/.test(token)) throw new Unsupported();

    const [first, second] = this.typeArguments();
    if (!first) return [token];
    if (/^(Readonly)?Array$/.test(token)) return [{ word: "array", parts: { "[]": first } }];
    if (token === "Record" && second) return [{ word: "object", parts: { "[]": second } }];
    return /^(Readonly|Partial|Required)$/.test(token) ? first : UNKNOWN;
  }

  /** Reads the rest of an object type. @returns {Type} */
  fields() {
    /** @type {Record<string, Type>} */
    const parts = {};
    while (!this.accept("}")) {
      let name = this.next();
      if (name === "readonly") name = this.next();
      this.accept("?");
      this.expect(":");
      parts[`.${name.replace(/^["']|["']$/g, "")}`] = this.union();
      this.accept(";", ",");
    }
    return [{ word: "object", parts }];
  }

  /** Skips the rest of a tuple. @returns {Type} */
  tuple() {
    let depth = 1;
    let length = 1;
    while (depth > 0) {
      const token = this.next();
      if (/^[[{(<]$/.test(token)) depth++;
      else if (/^[\]})>]$/.test(token)) depth--;
      else if (token === "?" || token === ".") length = NaN;
      else if (token === "," && depth === 1 && this.accept("]")) depth--;
      else if (token === "," && depth === 1) length++;
    }
    // No schema checks the length, so a tuple of another length must count as another type.
    return [{ word: Number.isNaN(length) ? "unknown" : `array of ${length}` }];
  }
}

/**
 * Returns the result of `read`, or undefined if it meets syntax that this file does not read.
 *
 * @template T
 * @param {() => T} read
 */
function attempt(read) {
  try {
    return read();
  } catch (error) {
    if (error instanceof Unsupported) return undefined;
    throw error;
  }
}

/**
 * Returns the aliases and interfaces of a source. A name that is defined twice is unknown.
 *
 * @param {string} source
 */
function findDefinitions(source) {
  /** @type {Map<string, Type>} */
  const definitions = new Map();
  for (const match of source.matchAll(DEFINITION)) {
    const name = match[1] ?? match[2] ?? "";
    const type = attempt(() => new Reader(source, match.index + match[0].length).union());
    definitions.set(name, type && !definitions.has(name) ? type : UNKNOWN);
  }
  return definitions;
}

/**
 * Replaces the names in a type with their definitions.
 *
 * @param {Type} type
 * @param {Map<string, Type>} definitions
 * @param {string[]} outer the names whose definitions are being replaced
 * @returns {Alternative[]}
 */
function resolve(type, definitions, outer = []) {
  return type.flatMap((member) => {
    if (typeof member !== "string") return [member];
    const definition = outer.includes(member) ? undefined : definitions.get(member);
    return resolve(definition ?? UNKNOWN, definitions, [...outer, member]);
  });
}

/**
 * Returns the lines of a layout for a type and its parts, the outer ones first.
 *
 * @param {string} root
 * @param {Type} type
 * @param {Map<string, Type>} definitions
 */
function describe(root, type, definitions) {
  const lines = [];
  const pending = new Map([[root, type]]);
  for (const [path, union] of pending) {
    const members = resolve(union, definitions);
    const words = new Set(members.map(({ word }) => word));
    if (words.size === 0 || words.has("unknown")) continue;
    lines.push(`type of ${path}: ${[...words].sort().join(", ")}`);

    const parts = members.flatMap((member) => Object.entries(member.parts ?? {}));
    const fields = new Set(parts.flatMap(([step]) => (step === "[]" ? [] : [step.slice(1)])));
    if (fields.size > 0) lines.push(`fields of ${path}: ${[...fields].sort().join(", ")}`);
    for (const [step, part] of pending.size < PARTS_MAX ? parts : []) {
      pending.set(path + step, [...(pending.get(path + step) ?? []), ...part]);
    }
  }
  return lines;
}

/**
 * Returns the lines for the type arguments of each declaration whose name is a literal. A name that
 * occurs with different types, perhaps once in a comment, has none.
 *
 * @param {string[]} sources
 */
export function findTypes(sources) {
  /** @type {Map<string, Record<string, string[]>>} */
  const found = new Map();
  for (const source of sources) {
    const definitions = findDefinitions(source);
    for (const { 0: text, 1: kind = "", index } of source.matchAll(DECLARATION)) {
      const reader = new Reader(source, index + text.length);
      const [first, second] = attempt(() => reader.typeArguments()) ?? [];
      const literal = first && reader.accept("(") ? attempt(() => reader.next()) : undefined;
      if (!first || !literal || !/^["']./.test(literal) || !reader.accept(",", ")")) continue;

      const types = kind.endsWith("Join")
        ? { left: first, right: second }
        : { value: second ?? first };
      const lines = Object.fromEntries(
        Object.entries(types).map(([path, type]) => [
          path,
          describe(path, type ?? [], definitions),
        ]),
      );
      const name = literal.slice(1, -1);
      const isAmbiguous = JSON.stringify(found.get(name) ?? lines) !== JSON.stringify(lines);
      found.set(name, isAmbiguous ? {} : lines);
    }
  }
  return Object.fromEntries(found);
}
