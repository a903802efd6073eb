//! Collects what a repair finds in the outcomes of one lane: the amendments to log, and the figures for its preview.

use std::collections::HashMap;
use std::ops::Range;

use itertools::Itertools as _;
use logmill_catalog::Catalog;
use logmill_model::{HttpOutput, Offset, PartitionId, Timestamp};
use logmill_state::database::Database;
use logmill_state::internal::{RecordPosition, SwapStep};
use logmill_wasm::Failure;
use logmill_wire::{RepairCounts, RepairSummary, SkipReason, SkippedRecords};

use super::Result;
use super::amendments::{Amendment, AmendmentKey, RepairEntry};
use super::first_effects::FirstEffects;
use super::history::is_dead_letter;
use super::pages::Pages;

/// What a repair has found in one lane, over all its rounds.
pub(super) struct Findings {
    /// The source of the lane.
    lane: PartitionId,
    /// The figures that follow from single amendments. Those of state and first effects are added in each round.
    summary: RepairSummary,
    skipped: SkippedOffsets,
    pub(super) first_effects: FirstEffects,
    /// The last record that took effect in the lane but cannot be read, and the time of its commit.
    pub(super) omitted: Option<(RecordPosition, Timestamp)>,
    /// The [`RepairEntry`]s that are not logged yet.
    pub(super) entries: Pages,
    /// The lane's [`SwapStep`]s.
    pub(super) swap: Pages,
}

impl Findings {
    pub(super) fn new(db: &Database, lane: PartitionId) -> Self {
        Self {
            lane,
            summary: RepairSummary::default(),
            skipped: SkippedOffsets::default(),
            first_effects: FirstEffects::new(db),
            omitted: None,
            entries: Pages::new(db),
            swap: Pages::new(db),
        }
    }

    /// Adds an outcome that differs. `open_letter` is the record's open dead letter, and `failure` is its last failure in
    /// the replay.
    pub(super) fn add(
        &mut self,
        amendment: Amendment,
        open_letter: Option<RecordPosition>,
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
        if !fails_now && let Some(letter) = open_letter {
            counts.dead_letters_closed += 1;
            self.swap.push(&SwapStep::Close(letter))?;
        }

        count_outputs(counts, &amendment);
        self.first_effects.add(&amendment)?;
        self.entries.push(&RepairEntry::Outcome(self.lane, Box::new(amendment)))
    }

    /// Lists a record or timer as skipped.
    pub(super) fn list_skipped(&mut self, position: RecordPosition, reason: SkipReason) {
        self.skipped.add(position, reason);
    }

    /// Records that a failed attempt was left to the lane's retries. Later replays must not repeat it either, or they
    /// would move the record's effect before the repair's result.
    pub(super) fn defer(&mut self, attempt: AmendmentKey) -> Result<()> {
        self.entries.push(&RepairEntry::Deferred(self.lane, attempt))
    }

    /// Ends a round, and returns the lane's summary without its differences of state. Adds the retractions that block
    /// first effects to `blocking`.
    pub(super) fn summarize(
        &mut self,
        catalog: &Catalog,
        blocking: &mut Pages,
    ) -> Result<RepairSummary> {
        let mut summary = self.summary.clone();
        self.first_effects.summarize(self.lane, catalog, &mut summary, blocking)?;
        summary.skipped = self.skipped.to_list(catalog);
        // A repair keeps all its lanes until it is committed, so an idle one must hold little memory.
        self.entries.close()?;
        self.swap.close()?;
        Ok(summary)
    }
}

fn count_outputs(counts: &mut RepairCounts, amendment: &Amendment) {
    for output in &amendment.retracted {
        if output.destination == HttpOutput::TOPIC {
            counts.requests_retracted += 1;
        } else {
            counts.outputs_retracted += 1;
        }
        if output.record.is_none() {
            counts.without_content += 1;
        }
    }
    for write in &amendment.added {
        if write.is_request() {
            counts.requests_added += 1;
        } else {
            counts.outputs_added += 1;
        }
    }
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
            offsets: offsets.clone(),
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
