/**
 * Patches the *engine*: StarlingMonkey, the WebAssembly build of SpiderMonkey in componentize-js.
 *
 * The engine has no settings for three things that a module needs: earlier garbage collection, a
 * report of unhandled rejections, and a way to run the event loop. Each patch overwrites bytes in
 * place, so no other code or data moves. The locations are valid for one build only, which is
 * identified by its hash.
 *
 * `test/upstream/README.md` in the repository has a reproduction of each problem, and describes how
 * to find the locations in a new release.
 */

import { createHash } from "node:crypto";

/** @typedef {{ offset: number, bytes: number }} Body The range of a function's body in the file. */

/** The locations in the pinned engine, as printed by `test/upstream/locate.mjs`. */
export const LOCATIONS = {
  /** The hash of the only engine that the other locations apply to. */
  sha256: "6094cd93d966f9bec9b01332db6e0eedbaf22f60b745c9f823f21e33cbd4d365",
  /** The file offset of the `i64.const` operand with the default of `gcZoneAllocThresholdBase`. */
  heapThresholdOffset: 2282634,
  /** The file offset of the `i64.const` operand with the default of `mallocThresholdBase`. */
  mallocThresholdOffset: 2282514,
  /** The body of `rejection_tracker(cx, mutedErrors, promise, state, data)`. */
  rejectionTracker: { offset: 2259329, bytes: 2094 },
  /** An error message that only the tracker uses: its offset in the file and address in memory. */
  trackerMessage: { offset: 9455757, address: 1245684 },
  /** The function index of `JS_SetProperty(cx, object, name, value)`. */
  setPropertyIndex: 7880,
  /** The body of `queueMicrotask(cx, argc, vp)`. */
  queueMicrotask: { offset: 2420398, bytes: 411 },
  /** The function index of `run_event_loop(engine)`. */
  runEventLoopIndex: 5216,
  /** The address of `Runtime.engine`, the pointer that is passed to `run_event_loop`. */
  engineAddress: 2384820,
  /** The offset of the field `status` in `JSContext`. */
  statusFieldOffset: 1096,
};

const MIB = 1n << 20n;

/** The value that replaces the defaults of both garbage collection thresholds. */
const THRESHOLD_BYTES = 4n * MIB;

/**
 * The defaults of the thresholds in SpiderMonkey's `GCSchedulingTunables`. Its constructor writes
 * each together with the next 32-bit field, as one 64-bit constant.
 */
export const DEFAULT_THRESHOLDS = {
  heap: { bytes: 27n * MIB, nextField: 100n * MIB },
  malloc: { bytes: 38n * MIB, nextField: MIB },
};

/** The lowest value of `JSContext.status` at which an exception is pending. */
export const STATUS_THROWING = 2;

/** WebAssembly opcodes. */
export const OP = {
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
 * Encodes a non-negative number as LEB128, in a form that is valid both as signed and as unsigned.
 *
 * @param {bigint | number} number
 */
export function leb128(number) {
  const bytes = [];
  let rest = BigInt(number);
  for (; rest >= 0x40n; rest >>= 7n) bytes.push(Number(rest & 0x7fn) | 0x80);
  return [...bytes, Number(rest)];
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
  const { heap, malloc } = DEFAULT_THRESHOLDS;
  // The high half determines the length of the encoding, so no other code moves.
  engine.set(leb128((heap.nextField << 32n) | THRESHOLD_BYTES), LOCATIONS.heapThresholdOffset);
  engine.set(leb128((malloc.nextField << 32n) | THRESHOLD_BYTES), LOCATIONS.mallocThresholdOffset);
}

/**
 * Makes the engine report rejected promises without a handler to `src/runtime/promises.ts`.
 *
 * The engine has no `unhandledrejection` event. Its tracker adds such promises to a set that no script
 * can read, and that only grows. This replaces the tracker with `promise.$logmillHandled = state`. The
 * name of that property overwrites the tracker's error message.
 *
 * @param {Buffer} engine
 */
function exposeRejections(engine) {
  const { rejectionTracker, trackerMessage, setPropertyIndex } = LOCATIONS;
  // The indexes of the parameters. `value` reuses the last one, `data`, as a local variable.
  const cx = 0;
  const promise = 2;
  const state = 3;
  const value = 4;
  // The index of the global variable that has the stack pointer.
  const stack = 0;

  replaceBody(engine, rejectionTracker, [
    // Pushes the state as a JavaScript number.
    [OP.globalGet, stack, OP.i32Const, 16, OP.i32Sub, OP.localTee, value, OP.globalSet, stack],
    [OP.localGet, value, OP.localGet, state, OP.f64FromI32, OP.f64Store, 3, 0],
    // Sets the property.
    [OP.localGet, cx, OP.localGet, promise, OP.i32Const, ...leb128(trackerMessage.address)],
    [OP.localGet, value, OP.call, ...leb128(setPropertyIndex), OP.drop],
    // Pops the number.
    [OP.localGet, value, OP.i32Const, 16, OP.i32Add, OP.globalSet, stack],
  ]);
  engine.write("$logmillHandled\0", trackerMessage.offset);
}

/**
 * Turns `queueMicrotask`, which the SDK replaces anyway, into a function that runs the event loop.
 *
 * The engine runs promise jobs only after an export's function has returned, and no script can tell
 * whether any are waiting. So in a call that handles a batch, the jobs of one record would run while
 * another record is being handled. While an export is in progress, the loop returns once it has
 * nothing left to run.
 *
 * @param {Buffer} engine
 */
function exposeEventLoop(engine) {
  const { queueMicrotask, engineAddress, runEventLoopIndex, statusFieldOffset } = LOCATIONS;
  const cx = 0;

  replaceBody(engine, queueMicrotask, [
    [OP.i32Const, ...leb128(engineAddress), OP.i32Load, 2, 0],
    [OP.call, ...leb128(runEventLoopIndex), OP.drop],
    // Succeeds unless an exception is pending.
    [OP.localGet, cx, OP.i32Load, 2, ...leb128(statusFieldOffset)],
    [OP.i32Const, STATUS_THROWING, OP.i32LessThan],
  ]);
}

/**
 * Overwrites a function's body with shorter code that declares no locals, and pads it with `nop`.
 *
 * @param {Buffer} engine
 * @param {Body} body
 * @param {number[][]} code
 */
function replaceBody(engine, { offset, bytes }, code) {
  const body = engine.subarray(offset, offset + bytes);
  body.fill(OP.nop).set([0, ...code.flat()]);
  body[body.length - 1] = OP.end;
}

/**
 * Returns a patched copy of the engine, or undefined if the engine is not the pinned one.
 *
 * @param {Uint8Array} engine
 */
export function patchEngine(engine) {
  if (createHash("sha256").update(engine).digest("hex") !== LOCATIONS.sha256) return undefined;

  const patched = Buffer.from(engine);
  lowerGcThresholds(patched);
  exposeRejections(patched);
  exposeEventLoop(patched);
  return patched;
}
