//! Replays one partition on a dedicated thread, and commits its progress.
//!
//! Each commit is conditional on the previous one's progress. In a live replay it also holds the
//! outputs, claims and decisions, so outputs are written exactly once across restarts. After a
//! restart, a stateful module reprocesses the earlier records without side effects.

mod differences;
mod effects;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{
    Envelope, FailureReason, LaneId, Offset, PartitionId, Record, RecordBatch, Timestamp,
};
use logmill_state::internal::{
    DecisionsRecord, RecordPosition, ReplayProgressRecord, ReplayRange, ReplayedVersion,
    ReplaysRecord, UpgradePoint,
};
use logmill_state::views::cursors::LaneCursor;
use logmill_state::views::keyed_state::KeyedState;
use logmill_wire::{DeadLetterStatus, Decision, ReplayCounts, ReplayMode};

use super::Job;
use super::recorded::{Recorded, state_before};
use super::runner::{Handled, Runner};
use super::store::{ReplayStore, Source};
use crate::Error;
use crate::egress::request_key::Origin;
use crate::lanes::run::Blocker;
use crate::lanes::store::{ClaimCheck, ClaimWait};
use crate::limits::{READ_BYTES_MAX, REPLAY_CHUNK};
use crate::modules::outputs::BatchAccumulator;
use crate::rules::wait::is_permanent;

/// Poll interval while a replay waits.
const WAIT: Duration = Duration::from_millis(20);

/// The reason a partition's replay ended early.
pub(super) enum End {
    /// It is paused, canceled, or the broker is stopping.
    Stopped,
    Failed(String),
}

impl From<Error> for End {
    fn from(error: Error) -> Self {
        match error {
            Error::ShuttingDown => Self::Stopped,
            Error::UnknownDeployment(_) => Self::Failed(super::DEPLOYMENT_DELETED.to_owned()),
            error => Self::Failed(error.to_string()),
        }
    }
}

/// A partition that is being replayed.
pub(super) struct LaneReplay<'a> {
    job: &'a Job,
    range: ReplayRange,
    source: Source,
    runner: Runner,
    /// Runs the version that the outcomes are compared with, if there is one.
    baseline: Option<Runner>,
    durable: Option<Arc<ReplayProgressRecord>>,
    /// Where the module's state is known. Records from here to `next` only rebuild state.
    state_from: Offset,
    /// Whether the module keeps state. If so, skipped records still update the state copy.
    uses_state: bool,
    upgrade: Option<UpgradePoint>,
    next: Offset,
    counts: ReplayCounts,
    /// Changes for the next commit.
    unsent: Unsent,
    /// Its share of the job's differences since the last commit.
    uncommitted_differences: usize,
    uncommitted_difference_bytes: usize,
    committed: Instant,
    /// The most records that one output can become through bindings, as of the last commit.
    fan_out: usize,
}

#[derive(Default)]
struct Unsent {
    records: usize,
    bytes: usize,
    differences: Vec<ReplaysRecord>,
    outputs: BatchAccumulator,
    decisions: Option<DecisionsRecord>,
    /// The open dead letters of records that are done now.
    dead_letters: Vec<RecordPosition>,
}

/// Replays a partition from its durable progress to the end of its range.
pub(super) fn replay(job: &Job, range: ReplayRange) -> Result<(), End> {
    let result = loop {
        match LaneReplay::new(job, range)?.run() {
            // An error caused by cancellation is not a failure.
            Err(_) if job.stop.is_canceled() => break Err(End::Stopped),
            Err(Error::ShuttingDown) => break Err(End::Stopped),
            // A dead letter was redriven or a key was claimed, so resume from the durable state.
            Err(error) if error.is_conflict() => {}
            // The commit is not accepted now. Wait as a lane does, holding no claims.
            Err(error) if must_wait(&error) => {
                job.report(range.source, Some(error.into()));
                job.wait_to_retry()?;
            }
            result => break result.map_err(End::from),
        }
    };
    job.report(range.source, None);
    result
}

/// Whether a replay retries after this error.
fn must_wait(error: &Error) -> bool {
    match error {
        Error::Rejected(rejection) => !is_permanent(rejection),
        error => error.is_retryable(),
    }
}

impl Drop for LaneReplay<'_> {
    /// Frees the quota of differences that were not committed, since a retry finds them again.
    fn drop(&mut self) {
        self.job.differences.fetch_sub(self.uncommitted_differences, Ordering::Relaxed);
        self.job.difference_bytes.fetch_sub(self.uncommitted_difference_bytes, Ordering::Relaxed);
    }
}

impl<'a> LaneReplay<'a> {
    fn new(job: &'a Job, range: ReplayRange) -> Result<Self, Error> {
        let catalog = job.db.views.catalog();
        let topic = catalog.topic_name(range.source.topic).cloned();
        let topic = topic.ok_or_else(|| rejected("its source topic was deleted"))?;
        let source = Source { topic, partition: range.source };
        let replays = job.db.views.replays();
        let durable =
            replays.get(job.id).and_then(|(_, replay)| replay.progress(range.source).cloned());
        drop(replays);
        let lane = LaneId { deployment: job.record.deployment, source: range.source };
        let chunk = chunk(range.from, range.to);
        let recorded = job.wait(Recorded::read(&job.db, lane, &chunk, false))?;
        let state = match recorded.first_commit {
            Some((commit, time, _)) => job.wait(state_before(&job.db, lane, commit, time))?,
            None => KeyedState::default(),
        };
        let runner = |version: &ReplayedVersion, is_live, state| {
            let (_, consumer) = super::consumer_of(&version.version)?;
            let window_ms = consumer.idempotency_window_ms;
            let (claims, find) = job.claims(window_ms)?;
            let store = match is_live {
                true => ReplayStore::live(state, source.clone(), claims, find),
                false => ReplayStore::new(state, source.clone(), Some((claims, find)), window_ms),
            };
            Ok::<_, Error>(Runner::new(job.consumer(version, &source)?, store))
        };
        let is_live = job.record.mode == ReplayMode::Live;
        let baseline = job.record.baseline.as_ref();
        let baseline = baseline.map(|version| runner(version, false, state.clone())).transpose()?;
        let counts = durable.as_ref().map(|progress| progress.counts.clone()).unwrap_or_default();
        Ok(Self {
            runner: runner(&job.record.version, is_live, state)?,
            baseline,
            job,
            range,
            source,
            state_from: recorded.first_commit.map_or(range.from, |(.., from)| from),
            upgrade: catalog.existing(&job.record.name)?.upgrade,
            uses_state: PartitionId::state_of(job.record.deployment)
                .is_some_and(|partition| job.db.log.end_offset(partition) > Offset::ZERO),
            next: durable.as_ref().map_or(range.from, |progress| progress.next),
            durable,
            counts,
            unsent: Unsent::default(),
            uncommitted_differences: 0,
            uncommitted_difference_bytes: 0,
            committed: Instant::now(),
            fan_out: job.rules.table().fan_out_of(&job.record.version.version.settings),
        })
    }

    fn lane(&self) -> LaneId {
        LaneId { deployment: self.job.record.deployment, source: self.range.source }
    }

    fn is_live(&self) -> bool {
        self.job.record.mode == ReplayMode::Live
    }

    /// Whether the replay skips records based on their earlier outcome.
    fn selects(&self) -> bool {
        self.is_live() || self.job.record.failed
    }

    fn run(mut self) -> Result<(), Error> {
        let continues = self.durable.as_ref().is_some_and(|progress| !progress.has_state);
        let mut at = if continues { self.next } else { self.state_from };
        while at < self.range.to {
            let chunk = chunk(at, self.range.to);
            let db = &self.job.db;
            let recorded =
                self.job.wait(Recorded::read(db, self.lane(), &chunk, self.selects()))?;
            let cursor = match db.views.cursor(self.lane()) {
                None if self.selects() => return Err(rejected("its source was removed from it")),
                cursor => cursor.filter(|_| self.selects()),
            };
            while at < chunk.end {
                let batches = self.job.wait(db.read(self.range.source, at, READ_BYTES_MAX))?;
                let Some(last) = batches.last() else {
                    at = self.range.to;
                    break;
                };
                for stored in &batches {
                    let base = stored.envelope.base_offset;
                    let unreadable = |error| Error::Unreadable { base, error };
                    let records = stored.batch.decompressed(BATCH_BYTES_MAX).map_err(unreadable)?;
                    for record in &records {
                        let offset = RecordBatch::offset_at(base, record.offset_delta);
                        if offset < at || offset >= chunk.end {
                            continue;
                        }
                        let record = record.to_record(records.bytes());
                        self.handle(offset, &stored.envelope, record, &recorded, cursor.as_ref())?;
                        self.commit_if_due()?;
                    }
                }
                at = last.envelope.end_offset().min(chunk.end);
            }
        }
        self.next = self.range.to;
        self.commit()
    }

    fn handle(
        &mut self,
        offset: Offset,
        envelope: &Envelope,
        record: Record,
        recorded: &Recorded,
        cursor: Option<&LaneCursor>,
    ) -> Result<(), Error> {
        let is_reprocessed = offset < self.next;
        let first = recorded.first(offset);
        let (is_skipped, open) = match cursor {
            Some(cursor) => self.is_skipped(offset, recorded, cursor)?,
            // An expired record never reached the module.
            None => (first.is_some_and(|first| is_expired(first.decision)), Vec::new()),
        };
        if is_skipped && !is_reprocessed {
            self.counts.skipped += 1;
            self.next = offset.next();
        }
        if is_skipped && !(self.uses_state && recorded.is_settled(offset)) {
            return Ok(());
        }
        // Only the copy of the state changes.
        let is_silent = is_reprocessed || is_skipped;
        self.runner.store.set_silent(is_silent);
        self.job.pace()?;
        let was_claimed = first.map(|first| match first.decision {
            Decision::Duplicate => ClaimCheck::Duplicate,
            _ => ClaimCheck::First,
        });
        let is_real = self.is_live() && !is_silent;
        // A record that completes for the first time must not get predictable random numbers.
        let repeated = first.filter(|first| !is_real || first.decision == Decision::Done);
        let is_legacy =
            repeated.zip(self.upgrade).is_some_and(|(first, upgrade)| first.csn <= upgrade.csn);
        for runner in self.baseline.iter_mut().chain([&mut self.runner]) {
            runner.use_legacy_seeds(is_legacy);
        }
        self.runner.store.expect(was_claimed.clone().filter(|_| !is_real));
        let mut handled = self.call(offset, envelope, record.clone(), recorded, is_real)?;
        let before = match &mut self.baseline {
            Some(baseline) => {
                baseline.store.expect(was_claimed);
                let time = |attempt, due| recorded.time(offset, attempt).or(Some(due));
                Some(baseline.handle(offset, envelope, record, &time).map_err(stopped)?)
            }
            None => None,
        };
        self.baseline.iter().chain([&self.runner]).try_for_each(|runner| runner.store.check())?;
        if is_silent {
            return Ok(());
        }
        self.next = offset.next();
        self.compare(offset, &handled, first, before)?;
        if self.job.record.mode != ReplayMode::DryRun {
            self.origin(offset, envelope, cursor).attach(&mut handled.outputs);
            self.write(offset, handled, open)?;
        }
        Ok(())
    }

    /// The origin of a record's HTTP requests. A replay with `again` gives them new keys, as a reset does.
    fn origin(&self, offset: Offset, envelope: &Envelope, cursor: Option<&LaneCursor>) -> Origin {
        let reset_ts = match self.job.record.again {
            true => Some(self.job.record.created_ts),
            false => cursor.and_then(|cursor| cursor.record.reset_ts),
        };
        Origin {
            source: self.range.source,
            offset,
            append_ts: Some(envelope.append_ts),
            reset_ts,
            edited_ts: None,
        }
    }

    /// Returns whether the replay skips a record, and the record's open dead letters. Without
    /// `again`, only records with one are handled, since nothing else proves that they are
    /// unprocessed. `again` does not add records that expired and were never handled.
    fn is_skipped(
        &self,
        offset: Offset,
        recorded: &Recorded,
        cursor: &LaneCursor,
    ) -> Result<(bool, Vec<RecordPosition>), Error> {
        if offset >= cursor.record.next || cursor.parked_records.contains_key(&offset) {
            return Ok((true, Vec::new()));
        }
        if recorded.is_settled(offset) && !self.job.record.again {
            return Ok((true, Vec::new()));
        }
        let mut open = Vec::new();
        let mut is_lost = false;
        for decision in recorded.dead_letters(offset) {
            match self.job.wait(self.dead_letter(offset, *decision))? {
                Some((position, DeadLetterStatus::Open)) => open.push(position),
                Some(_) => {}
                // Retention deleted it, so it cannot be redriven.
                None => is_lost = true,
            }
        }
        let has_expired = !recorded.is_settled(offset)
            && recorded.first(offset).is_some_and(|first| is_expired(first.decision));
        let is_repeated = self.job.record.again && !has_expired;
        Ok((open.is_empty() && !is_lost && !is_repeated, open))
    }

    /// Calls the module, honoring retry delays if `is_real`. A live replay waits for held keys.
    fn call(
        &mut self,
        offset: Offset,
        envelope: &Envelope,
        record: Record,
        recorded: &Recorded,
        is_real: bool,
    ) -> Result<Handled, Error> {
        let job = self.job;
        let time = |attempt: u32, due: Timestamp| match is_real {
            true => job.wait_until(due),
            false => recorded.time(offset, attempt).or(Some(due)),
        };
        loop {
            match self.runner.handle(offset, envelope, record.clone(), &time) {
                Err(Blocker::Claim(ClaimWait::Key(_) | ClaimWait::Room)) => {
                    // Committing releases this replay's keys.
                    self.commit()?;
                    job.sleep(WAIT)?;
                }
                handled => return handled.map_err(stopped),
            }
        }
    }
}

fn chunk(from: Offset, to: Offset) -> std::ops::Range<Offset> {
    from..Offset(from.0.saturating_add(REPLAY_CHUNK)).min(to)
}

fn is_expired(decision: Decision) -> bool {
    decision.reason() == Some(FailureReason::Expired)
}

fn rejected(why: &str) -> Error {
    Error::ReplayRejected(why.to_owned())
}

fn stopped(blocker: Blocker) -> Error {
    match blocker {
        Blocker::Canceled => Error::ShuttingDown,
        blocker => Error::ReplayRejected(blocker.to_string()),
    }
}
