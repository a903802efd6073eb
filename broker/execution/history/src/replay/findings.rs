//! A repair's *findings* in one lane: the amendments to log, and the counts for the repair's
//! preview.
//!
//! An *amendment* replaces the recorded outcome of a record or timer. It *retracts* the outputs and
//! HTTP requests that the new outcome lacks, and *adds* the missing ones. A *last value* is a keyed
//! output to a compacted topic. The *swap* is the list of steps that apply the repair before the
//! lanes resume. A repair catches up with the running lanes in *rounds*, and the findings
//! accumulate over all of them.

use std::collections::{BTreeSet, HashMap};
use std::ops::Range;
use std::sync::Arc;

use itertools::Itertools as _;
use logmill_catalog::Catalog;
use logmill_model::{
    CorrectionKind, Csn, HttpOutput, LaneId, Offset, PartitionId, Place, Record, Timestamp,
    TopicName, Unplaceable,
};
use logmill_runtime::requests::origin::RequestSource;
use logmill_state::internal::{RecordPosition, RecordWrite, ReplayRecord, SwapStep};
use logmill_state::views::Views;
use logmill_wasm::Failure;
use logmill_wire::{Decision, RepairSummary, SkipReason, SkippedRecords, StillFailing};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::Result;
use super::amendments::{Amendment, RepairEntry};
use super::calls::CallConflicts;
use super::compare::ReplayedOutcome;
use super::destinations::Destinations;
use super::downstream::{OutputKind, is_last_value, is_missed_unreported};
use super::hash::hash_bytes;
use super::history::{RecordedCommit, is_dead_letter};
use super::job::Job;
use super::last_values::{LastValues, OutputStatus, Writer};
use super::output_changes::OutputCorrection;
use super::outputs::RecordedOutput;
use super::pages::Pages;
use crate::spill::{SpillMap, key_of};

/// The amendments and counts that a repair has collected in one lane, over all its rounds.
pub(super) struct Findings {
    /// The source partition that identifies the lane.
    lane: PartitionId,
    replay: Arc<ReplayRecord>,
    /// The counts that follow from single outcomes. At the end of each round, a copy of them is
    /// completed with the differences of state, HTTP requests and last values.
    pub(super) summary: RepairSummary,
    skipped: SkippedOffsets,
    /// The records and timers that had no final outcome in the lane when they were replayed, and
    /// that may still get a wrong one. Either another version has failed on them, or the repair
    /// changes their content.
    unsettled: SpillMap<RecordPosition>,
    /// The topics whose outputs differ.
    pub(super) corrected_topics: BTreeSet<TopicName>,
    /// The topics with retracted delayed outputs that may be pending.
    pub(super) topics_with_delays: BTreeSet<TopicName>,
    pub(super) requests: RequestChanges,
    pub(super) call_conflicts: CallConflicts,
    pub(super) shared: Arc<SharedFindings>,
    /// The commit that is being replayed. Tracked only if the deployment has compacted outputs.
    current_commit: Csn,
    /// The number of successful attempts that are not replayed yet, in the commit that is being
    /// replayed.
    unreplayed_successes: usize,
    /// The latest record that took effect in the lane, but that the replay could not read.
    pub(super) omitted: Option<OmittedRecord>,
    /// The amendments and admitted late records, as [`RepairEntry`]s, that are not logged in the
    /// internal topic `_repairs` yet.
    pub(super) entries: Pages,
    /// The lane's [`SwapStep`]s, which are logged in the final round.
    pub(super) swap: Pages,
}

/// A record whose effect the repaired state lacks, because the replay could not read it.
#[derive(Clone, Copy)]
pub(super) struct OmittedRecord {
    pub(super) position: RecordPosition,
    /// The append time of the commit in which the lane processed the record.
    pub(super) commit_ts: Timestamp,
}

/// The findings that all lanes of a repair contribute to.
pub(super) struct SharedFindings {
    pub(super) last_values: Mutex<LastValues>,
    /// The positions of this shard's batches in the output partitions, from which added outputs get
    /// their offsets.
    pub(super) destinations: Mutex<Destinations>,
}

/// The HTTP requests that a repair retracts and adds in one lane, in the order of the records and
/// timers that made them.
///
/// An added request may repeat the effect of a retracted one if the first parts of their
/// [`ConflictKey`]s are equal.
pub(super) struct RequestChanges {
    pub(super) retracted: SpillMap<RetractedRequest>,
    pub(super) added: SpillMap<AddedRequest>,
    /// The number of retracted and added requests together, which provides the map key of the next
    /// one.
    count: u64,
}

/// Identifies the record or timer that made an HTTP request, by a hash of its key and a hash of its
/// position. If the first hashes of an added and a retracted request are equal, the two conflict:
/// the added one may repeat the other's effect. If the second ones are equal too, it replaces the
/// other.
pub(super) type ConflictKey = [u64; 2];

/// An HTTP request that the repaired version makes, and that the lane did not.
#[derive(Serialize, Deserialize)]
pub(super) struct AddedRequest {
    pub(super) conflict_key: ConflictKey,
    /// Whether a reset has since made the lane process the request's record again, which may have
    /// sent the request.
    pub(super) was_processed_again: bool,
    pub(super) write: RecordWrite,
}

/// An HTTP request that the lane made, and that the repaired version does not.
#[derive(Serialize, Deserialize)]
pub(super) struct RetractedRequest {
    pub(super) conflict_key: ConflictKey,
    /// A description of the record or timer that made the request, for messages.
    pub(super) cause: String,
    /// The position of the record or timer that made the request, as the request's origin header
    /// has it. `None` if unknown.
    pub(super) source: Option<RecordPosition>,
    /// The hash that the lane has recorded for the request.
    pub(super) hash: u32,
    /// The request itself, or `None` if it is no longer retained.
    pub(super) record: Option<Record>,
    /// Whether the repaired version makes another of the same record's requests too.
    pub(super) has_kept_sibling: bool,
}

impl Findings {
    pub(super) fn new(job: &Job, lane: PartitionId, shared: Arc<SharedFindings>) -> Self {
        let db = &job.db;
        Self {
            lane,
            replay: Arc::clone(&job.record),
            summary: RepairSummary::default(),
            skipped: SkippedOffsets::default(),
            unsettled: SpillMap::new(db),
            corrected_topics: BTreeSet::new(),
            topics_with_delays: BTreeSet::new(),
            requests: RequestChanges {
                retracted: SpillMap::new(db),
                added: SpillMap::new(db),
                count: 0,
            },
            call_conflicts: CallConflicts::default(),
            shared,
            current_commit: Csn::ZERO,
            unreplayed_successes: 0,
            omitted: None,
            entries: Pages::new(db),
            swap: Pages::new(db),
        }
    }

    /// Counts an amendment and buffers it for logging. `open_dead_letter` is the record's open dead
    /// letter, which the swap closes if the record no longer fails. `failure` is the record's last
    /// failure in the replay.
    pub(super) fn add(
        &mut self,
        amendment: Amendment,
        open_dead_letter: Option<RecordPosition>,
        failure: Option<&Failure>,
    ) -> Result<()> {
        let RepairSummary { counts, first_failure, .. } = &mut self.summary;
        let failed_before = amendment.replaced.is_some_and(is_dead_letter);
        let fails_now = amendment.outcome.decision.is_some_and(is_dead_letter);
        if fails_now
            && !failed_before
            && let Some(failure) = failure
        {
            counts.new_failures += 1;
            first_failure.get_or_insert_with(|| format!("{} ({failure})", amendment.cause));
        }
        if !fails_now && let Some(dead_letter) = open_dead_letter {
            counts.dead_letters_closed += 1;
            self.swap.push(&SwapStep::Close(dead_letter))?;
        }

        for correction in &amendment.corrections {
            self.add_correction(&amendment, correction);
        }
        for output in &amendment.others.kept {
            self.note_key(output, OutputStatus::Kept)?;
        }
        for output in &amendment.others.retracted {
            self.add_retraction(&amendment, output)?;
        }
        for write in &amendment.others.added {
            self.add_addition(&amendment, write)?;
        }
        self.entries.push(&RepairEntry::Outcome(self.lane, Box::new(amendment)))
    }

    /// Counts the correction of an output that is part of a corrected view.
    fn add_correction(&mut self, amendment: &Amendment, change: &OutputCorrection) {
        let OutputCorrection { topic, correction, is_move, .. } = change;
        if !self.summary.topics_with_corrections.contains(topic) {
            self.summary.topics_with_corrections.insert(topic.clone());
            self.corrected_topics.insert(topic.clone());
        }

        let counts = &mut self.summary.counts;
        // The retraction of a record that retention has removed is outside any corrected read.
        let is_unplaced =
            matches!(correction.place, Place::Unknown(why) if why != Unplaceable::Unidentified);
        counts.unplaced_corrections += u64::from(is_unplaced);
        match correction.kind {
            CorrectionKind::Replace if *is_move => counts.outputs_moved += 1,
            CorrectionKind::Replace => {
                counts.outputs_retracted += 1;
                counts.outputs_added += 1;
            }
            CorrectionKind::Retract => {
                counts.outputs_retracted += 1;
                counts.without_content += u64::from(correction.content.is_none());
            }
            CorrectionKind::Add => {
                counts.outputs_added += 1;
                let is_missed =
                    is_missed_unreported(&self.replay.outputs, topic, OutputKind::Other);
                counts.missed_timer_outputs += u64::from(amendment.is_of_new_timer() && is_missed);
            }
        }
    }

    /// Accounts for a retracted HTTP request, delayed output or last value.
    fn add_retraction(&mut self, amendment: &Amendment, output: &RecordedOutput) -> Result<()> {
        if output.is_last_value(&self.replay.outputs) {
            self.note_key(output, OutputStatus::Retracted)?;
        } else if output.destination == HttpOutput::TOPIC {
            self.summary.counts.requests_retracted += 1;
            self.requests.retract(amendment, output)?;
        } else {
            self.summary.counts.outputs_retracted += 1;
        }
        if output.record.is_none() && !output.is_last_value(&self.replay.outputs) {
            self.summary.counts.without_content += 1;
        }

        // A delayed output is canceled by its schedule ID, so one without it will be delivered.
        let is_not_due = output.deliver_at.is_some_and(|due| due > self.replay.created_ts);
        if is_not_due && output.schedule_id.is_none() {
            self.summary.remaining.uncanceled_outputs += 1;
        }

        // The name of a deleted topic is its ID.
        let Ok(topic) = output.destination.parse::<TopicName>() else { return Ok(()) };
        if output.schedule_id.is_some() {
            self.topics_with_delays.insert(topic.clone());
        }
        // A delayed output that is delivered before it can be canceled needs a correction, which is
        // written to `TOPIC.corrections`.
        if output.deliver_at.is_some() {
            self.summary.topics_with_corrections.insert(topic.clone());
        }
        // The topic's contents change either way, so the preview lists its readers.
        if output.destination != HttpOutput::TOPIC {
            self.corrected_topics.insert(topic);
        }
        Ok(())
    }

    /// Accounts for an added HTTP request, delayed output or last value.
    fn add_addition(&mut self, amendment: &Amendment, write: &RecordWrite) -> Result<()> {
        if write.is_request() {
            self.summary.counts.requests_added += 1;
            return self.requests.add(amendment, write);
        }

        if !self.corrected_topics.contains(&write.topic) {
            self.corrected_topics.insert(write.topic.clone());
        }
        if write.deliver_at.is_some() {
            self.summary.topics_with_corrections.insert(write.topic.clone());
        }

        let topics = &self.replay.outputs;
        let kind = OutputKind::from_write(topics, write);
        if amendment.is_of_new_timer() && is_missed_unreported(topics, &write.topic, kind) {
            self.summary.counts.missed_timer_outputs += 1;
        }

        match &write.record.key {
            Some(key) if is_last_value(&self.replay.outputs, write) => {
                self.shared.last_values.lock().note(&write.topic, key, OutputStatus::Added)
            }
            _ => {
                self.summary.counts.outputs_added += 1;
                Ok(())
            }
        }
    }

    /// Records that the replay keeps or retracts an output, if that output is a last value and its
    /// key is known.
    fn note_key(&self, output: &RecordedOutput, status: OutputStatus) -> Result<()> {
        let mut compacted = self.replay.outputs.compacted.iter();
        if let Some(topic) = compacted.find(|topic| topic.as_str() == output.destination)
            && output.deliver_at.is_none()
            && let Some(Record { key: Some(key), .. }) = &output.record
        {
            self.shared.last_values.lock().note(topic, key, status)?;
        }
        Ok(())
    }

    /// Whether the replayed version writes to a compacted topic, so that its outcomes must be
    /// passed to [`add_last_values`](Self::add_last_values).
    pub(super) fn has_last_values(&self) -> bool {
        !self.replay.outputs.compacted.is_empty()
    }

    /// Adds the last values that a replayed outcome writes. `status` is [`OutputStatus::Kept`] if
    /// the outcome is unchanged. It is `None` if the outcome has an amendment, from which
    /// [`add`](Self::add) derives the status of each output.
    pub(super) fn add_last_values(
        &self,
        outcome: &ReplayedOutcome,
        status: Option<OutputStatus>,
    ) -> Result<()> {
        let Some(sequence) = outcome.sequence else { return Ok(()) };
        let last_values = self.shared.last_values.lock();
        for write in
            outcome.outputs.iter().filter(|write| is_last_value(&self.replay.outputs, write))
        {
            last_values.add_replayed(self.lane, sequence, write)?;
            if let (Some(key), Some(status)) = (&write.record.key, status) {
                last_values.note(&write.topic, key, status)?;
            }
        }
        Ok(())
    }

    /// Records that one more of the successful attempts in a commit has been replayed. Once all of
    /// them have, the repair may overwrite the last values that this commit wrote.
    pub(super) fn note_replayed_success(&mut self, commit: &RecordedCommit) -> Result<()> {
        if self.current_commit != commit.csn {
            self.current_commit = commit.csn;
            self.unreplayed_successes = commit
                .decisions
                .attempts()
                .filter(|attempt| attempt.decision == Decision::Done)
                .count();
            self.shared.last_values.lock().set_writer(commit.csn, Writer::Unknown)?;
        }

        self.unreplayed_successes -= 1;
        if self.unreplayed_successes == 0 {
            self.shared.last_values.lock().set_writer(commit.csn, Writer::Lane)?;
        }
        Ok(())
    }

    /// Counts a late record that the repair has admitted, and logs it so that later replays admit
    /// it too.
    pub(super) fn add_admitted(&mut self, record: RecordPosition) -> Result<()> {
        self.summary.counts.late_admitted += 1;
        self.entries.push(&RepairEntry::Admitted(self.lane, record))
    }

    /// Reports an added, late or moved record that could not be handled in its right place, because
    /// of `cause`. An added record is then withheld, and any other keeps its recorded outcome.
    pub(super) fn add_not_inserted(
        &mut self,
        views: &Views,
        record: RecordPosition,
        is_addition: bool,
        cause: &str,
    ) {
        if is_addition {
            self.summary.remaining.withheld_additions += 1;
            self.skipped.add(record, SkipReason::Withheld);
        } else {
            self.summary.remaining.unmoved_records += 1;
        }
        let topic = views.catalog().display_topic(record.partition.topic);
        let example = format!("{topic}/{}@{}", record.partition.index, record.offset);
        self.summary.add_not_inserted(StillFailing {
            cause: cause.to_owned(),
            records: 1,
            example,
        });
    }

    /// Counts a safe HTTP call to `host` that has no recorded response, and that the repair may not
    /// send. Does nothing if `host` is `None`.
    pub(super) fn add_unanswered(&mut self, host: Option<&str>) {
        if let Some(host) = host {
            *self.summary.unanswered_calls.entry(host.to_owned()).or_default() += 1;
        }
    }

    /// Adds a record or timer to the summary's list of those that the repair leaves unchanged.
    pub(super) fn list_skipped(&mut self, position: RecordPosition, reason: SkipReason) {
        self.skipped.add(position, reason);
    }

    /// Remembers a record or timer that awaits a retry or a redrive in the lane, and that may get a
    /// wrong outcome from it.
    pub(super) fn add_unsettled(&mut self, position: RecordPosition) -> Result<()> {
        self.unsettled.insert(&key_of(position), &position)
    }

    /// Ends a round, and returns the lane's counts and skipped records for the repair's preview.
    /// They do not include the differences of state yet.
    pub(super) fn summarize(&mut self, views: &Views) -> Result<RepairSummary> {
        let mut summary = self.summary.clone();
        summary.skipped = self.skipped.to_list(&views.catalog());
        for position in self.unsettled.values(&[]) {
            let RecordPosition { partition, offset } = position?;
            let cursor =
                views.cursor(LaneId { deployment: self.replay.deployment, source: partition });
            if cursor.is_some_and(|cursor| cursor.parked_records.get(offset).is_some()) {
                summary.remaining.awaiting_retry += 1;
            }
        }

        // A repair keeps all its lanes until it is committed, so an idle one must hold little memory.
        self.entries.close()?;
        self.swap.close()?;
        Ok(summary)
    }
}

impl RequestChanges {
    fn retract(&mut self, amendment: &Amendment, output: &RecordedOutput) -> Result<()> {
        // A timer that has fired only in an earlier repair has no offset, but its request has an origin.
        let origin = output.record.as_ref().and_then(RequestSource::from_request);
        let source = match origin {
            Some(RequestSource { partition, offset, .. }) => {
                Some(RecordPosition { partition, offset })
            }
            None => {
                let partition = amendment.partition;
                amendment.cause.offset.map(|offset| RecordPosition { partition, offset })
            }
        };
        let kept = &amendment.others.kept;
        let request = RetractedRequest {
            conflict_key: conflict_key(amendment),
            cause: amendment.cause.to_string(),
            source,
            hash: output.hash,
            record: output.record.clone(),
            has_kept_sibling: kept.iter().any(|kept| kept.destination == HttpOutput::TOPIC),
        };
        self.count += 1;
        self.retracted.insert(&[self.count], &request)
    }

    fn add(&mut self, amendment: &Amendment, write: &RecordWrite) -> Result<()> {
        self.count += 1;
        let request = AddedRequest {
            conflict_key: conflict_key(amendment),
            was_processed_again: amendment.was_processed_again,
            write: write.clone(),
        };
        self.added.insert(&[self.count], &request)
    }
}

/// Returns the [`ConflictKey`] of an amendment's requests. A record without a key conflicts only
/// with itself.
fn conflict_key(amendment: &Amendment) -> ConflictKey {
    let position_hash = hash_bytes(amendment.cause.to_string().as_bytes());
    let key_hash = amendment.cause.key.as_deref().map_or(position_hash, hash_bytes);
    [key_hash, position_hash]
}

/// The offsets that a repair has skipped, by partition and reason. Each list has at most
/// [`RepairSummary::SKIPPED_RANGES_MAX`] ranges.
#[derive(Default)]
struct SkippedOffsets(HashMap<(PartitionId, SkipReason), Vec<Range<Offset>>>);

impl SkippedOffsets {
    fn add(&mut self, RecordPosition { partition, offset }: RecordPosition, reason: SkipReason) {
        let ranges = self.0.entry((partition, reason)).or_default();
        if let Some(last) = ranges.last_mut()
            && last.end == offset
        {
            last.end = offset.next();
        } else if ranges.len() < RepairSummary::SKIPPED_RANGES_MAX {
            ranges.push(offset..offset.next());
        }
    }

    fn to_list(&self, catalog: &Catalog) -> Vec<SkippedRecords> {
        let sorted =
            self.0.iter().sorted_by_key(|((source, reason), _)| (*source, reason.as_str()));
        let list = sorted.map(|((source, reason), offsets)| SkippedRecords {
            topic: catalog.display_topic(source.topic),
            partition: source.index,
            reason: *reason,
            offsets: offsets.iter().cloned().sorted_by_key(|range| range.start).collect(),
        });
        list.collect()
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;

    use super::*;

    #[test]
    fn adjacent_offsets_that_were_skipped_for_one_reason_form_a_range() {
        use SkipReason::{Expired, Purged};
        let partition = PartitionId::new(TopicId(32), 0);
        let mut skipped = SkippedOffsets::default();
        for (offset, reason) in [(1, Purged), (2, Purged), (3, Expired), (4, Purged)] {
            skipped.add(RecordPosition { partition, offset: Offset(offset) }, reason);
        }

        let list = skipped.to_list(&Catalog::default());
        let ranges: Vec<_> = list
            .iter()
            .flat_map(|records| {
                records.offsets.iter().map(|range| (records.reason, range.start.0..range.end.0))
            })
            .collect();
        assert_eq!(ranges, [(Expired, 3..4), (Purged, 1..3), (Purged, 4..5)]);
    }
}
