/** Lets a consumer send HTTP requests. */

import { type Data, checkData } from "./bytes.js";
import { checkFields, checkString, mismatch } from "./check.js";
import { consumerHost } from "./host.js";
import { type HeadersInit, checkJsonField, headerPairs, valueOrJson } from "./message.js";

/** A header value that the broker fills in. The module never sees the secret. */
export interface Secret {
  /** The name of a secret that the deployment grants with `--secret`. */
  readonly secret: string;
  /** The text before the secret, such as `Bearer `. */
  readonly prefix?: string | undefined;
}

/** The optional parts of a request. */
export interface RequestOptions {
  headers?: HeadersInit<string | Secret> | undefined;
  body?: Data | undefined;
  /** The body, to be written as JSON. The `content-type` then defaults to `application/json`. */
  json?: unknown;
  /**
   * An alias or topic that receives the response: its body becomes the record's value, and its
   * status the header `http-status`.
   */
  replyTo?: string | undefined;
}

/** A request that a module has sent. */
export interface HttpRequest {
  readonly method: string;
  readonly url: string;
  readonly headers: readonly (readonly [string, string | Secret])[];
  readonly body: Data;
  readonly replyTo: string | undefined;
}

function checkHeader(name: string, value: string | Secret): string | Secret {
  if (typeof value === "string") return value;
  if (typeof value?.secret !== "string")
    throw mismatch(`header ${name}`, "a string or { secret, prefix }", value);
  checkFields(`header ${name}`, value, ["secret", "prefix"]);
  return {
    secret: value.secret,
    prefix: checkString("the prefix of a secret", value.prefix ?? ""),
  };
}

function send(method: string, url: string | URL, options: RequestOptions = {}): void {
  checkFields("a request", options, ["headers", "body", "json", "replyTo"]);
  checkJsonField("a request", options, "body");
  const { json, replyTo } = options;
  const headers = headerPairs(options.headers).map(
    ([name, value]) => [name, checkHeader(name, value)] as const,
  );
  if (json !== undefined && !headers.some(([name]) => name.toLowerCase() === "content-type")) {
    headers.push(["content-type", "application/json"]);
  }
  consumerHost("HTTP").send({
    method: checkString("a method", method),
    url: url instanceof URL ? url.href : checkString("a URL", url),
    headers,
    body: checkData("a body", valueOrJson("body", options.body, json) ?? ""),
    replyTo: replyTo === undefined ? replyTo : checkString("replyTo", replyTo),
  });
}

function sender(method: string): (url: string | URL, options?: RequestOptions) => void {
  return (url, options) => send(method, url, options);
}

/**
 * Queues HTTP requests. The broker sends them once the verdict done is durable, and retries with the
 * same `idempotency-key` header until the receiver responds. Any other verdict discards them. The
 * deployment grants hosts with `--allow-http`; any other host fails the attempt as `not-granted`.
 */
export const http = {
  /** Queues a request with any method. */
  send,
  get: sender("GET"),
  post: sender("POST"),
  put: sender("PUT"),
  patch: sender("PATCH"),
  delete: sender("DELETE"),
};
