//! Isolates a poison record: one that crashes the process, among those in flight at a crash.
//!
//! Earlier records are handled as usual. The suspects are parked, regardless of ordering, and then
//! handled one at a time, each with its crash count committed before the call. A harmless record is
//! settled as usual. One that keeps crashing the process is dead-lettered once its crash count
//! exceeds the attempt limit.

use std::collections::BTreeSet;
use std::ops::Range;

use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{FailureReason, Offset, RecordBatch};
use logmill_state::delivery::{AttemptResult, RecordInfo};
use logmill_wasm::Failure;

use super::run::{RunResult, record_info};
use super::{Lane, Next};
use crate::limits::READ_BYTES_MAX;
use crate::modules::in_flight::InFlightRanges;

#[derive(Default)]
pub(super) struct PoisonCheck {
    /// Sorted ranges that were in flight at the crash and are not parked yet.
    ranges: Vec<Range<Offset>>,
    /// The records to handle in isolation.
    candidates: BTreeSet<Offset>,
    /// The record whose crash count is committed but that has not been handled since.
    counted: Option<Offset>,
}

impl PoisonCheck {
    pub(super) fn new(found: Vec<InFlightRanges>) -> Self {
        let mut ranges: Vec<_> =
            found.into_iter().flat_map(|noted| [noted.left, noted.new]).collect();
        ranges.retain(|range| !range.is_empty());
        ranges.sort_by_key(|range| range.start);
        Self { ranges, ..Self::default() }
    }

    /// The start of the next range that must be parked first.
    pub(super) fn next_range(&self) -> Option<Offset> {
        self.ranges.first().map(|range| range.start)
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ranges.is_empty() && self.candidates.is_empty()
    }

    /// Removes the records that must be handled in isolation.
    pub(super) fn exclude(&self, mut due: BTreeSet<Offset>) -> BTreeSet<Offset> {
        due.retain(|offset| !self.candidates.contains(offset));
        due
    }
}

impl Lane {
    /// Parks the records that may have crashed the process, so that each can be isolated. Returns
    /// `None` if there are none, or the lane has not reached them.
    pub(super) async fn park_candidates(&mut self) -> Option<Next> {
        let before = self.poison.candidates.len();
        for range in &self.poison.ranges {
            self.poison.candidates.extend(self.delivery.parked_in(range));
        }
        if let Some(first) = self.poison.candidates.first()
            && self.poison.candidates.len() > before
        {
            let records = self.poison.candidates.len();
            tracing::warn!(%first, records, "the process crashed with these records in flight; retrying each in isolation");
        }
        let next = self.delivery.cursor().next;
        self.poison.ranges.retain(|range| range.end > next);
        let range = self.poison.ranges.first().filter(|range| range.start <= next)?.clone();
        let (found, end) = match self.read_candidates(next..range.end).await {
            Ok(found) => found,
            Err(next) => return Some(next),
        };
        for (offset, info) in found {
            self.delivery.settle(offset, AttemptResult::Released, || info);
        }
        self.delivery.skip_to(end);
        // Once this is durable, the next call finds them parked, and removes the range.
        self.poison.ranges[0].end = end;
        Some(self.commit_delivery().await)
    }

    /// Reads the new records in a range, and returns them with their end offset.
    async fn read_candidates(
        &mut self,
        range: Range<Offset>,
    ) -> Result<(Vec<(Offset, RecordInfo)>, Offset), Next> {
        let mut found = Vec::new();
        let mut next = range.start;
        let end = range.end.min(self.db.log.end_offset(self.id.source));
        while next < end {
            let batches = self.read_at(next, READ_BYTES_MAX).await?;
            if batches.is_empty() {
                break;
            }
            for stored in batches {
                // The run that reaches an unreadable batch reports it.
                let Ok(records) = stored.batch.decompressed(BATCH_BYTES_MAX) else {
                    return Ok((found, next));
                };
                let base = stored.envelope.base_offset;
                let records = records.to_records();
                let records =
                    records.map(|(delta, record)| (RecordBatch::offset_at(base, delta), record));
                let records = records.filter(|(offset, _)| (next..end).contains(offset));
                found
                    .extend(records.map(|(offset, record)| (offset, record_info(offset, &record))));
                next = stored.envelope.end_offset().min(end);
            }
        }
        Ok((found, next))
    }

    /// Commits `Delivery` changes made outside a run.
    async fn commit_delivery(&mut self) -> Next {
        if !self.delivery.has_changes() {
            return Next::Continue;
        }
        self.commit(RunResult::default()).await
    }

    /// Handles the first due record that must be isolated, if any.
    pub(super) async fn handle_isolated(&mut self, due: &BTreeSet<Offset>) -> Option<Next> {
        let now = self.db.clock.now();
        let mut candidates = due.intersection(&self.poison.candidates);
        let offset = *candidates.find(|offset| self.delivery.is_due(**offset, now))?;
        if self.poison.counted == Some(offset) {
            return Some(self.run_alone(offset).await);
        }
        let crashes = self.delivery.parked_record(offset)?.crashes.saturating_add(1);
        if crashes > self.context.policy.max_attempts {
            let detail = format!("the broker crashed {crashes} times with this record in flight");
            let failure = Failure { reason: FailureReason::Crash, detail, instance_lost: false };
            self.failed = Some((offset, failure));
            return Some(self.run_alone(offset).await);
        }
        self.delivery.count_crash(offset);
        // Must be durable before the call, to survive a crash.
        let next = self.commit_delivery().await;
        let Next::Continue = next else { return Some(next) };
        self.poison.counted = Some(offset);
        Some(self.run_alone(offset).await)
    }

    async fn run_alone(&mut self, offset: Offset) -> Next {
        let revision = self.delivery.cursor().revision;
        let batches = match self.read_due(BTreeSet::from([offset])).await {
            Ok(batches) => batches,
            Err(next) => return next,
        };
        let next = self.handle_batches(batches).await;
        // Otherwise it was not handled, or its commit was rejected.
        if self.delivery.cursor().revision != revision {
            self.poison.candidates.remove(&offset);
            self.poison.counted = None;
        }
        next
    }
}
