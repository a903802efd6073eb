//! Makes the calls of one lane against a private copy of its state.
//!
//! The caller decides their order and supplies the time, so **no real time needs to pass** and results
//! are deterministic. Nothing is written; outputs are returned to the caller.

use logmill_model::{Clocks, Order, PartitionId, TimeDomain, Timer, Timestamp};
use logmill_runtime::lanes::call::{Call, CallOutcome, Consumer};
use logmill_runtime::lanes::run::Blocker;
use logmill_runtime::lanes::store::DueEntry;
use logmill_runtime::lanes::stream::key_hash_of;
use logmill_runtime::modules::handler::Handler;
use logmill_state::delivery::{AttemptResult, RecordWrite};
use logmill_state::internal::{ParkedRecord, StateKey};
use logmill_wasm::Failure;
use logmill_wire::Decision;

use super::history::Change;
use super::store::ReplayStore;
use crate::{Error, StateError};

/// One module instance and its accumulated state.
pub(crate) struct Runner {
    pub(crate) consumer: Consumer,
    pub(crate) store: ReplayStore,
    /// None before the first call, and after a call has lost the instance.
    handler: Option<Box<dyn Handler>>,
}

/// The outcome of one or more attempts at a record or timer.
#[derive(Debug)]
pub(crate) struct Handled {
    /// That of the last attempt.
    pub(crate) decision: Decision,
    pub(crate) outputs: Vec<RecordWrite>,
    /// The time of the call that returned the outputs.
    pub(crate) call_ts: Timestamp,
    pub(crate) dead_letter: Option<RecordWrite>,
    /// The failed attempts in order, each with its requested retry delay in milliseconds.
    pub(crate) failures: Vec<(Failure, Option<u64>)>,
    /// The module's reason for dropping the record.
    pub(crate) dropped: Option<String>,
}

/// The record keys among which a due timer is looked for.
#[derive(Clone, Copy)]
pub(crate) enum Keys<'a> {
    All,
    /// All but those whose [`key_hash`] awaits a retry.
    Except(&'a dyn Fn(u64) -> bool),
    Only(&'a [u8]),
}

impl Handled {
    pub(super) fn new(decision: Decision) -> Self {
        let (outputs, call_ts, dead_letter, failures, dropped) = Default::default();
        Self { decision, outputs, call_ts, dead_letter, failures, dropped }
    }

    /// Whether no attempt follows.
    pub(crate) fn is_final(&self) -> bool {
        !matches!(self.decision, Decision::Retried(_))
    }

    /// This outcome, with the failures of earlier attempts before its own.
    pub(super) fn after(self, mut failures: Vec<(Failure, Option<u64>)>) -> Self {
        failures.extend(self.failures);
        Self { failures, ..self }
    }
}

impl Runner {
    pub(crate) fn new(consumer: Consumer, store: ReplayStore) -> Self {
        Self { consumer, store, handler: None }
    }

    /// Drops the instance but keeps the state.
    pub(crate) fn restart(&mut self) {
        self.handler = None;
    }

    /// The memory of the instance, in bytes.
    pub(crate) fn memory_bytes(&self) -> u64 {
        self.handler.as_ref().map_or(0, |handler| handler.memory_bytes())
    }

    /// The index of a partition among the inputs; `None` if this version does not read it.
    pub(crate) fn input_of(&self, partition: PartitionId) -> Option<usize> {
        self.consumer.inputs.iter().position(|input| input.source == partition)
    }

    /// Makes one attempt and keeps the changes that its outcome allows. With a `failure`, the attempt fails
    /// without a call. Unless the outcome [is final](Handled::is_final), `call` becomes the next attempt, at
    /// the time when that is due.
    ///
    /// # Errors
    /// The attempt was not made.
    pub(crate) fn attempt(
        &mut self,
        call: &mut Call,
        failure: Option<Failure>,
    ) -> Result<Handled, Blocker> {
        let handled = self.rehearse(call, failure)?;
        self.store.settle(handled.decision)?;
        Ok(handled)
    }

    /// As [`attempt`](Self::attempt), but the next call sees neither its changes nor its claims.
    pub(super) fn rehearse(
        &mut self,
        call: &mut Call,
        failure: Option<Failure>,
    ) -> Result<Handled, Blocker> {
        Ok(match self.consumer.call(&mut self.handler, &self.store, call, failure)? {
            CallOutcome::Done(outputs) => {
                Handled { outputs, call_ts: call.now, ..Handled::new(Decision::Done) }
            }
            CallOutcome::Dropped(why) => {
                Handled { dropped: Some(why), ..Handled::new(Decision::Dropped) }
            }
            CallOutcome::Duplicate => Handled::new(Decision::Duplicate),
            CallOutcome::TooManyHops => Handled::new(Decision::TooManyHops),
            CallOutcome::Expired => Handled::new(Decision::Expired),
            CallOutcome::Failed(failure, after_ms) => self.fail(call, failure, after_ms),
        })
    }

    fn fail(&self, call: &mut Call, failure: Failure, after_ms: Option<u64>) -> Handled {
        let reason = failure.reason;
        let result = AttemptResult::Failed { reason, at: call.now, after_ms };
        let failed = call.failed.clone();
        let before = ParkedRecord { failed, ..ParkedRecord::new(0, 0) };
        let policy = &self.consumer.inputs[call.at.input].policy;
        let (failed, is_last) =
            policy.fail(call.at.offset, Some(&before), result).expect("the attempt failed");
        if is_last {
            let dead_letter = Some(self.consumer.dead_letter(call, &failure, &failed, None));
            let failures = vec![(failure, None)];
            return Handled {
                dead_letter,
                failures,
                ..Handled::new(Decision::DeadLettered(reason))
            };
        }
        call.retry(failed.retry_at, failed);
        Handled { failures: vec![(failure, after_ms)], ..Handled::new(Decision::Retried(reason)) }
    }

    /// Makes attempts until one is final. `retry_time` maps the time when a retry is due to the time at which
    /// it runs, or to `None` to cancel it; with `&Some`, time is virtual.
    ///
    /// # Errors
    /// The call has no final outcome. It may be passed again.
    pub(crate) fn finish(
        &mut self,
        call: &mut Call,
        retry_time: &dyn Fn(Timestamp) -> Option<Timestamp>,
    ) -> Result<Handled, Blocker> {
        let mut handled = self.attempt(call, None)?;
        while !handled.is_final() {
            call.now = retry_time(call.now).ok_or(Blocker::Canceled)?;
            handled = self.attempt(call, None)?.after(handled.failures);
        }
        Ok(handled)
    }

    /// The first timer that is due by these clocks, after removing the entries that expire before it. It
    /// stays in the state until its call, from [`Consumer::fire`], is attempted.
    pub(crate) fn next_timer(&mut self, clocks: Clocks) -> Result<Option<Timer>, Error> {
        self.next_timer_of(Keys::All, clocks)
    }

    /// As [`next_timer`](Self::next_timer), for the entries of some keys.
    pub(crate) fn next_timer_of(
        &mut self,
        keys: Keys<'_>,
        clocks: Clocks,
    ) -> Result<Option<Timer>, Error> {
        let is_held = |key_hash: u64| matches!(keys, Keys::Except(is_held) if is_held(key_hash));
        let held = |key: &[u8]| Some(key_hash(key)).filter(|key_hash| is_held(*key_hash));
        if !matches!(keys, Keys::Only(_)) {
            self.store.lock().state.due.release(is_held);
        }
        loop {
            let entry = match keys {
                Keys::Only(key) => {
                    self.store.lock().state.next_due_of(key_hash(key), clocks, key_hash)
                }
                Keys::All | Keys::Except(_) => self.store.lock().state.next_due(clocks, held),
            };
            match entry.map_err(stopped)? {
                Some(DueEntry::Expired(key)) => self.store.change(key, None).map_err(stopped)?,
                Some(DueEntry::Timer(timer)) => return Ok(Some(timer)),
                None => return Ok(None),
            }
        }
    }

    /// Removes the entries that expire at the due time of a timer and precede it. Clocks cannot express this
    /// position, since they pass all entries of a millisecond at once.
    pub(crate) fn expire_before(&mut self, timer: &Timer) -> Result<(), Error> {
        let due = timer.due();
        let passed = Timestamp(due.at.0.saturating_add(1));
        let clocks = match due.domain {
            TimeDomain::Processing => Clocks { processing: passed, ..Clocks::default() },
            TimeDomain::Event => Clocks { watermark: passed, ..Clocks::default() },
        };
        let end = StateKey::entry(&timer.key, &timer.entry.name);
        loop {
            let entry = self.store.lock().state.next_due(clocks, |_| None).map_err(stopped)?;
            match entry {
                Some(DueEntry::Expired(key)) if key[..] < end[..] => {
                    self.store.change(key, None).map_err(stopped)?;
                }
                _ => return Ok(()),
            }
        }
    }

    /// The timer with the key and name of a recorded one, whatever its due time.
    pub(crate) fn counterpart(&self, recorded: &Timer) -> Result<Option<Timer>, Error> {
        self.store.lock().state.timer(&recorded.key, &recorded.entry.name).map_err(stopped)
    }

    /// Removes a timer without calling the module.
    pub(crate) fn remove_timer(&mut self, timer: &Timer) -> Result<(), Error> {
        let key = StateKey::entry(&timer.key, &timer.entry.name);
        self.store.change(key.into(), None).map_err(stopped)
    }

    pub(crate) fn has_tables(&self) -> bool {
        self.consumer.stream.as_ref().is_some_and(|stream| !stream.tables.is_empty())
    }

    /// Sets or deletes rows of tables, as [`History::rows`](super::history::History::rows) returns them.
    pub(crate) fn copy_rows(&mut self, rows: &[Change]) -> Result<(), Error> {
        let mut rows = rows.iter().cloned();
        rows.try_for_each(|(key, value)| self.store.change(key, value)).map_err(stopped)
    }
}

/// The error of a replay or rebuild that cannot make its next call.
pub(crate) fn stopped(blocker: impl Into<Blocker>) -> Error {
    match blocker.into() {
        Blocker::Canceled => Error::State(StateError::ShuttingDown),
        blocker => Error::ReplayRejected(blocker.to_string()),
    }
}

/// Identifies a record key among those whose entries are held.
pub(crate) fn key_hash(key: &[u8]) -> u64 {
    key_hash_of(Order::Key, key)
}
