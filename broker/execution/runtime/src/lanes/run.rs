//! Executes a *run*: a sequence of records and timers of one lane, handled one after the other on a
//! worker thread.
//!
//! The `order` module decides which record or timer is next. This module invokes the consumer
//! module for it, and settles the outcome. A run ends when it exhausts its records or its budget,
//! or at a record that blocks the rest. Its result becomes one commit. Its only IO is reading the
//! cache of the module's state.
//!
//! An *input* is a partition that the lane reads, identified by its index. A *decision* is the
//! stored result of an attempt, which replays and traces read.

mod batch;
mod blocker;
mod budget;
mod http_calls;
mod order;
mod records;
mod stream;

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use logmill_model::{
    BatchPacker, DeadLetter, DiskLevel, FailureReason, LogLevel, Offset, PartitionId, RecordView,
    Timestamp, VerdictRef,
};
use logmill_state::database::Database;
use logmill_state::delivery::{Delivery, ExpiryPolicy, InputOffset, RecordInfo, Settlement};
use logmill_state::internal::{DecisionsRecord, RecordWrite, TopicRecord};
use logmill_state::seed::key_hash;
use logmill_state::views::catalog::CatalogCopy;
use logmill_wasm::Failure;
use logmill_wire::{Decision, MalformedShare};

use crate::requests::withheld::Withheld;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use super::blocker::Blocker;
use super::breaker::{Circumstances, RunStreak};
use super::call::{Call, CallOutcome, LaneContext, borrow};
use super::lineages::LineageNeeds;
use super::read::Batches;
use super::store::{ReadError, RunStore, WriteSet};
use super::traced::{TracedAttempt, continue_http_call, continued_request};
use crate::calls::history::{OpenHistory, list_calls};
use crate::calls::pending::StartChange;
use crate::calls::sweep::ObsoleteHistory;
use crate::modules::handler::Handler;
use crate::modules::malformed;
use crate::modules::outputs::{BatchAccumulator, Writes};

pub(super) use budget::RunBudget;
pub(super) use http_calls::HttpCallUpdate;
pub(super) use order::RunOrder;
pub use records::OpenBatch;
pub(super) use stream::{Observation, StreamRun};

/// Everything that a run needs on its worker thread, and the result that it has collected so far.
pub(super) struct Run {
    pub(super) context: Arc<LaneContext>,
    pub(super) catalog: Arc<CatalogCopy>,
    /// The definition of each [topic that the module may write
    /// to](crate::modules::outputs::Grants::topics); `None` for one that does not exist.
    pub(super) topics: Vec<Option<Arc<TopicRecord>>>,
    pub(super) lineages: Arc<LineageNeeds>,
    /// The module instance; `None` if there is none yet, or if the last one was lost.
    pub(super) handler: Option<Box<dyn Handler>>,
    /// Whether the lane's last invocation lost its instance. The lane then starts a new one instead
    /// of taking an idle one. Otherwise each retry of a record that traps would destroy the
    /// instance that the other lanes are using.
    pub(super) must_replace_instance: bool,
    /// The cursor and parked records of each input, taken from the lane for the duration of the
    /// run.
    pub(super) deliveries: Vec<Delivery>,
    /// The time-to-live policy of each input's topic.
    pub(super) expiry: Vec<ExpiryPolicy>,
    pub(super) store: RunStore,
    /// The clocks and watermarks of a stream module; `None` for other modules.
    pub(super) stream: Option<StreamRun>,
    /// A record whose attempt has already failed. The run settles it without invoking the module.
    pub(super) failed: Option<(InputOffset, Failure)>,
    /// The offsets that were in flight when the process crashed, each range with its input index.
    /// The run parks these records, to be handled in isolation.
    pub(super) suspects: Vec<(usize, Range<Offset>)>,
    /// The HTTP call histories that are no longer needed, which the run deletes before its first
    /// record.
    pub(super) obsolete_histories: Vec<ObsoleteHistory>,
    /// How full the disk was when the run was built. On a full disk, the run ends before the first
    /// record that writes anything.
    pub(super) disk_level: DiskLevel,
    /// Used only to check whether there is memory for a delayed output.
    pub(super) db: Arc<Database>,
    pub(super) budget: RunBudget,
    pub(super) order: RunOrder,
    /// The partitions that the current record has written to.
    pub(super) written: Vec<PartitionId>,
    pub(super) result: RunResult,
}

/// A run that waits for a worker thread. Either the thread takes it to execute it, or the lane
/// takes it back when it is stopped.
#[derive(Clone)]
pub(super) struct QueuedRun(Arc<Mutex<Option<(Run, Batches)>>>);

/// A run's contribution to its commit, besides the changes to its [`Delivery`]s.
#[derive(Default)]
pub(super) struct RunResult {
    /// The outputs and dead letters.
    pub(super) outputs: BatchAccumulator,
    /// The records of the timers that have fired.
    pub(super) timers: BatchPacker,
    /// Whether one of the fired timers was parked, so that a later attempt will read its record.
    pub(super) has_failed_timers: bool,
    /// The changes of the module's state, and the claims.
    pub(super) write_set: WriteSet,
    /// The changes to the deployment's pending HTTP calls and reserved idempotency keys that follow
    /// once the commit is durable, one for each handled record that has HTTP calls.
    pub(super) http_calls: Vec<HttpCallUpdate>,
    /// The changes of whether calls may have begun, in a commit that no run has produced.
    pub(super) call_starts: Vec<StartChange>,
    /// Whether a record has ended without committing the idempotency keys that it had reserved
    /// while it waited for an HTTP call, so that they become free.
    pub(super) frees_claims: bool,
    /// The error that occurred if the state failed while the run changed an HTTP call history.
    /// Nothing of the run may then be committed.
    pub(super) aborted_by: Option<ReadError>,
    /// The decision of each attempt; `None` if no run produced this result, or once the commit has
    /// taken them.
    pub(super) decisions: Option<DecisionsRecord>,
    /// How many records and timers were handled or parked.
    pub(super) records: usize,
    /// The last record or timer that was settled.
    pub(super) last: Option<InputOffset>,
    pub(super) times: Times,
    pub(super) streak: RunStreak,
    /// How many records got their final outcome, and how many of them were malformed.
    pub(super) malformed: MalformedShare,
    /// The condition that ended the run early, and that would end the next run at once.
    pub(super) blocker: Option<Blocker>,
}

/// The counts and timings of a run, for metrics.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Times {
    /// The number of module invocations.
    pub(super) invocations: u64,
    /// The duration of the first invocation, as a sample: timing every one is too expensive.
    pub(super) first_invocation: Option<Duration>,
    /// The duration of the whole run, without its wait for a thread.
    pub(super) run: Duration,
}

/// The attempt that a run is currently making.
#[derive(Default)]
struct Attempt {
    /// The module invocation; `None` before the first attempt and after the last.
    call: Option<Call>,
    /// When the invocation began; `None` unless it is timed for metrics.
    started: Option<Instant>,
    /// The attempt's span, if its record belongs to a trace.
    traced: Option<Box<TracedAttempt>>,
}

impl Attempt {
    fn call(&self) -> &Call {
        self.call.as_ref().expect("an attempt has begun")
    }
}

impl QueuedRun {
    pub(super) fn new(run: Run, batches: Batches) -> Self {
        Self(Arc::new(Mutex::new(Some((run, batches)))))
    }

    fn take(&self) -> Option<(Run, Batches)> {
        self.0.lock().take()
    }

    /// Executes the run on the current thread, with an instance of the module. Returns `None` if
    /// the lane has taken the run back.
    pub(super) fn execute(&self) -> Option<Run> {
        let (mut run, batches) = self.take()?;
        let instances = &run.context.instances;
        let (slot, instance) =
            if run.must_replace_instance { (instances.new_slot(), None) } else { instances.take() };
        run.handler = instance;
        let mut run = run.execute(batches);
        run.context.instances.put(slot, run.handler.take());
        Some(run)
    }

    /// Waits until the lane is stopped, and then takes the run back. Returns `None` if a thread has
    /// already started it.
    pub(super) async fn take_back(&self, stop: &CancellationToken) -> Option<Run> {
        stop.cancelled().await;
        self.take().map(|(run, _)| run)
    }
}

impl Run {
    /// Handles the records in `batches` until the run ends, and returns the run with its result.
    pub(super) fn execute(mut self, batches: Batches) -> Self {
        // Exclude the time spent waiting for a worker.
        self.budget.started = Instant::now();
        let now = self.context.clock.now();
        let spec = self.context.spec();
        self.result.outputs = BatchAccumulator::for_run();
        self.result.streak = self.context.breaker.begin_run();
        self.result.decisions = Some(DecisionsRecord {
            had_state: !self.store.state.is_empty(),
            history_ts: self.deliveries[0].cursor().history_ts(),
            ..DecisionsRecord::new(spec.source, spec.version, now)
        });

        if let Err(blocker) = self.start(batches, now) {
            self.end_before(blocker);
        }
        self.delete_obsolete_histories();

        let mut attempt = Attempt::default();
        while self.begin_next(&mut attempt) {
            self = self.invoke_batch(std::mem::take(&mut attempt));
        }

        self.finish_stream();
        // Frees the batches, and clears this run's entries in the file of records in flight.
        self.order = RunOrder::default();
        self.result.write_set = self.store.take();
        self.result.times.run = self.budget.started.elapsed();
        self
    }

    /// Begins the next attempt that needs the module, and settles those before it that do not.
    /// Returns `false` at the end of the run.
    fn begin_next(&mut self, attempt: &mut Attempt) -> bool {
        loop {
            if let Err(blocker) = self.next_invocation(&mut attempt.call) {
                self.end_before(blocker);
            }
            let Some(call) = &attempt.call else { return false };

            let failure = self.known_failure(call);
            let spec = &self.context.inputs[call.at.input];
            attempt.traced = TracedAttempt::begin(
                spec,
                &self.context.clock,
                &call.record,
                call.at.offset,
                call.attempt(),
            )
            .map(Box::new);
            attempt.started = self.result.times.first_invocation.is_none().then(Instant::now);

            self.store.claims.set_arrival(self.arrival(call));
            let reset_ts = self.deliveries[call.at.input].cursor().reset_ts;
            self.store.descent =
                self.lineages.has_any.then(|| self.context.descent(call, reset_ts));
            match self.context.prepare(&mut self.store, call, failure) {
                Ok(None) => {
                    let hook = self.context.before_call.as_ref();
                    let Some(verdict) =
                        hook.and_then(|hook| hook(&self.context.attempt(call).to_message()))
                    else {
                        return true;
                    };
                    self.conclude(&Arc::clone(&self.context), attempt, borrow(&Ok(verdict)));
                }
                Ok(Some(mut outcome)) => self.settle(attempt, &mut outcome),
                Err(blocker) => self.end_before(blocker),
            }
        }
    }

    /// Returns when the lane was last given an invocation's record: by its append, a reset or a redrive.
    fn arrival(&self, call: &Call) -> Timestamp {
        let delivery = &self.deliveries[call.at.input];
        let parked = call.dead_letter.as_ref().and_then(|_| delivery.parked_record(call.at.offset));
        let again = delivery.cursor().reset_ts.max(parked.and_then(|parked| parked.redriven_ts));
        call.append_ts.max(again).unwrap_or(call.now)
    }

    /// Returns the failure of an attempt that fails without invoking the module: its outputs were
    /// rejected in an earlier commit, it keeps crashing the process, or its record has expired.
    fn known_failure(&mut self, call: &Call) -> Option<Failure> {
        if let Some((_, failure)) = self.failed.take_if(|(at, _)| *at == call.at) {
            return Some(failure);
        }
        let may_expire =
            call.dead_letter.is_none() && call.timer().is_none() && call.history.is_none();
        if !may_expire {
            return None;
        }
        self.expiry[call.at.input].check(call.append_ts?, call.hops, &call.record, call.now)
    }

    /// Checks the module's result, and settles the attempt with it. `context` is a second reference
    /// to the run's context, so that the outputs can borrow it.
    fn conclude(
        &mut self,
        context: &LaneContext,
        attempt: &Attempt,
        result: Result<VerdictRef<'_>, Failure>,
    ) {
        match context.conclude(&mut self.store, attempt.call(), result) {
            Ok(ref mut outcome) => self.settle(attempt, outcome),
            Err(blocker) => self.end_before(blocker),
        }
    }

    /// Settles an attempt: updates the record's cursor, and adds its outputs, decision and state
    /// changes to the run's result. Ends the run instead if the outcome cannot be written now.
    fn settle(&mut self, attempt: &Attempt, outcome: &mut CallOutcome<Writes<'_>>) {
        let call = attempt.call();
        let Attempt { started, traced, .. } = attempt;
        let InputOffset { input, offset } = call.at;
        if outcome.failure().is_some_and(|failure| failure.reason == FailureReason::Expired)
            && self.expiry[input].drops()
        {
            *outcome = CallOutcome::Expired;
        }

        let duration = started.map(|started| started.elapsed());
        if let Some(traced) = traced {
            traced.end(&self.context.inputs[input], outcome.failure());
        }

        let result = outcome.result(|| self.context.clock.now());
        if let Some(blocker) = self.find_blocker(call.at, outcome, result) {
            return self.end_before(blocker);
        }

        let delivery = &mut self.deliveries[input];
        let is_new = offset >= delivery.cursor().next;
        let mut dead_letter = None;
        if call.dead_letter.is_some()
            && let Some(parked) = delivery.parked_record(offset)
        {
            dead_letter = parked.dead_letter();
        }
        let settlement = delivery.settle(offset, result, || record_info(offset, &call.record));
        self.order.has_parked |= settlement == Settlement::Retry;
        if is_new {
            self.arrive(call, &settlement);
        } else {
            self.keep_clocks(call);
        }

        let decision = self.add(call, outcome, settlement, traced.as_deref());
        if let Some(dead_letter) = dead_letter
            && let Some(decisions) = &mut self.result.decisions
        {
            decisions.push_dead_letter(dead_letter);
        }

        self.result.times.count(decision, duration);
        if call.dead_letter.is_none() {
            self.result.streak.count(self.context.position(call.at), decision, || Circumstances {
                has_earlier_fault: call.failed.as_ref().is_some_and(|failed| failed.faults() > 0),
                is_overtaken: self.deliveries[input].is_overtaken(offset),
                has_waited: !is_new && call.history.is_none(),
                has_failed_call: self.store.calls.open().is_some_and(OpenHistory::has_failed_call),
            });
        }
        if call.timer().is_none() {
            malformed::count(&mut self.result.malformed, decision);
        }
        self.result.last = Some(call.at);
        self.budget.bytes += match self.store.calls.open() {
            Some(_) => self.settle_with_http_calls(call, decision),
            None => self.store.settle(decision, self.result.decisions.as_mut()),
        };

        self.count_record();
        self.order.is_over |= self.result.streak.requires_pause();
    }

    /// Counts a record that was handled or parked, and ends the run if its budget is exhausted.
    fn count_record(&mut self) {
        self.result.records += 1;
        self.share_with_new_records();
        self.order.is_over |= self.budget.is_exhausted(&self.result);
    }

    /// Adds an invocation's outputs or dead letter to the run's result, together with its decision.
    /// Returns that decision.
    fn add(
        &mut self,
        call: &Call,
        outcome: &mut CallOutcome<Writes<'_>>,
        settlement: Settlement,
        traced: Option<&TracedAttempt>,
    ) -> Decision {
        let mut attempt = call.attempt();
        let mut hash = None;
        self.written.clear();
        let decision = match (outcome, settlement) {
            (CallOutcome::Done(writes), _) => {
                hash = self.write_outputs(call, writes, traced);
                Decision::Done
            }
            (CallOutcome::Dropped(_), _) => Decision::Dropped,
            (CallOutcome::Duplicate, _) => Decision::Duplicate,
            (CallOutcome::TooManyHops, _) => Decision::TooManyHops,
            (CallOutcome::Expired, _) => Decision::Expired,
            (CallOutcome::Waiting(_), _) => {
                if let Some(request) = self.store.calls.new_request() {
                    continue_http_call(request, &call.record.to_record(), traced);
                }
                Decision::Waiting
            }
            (CallOutcome::Failed(failure, _), Settlement::DeadLetter(failed)) => {
                attempt = failed.attempts.max(1);
                let reset_ts = self.deliveries[call.at.input].cursor().reset_ts;
                let mut dead_letter = self.context.dead_letter(call, failure, &failed, reset_ts);
                if let Some(calls) = self.store.calls.open() {
                    DeadLetter::set_calls(&mut dead_letter.record, &list_calls(calls.history()));
                }
                if let Some(descent) = self.store.descent.filter(|descent| !descent.has_old_keys)
                    && self.lineages.dead_letters
                {
                    let again_ts = call.dead_letter.as_ref().map(|_| failed.last_failed_ts);
                    dead_letter.record.headers.push(descent.dead_letter(again_ts).to_header());
                }
                self.write(call, &dead_letter);
                Decision::DeadLettered(failure.reason)
            }
            (CallOutcome::Failed(failure, _), _) => Decision::Retried(failure.reason),
        };

        if let Some(decisions) = &mut self.result.decisions {
            let clocks = call.stream.as_ref().map(|stream| stream.clocks);
            decisions.begin(self.context.position(call.at), clocks, call.dead_letter.is_some());
            decisions.push(call.at.offset, attempt, decision, &self.written, hash);
            if call.failed.as_ref().is_some_and(|failed| failed.is_overdue()) {
                decisions.push_overdue();
            }
        }
        decision
    }

    /// Appends an invocation's outputs and HTTP requests to their batches. Returns the hash by
    /// which a replay compares them, which omits the trace headers because a replay lacks those.
    fn write_outputs(
        &mut self,
        call: &Call,
        writes: &mut Writes<'_>,
        traced: Option<&TracedAttempt>,
    ) -> Option<u32> {
        let trace = traced.map(TracedAttempt::header);
        let hash = match &mut self.result.decisions {
            Some(decisions) if writes.count() > 1 => {
                writes.hash_each(|own| decisions.output_hashes.push(own))
            }
            _ => writes.hash(),
        };

        let Writes { outputs, requests, were_sent } = writes;
        for ((grant, write), number) in outputs.iter_mut().zip(0..) {
            if let Some(descent) = &self.store.descent
                && self.lineages.outputs[*grant]
            {
                write.descend_from(descent, number);
            }
            let continued = trace.as_ref().and_then(|trace| write.with_default_header(trace));
            let write = continued.as_ref().unwrap_or(write);
            let topic = self.topics[*grant].as_ref().expect("a missing topic blocks the run");
            if let Some((due, decisions)) = write.deliver_at.zip(self.result.decisions.as_mut()) {
                decisions.delayed.push((topic.id, due));
            }
            self.written.push(self.result.outputs.add_borrowed(topic, write, call.at.offset.0));
        }

        if *were_sent {
            self.withhold(call, requests);
        }
        if !requests.is_empty() {
            let reset_ts = self.deliveries[call.at.input].cursor().reset_ts;
            self.context.origin(call, reset_ts).attach(requests);
            if let Some(descent) = &self.store.descent {
                self.context.attach_keys(descent, requests);
            }
            let source = call.record.to_record();
            for request in requests {
                let continued = continued_request(request, &source, traced);
                self.write(call, continued.as_ref().unwrap_or(request));
            }
        }
        hash
    }

    /// Flags a timer's HTTP requests so that they become dead letters instead of being sent. The
    /// timer had already sent requests before a repair armed it again.
    fn withhold(&mut self, call: &Call, requests: &mut [RecordWrite]) {
        let detail = "this timer had already made an HTTP request before a repair armed it again";
        self.context.log(call, LogLevel::Warn, &format!("withheld an HTTP request: {detail}"));
        let withheld = Withheld { reason: FailureReason::Conflicting, detail: detail.to_owned() };
        for request in requests {
            withheld.attach(&mut request.record);
        }
    }

    /// Appends a dead letter or an HTTP request to the run's outputs.
    fn write(&mut self, call: &Call, write: &RecordWrite) {
        let deployment = self.context.deployment_store.deployment();
        let partition =
            self.result.outputs.add_output(deployment, &self.catalog, write, call.at.offset.0);
        self.written.push(partition.expect("a missing topic blocks the run"));
    }

    /// Ends the run before the current record, releasing its claims without counting an attempt.
    fn end_before(&mut self, blocker: Blocker) {
        self.store.forget();
        self.result.blocker = Some(blocker);
        self.order.is_over = true;
    }
}

impl Times {
    /// Counts a settled attempt as an invocation, unless its decision shows that the module was
    /// skipped.
    fn count(&mut self, decision: Decision, duration: Option<Duration>) {
        match decision {
            Decision::Duplicate
            | Decision::Expired
            | Decision::TooManyHops
            | Decision::DeadLettered(FailureReason::Expired | FailureReason::Hops) => {}
            _ => {
                self.invocations += 1;
                self.first_invocation = self.first_invocation.or(duration);
            }
        }
    }
}

/// Returns the key hash under which a record is parked or leased.
pub(crate) fn record_info(offset: Offset, record: &impl RecordView) -> RecordInfo {
    RecordInfo::new(key_hash(record.key(), offset))
}
