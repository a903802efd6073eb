/** A seeded source of random bytes for tests. */

import type { Bytes } from "../bytes.js";

/** The amount by which each step of SplitMix64 increases its state. */
const STEP = 0x9e37_79b9_7f4a_7c15n;
/** The number of steps between two random streams of one seed. No test takes that many. */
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
