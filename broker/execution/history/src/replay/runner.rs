//! Makes the calls of one version in one lane, against a private copy of the state. It alone matches timers.
//!
//! The events supply the order and the time, so **no real time needs to pass** and results are deterministic. As in a
//! lane, the module pulls one attempt after the other in a batch call. Nothing is written.
//!
//! The version sets its own timers. One fires in place of the recorded timer with its key, name and time, or else once
//! the clocks have passed it: before an attempt of its key, or at the end of a commit. An attempt of another key proves
//! nothing, since a parked record holds its timers.

use std::any::Any;
use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{
    BatchBuilder, Clocks, LaneId, LogLevel, Offset, PartitionId, Record, Timer, Timestamp,
    TopicName, VerdictRef,
};
use logmill_runtime::lanes::blocker::Blocker;
use logmill_runtime::lanes::call::{Call, CallOutcome, Consumer, borrow};
use logmill_runtime::lanes::spec::LaneSpec;
use logmill_runtime::lanes::store::{Buffered, DueEntry, ReadError, StateBuffer};
use logmill_runtime::lanes::stream::StreamContext;
use logmill_runtime::modules::handler::Handler;
use logmill_runtime::modules::outputs::Writes;
use logmill_state::database::Database;
use logmill_state::delivery::{AttemptResult, RecordWrite};
use logmill_state::internal::{
    FailedAttempts, ParkedRecord, ReplayRecord, ReplayedVersion, ReplaysRecord, StateKey,
};
use logmill_state::store::{LaneState, scratch_state};
use logmill_wasm::{BatchDriver, Failure, Seed, StateBackend};
use logmill_wire::{Decision, ReplayMode};
use serde::{Deserialize, Serialize};

use super::claims::ReplayClaims;
use super::compare::{OriginalAttempt, Outcome, timer_hash};
use super::events::{Action, Attempt, Event, Step};
use super::history::is_dead_letter;
use super::job::Job;
use super::parked::{HeldKeys, key_hash};
use super::spill::{SpillMap, key_of};
use super::version::Version;
use super::{Result, consumer_of, plan, rejected};
use crate::limits::{REPLAY_CALL_MS, REPLAY_CHANGES_BYTES, REPLAY_STEPS_MAX};
use crate::{Error, StateError};

/// One module instance and its state.
pub(super) struct Runner {
    pub(super) consumer: Arc<Consumer>,
    /// None before the first call, and after a call has lost the instance.
    handler: Option<Box<dyn Handler>>,
    /// None during a batch call.
    calls: Option<Box<CallDriver>>,
}

/// The part of a runner that a batch call borrows.
pub(super) struct CallDriver {
    consumer: Arc<Consumer>,
    pub(super) store: Buffered<ReplayClaims>,
    /// The copy of the state, and the size of the changes that are not applied to it yet.
    state: Arc<LaneState>,
    unapplied_bytes: usize,
    /// Whether any change was kept.
    pub(super) has_changed: bool,
    /// Gets the keys of the changes that are applied.
    pub(super) changed_keys: Option<Arc<LaneState>>,
    /// `None` in a module test.
    job: Option<(Arc<Database>, Arc<ReplayRecord>)>,
    steps: Arc<Vec<Step>>,
    next: usize,
    /// The records and timers that the lane will attempt again.
    open: SpillMap<EarlierAttempts>,
    /// The keys that were held in the last search for a timer.
    held: HeldKeys,
    current: Option<CurrentCall>,
    /// The outcomes that have not been taken, and the size of their outputs.
    settled: VecDeque<StepOutcome>,
    settled_bytes: usize,
    /// Milliseconds of the current batch call.
    ticks: u32,
    error: Option<Error>,
}

/// The outcome of one or more attempts at a record or timer.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct ReplayedOutcome {
    /// That of the last attempt.
    pub(super) decision: Decision,
    /// The number of outputs, and their hash.
    pub(super) digest: (u32, Option<u32>),
    /// Empty if they are the recorded ones, and nothing writes them.
    pub(super) outputs: Vec<RecordWrite>,
    /// As [`Writes::were_sent`].
    pub(super) were_sent: bool,
    pub(super) dead_letter: Option<Box<RecordWrite>>,
    /// The failed attempts in order, each with its requested retry delay in milliseconds.
    pub(super) failures: Vec<(Failure, Option<u64>)>,
    /// The module's reason for dropping the record.
    pub(super) dropped: Option<String>,
}

/// A final outcome, by the index of its step.
pub(super) struct StepOutcome {
    step: usize,
    /// Set for a timer that has fired without a recorded attempt.
    pub(super) new_timer: Option<Box<Timer>>,
    pub(super) handled: ReplayedOutcome,
}

/// What a version has made of the earlier attempts at a record or timer.
#[derive(Default, Serialize, Deserialize)]
struct EarlierAttempts {
    handled: Option<ReplayedOutcome>,
    first_ts: Option<Timestamp>,
    /// The record of the version's own timer, whose value may differ from the recorded one.
    timer: Option<Record>,
    /// Whether the version has no such timer.
    is_absent: bool,
}

/// The call that is next, or in progress.
struct CurrentCall {
    call: Call,
    purpose: Purpose,
    earlier: EarlierAttempts,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The attempt of the next step.
    Step,
    /// A timer before that step.
    NewTimer,
    /// A call without a step, with its retries.
    Single,
    /// One attempt without a step, whose changes and claims are discarded.
    Trial,
}

impl ReplayedOutcome {
    pub(super) fn new(decision: Decision) -> Self {
        let (digest, outputs, were_sent, dead_letter, failures, dropped) = Default::default();
        Self { decision, digest, outputs, were_sent, dead_letter, failures, dropped }
    }

    fn is_final(&self) -> bool {
        !matches!(self.decision, Decision::Retried(_))
    }
}

impl Runner {
    /// Begins with empty state.
    pub(super) fn new(consumer: Consumer, claims: ReplayClaims, job: Option<&Job>) -> Self {
        let consumer = Arc::new(consumer);
        let state = job.map_or_else(LaneState::in_memory, |job| scratch_state(&job.db));
        let mut store = Buffered::new(StateBuffer::new(Arc::clone(&state)), claims);
        if let Some(job) = job {
            store.set_layout(&job.db, consumer.spec().source);
        }
        let calls = CallDriver {
            consumer: Arc::clone(&consumer),
            store,
            state,
            unapplied_bytes: 0,
            has_changed: false,
            changed_keys: None,
            job: job.map(|job| (Arc::clone(&job.db), Arc::clone(&job.record))),
            steps: Arc::default(),
            next: 0,
            open: job.map_or_else(SpillMap::default, |job| SpillMap::new(&job.db)),
            held: HeldKeys::default(),
            current: None,
            settled: VecDeque::new(),
            settled_bytes: 0,
            ticks: 0,
            error: None,
        };
        Self { consumer, handler: None, calls: Some(Box::new(calls)) }
    }

    pub(super) fn calls(&mut self) -> &mut CallDriver {
        self.calls.as_mut().expect("no batch call is running")
    }

    /// The earliest due time of each clock, once no timer is due.
    pub(super) fn next_times(&self) -> [Option<Timestamp>; 2] {
        self.calls.as_ref().map(|calls| calls.store.state.due.next_times()).unwrap_or_default()
    }

    /// Continues with a new instance, and with another private state if one is given.
    pub(super) fn restart(&mut self, state: Option<Arc<LaneState>>) {
        self.handler = None;
        if let Some(state) = state {
            self.calls().set_state(state);
        }
    }

    /// Lets the records of an input appear as those of another topic.
    pub(super) fn rename_input(&mut self, input: usize, topic: &TopicName) {
        if self.consumer.inputs[input].topic != *topic {
            Arc::make_mut(&mut self.consumer).inputs[input].topic.clone_from(topic);
            self.calls().consumer = Arc::clone(&self.consumer);
        }
    }

    /// The memory of the instance, in bytes.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.handler.as_ref().map_or(0, |handler| handler.memory_bytes())
    }

    /// Continues with these steps. All outcomes of the earlier ones must be taken.
    pub(super) fn feed(&mut self, steps: Arc<Vec<Step>>) {
        let calls = self.calls();
        (calls.steps, calls.next) = (steps, 0);
    }

    /// The next outcome, if it is of the step with this index. Those of new timers precede that of its attempt.
    pub(super) fn peek(&mut self, step: usize) -> Result<Option<&StepOutcome>> {
        while self.calls().settled.is_empty() && self.calls().next <= step {
            self.run()?;
        }
        Ok(self.calls().settled.front().filter(|settled| settled.step == step))
    }

    /// Takes that outcome if it is of this new timer, or with `None`, of the attempt.
    pub(super) fn take(
        &mut self,
        step: usize,
        new_timer: Option<&Timer>,
    ) -> Option<ReplayedOutcome> {
        let settled = &mut self.calls().settled;
        settled.front().filter(|next| {
            next.step == step && next.new_timer.as_deref().map(identity) == new_timer.map(identity)
        })?;
        settled.pop_front().map(|settled| settled.handled)
    }

    /// Whether all outcomes of its last batch call are taken.
    pub(super) fn is_drained(&mut self) -> bool {
        self.calls().settled.is_empty()
    }

    /// Makes a call without a step.
    pub(super) fn call(&mut self, call: Call, purpose: Purpose) -> Result<ReplayedOutcome> {
        self.calls().start(call, purpose, EarlierAttempts::default(), None);
        loop {
            self.run().inspect_err(|_| self.calls().current = None)?;
            if let Some(settled) = self.calls().settled.pop_front() {
                return Ok(settled.handled);
            }
        }
    }

    /// Makes one batch call, unless the steps end before they need one.
    fn run(&mut self) -> Result<()> {
        let calls = self.calls.as_mut().expect("no batch call is running");
        (calls.ticks, calls.settled_bytes) = (0, 0);
        if !calls.begin_next()? {
            return Ok(());
        }
        let instance = self.consumer.instance(&mut self.handler, calls.call()).map_err(stopped)?;
        let (driver, unsettled) =
            instance.handle_batch(self.calls.take().expect("it was just used"));
        let calls = self
            .calls
            .insert((driver as Box<dyn Any>).downcast().expect("the driver is returned as it was"));
        self.handler.take_if(|instance| instance.needs_replacement());
        if let Some(called) = unsettled {
            let result =
                Consumer::returned(&mut self.handler, &mut calls.store, called).map_err(stopped)?;
            calls.conclude(borrow(&result))?;
        }
        calls.error.take().map_or(Ok(()), Err)
    }
}

impl BatchDriver for CallDriver {
    fn attempt(&self) -> logmill_wasm::Attempt<'_> {
        self.consumer.attempt(self.call())
    }

    fn seed(&self) -> Seed {
        self.consumer.call_seed(self.call())
    }

    fn state(&mut self) -> Option<&mut dyn StateBackend> {
        Some(&mut self.store)
    }

    fn log(&mut self, level: LogLevel, text: &str) {
        self.consumer.log(self.call(), level, text);
    }

    fn tick(&mut self) {
        self.ticks += 1;
    }

    fn settle(&mut self, result: Result<VerdictRef<'_>, Failure>, must_end: bool) -> bool {
        let begun = self.conclude(result).and_then(|()| Ok(!must_end && self.begin_next()?));
        begun.unwrap_or_else(|error| {
            self.error = Some(error);
            false
        })
    }
}

impl CallDriver {
    fn call(&self) -> &Call {
        &self.current.as_ref().expect("an attempt has begun").call
    }

    fn start(
        &mut self,
        call: Call,
        purpose: Purpose,
        earlier: EarlierAttempts,
        recorded: Option<&OriginalAttempt>,
    ) {
        self.store.claims.expect(recorded);
        self.current = Some(CurrentCall { call, purpose, earlier });
    }

    /// Begins the next attempt that needs the module, and settles those before it that do not. Returns `false` after
    /// the last step, or if the outcomes are to be taken first.
    fn begin_next(&mut self) -> Result<bool> {
        let steps = Arc::clone(&self.steps);
        while self.settled.len() < REPLAY_STEPS_MAX
            && self.settled_bytes < REPLAY_CHANGES_BYTES
            && self.ticks < REPLAY_CALL_MS
        {
            let event = steps.get(self.next).map(|step| &step.event);
            let Some(CurrentCall { call, purpose, .. }) = &self.current else {
                let Some(event) = event else { break };
                self.step(event)?;
                continue;
            };
            let failure = match (event, purpose) {
                (
                    Some(Event::Attempt(Attempt { action: Action::Fail(failure), .. })),
                    Purpose::Step,
                ) => Some(Failure::clone(failure)),
                _ => None,
            };
            match self.consumer.prepare(&mut self.store, call, failure).map_err(stopped)? {
                Some(outcome) => self.finish(outcome)?,
                None => return Ok(true),
            }
        }
        Ok(false)
    }

    /// Starts the next call for an event, or moves past it.
    fn step(&mut self, event: &Event) -> Result<()> {
        match event {
            Event::Reset => self.set_state(
                self.job.as_ref().map_or_else(LaneState::in_memory, |(db, _)| scratch_state(db)),
            ),
            Event::Rows(rows) => {
                rows.iter().try_for_each(|(key, value)| self.change(key, value.as_deref()))?
            }
            Event::Advance { clocks, now, held, .. } => {
                if let Some(timer) = self.next_timer(*clocks, held)? {
                    self.fire(timer, *clocks, *now);
                }
            }
            Event::Attempt(attempt) => self.step_attempt(attempt)?,
        }
        self.next += usize::from(self.current.is_none());
        Ok(())
    }

    fn fire(&mut self, timer: Timer, clocks: Clocks, now: Timestamp) {
        // It tells the timer's claims and requests from those of all others.
        let offset = Offset(ReplaysRecord::NEW_TIMERS.0 | timer_hash(&timer));
        self.start(
            self.consumer.fire(timer, offset, clocks, now),
            Purpose::NewTimer,
            EarlierAttempts::default(),
            None,
        );
    }

    fn step_attempt(&mut self, attempt: &Attempt) -> Result<()> {
        let is_first = attempt.is_first();
        let firing = attempt.timer.as_deref().filter(|_| is_first);
        let mut timer = None;
        if let Some((key, clocks)) = attempt
            .key()
            .zip(attempt.clocks)
            .filter(|_| !attempt.is_held && (attempt.timer.is_none() || attempt.number <= 1))
        {
            match self
                .expire_until_timer(|state| state.next_due_of_key(key, clocks, firing, key_hash))?
            {
                Some(due) if firing.map(identity) == Some(identity(&due)) => timer = Some(due),
                // A redriven timer may precede those that are due.
                Some(due) if attempt.timer.is_none() || is_first => {
                    self.fire(due, clocks, attempt.now);
                    return Ok(());
                }
                _ => {}
            }
        }
        let mut open = match is_first {
            true => EarlierAttempts {
                is_absent: firing.is_some() && timer.is_none(),
                ..EarlierAttempts::default()
            },
            false => self.open.remove(&key_of(attempt.position))?.unwrap_or_default(),
        };
        if attempt.number <= 1 {
            open.first_ts = Some(attempt.now);
            open.handled.take_if(|handled| is_dead_letter(handled.decision));
        }
        if let Some(recorded) = attempt.timer.as_ref().filter(|_| {
            open.is_absent
                && attempt.recorded.as_ref().is_some_and(|recorded| recorded.effective.had_requests)
        }) {
            self.store
                .state
                .rearm(&recorded.key, &recorded.entry.name, recorded.at)
                .map_err(stopped)?;
        }
        if attempt.continues && is_first {
            open.timer = timer.as_ref().map(|timer| timer.encode().to_record());
        }
        let is_over =
            open.is_absent || open.handled.as_ref().is_some_and(ReplayedOutcome::is_final);
        let own = timer
            .or_else(|| Timer::try_from(open.timer.as_ref()?).ok())
            .filter(|_| !attempt.is_edited);
        let call = match own.zip(attempt.clocks) {
            _ if is_over || matches!(attempt.action, Action::Defer | Action::Skip(_)) => None,
            Some((timer, clocks)) => {
                Some(self.consumer.fire(timer, attempt.position.offset, clocks, attempt.now))
            }
            None => attempt.call(&self.consumer),
        };
        let Some(mut call) = call else {
            firing.map_or(Ok(()), |timer| self.remove_timer(timer))?;
            return self.close(attempt, open);
        };
        if attempt.number > 1 {
            let now = attempt.now;
            let first_failed_ts = open.first_ts.unwrap_or(now);
            call.retry(
                now,
                FailedAttempts {
                    attempts: attempt.number - 1,
                    first_failed_ts,
                    last_failed_ts: now,
                    retry_at: now,
                },
            );
        }
        if let Some(stream) = &mut call.stream {
            stream.is_firing = firing.is_some();
        }
        self.start(call, Purpose::Step, open, attempt.recorded.as_ref());
        Ok(())
    }

    /// Yields the outcome after the last recorded attempt, and keeps it until then.
    fn close(&mut self, attempt: &Attempt, open: EarlierAttempts) -> Result<()> {
        if attempt.continues {
            return self.open.insert(&key_of(attempt.position), &open);
        }
        if let Some(handled) = open.handled.filter(ReplayedOutcome::is_final) {
            self.push(None, handled);
        }
        Ok(())
    }

    fn push(&mut self, new_timer: Option<Box<Timer>>, handled: ReplayedOutcome) {
        let writes = handled.outputs.iter().chain(handled.dead_letter.as_deref());
        self.settled_bytes +=
            writes.map(|write| BatchBuilder::encoded_bytes(&write.record)).sum::<usize>();
        self.settled.push_back(StepOutcome { step: self.next, new_timer, handled });
    }

    fn conclude(&mut self, result: Result<VerdictRef<'_>, Failure>) -> Result<()> {
        let consumer = Arc::clone(&self.consumer);
        let CurrentCall { call, purpose, .. } =
            self.current.as_ref().expect("an attempt has begun");
        match consumer.conclude(&mut self.store, call, result) {
            // The module itself has succeeded.
            Err(Blocker::StateFull { .. }) if *purpose == Purpose::Trial => {
                self.finish(CallOutcome::Dropped(String::new()))
            }
            outcome => self.finish(outcome.map_err(stopped)?),
        }
    }

    /// Ends an attempt, and keeps the changes that its outcome allows. Retries that are not recorded follow at once.
    fn finish(&mut self, outcome: CallOutcome<Writes<'_>>) -> Result<()> {
        let steps = Arc::clone(&self.steps);
        let purpose = self.current.as_ref().expect("an attempt has begun").purpose;
        let attempt = match steps.get(self.next) {
            Some(Step { event: Event::Attempt(attempt), .. }) if purpose == Purpose::Step => {
                Some(attempt)
            }
            _ => None,
        };
        let recorded = attempt.and_then(|attempt| attempt.recorded.as_ref());
        let last = recorded.filter(|_| attempt.is_some_and(|attempt| !attempt.continues));
        let keeps = purpose != Purpose::Trial
            && matches!(outcome, CallOutcome::Done(_) | CallOutcome::Dropped(_));
        // A repair also closes the dead letters of duplicates that still fail.
        let is_repair =
            self.job.as_ref().is_some_and(|(_, record)| record.mode == ReplayMode::Repair);
        if self.store.claims.is_contested(
            keeps,
            last.is_some_and(|last| is_repair || last.effective.corrected.is_some()),
        )? {
            return Ok(());
        }
        let handled = self.classify(outcome, last);
        if purpose != Purpose::Trial {
            let bytes = self.store.settle_state(handled.decision);
            self.add_changes(bytes)?;
        }
        let is_retried =
            recorded.is_some_and(|recorded| matches!(recorded.decision, Decision::Retried(_)));
        let is_over = handled.is_final() || is_retried || purpose == Purpose::Trial;
        match (self.current.take_if(|_| is_over), attempt) {
            (Some(CurrentCall { earlier, .. }), Some(attempt)) => {
                self.close(attempt, EarlierAttempts { handled: Some(handled), ..earlier })?;
                self.next += 1;
            }
            (Some(CurrentCall { call, .. }), None) => {
                self.push(call.timer().cloned().map(Box::new), handled)
            }
            (None, _) => {
                self.current.as_mut().expect("it is retried").earlier.handled = Some(handled)
            }
        }
        Ok(())
    }

    /// Describes the attempts so far. Unless they have a final outcome, the call becomes the next one.
    fn classify(
        &mut self,
        outcome: CallOutcome<Writes<'_>>,
        recorded: Option<&OriginalAttempt>,
    ) -> ReplayedOutcome {
        let CurrentCall { call, earlier, .. } =
            self.current.as_mut().expect("an attempt has begun");
        let input = &self.consumer.inputs[call.at.input];
        let reset_ts = || {
            let (db, record) = self.job.as_ref()?;
            db.views
                .cursor(LaneId { deployment: record.deployment, source: input.source })?
                .record
                .reset_ts
        };
        let mut handled = ReplayedOutcome::new(Decision::Done);
        handled.failures =
            earlier.handled.take().map(|handled| handled.failures).unwrap_or_default();
        match outcome {
            CallOutcome::Done(writes) => {
                handled.digest = (u32::try_from(writes.count()).unwrap_or(u32::MAX), writes.hash());
                handled.were_sent = writes.were_sent;
                let needs_all = self.job.as_ref().is_none_or(|(_, record)| {
                    record.mode == ReplayMode::Shadow || record.baseline.is_some()
                });
                if needs_all
                    || recorded.is_none_or(|recorded| {
                        recorded.effective.outcome != Outcome::from(&handled)
                    })
                {
                    handled.outputs = writes.into_owned();
                }
                if !needs_all && handled.outputs.last().is_some_and(RecordWrite::is_request) {
                    self.consumer.origin(call, reset_ts()).attach(&mut handled.outputs);
                }
            }
            CallOutcome::Dropped(why) => {
                (handled.decision, handled.dropped) = (Decision::Dropped, Some(why))
            }
            CallOutcome::Duplicate => handled.decision = Decision::Duplicate,
            CallOutcome::TooManyHops => handled.decision = Decision::TooManyHops,
            CallOutcome::Expired => handled.decision = Decision::Expired,
            CallOutcome::Failed(failure, after_ms) => {
                let reason = failure.reason;
                let before = ParkedRecord { failed: call.failed.clone(), ..ParkedRecord::new(0) };
                let result = AttemptResult::Failed { reason, at: call.now, after_ms };
                let (failed, is_last) = input
                    .policy
                    .fail(call.at.offset, Some(&before), result)
                    .expect("the attempt failed");
                if is_last {
                    handled.decision = Decision::DeadLettered(reason);
                    handled.dead_letter = Some(Box::new(self.consumer.dead_letter(
                        call,
                        &failure,
                        &failed,
                        reset_ts(),
                    )));
                } else {
                    handled.decision = Decision::Retried(reason);
                    call.retry(failed.retry_at, failed);
                }
                handled.failures.push((failure, after_ms.filter(|_| !is_last)));
            }
        }
        handled
    }

    /// The first timer that is due by these clocks and whose key is not `held`. It stays in the state until it fires.
    pub(super) fn next_timer(&mut self, clocks: Clocks, held: &HeldKeys) -> Result<Option<Timer>> {
        let freed = self.held.difference(held).copied().collect();
        self.store.state.due.release(Some(freed), |key| held.get(&key).is_some());
        self.held.clone_from(held);
        self.expire_until_timer(|state| {
            state.next_due(clocks, |key| Some(key_hash(key)).filter(|key| held.get(key).is_some()))
        })
    }

    fn expire_until_timer(
        &mut self,
        next: impl Fn(&mut StateBuffer) -> Result<Option<DueEntry>, ReadError>,
    ) -> Result<Option<Timer>> {
        loop {
            match next(&mut self.store.state).map_err(stopped)? {
                Some(DueEntry::Expired(key)) => self.change(&key, None)?,
                Some(DueEntry::Timer(timer)) => return Ok(Some(timer)),
                None => return Ok(None),
            }
        }
    }

    /// Removes the version's counterpart of a recorded timer, without a call.
    pub(super) fn remove_timer(&mut self, recorded: &Timer) -> Result<()> {
        let Timer { key, entry, at, .. } = recorded;
        match self.store.state.timer(key, &entry.name).map_err(stopped)? {
            Some(own) if own.at == *at => self.change(&StateKey::entry(key, &entry.name), None),
            _ => Ok(()),
        }
    }

    /// Sets or deletes a key of the state between calls.
    pub(super) fn change(&mut self, key: &[u8], value: Option<&[u8]>) -> Result<()> {
        let bytes = self.store.state.change_now(key, value).map_err(stopped)?;
        self.add_changes(bytes)
    }

    fn add_changes(&mut self, bytes: usize) -> Result<()> {
        self.has_changed |= bytes > 0;
        self.unapplied_bytes += bytes;
        if self.unapplied_bytes >= REPLAY_CHANGES_BYTES { self.applied().map(drop) } else { Ok(()) }
    }

    /// Applies the pending changes to the copy of the state, and returns it. May write to the disk.
    pub(super) fn applied(&mut self) -> Result<Arc<LaneState>> {
        let changes = self.store.state.apply().map_err(stopped)?;
        if let Some(keys) = &self.changed_keys {
            add_keys(keys, changes.logged().map(|change| change.key))?;
        }
        self.unapplied_bytes = 0;
        Ok(Arc::clone(&self.state))
    }

    /// Continues with another private state. The claims stay.
    pub(super) fn set_state(&mut self, state: Arc<LaneState>) {
        self.store.state = StateBuffer::new(Arc::clone(&state));
        (self.state, self.unapplied_bytes) = (state, 0);
    }
}

/// Adds keys to a private state that serves as a set, which may thus exceed the memory.
pub(super) fn add_keys<'a>(set: &LaneState, keys: impl Iterator<Item = &'a [u8]>) -> Result<()> {
    Ok(set.restore(keys.map(|key| (Bytes::copy_from_slice(key), Some(Bytes::new()))))?)
}

/// Identifies a timer. A lane fires due timers in this order.
pub(super) fn identity(timer: &Timer) -> (Timestamp, &[u8], &str) {
    (timer.at, &timer.key[..], timer.entry.name.as_str())
}

/// The error of a replay that cannot make its next call.
pub(super) fn stopped(blocker: impl Into<Blocker>) -> Error {
    match blocker.into() {
        Blocker::Canceled => Error::State(StateError::ShuttingDown),
        blocker => Error::ReplayRejected(blocker.to_string()),
    }
}

impl Version {
    /// Its runner in the lane with this first input.
    pub(super) fn runner(&self, job: &Job, home: PartitionId) -> Result<Runner> {
        let ReplayedVersion { number, version, .. } = &self.replayed;
        let catalog = job.db.views.catalog();
        let inputs = plan::inputs_of(&catalog, &version.settings, home)
            .ok_or_else(|| rejected("its source topic was deleted"))?;
        let inputs = inputs.into_iter().map(|(topic, partition)| {
            let topic_id = catalog.topic(topic).map(|record| record.identity());
            LaneSpec::new(
                &job.record.name,
                *number,
                version,
                topic,
                topic_id,
                partition,
                &self.guest.log,
            )
            .expect("a consumer has lanes")
        });
        let stream = version.settings.stream().map(|spec| StreamContext::new(spec, &catalog));
        let consumer =
            Consumer::new(inputs.collect(), stream, version, consumer_of(version)?.1, &self.guest);
        let claims =
            ReplayClaims::new(Arc::clone(&self.owners), move |topic| catalog.display_topic(topic));
        Ok(Runner::new(consumer, claims, Some(job)))
    }
}

impl From<&ReplayedOutcome> for Outcome {
    fn from(handled: &ReplayedOutcome) -> Self {
        let (outputs, hash) = handled.digest;
        Self { decision: Some(handled.decision), outputs, hash }
    }
}
