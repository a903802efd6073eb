/** Scripted HTTP responses, and the records that they become. */

import { type Bytes, type Data, toBytes } from "../bytes.js";
import { valueOrJson } from "../message.js";
import type { CheckedOutput } from "../output.js";
import type { Position } from "../services.js";
import type { TestRequest } from "./readable.js";

/** The most bytes of a body that a reply has. */
const BODY_BYTES_MAX = 256 << 10;

/** An HTTP response for `TestDriver.respond`. */
export interface TestResponse {
  /** The default is 200. */
  status?: number | undefined;
  body?: Data | undefined;
  /** The body, to be written as JSON. The content type then defaults to `application/json`. */
  json?: unknown;
  contentType?: string | undefined;
}

/** A request that awaits its response. */
export interface Pending {
  readonly request: TestRequest;
  readonly source: Position;
  readonly key: Bytes | undefined;
  /** Among the requests of its source record. */
  readonly index: number;
  /** Among all requests. */
  readonly number: number;
}

/** Whether the broker would send the request again. */
export function isRetried({ status = 200 }: TestResponse): boolean {
  return ![2, 4].includes(Math.floor(status / 100)) || [408, 425, 429].includes(status);
}

/** The record for the request's `replyTo`; undefined if it has none, or was rejected. */
export function toReply(
  { request, source, key, index, number }: Pending,
  response: TestResponse,
): CheckedOutput | undefined {
  const {
    status = 200,
    json,
    contentType = json === undefined ? json : "application/json",
  } = response;
  if (request.replyTo === undefined || status >= 300) return undefined;
  const body = toBytes("a body", valueOrJson("body", response.body, json) ?? "");
  const headers = Object.entries({
    "http-status": String(status),
    "idempotency-key": number.toString(16).padStart(32, "0"),
    "http-request-method": request.method,
    "http-request-url": request.url.split(/[?#]/, 1)[0]!,
    "http-request-index": String(index),
    "http-source-topic": source.topic,
    "http-source-partition": String(source.partition),
    "http-source-offset": String(source.offset),
  });
  if (contentType !== undefined) headers.push(["content-type", contentType]);
  if (body.length > BODY_BYTES_MAX) headers.push(["http-cut", "true"]);
  return { topic: request.replyTo, key, value: body.slice(0, BODY_BYTES_MAX), headers };
}
