/**
 * Makes the engine collect garbage early enough for the default memory limit of 64 MiB.
 *
 * SpiderMonkey collects once its heap has reached a multiple of 27 MiB, or its other allocations a
 * multiple of 38 MiB. So any module would exceed the limit after some 40,000 small records. Neither a
 * script nor componentize-js can start a collection or set these thresholds
 * (https://github.com/bytecodealliance/StarlingMonkey/issues/204), so this changes their defaults in
 * the engine's code. The thresholds still grow with the live data.
 */

const MIB = 1n << 20n;
const THRESHOLD_BYTES = 4n * MIB;
const I64_CONST = 0x42;

/**
 * The fields `gcZoneAllocThresholdBase` and `mallocThresholdBase` of `GCSchedulingTunables`. Its
 * constructor writes each together with the next field, as one 64-bit constant.
 */
const THRESHOLDS = [
  { bytes: 27n * MIB, next: 100n * MIB },
  { bytes: 38n * MIB, next: MIB },
];

/**
 * Encodes the instruction for a constant of two positive 32-bit halves.
 *
 * @param {bigint} low
 * @param {bigint} high
 */
function instruction(low, high) {
  const bytes = [I64_CONST];
  let rest = (high << 32n) | low;
  for (; rest >= 0x40n; rest >>= 7n) bytes.push(Number(rest & 0x7fn) | 0x80);
  return Buffer.from([...bytes, Number(rest)]);
}

/**
 * Returns the changed engine, or undefined unless it has each constant exactly once.
 *
 * @param {Uint8Array} engine
 */
export function lowerGcThresholds(engine) {
  const changed = Buffer.from(engine);
  for (const { bytes, next } of THRESHOLDS) {
    const old = instruction(bytes, next);
    const index = changed.indexOf(old);
    if (index < 0 || index !== changed.lastIndexOf(old)) return undefined;
    // The high half determines the length, so no other code moves.
    instruction(THRESHOLD_BYTES, next).copy(changed, index);
  }
  return changed;
}
