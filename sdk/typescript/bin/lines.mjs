/**
 * Converts a source map to the line map of `src/runtime/lines.ts`. A source map must be decoded from
 * its start, which the engine could not do within the deadline of a call.
 */

const BASE64 = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz0123456789+/";

/**
 * Decodes the Base64 VLQ numbers of one segment of a source map.
 *
 * @param {string} segment
 */
function decodeSegment(segment) {
  const numbers = [];
  let value = 0;
  let shift = 0;
  for (const char of segment) {
    const digit = BASE64.indexOf(char);
    value |= (digit & 31) << shift;
    shift += 5;
    if (digit & 32) continue;
    numbers.push(value & 1 ? -(value >>> 1) : value >>> 1);
    value = shift = 0;
  }
  return numbers;
}

/**
 * Returns the line map for a source map. For each line of the bundle, it keeps only the columns at
 * which the source file or line changes.
 *
 * @param {{ sources: string[], mappings: string }} sourceMap
 * @param {(source: string) => string} rename names a source file; an empty name leaves it out
 */
export function createLineMap({ sources, mappings }, rename) {
  const files = sources.map(rename);
  let file = 0;
  let line = 1;
  const lines = mappings.split(";").map((segments) => {
    const kept = [];
    let column = 0;
    let previous = "";
    for (const segment of segments.split(",")) {
      const [columnStep = 0, fileStep, lineStep = 0] = decodeSegment(segment);
      column += columnStep;
      if (fileStep === undefined) continue;
      file += fileStep;
      line += lineStep;
      const place = `${file},${line}`;
      if (files[file] && place !== previous) kept.push(`${column},${place}`);
      previous = place;
    }
    return kept.join(" ");
  });
  // The map itself becomes the first line of the bundle.
  return { files, lines: `;${lines.join(";")}` };
}
