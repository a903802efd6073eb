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

/** The body of `queueMicrotask(cx, argc, vp)`, the function that uses this name. */
const QUEUE_MICROTASK = { offset: 2_420_398, bytes: 411 };
/** The index of `run_event_loop(engine)`, which uses the text "cannot run event loop ...". */
const RUN_EVENT_LOOP = 5216n;
/** The address of `Runtime.engine`, which the export `call` passes to it. */
const ENGINE = 2_384_820n;
/** The field `status` of `JSContext`, and its least value with a pending exception. */
const STATUS = { offset: 1096n, throwing: 2 };

const OP = {
  nop: 0x01,
  end: 0x0b,
  call: 0x10,
  drop: 0x1a,
  localGet: 0x20,
  localTee: 0x22,
  globalGet: 0x23,
  globalSet: 0x24,
  i32Load: 0x28,
  f64Store: 0x39,
  i32Const: 0x41,
  i64Const: 0x42,
  i32LessThan: 0x48,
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
 * Makes the engine tell `src/runtime/promises.ts` about rejected promises without a handler.
 *
 * The engine has no `unhandledrejection` event. Its tracker adds such promises to a set that no script
 * can read, and that only grows. This replaces the tracker with `promise.$logmillHandled = state`.
 *
 * @param {Buffer} engine
 */
function exposeRejections(engine) {
  // `value` reuses the last parameter.
  const [cx, promise, state, value, stack] = [0, 2, 3, 4, 0];
  const code = [
    // Pushes the state as a JavaScript number.
    [OP.globalGet, stack, OP.i32Const, 16, OP.i32Sub, OP.localTee, value, OP.globalSet, stack],
    [OP.localGet, value, OP.localGet, state, OP.f64FromI32, OP.f64Store, 3, 0],
    // Sets the property.
    [OP.localGet, cx, OP.localGet, promise, OP.i32Const, ...leb128(MESSAGE.address)],
    [OP.localGet, value, OP.call, ...leb128(SET_PROPERTY), OP.drop],
    // Pops the number.
    [OP.localGet, value, OP.i32Const, 16, OP.i32Add, OP.globalSet, stack],
  ];
  replaceBody(engine, TRACKER, code);
  engine.write("$logmillHandled\0", MESSAGE.offset);
}

/**
 * Turns `queueMicrotask`, which the SDK replaces anyway, into a function that runs the event loop.
 *
 * The engine runs promises only after an export has returned, and no script can tell whether any are
 * waiting. In a batch call, those of one record would continue in the attempt at another. While an
 * export is in progress, the loop returns once it has nothing left to run.
 *
 * @param {Buffer} engine
 */
function exposeEventLoop(engine) {
  const cx = 0;
  replaceBody(engine, QUEUE_MICROTASK, [
    [OP.i32Const, ...leb128(ENGINE), OP.i32Load, 2, 0],
    [OP.call, ...leb128(RUN_EVENT_LOOP), OP.drop],
    // Succeeds unless an exception is pending.
    [OP.localGet, cx, OP.i32Load, 2, ...leb128(STATUS.offset)],
    [OP.i32Const, STATUS.throwing, OP.i32LessThan],
  ]);
}

/**
 * Replaces a function with shorter code that has no locals.
 *
 * @param {Buffer} engine
 * @param {{ offset: number, bytes: number }} place
 * @param {number[][]} code
 */
function replaceBody(engine, { offset, bytes }, code) {
  const body = engine.subarray(offset, offset + bytes);
  body.fill(OP.nop).set([0, ...code.flat()]);
  body[body.length - 1] = OP.end;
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
  exposeEventLoop(changed);
  return changed;
}
