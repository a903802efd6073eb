/**
 * Implements the SDK's calls of the broker with the raw imports of a component.
 *
 * Arguments are copied into the shared buffer of `memory.ts`. Results have the memory layouts of
 * the canonical ABI, whose offsets follow from the types in `wit/module.wit`. A function named
 * `take…` converts a result and frees its memory.
 */

import { type Bytes, type Data, byteLength } from "../bytes.js";
import type { ConsumerHost, Host, Progress, StreamHost } from "../host.js";
import type { HttpRequest } from "../http.js";
import type { Claim } from "../services.js";
import type { Entry } from "../stream/keyed.js";
import type { Address, Core, FlatRequest } from "./core.js";
import {
  PAIR_BYTES,
  allocate,
  append,
  buffer,
  bufferBytes,
  free,
  heap,
  put,
  readU64,
  refresh,
  storeData,
  takeBytes,
  takeBytesAt,
  takeListAt,
  takeTextAt,
  view,
} from "./memory.js";
import { SUSPENDED, suspendRun } from "./promises.js";
import { completeTrace } from "./trace.js";

const NAME_BYTES_MAX = 1 << 10;
const VALUE_BYTES_MAX = 1 << 20;
const LEVELS = { trace: 0, debug: 1, info: 2, warn: 3, error: 4 };
/** The size of a request's header, which is a `tuple<string, header-value>` in WIT. */
const HEADER_BYTES = 28;

// The cases of the WIT variant `lifetime`.
const PERMANENT = 0;
const EXPIRES = 1;
const TIMER = 2;

// The cases of the WIT variant `progress`. The third is a failed call.
const PENDING = 0;
const RESPONDED = 1;

/**
 * Replaces the buffer's content with a state key or entry name, and returns its length in bytes.
 * Logs the stack if the name or `value` exceeds the broker's limit.
 */
type PutName = (name: string, value?: Data) => number;

export function toHost(core: Core): Host {
  const log: Host["log"] = (level, text) => {
    const length = put(text);
    core.host.log(LEVELS[level], buffer, length);
  };

  /**
   * Logs the JavaScript stack if data exceeds a limit. The broker is about to abort the call, and
   * cannot see that stack itself.
   */
  function logExcess(what: string, data: Data, bytesMax: number): void {
    const bytes = byteLength(data);
    if (bytes <= bytesMax) return;
    const error = new RangeError(`${what} must have at most ${bytesMax} bytes, got ${bytes}`);
    log("error", completeTrace(error));
  }

  const putName: PutName = (name, value) => {
    // A UTF-16 code unit has at most 3 bytes.
    if (name.length * 3 > NAME_BYTES_MAX) logExcess("a key or name", name, NAME_BYTES_MAX);
    if (value && value.length * 3 > VALUE_BYTES_MAX) logExcess("a value", value, VALUE_BYTES_MAX);
    return put(name);
  };

  return {
    log,
    call: {
      nowMs: () => Number(core.host.now()),
      randomBytes: (count) => takeResult(core.host.random(count | 0), takeBytesAt),
    },
    consumer: toConsumerHost(core, putName),
    stream: toStreamHost(core, putName),
  };
}

function toConsumerHost(
  { laneState: state, idempotency, http }: Core,
  putName: PutName,
): ConsumerHost | undefined {
  if (!state || !idempotency || !http) return undefined;
  return {
    get(key) {
      const keyBytes = putName(key);
      return takeValue(state.get(buffer, keyBytes));
    },
    set(key, value) {
      const keyBytes = putName(key, value);
      const valueBytes = append(value);
      state.set(buffer, keyBytes, buffer + keyBytes, valueBytes);
    },
    delete(key) {
      const keyBytes = putName(key);
      state.delete(buffer, keyBytes);
    },
    claimKey(key) {
      const keyBytes = put(key);
      const claim = takeResult(idempotency.claim(buffer, keyBytes), takeClaim);
      if (claim.isFirst || claim.seen.topic !== "") return claim;
      // Another record in flight has claimed the key, so the handler must not continue.
      suspendRun();
      throw SUSPENDED;
    },
    send(request) {
      // This empties the buffer.
      put("");
      callWithRequest(request, http.send);
    },
    fetch(name, request, isSafe) {
      const nameBytes = put(name);
      const result = callWithRequest(request, (...flat) =>
        http.fetch(buffer, nameBytes, ...flat, isSafe ? 1 : 0),
      );
      const progress = takeResult(result, takeProgress);
      if (progress.kind === "pending") suspendRun();
      return progress;
    },
  };
}

function toStreamHost({ keyedState: keyed }: Core, putName: PutName): StreamHost | undefined {
  if (!keyed) return undefined;
  return {
    get(name) {
      const nameBytes = putName(name);
      return takeValue(keyed.get(buffer, nameBytes));
    },
    set(name, value, due) {
      const nameBytes = putName(name, value);
      const valueBytes = append(value);
      if (!due)
        return keyed.set(buffer, nameBytes, buffer + nameBytes, valueBytes, PERMANENT, 0, 0n);
      const kind = due.isTimer ? TIMER : EXPIRES;
      const clock = due.domain === "event" ? 1 : 0;
      keyed.set(buffer, nameBytes, buffer + nameBytes, valueBytes, kind, clock, BigInt(due.atMs));
    },
    delete(name) {
      const nameBytes = putName(name);
      keyed.delete(buffer, nameBytes);
    },
    scan(prefix, after, max) {
      const prefixBytes = put(prefix);
      const hasAfter = after === undefined ? 0 : 1;
      const afterBytes = after ? append(after) : 0;
      return takeResult(
        keyed.scan(buffer, prefixBytes, hasAfter, buffer + prefixBytes, afterBytes, max | 0),
        takeEntries,
      );
    },
    lookUp(topic, key) {
      const topicBytes = put(topic);
      const keyBytes = append(key);
      return takeValue(keyed.lookup(buffer, topicBytes, buffer + topicBytes, keyBytes));
    },
    declare(name, layout) {
      const nameBytes = putName(name);
      const layoutBytes = append(layout);
      const result = keyed.declare(buffer, nameBytes, buffer + nameBytes, layoutBytes);
      const answer = takeResult(result, (at) =>
        heap[at] ? takeTextAt(at + 4) : heap[at + 4] !== 0,
      );
      if (typeof answer === "string") throw new Error(answer);
      return answer;
    },
    eventTimeMs: () => takeResult(keyed.getClocks(), readU64),
    watermarkMs: () => takeResult(keyed.getClocks(), (at) => readU64(at + 8)),
    processingTimeMs: () => takeResult(keyed.getClocks(), (at) => readU64(at + 16)),
  };
}

/**
 * Appends a request to the buffer, and passes it to the import `call`. Its headers get allocations
 * of their own, which are freed afterward.
 */
function callWithRequest<T>(
  { method, url, headers, body }: HttpRequest,
  call: (...request: FlatRequest) => T,
): T {
  const list = allocate(HEADER_BYTES * headers.length);
  const copies = [list];
  for (let index = 0; index < headers.length; index++) {
    const [name, value] = headers[index]!;
    const at = list + HEADER_BYTES * index;
    copies.push(storeData(at, name));
    heap[at + 8] = typeof value === "string" ? 0 : 1;
    if (typeof value === "string") copies.push(storeData(at + 12, value));
    else copies.push(storeData(at + 12, value.secret), storeData(at + 20, value.prefix ?? ""));
  }

  const methodBytes = append(method);
  const urlBytes = append(url);
  const bodyBytes = append(body);
  const bodyAt = buffer + bufferBytes - bodyBytes;
  const urlAt = bodyAt - urlBytes;
  const methodAt = urlAt - methodBytes;
  // prettier-ignore
  const result = call(
    methodAt, methodBytes,
    urlAt, urlBytes,
    list, headers.length,
    bodyAt, bodyBytes,
  );
  while (copies.length > 0) free(copies.pop()!);
  return result;
}

/** Converts and frees the result of an import. */
function takeResult<T>(result: Address, take: (at: Address) => T): T {
  refresh();
  const value = take(result);
  free(result);
  return value;
}

/**
 * Converts and frees the result of an import that returns an `option<list<u8>>`. It equals
 * `takeResult` with one call less.
 */
function takeValue(result: Address): Bytes | undefined {
  refresh();
  const value = heap[result]
    ? takeBytes(view.getInt32(result + 4, true), view.getInt32(result + 8, true))
    : undefined;
  free(result);
  return value;
}

function takeClaim(at: Address): Claim {
  if (!heap[at]) return { isFirst: true };
  const partition = view.getUint32(at + 16, true);
  return {
    isFirst: false,
    seen: { topic: takeTextAt(at + 8), partition, offset: readU64(at + 24) },
  };
}

function takeProgress(at: Address): Progress {
  if (heap[at] === PENDING) return { kind: "pending" };
  if (heap[at] === RESPONDED) {
    return {
      kind: "responded",
      status: view.getUint16(at + 4, true),
      headers: takeListAt(at + 8, PAIR_BYTES, takeResponseHeader),
      body: takeBytesAt(at + 16),
    };
  }
  return {
    kind: "failed",
    reason: takeTextAt(at + 4),
    status: heap[at + 12] ? view.getUint16(at + 14, true) : undefined,
    mayHaveArrived: heap[at + 16] !== 0,
  };
}

function takeResponseHeader(at: Address): [string, Bytes] {
  return [takeTextAt(at), takeBytesAt(at + 8)];
}

function takeEntries(at: Address): Entry[] {
  return takeListAt(at, PAIR_BYTES, takeEntry);
}

function takeEntry(at: Address): Entry {
  return { name: takeTextAt(at), value: takeBytesAt(at + 8) };
}
