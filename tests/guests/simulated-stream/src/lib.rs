//! The stream module of the simulation (`tests/guarantees/simulation.rs`).
//!
//! It counts the calls of each key, and joins the records of the topics `left` and `right`. The value
//! of a record or timer is `ID OUTCOME ACTION REST`, and may end after any word.
//!
//! | outcome | effect, after all changes are made |
//! |---|---|
//! | `reject`, `fail`, `flaky` | a dead letter, an error, an error at the first attempt; none with the config `fixed` |
//! | any other | one output: a report, in JSON, of what the call has seen and changed |
//!
//! | action | effect |
//! |---|---|
//! | `timeout`, `window` | sets the timer of that name, in processing time and in event time |
//! | `move` | sets the timer `timeout` in event time |
//! | `cancel` | deletes the timer `timeout` |
//! | `note`, `event-note` | sets the entry `note` with a time to live, in processing time and in event time |
//!
//! Such an entry has the value `IDt REST`. A record without a key only moves the watermark.
//!
//! With the config `follows`, it does none of this, and outputs the records that are late.

use std::collections::BTreeMap;

use logmill_module::prelude::*;
use logmill_module::stream::{Due, StreamModule, TimeDomain, Timer, keyed, tables};

/// The simulation also advances its clock by exactly this time, which must not make an entry due.
const DUE_AFTER_MS: u64 = 2100;

struct Simulated {
    is_fixed: bool,
    follows: bool,
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// Sets an entry, and returns the change in JSON.
fn set(name: &str, value: &str, due: Option<Due>) -> String {
    keyed::set(name, value, due);
    let due = match due {
        Some(Due { domain, at_ms, is_timer }) => {
            let domain = if domain == TimeDomain::Event { "event" } else { "processing" };
            format!("[{domain:?},{at_ms},{is_timer}]")
        }
        None => "null".to_owned(),
    };
    format!(r#"[{name:?},{{"value":{value:?},"due":{due}}}]"#)
}

/// Performs an action, and returns its change in JSON.
fn act(action: &str, value: &str) -> Option<String> {
    let (name, domain, is_timer) = match action {
        "timeout" => ("timeout", TimeDomain::Processing, true),
        "window" => ("window", TimeDomain::Event, true),
        "move" => ("timeout", TimeDomain::Event, true),
        "note" => ("note", TimeDomain::Processing, false),
        "event-note" => ("note", TimeDomain::Event, false),
        "cancel" => {
            keyed::delete("timeout");
            return Some(r#"["timeout",null]"#.to_owned());
        }
        _ => return None,
    };
    let now_ms = match domain {
        TimeDomain::Processing => keyed::processing_time_ms(),
        TimeDomain::Event => keyed::event_time_ms(),
    };
    Some(set(name, value, Some(Due { domain, at_ms: now_ms + DUE_AFTER_MS, is_timer })))
}

impl Simulated {
    /// Handles a record of the topic `side`, or a timer.
    fn call(&self, key: &[u8], value: &str, attempt: u32, side: Option<&str>) -> Result<Verdict> {
        let mut words = value.splitn(4, ' ');
        let [id, outcome, action, rest] = [(); 4].map(|()| words.next().unwrap_or_default());
        let seen: BTreeMap<_, _> =
            keyed::entries("", None).map(|entry| (entry.name, text(&entry.value))).collect();
        let number =
            |value: Option<Vec<u8>>| value.map_or(Ok(0), |value| text(&value).parse::<u64>());
        let count = number(keyed::get("count"))?;
        let row = number(tables::get("rows", key))?;
        let mut changes = vec![set("count", &(count + 1).to_string(), None)];
        let mut partners = Vec::new();
        if let Some(side) = side {
            changes.push(set(&format!("{side}/{id}"), id, None));
            let other = if side == "left" { "right/" } else { "left/" };
            partners.extend(keyed::entries(other, None).map(|entry| text(&entry.value)));
        }
        changes.extend(act(action, &format!("{id}t {rest}")));
        match outcome {
            _ if self.is_fixed => {}
            "reject" => return Ok(Verdict::dead_letter("scripted")),
            "fail" => return Err(Error::new("scripted")),
            "flaky" if attempt == 1 => return Err(Error::new("scripted")),
            _ => {}
        }
        // As the broker encodes clocks that nothing holds.
        let clocks = [keyed::processing_time_ms(), keyed::watermark_ms(), 0];
        let changes = changes.join(",");
        let report = format!(
            r#"{{"id":{id:?},"clocks":{clocks:?},"row":{row},"seen":{seen:?},"partners":{partners:?},"changes":[{changes}]}}"#
        );
        Ok(Verdict::done([Output::new().key(key).value(report)]))
    }
}

impl StreamModule for Simulated {
    fn init(config: &Config) -> Result<Self> {
        Ok(Self {
            is_fixed: config.get("fixed").is_some(),
            follows: config.get("follows").is_some(),
        })
    }

    fn handle(&mut self, message: Message) -> Result<Verdict> {
        if self.follows {
            let is_late = keyed::event_time_ms() < keyed::watermark_ms();
            let output = Output::new().value(message.text()?);
            return Ok(Verdict::done(is_late.then_some(output)));
        }
        let Some(key) = &message.key else { return Ok(Verdict::drop("no key")) };
        self.call(key, message.text()?, message.attempt, Some(&message.topic))
    }

    fn on_timer(&mut self, timer: Timer) -> Result<Verdict> {
        self.call(&timer.key, &text(&timer.value), timer.attempt, None)
    }
}

logmill_module::stream!(Simulated);
