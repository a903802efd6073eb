/**
 * One *run* of a handler in a test, from its start until it returns or waits for an HTTP call. The
 * run enforces the broker's limits, and records the effects that the driver keeps or discards.
 *
 * A *chain* is a series of timers, each of which sets the next to a time that has already passed.
 * The *depth* of a timer is its position in such a chain.
 */

import { type Bytes, byteLength, compareText, toBytes } from "../bytes.js";
import type { CallHost, ConsumerHost, Host, Progress, StreamHost } from "../host.js";
import type { Kind } from "../module.js";
import type { Claim, Position } from "../services.js";
import type { Due, Entry, Timer } from "../stream/keyed.js";
import type { CallHistory } from "./calls.js";
import { type Failure, failed } from "./checks.js";
import type { LogLine, Memory } from "./host.js";
import { type EntryId, type Lane, type Stored, keyId } from "./lane.js";
import { createRandom } from "./random.js";
import { type TestFetch, TestRequest } from "./readable.js";
import { Suspension } from "./suspension.js";

/** The maximum size of a record key that has state entries, or of a table's key. */
const KEY_BYTES_MAX = 4 << 10;
/** The maximum size of an entry's name, or of a key of `state`. */
const NAME_BYTES_MAX = 1 << 10;
const VALUE_BYTES_MAX = 1 << 20;
/** The maximum total size of the state changes of one run. */
const CALL_BYTES_MAX = 2 << 20;
/** The bytes that the broker counts for a state change, besides its key, name and value. */
const OVERHEAD_BYTES = 128;
/** A scan ends its page once the entries in it have this many bytes. */
const PAGE_BYTES = 1 << 20;
/** The most timers in a row that may each set the next to a time that has passed. */
const DEPTH_MAX = 65_536;
/**
 * A timer does not count toward a chain if, repeated at the same interval, it would reach the clock
 * within this many steps.
 */
const CATCH_UP_MAX = 1 << 24;

/** The parts of a record or timer that last across its attempts. */
export interface Identity {
  /**
   * The number of the random stream, which gives each run of the record or timer the same bytes.
   */
  readonly randomStream: number;
  readonly history: CallHistory;
}

/** The record or timer that an attempt handles. */
export interface Subject extends Identity {
  readonly key: Bytes | undefined;
  readonly position: Position;
  readonly eventTimeMs: number;
  /** The timer and its depth, or undefined if the subject is a record. */
  readonly fired?: { readonly timer: Timer; readonly depth: number };
}

/** One run of a handler: its services, and the effects that it has had so far. */
export class Run {
  /**
   * The first failure at which the broker would abort the run. It stands even if the module catches
   * the exception.
   */
  aborted: Failure | undefined;
  readonly suspension = new Suspension();
  readonly claims = new Set<string>();
  readonly requests: TestRequest[] = [];
  readonly lines: LogLine[] = [];

  readonly #kind: Kind;
  readonly #memory: Memory;
  readonly #lane: Lane;
  readonly #subject: Subject;
  /** The functions that revert the run's changes, oldest first. */
  readonly #undo: (() => void)[] = [];
  /** The counted size of the last change of each state key and entry that the run has changed. */
  readonly #changes = new Map<string, number>();
  /** The sum of the sizes in `#changes`. */
  #changedBytes = 0;
  /** Whether the run has read `state`, which all record keys of the lane share. */
  #hasReadLaneState = false;

  constructor(kind: Kind, memory: Memory, lane: Lane, subject: Subject) {
    this.#kind = kind;
    this.#memory = memory;
    this.#lane = lane;
    this.#subject = subject;
    subject.history.beginRun();
  }

  /** Returns the host for the run, with the parts that its kind of module has. */
  createHost(): Host {
    const kind = this.#kind;
    const { history, randomStream } = this.#subject;
    const call: CallHost = {
      nowMs: () => history.nowMs(),
      randomBytes: createRandom(this.#memory.seed, randomStream),
    };
    return {
      log: (level, text) => void this.lines.push({ level, text }),
      call,
      consumer: kind === "consumer" || kind === "stream" ? this.#consumer : undefined,
      stream: kind === "stream" ? this.#stream : undefined,
    };
  }

  readonly #consumer: ConsumerHost = {
    get: (key) => {
      this.#checkSize("a key", byteLength(key), NAME_BYTES_MAX);
      this.#hasReadLaneState = true;
      return this.#memory.get(key);
    },
    set: (key, value) => this.#changeState(key, toBytes("a state value", value)),
    delete: (key) => this.#changeState(key, undefined),
    claimKey: (key) => this.#claim(key),
    send: (request) => void this.requests.push(new TestRequest(request)),
    fetch: (name, request, safe) => this.#fetch({ name, request: new TestRequest(request), safe }),
  };

  readonly #stream: StreamHost = {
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
      const rowId = JSON.stringify([topic, keyId(key)]);
      return this.#subject.history.readRow(rowId, table.get(keyId(key)))?.slice();
    },
    // A test has only one version of its module.
    declare: () => true,
    eventTimeMs: () => this.#subject.eventTimeMs,
    watermarkMs: () => this.#lane.clockMs("event"),
    processingTimeMs: () => this.#lane.clockMs("processing"),
  };

  /** Reverts the run's changes of `state` and of keyed entries. */
  rollBack(): void {
    for (const undo of this.#undo.splice(0).reverse()) undo();
  }

  /**
   * Claims an idempotency key. A key that this record has claimed in an earlier attempt still
   * counts as first.
   */
  #claim(key: string): Claim {
    const seen = this.#memory.claimed.get(key);
    if (seen && !this.#subject.history.claims.has(key)) return { isFirst: false, seen };
    this.claims.add(key);
    return { isFirst: true };
  }

  /**
   * Makes an HTTP call. If it is pending or fails the attempt, this suspends the run, so that the
   * module can catch neither.
   */
  #fetch(call: TestFetch): Progress {
    const { history } = this.#subject;
    if (history.pending) return this.suspension.suspend();

    this.aborted ??= history.checkCall(call);
    if (this.#kind === "stream" && this.#hasReadLaneState) {
      const problem =
        "the run has read state, which other keys could change during the wait; " +
        "read it after the last call, or use the entries of the key";
      this.aborted ??= failed("invalid-call", `call "${call.name}": ${problem}`);
    }
    if (this.aborted) return this.suspension.suspend();

    const progress = history.fetch(call);
    return progress.kind === "pending" ? this.suspension.suspend() : progress;
  }

  /** Fails the attempt, even if the module catches the exception that this throws. */
  #abort(reason: string, detail: string): never {
    this.aborted ??= failed(reason, detail);
    throw new Error(detail);
  }

  #checkSize(what: string, bytes: number, bytesMax: number): void {
    if (bytes > bytesMax)
      this.#abort("state-limit", `${what} must have at most ${bytesMax} bytes, got ${bytes}`);
  }

  /** Counts a change toward the run's limit, in place of any earlier change with the same `id`. */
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

  /**
   * Returns the ID of the current record key's entry with this name. Aborts the run if there is no
   * key, or if the key or name is too long.
   */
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

  /**
   * Returns the depth of a timer that the run sets. Aborts the run if the timers could fire without
   * end.
   */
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
