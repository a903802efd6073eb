/** The random bytes of a test. */

import type { Bytes } from "../bytes.js";

const STEP = 0x9e37_79b9_7f4a_7c15n;
/** The distance between two streams in steps, which no test covers. */
const STREAM_STEPS = 1n << 40n;

/**
 * Returns a source of random bytes: SplitMix64 with one byte per step, as in the Rust SDK's test host.
 * The streams of one seed do not overlap.
 */
export function createRandom(seed: number, stream = 0): (count: number) => Bytes {
  let state = BigInt(seed) + BigInt(stream) * STREAM_STEPS * STEP;
  return (count) =>
    new Uint8Array(count).map(() => {
      state = BigInt.asUintN(64, state + STEP);
      let z = BigInt.asUintN(64, (state ^ (state >> 30n)) * 0xbf58_476d_1ce4_e5b9n);
      z = BigInt.asUintN(64, (z ^ (z >> 27n)) * 0x94d0_49bb_1331_11ebn);
      return Number((z ^ (z >> 31n)) & 0xffn);
    });
}
