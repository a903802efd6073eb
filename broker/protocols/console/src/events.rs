//! The events that the overview page lists: entries of the audit log, and recent warnings of the
//! broker.

use std::collections::VecDeque;

use logmill_model::Timestamp;
use logmill_wire::{AuditEntry, Protocol};

/// The number of warnings that [`Events`] keeps.
const EVENTS_MAX: usize = 500;
/// The length to which the text of a warning is truncated, in bytes.
const TEXT_BYTES_MAX: usize = 500;

/// An audit entry or a broker warning.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Event {
    /// The time of the event's last occurrence.
    pub at: Timestamp,
    /// The protocol of the client that caused the event, or `None` for a warning of the broker
    /// itself.
    pub protocol: Option<Protocol>,
    /// The description of the event, in sentences.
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
        self.0.push_back(Event { at, protocol: None, text, count: 1 });
    }

    /// Returns all events, newest first.
    pub fn newest_first(&self) -> Vec<Event> {
        self.0.iter().rev().cloned().collect()
    }
}

/// The words for common operations: the name in the audit log, the infinitive, and the past tense.
/// `{}` stands for the resource, such as `topic orders`.
const PHRASES: &[(&str, &str, &str)] = &[
    ("topic.create", "create {}", "created {}"),
    ("topic.alter", "change {}", "changed {}"),
    ("topic.webhook", "change the webhook of {}", "changed the webhook of {}"),
    ("topic.delete", "delete {}", "deleted {}"),
    ("produce", "produce to {}", "produced to {}"),
    ("fetch", "read {}", "read {}"),
    ("module.deploy", "deploy a version of {}", "deployed a version of {}"),
    ("module.pause", "pause {}", "paused {}"),
    ("module.resume", "resume {}", "resumed {}"),
    ("module.rollback", "switch the version of {}", "switched the version of {}"),
    ("module.limits", "change the limits of {}", "changed the limits of {}"),
    ("module.reset", "reset {}", "reset {}"),
    ("module.advance", "advance the watermark of {}", "advanced the watermark of {}"),
    ("module.delete", "delete {}", "deleted {}"),
    ("webhook.create", "create the webhook {}", "created the webhook {}"),
    ("webhook.alter", "change the webhook {}", "changed the webhook {}"),
    ("webhook.replace", "change the webhook {}", "changed the webhook {}"),
    ("webhook.rotate", "rotate the signing key of {}", "rotated the signing key of {}"),
    ("dlq.redrive", "redrive dead letters of {}", "redrove dead letters of {}"),
    ("dlq.purge", "purge dead letters of {}", "purged dead letters of {}"),
    ("dlq.edit", "edit a dead letter of {}", "edited a dead letter of {}"),
    ("replay.start", "start a replay of {}", "started a replay of {}"),
    ("replay.set", "pause, resume or cancel {}", "paused, resumed or canceled {}"),
    ("replay.confirm", "confirm the repair of {}", "confirmed the repair of {}"),
    ("queue.release", "release leases of {}", "released leases of {}"),
    ("queue.seek", "move the position of {}", "moved the position of {}"),
    ("group.reset", "reset the offsets of {}", "reset the offsets of {}"),
    ("group.delete", "delete {}", "deleted {}"),
    ("schedule.cancel", "cancel {}", "canceled {}"),
    ("cron.create", "create a cron entry for {}", "created a cron entry for {}"),
    ("cron.replace", "change a cron entry for {}", "changed a cron entry for {}"),
    ("cron.delete", "delete {}", "deleted {}"),
    ("token.create", "create {}", "created {}"),
    ("token.alter", "change {}", "changed {}"),
    ("token.revoke", "revoke {}", "revoked {}"),
    ("erasure.start", "start an erasure", "started an erasure"),
    ("backup", "back up {}", "backed up {}"),
    ("clean", "clean the log of {}", "cleaned the log of {}"),
    ("release", "release {}", "released {}"),
    ("clock.accept", "accept the clock of {}", "accepted the clock of {}"),
    ("secrets.reencrypt", "re-encrypt the secrets of {}", "re-encrypted the secrets of {}"),
    ("cluster.drain", "change whether a broker is drained", "changed whether a broker is drained"),
];

/// Describes an operation on a resource, in the infinitive and in the past tense. An operation that
/// is not in [`PHRASES`] is described by its name.
fn phrases(operation: &str, resource: &str) -> (String, String) {
    match PHRASES.iter().find(|(name, _, _)| *name == operation) {
        Some((_, infinitive, past)) => {
            (infinitive.replace("{}", resource), past.replace("{}", resource))
        }
        None => {
            (format!("run {operation} on {resource}"), format!("ran {operation} on {resource}"))
        }
    }
}

/// Names the principal of an audit entry as the subject of a sentence.
fn subject(principal: &str) -> String {
    match principal {
        "-" => "An unknown client".to_owned(),
        "operator" => "The operator".to_owned(),
        _ => match principal.strip_prefix("operator:") {
            Some(name) => format!("Operator {name}"),
            None => format!("Client {principal}"),
        },
    }
}

/// Describes an audit entry in a sentence. Omits its parameters, which `logmill audit` shows.
impl From<AuditEntry> for Event {
    fn from(entry: AuditEntry) -> Self {
        let is_incomplete = entry.operation == "erasure.start"
            && entry.detail.split(' ').any(|parameter| parameter == "incomplete=true");
        let AuditEntry { ts, principal, protocol, operation, resource, result, suppressed, .. } =
            entry;
        let client = subject(&principal);
        let (infinitive, past) = phrases(&operation, &resource);
        let text = match result.as_str() {
            "ok" if is_incomplete => {
                format!("{client} {past} that is incomplete: other topics may still have its keys.")
            }
            "ok" => format!("{client} {past}."),
            "unauthenticated" => format!("{client} sent invalid credentials for {resource}."),
            "forbidden" => format!("{client} was denied permission to {infinitive}."),
            "unknown" => format!("{client} tried to {infinitive}; the result is not known."),
            code => format!("{client} tried to {infinitive}, which failed with the error {code}."),
        };
        Self { at: ts, protocol: Some(protocol), text, count: 1 + suppressed.unwrap_or(0) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_audit_entry_is_a_sentence_without_parameters() {
        for (principal, operation, result, expected) in [
            ("operator", "topic.create", "ok", "The operator created topic t."),
            ("operator:ada", "other", "ok", "Operator ada ran other on topic t."),
            ("ci", "fetch", "forbidden", "Client ci was denied permission to read topic t."),
            ("-", "", "unauthenticated", "An unknown client sent invalid credentials for topic t."),
            (
                "ci",
                "topic.delete",
                "conflict",
                "Client ci tried to delete topic t, which failed with the error conflict.",
            ),
        ] {
            let entry = serde_json::json!({
                "ts": 1, "principal": principal, "protocol": "quic", "address": "",
                "operation": operation, "resource": "topic t", "detail": "a=b", "result": result,
            });
            let event = Event::from(serde_json::from_value::<AuditEntry>(entry).unwrap());
            assert_eq!(event.text, expected);
        }
    }

    #[test]
    fn an_incomplete_erasure_is_described_as_such() {
        let entry = serde_json::json!({
            "ts": 1, "principal": "operator", "protocol": "quic", "address": "", "result": "ok",
            "operation": "erasure.start", "resource": "any topic", "detail": "erasure=1 incomplete=true",
        });
        let event = Event::from(serde_json::from_value::<AuditEntry>(entry).unwrap());
        assert!(event.text.contains("started an erasure that is incomplete"), "{}", event.text);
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
