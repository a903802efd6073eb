// A stream module: a consumer with state per key and timers. This one counts the records of each
// key per minute.
//
// The broker reads each record's event time as `logmill.toml` specifies. A timer fires once a record
// is more than `grace` past its time.

import { eventTime, get, set, watermark } from "logmill:module/keyed@0.1.1";

const MINUTE = 60_000n;
const decoder = new TextDecoder();
const encoder = new TextEncoder();

export const consumer = {
  init() {},

  handle() {
    // The count of a minute is a timer at its last millisecond.
    const last = (eventTime() / MINUTE) * MINUTE + MINUTE - 1n;
    if (last < watermark()) {
      return { tag: "dead-letter", val: "late" };
    }
    const name = "clicks/" + `${last + 1n}`.padStart(20, "0");
    const stored = get(name);
    const count = (stored === undefined ? 0 : Number(decoder.decode(stored))) + 1;
    set(name, encoder.encode(`${count}`), { time: "event", at: last, call: true });
    return { tag: "done", val: [] };
  },
};

export const timers = {
  onTimer(timer) {
    return { tag: "done", val: [{ key: timer.key, value: timer.entry.value, headers: [] }] };
  },
};
