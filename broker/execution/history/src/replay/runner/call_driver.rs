//! Turns the steps of a replay into calls of a module, and the results of those calls into
//! outcomes.
//!
//! A *step* is an event of a lane's history, such as an attempt or an advance of the clocks. The
//! module pulls one call after the other from the [`CallDriver`] within a *batch call*. The
//! replayed version need not behave as the recorded one did, so the driver maps the recorded
//! attempts onto it by the rules below. **A record takes effect at most once, however many attempts
//! it had.**
//!
//! **Retries.** A record takes effect in the first repeated attempt in which the replayed version
//! succeeds, and its later recorded attempts are not repeated. If the version fails where the lane
//! did not retry, it is retried in simulated time. If the success of a failed record would need an action in
//! the past, the record is [*withheld*](crate::replay::downstream): the success is discarded.
//!
//! **Timers.** The version sets its own timers, which need not be the recorded ones. One that has
//! the key, name and time of a recorded timer fires in its place. A recorded timer without such a
//! counterpart is *absent*. Any other timer of the version is *new*, and fires once the recorded
//! clocks have passed it: before the next attempt of its key, or at the end of a commit. An attempt
//! of another key proves nothing, since a parked record holds back the timers of its key.
//!
//! **Inserted attempts.** These are attempts that the lane never made, at added, moved or late
//! records. One that fails, or that would have to act in the past, is discarded. A late or moved
//! record then keeps its recorded attempts, which are otherwise not repeated.
//!
//! **HTTP calls.** A call gets its [recorded result](crate::replay::calls), or a
//! [fetched](crate::replay::refetch) one, and the handler then runs again from its start. A call
//! that has neither fails its attempt without a retry.
//!
//! **Claims.** A call gets its idempotency keys [optimistically](crate::replay::claims), and is
//! made again after a *conflict*: if another record turns out to have one of them.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{
    BatchBuilder, CallResponse, Clocks, FailureReason, HttpCall, LaneId, LogLevel, Offset, Record,
    RecordView as _, Timer, Timestamp, VerdictRef,
};
use logmill_runtime::calls::history::{OpenHistory, Redriven};
use logmill_runtime::lanes::blocker::Blocker;
use logmill_runtime::lanes::call::{Call, CallOutcome, Consumer};
use logmill_runtime::modules::outputs::Writes;
use logmill_runtime::requests::descent::Descent;
use logmill_state::database::Database;
use logmill_state::delivery::AttemptResult;
use logmill_state::internal::{
    CallHistory, CallPart, CallState, FailedAttempts, Outage, ParkedRecord, RecordPosition,
    RecordWrite, ReplayRecord, ReplaysRecord, RequestedRetries, StoredCall,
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
    AttemptFailure, InsertionResult, Outcome, RecordedDetails, ReplayedOutcome, SentCall,
    timer_hash, timer_identity,
};
use crate::replay::downstream::{WithholdReason, withhold_reason_for};
use crate::replay::erased::ErasedHistory;
use crate::replay::events::{Action, Attempt, Event, Insertion, Step};
use crate::replay::history::is_dead_letter;
use crate::replay::job::Job;
use crate::replay::module_test::TestResponses;
use crate::replay::place::{EffectPlace, LanePlace};
use crate::replay::refetch::{Responses, UnansweredCall, call_key};
use crate::spill::{SpillMap, key_of};

/// The part of a [`Runner`](super::Runner) that a batch call borrows. It supplies the module's next
/// call, and collects the outcomes.
pub(super) struct CallDriver {
    pub(super) consumer: Arc<Consumer>,
    pub(super) state: PrivateState,
    /// The replay that the driver belongs to, or `None` in a module test.
    replay: Option<ReplayContext>,
    /// When the repair was created, if this is one whose effects can lead to HTTP requests.
    repaired_ts: Option<Timestamp>,
    /// The responses to HTTP calls in a module test.
    pub(super) test_responses: TestResponses,
    /// The HTTP call that must be sent before the current attempt can continue. It is sent between
    /// two batch calls, so that the wait does not count against the module's time limit.
    unanswered: Option<Box<UnansweredCall>>,
    steps: Arc<Vec<Step>>,
    /// The indexes of the steps that are attempts at an absent timer, in ascending order.
    pub(super) absent_timers: Vec<usize>,
    /// The indexes of the steps that are first attempts at a timer whose value differs in this
    /// version, in ascending order. Only timers with further attempts are listed.
    pub(super) changed_timers: Vec<usize>,
    /// The place in the lane's history of the last new timer or inserted attempt that has had
    /// outputs.
    last_unrecorded: Option<LanePlace>,
    /// The index of the first step that is not complete.
    next_step: usize,
    /// The call that is next, or in progress.
    current: Option<CurrentCall>,
    /// The results so far of the records and timers that have further recorded attempts, by their
    /// position.
    pub(super) unfinished: SpillMap<EarlierAttempts>,
    /// The outage of each input that has one, by the input's index, as its cursor would store it.
    outages: BTreeMap<usize, Outage>,
    /// The number of attempts that have ended, which provides the sequence number of each outcome.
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

/// The parts of a [`Job`] that a driver needs. A batch call takes ownership of its driver, so the
/// driver cannot borrow the job.
struct ReplayContext {
    db: Arc<Database>,
    record: Arc<ReplayRecord>,
    responses: Arc<Responses>,
    erased: Arc<ErasedHistory>,
}

/// A final outcome that arose in a step.
pub(super) struct StepOutcome {
    /// The index of the step.
    pub(super) step: usize,
    /// The new timer that the outcome belongs to, or `None` if it belongs to the step's own
    /// attempt.
    pub(super) new_timer: Option<Box<Timer>>,
    pub(super) outcome: ReplayedOutcome,
}

/// The replayed version's results for the attempts that a record or timer has had so far.
#[derive(Default, Serialize, Deserialize)]
pub(in crate::replay) struct EarlierAttempts {
    /// The position of the record or timer, once it has had an attempt.
    position: Option<RecordPosition>,
    /// The outcome of the latest attempt, or `None` if the module has not been called.
    outcome: Option<ReplayedOutcome>,
    /// The time of the first attempt, or of the first attempt of the latest redrive.
    first_attempt_ts: Option<Timestamp>,
    /// The version's own timer as a record, kept for retries. Its value may differ from the
    /// recorded timer's.
    own_timer: Option<Record>,
    /// Whether the attempts are at a recorded timer that the version does not have.
    is_timer_absent: bool,
    /// The result of the record's inserted attempt, if it has had one.
    insertion: Option<Box<InsertionResult>>,
    /// Whether the inserted attempt is the record's only attempt so far.
    awaits_first_recorded: bool,
    /// Whether the key of the record or timer is erased later, so that these results must not be logged.
    pub(in crate::replay) is_erased: bool,
    /// The HTTP calls that the attempts have made. Filled only in a module test.
    #[serde(skip)]
    sent_calls: Vec<SentCall>,
}

impl EarlierAttempts {
    /// Returns the failed attempts that the version has when it repeats a recorded retry. Only its
    /// own failures can be faults. The retry period ends where it did in the lane, since that
    /// depended on pauses and on other records.
    fn failed_before(&self, retry: &Attempt) -> FailedAttempts {
        let attempts = retry.number - 1;
        let since = self.first_attempt_ts.unwrap_or(retry.now);
        let failures = self.outcome.iter().flat_map(|outcome| outcome.failures.iter().rev());
        let faults = (0..attempts)
            .zip(failures)
            .filter_map(|(_, failed)| (failed.failure.reason != FailureReason::Retry).then_some(1));
        let count = attempts - faults.sum::<u32>();
        let is_overdue = retry.recorded.as_ref().is_some_and(|recorded| recorded.is_overdue);
        FailedAttempts {
            attempts,
            first_failed_ts: since,
            last_failed_ts: retry.now,
            retry_at: retry.now,
            requested: (count > 0).then_some(RequestedRetries { count, since, is_overdue }),
        }
    }

    /// Records the outcome of an inserted attempt. If the attempt has had no effect and the record
    /// also has recorded attempts, the outcome is dropped so that those are repeated.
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

/// The call that is next or in progress, with the results of the earlier attempts at its record or
/// timer.
struct CurrentCall {
    call: Call,
    purpose: Purpose,
    earlier: EarlierAttempts,
}

/// Why a module is called.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(in crate::replay) enum Purpose {
    /// The call is the attempt of the next step.
    Step,
    /// The call fires a new timer, before the next step is complete.
    NewTimer,
    /// The call handles a record or timer of a module test, and is retried until it has a final
    /// outcome.
    Single,
    /// The call is a single attempt whose changes and claims are discarded, to try a version on the
    /// current state.
    Trial,
}

/// The version's timer that is due when an attempt begins.
enum DueTimer {
    /// The timer has the key, name and time of the recorded timer that the attempt fires.
    Matching(Timer),
    /// The timer is new, and fires before the attempt with these clocks.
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
        // Only the outer state tracks which names the module touches, which is rarely needed.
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
            erased: Arc::clone(&job.erased),
            responses: Arc::clone(responses),
        });
        let mut state = PrivateState::new(empty_state(replay.as_ref()), claims);
        let mut unfinished = SpillMap::default();
        if let Some((job, _)) = job {
            state.store.set_layout(&job.db.views, consumer.spec().source);
            unfinished = SpillMap::new(&job.db);
        }
        let repair = replay.as_ref().filter(|ReplayContext { db, record, .. }| {
            record.mode == ReplayMode::Repair && consumer.leads_to_requests(&db.views.catalog())
        });
        Self {
            repaired_ts: repair.map(|repair| repair.record.created_ts),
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
            outages: BTreeMap::new(),
            attempts: 0,
            outcomes: VecDeque::new(),
            batch_bytes: 0,
            batch_ms: 0,
            error: None,
        }
    }

    /// Replaces the steps with the next ones. All previous steps must be complete.
    pub(super) fn feed(&mut self, steps: Arc<Vec<Step>>) {
        self.steps = steps;
        self.next_step = 0;
        self.absent_timers.clear();
        self.changed_timers.clear();
    }

    /// Adds the results of a record's or timer's attempts that precede the replay's start. An
    /// earlier repair has stored them for the point at which this replay starts.
    pub(super) fn restore_unfinished(&mut self, mut attempts: EarlierAttempts) -> Result<()> {
        if let Some(outcome) = &mut attempts.outcome {
            outcome.sequence = None;
        }
        match attempts.position {
            Some(position) => self.unfinished.insert(&key_of(position), &attempts),
            None => Ok(()),
        }
    }

    /// Whether the step with this index is complete, and will yield no further outcome.
    pub(super) fn has_passed(&self, step: usize) -> bool {
        self.next_step > step
    }

    /// Returns the call that is next, or in progress. Panics if there is none.
    pub(super) fn call(&self) -> &Call {
        &self.current().call
    }

    fn current(&self) -> &CurrentCall {
        self.current.as_ref().expect("an attempt has begun")
    }

    /// Makes `call` the next call. It repeats no recorded attempt, so it gets no recorded claims or
    /// HTTP responses.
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

    /// Prepares a batch call, after sending any HTTP call that the current attempt waits for.
    /// Returns `false` if the module need not be called now.
    pub(super) fn begin_batch(&mut self) -> Result<bool> {
        self.batch_bytes = 0;
        self.batch_ms = 0;
        if let Some(unanswered) = self.unanswered.take()
            && let Some(replay) = &self.replay
        {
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

    /// Begins the next attempt that needs the module, and settles the attempts before it that do
    /// not, such as duplicates. Returns `false` after the last step, or if the batch is full.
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
            // What a repair writes in place of the original must not have the original's keys.
            self.state.store.descent = self.repaired_ts.map(|repaired_ts| Descent {
                has_old_keys: false,
                ..self.consumer.descent(&current.call, Some(repaired_ts))
            });
            let prepared =
                self.consumer.prepare(&mut self.state.store, &current.call, forced_failure);
            match prepared.map_err(Error::blocked)? {
                Some(outcome) => self.finish_attempt(outcome)?,
                None => return Ok(true),
            }
        }
        Ok(false)
    }

    /// Returns the attempt of the next step if the current call is for that attempt, and `None` if
    /// it is for a new timer or a test.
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
            Event::Erase(erasure) => {
                let deployment =
                    self.replay.as_ref().expect("a module test has no erasures").record.deployment;
                for key in self.state.flush()?.erased_keys(deployment, erasure)? {
                    self.state.change(&key, None)?;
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

    /// Makes the call for a new timer the next call.
    fn fire_new_timer(&mut self, timer: Timer, clocks: Clocks, now: Timestamp) {
        // A new timer has no record. This offset distinguishes its claims and requests from those
        // of all other calls.
        let offset = Offset(ReplaysRecord::NEW_TIMERS.0 | timer_hash(&timer));
        let call = self.consumer.fire(timer, offset, clocks, now);
        self.start_without_step(call, Purpose::NewTimer);
    }

    /// Finds the version's first timer that has an attempt's key and that is due by the attempt's
    /// clocks.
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

    /// Starts the call for an attempt, or completes the attempt if it needs none. `matching` is the
    /// version's counterpart of the recorded timer that the attempt fires.
    fn begin_attempt(&mut self, attempt: &Attempt, matching: Option<Timer>) -> Result<()> {
        let earlier = self.earlier_attempts(attempt, matching.as_ref())?;
        if earlier.is_timer_absent {
            self.absent_timers.push(self.next_step);
            let had_requests =
                attempt.recorded.as_ref().is_some_and(|recorded| recorded.effective.had_requests);
            if had_requests && let Some(timer) = &attempt.timer {
                self.state.note_requests_sent(&timer.key, &timer.entry.name, timer.at)?;
            }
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
            let has_succeeded = earlier
                .outcome
                .as_ref()
                .is_some_and(|outcome| outcome.is_final() && !is_dead_letter(outcome.decision));
            if attempt.action == Action::Call && (earlier.is_timer_absent || has_succeeded) {
                self.state.store.claims.note_omitted(attempt)?;
            }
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

    /// Takes the stored results of the earlier attempts at the same record or timer, and updates
    /// them for this attempt. `matching` is the version's counterpart of the attempt's timer.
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

    /// Builds the call for an attempt. Returns `None` if the version has nothing to do: it lacks
    /// the timer, does not read the record, or already has a final outcome for it. Also returns
    /// `None` if the replay skips the attempt or leaves the record to a later one, or if a
    /// correction has retracted the record.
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
            call.retry(now, earlier.failed_before(attempt));
        }
        call.history.clone_from(&attempt.calls);
        if let Some(stream) = &mut call.stream {
            stream.is_firing = attempt.fired_timer().is_some();
        }
        Some(call)
    }

    /// Completes the attempt of a step. After the last attempt at a record or timer, yields its
    /// outcome. Otherwise stores the results so far for its next attempt.
    fn end_step_attempt(&mut self, attempt: &Attempt, mut attempts: EarlierAttempts) -> Result<()> {
        if attempt.continues {
            attempts.position = Some(attempt.position);
            attempts.is_erased = self.is_erased(attempt.key());
            return self.unfinished.insert(&key_of(attempt.position), &attempts);
        }
        if let Some(mut outcome) = attempts.outcome.filter(ReplayedOutcome::is_final) {
            outcome.insertion = attempts.insertion;
            self.push_outcome(None, outcome);
        }
        Ok(())
    }

    /// Buffers a final outcome of the current step until it is compared, and counts the size of its
    /// outputs toward the limit of the batch call.
    fn push_outcome(&mut self, new_timer: Option<Box<Timer>>, outcome: ReplayedOutcome) {
        for write in outcome.outputs.iter().chain(outcome.dead_letter.as_deref()) {
            self.batch_bytes += BatchBuilder::encoded_bytes(&write.record);
        }
        self.outcomes.push_back(StepOutcome { step: self.next_step, new_timer, outcome });
    }

    /// Handles the module's result for the current call. The attempt ends, unless it continues with
    /// the response to an HTTP call.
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

    /// Prepares to run the handler again if its pending HTTP call is safe, and has a fetched
    /// response or may be sent. Returns whether the handler runs again.
    fn try_to_respond(&mut self) -> Result<bool> {
        let (Some(replay), Some(awaited)) = (&self.replay, self.state.store.calls.awaited()) else {
            return Ok(false);
        };
        let Some(request) = &awaited.request else { return Ok(false) };
        if !awaited.stored.is_safe {
            return Ok(false);
        }

        let call = self.call();
        let record = self.consumer.position(call.at);
        let key = call_key(call.timer(), record, &awaited.stored);

        // Nothing is sent or logged for an erased key. But it still gets the responses that were
        // stored before its erasure, so that it has the same outcome as in an earlier repair.
        let is_erased = self.is_erased(call.record.key());
        let known =
            if is_erased { replay.responses.get_kept(key)? } else { replay.responses.get(key)? };
        if let Some(response) = known {
            self.run_again_with(&response)?;
            return Ok(true);
        }
        if is_erased || !replay.responses.may_send {
            return Ok(false);
        }

        let open = self.state.store.calls.open().expect("a call is pending");
        let mut history = open.after_call(awaited.stored.clone());
        history.origin =
            self.consumer.run_end(call, Decision::Done, self.reset_ts(), Vec::new()).origin;
        history.lineage = self.state.store.descent.map(|descent| descent.lineage);
        let unanswered = UnansweredCall { key, record, history, request: request.clone() };
        // After a conflict, the handler runs again as a duplicate, and may not need the call.
        if !self.state.store.claims.detect_conflict(ClaimLookup::AllKeys)? {
            self.unanswered = Some(Box::new(unanswered));
        }
        Ok(true)
    }

    /// Whether the records and timers with this key are erased, at the current step.
    fn is_erased(&self, key: Option<&[u8]>) -> bool {
        let current = self.replay.as_ref().zip(self.steps.get(self.next_step));
        current.is_some_and(|(replay, step)| replay.erased.erases_cause(key, step.passed))
    }

    /// Discards the run of the handler that ended with a pending HTTP call, and prepares the next
    /// run, in which that call gets `response`.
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

    /// Returns the failure of an attempt that waits for an HTTP call without a recorded result.
    fn unrecorded_call(&self) -> Failure {
        let awaited = self.state.store.calls.awaited().expect("a call is pending");
        let StoredCall { name, line, .. } = &awaited.stored;
        let detail = format!("makes the call {name:?} ({line}), which has no recorded result");
        Failure { reason: FailureReason::UnrecordedCall, detail, instance_lost: false }
    }

    /// In a module test, stores the pending HTTP call as a lane would, and prepares the next run
    /// with the result that the test supplies. Fails if the test has none.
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

        let call = HttpCall { name, request, is_safe };
        current.earlier.sent_calls.push(SentCall { attempt: current.call.attempt(), call });
        current.call.history = Some(Arc::new(OpenHistory::resume(history, result)));
        if let Some(stream) = &mut current.call.stream {
            stream.is_firing = false;
        }
        Ok(())
    }

    /// In a module test, ends a run of a handler that has made HTTP calls. Stores their history in
    /// the state as a lane would, and returns it.
    fn store_test_history(&mut self, decision: Decision) -> Result<CallHistory> {
        self.state.settle(decision)?;
        let end = self.consumer.run_end(self.call(), decision, None, Vec::new());
        let (history, _) = self.state.store.store_history(end).map_err(Error::blocked)?;
        Ok(history)
    }

    /// In a module test, ends an attempt that has made HTTP calls. Keeps their history for the
    /// retry, or deletes it after the last attempt.
    fn end_test_attempt_with_calls(&mut self, decision: Decision) -> Result<()> {
        let history = self.store_test_history(decision)?;
        let call = &mut self.current.as_mut().expect("an attempt has begun").call;
        if decision.runs_again() {
            call.history = Some(Arc::new(OpenHistory::next_attempt(history, Redriven::default())));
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

    /// Ends the current attempt, and keeps the state changes and claims that its outcome allows.
    ///
    /// The call stays current if it must be made again: after a claim conflict, or for a retry that
    /// the lane did not make.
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

        let Some(mut outcome) = self.decide_outcome(result, attempt, compared)? else {
            return Ok(());
        };
        if let Some(awaited) = self.state.store.calls.awaited()
            && awaited.stored.is_safe
        {
            outcome.unanswered_host = Some(awaited.stored.host.clone());
        }
        if let Some(step) = steps.get(self.next_step) {
            outcome.place = match recorded {
                Some(_) => step.place,
                None => self.unrecorded_place(step, &outcome),
            };
        }

        if purpose == Purpose::Single && self.state.store.calls.open().is_some() {
            self.end_test_attempt_with_calls(outcome.decision)?;
        } else if purpose != Purpose::Trial {
            self.state.store.claims.note_outcome(attempt, outcome.decision)?;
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

    /// Turns the result of the current call into an outcome, after looking up its idempotency keys
    /// and deciding whether its record is withheld. Returns `None` after a claim conflict.
    ///
    /// `compared` is the recorded attempt that the outcome will be compared with, if any.
    fn decide_outcome(
        &mut self,
        result: CallOutcome<Writes<'_>>,
        attempt: Option<&Attempt>,
        compared: Option<&RecordedDetails>,
    ) -> Result<Option<ReplayedOutcome>> {
        let lookup = self.claim_lookup(&result, compared);
        let may_be_withheld = attempt.is_some_and(|attempt| attempt.may_be_withheld);
        let may_discard_success = may_be_withheld && lookup == ClaimLookup::Acquire;

        // The keys are acquired only once it is certain that the attempt takes effect.
        let first_lookup = if may_discard_success { ClaimLookup::AllKeys } else { lookup };
        if self.state.store.claims.detect_conflict(first_lookup)? {
            return Ok(None);
        }

        let mut outcome = self.describe(result, compared);
        if may_discard_success {
            if let Some(reason) = self.withhold_reason(&outcome)? {
                outcome = self.withheld_outcome(reason);
            } else if self.state.store.claims.detect_conflict(ClaimLookup::Acquire)? {
                return Ok(None);
            }
        }
        if may_be_withheld && outcome.decision.reason() == Some(FailureReason::UnrecordedCall) {
            outcome = self.withheld_outcome(WithholdReason::MakesRequest);
        }
        Ok(Some(outcome))
    }

    /// Assigns the place in the lane's history at which a new timer or an inserted attempt takes
    /// effect. Those that precede the same recorded attempt are numbered as they write outputs.
    fn unrecorded_place(&mut self, step: &Step, outcome: &ReplayedOutcome) -> EffectPlace {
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

    /// Returns why the current call's record must be withheld although the version has succeeded
    /// with this outcome, or `None` if it may take effect.
    fn withhold_reason(&self, outcome: &ReplayedOutcome) -> Result<Option<WithholdReason>> {
        if self.state.store.claims.is_probable_duplicate()? {
            return Ok(Some(WithholdReason::ProbableDuplicate));
        }
        let Some(replay) = &self.replay else { return Ok(None) };
        Ok(withhold_reason_for(&replay.record.outputs, &outcome.outputs))
    }

    /// Returns the outcome of the current call if its record is withheld. Like any dead letter, it
    /// has no effect.
    fn withheld_outcome(&self, withhold_reason: WithholdReason) -> ReplayedOutcome {
        ReplayedOutcome {
            withhold_reason: Some(withhold_reason),
            timer_value: self.timer_value(),
            ..ReplayedOutcome::new(Decision::DeadLettered(FailureReason::Rejected))
        }
    }

    /// Returns the value that the dead letter of the current call's timer would have, or `None` if
    /// the call is for a record.
    fn timer_value(&self) -> Option<Bytes> {
        let call = self.call();
        if call.timer().is_some() { call.record.value().map(Bytes::copy_from_slice) } else { None }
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

    /// Chooses which of the current call's idempotency keys are looked up, and whether the call
    /// acquires them. `compared` is the recorded attempt that its outcome will be compared with.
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

    /// Builds the outcome from the current call's result and the failures of its earlier attempts.
    /// After a failure that is not the last, also turns the current call into its retry.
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

        if !self.outages.is_empty()
            && matches!(result, CallOutcome::Done(_) | CallOutcome::Dropped(_))
        {
            let input = self.call().at.input;
            self.outages.remove(&input);
        }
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

    /// Adds the count and hash of a call's outputs to its outcome. Also copies the outputs out of
    /// the module's memory, unless they equal those of the `compared` attempt and the replay has no
    /// other use for them.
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
        // A redrive may send the requests, which follow the other outputs. They need new
        // idempotency keys, since a receiver would respond to the old ones from its cache. So they
        // count as edited by this repair.
        if outcome.outputs.last().is_some_and(RecordWrite::is_request) {
            let mut origin = self.consumer.origin(self.call(), self.reset_ts());
            origin.edited_ts = Some(record.created_ts);
            origin.attach(&mut outcome.outputs);
            if let Some(descent) = self.state.store.descent {
                let descent = Descent { first_claim: None, ..descent };
                self.consumer.attach_keys(&descent, &mut outcome.outputs);
            }
        }
    }

    /// Adds a failed attempt to an outcome, and applies the version's retry policy: the record
    /// becomes a dead letter, or the current call becomes its retry. `after_ms` is the retry delay
    /// that the module has requested.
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
        let input = call.at.input;
        let policy = &self.consumer.inputs[input].policy;
        let (failed, is_last) = policy
            .fail(call.at.offset, Some(&before), self.outages.get(&input), result)
            .expect("the attempt failed");
        if let Some(outage) = policy.outage_after(result, &failed) {
            self.outages.insert(input, outage);
        }

        if is_last {
            let lineage = self.state.store.descent.map(|descent| descent.lineage);
            let call = Call { lineage, ..self.call().clone() };
            let dead_letter = self.consumer.dead_letter(&call, &failure, &failed, self.reset_ts());
            outcome.decision = Decision::DeadLettered(reason);
            outcome.timer_value = self.timer_value();
            outcome.dead_letter = Some(Box::new(dead_letter));
            outcome.failures.push(AttemptFailure { failure, retry_after_ms: None });
        } else {
            outcome.decision = Decision::Retried(reason);
            outcome.failures.push(AttemptFailure { failure, retry_after_ms: after_ms });
            let current = self.current.as_mut().expect("an attempt has begun");
            current.call.retry(failed.retry_at, failed);
        }
    }

    /// Returns when the cursor of the current call's partition was last reset, or `None` if it
    /// never was.
    fn reset_ts(&self) -> Option<Timestamp> {
        let ReplayContext { db, record, .. } = self.replay.as_ref()?;
        let source = self.consumer.inputs[self.call().at.input].source;
        db.views.cursor(LaneId { deployment: record.deployment, source })?.record.reset_ts
    }
}

/// Creates an empty state, which can spill to disk in a replay, and stays in memory in a module
/// test.
fn empty_state(replay: Option<&ReplayContext>) -> Arc<LaneState> {
    match replay {
        Some(replay) => scratch_state(&replay.db),
        None => LaneState::in_memory(),
    }
}
