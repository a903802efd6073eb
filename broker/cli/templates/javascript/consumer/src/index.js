// A consumer: returns a verdict for each record of its topics.
//
// The broker commits the verdict's outputs atomically with the consumer's cursor. A record that
// cannot be handled is retried, then dead-lettered.

import { Consumer, Message, Verdict } from "@logmill/module";

/** Greets the person named in a record. */
export default class Greeter extends Consumer {
  greeting = this.config.get("greeting") ?? "hello";

  /** @param {Message} message */
  handle(message) {
    const name = message.text(); // a value that is not text becomes a dead letter
    if (name.trim() === "") {
      return Verdict.deadLetter("the name is blank");
    }
    console.log(`greeting ${name}`);
    return Verdict.done({ value: `${this.greeting}, ${name}` });
  }
}
