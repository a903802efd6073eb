// A router: copies produced records to additional topics.
//
// The record and its copies are committed atomically.

const TOPICS = new Map([["order", "orders"], ["payment", "payments"]]);
const decoder = new TextDecoder();

/** Copies a record to the topic of its kind, which is in the header `kind`. */
export const router = {
  init(config) {},

  route({ key, value, headers }) {
    const kind = new Map(headers).get("kind");
    const topic = TOPICS.get(decoder.decode(kind));
    return topic ? [{ topic, key, value, headers }] : []; // the record stays only in its source topic
  },
};
