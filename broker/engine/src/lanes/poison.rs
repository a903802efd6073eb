//! Isolates a poison record: one that crashes the process, among those in flight at a crash.
//!
//! Earlier records are handled as usual. The suspects are parked, regardless of ordering, and then
//! handled one at a time, each with its crash count committed before the call. A harmless record is
//! settled as usual. One that keeps crashing the process is dead-lettered once its crash count
//! exceeds the attempt limit.

use std::collections::BTreeSet;
use std::ops::ControlFlow::Continue;
use std::ops::Range;

use logmill_model::{FailureReason, Offset};
use logmill_state::delivery::{AttemptResult, RecordInfo};
use logmill_wasm::Failure;

use super::run::{RunResult, record_info};
use super::source::decode;
use super::{Flow, Lane};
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
    /// `false` if there are none, or the lane has not reached them.
    pub(super) async fn park_candidates(&mut self) -> Flow<bool> {
        let before = self.poison.candidates.len();
        for range in &self.poison.ranges {
            self.poison.candidates.extend(self.driver.delivery.parked_in(range));
        }
        if let Some(first) = self.poison.candidates.first()
            && self.poison.candidates.len() > before
        {
            let records = self.poison.candidates.len();
            tracing::warn!(%first, records, "the process crashed with these records in flight; retrying each in isolation");
        }
        let next = self.driver.delivery.cursor().next;
        self.poison.ranges.retain(|range| range.end > next);
        let Some(range) = self.poison.ranges.first().filter(|range| range.start <= next) else {
            return Continue(false);
        };
        let (found, end) = self.read_candidates(next..range.end).await?;
        for (offset, info) in found {
            self.driver.delivery.settle(offset, AttemptResult::Released, || info);
        }
        self.driver.delivery.skip_to(end);
        // Once this is durable, the next call finds them parked, and removes the range.
        self.poison.ranges[0].end = end;
        self.commit_delivery().await?;
        Continue(true)
    }

    /// Reads the new records in a range, and returns them with their end offset.
    async fn read_candidates(
        &mut self,
        range: Range<Offset>,
    ) -> Flow<(Vec<(Offset, RecordInfo)>, Offset)> {
        let mut found = Vec::new();
        let mut next = range.start;
        let end = range.end.min(self.driver.source.end());
        while next < end {
            let batches = self.read_at(next, READ_BYTES_MAX).await?;
            if batches.is_empty() {
                break;
            }
            for stored in batches {
                // The run that reaches an unreadable batch reports it.
                let Ok(mut records) = decode(&stored) else { return Continue((found, next)) };
                records.retain(|(offset, _)| (next..end).contains(offset));
                found.extend(records.iter().map(|(at, record)| (*at, record_info(*at, record))));
                next = stored.envelope.end_offset().min(end);
            }
        }
        Continue((found, next))
    }

    /// Commits `Delivery` changes made outside a run.
    async fn commit_delivery(&mut self) -> Flow {
        if !self.driver.delivery.has_changes() {
            return Continue(());
        }
        self.commit(RunResult::default()).await
    }

    /// Returns the first due record that must be isolated, if any.
    pub(super) fn next_candidate(&self, due: &BTreeSet<Offset>) -> Option<Offset> {
        let mut candidates = due.intersection(&self.poison.candidates).copied();
        candidates.find(|offset| self.driver.delivery.is_due(*offset, self.driver.db.clock.now()))
    }

    /// Handles a parked record in isolation, after counting a crash for it.
    pub(super) async fn handle_isolated(&mut self, offset: Offset) -> Flow {
        if self.poison.counted == Some(offset) {
            return self.run_alone(offset).await;
        }
        let parked = self.driver.delivery.parked_record(offset);
        let crashes = parked.map_or(0, |parked| parked.crashes).saturating_add(1);
        if crashes > self.driver.spec.policy.max_attempts {
            let detail = format!("the broker crashed {crashes} times with this record in flight");
            let failure = Failure { reason: FailureReason::Crash, detail, instance_lost: false };
            self.failed = Some((offset, failure));
        } else {
            self.driver.delivery.count_crash(offset);
            // Must be durable before the call, to survive a crash.
            self.commit_delivery().await?;
            self.poison.counted = Some(offset);
        }
        self.run_alone(offset).await
    }

    async fn run_alone(&mut self, offset: Offset) -> Flow {
        let revision = self.driver.delivery.cursor().revision;
        let batches = self.read_due(BTreeSet::from([offset])).await?;
        let flow = self.handle_batches(batches).await;
        // Otherwise it was not handled, or its commit was rejected.
        if self.driver.delivery.cursor().revision != revision {
            self.poison.candidates.remove(&offset);
            self.poison.counted = None;
        }
        flow
    }
}
