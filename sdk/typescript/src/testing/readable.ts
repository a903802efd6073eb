/** Shows bytes as text where possible, so that assertions and their differences are readable. */

import { type Data, tryText } from "../bytes.js";
import type { CheckedOutput } from "../output.js";

/** An output in a test. Data is a string if it is UTF-8, and fields without a value are omitted. */
export interface TestOutput {
  topic?: string;
  key?: Data;
  value?: Data;
  headers?: [name: string, value: Data][];
}

export function readable(data: Data): Data {
  return typeof data === "string" ? data : (tryText(data) ?? data.slice());
}

export function readableOutput({ topic, key, value, headers }: CheckedOutput): TestOutput {
  const output: TestOutput = {};
  if (topic !== undefined) output.topic = topic;
  if (key !== undefined) output.key = readable(key);
  if (value !== undefined) output.value = readable(value);
  if (headers.length > 0) output.headers = headers.map(([name, data]) => [name, readable(data)]);
  return output;
}

export function readableValues(pairs: Iterable<readonly [string, Data]>): Record<string, Data> {
  return Object.fromEntries(Array.from(pairs, ([name, value]) => [name, readable(value)]));
}
