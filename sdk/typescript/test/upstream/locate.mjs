/**
 * Finds what the builder patches in a release of componentize-js: `node locate.mjs [PACKAGE_DIR]`.
 *
 * The engine has no symbol names. So a function is identified by a string that only it uses, and a
 * constant by the instructions around it. A search that has no result, or several, is an error.
 */

import { createHash } from "node:crypto";
import { readFileSync } from "node:fs";
import { join } from "node:path";
import { fileURLToPath, pathToFileURL } from "node:url";

import { DEFAULT_THRESHOLDS, OP, STATUS_THROWING, leb128 } from "../../bin/engine.mjs";

/** The directory of the pinned release. */
export const PINNED = fileURLToPath(
  new URL("../node_modules/@bytecodealliance/componentize-js", import.meta.url),
);

const SECTION = { import: 2, export: 7, code: 10, data: 11 };
const KIND_FUNCTION = 0;
const I32_GREATER_OR_EQUAL = 0x4e;

/** Matches a LEB128 number in code that is decoded as Latin-1. */
const NUMBER = "([\\x80-\\xff]{0,4}[\\x00-\\x7f])";

/** Reads the values of WebAssembly's binary format. */
class Reader {
  /** @param {Buffer} bytes */
  constructor(bytes, offset = 0) {
    this.bytes = bytes;
    this.offset = offset;
  }

  /** Reads an unsigned LEB128 number. */
  number() {
    let number = 0;
    for (let factor = 1; ; factor *= 0x80) {
      const byte = this.bytes.readUInt8(this.offset++);
      number += (byte & 0x7f) * factor;
      if (byte < 0x80) return number;
    }
  }

  /** Skips bytes that are prefixed with their length, and returns their range. */
  range() {
    const bytes = this.number();
    const offset = this.offset;
    this.offset += bytes;
    return { offset, bytes };
  }

  /**
   * Reads a list that is prefixed with its length.
   *
   * @template T
   * @param {(reader: Reader, index: number) => T} readItem
   */
  list(readItem) {
    return Array.from({ length: this.number() }, (_, index) => readItem(this, index));
  }
}

/**
 * Returns the functions, exports and data segments of a core module.
 *
 * @param {Buffer} wasm
 */
function parse(wasm) {
  const sections = new Map();
  for (const reader = new Reader(wasm, 8); reader.offset < wasm.length;) {
    sections.set(reader.number(), reader.range().offset);
  }
  const section = (/** @type {number} */ id) => new Reader(wasm, sections.get(id));
  const text = (/** @type {{ offset: number, bytes: number }} */ { offset, bytes }) =>
    wasm.toString("latin1", offset, offset + bytes);

  const imports = section(SECTION.import).list((reader) => {
    const name = `${text(reader.range())}.${text(reader.range())}`;
    if (reader.number() !== KIND_FUNCTION) throw new Error(`the import ${name} is no function`);
    return { name, type: reader.number() };
  });
  const exports = section(SECTION.export).list((reader) => {
    return { name: text(reader.range()), kind: reader.number(), index: reader.number() };
  });
  const functions = section(SECTION.code).list((reader, position) => {
    const body = reader.range();
    return { index: imports.length + position, body, code: text(body) };
  });
  const segments = section(SECTION.data).list((reader) => {
    // An active segment begins with `0 i32.const ADDRESS end`.
    reader.offset += 2;
    const address = reader.number();
    reader.offset += 1;
    return { address, ...reader.range() };
  });
  return { exports, functions, segments };
}

/**
 * @template T
 * @param {string} description
 * @param {T[]} candidates
 */
function only(description, candidates) {
  const [first] = candidates;
  if (first === undefined || candidates.length > 1) {
    throw new Error(`expected one ${description}, found ${candidates.length}`);
  }
  return first;
}

/**
 * Returns a regular expression's source that matches these bytes.
 *
 * @param {number[]} bytes
 */
function literal(...bytes) {
  return bytes.map((byte) => `\\x${byte.toString(16).padStart(2, "0")}`).join("");
}

/**
 * Returns the number at {@link NUMBER} in the only match of a pattern.
 *
 * @param {string} description
 * @param {string} code
 * @param {string} pattern
 */
function findNumber(description, code, pattern) {
  const match = only(description, [...code.matchAll(new RegExp(pattern, "gs"))]);
  return new Reader(Buffer.from(String(match[1]), "latin1")).number();
}

/**
 * Returns the `LOCATIONS` of `bin/engine.mjs` for a release.
 *
 * @param {string} directory The release's package.
 */
export function locateInEngine(directory) {
  const wasm = readFileSync(join(directory, "lib/starlingmonkey_embedding.wasm"));
  const { exports, functions, segments } = parse(wasm);

  /** Finds a string, and the only function that has its address as a constant. */
  function findUser(/** @type {string} */ text) {
    const uses = [];
    for (const segment of segments) {
      const data = wasm.subarray(segment.offset, segment.offset + segment.bytes);
      for (let at = data.indexOf(text); at >= 0; at = data.indexOf(text, at + 1)) {
        const string = { offset: segment.offset + at, address: segment.address + at };
        const constant = literal(OP.i32Const, ...leb128(string.address));
        const pattern = new RegExp(constant);
        const users = functions.filter(({ code }) => pattern.test(code));
        uses.push(...users.map((user) => ({ ...user, string, constant })));
      }
    }
    return only(`function that uses ${JSON.stringify(text)}`, uses);
  }

  /** Finds the operand of the only instruction that has a threshold's default. */
  function findThreshold(/** @type {{ bytes: bigint, nextField: bigint }} */ threshold) {
    const operand = leb128((threshold.nextField << 32n) | threshold.bytes);
    const pattern = new RegExp(literal(OP.i64Const, ...operand), "g");
    const offsets = functions.flatMap(({ body, code }) =>
      [...code.matchAll(pattern)].map((match) => body.offset + match.index + 1),
    );
    return only(`threshold of ${threshold.bytes} bytes`, offsets);
  }

  const tracker = findUser("Adding an unhandled rejected promise");
  const eventLoop = findUser("cannot run event loop");
  const initializer = findUser("$source_mod\0");
  const callIndex = exports.find(({ name }) => name === "call")?.index;
  const call = only(
    "export `call`",
    functions.filter(({ index }) => index === callIndex),
  );

  // `JS_SetProperty(cx, global, "$source_mod", value)`: one more argument lies before the call.
  const setProperty = `${initializer.constant}.{1,12}?${literal(OP.call)}${NUMBER}`;
  // `Runtime.engine->run_event_loop()`
  const loadAndRun = literal(OP.i32Load, 2, 0, OP.call, ...leb128(eventLoop.index));
  const engine = `${literal(OP.i32Const)}${NUMBER}${loadAndRun}`;
  // The inlined `JS_IsExceptionPending(cx)`, which is `cx->status >= Throwing`.
  const isThrowing = literal(OP.i32Const, STATUS_THROWING, I32_GREATER_OR_EQUAL);
  const status = `${literal(OP.i32Load, 2)}${NUMBER}${isThrowing}`;

  return {
    sha256: createHash("sha256").update(wasm).digest("hex"),
    heapThresholdOffset: findThreshold(DEFAULT_THRESHOLDS.heap),
    mallocThresholdOffset: findThreshold(DEFAULT_THRESHOLDS.malloc),
    rejectionTracker: tracker.body,
    trackerMessage: tracker.string,
    setPropertyIndex: findNumber("call of JS_SetProperty", initializer.code, setProperty),
    queueMicrotask: findUser("queueMicrotask\0").body,
    runEventLoopIndex: eventLoop.index,
    engineAddress: findNumber("call of run_event_loop", call.code, engine),
    statusFieldOffset: findNumber("check for an exception", eventLoop.code, status),
  };
}

/**
 * Returns the lines of a release that `bin/bindings.mjs` depends on, as `FILE:LINE: TEXT`.
 *
 * @param {string} directory The release's package.
 */
export function locateBindings(directory) {
  const file = "src/componentize.js";
  const lines = readFileSync(join(directory, file), "utf8")
    .split("\n")
    .map((text, index) => `${file}:${index + 1}: ${text.trim()}`);
  const expected = [
    "import { splicer } from '../lib/spidermonkey-embedding-splicer.js'",
    "jsBindings, exports, imports } = splicer.spliceBindings(",
    "writeFile(initializerPath, jsBindings)",
  ];
  return expected.map((text) =>
    only(
      `line with "${text}"`,
      lines.filter((line) => line.includes(text)),
    ),
  );
}

if (import.meta.url === pathToFileURL(process.argv[1] ?? "").href) {
  const directory = process.argv[2] ?? PINNED;
  console.log("LOCATIONS =", locateInEngine(directory));
  console.log(locateBindings(directory).join("\n"));
}
