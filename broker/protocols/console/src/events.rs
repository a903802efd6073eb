//! The events that the overview page lists: entries of the audit log, and recent warnings of the
//! broker.

use std::collections::VecDeque;

use logmill_model::Timestamp;
use logmill_wire::AuditEntry;

/// The number of warnings that [`Events`] keeps.
const EVENTS_MAX: usize = 500;
/// The length to which the text of a warning is truncated, in bytes.
const TEXT_BYTES_MAX: usize = 500;

/// An audit entry or a broker warning.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The time of the event's last occurrence.
    pub at: Timestamp,
    /// The client that caused the event and its protocol, or `None` for a warning of the broker
    /// itself.
    pub who: Option<String>,
    /// A one-line description of the event.
    pub text: String,
    /// The number of consecutive occurrences.
    pub count: u64,
}

/// A buffer of the broker's latest warnings. It uses at most 300 KB, and is not persisted.
#[derive(Debug, Default)]
pub struct Events(VecDeque<Event>);

impl Events {
    /// Adds a warning that occurred at the time `at`. If it repeats the last one, only that one's
    /// count and time change.
    pub fn add(&mut self, at: Timestamp, mut text: String) {
        text.truncate(text.floor_char_boundary(TEXT_BYTES_MAX));
        if let Some(last) = self.0.back_mut()
            && last.text == text
        {
            last.at = at;
            last.count += 1;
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

/// Describes an audit entry in one line. Omits its parameters, which `logmill audit` shows.
impl From<AuditEntry> for Event {
    fn from(entry: AuditEntry) -> Self {
        let AuditEntry { ts, principal, protocol, operation, resource, result, suppressed, .. } =
            entry;
        let text = match result.as_str() {
            "ok" => format!("{operation} on {resource}"),
            "unauthenticated" => format!("Invalid credentials for {resource}"),
            "forbidden" => format!("{operation} on {resource} was denied"),
            "unknown" => format!("{operation} on {resource} has no result"),
            code => format!("{operation} on {resource} failed: {code}"),
        };
        let client = if principal == "-" { "an unknown client" } else { principal.as_str() };
        let who = Some(format!("{client} over {protocol}"));
        Self { at: ts, who, text, count: 1 + suppressed.unwrap_or(0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_audit_entry_is_a_phrase_without_parameters() {
        let event = |principal: &str, result: &str| {
            let entry = serde_json::json!({"ts": 1, "principal": principal, "protocol": "quic",
                "address": "", "operation": "op", "resource": "m", "detail": "a={b:c}", "result": result});
            Event::from(serde_json::from_value::<AuditEntry>(entry).unwrap())
        };
        assert_eq!(event("ci", "ok").text, "op on m");
        assert_eq!(event("ci", "forbidden").text, "op on m was denied");
        let unknown = event("-", "unauthenticated");
        assert_eq!(unknown.text, "Invalid credentials for m");
        assert_eq!(unknown.who.as_deref(), Some("an unknown client over quic"));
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
