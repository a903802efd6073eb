/** The results of `http.fetch`: a response or an error. */

import { type Bytes, toLatin1, tryText } from "./bytes.js";
import { decodeBody } from "./charset.js";
import { checkBoolean, checkFields, checkInteger, checkString } from "./check.js";
import type { Responded } from "./host.js";
import { type Schema, parse, validate } from "./json.js";

/**
 * The final response to a call: one with a status that the broker does not retry. That includes most
 * 4xx statuses, so check `ok`. Redirects are not followed.
 */
export class HttpResponse {
  readonly status: number;
  /** Whether the status is 2xx. */
  readonly ok: boolean;
  /** The headers in order, with lowercase names. A value that is not UTF-8 is read as Latin-1. */
  readonly headers: readonly (readonly [name: string, value: string])[];
  readonly body: Bytes;

  constructor({ status, headers, body }: Responded) {
    this.status = status;
    this.ok = status >= 200 && status < 300;
    this.headers = headers.map((header) => [header[0], tryText(header[1]) ?? toLatin1(header[1])]);
    this.body = body;
  }

  /**
   * Returns the value of a header, whose name may have any letter case; undefined if there is none.
   * The values of a repeated header are joined with `, `.
   */
  header(name: string): string | undefined {
    const lowercase = checkString("a header name", name).toLowerCase();
    const matching = this.headers.filter((header) => header[0] === lowercase);
    if (matching.length === 0) return undefined;
    return matching.map((header) => header[1]).join(", ");
  }

  /**
   * Returns the body as text, decoded from the `charset` of its `content-type`, by default UTF-8.
   * Throws if it is not valid in that charset.
   */
  text(): string {
    return decodeBody(this.body, this.header("content-type") ?? "");
  }

  /** Parses the body as JSON, as `Message.json` does. */
  json<T = unknown>(schema?: Schema<T>): T {
    return validate(parse(this.text()), schema);
  }
}

/** The optional fields of a `CallError`. */
export interface CallErrorOptions {
  /** The name of the call, for the message. A test can omit it. */
  call?: string | undefined;
  status?: number | undefined;
  /** The default is true. */
  mayHaveArrived?: boolean | undefined;
}

/**
 * The error of an HTTP call that has no response: its tries ran out, the response was too large, or
 * the call was rejected after a try that may have arrived.
 */
export class CallError extends Error {
  override readonly name = "CallError";
  /** A human-readable description of the failure. */
  readonly reason: string;
  /** The status of the last try; undefined if the receiver did not respond to it. */
  readonly status: number | undefined;
  /**
   * Whether the receiver may have acted on the request. If so, throw this error or return
   * `Verdict.retry`: the next attempt sends the same request with the same idempotency key.
   */
  readonly mayHaveArrived: boolean;

  /** Creates an error, such as for `respond` in a test. */
  constructor(reason: string, options: CallErrorOptions = {}) {
    checkFields("the options of a CallError", options, ["call", "status", "mayHaveArrived"]);
    const { call, status, mayHaveArrived = true } = options;
    const subject = call === undefined ? "a call" : `call "${call}"`;
    const arrival = mayHaveArrived ? "may have arrived" : "cannot have arrived";
    super(`${subject} failed, and its request ${arrival}: ${reason}`);
    this.reason = checkString("a reason", reason);
    this.status = status === undefined ? status : checkInteger("a status", status);
    this.mayHaveArrived = checkBoolean("mayHaveArrived", mayHaveArrived);
  }
}
