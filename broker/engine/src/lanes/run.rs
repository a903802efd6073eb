//! A run: records of one lane, handled sequentially on a worker thread.
//!
//! Due parked records come first, then new ones. A run ends when it exhausts its input or its
//! budget, or at a record that blocks the rest. Its result becomes one commit. It does no IO.

mod blocker;
mod budget;

use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::{Duration, Instant};

use logmill_log::StoredBatch;
use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{
    BatchBuilder, Compression, DeadLetter, DiskLevel, FailureReason, LaneId, Offset, PartitionId,
    PlainBatch, Record, RecordBatch, RecordRef, Timestamp, TopicName,
};
use logmill_state::delivery::{
    Admission, Delivery, ExpiryPolicy, RecordInfo, RecordWrite, Settlement,
};
use logmill_state::internal::DecisionsRecord;
use logmill_state::seed::key_hash;
use logmill_state::views::catalog::CatalogCopy;
use logmill_wasm::Failure;
use logmill_wire::Decision;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::breaker::FailureStreak;
use super::call::{Call, CallOutcome, LaneContext};
use super::read::{Batches, DueBatch};
use super::store::{RunStore, WriteSet};
use super::traced::{TracedAttempt, continued_request};
use crate::egress::request_key::Origin;
use crate::limits::{BROKEN_RECORDS_MAX, IN_FLIGHT_RECORDS_MAX, RUN_BYTES_MAX};
use crate::modules::handler::Handler;
use crate::modules::in_flight::{InFlightRanges, Slot};
use crate::modules::outputs::{BatchAccumulator, OutputsHash};

pub(crate) use blocker::Blocker;
pub(super) use budget::RunBudget;

pub(super) struct Run {
    pub(super) lane: LaneId,
    pub(super) context: Arc<LaneContext>,
    pub(super) catalog: Arc<CatalogCopy>,
    /// Writable topics that do not exist.
    pub(super) missing_topics: Vec<TopicName>,
    /// None when there is no instance yet, or when the last one was lost.
    pub(super) handler: Option<Box<dyn Handler>>,
    pub(super) delivery: Delivery,
    pub(super) store: RunStore,
    /// A record whose attempt has already failed. It is settled without a call.
    pub(super) failed: Option<(Offset, Failure)>,
    /// The run ends before this new record, which must be isolated.
    pub(super) end: Option<Offset>,
    /// On a full disk, the run ends before the first record that writes anything.
    pub(super) disk_level: DiskLevel,
    /// Whether the limit on delayed records has been reached.
    pub(super) is_delay_full: bool,
    pub(super) expiry: ExpiryPolicy,
    pub(super) budget: RunBudget,
    /// The partitions that the current record has written to.
    pub(super) written: Vec<PartitionId>,
    pub(super) hash: OutputsHash,
    pub(super) result: RunResult,
}

/// A run that waits for a worker.
#[derive(Clone)]
pub(super) struct QueuedRun(Arc<Mutex<Option<(Run, Batches)>>>);

/// A run's contribution to its commit, besides the changes to its [`Delivery`].
#[derive(Default)]
pub(super) struct RunResult {
    /// The outputs and dead letters.
    pub(super) outputs: BatchAccumulator,
    /// The changes of the module's state, and the claims.
    pub(super) write_set: WriteSet,
    /// The outcome of each attempt; None if nothing was handled.
    pub(super) decisions: Option<DecisionsRecord>,
    /// How many records were handled or parked.
    pub(super) records: usize,
    pub(super) last: Option<Offset>,
    pub(super) times: Times,
    pub(super) failures: FailureStreak,
    /// Why the run ended early, if the next one would end at once.
    pub(super) blocker: Option<Blocker>,
}

/// Call counts and timings for metrics.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Times {
    pub(super) calls: u64,
    /// Duration of the first call, as a sample: timing every call is too expensive.
    pub(super) first_call: Option<Duration>,
    pub(super) run: Duration,
}

impl QueuedRun {
    pub(super) fn new(run: Run, batches: Batches) -> Self {
        Self(Arc::new(Mutex::new(Some((run, batches)))))
    }

    fn take(&self) -> Option<(Run, Batches)> {
        self.0.lock().take()
    }

    /// Handles the records; None if the lane has taken the run back.
    pub(super) fn execute(&self) -> Option<Run> {
        let (run, batches) = self.take()?;
        Some(run.execute(batches))
    }

    /// Waits until the lane is stopped, then takes the run back, unless it has started.
    pub(super) async fn take_back(&self, stop: &CancellationToken) -> Option<Run> {
        stop.cancelled().await;
        self.take().map(|(run, _)| run)
    }
}

impl Run {
    pub(super) fn execute(mut self, batches: Batches) -> Self {
        // Exclude the time spent waiting for a worker.
        self.budget.started = Instant::now();
        let context = Arc::clone(&self.context);
        let now = context.clock.now();
        self.result.decisions =
            Some(DecisionsRecord::new(self.lane.source, context.spec.version, now));
        let slot = context.in_flight.slot(self.lane);
        let Batches { due, missing, new } = batches;
        missing.into_iter().for_each(|offset| self.remove_missing(offset));
        if self.handle_due(due, now, slot.as_ref()).is_continue() {
            self.handle_new(&new, now, slot.as_ref());
        }
        self.result.write_set = self.store.take();
        self.result.times.run = self.budget.started.elapsed();
        self
    }

    fn handle_due(
        &mut self,
        due: Vec<DueBatch>,
        now: Timestamp,
        slot: Option<&Slot<'_>>,
    ) -> ControlFlow<()> {
        let offsets = || due.iter().flat_map(|batch| batch.records.values());
        if let (Some(slot), Some(first), Some(last)) = (slot, offsets().min(), offsets().max()) {
            slot.note(&InFlightRanges { left: *first..last.next(), ..InFlightRanges::default() });
        }
        for DueBatch { stored, records: mut wanted } in due {
            // When a record fails again, later records with its key are no longer due.
            if !wanted.values().any(|offset| self.delivery.is_due(*offset, now)) {
                continue;
            }
            let Some(records) = self.decompress(&stored) else { return Break(()) };
            for record in &records {
                if wanted.is_empty() {
                    break;
                }
                let at = RecordBatch::offset_at(stored.envelope.base_offset, record.offset_delta);
                let Some(offset) = wanted.remove(&at) else { continue };
                let Some(parked) = self.delivery.parked_record(offset) else { continue };
                if !self.delivery.is_due(offset, now) {
                    continue;
                }
                let record = record.to_record(records.bytes());
                let mut call = self.context.first_attempt(offset, &stored.envelope, record, now);
                if let Some(failed) = &parked.failed {
                    call.retry(now, (**failed).clone());
                }
                let call = if parked.place.is_some() { call.into_redriven() } else { call };
                self.handle(&call)?;
            }
            wanted.into_values().for_each(|offset| self.remove_missing(offset));
        }
        Continue(())
    }

    fn handle_new(&mut self, batches: &[StoredBatch], now: Timestamp, slot: Option<&Slot<'_>>) {
        let mut noted = Offset::ZERO;
        for stored in batches {
            let Some(records) = self.decompress(stored) else { return };
            let base = stored.envelope.base_offset;
            let mut rest = records.iter();
            let mut prefetched = 0;
            while let Some(record) = rest.next() {
                let offset = RecordBatch::offset_at(base, record.offset_delta);
                if offset < self.delivery.cursor().next {
                    continue;
                }
                if let Some(end) = self.end.filter(|end| offset >= *end) {
                    return self.delivery.skip_to(end);
                }
                if offset >= noted {
                    noted = Offset(offset.0.saturating_add(IN_FLIGHT_RECORDS_MAX as u64));
                    if let Some(slot) = slot {
                        slot.note(&InFlightRanges { new: offset..noted, ..Default::default() });
                    }
                }
                if prefetched == 0 {
                    prefetched =
                        self.prefetch_claims([record].into_iter().chain(rest.clone()), now);
                }
                prefetched -= 1;
                let record = record.to_record(records.bytes());
                let flow = match self.delivery.admit(offset, || record_info(offset, &record)) {
                    Admission::Now => self.handle(&self.context.first_attempt(
                        offset,
                        &stored.envelope,
                        record,
                        now,
                    )),
                    Admission::Later => {
                        self.result.records += 1;
                        self.budget.after(&self.result)
                    }
                    Admission::Full => return,
                };
                if flow.is_break() {
                    return;
                }
            }
            // Compaction may have removed its last records.
            self.delivery.skip_to(stored.envelope.end_offset());
            if self.budget.decompressed >= RUN_BYTES_MAX {
                return;
            }
        }
    }

    /// Prefetches the idempotency keys of the next records. Returns the number of records covered.
    fn prefetch_claims<'r>(
        &self,
        records: impl Iterator<Item = RecordRef<'r>>,
        now: Timestamp,
    ) -> usize {
        if !self.context.idempotency.is_none() {
            let records = records.take(IN_FLIGHT_RECORDS_MAX);
            let keys = records.filter_map(|record| self.context.idempotency.plain_key_of(&record));
            self.store.look_ahead(keys, now);
        }
        IN_FLIGHT_RECORDS_MAX
    }

    fn decompress(&mut self, stored: &StoredBatch) -> Option<PlainBatch> {
        match stored.batch.decompressed(BATCH_BYTES_MAX) {
            Ok(records) => {
                if stored.batch.compression() != Compression::None {
                    self.budget.decompressed += records.bytes().len();
                }
                Some(records)
            }
            Err(error) => {
                self.result.blocker = Some(Blocker::Batch(stored.envelope.base_offset, error));
                None
            }
        }
    }

    fn remove_missing(&mut self, offset: Offset) {
        if let Some(dead_letter) = self.delivery.remove_missing(offset) {
            self.context.spec.report_lost(offset, dead_letter, self.context.clock.now());
        }
    }

    fn handle(&mut self, call: &Call<'_>) -> ControlFlow<()> {
        let failure = self.failed.take_if(|(at, _)| *at == call.offset).map(|(_, failure)| failure);
        let failure = failure.or_else(|| {
            let append_ts = call.envelope.append_ts;
            let record = &call.message.record;
            let failure = self.expiry.check(append_ts, call.envelope.hops, record, call.now);
            failure.filter(|_| call.dead_letter.is_none())
        });
        let started = self.result.times.first_call.is_none().then(Instant::now);
        let traced = TracedAttempt::begin(
            &self.context.spec,
            &self.context.clock,
            &call.message.record,
            call.offset,
            call.message.attempt,
        );
        let outcome = match self.context.call(&mut self.handler, &self.store, call, failure) {
            Ok(CallOutcome::Failed(Failure { reason: FailureReason::Expired, .. }, _))
                if self.expiry.drops() =>
            {
                CallOutcome::Expired
            }
            Ok(outcome) => outcome,
            Err(blocker) => return self.end_before(blocker),
        };
        let duration = started.map(|started| started.elapsed());
        if let Some(traced) = &traced {
            traced.end(&self.context.spec, outcome.failure());
        }
        let result = outcome.result(|| self.context.clock.now());
        if let Some(blocker) = self.find_blocker(call.offset, &outcome, result) {
            return self.end_before(blocker);
        }
        let info = || record_info(call.offset, &call.message.record);
        let settlement = self.delivery.settle(call.offset, result, info);
        self.add(call, outcome, settlement, duration, traced)
    }

    /// Adds the outcome of a call to the result of the run.
    fn add(
        &mut self,
        call: &Call<'_>,
        outcome: CallOutcome,
        settlement: Settlement,
        duration: Option<Duration>,
        traced: Option<TracedAttempt>,
    ) -> ControlFlow<()> {
        let mut attempt = call.message.attempt;
        let (decision, writes) = match (outcome, settlement) {
            (CallOutcome::Done(mut outputs), _) => {
                let origin = Origin {
                    source: self.lane.source,
                    offset: call.offset,
                    append_ts: call.message.append_ts,
                    reset_ts: self.delivery.cursor().reset_ts,
                    edited_ts: call.dead_letter.as_ref().and_then(DeadLetter::edited_ts),
                };
                origin.attach(&mut outputs);
                (Decision::Done, outputs)
            }
            (CallOutcome::Dropped(_), _) => (Decision::Dropped, Vec::new()),
            (CallOutcome::Duplicate, _) => (Decision::Duplicate, Vec::new()),
            (CallOutcome::TooManyHops, _) => (Decision::TooManyHops, Vec::new()),
            (CallOutcome::Expired, _) => (Decision::Expired, Vec::new()),
            (CallOutcome::Failed(failure, _), Settlement::DeadLetter(failed)) => {
                attempt = failed.attempts.max(1);
                let dead_letter = self.context.dead_letter(call, &failure, &failed);
                (Decision::DeadLettered(failure.reason), vec![dead_letter])
            }
            (CallOutcome::Failed(failure, _), _) => (Decision::Retried(failure.reason), Vec::new()),
        };
        // A dead letter has the headers of its record.
        let traced = traced.filter(|_| decision == Decision::Done);
        let hash = self.write(call, &writes, traced.as_ref());
        let hash = hash.filter(|_| decision == Decision::Done);
        let result = &mut self.result;
        if let Some(decisions) = &mut result.decisions {
            decisions.push(call.offset, attempt, decision, &self.written, hash);
            decisions.redriven.extend(call.dead_letter.is_some().then_some(call.offset));
        }
        result.times.count(decision, duration);
        result.failures.count(decision);
        result.last = Some(call.offset);
        result.records += 1;
        self.budget.bytes += self.store.settle(decision);
        if result.failures.after(self.context.breaker.length()) >= BROKEN_RECORDS_MAX {
            return Break(());
        }
        self.budget.after(result)
    }

    /// Adds the outputs or the dead letter of a record, and returns their hash.
    fn write(
        &mut self,
        call: &Call<'_>,
        writes: &[RecordWrite],
        traced: Option<&TracedAttempt>,
    ) -> Option<u32> {
        self.written.clear();
        for write in writes {
            // Hash before adding the trace header, which a replay lacks.
            self.hash.add(write);
            let continued = match write.is_request() {
                true => continued_request(write, &call.message.record, traced),
                false => traced.and_then(|traced| traced.continued(write)),
            };
            let write = continued.as_ref().unwrap_or(write);
            let deployment = self.lane.deployment;
            let outputs = &mut self.result.outputs;
            let partition = outputs.add_output(deployment, &self.catalog, write, call.offset.0);
            self.written.push(partition.expect("its topic exists, or it would block the run"));
        }
        self.hash.take()
    }

    /// Ends the run before the current record, releasing its claims without counting an attempt.
    fn end_before(&mut self, blocker: Blocker) -> ControlFlow<()> {
        self.store.forget();
        self.result.blocker = Some(blocker);
        Break(())
    }
}

impl Times {
    fn count(&mut self, decision: Decision, duration: Option<Duration>) {
        match decision {
            Decision::Duplicate
            | Decision::Expired
            | Decision::TooManyHops
            | Decision::DeadLettered(FailureReason::Expired) => {}
            _ => {
                self.calls += 1;
                self.first_call = self.first_call.or(duration);
            }
        }
    }
}

pub(crate) fn record_info(offset: Offset, record: &Record) -> RecordInfo {
    let bytes = u32::try_from(BatchBuilder::encoded_bytes(record)).unwrap_or(u32::MAX);
    RecordInfo { key: key_hash(record.key.as_deref(), offset), bytes }
}
