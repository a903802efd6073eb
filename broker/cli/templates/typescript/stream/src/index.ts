// A stream module: a consumer with state per key, timers, windows and joins.
//
// The broker reads each record's event time as `logmill.toml` specifies. A window closes once a
// record is more than `grace` past its end; a record that arrives after that is dead-lettered.

import { StreamModule, type Timer, Tumbling, Verdict } from "@logmill/module";

const clicks = new Tumbling<number>("clicks", { sizeMs: 60_000, reduce: (a, b) => a + b });

/** Counts the records of each key per minute. */
export default class Counter extends StreamModule {
  handle(): Verdict {
    return clicks.add(1); // done, or the dead letter "late"
  }

  override onTimer(timer: Timer): Verdict {
    const count = clicks.close(timer).value;
    return Verdict.done({ key: timer.key, json: count });
  }
}
