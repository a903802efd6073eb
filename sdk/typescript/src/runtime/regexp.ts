/**
 * Adds Unicode property escapes, such as `\p{L}`, to the engine's regular expressions. The builder turns each
 * literal with one into a call of `RegExp`, and lists the characters in `bin/properties.mjs`.
 */

/** The ranges of characters that each escape stands for, as the content of a character class. */
export type Properties = Readonly<Partial<Record<string, string>>>;

/** Matches a property escape, any other escape, or a bracket of a character class. */
const TOKEN = /\\[pP]\{[^}]*\}|\\.|[[\]]/gs;
const CACHED_MAX = 256;

/**
 * Replaces each property escape in a pattern with its ranges of characters. The pattern must have
 * the flag `u` or `v`; only with `v` can classes nest.
 */
export function expand(pattern: string, flags: string, properties: Properties): string {
  const canNest = flags.includes("v");
  let isInClass = false;
  return pattern.replace(TOKEN, (token) => {
    if (token.length === 1) isInClass = token === "[";
    if (token.length <= 2) return token;
    const ranges = properties[token];
    if (ranges === undefined) {
      throw new SyntaxError(
        `${token} is invalid, or does not occur literally in the module's source`,
      );
    }
    return isInClass && !canNest ? ranges : `[${ranges}]`;
  });
}

/** Replaces the global `RegExp` with one that expands these property escapes. */
export function addPropertyEscapes(properties: Properties): void {
  const Native = RegExp;
  // Without a cache, a literal in a function would be expanded and parsed in each call.
  const cached = new Map<string, RegExp>();
  function convert(args: unknown[]): unknown[] {
    const [pattern, flags] = args;
    if (typeof pattern !== "string" || typeof flags !== "string") return args;
    if (!/[uv]/.test(flags) || !/\\[pP]\{/.test(pattern)) return args;
    const key = `${flags}/${pattern}`;
    if (!cached.has(key)) {
      if (cached.size >= CACHED_MAX) cached.clear();
      cached.set(key, new Native(expand(pattern, flags, properties), flags));
    }
    return [cached.get(key), flags];
  }
  globalThis.RegExp = Native.prototype.constructor = new Proxy(Native, {
    construct: (_, args, target) => Reflect.construct(Native, convert(args), target),
    apply: (_, self, args) => Reflect.apply(Native, self, convert(args)),
  });
}
