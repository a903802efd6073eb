//! The *trial* of a *candidate*, a version that is not deployed yet, on a copy of the lane's
//! current state.
//!
//! **Problem.** In a replay, a candidate mostly reads state that it has written itself. Once
//! deployed, it reads what the active version has written, and may fail on that.
//!
//! **Approach.** The candidate also gets one attempt at each of a sample of recent records and
//! pending timers. Every attempt starts from the current state, finds no idempotency key claimed,
//! and is not late. A failure is reported only if the *baseline*, the version that the candidate is
//! compared with, does better.

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;

use logmill_model::{
    Clocks, Csn, EncodedRecord, FailureReason, LaneId, Offset, PartitionId, RecordBatch,
    TimeDomain, Timer,
};
use logmill_runtime::lanes::call::Call;
use logmill_runtime::lanes::store::to_timer;
use logmill_state::delivery::InputOffset;
use logmill_state::internal::{ReplaysRecord, StateKey, StoredEntry};
use logmill_state::seed::key_hash;
use logmill_state::store::{LaneState, state_before};
use logmill_wire::{ReplayDifference, ReplayTimer};

use super::{LaneReplay, examples};
use crate::backward::{BackwardReader, batch_bytes};
use crate::replay::Result;
use crate::replay::claims::SharedClaims;
use crate::replay::compare::ReplayedOutcome;
use crate::replay::events::input_of;
use crate::replay::hash::hash_bytes;
use crate::replay::runner::{Purpose, Runner};
use crate::spill::entries;

/// The maximum number of records or timers in one sample.
const SAMPLE_MAX: usize = 1000;
/// The maximum number of records with the same key in a sample, or of timers whose names begin with
/// the same word.
const GROUP_MAX: usize = 100;
/// The maximum bytes of a partition that are scanned for one sample.
const SEARCH_BYTES_MAX: usize = 16 << 20;
/// The number of failures after which the trial of a lane ends.
const FAILURES_MAX: u64 = 20;

/// Selects a sample of records or timers. Records are grouped by their key, and timers by the first
/// word of their name. It takes only the first items of each group, so that a large group leaves
/// room for the others.
#[derive(Default)]
struct Sample {
    /// The number of items seen so far, by the hash of their group.
    groups: HashMap<u64, usize>,
    size: usize,
}

impl Sample {
    /// Returns whether the next item of a group belongs to the sample, and counts it.
    fn select(&mut self, group: u64) -> bool {
        if self.is_full() {
            return false;
        }

        let count = self.groups.entry(group).or_default();
        *count += 1;
        let is_selected = *count <= GROUP_MAX;
        if is_selected {
            self.size += 1;
        }
        is_selected
    }

    fn is_full(&self) -> bool {
        self.size == SAMPLE_MAX
    }
}

/// How badly an attempt has ended, from best to worst. The baseline may well reject a record that
/// is already in its state, which must not hide that the candidate cannot read that state at all.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
enum Severity {
    /// The attempt succeeded.
    Handled,
    /// The module deliberately rejected the record, or requested a retry.
    Declined,
    /// The module failed in another way, such as a trap or an error.
    Failed,
}

impl From<&ReplayedOutcome> for Severity {
    fn from(handled: &ReplayedOutcome) -> Self {
        match handled.last_failure().map(|failure| failure.reason) {
            None => Self::Handled,
            Some(FailureReason::Rejected | FailureReason::Retry) => Self::Declined,
            Some(_) => Self::Failed,
        }
    }
}

impl LaneReplay<'_> {
    /// Runs the trial if the replayed version is a candidate with a baseline, and adds the failures
    /// that only the candidate has to the next commit. Replaces the state that both versions have
    /// built during the replay, so it must be the last step of the lane's replay.
    pub(super) fn try_on_current_state(&mut self) -> Result<()> {
        let Self { job, id, .. } = *self;
        let former_sources = &job.record.order.former_sources;
        let was_tried_before_restart = self.progress.counts.state_trials.is_some();
        if !job.record.version.is_candidate || self.baseline.is_none() || was_tried_before_restart {
            return Ok(());
        }

        let now = job.db.clock.now();
        let progress = job.db.views.cursor(id).and_then(|cursor| cursor.record.stream);
        let next_commit = Csn(job.db.log.durable_csn().0 + 1);
        let (state, _) = job.block_on(state_before(&job.db, id, next_commit, now))?;
        if state.bytes() == 0 {
            return Ok(());
        }

        // Makes the differences of the replay visible, so that they are not reported twice.
        self.commit()?;
        for runner in self.runners() {
            runner.replace_state(Arc::clone(&state));
            runner.state().store.claims.shared = Arc::new(SharedClaims::empty(0));
        }

        let is_stream = self.runner.consumer.stream.is_some();
        let clocks = progress.map(|progress| progress.clocks).unwrap_or_default();
        if is_stream {
            self.try_timers(&state, clocks)?;
        }
        let sources = self.runner.consumer.inputs[usize::from(is_stream)..].iter();
        let sources: Vec<_> = sources.map(|input| input.source).collect();
        for source in sources.into_iter().filter(|source| !former_sources.contains(&source.topic)) {
            // The records before the cursor have left state, and those after it will meet that state.
            let Some(cursor) = job.db.views.cursor(LaneId { source, ..id }) else { continue };
            let next = cursor.record.next;
            if next > Offset::ZERO {
                self.progress.counts.state_trials.get_or_insert(0);
            }
            self.try_records(source, Offset::ZERO..next, clocks)?;
            self.try_records(source, next..job.db.views.stable_end(source), clocks)?;
        }
        Ok(())
    }

    /// Tries a sample of the pending timers, each at its due time.
    fn try_timers(&mut self, state: &LaneState, clocks: Clocks) -> Result<()> {
        let mut sample = Sample::default();
        for entry in entries(state, StateKey::PLAIN_END.into(), StateKey::MODULE_END.into()) {
            self.job.check_running()?;
            // Leaves room for the failures of records.
            if sample.is_full() || self.progress.counts.state_failures >= FAILURES_MAX / 2 {
                break;
            }

            let (key, value) = entry?;
            let Some(timer) = to_timer(&key, StoredEntry::decode(&value)?) else { continue };
            let kind = Timer::kind_of(&timer.entry.name);
            if !sample.select(hash_bytes(kind.as_bytes())) {
                continue;
            }

            let now = self.job.db.clock.now();
            self.try_call(|runner| {
                let has_event_time = !runner.consumer.stream.as_ref()?.spec.event_time.is_none();
                let clocks = due_clocks(&timer, clocks, has_event_time);
                let now = now.max(clocks.processing);
                Some(runner.consumer.fire(timer.clone(), Offset::ZERO, clocks, now))
            })?;
        }
        Ok(())
    }

    /// Tries a sample of the newest records among the offsets `unread` of a source partition. Skips
    /// the records on which the replay has already reported a failure.
    fn try_records(
        &mut self,
        source: PartitionId,
        mut unread: Range<Offset>,
        clocks: Clocks,
    ) -> Result<()> {
        let job = self.job;
        let reported = self.failed_offsets(source);
        let mut sample = Sample::default();
        let mut reader = BackwardReader::default();
        let mut bytes = 0;
        while !unread.is_empty() && !sample.is_full() && bytes < SEARCH_BYTES_MAX {
            job.check_running()?;
            let window = job.block_on(reader.read(&job.db, source, unread.clone()))?;
            let offsets = window.start..unread.end;
            unread.end = window.start;
            for stored in window.batches.iter().rev() {
                bytes += batch_bytes(stored);
                let records = stored.batch.decompressed()?;
                for record in Vec::from_iter(&records).into_iter().rev() {
                    let offset =
                        RecordBatch::offset_at(stored.envelope.base_offset, record.offset_delta);
                    if !offsets.contains(&offset)
                        || !sample.select(key_hash(record.key, offset))
                        || reported.contains(&offset)
                    {
                        continue;
                    }

                    let now = job.db.clock.now();
                    self.try_call(|runner| {
                        let at = InputOffset { input: input_of(&runner.consumer, source)?, offset };
                        let record = record.to_record(records.bytes());
                        let call =
                            Call::new(at, &stored.envelope, EncodedRecord::new(&record), now);
                        let mut call = runner.consumer.with_clocks(call, clocks);
                        // Lowering the watermark keeps the record from being late.
                        if let Some(stream) = &mut call.stream {
                            stream.clocks.watermark = clocks.watermark.min(stream.event_ts);
                        }
                        Some(call)
                    })?;
                }
            }
        }
        Ok(())
    }

    /// Returns the offsets in a source partition for which the replay has already reported a
    /// failure of the candidate.
    fn failed_offsets(&self, source: PartitionId) -> HashSet<Offset> {
        let catalog = self.job.db.views.catalog();
        let topic = catalog.topic_name(source.topic);
        let replays = self.job.db.views.replays();
        let differences =
            replays.get(self.job.id).into_iter().flat_map(|(_, replay)| replay.differences());
        differences
            .filter(|found| Some(&found.topic) == topic && found.partition == source.index)
            .filter(|found| found.after.verdict.reason.is_some())
            .filter_map(|found| found.offset)
            .collect()
    }

    /// Makes one attempt with the candidate and, if that fails, with the baseline. Reports the
    /// failure if the baseline does better. `call` builds the call for either runner, or returns
    /// `None` if that version does not read the record.
    fn try_call(&mut self, call: impl Fn(&Runner) -> Option<Call>) -> Result<()> {
        let try_with = |runner: &mut Runner| {
            let Some(call) = call(runner) else { return Ok(None) };
            runner.call(call.clone(), Purpose::Trial).map(|handled| Some((call, handled)))
        };
        if self.progress.counts.state_failures == FAILURES_MAX {
            return Ok(());
        }
        *self.progress.counts.state_trials.get_or_insert(0) += 1;
        if let Some((call, after)) = try_with(&mut self.runner)?
            && Severity::from(&after) > Severity::Handled
            && let Some(baseline) = &mut self.baseline
            && let Some((_, before)) = try_with(baseline)?
            && Severity::from(&after) > Severity::from(&before)
        {
            self.report_failure(&call, &before, &after);
        }
        Ok(())
    }

    /// Counts a failure of the candidate on the current state, and stores it as an example if there
    /// is room. `before` is the baseline's outcome.
    fn report_failure(&mut self, call: &Call, before: &ReplayedOutcome, after: &ReplayedOutcome) {
        let number = Offset(ReplaysRecord::STATE_FAILURES.0 + self.progress.counts.state_failures);
        self.progress.counts.state_failures += 1;
        self.progress.counts.differences += 1;

        let input = &self.runner.consumer.inputs[call.at.input];
        let difference = ReplayDifference {
            topic: input.topic.clone(),
            partition: input.source.index,
            offset: call.timer().is_none().then_some(call.at.offset),
            timer: call.timer().map(ReplayTimer::from),
            on_current_state: true,
            // The outputs for a record that is already in the state would mislead.
            before: examples::from_replayed(Some(&ReplayedOutcome::new(before.decision))),
            after: examples::from_replayed(Some(after)),
        };
        if self.job.examples.admit((&difference).into()) {
            self.keep_example(self.id.source, number, difference);
        }
    }
}

/// Returns the lane's clocks, advanced just far enough for a timer to be due.
fn due_clocks(timer: &Timer, clocks: Clocks, has_event_time: bool) -> Clocks {
    let passed = clocks.get(timer.domain).max(timer.at.plus_ms(1));
    match timer.domain {
        _ if !has_event_time => clocks.latest(Clocks::new(passed, passed)),
        TimeDomain::Processing => clocks.advanced(passed, passed),
        TimeDomain::Event => Clocks { watermark: passed, ..clocks },
    }
}
