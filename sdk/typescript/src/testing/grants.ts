/** The outputs that a deployment grants, and their limit. */

import type { HttpRequest } from "../http.js";
import { type CheckedOutput, outputBytes } from "../output.js";
import type { Failure } from "./attempt.js";

const OUTPUT_BYTES_MAX = 4 << 20;

export class Grants {
  /** Topics by their alias; undefined if all are granted. */
  readonly #topics: Map<string, string> | undefined;

  constructor(outputs: readonly string[] | undefined) {
    const pairs = outputs?.map((output) => output.split("="));
    this.#topics = pairs && new Map(pairs.map((pair) => [pair[0]!, pair.at(-1)!]));
  }

  topicOf(name: string): string {
    return this.#topics?.get(name) ?? name;
  }

  /** Checks the effects of a call that is done. */
  check(outputs: readonly CheckedOutput[], requests: readonly HttpRequest[]): Failure | undefined {
    const topics = this.#topics;
    const names = [
      ...outputs.map((output) => output.topic),
      ...requests.flatMap((request) => request.replyTo ?? []),
    ];
    for (const name of names) {
      if (!topics || (name === undefined ? topics.size === 1 : topics.has(name))) continue;
      const problem =
        name === undefined
          ? "output without a topic needs exactly one grant"
          : `output to "${name}" is not granted`;
      return {
        kind: "failed",
        reason: "not-granted",
        detail: `${problem}; granted topics: ${[...topics.keys()].join(", ")}`,
      };
    }
    const bytes = outputs.reduce((sum, output) => sum + outputBytes(output), 0);
    if (bytes <= OUTPUT_BYTES_MAX) return undefined;
    return {
      kind: "failed",
      reason: "output-limit",
      detail: `outputs must have at most ${OUTPUT_BYTES_MAX} bytes, got ${bytes}`,
    };
  }
}
