//! The event list: entries of the audit log, and recent warnings of the broker.

use std::collections::VecDeque;

use logmill_model::Timestamp;
use logmill_wire::AuditEntry;

const EVENTS_MAX: usize = 500;
const TEXT_BYTES_MAX: usize = 500;
const DETAIL_BYTES_MAX: usize = 100;

/// An audit entry or a broker warning.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The time of the last occurrence.
    pub at: Timestamp,
    /// The principal, or `None` for the broker itself.
    pub who: Option<String>,
    /// The description.
    pub text: String,
    /// The number of consecutive occurrences.
    pub count: u64,
}

/// The latest warnings. Uses at most 300 KB, and is not persisted.
#[derive(Debug, Default)]
pub struct Events(VecDeque<Event>);

impl Events {
    /// Adds an event. Repetitions of the last one are counted.
    pub fn add(&mut self, at: Timestamp, mut text: String) {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        if let Some(last) = self.0.back_mut()
            && last.text == text
        {
            (last.at, last.count) = (at, last.count + 1);
            return;
        }
        if self.0.len() == EVENTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Event { at, who: None, text, count: 1 });
    }

    /// Returns all events, newest first.
    pub fn newest_first(&self) -> Vec<Event> {
        self.0.iter().rev().cloned().collect()
    }
}

impl From<AuditEntry> for Event {
    fn from(mut entry: AuditEntry) -> Self {
        entry.detail = summarize(&entry.detail);
        Self {
            at: entry.ts,
            text: format!("{} ({})", entry.summary(), entry.result),
            who: Some(format!("{} over {}", entry.principal, entry.protocol)),
            count: 1 + entry.suppressed.unwrap_or(0),
        }
    }
}

/// Shortens the `key=value` parameters of an audit entry, and omits those that are off or empty.
fn summarize(detail: &str) -> String {
    let detail = detail.replace('"', "");
    let words = detail.split(' ').filter_map(|word| match word.split_once('=') {
        Some((_, "false" | "[]" | "{}")) => None,
        Some(("digest", digest)) => Some(format!("digest={digest:.12}")),
        _ => Some(word.to_owned()),
    });
    let mut text = words.collect::<Vec<_>>().join(" ");
    if text.len() > DETAIL_BYTES_MAX {
        text.truncate(text.floor_char_boundary(DETAIL_BYTES_MAX));
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn audit_details_are_summarized() {
        let text = |detail: &str| {
            let entry = serde_json::json!({"ts": 1, "principal": "ci", "protocol": "quic",
                "address": "", "operation": "op", "resource": "m", "detail": detail, "result": "ok"});
            Event::from(serde_json::from_value::<AuditEntry>(entry).unwrap()).text
        };
        let deploy = format!(r#"digest="{}" aws=false on=["in"] out=[]"#, "ab".repeat(32));
        assert_eq!(text(&deploy), "op on m: digest=abababababab on=[in] (ok)");
        assert_eq!(text("nightly at 0 3 * * *"), "op on m: nightly at 0 3 * * * (ok)");
        assert_eq!(text(""), "op on m (ok)");
        assert_eq!(text(&"é".repeat(500)), format!("op on m: {}… (ok)", "é".repeat(50)));
    }

    #[test]
    fn repeats_are_coalesced_and_oldest_is_evicted() {
        let mut events = Events::default();
        for at in 0..3 {
            events.add(Timestamp(at), "triage deployed".into());
        }
        let last = &events.newest_first()[0];
        assert_eq!((last.at, last.count), (Timestamp(2), 3));
        for at in 0..1000 {
            events.add(Timestamp(at), format!("{at} {}", "é".repeat(1000)));
        }
        let all = events.newest_first();
        assert_eq!((all.len(), all[0].at), (EVENTS_MAX, Timestamp(999)));
        assert!(all[0].text.len() <= TEXT_BYTES_MAX);
    }
}
