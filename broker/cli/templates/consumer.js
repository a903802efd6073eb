// A consumer: returns a verdict for each record of its topics.
//
// The broker commits the verdict's outputs atomically with the consumer's cursor. A record that
// cannot be handled is retried, then dead-lettered.

import { write } from "logmill:module/log@0.1.1";

const decoder = new TextDecoder("utf-8", { fatal: true });
const encoder = new TextEncoder();
let greeting = "hello";

/** Greets the person named in a record. */
export const consumer = {
  init(config) {
    greeting = new Map(config).get("greeting") ?? greeting;
  },

  handle(message) {
    let name;
    try {
      name = decoder.decode(message.value);
    } catch {
      throw "the value is not UTF-8"; // a failed attempt, with this reason
    }
    if (name.trim() === "") {
      return { tag: "dead-letter", val: "the name is blank" };
    }
    write("info", `greeting ${name}`);
    return { tag: "done", val: [{ value: encoder.encode(`${greeting}, ${name}`), headers: [] }] };
  },
};
