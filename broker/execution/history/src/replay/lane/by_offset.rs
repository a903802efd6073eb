//! Replays a partition in offset order, each record to its final outcome.
//!
//! This is for replays that select records by their outcome, and so depart from what the lane did.

use std::cell::Cell;
use std::time::Duration;

use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{
    EncodedRecord, Envelope, LaneId, Offset, PartitionId, Record, RecordBatch, Timestamp,
};
use logmill_runtime::lanes::call::Call;
use logmill_runtime::lanes::run::Blocker;
use logmill_runtime::lanes::store::ClaimWait;
use logmill_runtime::limits::READ_BYTES_MAX;
use logmill_runtime::request_origin::Origin;
use logmill_state::delivery::InputOffset;
use logmill_state::internal::{RecordPosition, ReplayRange};
use logmill_state::store::{scratch_state, state_before};
use logmill_state::views::cursors::LaneCursor;
use logmill_wire::{DeadLetterStatus, ReplayMode};

use super::differences::{Before, Subject};
use super::{LaneReplay, claim_check, is_expired, rejected};
use crate::limits::REPLAY_CHUNK;
use crate::replay::Job;
use crate::replay::recorded::Recorded;
use crate::replay::runner::{Handled, Runner, stopped};
use crate::{Error, StateError};

/// Poll interval while a replay waits.
const WAIT: Duration = Duration::from_millis(20);

pub(super) struct ByOffset<'a> {
    lane: LaneReplay<'a>,
    range: ReplayRange,
    /// Where the module's state is known. Records from here to the progress only rebuild state.
    state_from: Offset,
    /// Whether the module keeps state. If so, skipped records still update the state copy.
    uses_state: bool,
}

impl<'a> ByOffset<'a> {
    pub(super) fn new(
        job: &'a Job,
        range: ReplayRange,
        isolated: &'a Cell<usize>,
    ) -> Result<Self, Error> {
        let id = LaneId { deployment: job.record.deployment, source: range.source };
        let mut lane = LaneReplay::new(job, id, isolated)?;
        lane.next = lane.next.max(range.from);
        let recorded =
            job.wait(Recorded::read(&job.db, id, &chunk(range.from, range.to), false))?;
        lane.restart(|| match recorded.first_commit {
            Some((commit, time, _)) => Ok(job.wait(state_before(&job.db, id, commit, time))?.0),
            None => Ok(scratch_state(&job.db)),
        })?;
        Ok(Self {
            lane,
            range,
            state_from: recorded.first_commit.map_or(range.from, |(.., from)| from),
            uses_state: PartitionId::state_of(id.deployment)
                .is_some_and(|partition| job.db.log.end_offset(partition) > Offset::ZERO),
        })
    }

    pub(super) fn run(mut self) -> Result<(), Error> {
        let LaneReplay { job, id, .. } = self.lane;
        let continues = self.lane.durable.is_some() && !self.lane.has_state;
        let mut at = if continues { self.lane.next } else { self.state_from };
        while at < self.range.to {
            let chunk = chunk(at, self.range.to);
            let recorded = job.wait(Recorded::read(&job.db, id, &chunk, true))?;
            let cursor = job.db.views.cursor(id);
            let cursor = cursor.ok_or_else(|| rejected("its source was removed from it"))?;
            while at < chunk.end {
                let batches = job.wait(job.db.read(self.range.source, at, READ_BYTES_MAX))?;
                let Some(last) = batches.last() else {
                    at = self.range.to;
                    break;
                };
                for stored in &batches {
                    let base = stored.envelope.base_offset;
                    let unreadable = |error| Error::State(StateError::Unreadable { base, error });
                    let records = stored.batch.decompressed(BATCH_BYTES_MAX).map_err(unreadable)?;
                    for record in &records {
                        let offset = RecordBatch::offset_at(base, record.offset_delta);
                        if offset < at || offset >= chunk.end {
                            continue;
                        }
                        let record = record.to_record(records.bytes());
                        self.handle(offset, &stored.envelope, &record, &recorded, &cursor)?;
                        self.lane.commit_if_due()?;
                    }
                }
                at = last.envelope.end_offset().min(chunk.end);
            }
        }
        self.lane.next = self.range.to;
        self.lane.commit()
    }

    fn handle(
        &mut self,
        offset: Offset,
        envelope: &Envelope,
        record: &Record,
        recorded: &Recorded,
        cursor: &LaneCursor,
    ) -> Result<(), Error> {
        let job = self.lane.job;
        let is_reprocessed = offset < self.lane.next;
        let first = recorded.first(offset);
        let (is_skipped, open) = self.is_skipped(offset, recorded, cursor)?;
        if is_skipped && !is_reprocessed {
            self.lane.counts.skipped += 1;
            self.lane.next = offset.next();
        }
        if is_skipped && !(self.uses_state && recorded.is_settled(offset)) {
            return Ok(());
        }
        // Only the copy of the state changes.
        let is_silent = is_reprocessed || is_skipped;
        self.lane.runner.store.set_silent(is_silent);
        job.pace()?;
        let was_claimed = first.map(|first| claim_check(first.decision));
        let is_real = self.lane.is_live() && !is_silent;
        self.lane.runner.store.expect(was_claimed.clone().filter(|_| !is_real));
        let recorded_time = |attempt, due| recorded.time(offset, attempt).or(Some(due));
        let mut handled = loop {
            let time = |attempt, due| match is_real {
                true => job.wait_until(due),
                false => recorded_time(attempt, due),
            };
            match call(&mut self.lane.runner, offset, envelope, record, &time) {
                Err(Blocker::Claim(ClaimWait::Key(_) | ClaimWait::Room)) => {
                    // Committing releases this replay's keys.
                    self.lane.commit()?;
                    job.sleep(WAIT)?;
                }
                handled => break handled.map_err(stopped)?,
            }
        };
        let baseline = self.lane.baseline.as_mut().map(|baseline| {
            baseline.store.expect(was_claimed);
            call(baseline, offset, envelope, record, &recorded_time).map_err(stopped)
        });
        let baseline = baseline.transpose()?;
        self.lane.runners().try_for_each(|runner| runner.store.check())?;
        if is_silent {
            return Ok(());
        }
        self.lane.next = offset.next();
        let before = match &baseline {
            Some(baseline) => Before::Baseline(baseline),
            None => first.map_or(Before::Unknown, Before::Recorded),
        };
        let position = RecordPosition { partition: self.range.source, offset };
        self.lane.compare(Subject::stored(position, None), Some(&handled), before)?;
        if job.record.mode != ReplayMode::DryRun {
            self.origin(offset, envelope, cursor).attach(&mut handled.outputs);
            self.lane.write(offset, handled, open)?;
        }
        Ok(())
    }

    /// The origin of a record's HTTP requests. A replay with `again` gives them new keys, as a reset does.
    fn origin(&self, offset: Offset, envelope: &Envelope, cursor: &LaneCursor) -> Origin {
        let reset_ts = match self.lane.job.record.again {
            true => Some(self.lane.job.record.created_ts),
            false => cursor.record.reset_ts,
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
        if recorded.is_settled(offset) && !self.lane.job.record.again {
            return Ok((true, Vec::new()));
        }
        let mut open = Vec::new();
        let mut is_lost = false;
        for decision in recorded.dead_letters(offset) {
            match self.lane.job.wait(self.lane.dead_letter(offset, *decision))? {
                Some((position, DeadLetterStatus::Open)) => open.push(position),
                Some(_) => {}
                // Retention deleted it, so it cannot be redriven.
                None => is_lost = true,
            }
        }
        let has_expired = !recorded.is_settled(offset)
            && recorded.first(offset).is_some_and(|first| is_expired(first.decision));
        let is_repeated = self.lane.job.record.again && !has_expired;
        Ok((open.is_empty() && !is_lost && !is_repeated, open))
    }
}

/// Handles a record. `time` maps an attempt's number, from 1, and due time to the time at which it runs, or
/// to `None` to cancel it.
fn call(
    runner: &mut Runner,
    offset: Offset,
    envelope: &Envelope,
    record: &Record,
    time: &dyn Fn(u32, Timestamp) -> Option<Timestamp>,
) -> Result<Handled, Blocker> {
    let at = InputOffset { input: 0, offset };
    let mut call = Call::new(at, envelope, EncodedRecord::new(record), envelope.append_ts);
    let mut failures = Vec::new();
    loop {
        call.now = time(call.attempt(), call.now).ok_or(Blocker::Canceled)?;
        let handled = runner.attempt(&mut call, None)?.after(failures);
        if handled.is_final() {
            return Ok(handled);
        }
        failures = handled.failures;
    }
}

fn chunk(from: Offset, to: Offset) -> std::ops::Range<Offset> {
    from..Offset(from.0.saturating_add(REPLAY_CHUNK)).min(to)
}
