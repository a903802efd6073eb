//! The lines in which the command line and the console report a replay.
//!
//! A *replay* runs a deployment's module again on past records. A *repair* is a replay whose result
//! is applied: it replaces the module's state, and writes *corrections* for the outputs that
//! differ. A *reader* consumes an output topic, and a *later stage* is a reader inside the broker.
//! An *impact* is a risk that the user must accept to confirm the repair. A *safe call* is an HTTP
//! request of the module that has no side effects.

use std::collections::BTreeSet;
use std::fmt;

use logmill_model::{StartPosition, Timestamp, TopicName};

use super::{
    Downstream, ReaderKind, RepairChoices, RepairImpact, RepairSummary, ReplayDescription,
    ReplayState, SkippedRecords, StillFailing, VersionStart,
};

impl ReplayDescription {
    /// Returns lines that explain how the replayed range differs from the requested one, and which
    /// records the replay has left out.
    pub fn notes(&self) -> Vec<String> {
        let mut lines = Vec::new();
        if let Some(repair) = self.moved_by {
            lines.push(if self.is_candidate {
                format!("the start was moved forward to the end of repair {repair}")
            } else {
                format!("the start was moved back, because it was within repair {repair}")
            });
        }

        let counts = [
            (
                self.counts.skipped,
                "skipped: purged, superseded, expired, removed, withheld, not settled, or hidden from a router",
            ),
            (self.counts.not_compared, "not compared: no outcome is recorded"),
            (
                self.counts.omitted,
                "omitted, which can cause differences: they no longer exist, or this version or token does not read their topic",
            ),
        ];
        for (count, what) in counts {
            match count {
                0 => {}
                1 => lines.push(format!("1 record {what}")),
                _ => lines.push(format!("{count} records {what}")),
            }
        }

        if let Some(repair) = &self.repair {
            lines.extend(repair.skipped.iter().map(ToString::to_string));
        }
        lines.extend(self.removed.iter().map(ToString::to_string));
        lines
    }

    /// Returns the topics in which a repair has written corrections. Empty until it is confirmed.
    pub fn corrections_topics(&self) -> Vec<&TopicName> {
        let (Some(_), Some(summary)) = (&self.choices, &self.repair) else {
            return Vec::new();
        };
        let counts = summary.counts;
        let has_corrections = |topic: &&TopicName| {
            if **topic == self.name.request_corrections_topic() {
                return counts.requests_added + counts.requests_retracted > 0;
            }
            topic
                .corrected_topic()
                .is_some_and(|corrected| summary.topics_with_corrections.contains(&corrected))
        };
        self.topics.iter().filter(has_corrections).collect()
    }

    /// Returns lines that describe a repair's changes, impacts and remaining problems. Empty until
    /// they are known, and for other replays.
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

        let remaining = repair.remaining;
        let withheld = remaining.withheld_for_requests
            + remaining.withheld_for_readers
            + remaining.probable_duplicates;
        let others = [
            ("dead letters that stay open, although they no longer fail", withheld),
            ("outputs that move to another place", counts.outputs_moved),
            (
                "corrections without a place, which corrected reads and later stages reject",
                counts.unplaced_corrections,
            ),
            ("late records that are admitted", counts.late_admitted),
            ("safe calls that were sent again", counts.calls_refetched),
            ("new last values in compacted topics", counts.last_values),
            ("idempotency keys claimed or released", counts.claims),
            (
                "idempotency keys that only an earlier version claims, and that stay claimed because a request of their record may have arrived",
                remaining.obsolete_claims,
            ),
            ("retractions whose content is unavailable", counts.without_content),
            ("retracted requests that are withdrawn before they arrive", counts.requests_withdrawn),
            ("dead letters with a new value or reason", counts.dead_letters_updated),
            ("keys that keep a later record of another writer", remaining.overwritten_keys),
            ("late records that are not admitted (see --admit-late)", remaining.late_records),
        ];
        for (what, count) in others {
            if count > 0 {
                lines.push(format!("{what}: {count}"));
            }
        }

        for StillFailing { cause, records, example } in &repair.still_failing {
            lines.push(format!("still failing: {records}, such as {example}: {cause}"));
        }
        for StillFailing { cause, records, example } in &repair.not_inserted {
            lines.push(format!("not inserted: {records}, such as {example}: {cause}"));
        }
        lines.extend(self.reader_lines(repair));
        for (impact, text) in repair.impacts() {
            lines.push(format!("impact {impact}: {text}"));
        }
        for changed in &repair.changed_calls {
            lines.push(format!("changed call: {changed}"));
        }
        for reason in repair.incomplete_reasons(self.name.as_str()) {
            lines.push(format!("incomplete: {reason}"));
        }
        lines.extend(repair.range_warning().map(|warning| format!("warning: {warning}")));
        lines
    }

    /// Returns lines that name the readers of the repaired deployment's outputs, and state whether
    /// they get the corrections.
    fn reader_lines(&self, repair: &RepairSummary) -> Vec<String> {
        let mut lines = Vec::new();
        for reader in &self.downstream {
            let topic = &reader.topic;
            let misses_corrections = !reader.kind.is_stage()
                && repair.readers.contains(reader)
                && !repair.rewritten_topics.contains(topic);
            if misses_corrections {
                lines.push(format!(
                    "{reader} does not get the corrections of {topic}; to undo or complete what it has done, read {topic}.corrections"
                ));
            } else if repair.readers.contains(reader) && repair.is_repaired_next(reader) {
                lines.push(format!(
                    "{reader} reads {topic}, and gets its corrections in a repair of its own"
                ));
            } else if reader.acts {
                lines.push(format!("{reader} acts on the records of {topic}"));
            }
        }

        let adds_outputs_of_failures =
            repair.counts.dead_letters_closed > 0 && repair.counts.outputs_added > 0;
        if adds_outputs_of_failures && self.state == ReplayState::Ready {
            lines.push(format!(
                "the outputs of the failed records become corrections; if a reader that ignores corrections needs them, and they are not late, run `logmill dlq redrive {}` first",
                self.name
            ));
        }
        lines
    }
}

impl RepairSummary {
    /// Whether `reader` is a module that can get this repair's corrections through a repair of its
    /// own. The client must be able to see it, and its topic must not be a compacted one that gets
    /// new last values.
    fn is_repaired_next(&self, reader: &Downstream) -> bool {
        reader.kind == ReaderKind::Module
            && reader.name.is_some()
            && !self.rewritten_topics.contains(&reader.topic)
    }

    /// Returns the names of the later stages that have read corrected topics. The pipeline is right
    /// only once each has had a repair of its own.
    pub fn later_stages(&self) -> BTreeSet<&str> {
        let stages = self.readers.iter().filter(|reader| self.is_repaired_next(reader));
        stages.filter_map(|stage| stage.name.as_deref()).collect()
    }

    /// Warns that a version has also handled records [before the range](Self::before_range), and
    /// names the start that covers them.
    pub fn range_warning(&self) -> Option<String> {
        let VersionStart { version, from, is_cut } = self.before_range?;
        let from = StartPosition::Time(from);
        let remedy = if is_cut {
            format!("the remaining history allows no earlier start than `--from {from}`")
        } else {
            format!("repair with `--from {from}`")
        };
        Some(format!(
            "version {version} also handled records before the range, and their results stay wrong if it had the fault; {remedy}"
        ))
    }

    /// Describes the [safe calls](Self::unanswered_calls) that the repair may send only with the
    /// user's consent, such as `12 to api.example.com:443`.
    pub fn unanswered_calls_text(&self) -> String {
        let hosts = self.unanswered_calls.iter().map(|(host, calls)| format!("{calls} to {host}"));
        Vec::from_iter(hosts).join(", ")
    }

    /// Returns the impacts that a confirmation must accept, each with its explanation.
    pub fn impacts(&self) -> Vec<(RepairImpact, String)> {
        let mut impacts = Vec::new();
        if let Some(first) = &self.first_failure {
            let count = self.counts.new_failures;
            let text = format!(
                "the active version fails on records or timers that did not fail before ({count}), such as {first}"
            );
            impacts.push((RepairImpact::NewFailures, text));
        }

        if !self.unread_state.is_empty() {
            let describe = |kind: &String| match kind.as_str() {
                "" => "names that begin with no letter".to_owned(),
                kind => format!("names that begin with {kind:?}"),
            };
            let kinds = Vec::from_iter(self.unread_state.iter().map(describe)).join(", ");
            let text = format!(
                "the active version never reads state that the range starts with ({kinds}); if it has renamed that state, its results lack everything before the range, so let it read the old names, or start at the deployment's beginning"
            );
            impacts.push((RepairImpact::UnreadState, text));
        }

        if let Some(first) = self.changed_calls.first() {
            let count = self.remaining.changed_calls;
            let text = format!(
                "the active version makes unsafe calls differently than they were sent ({count}), and would get their recorded responses, such as for {first}"
            );
            impacts.push((RepairImpact::ConflictingRequests, text));
        }

        if let Some(start) = self.start_for_corrections {
            let remedy = match start {
                Timestamp::ZERO => "retention has removed some".to_owned(),
                start => format!("they need `--from {}`", StartPosition::Time(start)),
            };
            let text = format!(
                "its sources have corrections from before the start, which it would never get; {remedy}"
            );
            impacts.push((RepairImpact::SkippedCorrections, text));
        }

        // A failed record is withheld if a reader would miss the outputs of its own attempt. The
        // timers that it sets fire only later in the replay, so their outputs are an impact
        // instead.
        let missed = self.counts.missed_timer_outputs;
        if missed > 0 {
            let text = format!(
                "timers that fire only in the repair have outputs that their readers will not get ({missed}); those are only corrections; if open dead letters would set those timers and are not too late for them, a redrive delivers them"
            );
            impacts.push((RepairImpact::MissedOutputs, text));
        }

        let gets_last_values = |reader: &&Downstream| {
            reader.kind != ReaderKind::Table
                && reader.kind != ReaderKind::Binding
                && self.rewritten_topics.contains(&reader.topic)
        };
        let readers = self.readers.iter().filter(gets_last_values).map(ToString::to_string);
        let readers = Vec::from_iter(readers).join(", ");
        if !readers.is_empty() {
            let text = format!("the new last values are new records for {readers}");
            impacts.push((RepairImpact::NewLastValues, text));
        }
        impacts
    }

    /// Checks that `choices` accepts all impacts of this repair.
    ///
    /// # Errors
    ///
    /// A message that explains the first impact that is not accepted, and how to accept it.
    pub fn check_accepted(&self, choices: &RepairChoices) -> Result<(), String> {
        match self.impacts().into_iter().find(|(impact, _)| !choices.accept.contains(impact)) {
            Some((impact, text)) => {
                Err(format!("{text}; to repair anyway, pass --accept {impact}"))
            }
            None => Ok(()),
        }
    }

    /// Returns a line for each thing that remains wrong or undecided after the repair of the
    /// deployment `name`, with what the user can do about it. Empty if the repair is complete.
    pub fn incomplete_reasons(&self, name: &str) -> Vec<String> {
        let remaining = self.remaining;
        let redrive = format!("`logmill dlq redrive {name}` processes them now");
        let conflicting = remaining.conflicting_requests;
        // Each row has a count, what it counts, and the next step.
        let counted = [
            (
                remaining.withheld_for_requests,
                "records that stay dead letters because they would make HTTP requests",
                redrive.clone(),
            ),
            (
                remaining.withheld_for_readers,
                "records that stay dead letters because readers would miss their outputs",
                format!(
                    "{redrive}, or --accept {} repairs them with corrections only",
                    RepairImpact::MissedOutputs
                ),
            ),
            (
                remaining.probable_duplicates,
                "records that stay dead letters because another record took their idempotency key",
                format!(
                    "check them with `logmill dlq show {name}`, and purge those that were sent again"
                ),
            ),
            (
                remaining.blocked_by_obsolete_claims,
                "records that count as duplicates because of a key that only an earlier version claims",
                "a request of the record that has the key may have arrived, so check with its receiver, and produce the records again with other keys if they are needed".to_owned(),
            ),
            (
                remaining.awaiting_retry,
                "records that await a retry or a redrive",
                "repair again once they have an outcome".to_owned(),
            ),
            (
                remaining.withheld_requests,
                "HTTP requests that become dead letters instead of being sent",
                match conflicting {
                    0 => format!("`logmill dlq redrive {name} --reason unsent` sends them"),
                    _ => format!(
                        "{conflicting} have the record key of a wrong request that may have succeeded, so read each in `logmill dlq show {name}`; `logmill dlq redrive {name}` sends those with --reason conflicting --accept conflicting-requests, and any others with --reason unsent"
                    ),
                },
            ),
            (
                remaining.arrived_requests,
                "wrong HTTP requests that may have arrived",
                format!(
                    "reconcile them with their receiver, then run `logmill dlq purge {name} --reason retracted`"
                ),
            ),
            (
                remaining.changed_calls,
                "unsafe calls that were sent with other content than the repaired state assumes",
                "reconcile them with their receiver".to_owned(),
            ),
            (
                remaining.uncanceled_outputs,
                "wrong delayed outputs that may still be pending",
                "look for them with `logmill schedule ls`, and cancel them".to_owned(),
            ),
            (
                remaining.unresolved_keys,
                "keys of compacted topics that keep a wrong last value",
                "their right value precedes the range, so repair from the deployment's beginning"
                    .to_owned(),
            ),
        ];

        let mut reasons = Vec::new();
        for (count, what, advice) in self.input_problems(name).into_iter().chain(counted) {
            if count > 0 {
                reasons.push(format!("{what}: {count}; {advice}"));
            }
        }
        for stage in self.readers.iter().filter(|reader| reader.kind.is_stage()) {
            if self.is_repaired_next(stage) {
                continue;
            }
            let topic = &stage.topic;
            reasons
                .push(format!("the later stage {stage} has read {topic} without its corrections"));
        }
        for topic in &self.corrected_sources {
            reasons.push(format!(
                "{name} has read {topic} without the corrections that a repair of its writer has found"
            ));
        }
        reasons
    }

    /// Returns the problems that remain with corrected and late input records. Each row has a
    /// count, what it counts, and the user's next step.
    fn input_problems(&self, name: &str) -> [(u64, &'static str, String); 7] {
        let remaining = self.remaining;
        [
            (
                remaining.withheld_additions,
                "records that a correction has added to its input, and that it has not handled",
                self.advice_for_not_inserted(),
            ),
            (
                remaining.unmoved_records,
                "late or moved records that could not be handled in their right place",
                self.advice_for_not_inserted(),
            ),
            (
                remaining.false_duplicates,
                "records that were dropped for an idempotency key which a corrected record of another partition no longer claims",
                "their keys are free now, so produce them again".to_owned(),
            ),
            (
                remaining.behind_wrong_watermark,
                "records that were late behind a watermark which a corrected record may have raised",
                format!("`logmill replay {name} --from POSITION --apply --admit-late` admits them; the watermark itself never moves back"),
            ),
            (
                remaining.erased_records,
                "records whose wrong outputs cannot be corrected, because their keys are erased",
                "results under other keys, such as the totals of a later stage, may still include those outputs; check and correct them yourself".to_owned(),
            ),
            (
                remaining.forgotten_failures,
                "corrected records that had failed, and whose dead letters are no longer retained",
                "they are listed as skipped, since they may have been purged; produce those again that are needed".to_owned(),
            ),
            (
                remaining.late_before_start,
                "late records that belong before the start",
                match self.start_for_late {
                    Some(start) => format!("repair with `--from {}`", StartPosition::Time(start)),
                    None => format!(
                        "the history no longer has their place; `logmill dlq show {name}` shows those that have failed"
                    ),
                },
            ),
        ]
    }

    /// Returns the advice for the added, moved or late records that the repair could not handle at
    /// the point in the past where they belong, with the first cause.
    fn advice_for_not_inserted(&self) -> String {
        let Some(StillFailing { cause, example, .. }) = self.not_inserted.first() else {
            return "the next repair tries again".to_owned();
        };
        format!("the next repair tries again; the first is {example}: {cause}")
    }
}

/// Displays as `queue shipping`, or as `a queue` if the reader's name is hidden.
impl fmt::Display for Downstream {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kind = if self.kind == ReaderKind::Table { ReaderKind::Module } else { self.kind };
        match &self.name {
            Some(name) => write!(f, "{kind} {name}"),
            None => write!(f, "a {kind}"),
        }
    }
}

/// Displays as `skipped (purged): orders/0@3-5, 9`, with inclusive ends.
impl fmt::Display for SkippedRecords {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "skipped ({}): {}/{}", self.reason, self.topic, self.partition)?;
        for (index, range) in self.offsets.iter().enumerate() {
            let separator = if index == 0 { "@" } else { ", " };
            write!(f, "{separator}{}", range.start)?;
            if range.start.next() < range.end {
                write!(f, "-{}", range.end.0 - 1)?;
            }
        }
        Ok(())
    }
}
