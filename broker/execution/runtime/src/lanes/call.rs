//! Calls a consumer module for one record and classifies the outcome.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use logmill_catalog::Catalog;
use logmill_model::limits::{DETAIL_BYTES_MAX, HOPS_MAX};
use logmill_model::{
    Backoff, Clocks, ConsumerSpec, DeadLetter, Envelope, FailureReason, Idempotency,
    IdempotencyScope, LogLevel, Message, MisplacedKeys, NoIdempotencyKey, Offset, Record,
    RetryRequest, Timer, Timestamp, TopicName, Verdict,
};
use logmill_state::clock::Clock;
use logmill_state::commit::fingerprints;
use logmill_state::delivery::{AttemptResult, FailedRecord, InputOffset, RecordWrite};
use logmill_state::internal::{FailedAttempts, RecordPosition, VersionRecord};
use logmill_wasm::{CallContext, Called, Failure, Seed};
use tokio::sync::Semaphore;

use super::breaker::CircuitBreaker;
use super::run::Blocker;
use super::spec::LaneSpec;
use super::store::{CallClaims, CallStore, ClaimCheck};
use super::stream::transit::Transit;
use super::stream::watermarks::{LaneActivities, is_in_future};
use super::stream::{StreamCall, StreamContext, TIMERS, fingerprint};
use crate::lanes::deployment_store::DeploymentStore;
use crate::modules::handler::{Guest, Handler, HandlerFactory};
use crate::modules::in_flight::InFlightFile;
use crate::modules::outputs::{Grants, demote_inherited_keys};
use crate::modules::seed::SeedKey;
use crate::modules::workers::Workers;
use crate::request_origin::{Origin, key_of};

/// A hook that runs on each record before its consumer. A returned verdict replaces the call.
pub type BeforeCall = Arc<dyn Fn(&Message) -> Option<Verdict> + Send + Sync>;

/// Context shared by all calls of a consumer version in one lane.
pub struct Consumer {
    /// One for each partition that the lane reads. A stream module's timers are the first.
    pub inputs: Vec<LaneSpec>,
    /// Set for a stream module.
    pub stream: Option<StreamContext>,
    /// When the version was deployed. Passed to `init` as the current time.
    pub created_ts: Timestamp,
    pub grants: Grants,
    pub(crate) handlers: Arc<dyn HandlerFactory>,
    /// Runs before each call of the module, and may replace it.
    pub(crate) before_call: Option<BeforeCall>,
    /// The source of a record's idempotency key.
    pub(crate) idempotency: Idempotency,
    pub(crate) scope: IdempotencyScope,
    /// How long a claimed key is kept.
    pub window_ms: u64,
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
    pub(crate) deployment_store: Arc<DeploymentStore>,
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
pub struct Call {
    pub at: InputOffset,
    /// Number of modules the record has passed through, excluding the hop of dead-lettering.
    pub hops: u8,
    /// The message passed to the module; for a timer, its record.
    pub message: Message,
    /// The dead letter that the record was read from, if it was redriven.
    pub dead_letter: Option<Box<Record>>,
    pub now: Timestamp,
    /// The failed attempts before this one.
    pub failed: Option<FailedAttempts>,
    /// Set for a stream module, by [`Consumer::with_clocks`].
    pub stream: Option<StreamCall>,
}

impl Call {
    /// Converts a call on a redriven dead letter so that the module gets the original record.
    pub fn into_redriven(mut self) -> Self {
        let original = DeadLetter::original(&self.message.record);
        let dead_letter = std::mem::replace(&mut self.message.record, original);
        self.message.append_ts =
            DeadLetter::from_record(&dead_letter).and_then(|letter| letter.source_append_ts);
        Self { dead_letter: Some(Box::new(dead_letter)), hops: self.hops.saturating_sub(1), ..self }
    }

    /// Prepares the next attempt at the same record.
    pub fn retry(&mut self, now: Timestamp, failed: FailedAttempts) {
        self.now = now;
        self.message.attempt = failed.attempts.saturating_add(1);
        self.message.first_failed_ts = Some(failed.first_failed_ts);
        self.failed = Some(failed);
        if let Some(stream) = &mut self.stream {
            stream.is_firing = false;
        }
    }

    pub fn timer(&self) -> Option<&Timer> {
        self.stream.as_ref()?.timer.as_deref()
    }

    /// The record's event time, if it can advance a watermark. Only such a record keeps its partition from
    /// becoming idle.
    pub fn watermark_time(&self) -> Option<Timestamp> {
        let event_ts = self.stream.as_ref().filter(|stream| stream.has_own_time)?.event_ts;
        (!is_in_future(event_ts, self.message.append_ts.unwrap_or_default())).then_some(event_ts)
    }

    /// A number that tells the record from another one at its offset, as after a restore.
    fn identity(&self) -> Option<Timestamp> {
        self.timer().map(|timer| Timestamp(fingerprint(timer))).or(self.message.append_ts)
    }
}

/// The outcome of a call, or the reason it was skipped.
pub enum CallOutcome {
    /// Succeeded with these outputs.
    Done(Vec<RecordWrite>),
    /// Dropped by the module, with an optional reason.
    Dropped(String),
    /// Skipped: an earlier record has the same idempotency key.
    Duplicate,
    /// Skipped and dropped: the record exceeded the hop limit.
    TooManyHops,
    /// Skipped and dropped: the record's TTL has expired.
    Expired,
    /// Failed, with the retry delay that the module requested, in milliseconds.
    Failed(Failure, Option<u64>),
}

impl CallOutcome {
    pub(super) fn failure(&self) -> Option<&Failure> {
        if let Self::Failed(failure, _) = self { Some(failure) } else { None }
    }

    /// Converts to an [`AttemptResult`], timestamping a failure with `now`.
    pub(crate) fn result(&self, now: impl FnOnce() -> Timestamp) -> AttemptResult {
        match self {
            Self::Done(outputs) => AttemptResult::Done { outputs: outputs.len() as u64 },
            Self::Dropped(_) | Self::TooManyHops => AttemptResult::Dropped,
            Self::Duplicate => AttemptResult::Duplicate,
            Self::Expired => AttemptResult::Expired,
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
        Self {
            inputs,
            stream,
            created_ts: version.created_ts,
            grants: Grants::from_settings(&version.settings),
            handlers: Arc::new(guest.clone()),
            before_call: None,
            idempotency: settings.idempotency.clone(),
            scope: settings.idempotency_scope,
            window_ms: settings.idempotency_window_ms,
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

    /// Builds the call for the first attempt at a record.
    pub fn first_attempt(
        &self,
        at: InputOffset,
        envelope: &Envelope,
        record: Record,
        now: Timestamp,
    ) -> Call {
        Call { hops: envelope.hops, ..self.new_call(at, record, envelope.append_ts, now) }
    }

    fn new_call(
        &self,
        at: InputOffset,
        record: Record,
        append_ts: Timestamp,
        now: Timestamp,
    ) -> Call {
        let spec = &self.inputs[at.input];
        let message = Message {
            topic: spec.topic.clone(),
            partition: spec.source.index,
            offset: Some(at.offset),
            record,
            append_ts: Some(append_ts),
            attempt: 1,
            first_failed_ts: None,
        };
        Call { at, hops: 0, message, dead_letter: None, now, failed: None, stream: None }
    }

    /// Completes a call of a stream module on a stored record or timer. Other calls stay as they are.
    pub fn with_clocks(&self, call: Call, clocks: Clocks) -> Call {
        let Some(context) = &self.stream else { return call };
        let stream = match call.at.input {
            TIMERS => context.stored_timer_call(&call.message.record, clocks),
            _ => context.record_call(&call.message.record, call.hops, clocks),
        };
        Call { hops: stream.hops, stream: Some(stream), ..call }
    }

    /// Builds the call for the first attempt at a timer, whose record gets this offset.
    pub fn fire(&self, timer: Timer, offset: Offset, clocks: Clocks, now: Timestamp) -> Call {
        let call =
            self.new_call(InputOffset { input: TIMERS, offset }, timer.to_record(), now, now);
        let hops = timer.hops;
        let stream = self
            .stream
            .as_ref()
            .map(|context| StreamCall { is_firing: true, ..context.timer_call(timer, clocks) });
        Call { hops, stream, ..call }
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

    /// Makes one attempt: [`prepare`](Self::prepare), `invoke` and
    /// `conclude`. An error does not count as an attempt.
    pub fn call(
        &self,
        handler: &mut Option<Box<dyn Handler>>,
        store: &CallStore<impl CallClaims>,
        call: &Call,
        failure: Option<Failure>,
    ) -> Result<CallOutcome, Blocker> {
        if let Some(outcome) = self.prepare(store, call, failure)? {
            return Ok(outcome);
        }
        let result = self.invoke(handler, store, call)?;
        self.conclude(store, call, result)
    }

    /// Begins an attempt. Returns its outcome if the module is not to be called: the attempt has already
    /// failed, or the record is invalid, is a duplicate or exceeds the hop limit.
    pub fn prepare(
        &self,
        store: &CallStore<impl CallClaims>,
        call: &Call,
        failure: Option<Failure>,
    ) -> Result<Option<CallOutcome>, Blocker> {
        store.begin(self.position(call.at), call.now, call.stream.as_ref())?;
        if call.hops > HOPS_MAX {
            let text = format!(
                "dropped: {}: record passed through more than {HOPS_MAX} modules; check for a loop",
                FailureReason::Hops
            );
            self.log(call, LogLevel::Warn, &text);
            return Ok(Some(CallOutcome::TooManyHops));
        }
        if let Some(failure) = failure {
            return Ok(Some(CallOutcome::Failed(failure, None)));
        }
        let key = match self.find_invalid(call)? {
            Some(failure) => Err(failure),
            None => self.prepare_claims(store, call),
        };
        let result = match key.map(|key| key.map_or(ClaimCheck::First, |key| store.claim(key))) {
            Ok(ClaimCheck::First) => {
                self.before_call.as_ref().and_then(|before| before(&call.message)).map(Ok)
            }
            Ok(ClaimCheck::Duplicate) => return Ok(Some(CallOutcome::Duplicate)),
            Ok(ClaimCheck::Waits(wait)) => return Err(Blocker::Claim(wait)),
            Err(failure) => Some(Err(failure)),
        };
        result.map(|result| self.conclude(store, call, result)).transpose()
    }

    /// Sets the scope of a call's claims, and returns the key that the broker claims for its record.
    fn prepare_claims(
        &self,
        store: &CallStore<impl CallClaims>,
        call: &Call,
    ) -> Result<Option<Bytes>, Failure> {
        let scope = (self.scope == IdempotencyScope::Key)
            .then(|| self.placed_key(store, call).map(fingerprints::from_key));
        if let Some(scope) = &scope {
            store.set_scope(scope.clone());
        }
        if call.timer().is_some() {
            return Ok(None);
        }
        let key =
            self.idempotency.key_of(&call.message.record).map_err(|no_key| key_failure(&no_key))?;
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

    /// Whether the broker claims an idempotency key together with the record key. Not if they are the same.
    pub(crate) fn scopes_declared_keys(&self) -> bool {
        self.scope == IdempotencyScope::Key && self.idempotency != Idempotency::Key
    }

    /// The key of a call's record, if it is where the other records with this key are.
    fn placed_key<'c>(
        &self,
        store: &CallStore<impl CallClaims>,
        call: &'c Call,
    ) -> Result<&'c [u8], Failure> {
        let failure = |reason, detail: &str| Failure {
            reason,
            detail: format!("idempotency is per record key, but {detail}"),
            instance_lost: false,
        };
        let Message { topic, partition, record, .. } = &call.message;
        let key = record.key.as_deref().ok_or_else(|| {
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
                || record.control(DeadLetter::MARKER).is_some()
        };
        if store.is_misplaced(topic, *partition, key) && !is_exempt() {
            return Err(failure(
                FailureReason::InvalidRecord,
                "the record is not in the partition of its key; let its producer partition by murmur2 (in librdkafka: partitioner=murmur2_random)",
            ));
        }
        Ok(key)
    }

    /// Returns why a stream module cannot get a record: it has no event time, or is in the wrong lane.
    fn find_invalid(&self, call: &Call) -> Result<Option<Failure>, Blocker> {
        let Some((context, stream)) = self.stream.as_ref().zip(call.stream.as_ref()) else {
            return Ok(None);
        };
        let Message { topic, partition, .. } = &call.message;
        if let Some((partitioners, key)) = context.partitioners.as_ref().zip(stream.key.as_ref())
            && call.at.input != TIMERS
            && let Err(why) = partitioners.check(key, *partition)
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

    pub(crate) fn log(&self, call: &Call, level: LogLevel, text: &str) {
        self.spec().log.write(call.now, level, Some(&call.message), text);
    }

    /// Returns the instance, creating it if there is none.
    pub(crate) fn instance<'h>(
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

    /// Calls the module for a prepared attempt.
    pub(crate) fn invoke(
        &self,
        handler: &mut Option<Box<dyn Handler>>,
        store: &CallStore<impl CallClaims>,
        call: &Call,
    ) -> Result<Result<Verdict, Failure>, Blocker> {
        let instance = self.instance(handler, call)?;
        let mut log = |level: LogLevel, text: &str| self.log(call, level, text);
        let state = Some(store.shared());
        let context =
            CallContext { now: call.now, seed: self.call_seed(call), log: &mut log, state };
        let called = match call.timer() {
            Some(timer) => instance.on_timer(timer, call.message.attempt, context),
            None => instance.handle(&call.message, context),
        };
        handler.take_if(|instance| instance.needs_replacement());
        Self::returned(handler, store, called)
    }

    /// Separates a module's result from an aborted call, and drops the instance if it is lost.
    pub(crate) fn returned(
        handler: &mut Option<Box<dyn Handler>>,
        store: &CallStore<impl CallClaims>,
        called: Result<Called, Failure>,
    ) -> Result<Result<Verdict, Failure>, Blocker> {
        let result = match called {
            Ok(Called::Verdict(verdict)) => return Ok(Ok(verdict)),
            Err(failure) if !failure.instance_lost => return Ok(Err(failure)),
            Err(failure) => Ok(Err(failure)),
            Ok(Called::Busy) => Err(Blocker::Claim(store.take_wait())),
            Ok(Called::Canceled) => Err(Blocker::Canceled),
            Ok(Called::StateUnavailable) => Err(store.take_read_error().into()),
        };
        *handler = None;
        result
    }

    /// Ends an attempt with the module's result: logs it, and checks its outputs and the state's size.
    pub(crate) fn conclude(
        &self,
        store: &CallStore<impl CallClaims>,
        call: &Call,
        result: Result<Verdict, Failure>,
    ) -> Result<CallOutcome, Blocker> {
        match &result {
            Ok(Verdict::Retry(retry)) => {
                self.log(call, LogLevel::Warn, &format!("retry requested: {}", retry.reason));
            }
            Ok(Verdict::DeadLetter(reason)) => {
                self.log(call, LogLevel::Warn, &format!("rejected: {reason}"));
            }
            Err(failure) => self.log(call, LogLevel::Error, &format!("attempt failed: {failure}")),
            Ok(Verdict::Done(_) | Verdict::Drop(_)) => {}
        }
        let outcome = self.outcome(result, call);
        if let CallOutcome::Failed(failure, _) = &outcome {
            let position = self.position(call.at);
            self.spec().log.failures.add(call.now, position, call.message.attempt, failure);
        }
        match outcome {
            CallOutcome::Done(_) if store.exceeds(self.max_state_bytes) => Err(self.state_full()),
            outcome => Ok(outcome),
        }
    }

    pub(crate) fn state_full(&self) -> Blocker {
        let deployment = self.spec().deployment.clone();
        Blocker::StateFull { deployment, bytes_max: self.max_state_bytes }
    }

    fn init_seed(&self) -> Seed {
        self.seed_key.for_init(self.created_ts)
    }

    pub(crate) fn call_seed(&self, call: &Call) -> Seed {
        let lane = self.inputs[call.at.input].policy.seed;
        let attempt = call.message.attempt;
        // A replay of another version gives timers other offsets.
        let offset = if call.timer().is_some() { 0 } else { call.at.offset.0 };
        self.seed_key.for_call(lane, offset, call.identity().unwrap_or_default(), attempt)
    }

    /// Classifies a call's result. Invalid outputs or delays turn it into a failure.
    fn outcome(&self, result: Result<Verdict, Failure>, call: &Call) -> CallOutcome {
        let failed = |reason, detail, after_ms| {
            CallOutcome::Failed(Failure { reason, detail, instance_lost: false }, after_ms)
        };
        match result {
            Ok(Verdict::Done(outputs)) => {
                let hops = call.hops.saturating_add(1);
                match self.grants.writes(outputs, hops, self.input_time(call), call.now) {
                    Ok(mut writes) => {
                        demote_inherited_keys(&mut writes, &call.message.record);
                        let key = call.message.record.key.as_ref();
                        let requests = writes.iter_mut().filter(|write| write.is_request());
                        requests.for_each(|write| {
                            write.record.key = key_of(write.record.key.take(), key)
                        });
                        CallOutcome::Done(writes)
                    }
                    Err(failure) => CallOutcome::Failed(failure, None),
                }
            }
            Ok(Verdict::Drop(why)) => CallOutcome::Dropped(why),
            Ok(Verdict::DeadLetter(detail)) => failed(FailureReason::Rejected, detail, None),
            Ok(Verdict::Retry(RetryRequest { after_ms: Some(ms), .. })) if ms > Backoff::MS_MAX => {
                let detail = format!("retry delay must be at most 7 days, got {ms} ms");
                failed(FailureReason::InvalidOutput, detail, None)
            }
            Ok(Verdict::Retry(RetryRequest { after_ms, reason })) => {
                failed(FailureReason::Retry, reason, after_ms)
            }
            Err(failure) => CallOutcome::Failed(failure, None),
        }
    }

    /// The time that a call's outputs inherit: its event time if the deployment has one, and otherwise the
    /// create time of its record or timer.
    fn input_time(&self, call: &Call) -> Timestamp {
        match self.stream.as_ref().zip(call.stream.as_ref()) {
            Some((context, stream)) if !context.spec.event_time.is_none() => stream.event_ts,
            _ => call.message.record.create_ts,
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
        let failed_record = FailedRecord {
            offset: call.at.offset,
            append_ts: call.message.append_ts,
            hops: call.hops,
            record: call.dead_letter.as_deref().unwrap_or(&call.message.record),
            is_redriven: call.dead_letter.is_some(),
        };
        self.inputs[call.at.input].dead_letter_origin(reset_ts).dead_letter(
            failed_record,
            failure,
            failed,
        )
    }
}

impl LaneContext {
    /// Returns the module's output and dead-letter topics that do not exist.
    pub(super) fn missing_topics(&self, catalog: &Catalog) -> Vec<TopicName> {
        let topics = self.grants.topics().chain([&self.spec().dlq]);
        topics.filter(|topic| catalog.topic(topic).is_none()).cloned().collect()
    }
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
