//! The lines in which the command line and the console report a replay.

use std::fmt;

use logmill_model::TopicName;

use super::{ReplayDescription, SkippedRecords};

impl ReplayDescription {
    /// How the replayed range differs from the requested one, and what it has left out.
    pub fn notes(&self) -> Vec<String> {
        let moved = self.moved_by.map(|repair| match self.is_candidate {
            true => format!("the start was moved forward to the end of repair {repair}"),
            false => format!("the start was moved back to that of repair {repair}"),
        });
        let counts = [
            (
                self.counts.skipped,
                "skipped: purged, superseded, expired, removed, not settled, or hidden from a router",
            ),
            (self.counts.not_compared, "not compared: no outcome is recorded"),
            (
                self.counts.omitted,
                "omitted, which can cause differences: they no longer exist, or this version or token does not read their topic",
            ),
        ];
        let counts = counts.into_iter().filter_map(|(count, what)| match count {
            0 => None,
            1 => Some(format!("1 record {what}")),
            _ => Some(format!("{count} records {what}")),
        });
        let skipped = self.repair.iter().flat_map(|repair| &repair.skipped);
        let lines = moved.into_iter().chain(counts).chain(skipped.map(ToString::to_string));
        lines.chain(self.removed.iter().map(ToString::to_string)).collect()
    }

    /// The topic with the corrections of a confirmed repair, if it has any.
    pub fn corrections_topic(&self) -> Option<&TopicName> {
        let counts = self.choices.and(self.repair.as_ref())?.counts;
        let outputs = counts.outputs_added + counts.outputs_retracted;
        self.topics
            .first()
            .filter(|_| outputs + counts.requests_added + counts.requests_retracted > 0)
    }

    /// The changes of a repair. Empty until they are known, and for other replays.
    pub fn repair_lines(&self) -> Vec<String> {
        let Some(repair) = &self.repair else { return Vec::new() };
        let counts = repair.counts;
        let failing = self.counts.verdicts.dead_letter.saturating_sub(counts.new_failures);
        let mut lines = vec![
            format!(
                "state: {} added, {} changed, {} removed",
                counts.keys_added, counts.keys_changed, counts.keys_removed
            ),
            format!(
                "outputs: {} added, {} retracted",
                counts.outputs_added, counts.outputs_retracted
            ),
            format!(
                "HTTP requests: {} added, {} retracted",
                counts.requests_added, counts.requests_retracted
            ),
            format!(
                "dead letters: {} closed, {} new, {failing} still failing",
                counts.dead_letters_closed, counts.new_failures
            ),
        ];
        lines
            .extend(repair.first_failure.iter().map(|first| format!("first new failure: {first}")));
        let others = [
            ("idempotency keys claimed", counts.claims),
            ("retractions whose content is unavailable", counts.without_content),
            ("additions of records and timers that never had an effect", counts.unsent),
            ("of these, not sent because their topic rejects them", counts.not_accepted),
        ];
        let others = others.into_iter().filter(|(_, count)| *count > 0);
        lines.extend(others.map(|(what, count)| format!("{what}: {count}")));
        lines
    }
}

/// `skipped (purged): orders/0@3-5, 9`, with inclusive ends.
impl fmt::Display for SkippedRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "skipped ({}): {}/{}", self.reason, self.topic, self.partition)?;
        for (at, range) in self.offsets.iter().enumerate() {
            write!(f, "{}{}", if at == 0 { "@" } else { ", " }, range.start)?;
            if range.start.next() < range.end {
                write!(f, "-{}", range.end.0 - 1)?;
            }
        }
        Ok(())
    }
}
