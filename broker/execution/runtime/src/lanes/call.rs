//! Calls a consumer module for one record and classifies the outcome.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::limits::{CALL_OUTPUT_BYTES_MAX, DETAIL_BYTES_MAX, HOPS_MAX};
use logmill_model::{
    Backoff, Clocks, ConsumerSpec, DeadLetter, EncodedRecord, Envelope, FailureReason, Idempotency,
    IdempotencyScope, LogLevel, Message, MisplacedKeys, NoIdempotencyKey, Offset, Order, Output,
    Record, RecordView, RetryRequest, Timer, Timestamp, Verdict, VerdictRef,
};
use logmill_state::clock::Clock;
use logmill_state::delivery::{AttemptResult, FailedRecord, InputOffset};
use logmill_state::fingerprints::{self, Fingerprint};
use logmill_state::internal::{
    CallStage, FailedAttempts, RecordPosition, RecordWrite, StoredInput, VersionRecord,
};
use logmill_wasm::{Attempt, CallContext, Called, Failure, Seed};
use logmill_wire::Decision;
use tokio::sync::Semaphore;

use super::blocker::Blocker;
use super::breaker::CircuitBreaker;
use super::calls::CallsLoader;
use super::spec::LaneSpec;
use super::store::{Buffered, CallClaims, CallRules, ClaimCheck, RunEnd};
use super::stream::transit::Transit;
use super::stream::watermarks::{LaneActivities, is_in_future};
use super::stream::{StreamCall, StreamContext, TIMERS, fingerprint};
use crate::calls::history::OpenHistory;
use crate::lanes::deployment_store::DeploymentStore;
use crate::modules::handler::{Guest, Handler, HandlerFactory};
use crate::modules::in_flight::InFlightFile;
use crate::modules::instances::IdleInstances;
use crate::modules::outputs::{Grants, Writes};
use crate::modules::seed::SeedKey;
use crate::modules::workers::Workers;
use crate::requests::origin::Origin;

/// A hook that runs on each record before its consumer. A returned verdict replaces the call.
pub type BeforeCall = Arc<dyn Fn(&Message) -> Option<Verdict> + Send + Sync>;

/// Context shared by all calls of a consumer version in one lane.
#[derive(Clone)]
pub struct Consumer {
    /// One for each partition that the lane reads. A stream module's timers are the first.
    pub inputs: Vec<LaneSpec>,
    /// Set for a stream module.
    pub stream: Option<StreamContext>,
    /// When the version was deployed. Passed to `init` as the current time.
    pub created_ts: Timestamp,
    pub grants: Grants,
    pub(crate) call_rules: Arc<CallRules>,
    pub(crate) handlers: Arc<dyn HandlerFactory>,
    /// Runs before each call of the module, and may replace it.
    pub(crate) before_call: Option<BeforeCall>,
    /// The source of a record's idempotency key.
    pub(crate) idempotency: Idempotency,
    pub(crate) scope: IdempotencyScope,
    pub max_state_bytes: u64,
    pub seed_key: SeedKey,
}

/// Context shared by all runs of a lane.
pub(crate) struct LaneContext {
    pub(crate) consumer: Consumer,
    /// How many records a run handles before it commits.
    pub(crate) run_records: usize,
    pub(crate) clock: Clock,
    pub(crate) workers: Arc<Workers>,
    /// Tracks the records that runs are handling.
    pub(crate) in_flight: Arc<InFlightFile>,
    pub(crate) breaker: Arc<CircuitBreaker>,
    /// Limits the workers that the deployment may use at once.
    pub(crate) slots: Arc<Semaphore>,
    /// Shared by the lanes of the version.
    pub(crate) instances: Arc<IdleInstances<Box<dyn Handler>>>,
    pub(crate) deployment_store: Arc<DeploymentStore>,
    pub(crate) calls_loader: Arc<CallsLoader>,
    /// Shared by the lanes of a stream module whose partitions can become idle.
    pub(crate) activities: Option<Arc<LaneActivities>>,
    /// Shared by the lanes of a stream module in a cluster of several shards.
    pub(crate) transit: Option<Arc<Transit>>,
}

impl Deref for LaneContext {
    type Target = Consumer;

    fn deref(&self) -> &Consumer {
        &self.consumer
    }
}

/// A record or timer to handle.
#[derive(Clone)]
pub struct Call {
    pub at: InputOffset,
    /// Number of modules the record has passed through, excluding the hop of dead-lettering.
    pub hops: u8,
    /// For a timer, its record in the timers topic.
    pub record: EncodedRecord,
    /// `None` if the record was redriven from a dead letter that lacks it.
    pub append_ts: Option<Timestamp>,
    /// The dead letter that the record was read from, if it was redriven.
    pub dead_letter: Option<Box<Record>>,
    pub now: Timestamp,
    /// The failed attempts before this one.
    pub failed: Option<Box<FailedAttempts>>,
    /// Set for a stream module, by [`Consumer::set_clocks`].
    pub stream: Option<StreamCall>,
    /// Set if earlier runs at the record have made HTTP calls.
    pub history: Option<Arc<OpenHistory>>,
}

impl Call {
    /// The first attempt at a record of the batch with this envelope.
    #[inline]
    pub fn new(
        at: InputOffset,
        envelope: &Envelope,
        record: EncodedRecord,
        now: Timestamp,
    ) -> Self {
        Self {
            at,
            hops: envelope.hops,
            record,
            append_ts: Some(envelope.append_ts),
            dead_letter: None,
            now,
            failed: None,
            stream: None,
            history: None,
        }
    }

    /// Converts a call on a redriven dead letter so that the module gets the original record.
    pub fn into_redriven(mut self) -> Self {
        let dead_letter = self.record.to_record();
        self.record = EncodedRecord::new(&DeadLetter::original(&dead_letter));
        self.append_ts =
            DeadLetter::from_record(&dead_letter).and_then(|letter| letter.source_append_ts);
        // A record that was stopped at the hop limit would otherwise be stopped again at once.
        let is_at_limit = DeadLetter::is_for_hops(&dead_letter);
        let hops = if is_at_limit { 0 } else { self.hops.saturating_sub(1) };
        Self { dead_letter: Some(Box::new(dead_letter)), hops, ..self }
    }

    /// Prepares the next attempt at the same record.
    pub fn retry(&mut self, now: Timestamp, failed: FailedAttempts) {
        self.now = now;
        self.failed = Some(Box::new(failed));
        if let Some(stream) = &mut self.stream {
            stream.is_firing = false;
        }
    }

    /// The number of the attempt, from 1.
    pub fn attempt(&self) -> u32 {
        self.failed.as_ref().map_or(1, |failed| failed.attempts.saturating_add(1))
    }

    pub fn timer(&self) -> Option<&Timer> {
        self.stream.as_ref()?.timer.as_deref()
    }

    /// The record's event time, if it can advance a watermark. Only such a record keeps its partition from
    /// becoming idle.
    pub fn watermark_time(&self) -> Option<Timestamp> {
        let event_ts = self.stream.as_ref().filter(|stream| stream.has_own_time)?.event_ts;
        (!is_in_future(event_ts, self.append_ts.unwrap_or_default())).then_some(event_ts)
    }

    /// A number that tells the record from another one at its offset, as after a restore.
    fn identity(&self) -> Option<Timestamp> {
        self.timer().map(|timer| Timestamp(fingerprint(timer))).or(self.append_ts)
    }
}

/// The outcome of a call, or the reason it was skipped.
pub enum CallOutcome<T> {
    /// Succeeded with these outputs.
    Done(T),
    /// Dropped by the module, with an optional reason.
    Dropped(String),
    /// Skipped: an earlier record has the same idempotency key.
    Duplicate,
    /// Skipped and dropped: it is the dead letter of a record that has exceeded the hop limit.
    TooManyHops,
    /// Skipped and dropped: the record's TTL has expired.
    Expired,
    /// Failed, with the retry delay that the module requested, in milliseconds.
    Failed(Failure, Option<u64>),
    /// The module has made the HTTP call with this ticket, and must run again with its result.
    Waiting(u32),
}

impl CallOutcome<Writes<'_>> {
    pub(super) fn failure(&self) -> Option<&Failure> {
        if let Self::Failed(failure, _) = self { Some(failure) } else { None }
    }

    /// Converts to an [`AttemptResult`], timestamping a failure with `now`.
    pub(crate) fn result(&self, now: impl FnOnce() -> Timestamp) -> AttemptResult {
        match self {
            Self::Done(outputs) => AttemptResult::Done { outputs: outputs.count() as u64 },
            Self::Dropped(_) | Self::TooManyHops => AttemptResult::Dropped,
            Self::Duplicate => AttemptResult::Duplicate,
            Self::Expired => AttemptResult::Expired,
            Self::Waiting(ticket) => AttemptResult::Waiting { ticket: *ticket },
            // The retry delay counts from the failure, not from the start of the attempt.
            Self::Failed(Failure { reason, .. }, after_ms) => {
                AttemptResult::Failed { reason: *reason, at: now(), after_ms: *after_ms }
            }
        }
    }
}

impl Consumer {
    /// Creates the context for a deployment version in the lane with these inputs.
    pub fn new(
        inputs: Vec<LaneSpec>,
        stream: Option<StreamContext>,
        version: &VersionRecord,
        settings: &ConsumerSpec,
        guest: &Guest,
    ) -> Self {
        let grants = Grants::from_settings(&version.settings);
        let call_rules = CallRules {
            access: Arc::clone(&grants.http),
            is_ordered_by_key: settings.delivery.order != Order::Partition,
        };
        Self {
            inputs,
            stream,
            created_ts: version.created_ts,
            grants,
            call_rules: Arc::new(call_rules),
            handlers: Arc::new(guest.clone()),
            before_call: None,
            idempotency: settings.idempotency.clone(),
            scope: settings.idempotency_scope,
            max_state_bytes: guest.limits.max_state_bytes,
            seed_key: guest.seed_key,
        }
    }

    /// The first input, for the settings that all inputs share.
    pub fn spec(&self) -> &LaneSpec {
        &self.inputs[0]
    }

    pub fn position(&self, at: InputOffset) -> RecordPosition {
        self.inputs[at.input].position(at.offset)
    }

    /// A call as its module sees it.
    #[inline]
    pub fn attempt<'a>(&'a self, call: &'a Call) -> Attempt<'a> {
        let spec = &self.inputs[call.at.input];
        let (event_ts, clocks) = call
            .stream
            .as_ref()
            .map(|stream| (stream.event_ts, stream.visible_clocks()))
            .unwrap_or_default();
        Attempt {
            topic: &spec.topic,
            partition: spec.source.index,
            offset: call.at.offset,
            record: &call.record,
            timer: call.timer(),
            append_ts: call.append_ts,
            number: call.attempt(),
            is_last: call.attempt() >= spec.policy.max_attempts,
            first_failed_ts: call.failed.as_ref().map(|failed| failed.first_failed_ts),
            now: call.history.as_ref().map_or(call.now, |history| history.visible_time(call.now)),
            event_ts,
            clocks,
        }
    }

    /// Completes a call of a stream module on a stored record or timer. Other calls stay as they are.
    #[inline]
    pub fn set_clocks(&self, call: &mut Call, clocks: Clocks) {
        let Some(context) = &self.stream else { return };
        if call.at.input == TIMERS {
            call.hops = call
                .stream
                .insert(context.stored_timer_call(&call.record.to_record(), clocks))
                .hops;
        } else {
            call.stream = Some(context.record_call(&call.record, call.hops, clocks));
        }
    }

    /// As [`set_clocks`](Self::set_clocks).
    pub fn with_clocks(&self, mut call: Call, clocks: Clocks) -> Call {
        self.set_clocks(&mut call, clocks);
        call
    }

    /// Builds the call for the first attempt at a timer, whose record gets this offset.
    pub fn fire(&self, timer: Timer, offset: Offset, clocks: Clocks, now: Timestamp) -> Call {
        let at = InputOffset { input: TIMERS, offset };
        let record = timer.encode();
        let hops = timer.hops;
        let stream = self
            .stream
            .as_ref()
            .map(|context| StreamCall { is_firing: true, ..context.timer_call(timer, clocks) });
        Call {
            at,
            hops,
            record,
            append_ts: Some(now),
            dead_letter: None,
            now,
            failed: None,
            stream,
            history: None,
        }
    }

    /// The origin of a call's HTTP requests.
    pub fn origin(&self, call: &Call, reset_ts: Option<Timestamp>) -> Origin {
        Origin {
            source: self.inputs[call.at.input].source,
            offset: call.at.offset,
            append_ts: call.identity(),
            reset_ts,
            edited_ts: call.dead_letter.as_deref().and_then(DeadLetter::edited_ts),
        }
    }

    /// Describes the end of a run for its record's call history.
    pub fn run_end(
        &self,
        call: &Call,
        decision: Decision,
        reset_ts: Option<Timestamp>,
        reserved_claims: Vec<Fingerprint>,
    ) -> RunEnd {
        let stage = match decision {
            Decision::Waiting => CallStage::Waiting,
            Decision::Retried(_) => CallStage::Retrying,
            Decision::DeadLettered(_) => CallStage::DeadLetter(self.spec().dlq.clone()),
            _ => CallStage::Finished,
        };
        // The first call of each attempt copies the record, since a redrive may have edited it.
        let is_resumed = call.history.as_ref().is_some_and(|history| history.arrived().is_some());
        let input = (stage == CallStage::Waiting && !is_resumed).then(|| StoredInput {
            record: match &call.dead_letter {
                Some(dead_letter) => Record::clone(dead_letter),
                None => call.record.to_record(),
            },
            append_ts: call.append_ts,
            hops: call.hops,
        });
        let origin = Origin { edited_ts: None, ..self.origin(call, reset_ts) }.encode(0);
        RunEnd { stage, input, origin, reserved_claims }
    }

    /// Begins an attempt. Returns its outcome if the module is not to be called: the attempt has already
    /// failed, or the record is invalid, is a duplicate or exceeds the hop limit.
    #[inline]
    pub fn prepare(
        &self,
        store: &mut Buffered<impl CallClaims>,
        call: &Call,
        failure: Option<Failure>,
    ) -> Result<Option<CallOutcome<Writes<'static>>>, Blocker> {
        let position = self.position(call.at);
        let stream = self.stream.as_ref().zip(call.stream.as_ref());
        store.begin(position, call.now, call.record.key(), stream)?;
        store.calls.begin(&self.call_rules, position, call.now, call.history.as_deref());
        // A dead letter keeps its claims while a call is pinned, even if a reset has deleted its history.
        if let Some(letter) = &call.dead_letter
            && (call.history.is_some() || DeadLetter::lists_pinned_call(letter))
        {
            store.claims.pass_own_claims();
        }

        if call.hops > HOPS_MAX {
            return Ok(Some(self.stop_loop(call)));
        }
        if let Some(failure) = failure {
            return Ok(Some(CallOutcome::Failed(failure, None)));
        }
        let key = match self.find_invalid(call)? {
            Some(failure) => Err(failure),
            None => self.prepare_claims(store, call),
        };
        match key.map(|key| key.map_or(ClaimCheck::First, |key| store.claims.claim_declared(key))) {
            Ok(ClaimCheck::First) => Ok(None),
            Ok(ClaimCheck::Duplicate) => Ok(Some(match store.calls.find_omitted() {
                Some(failure) => self.fail(call, failure),
                None => CallOutcome::Duplicate,
            })),
            Ok(ClaimCheck::Waits(wait)) => Err(Blocker::Claim(wait)),
            Err(failure) => Ok(Some(self.fail(call, failure))),
        }
    }

    /// The outcome of a record that has passed through too many modules. It becomes a dead letter, but only once: a module
    /// that reads its own dead letters would otherwise loop forever.
    #[cold]
    fn stop_loop<T>(&self, call: &Call) -> CallOutcome<T> {
        let detail =
            format!("the record has passed through more than {HOPS_MAX} modules; check for a loop");
        if DeadLetter::is_for_hops(&call.record) {
            self.log(call, LogLevel::Warn, &format!("dropped a dead letter: {detail}"));
            return CallOutcome::TooManyHops;
        }
        self.fail(call, Failure { reason: FailureReason::Hops, detail, instance_lost: false })
    }

    /// Sets the scope of a call's claims, and returns the key that the broker claims for its record.
    #[inline]
    fn prepare_claims(
        &self,
        store: &mut Buffered<impl CallClaims>,
        call: &Call,
    ) -> Result<Option<Bytes>, Failure> {
        let scope = (self.scope == IdempotencyScope::Key)
            .then(|| self.placed_key(store, call).map(fingerprints::from_key));
        if let Some(scope) = &scope {
            store.set_scope(scope.clone());
        }
        if self.idempotency.is_none() || call.timer().is_some() {
            return Ok(None);
        }
        let key = self.idempotency.key_of(&call.record).map_err(|no_key| key_failure(&no_key))?;
        let Some(key) = key else { return Ok(None) };
        match scope.transpose()? {
            Some(record_key) if self.scopes_declared_keys() => {
                Ok(Some(fingerprints::scoped(record_key, &key).into()))
            }
            None if self.idempotency == Idempotency::Key && store.is_spread() => {
                self.placed_key(store, call).map(|_| Some(key))
            }
            _ => Ok(Some(key)),
        }
    }

    /// The key that the broker has claimed for a record that took effect.
    pub fn claimed_key(&self, record: &EncodedRecord) -> Option<Bytes> {
        let key = self.idempotency.key_of(record).ok()??;
        match self.scopes_declared_keys() {
            true => Some(fingerprints::scoped(fingerprints::from_key(record.key()?), &key).into()),
            false => Some(key),
        }
    }

    /// Whether the broker claims an idempotency key together with the record key. Not if they are the same.
    pub(crate) fn scopes_declared_keys(&self) -> bool {
        self.scope == IdempotencyScope::Key && self.idempotency != Idempotency::Key
    }

    /// The key of a call's record, if it is where the other records with this key are.
    fn placed_key<'c>(
        &'c self,
        store: &Buffered<impl CallClaims>,
        call: &'c Call,
    ) -> Result<&'c [u8], Failure> {
        let failure = |reason, detail: &str| Failure {
            reason,
            detail: format!("idempotency is per record key, but {detail}"),
            instance_lost: false,
        };
        let Attempt { topic, partition, record, .. } = self.attempt(call);
        let key = record.key().ok_or_else(|| {
            failure(FailureReason::MissingKey, "the record has no key; produce it with one")
        })?;
        // A stream module has its own check. A dead letter stays in its shard, and a redrive overrules this one.
        let is_exempt = || {
            call.timer().is_some()
                || self
                    .stream
                    .as_ref()
                    .is_some_and(|stream| stream.spec.misplaced_keys != MisplacedKeys::Allow)
                || call.dead_letter.is_some()
                || record.find_control(DeadLetter::MARKER).is_some()
        };
        if store.is_misplaced(topic, partition, key) && !is_exempt() {
            return Err(failure(
                FailureReason::InvalidRecord,
                "the record is not in the partition of its key; let its producer partition by murmur2 (in librdkafka: partitioner=murmur2_random)",
            ));
        }
        Ok(key)
    }

    /// Returns why a stream module cannot get a record: it has no event time, or is in the wrong lane.
    #[inline]
    fn find_invalid(&self, call: &Call) -> Result<Option<Failure>, Blocker> {
        let Some((context, stream)) = self.stream.as_ref().zip(call.stream.as_ref()) else {
            return Ok(None);
        };
        let spec = &self.inputs[call.at.input];
        let (topic, partition) = (&spec.topic, spec.source.index);
        if let Some((partitioners, key)) = context.partitioners.as_ref().zip(call.record.key())
            && call.at.input != TIMERS
            && let Err(why) = partitioners.check(key, partition)
        {
            if context.spec.misplaced_keys == MisplacedKeys::Halt {
                let record = format!("{topic}/{partition} offset {}", call.at.offset);
                return Err(Blocker::MisplacedKey { record, why });
            }
            let reason = FailureReason::Rejected;
            return Ok(Some(Failure { reason, detail: why.to_string(), instance_lost: false }));
        }
        Ok(stream.invalid.as_deref().cloned())
    }

    pub fn log(&self, call: &Call, level: LogLevel, text: &str) {
        self.spec().log.write(call.now, level, Some(&self.attempt(call).to_message()), text);
    }

    /// Returns the instance, creating it if there is none.
    pub fn instance<'h>(
        &self,
        handler: &'h mut Option<Box<dyn Handler>>,
        call: &Call,
    ) -> Result<&'h mut Box<dyn Handler>, Blocker> {
        match handler {
            Some(instance) => Ok(instance),
            None => {
                let mut log = |level: LogLevel, text: &str| self.log(call, level, text);
                // Identical for every instance of the version, regardless of the record.
                let now = self.created_ts;
                let context =
                    CallContext { now, seed: self.init_seed(), log: &mut log, state: None };
                Ok(handler.insert(self.handlers.instantiate(context).map_err(Blocker::Init)?))
            }
        }
    }

    /// Separates a module's result from a call that must be repeated, and drops the instance if the call was interrupted or
    /// has trapped. The caller has already removed an instance that [needs a replacement](Handler::needs_replacement).
    pub fn returned(
        handler: &mut Option<Box<dyn Handler>>,
        store: &mut Buffered<impl CallClaims>,
        called: Result<Called, Failure>,
    ) -> Result<Result<Verdict, Failure>, Blocker> {
        let result = match called {
            Ok(Called::Verdict(verdict)) => return Ok(Ok(verdict)),
            Err(failure) if !failure.instance_lost => return Ok(Err(failure)),
            Err(failure) => Ok(Err(failure)),
            Ok(Called::Busy) => return Err(Blocker::Claim(store.claims.take_wait())),
            Ok(Called::Canceled) => Err(Blocker::Canceled),
            Ok(Called::StateUnavailable) => Err(store.take_read_error().into()),
        };
        *handler = None;
        result
    }

    /// Ends a run with the module's result: logs it, and checks its outputs and the state's size. The result is ignored if
    /// an HTTP call is pending.
    #[inline]
    pub fn conclude<'a>(
        &'a self,
        store: &mut Buffered<impl CallClaims>,
        call: &Call,
        result: Result<VerdictRef<'a>, Failure>,
    ) -> Result<CallOutcome<Writes<'a>>, Blocker> {
        if let Some(history) = store.calls.open() {
            if store.calls.awaited().is_some() {
                if !history.is_stored() && store.state.bytes() > self.max_state_bytes {
                    return Err(self.state_full());
                }
                return Ok(CallOutcome::Waiting(history.next_ticket()));
            }
            if matches!(result, Ok(Verdict::Done(_) | Verdict::Drop(_)))
                && let Some(failure) = store.calls.find_omitted()
            {
                return Ok(self.fail(call, failure));
            }
        }

        let failure = |reason, detail| Failure { reason, detail, instance_lost: false };
        Ok(match result {
            Ok(Verdict::Done(outputs)) => {
                let hops = call.hops.saturating_add(1);
                match self.grants.check(
                    outputs,
                    &call.record,
                    hops,
                    self.input_time(call),
                    call.now,
                ) {
                    // A record with calls was checked before its first one. It must finish, so that its history is freed.
                    Ok(_)
                        if store.state.exceeds(self.max_state_bytes)
                            && store.calls.open().is_none() =>
                    {
                        return Err(self.state_full());
                    }
                    Ok(writes) if let Some(failure) = check_size_with_responses(store, &writes) => {
                        self.failed(call, failure, None)
                    }
                    Ok(mut writes) => {
                        if call.stream.is_some() {
                            let sending = call.timer().filter(|_| !writes.requests.is_empty());
                            writes.were_sent =
                                store.state.follow_rearmed(call.record.key(), sending)?;
                        }
                        CallOutcome::Done(writes)
                    }
                    Err(failure) => self.failed(call, failure, None),
                }
            }
            Ok(Verdict::Drop(why)) => CallOutcome::Dropped(why),
            Ok(Verdict::DeadLetter(reason)) => {
                self.log(call, LogLevel::Warn, &format!("rejected: {reason}"));
                self.failed(call, failure(FailureReason::Rejected, reason), None)
            }
            Ok(Verdict::Retry(RetryRequest { after_ms, reason })) => {
                self.log(call, LogLevel::Warn, &format!("retry requested: {reason}"));
                match after_ms {
                    Some(ms) if ms > Backoff::MS_MAX => {
                        let detail = format!("retry delay must be at most 7 days, got {ms} ms");
                        self.failed(call, failure(FailureReason::InvalidOutput, detail), None)
                    }
                    _ => self.failed(call, failure(FailureReason::Retry, reason), after_ms),
                }
            }
            Err(failure) => self.fail(call, failure),
        })
    }

    /// Ends an attempt that has no verdict.
    #[cold]
    fn fail<T>(&self, call: &Call, failure: Failure) -> CallOutcome<T> {
        self.log(call, LogLevel::Error, &format!("attempt failed: {failure}"));
        self.failed(call, failure, None)
    }

    /// Adds an attempt to the deployment's recent failures.
    #[cold]
    fn failed<T>(&self, call: &Call, failure: Failure, after_ms: Option<u64>) -> CallOutcome<T> {
        self.spec().log.failures.add(call.now, self.position(call.at), call.attempt(), &failure);
        CallOutcome::Failed(failure, after_ms)
    }

    pub(crate) fn state_full(&self) -> Blocker {
        let deployment = self.spec().deployment.clone();
        Blocker::StateFull { deployment, bytes_max: self.max_state_bytes }
    }

    fn init_seed(&self) -> Seed {
        self.seed_key.for_init(self.created_ts)
    }

    pub fn call_seed(&self, call: &Call) -> Seed {
        let lane = self.inputs[call.at.input].policy.seed;
        // A replay of another version gives timers other offsets.
        let offset = if call.timer().is_some() { 0 } else { call.at.offset.0 };
        self.seed_key.for_call(lane, offset, call.identity().unwrap_or_default())
    }

    /// The time that a call's outputs inherit: its event time if the deployment has one, and otherwise the
    /// create time of its record or timer.
    fn input_time(&self, call: &Call) -> Timestamp {
        match self.stream.as_ref().zip(call.stream.as_ref()) {
            Some((context, stream)) if !context.spec.event_time.is_none() => stream.event_ts,
            _ => call.record.create_ts(),
        }
    }

    /// Builds a record's dead letter. A redriven record keeps its earlier history.
    pub fn dead_letter(
        &self,
        call: &Call,
        failure: &Failure,
        failed: &FailedAttempts,
        reset_ts: Option<Timestamp>,
    ) -> RecordWrite {
        let record = call.record.to_record();
        let failed_record = FailedRecord {
            offset: call.at.offset,
            append_ts: call.append_ts,
            hops: call.hops,
            record: call.dead_letter.as_deref().unwrap_or(&record),
            is_redriven: call.dead_letter.is_some(),
        };
        self.inputs[call.at.input].dead_letter_origin(reset_ts).dead_letter(
            failed_record,
            failure,
            failed,
        )
    }
}

/// Returns a failure if the outputs of a run and the responses to its calls do not fit into one commit.
#[inline]
fn check_size_with_responses<C>(store: &Buffered<C>, writes: &Writes<'_>) -> Option<Failure> {
    let bytes = store.calls.open()?.history().response_bytes() + writes.bytes();
    if bytes <= CALL_OUTPUT_BYTES_MAX {
        return None;
    }
    let detail = format!(
        "the outputs and the responses to the calls must have at most {CALL_OUTPUT_BYTES_MAX} bytes together, got {bytes}"
    );
    Some(Failure { reason: FailureReason::InvalidOutput, detail, instance_lost: false })
}

/// Borrows the outputs of a module's result.
pub fn borrow(result: &Result<Verdict, Failure>) -> Result<VerdictRef<'_>, Failure> {
    result.as_ref().map(|verdict| verdict.map(Output::borrowed)).map_err(Failure::clone)
}

/// Builds the failure for a missing or oversized idempotency key.
fn key_failure(no_key: &NoIdempotencyKey) -> Failure {
    let reason = match no_key {
        NoIdempotencyKey::Missing(_) => FailureReason::MissingKey,
        NoIdempotencyKey::TooLong { .. } => FailureReason::InvalidRecord,
    };
    let mut detail = no_key.to_string();
    detail.truncate(detail.floor_char_boundary(DETAIL_BYTES_MAX));
    Failure { reason, detail, instance_lost: false }
}
