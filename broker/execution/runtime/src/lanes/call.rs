//! Prepares one invocation of a consumer module, and classifies its outcome.
//!
//! An *invocation* passes one record or timer to the module's handler, and is described by a
//! [`Call`]. It is not to be confused with an [HTTP call](crate::calls), which the handler itself
//! makes. An *attempt* at a record is one invocation, plus one more after each of its HTTP calls.
//!
//! Lanes and replays share this code, so that a replay reaches the same outcomes. Both take three
//! steps: [`Consumer::prepare`] checks the record and claims its idempotency key, the module runs,
//! and [`Consumer::conclude`] checks its verdict.

use std::ops::Deref;
use std::sync::Arc;

use bytes::Bytes;
use logmill_catalog::Catalog;
use logmill_catalog::egress::access::HttpAccess;
use logmill_model::limits::{CALL_OUTPUT_BYTES_MAX, DETAIL_BYTES_MAX, HOPS_MAX};
use logmill_model::{
    Backoff, Clocks, ConsumerSpec, DeadLetter, EncodedRecord, Envelope, FailureReason, Header,
    HttpOutput, Idempotency, IdempotencyScope, Lineage, LogLevel, Message, MisplacedKeys,
    NoIdempotencyKey, Offset, Order, Output, Record, RecordView, RetryRequest, Timer, Timestamp,
    Verdict, VerdictRef,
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
use super::http_calls::HttpCallsLoader;
use super::key_rule::{KeyRule, prefixed};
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
use crate::requests::descent::{Descent, as_read};
use crate::requests::origin::Origin;

/// A hook that runs before each invocation of a consumer module. If it returns a verdict, the
/// module is not invoked.
pub type BeforeCall = Arc<dyn Fn(&Message) -> Option<Verdict> + Send + Sync>;

/// The settings of a consumer module's version in one lane, which all its invocations share.
#[derive(Clone)]
pub struct Consumer {
    /// One spec for each partition that the lane reads. A stream module's timers partition is the
    /// first.
    pub inputs: Vec<LaneSpec>,
    /// The settings that only a stream module has; `None` for any other module.
    pub stream: Option<StreamContext>,
    /// When the version was deployed. Passed to `init` as the current time.
    pub created_ts: Timestamp,
    /// The topics and hosts to which the module may write.
    pub grants: Grants,
    /// The hosts and secrets that the module's HTTP calls may use, and whether other keys are
    /// handled while a record waits for one.
    pub(crate) call_rules: Arc<CallRules>,
    /// Creates instances of the module.
    pub(crate) handlers: Arc<dyn HandlerFactory>,
    /// A hook that runs before each invocation of the module, and may replace it.
    pub(crate) before_call: Option<BeforeCall>,
    /// Where the idempotency key of a record is, and among which records it is unique.
    pub(crate) keys: KeyRule,
    /// The maximum size of the lane's module state, in bytes.
    pub max_state_bytes: u64,
    /// The secret from which the module's random seeds are derived.
    pub seed_key: SeedKey,
}

/// The resources that all runs of a module's lane share.
pub(crate) struct LaneContext {
    pub(crate) consumer: Consumer,
    /// The maximum number of records that a run handles before it commits.
    pub(crate) run_records: usize,
    pub(crate) clock: Clock,
    pub(crate) workers: Arc<Workers>,
    /// The file that lists the records being handled, to identify a record that crashes the
    /// process.
    pub(crate) in_flight: Arc<InFlightFile>,
    pub(crate) breaker: Arc<CircuitBreaker>,
    /// The permits that limit how many runs of the deployment execute at once.
    pub(crate) slots: Arc<Semaphore>,
    /// The idle instances of the module, shared by the lanes of the version.
    pub(crate) instances: Arc<IdleInstances<Box<dyn Handler>>>,
    pub(crate) deployment_store: Arc<DeploymentStore>,
    pub(crate) calls_loader: Arc<HttpCallsLoader>,
    /// Whether each lane of the deployment is idle or busy. `None` unless this is a stream module
    /// whose partitions can become idle.
    pub(crate) activities: Option<Arc<LaneActivities>>,
    /// Tracks the records that other shards have yet to forward. `None` unless this is a stream
    /// module in a cluster of several shards.
    pub(crate) transit: Option<Arc<Transit>>,
}

impl Deref for LaneContext {
    type Target = Consumer;

    fn deref(&self) -> &Consumer {
        &self.consumer
    }
}

/// One invocation of a module: the record or timer to handle, and its circumstances.
#[derive(Clone)]
pub struct Call {
    /// The input of the lane that has the record, and the record's offset there.
    pub at: InputOffset,
    /// The number of hops that the record has taken through modules, bindings and dead-lettering.
    /// For a redriven record, this excludes the hop that its last dead letter added.
    pub hops: u8,
    /// The record to handle. For a timer, this is its record in the timers topic.
    pub record: EncodedRecord,
    /// When the record was appended to its source; `None` if it was redriven from a dead letter
    /// that lacks this time.
    pub append_ts: Option<Timestamp>,
    /// The record's lineage; `None` if it predates lineages, or can lead to no HTTP request.
    pub lineage: Option<Lineage>,
    /// The dead letter that the record was read from, if it was redriven.
    pub dead_letter: Option<Box<Record>>,
    /// The current time, as of the start of the run.
    pub now: Timestamp,
    /// The record's earlier failed attempts; `None` if it has none.
    pub failed: Option<Box<FailedAttempts>>,
    /// The clocks, the event time and the timer of a stream module's invocation. `None` for other
    /// modules, and until [`Consumer::set_clocks`] has been applied.
    pub stream: Option<StreamCall>,
    /// The HTTP calls that earlier invocations for this record have made; `None` if they made none.
    pub history: Option<Arc<OpenHistory>>,
}

impl Call {
    /// Creates the invocation for the first attempt at a record of the batch with this envelope.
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
            lineage: None,
            dead_letter: None,
            now,
            failed: None,
            stream: None,
            history: None,
        }
    }

    /// Converts an invocation whose record is a redriven dead letter, so that the module gets the
    /// original record.
    pub fn into_redriven(mut self) -> Self {
        let dead_letter = self.record.to_record();
        self.record = EncodedRecord::new(&DeadLetter::original(&dead_letter));
        let letter = DeadLetter::from_record(&dead_letter);
        (self.append_ts, self.lineage) =
            letter.map(|letter| (letter.source_append_ts, letter.lineage)).unwrap_or_default();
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

    /// Returns the number of the attempt, from 1.
    pub fn attempt(&self) -> u32 {
        self.failed.as_ref().map_or(1, |failed| failed.attempts.saturating_add(1))
    }

    /// Returns the timer that this invocation handles; `None` if it handles a record.
    pub fn timer(&self) -> Option<&Timer> {
        self.stream.as_ref()?.timer.as_deref()
    }

    /// Returns the record's event time if it can advance a watermark: it was read from the record,
    /// and is not far in the future. Only such a record keeps its partition from becoming idle.
    pub fn watermark_time(&self) -> Option<Timestamp> {
        let stream = self.stream.as_ref()?;
        let can_advance = stream.has_own_time
            && !is_in_future(stream.event_ts, self.append_ts.unwrap_or_default());
        can_advance.then_some(stream.event_ts)
    }

    /// Returns a value that distinguishes the record from another one at the same offset, as after
    /// a restore: its append time, or the fingerprint of a timer.
    fn identity(&self) -> Option<Timestamp> {
        match self.timer() {
            Some(timer) => Some(Timestamp(fingerprint(timer))),
            None => self.append_ts,
        }
    }
}

/// The outcome of a module invocation, or the reason why the module was not invoked.
pub enum CallOutcome<T> {
    /// The module succeeded with these outputs.
    Done(T),
    /// The module dropped the record for this reason, which may be empty.
    Dropped(String),
    /// The record is skipped, because an earlier record has the same idempotency key.
    Duplicate,
    /// The record is dropped, because it exceeds the hop limit and is already a dead letter for
    /// that reason.
    TooManyHops,
    /// The record is dropped, because its time to live has expired.
    Expired,
    /// The attempt failed. The number is the retry delay in milliseconds, if the module requested
    /// one.
    Failed(Failure, Option<u64>),
    /// The module has made an HTTP call, and must be invoked again once that has a result. The
    /// number is the call's *ticket*: its number among all calls sent for the record.
    Waiting(u32),
}

impl CallOutcome<Writes<'_>> {
    pub(super) fn failure(&self) -> Option<&Failure> {
        if let Self::Failed(failure, _) = self { Some(failure) } else { None }
    }

    /// Converts the outcome to an [`AttemptResult`]. Calls `now` only to timestamp a failure.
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
    /// Collects the settings of a deployment version for the lane that reads the partitions
    /// `inputs`.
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
            claim_window_ms: settings.idempotency_window_ms,
        };
        Self {
            inputs,
            stream: stream.map(|stream| StreamContext { version_hash: guest.hash(), ..stream }),
            created_ts: version.created_ts,
            grants,
            call_rules: Arc::new(call_rules),
            handlers: Arc::new(guest.clone()),
            before_call: None,
            keys: KeyRule::new(settings, &version.settings.on),
            max_state_bytes: guest.limits.max_state_bytes,
            seed_key: guest.seed_key,
        }
    }

    /// Returns the spec of the first input, for the settings that all inputs share.
    pub fn spec(&self) -> &LaneSpec {
        &self.inputs[0]
    }

    /// Converts a position that names its partition by its index among the lane's inputs to one
    /// that names the partition itself.
    pub fn position(&self, at: InputOffset) -> RecordPosition {
        self.inputs[at.input].position(at.offset)
    }

    /// Describes an invocation as the module sees it.
    #[inline]
    pub fn attempt<'a>(&'a self, call: &'a Call) -> Attempt<'a> {
        let spec = &self.inputs[call.at.input];
        let (event_ts, clocks) = match &call.stream {
            Some(stream) => (stream.event_ts, stream.visible_clocks()),
            None => (Timestamp::ZERO, Clocks::default()),
        };
        Attempt {
            topic: &spec.topic,
            partition: spec.source.index,
            offset: call.at.offset,
            record: &call.record,
            timer: call.timer(),
            append_ts: call.append_ts,
            number: call.attempt(),
            is_last: spec.policy.may_be_last(call.failed.as_deref()),
            first_failed_ts: call.failed.as_ref().map(|failed| failed.first_failed_ts),
            now: call.history.as_ref().map_or(call.now, |history| history.visible_time(call.now)),
            event_ts,
            clocks,
        }
    }

    /// Adds the `clocks` and the event time to a stream module's invocation, whose record or timer
    /// was read from the log. Does nothing for other modules.
    #[inline]
    pub fn set_clocks(&self, call: &mut Call, clocks: Clocks) {
        let Some(context) = &self.stream else { return };
        if call.at.input == TIMERS {
            let stream = context.stored_timer_invocation(&call.record.to_record(), clocks);
            call.hops = stream.hops;
            call.stream = Some(stream);
        } else {
            call.stream = Some(context.record_invocation(&call.record, call.hops, clocks));
        }
    }

    /// Returns the invocation after applying [`set_clocks`](Self::set_clocks) to it.
    pub fn with_clocks(&self, mut call: Call, clocks: Clocks) -> Call {
        self.set_clocks(&mut call, clocks);
        call
    }

    /// Creates the invocation for the first attempt at a timer. The timer's record will get
    /// `offset` in the timers partition.
    pub fn fire(&self, timer: Timer, offset: Offset, clocks: Clocks, now: Timestamp) -> Call {
        let at = InputOffset { input: TIMERS, offset };
        let record = timer.encode();
        let Timer { hops, lineage, .. } = timer;
        let stream = self.stream.as_ref().map(|context| StreamCall {
            is_firing: true,
            ..context.timer_invocation(timer, clocks)
        });
        Call {
            at,
            hops,
            record,
            append_ts: Some(now),
            lineage,
            dead_letter: None,
            now,
            failed: None,
            stream,
            history: None,
        }
    }

    /// Returns whether anything that an invocation causes can lead to an HTTP request, and so needs
    /// its [`Descent`].
    pub fn leads_to_requests(&self, catalog: &Catalog) -> bool {
        let mut written = self.grants.topics().chain([&self.spec().dlq]);
        !self.grants.http.hosts.is_empty() || written.any(|topic| catalog.leads_to_requests(topic))
    }

    /// Returns what an invocation descends from. `reset_ts` is the time of the last reset of the
    /// record's cursor.
    pub fn descent(&self, call: &Call, reset_ts: Option<Timestamp>) -> Descent {
        let source = self.inputs[call.at.input].source;
        let root = || {
            let root = Lineage::at(source, call.at.offset, call.identity().unwrap_or_default());
            let earliest = call.timer().map_or(root.earliest, |timer| timer.at);
            Lineage { earliest, ..root }
        };
        let own = call.lineage.unwrap_or_else(root);
        let lineage = self.seed_key.extend(as_read(own, source.topic, call.hops, reset_ts));
        Descent { lineage, has_old_keys: call.lineage.is_none(), reset_ts, first_claim: None }
    }

    /// Adds to each HTTP request among an invocation's `outputs` what its idempotency key derives from.
    pub fn attach_keys(&self, descent: &Descent, outputs: &mut [RecordWrite]) {
        let CallRules { access, claim_window_ms, .. } = &*self.call_rules;
        let requests = outputs.iter_mut().filter(|write| write.is_request());
        for (RecordWrite { record, .. }, number) in requests.zip(0..) {
            // A rule that was only assumed says nothing about the receivers of such requests.
            let rule = HttpAccess::host_of(record).and_then(|host| access.stated_rules.get(&host));
            let source = descent.request_key(number, rule, *claim_window_ms);
            record.headers.extend(source.map(|source| Header::new(HttpOutput::KEY_HEADER, source)));
        }
    }

    /// Identifies an invocation's record as the origin of its HTTP requests. `reset_ts` is the time
    /// of the last reset of the record's cursor.
    pub fn origin(&self, call: &Call, reset_ts: Option<Timestamp>) -> Origin {
        Origin {
            source: self.inputs[call.at.input].source,
            offset: call.at.offset,
            append_ts: call.identity(),
            reset_ts,
            edited_ts: call.dead_letter.as_deref().and_then(DeadLetter::edited_ts),
        }
    }

    /// Describes how an invocation ended, for its record's HTTP call history.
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
        // The first HTTP call of each attempt copies the record, since a redrive may have edited
        // it.
        let is_resumed = call.history.as_ref().is_some_and(|history| history.is_resumed());
        let input = (stage == CallStage::Waiting && !is_resumed).then(|| StoredInput {
            record: match &call.dead_letter {
                Some(dead_letter) => Record::clone(dead_letter),
                None => call.record.to_record(),
            },
            append_ts: call.append_ts,
            hops: call.hops,
            lineage: call.lineage,
        });

        let origin = Origin { edited_ts: None, ..self.origin(call, reset_ts) }.encode(0);
        RunEnd { stage, input, origin, basis: 0, reserved_claims }
    }

    /// Begins an invocation: starts the record in `store`, checks it, and claims its idempotency
    /// key.
    ///
    /// Returns `None` if the module is to be invoked. Otherwise returns the outcome: the record
    /// exceeds the hop limit, is invalid, is a duplicate, or has already failed with `failure`.
    ///
    /// # Errors
    /// Returns the condition that blocks the lane, such as an idempotency key that another lane
    /// holds.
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
        // A dead letter keeps its claims while one of its HTTP calls is pinned, even if a reset has
        // deleted its history.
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
        if let Some(failure) = self.find_invalid(call)? {
            return Ok(Some(self.fail(call, failure)));
        }

        let key = match self.prepare_claims(store, call) {
            Ok(Some(key)) => key,
            Ok(None) => return Ok(None),
            Err(failure) => return Ok(Some(self.fail(call, failure))),
        };
        let first = store.first_claim_of(&key);
        match store.claims.claim_declared(key) {
            ClaimCheck::First => {
                store.note_claim(first);
                Ok(None)
            }
            ClaimCheck::Duplicate => Ok(Some(match store.calls.find_omitted() {
                Some(failure) => self.fail(call, failure),
                None => CallOutcome::Duplicate,
            })),
            ClaimCheck::Waits(wait) => Err(Blocker::Claim(wait)),
        }
    }

    /// Returns the outcome of a record that has passed through too many modules. The record becomes
    /// a dead letter, but only once: a module that reads its own dead letters would otherwise loop
    /// forever.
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

    /// Confines the invocation's claims to its topic and its record key, as far as the settings
    /// require. Returns the idempotency key that the broker claims for the record, or `None` if
    /// there is none.
    #[inline]
    fn prepare_claims(
        &self,
        store: &mut Buffered<impl CallClaims>,
        call: &Call,
    ) -> Result<Option<Bytes>, Failure> {
        let keys = &self.keys;
        let topic = keys.prefix_of(&self.inputs[call.at.input].topic);
        store.set_key_topic(topic, keys.needs_choice);
        let scope = (keys.scope == IdempotencyScope::Key)
            .then(|| self.placed_key(store, call).map(fingerprints::from_key));
        if let Some(scope) = &scope {
            store.set_scope(scope.clone());
        }

        if !keys.declares_keys() || call.timer().is_some() {
            return Ok(None);
        }
        let key = keys.idempotency.key_of(&call.record).map_err(|no_key| key_failure(&no_key))?;
        let Some(key) = key else { return Ok(None) };

        let scope = scope.transpose()?;
        if scope.is_none() && keys.idempotency == Idempotency::Key && store.is_spread() {
            self.placed_key(store, call)?;
        }
        Ok(Some(match (topic, scope.filter(|_| keys.scopes_declared_keys())) {
            (None, None) => key,
            (topic, scope) => prefixed(topic, scope, &key).into_owned().into(),
        }))
    }

    /// Returns the record key for a claim that is scoped to it. Fails if the record has no key, or
    /// is not in the partition that its key hashes to, where its duplicates would be. Timers, dead
    /// letters and the records of a stream module that checks its keys itself are exempt from the
    /// partition check.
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

        // A stream module has its own check. A dead letter stays in its shard, and a redrive
        // overrules this check.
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

    /// Returns the failure of a record that cannot be passed to a stream module, because it has no
    /// valid event time or is in the wrong lane. Returns an error instead if the deployment halts
    /// on a record in the wrong lane.
    #[inline]
    fn find_invalid(&self, call: &Call) -> Result<Option<Failure>, Blocker> {
        let Some((context, stream)) = self.stream.as_ref().zip(call.stream.as_ref()) else {
            return Ok(None);
        };
        let spec = &self.inputs[call.at.input];
        let topic = &spec.topic;
        let partition = spec.source.index;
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

    /// Writes a line about an invocation's record to the deployment's log.
    pub fn log(&self, call: &Call, level: LogLevel, text: &str) {
        self.spec().log.write(call.now, level, Some(&self.attempt(call).to_message()), text);
    }

    /// Returns the module instance in `handler`. If there is none, creates one and runs its `init`.
    ///
    /// # Errors
    /// Returns [`Blocker::Init`] if the module cannot be instantiated or its `init` fails.
    pub fn instance<'h>(
        &self,
        handler: &'h mut Option<Box<dyn Handler>>,
        call: &Call,
    ) -> Result<&'h mut Box<dyn Handler>, Blocker> {
        match handler {
            Some(instance) => Ok(instance),
            None => {
                let mut log = |level: LogLevel, text: &str| self.log(call, level, text);
                // These values are identical for every instance of the version, regardless of the
                // record.
                let now = self.created_ts;
                let context =
                    CallContext { now, seed: self.init_seed(), log: &mut log, state: None };
                Ok(handler.insert(self.handlers.instantiate(context).map_err(Blocker::Init)?))
            }
        }
    }

    /// Extracts the verdict or failure from a finished invocation. Drops the instance in `handler`
    /// if the invocation was interrupted or has trapped. The caller has already removed an instance
    /// that [needs a replacement](Handler::needs_replacement).
    ///
    /// # Errors
    /// Returns the condition that interrupted the invocation, which must be repeated without
    /// counting an attempt.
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

    /// Ends an invocation with the module's `result`: logs a failure, and checks the outputs and
    /// the size of the state. Ignores the result if the handler is waiting for an HTTP call.
    ///
    /// # Errors
    /// Returns the condition that blocks the lane if the state is full or cannot be read.
    #[inline]
    pub fn conclude<'a>(
        &'a self,
        store: &mut Buffered<impl CallClaims>,
        call: &Call,
        result: Result<VerdictRef<'a>, Failure>,
    ) -> Result<CallOutcome<Writes<'a>>, Blocker> {
        store.calls.end_refresh();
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
                    // A record with HTTP calls was checked before its first one. It must finish, so
                    // that its history is freed.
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
                            let has_requests = !writes.requests.is_empty();
                            let sending = if has_requests { call.timer() } else { None };
                            writes.were_sent =
                                store.state.follow_rearmed(call.record.key(), sending)?;
                        }
                        CallOutcome::Done(writes)
                    }
                    Err(failure) => self.failed(call, failure, None),
                }
            }
            Ok(Verdict::Drop(why)) => CallOutcome::Dropped(why),
            Ok(Verdict::DeadLetter(text)) => {
                let failure = Failure::from_dead_letter_verdict(text);
                self.log(call, LogLevel::Warn, &failure.to_string());
                self.failed(call, failure, None)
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

    /// Logs an attempt that has failed without a verdict of the module, and returns its outcome.
    #[cold]
    fn fail<T>(&self, call: &Call, failure: Failure) -> CallOutcome<T> {
        self.log(call, LogLevel::Error, &format!("attempt failed: {failure}"));
        self.failed(call, failure, None)
    }

    /// Adds a failed attempt to the deployment's recent failures, and returns its outcome.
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

    /// Returns the seed of the module's random numbers in an invocation. Retries and replays of a
    /// record get the same seed.
    pub fn call_seed(&self, call: &Call) -> Seed {
        let lane = self.inputs[call.at.input].policy.seed;
        // A replay of another version gives timers other offsets.
        let offset = if call.timer().is_some() { 0 } else { call.at.offset.0 };
        self.seed_key.for_call(lane, offset, call.identity().unwrap_or_default())
    }

    /// Returns the time that an invocation's outputs inherit: the event time if the deployment has
    /// one, and otherwise the create time of the record or timer.
    fn input_time(&self, call: &Call) -> Timestamp {
        match self.stream.as_ref().zip(call.stream.as_ref()) {
            Some((context, stream)) if !context.spec.event_time.is_none() => stream.event_ts,
            _ => call.record.create_ts(),
        }
    }

    /// Builds the dead letter of an invocation's record. A redriven record keeps the history of its
    /// earlier dead letter.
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
            lineage: call.lineage,
            record: call.dead_letter.as_deref().unwrap_or(&record),
            is_redriven: call.dead_letter.is_some(),
        };
        let origin = self.inputs[call.at.input].dead_letter_origin(reset_ts);
        origin.dead_letter(failed_record, failure, failed)
    }
}

/// Returns a failure if an invocation's outputs and the responses to its HTTP calls are too large
/// for one commit.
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

/// Converts a module's result into one that borrows its outputs.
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
