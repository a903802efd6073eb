// A filter: decides which records a subscriber sees, as in `logmill consume TOPIC --filter NAME`.

import { Filter, Message } from "@logmill/module";

const decoder = new TextDecoder();

/** Selects the records whose value contains a word. */
export default class Mentions extends Filter {
  word = this.config.require("word"); // without it, the deployment fails

  /** @param {Message} message */
  matches(message) {
    // `message.text()` throws on binary data, and an exception would close the subscription.
    return decoder.decode(message.value).includes(this.word);
  }
}
