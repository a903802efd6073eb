/**
 * The broker's services for a module: its log, the clock, random numbers, state and idempotency
 * keys.
 */

import { type Bytes, type Data, byteLength, checkData, toText } from "./bytes.js";
import { checkInteger, checkString } from "./check.js";
import { format } from "./format.js";
import { callHost, consumerHost, currentHost } from "./host.js";
import { type Schema, parseStored, stringifyStored, validate } from "./json.js";

/** The severity of a line in the module's log. */
export type Level = "trace" | "debug" | "info" | "warn" | "error";

function writer(level: Level): (...values: unknown[]) => void {
  return (...values) => currentHost.log(level, format(values));
}

/** The module's log, shown by `logmill module logs`. `console` writes to it too. A call may write 64 KiB. */
export const log = {
  trace: writer("trace"),
  debug: writer("debug"),
  info: writer("info"),
  warn: writer("warn"),
  error: writer("error"),
};

/** The current time, as the broker provides it to a handler. `Date` has the same time. */
export const clock = {
  /** Returns milliseconds since the Unix epoch. During an attempt, the time moves only when `http.fetch` returns. */
  nowMs(): number {
    return callHost("the clock").nowMs();
  },
};

const RANDOM_BYTES_MAX = 1 << 20;
const HEX = Array.from({ length: 256 }, (_, byte) => byte.toString(16).padStart(2, "0"));

/** Random numbers, which are the same if the broker repeats an attempt. `Math.random` and `crypto` use them. */
export const random = {
  /** Returns at most 1 MiB of random bytes. */
  bytes(count: number): Bytes {
    if (checkInteger("the count of random bytes", count) > RANDOM_BYTES_MAX) {
      throw new RangeError(
        `the count of random bytes must be at most ${RANDOM_BYTES_MAX}, got ${count}`,
      );
    }
    return callHost("random numbers").randomBytes(count);
  },

  /** Returns a uniformly distributed number from 0 up to, but not including, 1. */
  float(): number {
    const view = new DataView(random.bytes(8).buffer);
    return (view.getUint32(0) * 2 ** 21 + (view.getUint32(4) >>> 11)) / 2 ** 53;
  },

  /** Returns a random UUID (version 4) as 36 characters: lowercase hexadecimal digits and hyphens. */
  uuid(): string {
    const bytes = random.bytes(16);
    bytes[6] = (bytes[6]! & 0x0f) | 0x40;
    bytes[8] = (bytes[8]! & 0x3f) | 0x80;
    let text = "";
    for (let index = 0; index < 16; index++) {
      if (index === 4 || index === 6 || index === 8 || index === 10) text += "-";
      text += HEX[bytes[index]!];
    }
    return text;
  },
};

/**
 * A consumer's state: keys and values that are kept from record to record. Each partition of each
 * source topic has its own. Changes are committed with the verdict done, and discarded otherwise. A
 * key has at most 1 KiB and a value at most 1 MiB.
 */
export const state = {
  /** Returns the value of a key, including changes of this call, or undefined if it is not set. */
  get(key: string): Bytes | undefined {
    return consumerHost("state").get(checkString("a state key", key));
  },

  /** Returns the value of a key as text. Throws if it is not UTF-8. */
  getText(key: string): string | undefined {
    const value = state.get(key);
    return value && toText("the state value", value);
  },

  /**
   * Parses the value of a key as JSON, as `Message.json` does. Returns undefined if it is not set.
   * Throws if a field of the schema seems to be renamed, so that its default would replace the
   * stored value.
   */
  getJson<T = unknown>(key: string, schema?: Schema<T>): T | undefined {
    const text = state.getText(key);
    if (text === undefined) return text;
    const stored = parseStored(text);
    const value = validate(stored, schema);
    // Any other schema than that of an object, in Zod or Valibot, may convert fields on purpose.
    if (schema && ("shape" in schema || "entries" in schema)) checkNotRenamed(key, stored, value);
    return value;
  },

  /** Sets the value of a key. */
  set(key: string, value: Data): void {
    consumerHost("state").set(checkString("a state key", key), checkData("a state value", value));
  },

  /** Sets a key to the JSON form of a value. Throws unless `getJson` would return an equal one. */
  setJson<T>(key: string, value: T, schema?: Schema<T>): void {
    state.set(key, stringifyStored(value, schema));
  },

  /** Deletes a key. */
  delete(key: string): void {
    consumerHost("state").delete(checkString("a state key", key));
  },
};

/** The position of a record in the log. */
export interface Position {
  readonly topic: string;
  readonly partition: number;
  readonly offset: number;
}

/**
 * The result of claiming an idempotency key: either the current record is the first, or `seen` is
 * the record that claimed the key within the deployment's idempotency window.
 */
export type Claim =
  { readonly isFirst: true } | { readonly isFirst: false; readonly seen: Position };

const CLAIM_KEY_BYTES_MAX = 1 << 10;

/** Idempotency keys, which let a consumer act only once on records that duplicate each other. */
export const idempotency = {
  /**
   * Claims a key of 1 byte to 1 KiB for this record. The claim is committed with the verdict done or
   * drop. It is also held from the first unsafe `http.fetch` on, for as long as that call may have had
   * an effect. Keys are shared by all topics and partitions of the deployment.
   *
   * If another record in flight claims the same key, the broker aborts the call without counting an
   * attempt, and repeats it once that record has its outcome.
   */
  claimKey(key: string): Claim {
    const bytes = byteLength(checkString("an idempotency key", key));
    if (bytes === 0 || bytes > CLAIM_KEY_BYTES_MAX) {
      throw new RangeError(
        `an idempotency key must have 1 to ${CLAIM_KEY_BYTES_MAX} bytes, got ${bytes}`,
      );
    }
    return consumerHost("claims").claimKey(key);
  },
};

/** Throws if a schema has removed one field of the stored value of `key`, and added another. */
function checkNotRenamed(key: string, stored: unknown, value: unknown): void {
  const before: object = Object(stored);
  const after: object = Object(value);
  for (const lost in before) {
    if (lost in after) continue;
    const added = Object.keys(after).find((name) => !(name in before));
    if (added === undefined) return;
    throw new Error(
      `an earlier version has stored ${JSON.stringify(key)} with the field ${lost}, but without ` +
        `${added}; keep that field in the schema, use a new key, or rebuild the state with ` +
        "`logmill replay MODULE --from earliest --apply`",
    );
  }
}
