//! Runs a module as a deployment would, but without a broker or delays, for `logmill module test`.
//!
//! A [`ModuleTest`] gets one record at a time, and handles it until it has a final outcome. Its
//! clocks are simulated, and advance only on request. A consumer runs on the same machinery as a
//! replay, so it behaves as it does in a lane.

mod lane;
mod responses;

use logmill_catalog::settings::{ResolvedSettings, rejected};
use logmill_catalog::{Catalog, Principal};
use logmill_model::limits::HOPS_MAX;
use logmill_model::{
    Clocks, DeploymentSpec, Envelope, EventTime, FailureReason, HttpCall, Message, ModuleLimits,
    Offset, Output, Record, RecordBatch, Timer, Timestamp, TopicName, World,
    without_source_positions,
};
use logmill_runtime::modules::handler::Guest;
use logmill_runtime::modules::outputs::Grants;
use logmill_runtime::modules::seed::SeedKey;
use logmill_state::internal::{RecordWrite, VersionRecord};
use logmill_state::seed::seed;
use logmill_wasm::{CallContext, CancelFlag, Failure, Instance, Module};
use logmill_wire::{Decision, DeployRequest, StateValue, TracedVerdict};

use super::clocks::LaneClocks;
use super::compare::{AttemptFailure, ReplayedOutcome, SentCall};
#[cfg(doc)]
use crate::CatalogError;
use crate::{Error, StateError};
use lane::TestLane;

pub use responses::{TestResponse, TestResponses};

/// A module under test. Each of its sources has one partition, and time passes only on request.
pub struct ModuleTest {
    guest: Guest,
    settings: DeploymentSpec,
    kind: Kind,
    now: Timestamp,
    /// The offset that the next record of each source gets.
    next: Vec<Offset>,
    /// Whether all sources count as one partition, after [`ModuleTest::merge_sources`].
    is_merged: bool,
}

/// The runtime of the module under test, which depends on the kind of module.
enum Kind {
    Consumer(Box<TestLane>),
    /// A router or a filter.
    Stateless {
        /// The topics that a router may write to.
        grants: Grants,
        /// The seed from which the random numbers of each call derive.
        seed: u64,
        /// `None` until the first call, and after a restart or a trap.
        instance: Option<Box<Instance>>,
    },
}

/// A timer that has fired in a module test, and its result.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestedTimer {
    /// The timer, as the module got it.
    pub timer: Timer,
    /// The attempts at the timer, and their outputs.
    pub result: TestedRecord,
}

/// The result of running a module on a record.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TestedRecord {
    pub attempts: Vec<TestedAttempt>,
    /// The outputs of the successful attempt: the topic, the record and the hop count of each.
    pub outputs: Vec<(TopicName, Record, u8)>,
    /// Why the module's attempts failed, in order. The details may differ between runs.
    pub failures: Vec<Failure>,
}

/// One attempt at a record or timer in a module test.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestedAttempt {
    pub verdict: TracedVerdict,
    /// The reason that the module gave for its verdict, or how it failed. `None` for a plain
    /// success.
    pub reason: Option<String>,
    /// The retry delay that the module requested, in milliseconds.
    pub after_ms: Option<u64>,
    /// The HTTP calls that the attempt has made, except those for which it reused the response of
    /// an earlier attempt.
    pub calls: Vec<HttpCall>,
}

impl ModuleTest {
    /// The maximum hop count of a record.
    pub const HOPS_MAX: u8 = HOPS_MAX;
    /// The time at which a test starts: 2026-01-01T00:00:00Z.
    pub const START: Timestamp = Timestamp(1_767_225_600_000);

    /// Prepares a module with the settings that deploying it with `request` would give it.
    ///
    /// # Errors
    ///
    /// [`CatalogError::DeploymentRejected`] if that deploy would be rejected.
    pub fn new(request: &DeployRequest, module: Module) -> Result<Self, Error> {
        let resolved = ResolvedSettings::resolve_trial(
            &Principal::Operator,
            request,
            module.description(),
            &Catalog::default(),
            logmill_platform::current().memory_bytes(),
        )?;
        let settings = resolved.settings;
        let world = settings.world();
        let guest = Guest {
            seed_key: SeedKey::FIXED,
            module,
            world,
            limits: resolved.limits,
            config: settings.config.clone().into(),
            log: std::sync::Arc::default(),
            cancel: CancelFlag::default(),
        };

        let name = &request.name;
        let topic = settings.on.first().ok_or(StateError::Panicked("a deployment has a source"))?;
        let kind = if let Some(spec) = settings.consumer() {
            let version = VersionRecord {
                digest: request.digest,
                settings: settings.clone(),
                created_ts: Self::START,
                note: None,
                records: 0,
            };
            Kind::Consumer(Box::new(TestLane::new(name, &version, spec, &guest)))
        } else {
            let grants = Grants::new(&settings.out);
            let seed = seed(name, topic, 0);
            Kind::Stateless { grants, seed, instance: None }
        };

        let next = vec![Offset::ZERO; settings.on.len()];
        Ok(Self { guest, settings, kind, now: Self::START, next, is_merged: false })
    }

    /// Treats all sources as one partition from now on, with common offsets and state. Each
    /// record's time is then the test's current time plus its offset in milliseconds. Has no effect
    /// on a stream module.
    pub fn merge_sources(&mut self) {
        self.is_merged = self.settings.stream().is_none();
    }

    /// Whether a topic is one of the module's sources or tables.
    #[must_use]
    pub fn reads(&self, topic: &TopicName) -> bool {
        let is_table = self.settings.stream().is_some_and(|stream| stream.tables.contains(topic));
        is_table || self.settings.on.contains(topic)
    }

    /// Returns the resource limits of the module's instance.
    #[must_use]
    pub fn limits(&self) -> ModuleLimits {
        self.guest.limits
    }

    /// Returns the memory that the module's instance uses, in bytes, or 0 if it has no instance.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        match &self.kind {
            Kind::Consumer(lane) => lane.runner.memory_bytes(),
            Kind::Stateless { instance, .. } => {
                instance.as_deref().map_or(0, Instance::memory_bytes)
            }
        }
    }

    /// Drops the instance but keeps the state. The next record gets a new instance.
    pub fn restart(&mut self) {
        match &mut self.kind {
            Kind::Consumer(lane) => lane.runner.drop_instance(),
            Kind::Stateless { instance, .. } => *instance = None,
        }
    }

    fn lane(&self) -> Option<&TestLane> {
        if let Kind::Consumer(lane) = &self.kind { Some(lane) } else { None }
    }

    fn lane_mut(&mut self) -> Option<&mut TestLane> {
        if let Kind::Consumer(lane) = &mut self.kind { Some(lane) } else { None }
    }

    fn clocks_mut(&mut self) -> Option<&mut LaneClocks> {
        self.lane_mut()?.clocks.as_mut()
    }

    /// Advances the processing time to `to`, unless it is later already. To let each timer see its
    /// own time, stop at each [wakeup](Self::next_wakeup) and [fire](Self::fire_timer) the timers
    /// that are due.
    pub fn advance_time(&mut self, to: Timestamp) {
        let now = self.now.max(to);
        self.now = now;
        if let Some(clocks) = self.clocks_mut() {
            clocks.advance(now);
        }
    }

    /// Returns the next processing time at which a timer may become due, or `None` if there is
    /// none. Valid only while no timer is due.
    #[must_use]
    pub fn next_wakeup(&self) -> Option<Timestamp> {
        let lane = self.lane()?;
        let next_due = lane.runner.next_due_times();
        lane.clocks.as_ref()?.next_wakeup(next_due)
    }

    /// Returns the watermark, or `None` unless the module is a stream module with event time.
    #[must_use]
    pub fn watermark(&self) -> Option<Timestamp> {
        let clocks = self.lane()?.clocks.as_ref()?;
        if clocks.has_event_time() { Some(clocks.current().watermark) } else { None }
    }

    /// Returns the time from which a test counts when it advances the [watermark](Self::watermark)
    /// by a duration. That is the watermark itself or, if later, the value that it would have if
    /// the sources without any record did not hold it back. Returns `None` if neither has moved.
    #[must_use]
    pub fn watermark_origin(&self) -> Option<Timestamp> {
        self.lane()?.clocks.as_ref()?.watermark_origin()
    }

    /// If the module's event time is `upstream`, so that its watermark follows the modules that
    /// write its sources, returns the lowest watermark of those among `modules`. Valid once this
    /// module has handled all their outputs.
    ///
    /// Returns `None` for any other module, and if a source has no writer, or a writer without a
    /// watermark.
    pub fn upstream_watermark(&self, modules: &[&Self]) -> Option<Timestamp> {
        if self.settings.stream()?.event_time != EventTime::Upstream {
            return None;
        }

        // `None` is less than any watermark, so a missing one makes the minimum `None`.
        let lowest = |source: &TopicName| {
            let writers = modules
                .iter()
                .filter(|module| module.settings.out.iter().any(|grant| grant.topic == *source));
            writers.map(|writer| writer.watermark()).min().flatten()
        };
        self.settings.on.iter().map(lowest).min().flatten()
    }

    /// Advances the [watermark](Self::watermark) to `to`, regardless of the event times of the
    /// records so far. Returns whether it moved.
    pub fn advance_watermark(&mut self, to: Timestamp) -> bool {
        let is_later = self.watermark().is_some_and(|watermark| watermark < to);
        if is_later && let Some(clocks) = self.clocks_mut() {
            clocks.raise(Clocks { watermark: to, ..Clocks::default() });
        }
        is_later
    }

    /// Fires the first timer that is due, in the order of time, key and name, and retries it until
    /// it has a final outcome. Returns `None` if no timer is due.
    ///
    /// # Errors
    ///
    /// Fails if the module's `init` fails, or its state is full.
    pub fn fire_timer(&mut self) -> Result<Option<TestedTimer>, Error> {
        match self.lane_mut() {
            Some(lane) => lane.fire_timer(),
            None => Ok(None),
        }
    }

    /// Returns the module's state, ordered by source, key and name, and without the rows of tables.
    /// For a stream module, the values that belong to the whole lane (interface `lane-state`)
    /// precede the entries of record keys. Returns `None` for a router or filter.
    ///
    /// # Errors
    ///
    /// Fails if the state cannot be read.
    pub fn state(&self) -> Result<Option<Vec<StateValue>>, Error> {
        self.lane().map(TestLane::values).transpose()
    }

    /// Supplies the responses to the module's HTTP calls. Responses that are added to `responses`
    /// later are used too.
    pub fn set_responses(&mut self, responses: TestResponses) {
        if let Some(lane) = self.lane_mut() {
            lane.runner.set_responses(responses);
        }
    }

    /// Passes a record of `topic` to the module. If the topic is a table, the record sets a row. If
    /// it is a source, the record is handled until it has a final outcome; retries are immediate
    /// and move no clock. Returns `None` if the topic is not a source.
    ///
    /// # Errors
    ///
    /// Fails if the module's `init` fails, its state is full, an HTTP call has no response, or the
    /// record of a table has no valid key.
    pub fn handle(
        &mut self,
        topic: &TopicName,
        record: Record,
        hops: u8,
    ) -> Result<Option<TestedRecord>, Error> {
        if let Some(lane) = self.lane_mut() {
            lane.copy_row(topic, &record)?;
        }
        let Some(source) = self.settings.on.iter().position(|source| source == topic) else {
            return Ok(None);
        };

        let source = if self.is_merged { 0 } else { source };
        let offset = self.next[source];
        self.next[source] = offset.next();
        let now = if self.is_merged { self.now.plus_ms(offset.0) } else { self.now };

        match &mut self.kind {
            Kind::Consumer(lane) => {
                RecordBatch::from_records([&record])?;
                let envelope =
                    Envelope { base_offset: offset, append_ts: now, hops, ..Envelope::default() };
                lane.handle(source, topic, &envelope, record).map(Some)
            }
            Kind::Stateless { grants, seed, instance } => {
                let seed = self.guest.seed_key.for_call(*seed, offset.0, now);
                let mut log = |_, _: &str| {};
                let call = CallContext { now, seed, log: &mut log, state: None };
                let used = match instance {
                    Some(instance) => instance,
                    None => {
                        let started = self.guest.logged_instance(now);
                        instance.insert(Box::new(started.map_err(rejected)?))
                    }
                };

                let message = Message {
                    topic: topic.clone(),
                    partition: 0,
                    offset: (self.guest.world == World::Filter).then_some(offset),
                    record,
                    append_ts: None,
                    attempt: 1,
                    first_failed_ts: None,
                };
                let result = match self.guest.world {
                    World::Filter => {
                        used.matches(&message, call).map(|is_match| (is_match, Vec::new()))
                    }
                    _ => used.route(&message, call).map(|outputs: Vec<Output>| (true, outputs)),
                };

                if used.needs_replacement() {
                    *instance = None;
                }

                let written = result.and_then(|(is_kept, outputs)| {
                    let hops = hops.saturating_add(1);
                    let writes = grants.writes(&outputs, &message.record, hops, now)?;
                    Ok((is_kept, writes))
                });
                Ok(Some(tested_record(written)))
            }
        }
    }
}

/// Converts the result of a router or filter call: whether it keeps the record and its outputs, or
/// its failure.
fn tested_record(written: Result<(bool, Vec<RecordWrite>), Failure>) -> TestedRecord {
    match written {
        Ok((is_kept, writes)) => {
            let verdict = if is_kept { TracedVerdict::Done } else { TracedVerdict::Drop };
            let outputs = writes.into_iter().map(output).collect();
            TestedRecord { attempts: vec![attempt(verdict)], outputs, failures: Vec::new() }
        }
        Err(failure) => {
            let reason = Some(match failure.reason {
                FailureReason::Error => error_reason(&failure),
                // Omit the detail: a panic's detail has a source position.
                FailureReason::Trap => failure.reason.to_string(),
                _ => failure.to_string(),
            });
            let rejected = TestedAttempt { reason, ..attempt(TracedVerdict::DeadLetter) };
            TestedRecord { attempts: vec![rejected], outputs: Vec::new(), failures: vec![failure] }
        }
    }
}

/// Formats the reason of an attempt in which the module returned an error. Source positions are
/// removed, so that the text stays the same when lines move.
fn error_reason(failure: &Failure) -> String {
    format!("error: {}", without_source_positions(&failure.detail))
}

fn output(write: RecordWrite) -> (TopicName, Record, u8) {
    (write.topic, write.record, write.hops)
}

fn attempt(verdict: TracedVerdict) -> TestedAttempt {
    TestedAttempt { verdict, reason: None, after_ms: None, calls: Vec::new() }
}

impl From<ReplayedOutcome> for TestedRecord {
    fn from(handled: ReplayedOutcome) -> Self {
        let ReplayedOutcome { decision, outputs, failures, drop_reason, sent_calls, .. } = handled;
        let is_dead_letter = matches!(decision, Decision::DeadLettered(_));

        let mut attempts = Vec::new();
        for (index, AttemptFailure { failure, retry_after_ms }) in failures.iter().enumerate() {
            let is_last = is_dead_letter && index + 1 == failures.len();
            let verdict = if is_last { TracedVerdict::DeadLetter } else { TracedVerdict::Retry };
            let reason = match failure.reason {
                FailureReason::Rejected | FailureReason::Retry => failure.detail.clone(),
                FailureReason::Error => error_reason(failure),
                // Omit the detail: it has source positions, which change with every edit.
                reason => reason.to_string(),
            };
            attempts.push(TestedAttempt {
                reason: Some(reason),
                after_ms: *retry_after_ms,
                ..attempt(verdict)
            });
        }
        if !is_dead_letter {
            attempts.push(TestedAttempt { reason: drop_reason, ..attempt(decision.into()) });
        }

        for SentCall { attempt: number, call } in sent_calls {
            attempts[number as usize - 1].calls.push(call);
        }
        let failures = failures.into_iter().map(|failed| failed.failure).collect();
        Self { attempts, outputs: outputs.into_iter().map(output).collect(), failures }
    }
}
