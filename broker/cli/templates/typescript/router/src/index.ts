// A router: copies produced records to additional topics.
//
// The record and its copies are committed atomically.

import { type Message, type Output, Router } from "@logmill/module";

const TOPICS = new Map([
  ["order", "orders"],
  ["payment", "payments"],
]);

/** Copies a record to the topic of its kind, which is in the header `kind`. */
export default class ByKind extends Router {
  route(message: Message): Output[] {
    const topic = TOPICS.get(message.headerText("kind") ?? "");
    if (topic === undefined) {
      return []; // the record stays only in its source topic
    }
    return [{ topic, key: message.key, value: message.value, headers: message.headers }];
  }
}
