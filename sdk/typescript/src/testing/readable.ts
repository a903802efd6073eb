/** Shows bytes as text where possible, so that assertions and their differences are readable. */

import { type Data, toText, tryText } from "../bytes.js";
import type { HttpRequest } from "../http.js";
import { type Schema, parse, validate } from "../json.js";
import type { CheckedOutput } from "../output.js";

/**
 * An output of a module in a test. Data is a string if it is UTF-8, and fields without a value are
 * omitted.
 */
export interface TestOutput {
  topic?: string;
  key?: Data;
  value?: Data;
  headers?: [name: string, value: Data | null][];
  createTimeMs?: number;
  deliverAtMs?: number;
  ttlMs?: number;
  idempotencyKey?: Data;
}

/** An HTTP request of a module in a test. Its body is a string if it is UTF-8. */
export class TestRequest implements HttpRequest {
  declare readonly method: string;
  declare readonly url: string;
  declare readonly headers: HttpRequest["headers"];
  declare readonly body: Data;

  constructor(request: HttpRequest) {
    Object.assign(this, request, { body: readable(request.body) });
  }

  /** Returns the body as text. Throws if it is not UTF-8. */
  text(): string {
    return typeof this.body === "string" ? this.body : toText("the body", this.body);
  }

  /** Parses the body as JSON, as `Message.json` does. */
  json<T = unknown>(schema?: Schema<T>): T {
    return validate(parse(this.text()), schema);
  }
}

/** A call of `http.fetch` that the module has sent in a test. */
export interface TestFetch {
  readonly name: string;
  readonly request: TestRequest;
  readonly safe: boolean;
}

/** Returns data as a string if it is UTF-8, and otherwise as a copy of its bytes. */
function readable(data: Data): Data {
  return typeof data === "string" ? data : (tryText(data) ?? data.slice());
}

export function readableOutput(checked: CheckedOutput): TestOutput {
  const { topic, key, value, headers, idempotencyKey, ...times } = checked;
  const output: TestOutput = times;
  if (topic !== undefined) output.topic = topic;
  if (key !== undefined) output.key = readable(key);
  if (value !== undefined) output.value = readable(value);
  if (headers.length > 0) {
    output.headers = headers.map(([name, data]) => [name, data === null ? data : readable(data)]);
  }
  if (idempotencyKey !== undefined) output.idempotencyKey = readable(idempotencyKey);
  return output;
}

export function readableValues(pairs: Iterable<readonly [string, Data]>): Record<string, Data> {
  return Object.fromEntries(Array.from(pairs, ([name, value]) => [name, readable(value)]));
}
