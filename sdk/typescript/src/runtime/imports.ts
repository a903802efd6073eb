/** Implements the host with the imports of a component. */

import { type Bytes, type Data, byteLength } from "../bytes.js";
import type { ConsumerHost, Host, StreamHost } from "../host.js";
import type { HttpRequest } from "../http.js";
import type { Claim } from "../services.js";
import type { Entry } from "../stream/keyed.js";
import type { Address, Core } from "./core.js";
import {
  allocate,
  append,
  buffer,
  free,
  heap,
  put,
  readU64,
  refresh,
  storeData,
  takeBytes,
  takeBytesAt,
  takePairs,
  takeTextAt,
  view,
} from "./memory.js";
import { completeTrace } from "./trace.js";

const NAME_BYTES_MAX = 1 << 10;
const VALUE_BYTES_MAX = 1 << 20;
const LEVELS = { trace: 0, debug: 1, info: 2, warn: 3, error: 4 };
/** The size of a `tuple<string, header-value>`. */
const HEADER_BYTES = 28;

/** Puts the key or name of an access into the buffer, and returns its length. */
type PutName = (name: string, value?: Data) => number;

export function toHost(core: Core): Host {
  const log: Host["log"] = (level, text) => {
    const length = put(text);
    core.log.write(LEVELS[level], buffer, length);
  };

  /** Logs the stack if the broker is about to stop the call, since it cannot see it. */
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
      nowMs: () => Number(core.clock.now()),
      randomBytes: (count) => takeResult(core.random.bytes(count | 0), takeBytesAt),
    },
    consumer: toConsumerHost(core, putName),
    stream: toStreamHost(core, putName),
  };
}

function toConsumerHost(
  { state, idempotency, http }: Core,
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
      return takeResult(idempotency.claimKey(buffer, keyBytes), takeClaim);
    },
    send: (request) => send(http, request),
  };
}

function toStreamHost({ keyed, tables }: Core, putName: PutName): StreamHost | undefined {
  if (!keyed || !tables) return undefined;
  return {
    get(name) {
      const nameBytes = putName(name);
      return takeValue(keyed.get(buffer, nameBytes));
    },
    set(name, value, due) {
      const nameBytes = putName(name, value);
      const valueBytes = append(value);
      if (!due) return keyed.set(buffer, nameBytes, buffer + nameBytes, valueBytes, 0, 0, 0n, 0);
      const time = due.domain === "event" ? 1 : 0;
      const call = due.isTimer ? 1 : 0;
      keyed.set(buffer, nameBytes, buffer + nameBytes, valueBytes, 1, time, BigInt(due.atMs), call);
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
      return takeValue(tables.get(buffer, topicBytes, buffer + topicBytes, keyBytes));
    },
    eventTimeMs: () => Number(keyed.eventTime()),
    watermarkMs: () => Number(keyed.watermark()),
    processingTimeMs: () => Number(keyed.processingTime()),
  };
}

function send(
  http: Required<Core>["http"],
  { method, url, headers, body, replyTo }: HttpRequest,
): void {
  const list = allocate(HEADER_BYTES * headers.length);
  const copies = [list];
  for (let index = 0; index < headers.length; index++) {
    const [name, value] = headers[index]!;
    const at = list + HEADER_BYTES * index;
    copies.push(storeData(at, name));
    heap[at + 8] = typeof value === "string" ? 0 : 1;
    if (typeof value === "string") copies.push(storeData(at + 12, value));
    else copies.push(storeData(at + 12, value.prefix ?? ""), storeData(at + 20, value.secret));
  }
  const methodBytes = put(method);
  const urlBytes = append(url);
  const bodyBytes = append(body);
  const replyToBytes = append(replyTo ?? "");
  const bodyAt = buffer + methodBytes + urlBytes;
  // prettier-ignore
  http.send(
    buffer, methodBytes,
    buffer + methodBytes, urlBytes,
    list, headers.length,
    bodyAt, bodyBytes,
    replyTo === undefined ? 0 : 1, bodyAt + bodyBytes, replyToBytes,
  );
  while (copies.length > 0) free(copies.pop()!);
}

/** Converts and frees the result of an import. */
function takeResult<T>(result: Address, take: (at: Address) => T): T {
  refresh();
  const value = take(result);
  free(result);
  return value;
}

/** Like `takeResult`, for an `option<list<u8>>`. */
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

function takeEntries(at: Address): Entry[] {
  return takePairs(view.getInt32(at, true), view.getInt32(at + 4, true), takeEntry);
}

function takeEntry(at: Address): Entry {
  return { name: takeTextAt(at), value: takeBytesAt(at + 8) };
}
