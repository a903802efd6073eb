/** Changes the code of the engine, where it has no setting for what a module needs. */

import { createHash } from "node:crypto";

/** Of the engine in the pinned version of componentize-js. The positions below apply to no other. */
const SHA256 = "6094cd93d966f9bec9b01332db6e0eedbaf22f60b745c9f823f21e33cbd4d365";

const MIB = 1n << 20n;
const THRESHOLD_BYTES = 4n * MIB;

/**
 * The fields `gcZoneAllocThresholdBase` and `mallocThresholdBase` of `GCSchedulingTunables`. Its
 * constructor writes each together with the next field, as one 64-bit constant.
 */
const THRESHOLDS = [
  { bytes: 27n * MIB, next: 100n * MIB },
  { bytes: 38n * MIB, next: MIB },
];

/** The body of `rejection_tracker(cx, mutedErrors, promise, state, data)`, which uses `MESSAGE`. */
const TRACKER = { offset: 2_259_329, bytes: 2094 };
/** The text "Adding an unhandled rejected promise ...", in the file and in memory. */
const MESSAGE = { offset: 9_455_757, address: 1_245_684n };
/** The index of `JS_SetProperty(cx, object, name, value)`, the function that gets "$source_mod". */
const SET_PROPERTY = 7880n;

const OP = {
  nop: 0x01,
  end: 0x0b,
  call: 0x10,
  drop: 0x1a,
  localGet: 0x20,
  localTee: 0x22,
  globalGet: 0x23,
  globalSet: 0x24,
  f64Store: 0x39,
  i32Const: 0x41,
  i64Const: 0x42,
  i32Add: 0x6a,
  i32Sub: 0x6b,
  f64FromI32: 0xb7,
};

/**
 * Encodes a positive number as LEB128.
 *
 * @param {bigint} value
 */
function leb128(value) {
  const bytes = [];
  for (; value >= 0x40n; value >>= 7n) bytes.push(Number(value & 0x7fn) | 0x80);
  return [...bytes, Number(value)];
}

/**
 * Makes the engine collect garbage early enough for the default memory limit of 64 MiB.
 *
 * SpiderMonkey collects once its heap has reached a multiple of 27 MiB, or its other allocations a
 * multiple of 38 MiB. So any module would exceed the limit after some 40,000 small records. Neither a
 * script nor componentize-js can start a collection or set these thresholds
 * (https://github.com/bytecodealliance/StarlingMonkey/issues/204), so this changes their defaults in
 * the engine's code. The thresholds still grow with the live data.
 *
 * @param {Buffer} engine
 */
function lowerGcThresholds(engine) {
  for (const { bytes, next } of THRESHOLDS) {
    const index = engine.indexOf(Buffer.from([OP.i64Const, ...leb128((next << 32n) | bytes)]));
    // The high half determines the length, so no other code moves.
    engine.set(leb128((next << 32n) | THRESHOLD_BYTES), index + 1);
  }
}

/**
 * Makes the engine tell `src/runtime/rejections.ts` about rejected promises without a handler.
 *
 * The engine has no `unhandledrejection` event. Its tracker adds such promises to a set that no script
 * can read, and that only grows. This replaces the tracker with `promise.$logmillHandled = state`.
 *
 * @param {Buffer} engine
 */
function exposeRejections(engine) {
  const [cx, promise, state, value, stack] = [0, 2, 3, 4, 0];
  const code = [
    // The number of locals; `value` reuses the last parameter.
    [0],
    // Pushes the state as a JavaScript number.
    [OP.globalGet, stack, OP.i32Const, 16, OP.i32Sub, OP.localTee, value, OP.globalSet, stack],
    [OP.localGet, value, OP.localGet, state, OP.f64FromI32, OP.f64Store, 3, 0],
    // Sets the property.
    [OP.localGet, cx, OP.localGet, promise, OP.i32Const, ...leb128(MESSAGE.address)],
    [OP.localGet, value, OP.call, ...leb128(SET_PROPERTY), OP.drop],
    // Pops the number.
    [OP.localGet, value, OP.i32Const, 16, OP.i32Add, OP.globalSet, stack],
  ];
  const body = engine.subarray(TRACKER.offset, TRACKER.offset + TRACKER.bytes);
  body.fill(OP.nop).set(code.flat());
  body[body.length - 1] = OP.end;
  engine.write("$logmillHandled\0", MESSAGE.offset);
}

/**
 * Returns the changed engine, or undefined if it is not the pinned one.
 *
 * @param {Uint8Array} engine
 */
export function patchEngine(engine) {
  if (createHash("sha256").update(engine).digest("hex") !== SHA256) return undefined;
  const changed = Buffer.from(engine);
  lowerGcThresholds(changed);
  exposeRejections(changed);
  return changed;
}
