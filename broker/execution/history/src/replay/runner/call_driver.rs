//! Turns steps into calls of a module, and the results of those calls into outcomes.
//!
//! **Retries.** A record takes effect in the first repeated attempt in which the replayed version succeeds, and its later
//! recorded attempts are not repeated. If the version fails where the lane did not retry, it is retried at once. If a
//! recorded failure [stands](crate::replay::downstream), the version's success is discarded.
//!
//! **Timers.** The version sets its own timers, which need not be the recorded ones. One that has the key, name and time
//! of a recorded timer fires in its place. Any other is *new*, and fires once the recorded clocks have passed it: before
//! the next attempt of its key, or at the end of a commit. An attempt of another key proves nothing, since a parked record
//! holds the timers of its key.
//!
//! **Inserted attempts.** One that fails, or that would have to act in the past, is discarded. A late or moved record then keeps
//! its recorded attempts, and otherwise those are not repeated.
//!
//! **HTTP calls.** A call gets its [recorded result](crate::replay::calls), or a [fetched](crate::replay::refetch) one. One that
//! has neither fails its attempt for good.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{
    BatchBuilder, CallResponse, Clocks, FailureReason, HttpCall, LaneId, LogLevel, Offset, Record,
    RecordView as _, Timer, Timestamp, VerdictRef,
};
use logmill_runtime::calls::history::OpenHistory;
use logmill_runtime::lanes::blocker::Blocker;
use logmill_runtime::lanes::call::{Call, CallOutcome, Consumer};
use logmill_runtime::modules::outputs::Writes;
use logmill_state::database::Database;
use logmill_state::delivery::AttemptResult;
use logmill_state::internal::{
    CallHistory, CallPart, CallState, FailedAttempts, ParkedRecord, RecordPosition, RecordWrite,
    ReplayRecord, ReplaysRecord, StoredCall,
};
use logmill_state::store::{LaneState, scratch_state};
use logmill_wasm::{BatchDriver, Failure, Seed, StateBackend};
use logmill_wire::{Decision, ReplayMode};
use serde::{Deserialize, Serialize};

use super::state::PrivateState;
use crate::Error;
use crate::limits::{REPLAY_CALL_MS, REPLAY_CHANGES_BYTES, REPLAY_STEPS_MAX};
use crate::replay::Result;
use crate::replay::claims::{ClaimLookup, ReplayClaims};
use crate::replay::compare::{
    InsertionResult, Outcome, RecordedDetails, ReplayedOutcome, timer_hash, timer_identity,
};
use crate::replay::downstream::{WithholdReason, withhold_reason_for};
use crate::replay::events::{Action, Attempt, Event, Insertion, Step};
use crate::replay::history::is_dead_letter;
use crate::replay::job::Job;
use crate::replay::module_test::TestResponses;
use crate::replay::place::{EffectPlace, LanePlace};
use crate::replay::refetch::{Responses, UnansweredCall, call_key};
use crate::spill::{SpillMap, key_of};

/// The part of a runner that a batch call borrows.
pub(super) struct CallDriver {
    pub(super) consumer: Arc<Consumer>,
    pub(super) state: PrivateState,
    /// `None` in a module test.
    replay: Option<ReplayContext>,
    /// Answer the HTTP calls in a module test.
    pub(super) test_responses: TestResponses,
    /// The call that the current run waits for. It is sent between two batch calls, so that the wait counts for no deadline.
    unanswered: Option<Box<UnansweredCall>>,
    steps: Arc<Vec<Step>>,
    /// The indexes of the steps that are attempts at a timer which the version does not have, in ascending order.
    pub(super) absent_timers: Vec<usize>,
    /// Likewise, the steps that are first attempts at a timer to which the version has given another value.
    pub(super) changed_timers: Vec<usize>,
    /// The place of the last new timer or inserted attempt that has had outputs.
    last_unrecorded: Option<LanePlace>,
    /// The index of the first step that is not complete.
    next_step: usize,
    /// The call that is next, or in progress.
    current: Option<CurrentCall>,
    /// By position, the records and timers that have further recorded attempts.
    pub(super) unfinished: SpillMap<EarlierAttempts>,
    /// The number of attempts that have ended.
    attempts: u64,
    /// The final outcomes that the runner has not taken yet.
    pub(super) outcomes: VecDeque<StepOutcome>,
    /// The size of the outputs of the current batch call, in bytes.
    batch_bytes: usize,
    /// The duration of the current batch call, in milliseconds.
    batch_ms: u32,
    /// The error that has ended the batch call. [`BatchDriver::settle`] cannot return one.
    error: Option<Error>,
}

/// The parts of a [`Job`] that a driver needs. A batch call takes its driver by value, so that cannot borrow the job.
struct ReplayContext {
    db: Arc<Database>,
    record: Arc<ReplayRecord>,
    responses: Arc<Responses>,
}

/// A final outcome that arose in a step.
pub(super) struct StepOutcome {
    /// The index of the step.
    pub(super) step: usize,
    /// Set if it is the outcome of a new timer, and not of the step's own attempt.
    pub(super) new_timer: Option<Box<Timer>>,
    pub(super) outcome: ReplayedOutcome,
}

/// What the replayed version has made of the attempts at a record or timer so far.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::replay) struct EarlierAttempts {
    /// The position of the record or timer, once it has had an attempt.
    position: Option<RecordPosition>,
    /// `None` if the module has not been called.
    outcome: Option<ReplayedOutcome>,
    /// The time of the first attempt, or of the first attempt of the latest redrive.
    first_attempt_ts: Option<Timestamp>,
    /// The record of the version's own timer, whose value may differ from the recorded one.
    own_timer: Option<Record>,
    /// Whether the attempts are at a recorded timer that the version does not have.
    is_timer_absent: bool,
    /// Set if the record has had an inserted attempt.
    insertion: Option<Box<InsertionResult>>,
    /// Whether that is its only attempt so far.
    awaits_first_recorded: bool,
    /// See [`ReplayedOutcome::sent_calls`].
    #[serde(skip)]
    sent_calls: Vec<(u32, HttpCall)>,
}

impl EarlierAttempts {
    /// Keeps the outcome of an inserted attempt, unless that has had no effect and the record has recorded attempts too.
    fn end_insertion(&mut self, insertion: &Insertion, outcome: ReplayedOutcome) {
        let result = match outcome.cause_of_failure() {
            Some(cause) => InsertionResult::Discarded {
                cause,
                unanswered_host: outcome.unanswered_host.clone(),
            },
            None => InsertionResult::Kept { is_newly_admitted: insertion.is_newly_admitted },
        };
        if insertion.added.is_some() || matches!(result, InsertionResult::Kept { .. }) {
            self.outcome = Some(outcome);
        }
        self.insertion = Some(Box::new(result));
        self.awaits_first_recorded = true;
    }
}

struct CurrentCall {
    call: Call,
    purpose: Purpose,
    earlier: EarlierAttempts,
}

/// Why a module is called.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::replay) enum Purpose {
    /// For the attempt of the next step.
    Step,
    /// For a new timer that fires before that step is complete.
    NewTimer,
    /// For a record or timer of a module test. It is retried until it has a final outcome.
    Single,
    /// For one attempt whose changes and claims are discarded.
    Trial,
}

/// The version's timer that is due when an attempt begins.
enum DueTimer {
    /// It has the key, name and time of the recorded timer that the attempt fires.
    Matching(Timer),
    /// The lane has not fired it. It fires before the attempt, with these clocks.
    New(Timer, Clocks),
    None,
}

impl BatchDriver for CallDriver {
    fn attempt(&self) -> logmill_wasm::Attempt<'_> {
        self.consumer.attempt(self.call())
    }

    fn seed(&self) -> Seed {
        self.consumer.call_seed(self.call())
    }

    fn state(&mut self) -> Option<&mut dyn StateBackend> {
        if self.state.untouched.is_empty() {
            Some(&mut self.state.store)
        } else {
            Some(&mut self.state)
        }
    }

    fn log(&mut self, level: LogLevel, text: &str) {
        self.consumer.log(self.call(), level, text);
    }

    fn tick(&mut self) {
        self.batch_ms += 1;
    }

    fn settle(&mut self, result: Result<VerdictRef<'_>, Failure>, must_end: bool) -> bool {
        let has_next = match self.conclude(result) {
            Ok(()) if must_end => Ok(false),
            Ok(()) => self.begin_next_call(),
            Err(error) => Err(error),
        };
        has_next.unwrap_or_else(|error| {
            self.error = Some(error);
            false
        })
    }
}

impl CallDriver {
    pub(super) fn new(
        consumer: Arc<Consumer>,
        claims: ReplayClaims,
        job: Option<(&Job, &Arc<Responses>)>,
    ) -> Self {
        let replay = job.map(|(job, responses)| ReplayContext {
            db: Arc::clone(&job.db),
            record: Arc::clone(&job.record),
            responses: Arc::clone(responses),
        });
        let mut state = PrivateState::new(empty_state(replay.as_ref()), claims);
        let mut unfinished = SpillMap::default();
        if let Some((job, _)) = job {
            state.store.set_layout(&job.db, consumer.spec().source);
            unfinished = SpillMap::new(&job.db);
        }
        Self {
            consumer,
            state,
            replay,
            test_responses: TestResponses::default(),
            unanswered: None,
            changed_timers: Vec::new(),
            last_unrecorded: None,
            steps: Arc::default(),
            absent_timers: Vec::new(),
            next_step: 0,
            current: None,
            unfinished,
            attempts: 0,
            outcomes: VecDeque::new(),
            batch_bytes: 0,
            batch_ms: 0,
            error: None,
        }
    }

    /// Replaces the steps, which must all be complete.
    pub(super) fn feed(&mut self, steps: Arc<Vec<Step>>) {
        self.steps = steps;
        self.next_step = 0;
        self.absent_timers.clear();
        self.changed_timers.clear();
    }

    /// Adds a record or timer whose earlier attempts precede the replay's start.
    pub(super) fn restore_unfinished(&mut self, mut attempts: EarlierAttempts) -> Result<()> {
        if let Some(outcome) = &mut attempts.outcome {
            outcome.sequence = None;
        }
        match attempts.position {
            Some(position) => self.unfinished.insert(&key_of(position), &attempts),
            None => Ok(()),
        }
    }

    /// Whether the step with this index will have no further outcome.
    pub(super) fn has_passed(&self, step: usize) -> bool {
        self.next_step > step
    }

    /// The call that is next, or in progress.
    pub(super) fn call(&self) -> &Call {
        &self.current().call
    }

    fn current(&self) -> &CurrentCall {
        self.current.as_ref().expect("an attempt has begun")
    }

    /// Makes this call the next one. The lane has no recorded attempt for it.
    pub(super) fn start_without_step(&mut self, call: Call, purpose: Purpose) {
        self.state.store.claims.begin_attempt(None);
        self.state.store.calls.accepts_changed = false;
        self.current = Some(CurrentCall { call, purpose, earlier: EarlierAttempts::default() });
    }

    /// Forgets the current call after an error.
    pub(super) fn abandon_call(&mut self) {
        self.current = None;
    }

    /// Returns the error that has ended the last batch call, if any has.
    pub(super) fn take_error(&mut self) -> Result<()> {
        match self.error.take() {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Prepares a batch call. Returns false if none is needed now.
    pub(super) fn begin_batch(&mut self) -> Result<bool> {
        self.batch_bytes = 0;
        self.batch_ms = 0;
        if let Some((unanswered, replay)) = self.unanswered.take().zip(self.replay.as_ref()) {
            let response = replay.responses.fetch(&unanswered)?;
            self.run_again_with(&response)?;
        }
        self.begin_next_call()
    }

    /// Whether the batch call must end, so that the runner can take its outcomes.
    fn is_batch_full(&self) -> bool {
        self.outcomes.len() >= REPLAY_STEPS_MAX
            || self.batch_bytes >= REPLAY_CHANGES_BYTES
            || self.batch_ms >= REPLAY_CALL_MS
            || self.unanswered.is_some()
    }

    /// Begins the next attempt that needs the module, and settles the attempts before it that do not, such as
    /// duplicates. Returns false after the last step, or if the batch is full.
    fn begin_next_call(&mut self) -> Result<bool> {
        let steps = Arc::clone(&self.steps);
        while !self.is_batch_full() {
            let Some(current) = &self.current else {
                let Some(step) = steps.get(self.next_step) else { break };
                self.begin_event(&step.event)?;
                continue;
            };
            let forced_failure = match self.attempt_of_call(&steps).map(|attempt| &attempt.action) {
                Some(Action::Fail(failure)) => Some(Failure::clone(failure)),
                _ => None,
            };
            let prepared =
                self.consumer.prepare(&mut self.state.store, &current.call, forced_failure);
            match prepared.map_err(Error::blocked)? {
                Some(outcome) => self.finish_attempt(outcome)?,
                None => return Ok(true),
            }
        }
        Ok(false)
    }

    /// The attempt of the next step, if the current call is for that.
    fn attempt_of_call<'s>(&self, steps: &'s [Step]) -> Option<&'s Attempt> {
        match steps.get(self.next_step) {
            Some(Step { event: Event::Attempt(attempt), .. })
                if self.current().purpose == Purpose::Step =>
            {
                Some(attempt)
            }
            _ => None,
        }
    }

    /// Starts the next call that an event needs, or completes its step if it needs no more.
    fn begin_event(&mut self, event: &Event) -> Result<()> {
        match event {
            Event::Reset => {
                self.state.replace(empty_state(self.replay.as_ref()));
                self.state.untouched.clear();
            }
            Event::Rows(rows) => {
                for (key, value) in rows {
                    self.state.change(key, value.as_deref())?;
                }
            }
            Event::Advance { clocks, now, held, .. } => {
                if let Some(timer) = self.state.next_timer(*clocks, held)? {
                    self.fire_new_timer(timer, *clocks, *now);
                }
            }
            Event::Attempt(attempt) => match self.due_timer(attempt)? {
                DueTimer::New(timer, clocks) => self.fire_new_timer(timer, clocks, attempt.now),
                DueTimer::Matching(timer) => self.begin_attempt(attempt, Some(timer))?,
                DueTimer::None => self.begin_attempt(attempt, None)?,
            },
        }
        if self.current.is_none() {
            self.next_step += 1;
        }
        Ok(())
    }

    fn fire_new_timer(&mut self, timer: Timer, clocks: Clocks, now: Timestamp) {
        // A new timer has no record. This offset tells its claims and requests from those of all other calls.
        let offset = Offset(ReplaysRecord::NEW_TIMERS.0 | timer_hash(&timer));
        let call = self.consumer.fire(timer, offset, clocks, now);
        self.start_without_step(call, Purpose::NewTimer);
    }

    /// Finds the version's first timer of an attempt's key that the attempt's clocks have passed.
    fn due_timer(&mut self, attempt: &Attempt) -> Result<DueTimer> {
        let Some((key, clocks)) = attempt.key().zip(attempt.clocks) else {
            return Ok(DueTimer::None);
        };
        let is_timer = attempt.timer.is_some();
        let is_timer_retry = is_timer && attempt.is_continuation();
        if attempt.is_held || is_timer_retry {
            return Ok(DueTimer::None);
        }

        let recorded = attempt.fired_timer();
        let Some(due) = self.state.next_timer_of_key(key, clocks, recorded)? else {
            return Ok(DueTimer::None);
        };
        if recorded.map(timer_identity) == Some(timer_identity(&due)) {
            Ok(DueTimer::Matching(due))
        } else if is_timer && attempt.is_redriven() {
            // A lane may run a redriven timer before the timers that are due.
            Ok(DueTimer::None)
        } else {
            Ok(DueTimer::New(due, clocks))
        }
    }

    /// Starts the call for an attempt, or passes the attempt if it needs none. `matching` is the version's counterpart of
    /// the timer that the attempt fires.
    fn begin_attempt(&mut self, attempt: &Attempt, matching: Option<Timer>) -> Result<()> {
        let earlier = self.earlier_attempts(attempt, matching.as_ref())?;
        if earlier.is_timer_absent {
            self.absent_timers.push(self.next_step);
        }
        if earlier.is_timer_absent
            && let Some(timer) = &attempt.timer
            && attempt.recorded.as_ref().is_some_and(|recorded| recorded.effective.had_requests)
        {
            self.state.note_requests_sent(&timer.key, &timer.entry.name, timer.at)?;
        }

        if let Some((own, recorded)) = matching.as_ref().zip(attempt.fired_timer())
            && attempt.continues
            && own.entry.value != recorded.entry.value
        {
            self.changed_timers.push(self.next_step);
        }

        if attempt.applies_correction() {
            self.state.store.claims.shared.note_reevaluated(attempt.position)?;
        }
        let Some(call) = self.call_for(attempt, &earlier, matching) else {
            if let Some(timer) = attempt.fired_timer() {
                self.state.remove_timer(timer)?;
            }
            return self.end_step_attempt(attempt, earlier);
        };
        self.state.store.claims.begin_attempt(attempt.recorded.as_ref());
        self.state.store.calls.accepts_changed = attempt.accepts_changed_calls;
        self.current = Some(CurrentCall { call, purpose: Purpose::Step, earlier });
        Ok(())
    }

    /// Takes what is known about the attempts before this one at the same record or timer.
    fn earlier_attempts(
        &mut self,
        attempt: &Attempt,
        matching: Option<&Timer>,
    ) -> Result<EarlierAttempts> {
        let mut earlier = EarlierAttempts::default();
        if attempt.is_first() {
            if attempt.timer.is_none()
                && let Some(inserted) = self.unfinished.remove(&key_of(attempt.position))?
                && inserted.awaits_first_recorded
            {
                earlier = EarlierAttempts { awaits_first_recorded: false, ..inserted };
            }
            earlier.is_timer_absent = attempt.timer.is_some() && matching.is_none();
            // A timer leaves the state with its first attempt.
            if attempt.continues {
                earlier.own_timer = matching.map(|timer| timer.encode().to_record());
            }
        } else if let Some(stored) = self.unfinished.remove(&key_of(attempt.position))? {
            earlier = stored;
        }

        // A redrive starts the attempts over, unless the version has already succeeded.
        if !attempt.is_continuation() {
            earlier.first_attempt_ts = Some(attempt.now);
            earlier.outcome.take_if(|outcome| is_dead_letter(outcome.decision));
        }
        Ok(earlier)
    }

    /// The call for an attempt. `None` if the version has nothing to do: it lacks the timer, does not read the record, or
    /// has a final outcome for it already, or the attempt is deferred or skipped.
    fn call_for(
        &self,
        attempt: &Attempt,
        earlier: &EarlierAttempts,
        matching: Option<Timer>,
    ) -> Option<Call> {
        let has_final_outcome = earlier.outcome.as_ref().is_some_and(ReplayedOutcome::is_final);
        let is_left_out =
            matches!(attempt.action, Action::Defer | Action::Skip(_) | Action::Retract);
        if earlier.is_timer_absent || has_final_outcome || is_left_out {
            return None;
        }

        let own_timer = matching.or_else(|| Timer::try_from(earlier.own_timer.as_ref()?).ok());
        let now = attempt.now;
        let mut call = match own_timer.zip(attempt.clocks) {
            // An operator's edit takes precedence over the version's own value.
            Some((timer, clocks)) if !attempt.is_edited => {
                self.consumer.fire(timer, attempt.position.offset, clocks, now)
            }
            _ => attempt.call(&self.consumer)?,
        };
        if attempt.number > 1 {
            let failed = FailedAttempts {
                attempts: attempt.number - 1,
                first_failed_ts: earlier.first_attempt_ts.unwrap_or(now),
                last_failed_ts: now,
                retry_at: now,
            };
            call.retry(now, failed);
        }
        call.history.clone_from(&attempt.calls);
        if let Some(stream) = &mut call.stream {
            stream.is_firing = attempt.fired_timer().is_some();
        }
        Some(call)
    }

    /// Yields the outcome after the last recorded attempt at a record or timer, and keeps it until then.
    fn end_step_attempt(&mut self, attempt: &Attempt, mut attempts: EarlierAttempts) -> Result<()> {
        if attempt.continues {
            attempts.position = Some(attempt.position);
            return self.unfinished.insert(&key_of(attempt.position), &attempts);
        }
        if let Some(mut outcome) = attempts.outcome.filter(ReplayedOutcome::is_final) {
            outcome.insertion = attempts.insertion;
            self.push_outcome(None, outcome);
        }
        Ok(())
    }

    fn push_outcome(&mut self, new_timer: Option<Box<Timer>>, outcome: ReplayedOutcome) {
        for write in outcome.outputs.iter().chain(outcome.dead_letter.as_deref()) {
            self.batch_bytes += BatchBuilder::encoded_bytes(&write.record);
        }
        self.outcomes.push_back(StepOutcome { step: self.next_step, new_timer, outcome });
    }

    /// Ends the current attempt with the module's result.
    pub(super) fn conclude(&mut self, result: Result<VerdictRef<'_>, Failure>) -> Result<()> {
        let consumer = Arc::clone(&self.consumer);
        let CurrentCall { call, purpose, .. } =
            self.current.as_ref().expect("an attempt has begun");
        let outcome = match consumer.conclude(&mut self.state.store, call, result) {
            // The module itself has succeeded, and a trial discards its changes anyway.
            Err(Blocker::StateFull { .. }) if *purpose == Purpose::Trial => {
                CallOutcome::Dropped(String::new())
            }
            Ok(CallOutcome::Waiting(_)) => match purpose {
                Purpose::Single => return self.respond_from_test(),
                // The module has read its state, which is all that a trial can show.
                Purpose::Trial => CallOutcome::Dropped(String::new()),
                Purpose::Step | Purpose::NewTimer => {
                    if self.try_to_respond()? {
                        return Ok(());
                    }
                    CallOutcome::Failed(self.unrecorded_call(), None)
                }
            },
            outcome => outcome.map_err(Error::blocked)?,
        };
        self.finish_attempt(outcome)
    }

    /// Prepares the next run if the pending HTTP call has a fetched response, or may be sent. Returns whether there is such a run.
    fn try_to_respond(&mut self) -> Result<bool> {
        let (Some(replay), Some(awaited)) = (&self.replay, self.state.store.calls.awaited()) else {
            return Ok(false);
        };
        let (true, Some(request)) = (awaited.stored.is_safe, &awaited.request) else {
            return Ok(false);
        };
        let call = self.call();
        let record = self.consumer.position(call.at);
        let key = call_key(call.timer(), record, &awaited.stored);
        if let Some(response) = replay.responses.get(key)? {
            self.run_again_with(&response)?;
            return Ok(true);
        }
        if !replay.responses.may_send {
            return Ok(false);
        }

        let open = self.state.store.calls.open().expect("a call is pending");
        let mut history = open.after_call(awaited.stored.clone());
        history.origin =
            self.consumer.run_end(call, Decision::Done, self.reset_ts(), Vec::new()).origin;
        let unanswered = UnansweredCall { key, record, history, request: request.clone() };
        // The next run of a duplicate makes no call.
        if !self.state.store.claims.detect_conflict(ClaimLookup::AllKeys)? {
            self.unanswered = Some(Box::new(unanswered));
        }
        Ok(true)
    }

    /// Discards the run that has ended with a pending call, and gives the next one this response to it.
    fn run_again_with(&mut self, response: &CallResponse) -> Result<()> {
        let calls = &self.state.store.calls;
        let (open, awaited) = calls.open().zip(calls.awaited()).expect("a call is pending");
        let record = self.consumer.position(self.call().at);
        let history = open.with_response(record, awaited.stored.clone(), response);

        self.state.settle(Decision::Waiting)?;
        let call = &mut self.current.as_mut().expect("an attempt has begun").call;
        call.history = Some(Arc::new(history));
        if let Some(stream) = &mut call.stream {
            stream.is_firing = false;
        }
        Ok(())
    }

    /// The failure of a replayed attempt whose HTTP call is pending.
    fn unrecorded_call(&self) -> Failure {
        let awaited = self.state.store.calls.awaited().expect("a call is pending");
        let StoredCall { name, line, .. } = &awaited.stored;
        let detail = format!("makes the call {name:?} ({line}), which has no recorded result");
        Failure { reason: FailureReason::UnrecordedCall, detail, instance_lost: false }
    }

    /// Stores the pending HTTP call as a lane would, and prepares the next run with the result that the test supplies.
    fn respond_from_test(&mut self) -> Result<()> {
        let history = self.store_test_history(Decision::Waiting)?;
        let StoredCall { name, line, is_safe, state, .. } =
            history.awaited().expect("a call is pending").clone();
        let current = self.current.as_mut().expect("an attempt has begun");
        let position = self.consumer.position(current.call.at);
        let request = CallPart::Request(&name)
            .read(position, |key| self.state.store.state.get(key))
            .map_err(Error::blocked)?;

        let Some(mut result) = self.test_responses.take(&name, current.call.record.key()) else {
            return Err(Error::InvalidParameter(format!(
                r#"the call {name:?} ({line}) has no response; supply one on an earlier line of the test file, such as {{"respond": {name:?}, "status": 200, "body": "…"}}"#
            )));
        };
        if let Err(failure) = &mut result {
            failure.may_have_arrived |= state == CallState::Awaited { is_resent: true };
        }

        current
            .earlier
            .sent_calls
            .push((current.call.attempt(), HttpCall { name, request, is_safe }));
        current.call.history = Some(Arc::new(OpenHistory::resume(history, result)));
        if let Some(stream) = &mut current.call.stream {
            stream.is_firing = false;
        }
        Ok(())
    }

    /// Ends a run of a module test that has HTTP calls, and returns its stored history.
    fn store_test_history(&mut self, decision: Decision) -> Result<CallHistory> {
        self.state.settle(decision)?;
        let end = self.consumer.run_end(self.call(), decision, None, Vec::new());
        let (history, _) = self.state.store.store_history(end).map_err(Error::blocked)?;
        Ok(history)
    }

    /// Keeps the call history of a module test's attempt for the retry, or deletes it after the last attempt.
    fn end_test_attempt_with_calls(&mut self, decision: Decision) -> Result<()> {
        let history = self.store_test_history(decision)?;
        let call = &mut self.current.as_mut().expect("an attempt has begun").call;
        if decision.runs_again() {
            call.history = Some(Arc::new(OpenHistory::next_attempt(history, None)));
        } else {
            let position = self.consumer.position(call.at);
            self.state
                .store
                .state
                .delete_call_history(position, &history)
                .map_err(Error::blocked)?;
        }
        Ok(())
    }

    /// Keeps the changes and claims that the outcome of the current attempt allows. The call stays current if it must be
    /// made again: for a contested claim, or for a retry that the lane did not make.
    fn finish_attempt(&mut self, result: CallOutcome<Writes<'_>>) -> Result<()> {
        let steps = Arc::clone(&self.steps);
        let purpose = self.current().purpose;
        let attempt = self.attempt_of_call(&steps);
        let recorded = attempt.and_then(|attempt| attempt.recorded.as_ref());
        // The version's outcome is compared with the last recorded attempt only.
        let compared = match attempt {
            Some(attempt) if !attempt.continues => recorded,
            _ => None,
        };

        let lookup = self.claim_lookup(&result, compared);
        let may_be_withheld = attempt.is_some_and(|attempt| attempt.may_be_withheld);
        let may_withhold = may_be_withheld && lookup == ClaimLookup::Acquire;
        // The keys are acquired only once it is certain that the attempt takes effect.
        if self.state.store.claims.detect_conflict(if may_withhold {
            ClaimLookup::AllKeys
        } else {
            lookup
        })? {
            return Ok(());
        }
        let mut outcome = self.describe(result, compared);
        if may_withhold {
            match self.withhold_reason(&outcome)? {
                Some(withhold_reason) => outcome = self.withheld_outcome(withhold_reason),
                None if self.state.store.claims.detect_conflict(ClaimLookup::Acquire)? => {
                    return Ok(());
                }
                None => {}
            }
        }
        if may_be_withheld && outcome.decision.reason() == Some(FailureReason::UnrecordedCall) {
            outcome = self.withheld_outcome(WithholdReason::MakesRequest);
        }
        if let Some(awaited) = self.state.store.calls.awaited().filter(|it| it.stored.is_safe) {
            outcome.unanswered_host = Some(awaited.stored.host.clone());
        }
        if let Some(step) = steps.get(self.next_step) {
            outcome.place = self.place_in(step, recorded.is_some(), &outcome);
        }
        if purpose == Purpose::Single && self.state.store.calls.open().is_some() {
            self.end_test_attempt_with_calls(outcome.decision)?;
        } else if purpose != Purpose::Trial {
            self.state.store.claims.note_outcome(outcome.decision)?;
            self.state.settle(outcome.decision)?;
        }

        let has_recorded_retry = recorded.is_some_and(|recorded| recorded.decision.runs_again());
        let mut current = self.current.take().expect("an attempt has begun");
        if !outcome.is_final() && !has_recorded_retry && purpose != Purpose::Trial {
            current.earlier.outcome = Some(outcome);
            self.current = Some(current);
        } else if let Some(attempt) = attempt {
            match &attempt.insertion {
                Some(insertion) => current.earlier.end_insertion(insertion, outcome),
                None => current.earlier.outcome = Some(outcome),
            }
            self.end_step_attempt(attempt, current.earlier)?;
            self.next_step += 1;
        } else {
            outcome.sent_calls = current.earlier.sent_calls;
            self.push_outcome(current.call.timer().cloned().map(Box::new), outcome);
        }
        Ok(())
    }

    /// Where an outcome of a step takes effect. Only a recorded attempt has a place of its own. The new timers and inserted
    /// attempts before it are numbered as they write outputs.
    fn place_in(
        &mut self,
        step: &Step,
        is_recorded: bool,
        outcome: &ReplayedOutcome,
    ) -> EffectPlace {
        if is_recorded {
            return step.place;
        }
        let first = LanePlace { extra: 0, ..step.place.lane };
        let lane = match self.last_unrecorded {
            Some(last) if last >= first => LanePlace { extra: last.extra + 1, ..last },
            _ => first,
        };
        if outcome.output_count > 0 {
            self.last_unrecorded = Some(lane);
        }
        EffectPlace { lane, log: step.place.log }
    }

    /// Why the recorded failure of the current call's record stands, although the version has had this outcome.
    fn withhold_reason(&self, outcome: &ReplayedOutcome) -> Result<Option<WithholdReason>> {
        if self.state.store.claims.is_probable_duplicate()? {
            return Ok(Some(WithholdReason::ProbableDuplicate));
        }
        Ok(self
            .replay
            .as_ref()
            .and_then(|replay| withhold_reason_for(&replay.record.outputs, &outcome.outputs)))
    }

    /// The outcome of the current call if its record's failure stands. Like any dead letter, it has no effect.
    fn withheld_outcome(&self, withhold_reason: WithholdReason) -> ReplayedOutcome {
        ReplayedOutcome {
            withhold_reason: Some(withhold_reason),
            timer_value: self.timer_value(),
            ..ReplayedOutcome::new(Decision::DeadLettered(FailureReason::Rejected))
        }
    }

    /// The value of the current call's timer, as its dead letter would have it.
    fn timer_value(&self) -> Option<Bytes> {
        let call = self.call();
        call.timer()?;
        call.record.value().map(Bytes::copy_from_slice)
    }

    /// Whether the current call is for a record that was behind the watermark when it arrived.
    fn is_late(&self) -> bool {
        let call = self.call();
        let has_event_time =
            self.consumer.stream.as_ref().is_some_and(|stream| !stream.spec.event_time.is_none());
        has_event_time
            && call.timer().is_none()
            && call.stream.as_ref().is_some_and(|stream| stream.event_ts < stream.clocks.watermark)
    }

    /// Which of the current call's idempotency keys are looked up.
    fn claim_lookup(
        &self,
        result: &CallOutcome<Writes<'_>>,
        compared: Option<&RecordedDetails>,
    ) -> ClaimLookup {
        let takes_effect = matches!(result, CallOutcome::Done(_) | CallOutcome::Dropped(_));
        if takes_effect && self.current().purpose != Purpose::Trial {
            return ClaimLookup::Acquire;
        }
        // As in a lane, a record whose call may have had an effect keeps its keys.
        let calls = self.state.store.calls.open();
        if self.current().purpose == Purpose::Single
            && calls.is_some_and(|calls| calls.history().has_pinned())
        {
            return ClaimLookup::Acquire;
        }
        // A repair closes the dead letter of a duplicate even if the module still fails on it. A later replay must
        // come to the same result.
        let is_repair =
            self.replay.as_ref().is_some_and(|replay| replay.record.mode == ReplayMode::Repair);
        match compared {
            Some(recorded) if is_repair || recorded.effective.corrected.is_some() => {
                ClaimLookup::AllKeys
            }
            _ => ClaimLookup::UnrecordedKeys,
        }
    }

    /// Describes the attempts so far. After a failure that is not the last, also turns the current call into its retry.
    fn describe(
        &mut self,
        result: CallOutcome<Writes<'_>>,
        compared: Option<&RecordedDetails>,
    ) -> ReplayedOutcome {
        let earlier = &mut self.current.as_mut().expect("an attempt has begun").earlier;
        let mut outcome = ReplayedOutcome::new(Decision::Done);
        if let Some(earlier) = earlier.outcome.take() {
            outcome.failures = earlier.failures;
        }
        self.attempts += 1;
        outcome.sequence = Some(self.attempts);
        outcome.is_late = self.is_late();
        outcome.changed_call = self.state.store.calls.changed().map(str::to_owned);

        match result {
            CallOutcome::Done(writes) => self.add_outputs(&mut outcome, writes, compared),
            CallOutcome::Dropped(why) => {
                outcome.decision = Decision::Dropped;
                outcome.drop_reason = Some(why);
            }
            CallOutcome::Duplicate => outcome.decision = Decision::Duplicate,
            CallOutcome::TooManyHops => outcome.decision = Decision::TooManyHops,
            CallOutcome::Expired => outcome.decision = Decision::Expired,
            CallOutcome::Waiting(_) => outcome.decision = Decision::Waiting,
            CallOutcome::Failed(failure, after_ms) => {
                self.add_failure(&mut outcome, failure, after_ms)
            }
        }
        outcome
    }

    /// Adds the hash of a call's outputs. Also copies them out of the module's memory, unless they equal the `compared`
    /// ones and the replay has no other use for them.
    fn add_outputs(
        &self,
        outcome: &mut ReplayedOutcome,
        writes: Writes<'_>,
        compared: Option<&RecordedDetails>,
    ) {
        outcome.output_count = u32::try_from(writes.count()).unwrap_or(u32::MAX);
        outcome.outputs_hash = writes.hash();
        outcome.were_requests_sent = writes.were_sent;

        let needs_all_outputs = self.replay.as_ref().is_none_or(|replay| {
            replay.record.mode == ReplayMode::Shadow || replay.record.baseline.is_some()
        });
        if needs_all_outputs {
            outcome.outputs = writes.into_owned();
            return;
        }
        let Some(ReplayContext { record, .. }) = &self.replay else { return };
        let needs_last_values =
            record.mode == ReplayMode::Repair && !record.outputs.compacted.is_empty();
        // The hash omits the place of the outputs, and the create time that they inherit from a corrected record.
        let is_unchanged = compared.is_some_and(|recorded| {
            recorded.effective.outcome == Outcome::from(&*outcome)
                && recorded.effective.place.is_none()
                && !recorded.is_corrected
        });
        if is_unchanged && !needs_last_values {
            return;
        }

        outcome.outputs = writes.into_owned();
        // A redrive may send the requests, which follow the other outputs. They need new idempotency keys, since a receiver
        // would answer the old ones from its cache. So they count as edited by this repair.
        if outcome.outputs.last().is_some_and(RecordWrite::is_request) {
            let mut origin = self.consumer.origin(self.call(), self.reset_ts());
            origin.edited_ts = Some(record.created_ts);
            origin.attach(&mut outcome.outputs);
        }
    }

    /// Applies the version's retry policy to a failed attempt. `after_ms` is the delay that the module has requested.
    fn add_failure(
        &mut self,
        outcome: &mut ReplayedOutcome,
        failure: Failure,
        after_ms: Option<u64>,
    ) {
        let call = self.call();
        let reason = failure.reason;
        let before = ParkedRecord { failed: call.failed.clone(), ..ParkedRecord::new(0) };
        let result = AttemptResult::Failed { reason, at: call.now, after_ms };
        let policy = &self.consumer.inputs[call.at.input].policy;
        let (failed, is_last) =
            policy.fail(call.at.offset, Some(&before), result).expect("the attempt failed");

        if is_last {
            let dead_letter = self.consumer.dead_letter(call, &failure, &failed, self.reset_ts());
            outcome.decision = Decision::DeadLettered(reason);
            outcome.timer_value = self.timer_value();
            outcome.dead_letter = Some(Box::new(dead_letter));
            outcome.failures.push((failure, None));
        } else {
            outcome.decision = Decision::Retried(reason);
            outcome.failures.push((failure, after_ms));
            let current = self.current.as_mut().expect("an attempt has begun");
            current.call.retry(failed.retry_at, failed);
        }
    }

    /// When the cursor of the current call's partition was last reset.
    fn reset_ts(&self) -> Option<Timestamp> {
        let ReplayContext { db, record, .. } = self.replay.as_ref()?;
        let source = self.consumer.inputs[self.call().at.input].source;
        db.views.cursor(LaneId { deployment: record.deployment, source })?.record.reset_ts
    }
}

/// A new state, which in a replay moves to disk when it is large.
fn empty_state(replay: Option<&ReplayContext>) -> Arc<LaneState> {
    match replay {
        Some(replay) => scratch_state(&replay.db),
        None => LaneState::in_memory(),
    }
}
