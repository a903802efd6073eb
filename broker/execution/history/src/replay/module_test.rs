//! Runs a module as a deployment would, but without a broker or delays, for `logmill module test`.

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
use super::compare::ReplayedOutcome;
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
    /// The next offset of each source.
    next: Vec<Offset>,
    /// See [`ModuleTest::merge_sources`].
    is_merged: bool,
}

enum Kind {
    Consumer(Box<TestLane>),
    Other { grants: Grants, seed: u64, instance: Option<Box<Instance>> },
}

/// A timer that has fired.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestedTimer {
    /// The timer, as the module got it.
    pub timer: Timer,
    /// Its attempts and outputs.
    pub result: TestedRecord,
}

/// The result of running a module on a record.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TestedRecord {
    pub attempts: Vec<TestedAttempt>,
    /// Its outputs, each with its hop count.
    pub outputs: Vec<(TopicName, Record, u8)>,
    /// Why the module's attempts failed, in order. The details may differ between runs.
    pub failures: Vec<Failure>,
}

/// An attempt at a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestedAttempt {
    pub verdict: TracedVerdict,
    /// The reason that the module gave, or how it failed.
    pub reason: Option<String>,
    /// The retry delay that the module requested, in milliseconds.
    pub after_ms: Option<u64>,
    /// The HTTP calls that it has sent, without those whose stored responses it has reused.
    pub calls: Vec<HttpCall>,
}

impl ModuleTest {
    /// The maximum hop count of a record.
    pub const HOPS_MAX: u8 = HOPS_MAX;
    /// The time at which a test starts: 2026-01-01T00:00:00Z.
    pub const START: Timestamp = Timestamp(1_767_225_600_000);

    /// Prepares a module with the settings that a deploy of it would have.
    ///
    /// # Errors
    /// [`CatalogError::DeploymentRejected`] if a deploy would be rejected.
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
            Kind::Other { grants, seed, instance: None }
        };
        let next = vec![Offset::ZERO; settings.on.len()];
        Ok(Self { guest, settings, kind, now: Self::START, next, is_merged: false })
    }

    /// Treats all sources as one partition, in which each record takes a millisecond. Has no effect on a
    /// stream module.
    pub fn merge_sources(&mut self) {
        self.is_merged = self.settings.stream().is_none();
    }

    /// Whether a topic is one of its sources or tables.
    #[must_use]
    pub fn reads(&self, topic: &TopicName) -> bool {
        let is_table = self.settings.stream().is_some_and(|stream| stream.tables.contains(topic));
        is_table || self.settings.on.contains(topic)
    }

    /// The limits of its instance.
    #[must_use]
    pub fn limits(&self) -> ModuleLimits {
        self.guest.limits
    }

    /// The memory of its instance, in bytes.
    #[must_use]
    pub fn memory_bytes(&self) -> u64 {
        match &self.kind {
            Kind::Consumer(lane) => lane.runner.memory_bytes(),
            Kind::Other { instance, .. } => instance.as_deref().map_or(0, Instance::memory_bytes),
        }
    }

    /// Drops the instance but keeps the state. The next record gets a new instance.
    pub fn restart(&mut self) {
        match &mut self.kind {
            Kind::Consumer(lane) => lane.runner.drop_instance(),
            Kind::Other { instance, .. } => *instance = None,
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

    /// Advances the processing time. To let each timer see its own time, stop at each
    /// [wakeup](Self::next_wakeup) and [fire](Self::fire_timer) the timers that are due.
    pub fn advance_time(&mut self, to: Timestamp) {
        let now = self.now.max(to);
        self.now = now;
        if let Some(clocks) = self.clocks_mut() {
            clocks.advance(now);
        }
    }

    /// The next processing time at which a timer may become due. Valid while none is due.
    #[must_use]
    pub fn next_wakeup(&self) -> Option<Timestamp> {
        let lane = self.lane()?;
        let next_due = lane.runner.next_due_times();
        lane.clocks.as_ref()?.next_wakeup(next_due)
    }

    /// The watermark; `None` unless it is a stream module with event time.
    #[must_use]
    pub fn watermark(&self) -> Option<Timestamp> {
        let clocks = self.lane()?.clocks.as_ref()?;
        clocks.has_event_time().then_some(clocks.current().watermark)
    }

    /// The time from which a duration advances the [watermark](Self::watermark): the watermark itself, or that
    /// of the slowest source that has had a record if it is later. `None` if neither has moved.
    #[must_use]
    pub fn watermark_origin(&self) -> Option<Timestamp> {
        self.lane()?.clocks.as_ref()?.watermark_origin()
    }

    /// With the event time `upstream`, the lowest watermark of the modules that write its sources. `None` if a
    /// source has no writer, or one without a watermark. Valid once it has handled all their outputs.
    pub fn upstream_watermark(&self, modules: &[&Self]) -> Option<Timestamp> {
        self.settings.stream().filter(|stream| stream.event_time == EventTime::Upstream)?;
        let lowest = |source: &TopicName| {
            let writers = modules
                .iter()
                .filter(|module| module.settings.out.iter().any(|grant| grant.topic == *source));
            writers.map(|writer| writer.watermark()).min().flatten()
        };
        self.settings.on.iter().map(lowest).min().flatten()
    }

    /// Advances the [watermark](Self::watermark), whatever its sources have had. Returns whether it moved.
    pub fn advance_watermark(&mut self, to: Timestamp) -> bool {
        let is_later = self.watermark().is_some_and(|watermark| watermark < to);
        if is_later && let Some(clocks) = self.clocks_mut() {
            clocks.raise(Clocks { watermark: to, ..Clocks::default() });
        }
        is_later
    }

    /// Handles the first timer that is due, by time, key and name, until it is settled.
    ///
    /// # Errors
    /// If the module's `init` fails, or its state is full.
    pub fn fire_timer(&mut self) -> Result<Option<TestedTimer>, Error> {
        self.lane_mut().map_or(Ok(None), TestLane::fire_timer)
    }

    /// Its state by source, key and name, without the rows of tables; `None` for a router or filter. A stream
    /// module's keys of the `lane-state` interface precede its entries.
    ///
    /// # Errors
    /// If the state cannot be read.
    pub fn state(&self) -> Result<Option<Vec<StateValue>>, Error> {
        self.lane().map(TestLane::values).transpose()
    }

    /// Answers the module's HTTP calls with these responses, including those that are added later.
    pub fn set_responses(&mut self, responses: TestResponses) {
        if let Some(lane) = self.lane_mut() {
            lane.runner.set_responses(responses);
        }
    }

    /// Copies a record if its topic is a table, and handles it until it is settled if that is a source. Retries are immediate
    /// and move no clock. Returns `None` if the topic is not a source.
    ///
    /// # Errors
    /// If the module's `init` fails, its state is full, a call has no response, or the record of a table has no valid key.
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
            Kind::Other { grants, seed, instance } => {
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
                    Ok((
                        is_kept,
                        grants.writes(&outputs, &message.record, hops.saturating_add(1), now)?,
                    ))
                });
                Ok(Some(tested_record(written)))
            }
        }
    }
}

/// Converts the result of a router or filter call.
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

/// The reason of an attempt that returned an error. It stays the same when source lines move.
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
        let failures_len = failures.len();
        let mut attempts: Vec<_> = failures
            .iter()
            .cloned()
            .enumerate()
            .map(|(at, (failure, after_ms))| {
                let is_last =
                    at + 1 == failures_len && matches!(decision, Decision::DeadLettered(_));
                let reason = match failure.reason {
                    FailureReason::Rejected | FailureReason::Retry => failure.detail,
                    FailureReason::Error => error_reason(&failure),
                    // Omit the detail: it has source positions, which change with every edit.
                    reason => reason.to_string(),
                };
                let verdict =
                    if is_last { TracedVerdict::DeadLetter } else { TracedVerdict::Retry };
                TestedAttempt { reason: Some(reason), after_ms, ..attempt(verdict) }
            })
            .collect();
        if !matches!(decision, Decision::DeadLettered(_)) {
            attempts.push(TestedAttempt { reason: drop_reason, ..attempt(decision.into()) });
        }
        for (number, call) in sent_calls {
            attempts[number as usize - 1].calls.push(call);
        }
        let failures = failures.into_iter().map(|(failure, _)| failure).collect();
        Self { attempts, outputs: outputs.into_iter().map(output).collect(), failures }
    }
}
