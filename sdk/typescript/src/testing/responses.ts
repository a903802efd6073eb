/** The results that a test supplies for HTTP calls. */

import { type Data, toBytes, toLatin1 } from "../bytes.js";
import { checkFields, checkString, mismatch } from "../check.js";
import type { CallResult } from "../host.js";
import { type HeadersInit, checkJsonField, headerPairs, valueOrJson } from "../message.js";
import { CallError } from "../response.js";
import type { TestFetch } from "./readable.js";

/** An HTTP response for `respond`. */
export interface TestResponse {
  /**
   * The status code, by default 200. The broker retries 408, 425, 429, 5xx, and a 4xx with the
   * header `retry-after`, so these stand for a call whose tries ran out: the module gets a
   * `CallError`.
   */
  status?: number | undefined;
  headers?: HeadersInit<Data> | undefined;
  body?: Data | undefined;
  /** A value whose JSON is the body. The `content-type` then defaults to `application/json`. */
  json?: unknown;
}

/** Matches a `content-encoding` that the broker decompresses. */
const COMPRESSION = /(^|,)\s*((x-)?gzip|deflate|br|zstd)\s*(,|$)/i;

/** A result that the test has supplied for the HTTP calls with a matching name. */
interface Supplied {
  /** The name of the calls that get the result. A final `*` matches any rest of a name. */
  readonly pattern: string;
  readonly result: CallResult;
}

/** The results that a test has supplied for calls of `http.fetch`. */
export class Responses {
  /** The results that no call has taken yet, oldest first. */
  readonly #unused: Supplied[] = [];
  /** The results that a call has taken, in the order of their first use. */
  readonly #used: Supplied[] = [];

  add(name: string, result: TestResponse | CallError): void {
    const pattern = checkString("the name of a call", name);
    this.#unused.push({ pattern, result: toResult(result) });
  }

  /** Returns the oldest unused result for the call of this name, or else the last used one again. */
  take(name: string): CallResult | undefined {
    const isMatch = ({ pattern }: Supplied) =>
      pattern.endsWith("*") ? name.startsWith(pattern.slice(0, -1)) : name === pattern;
    const index = this.#unused.findIndex(isMatch);
    if (index >= 0) this.#used.push(...this.#unused.splice(index, 1));
    return this.#used.filter(isMatch).at(-1)?.result;
  }
}

/** Returns the error that fails a test which has supplied no result for a call. */
export function missingResponse({ name, request }: TestFetch): Error {
  const quoted = JSON.stringify(name);
  return new Error(
    `the test has no response for the call ${quoted} (${request.method} ${request.url}); ` +
      `supply one with respond(${quoted}, { json: ... }) before the handler runs`,
  );
}

/**
 * Copies the result of a call, so that the module may change its body without affecting later runs.
 */
export function copyResult(result: CallResult): CallResult {
  return result.kind === "responded" ? { ...result, body: new Uint8Array(result.body) } : result;
}

/**
 * Validates a supplied response or error, and converts it to the result that the broker would give
 * the module.
 */
function toResult(supplied: TestResponse | CallError): CallResult {
  if (supplied instanceof CallError) {
    const { reason, status, mayHaveArrived } = supplied;
    return { kind: "failed", reason, status, mayHaveArrived };
  }

  checkFields("a response", supplied, ["status", "headers", "body", "json"]);
  checkJsonField("a response", supplied, "body");
  const { status = 200, json } = supplied;
  if (!Number.isInteger(status) || status < 200 || status > 599) {
    throw mismatch("a status", "an integer from 200 to 599", status);
  }

  const body = toBytes("a body", valueOrJson("body", supplied.body, json) ?? "");
  const headers = headerPairs(supplied.headers).map(
    ([name, value]) => [name.toLowerCase(), toBytes(`header ${name}`, value)] as const,
  );
  if (json !== undefined && !headers.some(([name]) => name === "content-type")) {
    headers.push(["content-type", toBytes("a content type", "application/json")]);
  }

  const isCompressed = headers.some(
    ([name, value]) => name === "content-encoding" && COMPRESSION.test(toLatin1(value)),
  );
  // The broker leaves a range of a compressed file as it is.
  if (isCompressed && body.length > 0 && status !== 206) {
    throw new TypeError(
      "the broker decompresses a response before the handler gets it; " +
        "supply the plain body, without content-encoding",
    );
  }

  const isServerError = status >= 500;
  const isPostponed = status >= 400 && headers.some(([name]) => name === "retry-after");
  if (isServerError || isPostponed || [408, 425, 429].includes(status)) {
    const reason = `the receiver responded with ${status}`;
    return { kind: "failed", reason, status, mayHaveArrived: isServerError };
  }
  return { kind: "responded", status, headers, body };
}
