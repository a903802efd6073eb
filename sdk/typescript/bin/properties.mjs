/** Lists the characters of Unicode property escapes for `src/runtime/regexp.ts`. Node has the data. */

/** Between them, a high surrogate would precede a low one. */
const PARTS = [
  [0, 0xdbff],
  [0xdc00, 0x10ffff],
];
const CHUNK = 0x2000;

/** @param {number[]} part its first and last code point */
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

/** @param {string} run consecutive characters */
function toRange(run) {
  const ends = [run, [...run.slice(-2)].at(-1) ?? ""];
  return ends.map((text) => `\\u{${text.codePointAt(0)?.toString(16)}}`).join("-");
}

/**
 * Returns the ranges of each escape that occurs anywhere in a script, such as `\p{Lu}` in the pattern of a
 * JSON Schema.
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
      return [
        [
          escape,
          texts
            .flatMap((text) => text.match(runs) ?? [])
            .map(toRange)
            .join(""),
        ],
      ];
    }),
  );
}
