/**
 * Imitates the broker's checks of a verdict, its outputs and its HTTP requests, in the broker's
 * order.
 *
 * A function named `check…` returns the failure of the attempt, and one named `…Problem` returns a
 * part of its text. Both return undefined if all is valid.
 */

import { byteLength } from "../bytes.js";
import type { HttpRequest } from "../http.js";
import type { CheckedOutput } from "../output.js";
import type { Verdict } from "../verdict.js";

/** The maximum total size of the outputs and HTTP requests of one handler call. */
const CALL_BYTES_MAX = 34 << 20;
/** The most outputs of one handler call, and separately the most HTTP requests. */
const CALL_RECORDS_MAX = 262_144;
const VALUE_BYTES_MAX = 16 << 20;
/** The maximum encoded size of a record without its value. */
const METADATA_BYTES_MAX = (1 << 20) + (64 << 10);
/** The bytes that an encoded record takes besides its key, value and headers. */
const RECORD_OVERHEAD_BYTES = 28;
/** The bytes that an encoded header takes besides its name and value. */
const HEADER_OVERHEAD_BYTES = 6;
const HEADERS_MAX = 992;
const HEADER_NAME_BYTES_MAX = 65_535;
const URL_BYTES_MAX = 8 << 10;
/** The longest delay that a retry verdict may request. */
const RETRY_MS_MAX = 7 * 86_400_000;
/** The longest delay of an output's delivery. */
const DELAY_MS_MAX = 365 * 86_400_000;
/** Request headers that belong to the connection, or that the broker sets. */
const OWN_HEADER =
  /^(connection|content-length|expect|host|te|trailer|transfer-encoding|upgrade|proxy-.*|http-.*)$/i;
/** Matches a valid HTTP method or header name. */
const TOKEN = /^[\w!#$%&'*+.^`|~-]+$/;

/** A failed attempt at a record or timer. */
export interface Failure {
  readonly kind: "failed";
  /** The broker's name for the cause, such as `error`, `invalid-record`, `not-granted` or `call-changed`. */
  readonly reason: string;
  /** The text that the broker would store with a dead letter. */
  readonly detail: string;
  /** The value that the module threw. */
  readonly error?: unknown;
}

/** The topics to which a deployment may write outputs. */
export class Grants {
  /** The granted topics by their alias, or undefined if all topics are granted. */
  readonly #topics: Map<string, string> | undefined;

  constructor(outputs: readonly string[] | undefined) {
    const pairs = outputs?.map((output) => output.split("="));
    this.#topics = pairs && new Map(pairs.map((pair) => [pair[0]!, pair.at(-1)!]));
  }

  /**
   * Checks that an output may go to the topic with this alias. Undefined means the only granted
   * topic.
   */
  check(name: string | undefined): Failure | undefined {
    const topics = this.#topics;
    if (!topics) return undefined;
    const isGranted = name === undefined ? topics.size === 1 : topics.has(name);
    if (isGranted) return undefined;

    const problem =
      name === undefined
        ? "output without a topic needs exactly one grant"
        : `output to "${name}" is not granted`;
    return failed("not-granted", `${problem}; granted topics: ${[...topics.keys()].join(", ")}`);
  }
}

/** The facts about the deployment that the checks of a verdict need. */
interface Context {
  readonly grants: Grants;
  readonly nowMs: number;
}

/** Checks a handler's verdict, together with the HTTP requests that the handler has queued. */
export function checkVerdict(
  verdict: Verdict,
  requests: readonly HttpRequest[],
  context: Context,
): Failure | undefined {
  if (verdict.kind !== "done") return checkTotals([], requests) ?? checkRetry(verdict);

  let failure = checkTotals(verdict.outputs, requests);
  for (const [index, output] of verdict.outputs.entries()) {
    failure ??=
      context.grants.check(output.topic) ??
      invalid(`output ${index}`, outputProblem(output, context.nowMs));
  }
  for (const request of requests) {
    failure ??= invalid("HTTP request:", requestProblem(request));
  }
  return failure;
}

export function failed(reason: string, detail: string): Failure {
  return { kind: "failed", reason, detail };
}

/** Turns the problem of `subject`, if there is one, into an `invalid-output` failure. */
function invalid(subject: string, problem: string | undefined): Failure | undefined {
  return problem === undefined ? undefined : failed("invalid-output", `${subject} ${problem}`);
}

function checkRetry(verdict: Verdict): Failure | undefined {
  if (verdict.kind !== "retry" || (verdict.afterMs ?? 0) <= RETRY_MS_MAX) return undefined;
  return invalid("retry delay", `must be at most 7 days, got ${verdict.afterMs} ms`);
}

/** Checks the number and the total size of the outputs and HTTP requests of one handler call. */
function checkTotals(
  outputs: readonly CheckedOutput[],
  requests: readonly HttpRequest[],
): Failure | undefined {
  const count = Math.max(outputs.length, requests.length);
  if (count > CALL_RECORDS_MAX) {
    const detail = `a call may have at most ${CALL_RECORDS_MAX} outputs or requests, got ${count}`;
    return failed("output-limit", detail);
  }

  const outputSizes = outputs.map((output) => recordBytes(output) + byteLength(output.topic));
  // The broker does not count the overhead of a request's headers here.
  const requestSizes = requests
    .map(toRecord)
    .map((record) => recordBytes(record) - record.headers.length * HEADER_OVERHEAD_BYTES);
  const bytes = outputSizes.concat(requestSizes).reduce((sum, size) => sum + size, 0);

  if (bytes <= CALL_BYTES_MAX) return undefined;
  const detail = `outputs and requests must have at most ${CALL_BYTES_MAX} bytes, got ${bytes}`;
  return failed("output-limit", detail);
}

function outputProblem(output: CheckedOutput, nowMs: number): string | undefined {
  if (output.deliverAtMs !== undefined && output.deliverAtMs - nowMs > DELAY_MS_MAX) {
    return "has a delay of more than 365 days";
  }
  if (output.idempotencyKey?.length === 0) return "has an empty idempotency key";
  const problem = sizeProblem(output);
  if (problem) return problem;

  for (const [name] of output.headers) {
    if (byteLength(name) > HEADER_NAME_BYTES_MAX)
      return "has a header name longer than 65,535 bytes";
    if (name.startsWith("dlq-") || name.startsWith("logmill-"))
      return `has the header "${name}", which is reserved for the broker`;
  }
  return undefined;
}

function sizeProblem(record: CheckedOutput): string | undefined {
  const valueBytes = byteLength(record.value);
  if (valueBytes > VALUE_BYTES_MAX)
    return `has ${valueBytes} bytes, at most ${VALUE_BYTES_MAX} are allowed`;
  const bytes = recordBytes(record) - valueBytes;
  if (bytes > METADATA_BYTES_MAX)
    return `has ${bytes} bytes besides its value, at most ${METADATA_BYTES_MAX} are allowed`;
  return record.headers.length > HEADERS_MAX ? `has more than ${HEADERS_MAX} headers` : undefined;
}

/** Returns the encoded size of a record. */
function recordBytes({ key, value, headers, idempotencyKey }: CheckedOutput): number {
  const overhead = RECORD_OVERHEAD_BYTES + headers.length * HEADER_OVERHEAD_BYTES;
  const parts = [key, value, idempotencyKey, ...headers.flat()];
  return parts.reduce((sum, data) => sum + byteLength(data), overhead);
}

/** Returns the record in which the broker would queue an HTTP request, without its key. */
function toRecord({ method, url, headers, body }: HttpRequest): CheckedOutput {
  const all: [string, string][] = [
    ["http-method", method],
    ["http-url", url],
  ];
  for (const [name, value] of headers) {
    if (typeof value === "string") all.push([name, value]);
    else all.push(["http-secret", `${name}: ${value.prefix}$${value.secret}`]);
  }
  return { topic: undefined, key: undefined, value: body, headers: all };
}

/** Returns the reason why the broker would reject an HTTP request, or undefined if it is valid. */
export function requestProblem(request: HttpRequest): string | undefined {
  const { method, headers } = request;
  const host = parseHost(request.url);
  if (!TOKEN.test(method) || method === "CONNECT" || method === "TRACE")
    return `bad method "${method}"`;
  if (host === undefined)
    return "bad URL; use https://HOST/PATH of at most 8 KiB, without spaces, user name or password";

  for (const [name, value] of headers) {
    if (!TOKEN.test(name)) return `bad header name "${name}"`;
    if (OWN_HEADER.test(name)) return `header ${name} is set by the broker; leave it out`;
    if (/[\0-\x08\n-\x1f\x7f]/.test(typeof value === "string" ? value : (value.prefix ?? "")))
      return `header ${name} has a control character`;
  }
  return sizeProblem({ ...toRecord(request), key: host });
}

/** Returns the `HOST:PORT` of a URL, or undefined if the broker would reject the URL. */
function parseHost(url: string): string | undefined {
  if (byteLength(url) > URL_BYTES_MAX || /[\p{Cc}\p{White_Space}]/u.test(url) || !URL.canParse(url))
    return undefined;
  const { protocol, username, password, hostname, port } = new URL(url);
  if (!/^https?:$/.test(protocol) || username || password) return undefined;
  return `${hostname}:${port || (protocol === "http:" ? 80 : 443)}`;
}
