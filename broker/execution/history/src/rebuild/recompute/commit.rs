//! Repeats one commit of a lane: the records that were done or dropped, and the timers between them.
//!
//! Timers are those that the rebuilt state has. One fires where the timer with its key and name fired, or
//! else once the recorded clocks have passed it: before an attempt of its key, or at the end of a commit.
//! An attempt of another key proves nothing, since a record that is parked without one holds its timers.
//! One that the lane has already fired does not stay pending; see [`fired`](super::fired).

use std::collections::HashMap;

use logmill_model::{
    Clocks, FailureReason, Offset, Order, PartitionId, TimeDomain, Timer, Timestamp,
};
use logmill_runtime::lanes::call::Call;
use logmill_runtime::lanes::run::Blocker;
use logmill_runtime::lanes::store::ClaimCheck;
use logmill_runtime::lanes::stream::TIMERS;
use logmill_state::internal::{RecordPosition, RecordedAttempt, StateKey};
use logmill_wire::{Decision, OutputsChange};

use super::RebuiltLane;
use super::fired::FiredTimers;
use crate::rebuild::{Rebuild, rejected};
use crate::replay::compare::{Outcome, compare};
use crate::replay::history::{
    Parking, RecordedCommit, StoredRecord, incomplete, is_handled, resume,
};
use crate::replay::runner::{Keys, Runner, key_hash, stopped};
use crate::replay::store::RepeatedClaims;
use crate::{Error, StateError};

/// The records and timers that await a retry, by the hash of their key. A timer's position maps to its
/// counterpart, which was taken from the rebuilt state.
#[derive(Default)]
pub(super) struct ParkedKeys(HashMap<u64, HashMap<RecordPosition, (Parking, Option<Timer>)>>);

pub(super) struct RepeatedCommit<'a> {
    rebuild: &'a Rebuild,
    runner: &'a mut Runner,
    commit: &'a RecordedCommit,
    /// The recorded timers whose records retention has removed, and whose counterparts are yet to fire.
    unknown_timers: u64,
}

impl ParkedKeys {
    fn holds(&self, key_hash: u64) -> bool {
        self.0.contains_key(&key_hash)
    }

    /// Holds or releases the key of a record or redriven timer after an attempt.
    fn follow(&mut self, key: &[u8], commit: &RecordedCommit, attempt: &RecordedAttempt<'_>) {
        if attempt.is_redriven {
            self.remove(key, attempt.position);
        } else {
            // The record was first among those of its key, so compaction has removed any others.
            self.0.remove(&key_hash(key));
        }
        if let Decision::Retried(_) = attempt.decision {
            self.insert(key, attempt.position, commit.parking(attempt), None);
        }
    }

    fn insert(
        &mut self,
        key: &[u8],
        position: RecordPosition,
        parking: Parking,
        timer: Option<Timer>,
    ) {
        self.0.entry(key_hash(key)).or_default().insert(position, (parking, timer));
    }

    fn remove(&mut self, key: &[u8], position: RecordPosition) -> Option<Option<Timer>> {
        let parked = self.0.get_mut(&key_hash(key))?;
        let removed = parked.remove(&position);
        if parked.is_empty() {
            self.0.remove(&key_hash(key));
        }
        removed.map(|(_, timer)| timer)
    }

    fn release(&mut self, mut is_abandoned: impl FnMut(PartitionId, Parking) -> bool) {
        self.0.retain(|_, parked| {
            parked.retain(|position, (parking, _)| !is_abandoned(position.partition, *parking));
            !parked.is_empty()
        });
    }
}

impl<'a> RepeatedCommit<'a> {
    pub(super) fn new(
        rebuild: &'a Rebuild,
        runner: &'a mut Runner,
        commit: &'a RecordedCommit,
    ) -> Self {
        Self { rebuild, runner, commit, unknown_timers: 0 }
    }

    pub(super) fn run(mut self, lane: &mut RebuiltLane) -> Result<(), Error> {
        let commit = self.commit;
        let stream = commit.decisions.stream.as_ref();
        self.runner.store.set_commit(Some(commit.csn));
        if self.runner.has_tables() {
            commit.require_tables(&self.runner.consumer)?;
            self.runner.copy_rows(&lane.history.rows(commit)?)?;
        }
        let (mut records, mut uncounted) = (0, 0);
        let mut retried = None;
        for attempt in commit.decisions.attempts() {
            let input = self.runner.input_of(attempt.position.partition);
            match input {
                Some(TIMERS) if stream.is_some() => retried = self.repeat_timer(lane, &attempt)?,
                Some(input) => {
                    self.repeat_record(lane, input, &attempt)?;
                    let (start, handled) = &mut lane.handled[input];
                    let count = u64::from(
                        is_handled(&attempt) || attempt.decision == Decision::TooManyHops,
                    );
                    records += count;
                    if commit.offset >= start.decisions {
                        *handled += count;
                    } else {
                        uncounted += count;
                    }
                }
                None if is_handled(&attempt) => {
                    let record = self.describe(attempt.position);
                    return Err(incomplete(&format!("{record} is no longer in a source")));
                }
                // The record held its key until its source was removed.
                None => _ = self.begin_record(lane, &attempt)?,
            }
        }
        if let Some(stream) = stream {
            let Rebuild { db, name, record, .. } = self.rebuild;
            lane.parked.release(commit.abandoned(db, name, record.id));
            self.fire_due(Keys::All, None, stream.settled)?;
            if let Some(timer) = retried.filter(|_| self.had_partition_order()) {
                self.runner.expire_before(&timer)?;
            }
            if let Some(swept) = stream.swept {
                let is_held = |key_hash: u64| lane.parked.holds(key_hash);
                self.fire_due(Keys::Except(&is_held), None, swept)?;
            }
        }
        lane.uncounted += uncounted;
        self.rebuild.status.send_modify(|status| {
            status.counts.records += records;
            status.counts.total += uncounted;
        });
        Ok(())
    }

    /// Whether the lane took the due entries of all keys in one order, and stopped at a failure.
    fn had_partition_order(&self) -> bool {
        let catalog = self.rebuild.db.views.catalog();
        let version = catalog.version(&self.rebuild.name, self.commit.decisions.version);
        let delivery = version.and_then(|version| version.settings.delivery());
        delivery.is_some_and(|delivery| delivery.order == Order::Partition)
    }

    /// Fires those of the timers that the rebuilt state has, after this commit.
    pub(super) fn fire_early(mut self, fired: &FiredTimers) -> Result<(), Error> {
        let commit = self.commit;
        let Some(stream) = &commit.decisions.stream else { return Ok(()) };
        self.runner.store.set_commit(Some(commit.csn));
        for entry in fired.entry_keys() {
            let entry = entry?;
            let Some(StateKey::Entry { key, name }) = StateKey::decode(&entry) else { continue };
            let timer = self.runner.store.lock().state.timer(&key, name).map_err(stopped)?;
            if let Some(timer) = timer {
                self.rebuild.status.send_modify(|status| status.counts.fired_early += 1);
                self.fire(timer, stream.swept.unwrap_or(stream.settled), None)?;
            }
        }
        Ok(())
    }

    /// Fires the timers that precede an attempt at a record, and follows its key. Returns the record if it is
    /// needed and still exists.
    fn begin_record(
        &mut self,
        lane: &mut RebuiltLane,
        attempt: &RecordedAttempt<'_>,
    ) -> Result<Option<StoredRecord>, Error> {
        if attempt.clocks.is_none() && !is_handled(attempt) {
            return Ok(None);
        }
        let stored = self.read_record(lane, attempt)?;
        let key = stored.as_ref().and_then(|stored| stored.record.key.as_deref());
        if let Some((key, clocks)) = key.zip(attempt.clocks) {
            self.fire_due(Keys::Only(key), None, clocks)?;
            lane.parked.follow(key, self.commit, attempt);
        }
        Ok(stored)
    }

    /// Reads the record of an attempt. An interrupted read is retried until the rebuild is stopped, since an
    /// error would discard all its work.
    fn read_record(
        &self,
        lane: &mut RebuiltLane,
        attempt: &RecordedAttempt<'_>,
    ) -> Result<Option<StoredRecord>, Error> {
        loop {
            match lane.history.record(attempt) {
                Err(Error::State(StateError::ReadInterrupted)) => self.rebuild.check_stop()?,
                stored => return stored,
            }
        }
    }

    fn repeat_record(
        &mut self,
        lane: &mut RebuiltLane,
        input: usize,
        attempt: &RecordedAttempt<'_>,
    ) -> Result<(), Error> {
        let stored = self.begin_record(lane, attempt)?;
        if !is_handled(attempt) {
            return Ok(());
        }
        let stored = stored.ok_or_else(|| self.missing(attempt))?;
        // The record was no duplicate then.
        self.runner.store.expect(Some(ClaimCheck::First));
        let call = self.commit.call(&self.runner.consumer, input, attempt, stored, None);
        self.finish(call, Some(attempt))
    }

    /// Gives the counterpart of a recorded timer the same fate. A timer that awaits a retry or is a dead
    /// letter has left the state, and the lane will run it. Returns the recorded timer if it awaits a retry.
    fn repeat_timer(
        &mut self,
        lane: &mut RebuiltLane,
        attempt: &RecordedAttempt<'_>,
    ) -> Result<Option<Timer>, Error> {
        let clocks = attempt.clocks.unwrap_or_default();
        let stored = self.read_record(lane, attempt)?;
        if attempt.is_redriven {
            if let Some(key) = stored.as_ref().and_then(|stored| stored.record.key.as_deref()) {
                // The lane has removed the entries that expired by the clocks of a redriven timer.
                if !lane.parked.holds(key_hash(key)) {
                    self.runner.next_timer_of(Keys::Only(key), clocks)?;
                }
                lane.parked.follow(key, self.commit, attempt);
            }
            if !is_handled(attempt) {
                return Ok(None);
            }
            let stored = stored.ok_or_else(|| self.missing(attempt))?;
            let call = self.commit.call(&self.runner.consumer, TIMERS, attempt, stored, None);
            return self.finish(call, Some(attempt)).map(|()| None);
        }
        let Some(stored) = stored else {
            self.unknown_timers += u64::from(attempt.attempt == 1);
            // The clocks fire the counterpart, which is wrong only if the timer never took effect.
            return match attempt.decision {
                Decision::DeadLettered(_) => Err(self.missing(attempt)),
                _ => Ok(None),
            };
        };
        let recorded = Timer::try_from(&stored.record).map_err(|error| {
            rejected(format!("{} is invalid: {error}", self.describe(attempt.position)))
        })?;
        let timer = match lane.parked.remove(&recorded.key, attempt.position) {
            Some(timer) => timer,
            None => self.take_counterpart(&mut lane.fired, &recorded, attempt)?,
        };
        match (attempt.decision, timer) {
            (Decision::Retried(_), timer) => {
                let parking = self.commit.parking(attempt);
                lane.parked.insert(&recorded.key, attempt.position, parking, timer);
                Ok(Some(recorded))
            }
            (_, Some(timer)) if is_handled(attempt) => {
                self.fire(timer, clocks, Some(attempt)).map(|()| None)
            }
            (_, None) => {
                self.compare_outputs(Some(attempt), &Outcome::NOT_FIRED);
                Ok(None)
            }
            _ => Ok(None),
        }
    }

    /// Removes the due timer with the key and name of a recorded one, after firing the earlier ones of
    /// that key. If the attempt failed, it need not be due, since a retry or redrive takes its place.
    fn take_counterpart(
        &mut self,
        fired: &mut FiredTimers,
        recorded: &Timer,
        attempt: &RecordedAttempt<'_>,
    ) -> Result<Option<Timer>, Error> {
        let clocks = attempt.clocks.unwrap_or_default();
        match self.runner.counterpart(recorded)? {
            Some(timer) if timer.due().has_passed(clocks) => {
                self.fire_due(Keys::Only(&recorded.key), Some(recorded), clocks)
            }
            Some(timer) if !is_handled(attempt) => {
                self.rebuild.status.send_modify(|status| status.counts.fired_early += 1);
                self.runner.remove_timer(&timer)?;
                Ok(Some(timer))
            }
            _ => {
                let entry = StateKey::entry(&recorded.key, &recorded.entry.name);
                let rebuilt = self.runner.store.lock().state.get(&entry).map_err(stopped)?;
                fired.push(&entry, rebuilt)?;
                Ok(None)
            }
        }
    }

    /// Fires the due timers of some keys. Stops at the counterpart of `until`, which it removes and returns.
    fn fire_due(
        &mut self,
        keys: Keys<'_>,
        until: Option<&Timer>,
        clocks: Clocks,
    ) -> Result<Option<Timer>, Error> {
        while let Some(timer) = self.runner.next_timer_of(keys, clocks)? {
            if until
                .is_some_and(|until| timer.key == until.key && timer.entry.name == until.entry.name)
            {
                self.runner.remove_timer(&timer)?;
                return Ok(Some(timer));
            }
            self.fire(timer, clocks, None)?;
        }
        Ok(None)
    }

    /// Fires a timer. The counterpart of a `recorded` one has already left the state.
    fn fire(
        &mut self,
        timer: Timer,
        mut clocks: Clocks,
        recorded: Option<&RecordedAttempt<'_>>,
    ) -> Result<(), Error> {
        let mut now = self.commit.now();
        // A module never sees a timer before its time.
        if !timer.due().has_passed(clocks) {
            let passed = timer.at.plus_ms(1);
            match timer.domain {
                TimeDomain::Processing => (clocks, now) = (clocks.advanced(passed, passed), passed),
                TimeDomain::Event => clocks.watermark = passed,
            }
        }
        let mut call = self.runner.consumer.fire(timer, Offset::ZERO, clocks, now);
        if let Some(stream) = &mut call.stream {
            stream.is_firing = recorded.is_none();
        }
        // The number of the attempt selects the random numbers.
        resume(&mut call, recorded.map_or(0, |attempt| attempt.attempt.saturating_sub(1)), None);
        self.finish(call, recorded)
    }

    /// Makes a call, with the retries of the deployment in virtual time. Its outputs are only compared.
    fn finish(
        &mut self,
        mut call: Call,
        recorded: Option<&RecordedAttempt<'_>>,
    ) -> Result<(), Error> {
        let rebuild = self.rebuild;
        rebuild.check_stop()?;
        self.runner
            .store
            .repeat_claims(recorded.map(RepeatedClaims::for_rebuild).unwrap_or_default());
        let retry_time = |due: Timestamp| rebuild.check_stop().ok().map(|()| due);
        let handled = self.runner.finish(&mut call, &retry_time);
        self.runner.store.check()?;
        if let Ok(handled) = &handled {
            self.compare_outputs(recorded, &Outcome::from(handled));
        }
        let verdict = Decision::DeadLettered(FailureReason::Rejected);
        let is_rejected = handled.as_ref().is_ok_and(|handled| handled.decision == verdict);
        let why = match handled {
            Ok(handled) if handled.dead_letter.is_none() => return Ok(()),
            Ok(mut handled) => handled.failures.pop().map(|(failure, _)| failure.to_string()),
            Err(Blocker::Canceled) => return Err(StateError::ShuttingDown.into()),
            Err(blocker) => Some(blocker.to_string()),
        };
        let subject = match call.timer() {
            Some(Timer { key, entry, .. }) => {
                format!("the timer {:?} of the key {:?}", entry.name, String::from_utf8_lossy(key))
            }
            None => self.describe(self.runner.consumer.position(call.at)),
        };
        rebuild.report_failure(&subject, &why.unwrap_or_default(), is_rejected)
    }

    /// Counts a record or timer whose outputs differ from the `recorded` ones. `None` stands for a timer that
    /// the clocks have fired.
    fn compare_outputs(&mut self, recorded: Option<&RecordedAttempt<'_>>, rebuilt: &Outcome) {
        let before = match recorded {
            Some(attempt) => Outcome::from_attempt(self.commit, attempt),
            None if self.unknown_timers > 0 => {
                self.unknown_timers -= 1;
                return;
            }
            None => Outcome::NOT_FIRED,
        };
        if compare(&before, rebuilt).is_some_and(|outputs| outputs != OutputsChange::Same) {
            self.rebuild.status.send_modify(|status| status.counts.different_outputs += 1);
        }
    }

    fn missing(&self, attempt: &RecordedAttempt<'_>) -> Error {
        let part = if attempt.is_redriven { "the dead letter of " } else { "" };
        let record = self.describe(attempt.position);
        incomplete(&format!("retention or compaction has removed {part}{record}"))
    }

    /// Names a record. A principal that may see a rebuild may read all current and former sources.
    fn describe(&self, RecordPosition { partition, offset }: RecordPosition) -> String {
        let index = partition.index;
        let catalog = self.rebuild.db.views.catalog();
        match catalog.topic_name(partition.topic) {
            Some(topic) => format!("the record at {topic}/{index} offset {offset}"),
            None => format!("the record at offset {offset} of a deleted topic's partition {index}"),
        }
    }
}
