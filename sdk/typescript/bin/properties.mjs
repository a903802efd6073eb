/**
 * Lists the characters that Unicode property escapes such as `\p{Lu}` match, for
 * `src/runtime/regexp.ts`. The engine lacks that data, so it is taken from Node at build time.
 */

/**
 * All code points, as two ranges. In a single string, the last high surrogate would pair with the
 * first low one.
 */
const PARTS = [
  [0, 0xdbff],
  [0xdc00, 0x10ffff],
];
/** The most code points that are passed to one call of `String.fromCodePoint`. */
const CHUNK = 0x2000;

/**
 * Returns a string with all code points of a range.
 *
 * @param {number[]} part the first and the last code point
 */
function characters([first = 0, last = 0]) {
  let text = "";
  for (let from = first; from <= last; from += CHUNK) {
    const points = new Uint32Array(Math.min(CHUNK, last + 1 - from)).map(
      (_, index) => from + index,
    );
    text += Reflect.apply(String.fromCodePoint, undefined, points);
  }
  return text;
}

/**
 * Formats a run of consecutive characters as a range of a character class, `\u{FIRST}-\u{LAST}`.
 *
 * @param {string} run consecutive characters
 */
function toRange(run) {
  const ends = [run, [...run.slice(-2)].at(-1) ?? ""];
  return ends.map((text) => `\\u{${text.codePointAt(0)?.toString(16)}}`).join("-");
}

/**
 * Returns the character ranges of each property escape that occurs anywhere in a script, even in a
 * string such as the pattern of a JSON Schema.
 *
 * @param {string} script
 * @returns {Record<string, string>}
 */
export function listProperties(script) {
  const escapes = [...new Set(script.match(/\\[pP]\{[\w=]+\}/g))];
  const texts = escapes.length > 0 ? PARTS.map(characters) : [];
  return Object.fromEntries(
    escapes.flatMap((escape) => {
      let runs;
      try {
        runs = new RegExp(`${escape}+`, "gu");
      } catch {
        return [];
      }
      const ranges = texts.flatMap((text) => text.match(runs) ?? []).map(toRange);
      return [[escape, ranges.join("")]];
    }),
  );
}
