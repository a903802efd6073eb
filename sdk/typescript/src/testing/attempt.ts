/** One call of a module in a test: the broker's limits, and the changes to undo unless it is done. */

import { type Bytes, byteLength, compareText, toBytes } from "../bytes.js";
import type { ConsumerHost, StreamHost } from "../host.js";
import type { Position } from "../services.js";
import type { Due, Entry, Timer } from "../stream/keyed.js";
import type { Memory } from "./host.js";
import { type EntryId, type Lane, type Stored, keyId } from "./lane.js";

const KEY_BYTES_MAX = 4 << 10;
const NAME_BYTES_MAX = 1 << 10;
const VALUE_BYTES_MAX = 1 << 20;
const CALL_BYTES_MAX = 2 << 20;
/** The cost of a change besides its name and value. */
const OVERHEAD_BYTES = 128;
const PAGE_BYTES = 1 << 20;
/** The most timers in a row that may each set the next to a time that has passed. */
const DEPTH_MAX = 65_536;
/** They are not counted if, at their interval, they would reach the clock within this many steps. */
const CATCH_UP_MAX = 1 << 24;

/** A failed attempt. */
export interface Failure {
  readonly kind: "failed";
  /** The broker's name for the cause, such as `error`, `missing-key`, `state-limit` or `not-granted`. */
  readonly reason: string;
  /** The text that the broker would store with a dead letter. */
  readonly detail: string;
  /** The value that the module threw. */
  readonly error?: unknown;
}

/** The record or timer of an attempt. */
export interface Subject {
  readonly key: Bytes | undefined;
  readonly position: Position;
  readonly eventTimeMs: number;
  readonly fired?: { readonly timer: Timer; readonly depth: number };
}

export class Attempt {
  /** The broker aborts a call at such a failure, so it stands even if the module catches it. */
  aborted: Failure | undefined;
  readonly #memory: Memory;
  readonly #lane: Lane;
  readonly #subject: Subject;
  readonly #undo: (() => void)[] = [];
  /** The size of the last change of each name, and their sum. */
  readonly #changes = new Map<string, number>();
  #changedBytes = 0;

  constructor(memory: Memory, lane: Lane, subject: Subject) {
    this.#memory = memory;
    this.#lane = lane;
    this.#subject = subject;
  }

  readonly consumer: ConsumerHost = {
    get: (key) => {
      this.#checkSize("a key", byteLength(key), NAME_BYTES_MAX);
      return this.#memory.get(key);
    },
    set: (key, value) => this.#changeState(key, toBytes("a state value", value)),
    delete: (key) => this.#changeState(key, undefined),
    claimKey: (key) => this.#memory.claimKey(key),
    send: (request) => this.#memory.send(request),
  };

  readonly stream: StreamHost = {
    get: (name) => this.#lane.get(this.#id(name))?.value.slice(),
    set: (name, value, due) => {
      const depth = due?.isTimer ? this.#depth(name, due) : 0;
      const id = this.#id(name);
      this.#changeEntry(id, {
        ...id,
        value: new Uint8Array(toBytes("a value", value)),
        due,
        depth,
      });
    },
    delete: (name) => this.#changeEntry(this.#id(name), undefined),
    scan: (prefix, after, max) => this.#scan(prefix, after, max),
    lookUp: (topic, data) => {
      const key = toBytes("a key", data);
      this.#checkSize("a key", key.length, KEY_BYTES_MAX);
      const table =
        this.#lane.tables.get(topic) ??
        this.#abort("not-granted", `looks up "${topic}", which is not a table of the deployment`);
      return table.get(keyId(key))?.slice();
    },
    eventTimeMs: () => this.#subject.eventTimeMs,
    watermarkMs: () => this.#lane.clockMs("event"),
    processingTimeMs: () => this.#lane.clockMs("processing"),
  };

  /** Reverts the changes of state and entries. */
  rollBack(): void {
    for (const undo of this.#undo.splice(0).reverse()) undo();
  }

  #abort(reason: string, detail: string): never {
    this.aborted ??= { kind: "failed", reason, detail };
    throw new Error(detail);
  }

  #checkSize(what: string, bytes: number, bytesMax: number): void {
    if (bytes > bytesMax)
      this.#abort("state-limit", `${what} must have at most ${bytesMax} bytes, got ${bytes}`);
  }

  #count(id: string, keyBytes: number, valueBytes = 0): void {
    this.#checkSize("a value", valueBytes, VALUE_BYTES_MAX);
    const bytes = keyBytes + valueBytes + OVERHEAD_BYTES;
    this.#changedBytes += bytes - (this.#changes.get(id) ?? 0);
    this.#changes.set(id, bytes);
    this.#checkSize("the changes of one call", this.#changedBytes, CALL_BYTES_MAX);
  }

  #changeState(key: string, value: Bytes | undefined): void {
    this.#checkSize("a key", byteLength(key), NAME_BYTES_MAX);
    this.#count(`state ${key}`, byteLength(key), value?.length);
    const write = (bytes: Bytes | undefined) =>
      bytes ? this.#memory.set(key, bytes) : this.#memory.delete(key);
    const old = this.#memory.get(key);
    write(value);
    this.#undo.push(() => write(old));
  }

  #id(name: string): EntryId {
    const key =
      this.#subject.key ??
      this.#abort("missing-key", "the module keeps state per key, but the record has no key");
    this.#checkSize("a key", key.length, KEY_BYTES_MAX);
    this.#checkSize("a name", byteLength(name), NAME_BYTES_MAX);
    return { key: keyId(key), name };
  }

  #changeEntry(id: EntryId, stored: Stored | undefined): void {
    this.#count(`entry ${id.name}`, id.key.length + byteLength(id.name), stored?.value.length);
    const old = this.#lane.replace(id, stored);
    this.#undo.push(() => this.#lane.replace(id, old));
  }

  #scan(prefix: string, after: string | undefined, max: number): Entry[] {
    const first = this.#id(prefix);
    const last = after === undefined ? undefined : this.#id(after);
    const page = [];
    let bytes = 0;
    for (const { key, name, value } of this.#lane.from(last ? laterId(first, last) : first)) {
      if (name === after) continue;
      if (!name.startsWith(prefix) || page.length === max || bytes >= PAGE_BYTES) break;
      bytes += key.length + byteLength(name) + value.length;
      page.push({ name, value: value.slice() });
    }
    return page;
  }

  /** The depth of a timer that the call sets. */
  #depth(name: string, due: Due): number {
    if (!this.#subject.fired) return 0;
    const { timer, depth } = this.#subject.fired;
    const isSameClock = timer.domain === due.domain;
    if (timer.name === name && isSameClock && due.atMs <= timer.atMs) {
      this.#abort(
        "invalid-output",
        `a timer that sets itself again must choose a later time than ${timer.atMs}, got ${due.atMs}`,
      );
    }
    const stepMs = isSameClock ? Math.max(due.atMs - timer.atMs, 0) : 0;
    if (this.#lane.clockMs(due.domain) - due.atMs <= stepMs * CATCH_UP_MAX) return 0;
    if (depth >= DEPTH_MAX) {
      this.#abort(
        "invalid-output",
        `${DEPTH_MAX} timers in a row have set the next one to a time that had passed`,
      );
    }
    return depth + 1;
  }
}

function laterId(a: EntryId, b: EntryId): EntryId {
  return compareText(a.name, b.name) < 0 ? b : a;
}
