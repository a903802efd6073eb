//! Turns a warning of the program's log into sentences for the web console.

use std::fmt::Debug;

use tracing::field::{Field, Visit};

/// The names of the fields that say why something has happened.
const CAUSE_FIELDS: [&str; 6] = ["error", "why", "reason", "cause", "failure", "detail"];

/// The message and the fields of a log event, which it collects as a [`Visit`].
#[derive(Default)]
pub(super) struct Warning {
    message: String,
    /// The values of the [`CAUSE_FIELDS`].
    causes: Vec<String>,
    /// The names and values of all other fields.
    facts: Vec<(&'static str, String)>,
}

impl Warning {
    fn add(&mut self, name: &'static str, value: String) {
        if name == "message" {
            self.message = value;
        } else if CAUSE_FIELDS.contains(&name) {
            self.causes.push(value);
        } else {
            self.facts.push((name, value));
        }
    }

    /// Formats the warning, as in `Deployment billing paused (version 2). Cause: it keeps failing`.
    /// The cause comes last, because it may have several lines.
    pub(super) fn to_sentences(&self) -> String {
        let mut text = self.message.clone();
        let mut facts = Vec::new();
        for (name, value) in &self.facts {
            // A field that names the message's first word belongs right after that word.
            match text.strip_prefix(&format!("{name} ")) {
                Some(rest) => text = format!("{name} {value} {rest}"),
                None => facts.push(format!("{} {value}", name.replace('_', " "))),
            }
        }

        if let Some(first) = text.get_mut(..1) {
            first.make_ascii_uppercase();
        }
        if !facts.is_empty() {
            text = format!("{text} ({})", facts.join(", "));
        }
        if self.causes.is_empty() {
            format!("{text}.")
        } else {
            format!("{text}. Cause: {}", self.causes.join(": "))
        }
    }
}

impl Visit for Warning {
    fn record_str(&mut self, field: &Field, value: &str) {
        self.add(field.name(), value.to_owned());
    }

    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        self.add(field.name(), format!("{value:?}"));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sentences(message: &str, fields: &[(&'static str, &str)]) -> String {
        let mut warning = Warning { message: message.to_owned(), ..Warning::default() };
        for &(name, value) in fields {
            warning.add(name, value.to_owned());
        }
        warning.to_sentences()
    }

    #[test]
    fn fields_become_parts_of_sentences() {
        assert_eq!(sentences("shard handoff timed out", &[]), "Shard handoff timed out.");
        let fields = [("deployment", "billing"), ("version", "2"), ("reason", "it keeps failing")];
        assert_eq!(
            sentences("deployment paused", &fields),
            "Deployment billing paused (version 2). Cause: it keeps failing"
        );
        assert_eq!(
            sentences("aborting a transaction", &[("transactional_id", "t")]),
            "Aborting a transaction (transactional id t)."
        );
    }
}
