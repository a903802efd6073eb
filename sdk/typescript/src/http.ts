/** Lets a consumer make HTTP requests. */

import { type Data, checkData } from "./bytes.js";
import { checkBoolean, checkFields, checkString, mismatch } from "./check.js";
import { consumerHost } from "./host.js";
import { type HeadersInit, checkJsonField, headerPairs, valueOrJson } from "./message.js";
import { CallError, HttpResponse } from "./response.js";

/**
 * A header value that the broker fills in. The module never sees the secret. Create one with
 * `http.secret`.
 */
export interface Secret {
  /** The name of a secret that the deployment grants with `--secret`. */
  readonly secret: string;
  /** The text before the secret, such as `Bearer `. */
  readonly prefix?: string | undefined;
}

/** The headers and the body of an HTTP request, which are all optional. */
export interface RequestOptions {
  headers?: HeadersInit<string | Secret> | undefined;
  body?: Data | undefined;
  /** The body, to be written as JSON. The `content-type` then defaults to `application/json`. */
  json?: unknown;
}

/** The options of `http.fetch`. */
export interface FetchOptions extends RequestOptions {
  /**
   * Whether the request has no effect on its receiver, so that the broker may repeat or change it
   * freely. The default is true for GET and HEAD, and false for all other methods.
   */
  safe?: boolean | undefined;
}

/** An HTTP request that a module has made. */
export interface HttpRequest {
  readonly method: string;
  readonly url: string;
  readonly headers: readonly (readonly [string, string | Secret])[];
  readonly body: Data;
}

const SEND_FIELDS = ["headers", "body", "json"];
const FETCH_FIELDS = [...SEND_FIELDS, "safe"];

const SECRET_ADVICE =
  "a secret can only be the whole value of a header, " +
  'as in { authorization: http.secret("token", "Bearer ") }';

/** A secret that throws when it is converted to text or JSON, which would send its name instead. */
class OpaqueSecret implements Secret {
  readonly secret: string;
  readonly prefix: string;

  constructor(name: string, prefix: string) {
    this.secret = checkString("the name of a secret", name);
    this.prefix = checkString("the prefix of a secret", prefix);
  }

  toString(): never {
    throw new TypeError(`the secret "${this.secret}" has no text or JSON form; ${SECRET_ADVICE}`);
  }

  toJSON(): never {
    return this.toString();
  }
}

/** Throws if an object, such as a secret that is an object literal, was put into a template. */
function checkNoObject(what: string, text: string): string {
  if (!text.includes("[object Object]")) return text;
  throw new TypeError(`${what} contains "[object Object]"; ${SECRET_ADVICE}`);
}

function checkHeader(name: string, value: string | Secret): string | Secret {
  if (typeof value === "string") return checkNoObject(`header ${name}`, value);
  if (typeof value?.secret !== "string")
    throw mismatch(`header ${name}`, "a string or { secret, prefix }", value);
  checkFields(`header ${name}`, value, ["secret", "prefix"]);
  return {
    secret: value.secret,
    prefix: checkString("the prefix of a secret", value.prefix ?? ""),
  };
}

function toRequest(method: string, url: string | URL, options: RequestOptions): HttpRequest {
  checkJsonField("a request", options, "body");
  const { json } = options;
  const headers = headerPairs(options.headers).map(
    ([name, value]) => [name, checkHeader(name, value)] as const,
  );
  if (json !== undefined && !headers.some(([name]) => name.toLowerCase() === "content-type")) {
    headers.push(["content-type", "application/json"]);
  }
  return {
    method: checkString("a method", method),
    url: checkNoObject("a URL", url instanceof URL ? url.href : checkString("a URL", url)),
    headers,
    body: checkData("a body", valueOrJson("body", options.body, json) ?? ""),
  };
}

function isSafeMethod(method: string): boolean {
  const uppercase = method.toUpperCase();
  return uppercase === "GET" || uppercase === "HEAD";
}

function send(method: string, url: string | URL, options: RequestOptions = {}): void {
  checkFields("a request", options, SEND_FIELDS);
  consumerHost("HTTP").send(toRequest(method, url, options));
}

function sender(method: string): (url: string | URL, options?: RequestOptions) => void {
  return (url, options) => send(method, url, options);
}

/**
 * Makes HTTP requests. The broker sends each at least once: it retries after a timeout, a lost
 * connection, the statuses 408, 425, 429 and 5xx, and a 4xx status with `retry-after`, with the same
 * idempotency key. The deployment grants hosts with `--allow-http`; any other host fails the attempt
 * as `not-granted`. So does an unsafe call, unless `--http-repeat` states how its host recognizes a
 * repeated one.
 */
export const http = {
  /**
   * Returns a header value that the broker fills in: `prefix`, followed by the secret that the
   * deployment grants under this name. Using it as text, or in a URL or a body, throws.
   */
  secret(name: string, prefix = ""): Secret {
    return new OpaqueSecret(name, prefix);
  },

  /**
   * Makes a call, and returns its response. Rejects with a `CallError` if it has none. The name has
   * 1 to 128 bytes, and identifies the call within its record or timer.
   *
   * **The handler runs again from its start after each response.** While the result is unknown, the
   * promise never settles. The broker discards that run, sends the request, and calls the handler
   * again; this function then returns the stored result. So build the same request in each run.
   *
   * A call that is not `safe` is *pinned* unless it certainly had no effect. Every later run, also
   * of a later attempt, must repeat it with the same name, method, URL and body, and gets its stored
   * response. Otherwise the record becomes the dead letter `call-changed`.
   */
  async fetch(
    name: string,
    method: string,
    url: string | URL,
    options: FetchOptions = {},
  ): Promise<HttpResponse> {
    checkString("the name of a call", name);
    checkFields("a call", options, FETCH_FIELDS);
    const request = toRequest(method, url, options);
    const { safe = isSafeMethod(method) } = options;

    const progress = consumerHost("HTTP").fetch(name, request, checkBoolean("safe", safe));
    // A shared promise would keep each run that has ever awaited it in memory.
    if (progress.kind === "pending") return new Promise(() => {});
    if (progress.kind === "responded") return new HttpResponse(progress);
    const { reason, status, mayHaveArrived } = progress;
    throw new CallError(reason, { call: name, status, mayHaveArrived });
  },

  /**
   * Queues a request, which the broker sends once the verdict done is durable. Any other verdict
   * discards it. Returns nothing; to get the response, use `http.fetch`.
   */
  send,
  /** Queues a POST request, as `http.send` does. Returns nothing; to get the response, use `http.fetch`. */
  post: sender("POST"),
  /** Queues a PUT request, as `http.send` does. Returns nothing; to get the response, use `http.fetch`. */
  put: sender("PUT"),
  /** Queues a PATCH request, as `http.send` does. Returns nothing; to get the response, use `http.fetch`. */
  patch: sender("PATCH"),
  /** Queues a DELETE request, as `http.send` does. Returns nothing; to get the response, use `http.fetch`. */
  delete: sender("DELETE"),
};
