//! Calls a consumer module for one record and classifies the outcome.

use std::ops::Deref;
use std::sync::Arc;

use logmill_model::limits::DETAIL_BYTES_MAX;
use logmill_model::{
    Backoff, ConsumerSpec, DeadLetter, Envelope, FailureReason, Idempotency, LogLevel, Message,
    NoIdempotencyKey, Offset, Record, RetryRequest, Timestamp, TopicName, Verdict,
};
use logmill_state::clock::Clock;
use logmill_state::delivery::{AttemptResult, FailedRecord, RecordWrite};
use logmill_state::internal::{FailedAttempts, VersionRecord};
use logmill_state::seed::mix;
use logmill_state::views::catalog::Catalog;
use logmill_wasm::{CallContext, Called, Failure, Seed};
use tokio::sync::Semaphore;

use super::breaker::CircuitBreaker;
use super::run::Blocker;
use super::spec::LaneSpec;
use super::store::{CallClaims, CallStore, ClaimCheck};
use crate::egress::key_of;
use crate::lanes::deployment_store::DeploymentStore;
use crate::limits::HOPS_MAX;
use crate::modules::handler::{Guest, Handler, HandlerFactory};
use crate::modules::in_flight::InFlightFile;
use crate::modules::outputs::{Grants, demote_inherited_keys};
use crate::modules::seed::SeedKey;
use crate::modules::workers::Workers;

/// A hook that runs on each record before its consumer. A returned verdict replaces the call.
pub type BeforeCall = Arc<dyn Fn(&Message) -> Option<Verdict> + Send + Sync>;

/// Context shared by all calls of a consumer version on one partition.
pub(crate) struct Consumer {
    pub(crate) spec: LaneSpec,
    /// When the version was deployed. Passed to `init` as the current time.
    pub(crate) created_ts: Timestamp,
    pub(crate) grants: Grants,
    pub(crate) handlers: Arc<dyn HandlerFactory>,
    /// Runs before each call of the module, and may replace it.
    pub(crate) before_call: Option<BeforeCall>,
    /// The source of a record's idempotency key.
    pub(crate) idempotency: Idempotency,
    /// How long a claimed key is kept.
    pub(crate) window_ms: u64,
    pub(crate) max_state_bytes: u64,
    pub(crate) seed_key: SeedKey,
    /// Set when replaying calls of a broker that used unkeyed seeds.
    pub(crate) uses_legacy_seeds: bool,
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
}

impl Deref for LaneContext {
    type Target = Consumer;

    fn deref(&self) -> &Consumer {
        &self.consumer
    }
}

/// A record to handle.
pub(crate) struct Call<'a> {
    pub(crate) offset: Offset,
    /// The envelope of the record's batch.
    pub(crate) envelope: &'a Envelope,
    /// The message passed to the module.
    pub(crate) message: Message,
    /// The dead letter that the record was read from, if it was redriven.
    pub(crate) dead_letter: Option<Record>,
    pub(crate) now: Timestamp,
    /// The failed attempts before this one.
    pub(crate) failed: Option<FailedAttempts>,
}

impl Call<'_> {
    /// Converts a call on a redriven dead letter so that the module gets the original record.
    pub(super) fn into_redriven(mut self) -> Self {
        let original = DeadLetter::original(&self.message.record);
        let dead_letter = std::mem::replace(&mut self.message.record, original);
        // Dead letters written by older brokers lack the source append time.
        self.message.append_ts =
            DeadLetter::from_record(&dead_letter).and_then(|letter| letter.source_append_ts);
        Self { dead_letter: Some(dead_letter), ..self }
    }

    /// Prepares the next attempt at the same record.
    pub(crate) fn retry(&mut self, now: Timestamp, failed: FailedAttempts) {
        self.now = now;
        self.message.attempt = failed.attempts.saturating_add(1);
        self.message.first_failed_ts = Some(failed.first_failed_ts);
        self.failed = Some(failed);
    }

    /// Number of modules the record has passed through, excluding the hop of dead-lettering.
    fn hops(&self) -> u8 {
        let hops = self.envelope.hops;
        if self.dead_letter.is_some() { hops.saturating_sub(1) } else { hops }
    }
}

/// The outcome of a call, or the reason it was skipped.
pub(crate) enum CallOutcome {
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
    /// Creates the context for a deployment version on a partition.
    pub(crate) fn new(
        spec: LaneSpec,
        version: &VersionRecord,
        settings: &ConsumerSpec,
        guest: &Guest,
    ) -> Self {
        Self {
            spec,
            created_ts: version.created_ts,
            grants: Grants::from_settings(&version.settings),
            handlers: Arc::new(guest.clone()),
            before_call: None,
            idempotency: settings.idempotency.clone(),
            window_ms: settings.idempotency_window_ms,
            max_state_bytes: guest.limits.max_state_bytes,
            seed_key: guest.seed_key,
            uses_legacy_seeds: false,
        }
    }

    /// Builds the call for the first attempt at a record.
    pub(crate) fn first_attempt<'a>(
        &self,
        offset: Offset,
        envelope: &'a Envelope,
        record: Record,
        now: Timestamp,
    ) -> Call<'a> {
        let message = Message {
            topic: self.spec.topic.clone(),
            partition: self.spec.partition,
            offset: Some(offset),
            record,
            append_ts: Some(envelope.append_ts),
            attempt: 1,
            first_failed_ts: None,
        };
        Call { offset, envelope, message, dead_letter: None, now, failed: None }
    }

    /// Calls the module, unless the attempt has already failed, or the record is a duplicate or
    /// exceeds the hop limit. An error does not count as an attempt.
    pub(crate) fn call(
        &self,
        handler: &mut Option<Box<dyn Handler>>,
        store: &CallStore<impl CallClaims>,
        call: &Call<'_>,
        failure: Option<Failure>,
    ) -> Result<CallOutcome, Blocker> {
        store.begin(call.offset, call.now);
        if call.hops() > HOPS_MAX {
            let text = format!(
                "dropped: {}: record passed through more than {HOPS_MAX} modules; check for a loop",
                FailureReason::Hops
            );
            self.spec.log.write(call.now, LogLevel::Warn, Some(&call.message), &text);
            return Ok(CallOutcome::TooManyHops);
        }
        if let Some(failure) = failure {
            return Ok(CallOutcome::Failed(failure, None));
        }
        let result = match self.idempotency.key_of(&call.message.record) {
            Ok(key) => match key.map_or(ClaimCheck::First, |key| store.claim(key)) {
                ClaimCheck::First => self.call_module(handler, store, call)?,
                ClaimCheck::Duplicate => return Ok(CallOutcome::Duplicate),
                ClaimCheck::Waits(wait) => return Err(Blocker::Claim(wait)),
            },
            Err(no_key) => Err(key_failure(&no_key)),
        };
        if let Ok(Verdict::Retry(retry)) = &result {
            let text = format!("retry requested: {}", retry.reason);
            self.spec.log.write(call.now, LogLevel::Warn, Some(&call.message), &text);
        }
        if let Ok(Verdict::DeadLetter(reason)) = &result {
            let text = format!("rejected: {reason}");
            self.spec.log.write(call.now, LogLevel::Warn, Some(&call.message), &text);
        }
        if let Err(failure) = &result {
            let text = format!("attempt failed: {failure}");
            self.spec.log.write(call.now, LogLevel::Error, Some(&call.message), &text);
        }
        match self.outcome(result, call) {
            CallOutcome::Done(_) if store.exceeds(self.max_state_bytes) => {
                Err(Blocker::StateFull {
                    deployment: self.spec.deployment.clone(),
                    bytes_max: self.max_state_bytes,
                })
            }
            outcome => Ok(outcome),
        }
    }

    /// Calls the module, instantiating it if needed.
    fn call_module(
        &self,
        handler: &mut Option<Box<dyn Handler>>,
        store: &CallStore<impl CallClaims>,
        call: &Call<'_>,
    ) -> Result<Result<Verdict, Failure>, Blocker> {
        let now = call.now;
        let message = &call.message;
        let seed = self.call_seed(call);
        let mut log =
            |level: LogLevel, text: &str| self.spec.log.write(now, level, Some(message), text);
        let instance = match handler {
            Some(instance) => instance,
            None => {
                // Identical for every instance of the version, regardless of the record.
                let now = self.created_ts;
                let seed = self.init_seed();
                let context = CallContext { now, seed, log: &mut log, state: None };
                handler.insert(self.handlers.instantiate(context).map_err(Blocker::Init)?)
            }
        };
        if let Some(verdict) = self.before_call.as_ref().and_then(|before| before(message)) {
            return Ok(Ok(verdict));
        }
        let state = Some(store.shared());
        match instance.handle(message, CallContext { now, seed, log: &mut log, state }) {
            Ok(Called::Verdict(verdict)) => Ok(Ok(verdict)),
            Ok(Called::Busy) => {
                *handler = None;
                Err(Blocker::Claim(store.take_wait()))
            }
            Ok(Called::Canceled) => {
                *handler = None;
                Err(Blocker::Canceled)
            }
            Err(failure) => {
                if failure.instance_lost {
                    *handler = None;
                }
                Ok(Err(failure))
            }
        }
    }

    fn init_seed(&self) -> Seed {
        match self.uses_legacy_seeds {
            true => Seed::Insecure(mix(0, self.spec.version.into(), 0)),
            false => self.seed_key.for_init(self.created_ts),
        }
    }

    fn call_seed(&self, Call { offset, message, .. }: &Call<'_>) -> Seed {
        let appended = message.append_ts.unwrap_or_default();
        match self.uses_legacy_seeds {
            true => Seed::Insecure(mix(self.spec.policy.seed, offset.0, message.attempt)),
            false => {
                self.seed_key.for_call(self.spec.policy.seed, offset.0, appended, message.attempt)
            }
        }
    }

    /// Classifies a call's result. Invalid outputs or delays turn it into a failure.
    fn outcome(&self, result: Result<Verdict, Failure>, call: &Call<'_>) -> CallOutcome {
        let failed = |reason, detail, after_ms| {
            CallOutcome::Failed(Failure { reason, detail, instance_lost: false }, after_ms)
        };
        match result {
            Ok(Verdict::Done(outputs)) => {
                match self.grants.writes(outputs, call.hops().saturating_add(1), call.now) {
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

    /// Builds a record's dead letter. A redriven record keeps its earlier history.
    pub(crate) fn dead_letter(
        &self,
        call: &Call<'_>,
        failure: &Failure,
        failed: &FailedAttempts,
    ) -> RecordWrite {
        let failed_record = FailedRecord {
            offset: call.offset,
            append_ts: call.message.append_ts,
            hops: call.hops(),
            record: call.dead_letter.as_ref().unwrap_or(&call.message.record),
            is_redriven: call.dead_letter.is_some(),
        };
        self.spec.dead_letter_origin().dead_letter(failed_record, failure, failed)
    }
}

impl LaneContext {
    /// Returns the module's output and dead-letter topics that do not exist.
    pub(super) fn missing_topics(&self, catalog: &Catalog) -> Vec<TopicName> {
        let topics = self.grants.topics().chain([&self.spec.dlq]);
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
