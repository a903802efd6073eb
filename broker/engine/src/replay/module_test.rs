//! Runs a module as a deployment would, but without a broker or delays, for `logmill module test`.

use logmill_model::{
    Csn, Envelope, FailureReason, Message, ModuleLimits, Offset, Output, PartitionId, Record,
    RecordBatch, Timestamp, TopicId, TopicName, World,
};
use logmill_state::delivery::RecordWrite;
use logmill_state::internal::VersionRecord;
use logmill_state::seed::seed;
use logmill_state::views::catalog::Catalog;
use logmill_wasm::{CallContext, CancelFlag, Failure, Instance, Module};
use logmill_wire::{Decision, DeployRequest, TracedVerdict};

use super::runner::{Handled, Runner};
use super::store::{ReplayStore, Source};
use crate::lanes::call::Consumer;
use crate::lanes::spec::LaneSpec;
use crate::limits::HOPS_MAX;
use crate::modules::handler::Guest;
use crate::modules::outputs::Grants;
use crate::modules::seed::SeedKey;
use crate::settings::ResolvedSettings;
use crate::{Error, Principal};

/// The time that modules see in tests: 2026-01-01, plus one millisecond per record.
const BEGIN: u64 = 1_767_225_600_000;

/// A module under test. It handles records of one partition, in order.
pub struct ModuleTest {
    guest: Guest,
    on: Vec<TopicName>,
    kind: Kind,
    next: u64,
}

enum Kind {
    Consumer(Box<Runner>),
    Other { grants: Grants, seed: u64, instance: Option<Instance> },
}

/// The result of running a module on a record.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct TestedRecord {
    pub attempts: Vec<TestedAttempt>,
    /// Its outputs, each with its hop count.
    pub outputs: Vec<(TopicName, Record, u8)>,
}

/// An attempt at a record.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TestedAttempt {
    pub verdict: TracedVerdict,
    /// The reason that the module gave, or how it failed.
    pub reason: Option<String>,
    /// The retry delay that the module requested, in milliseconds.
    pub after_ms: Option<u64>,
}

impl ModuleTest {
    /// The maximum hop count of a record.
    pub const HOPS_MAX: u8 = HOPS_MAX;

    /// Prepares a module with the settings that a deploy of it would have.
    ///
    /// # Errors
    /// [`Error::DeploymentRejected`] if a deploy would be rejected.
    pub fn new(request: &DeployRequest, module: Module) -> Result<Self, Error> {
        let resolved = ResolvedSettings::resolve(
            &Principal::Operator,
            request,
            Some(&module),
            &Catalog::default(),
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
        let on = settings.on.clone();
        let name = &request.name;
        let topic = on.first().cloned().ok_or(Error::Panicked("a deployment has a source"))?;
        let kind = if let Some(spec) = settings.consumer().cloned() {
            let digest = request.digest;
            let created_ts = Timestamp(BEGIN);
            let window_ms = spec.idempotency_window_ms;
            let version = VersionRecord { digest, settings, created_ts, note: None, records: 0 };
            let partition = PartitionId::new(TopicId(TopicId::FIRST_USER), 0);
            let source = Source { topic: topic.clone(), partition };
            let store = ReplayStore::new(Default::default(), source, None, window_ms);
            let lane = LaneSpec::new(name, 1, &version, &topic, None, 0, &guest.log)
                .expect("a consumer has lanes");
            let consumer = Consumer::new(lane, &version, &spec, &guest);
            Kind::Consumer(Box::new(Runner::new(consumer, store)))
        } else {
            let grants = Grants::new(&settings.out);
            let seed = seed(name, &topic, 0);
            Kind::Other { grants, seed, instance: None }
        };
        Ok(Self { guest, on, kind, next: 0 })
    }

    /// The topics that it reads.
    #[must_use]
    pub fn on(&self) -> &[TopicName] {
        &self.on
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
            Kind::Consumer(runner) => runner.memory_bytes(),
            Kind::Other { instance, .. } => instance.as_ref().map_or(0, Instance::memory_bytes),
        }
    }

    /// Drops the instance but keeps the state. The next record gets a new instance.
    pub fn restart(&mut self) {
        match &mut self.kind {
            Kind::Consumer(runner) => runner.restart(),
            Kind::Other { instance, .. } => *instance = None,
        }
    }

    /// Handles a record until it is settled. Retries are immediate.
    ///
    /// # Errors
    /// If the module's `init` fails.
    pub fn handle(
        &mut self,
        topic: &TopicName,
        record: Record,
        hops: u8,
    ) -> Result<TestedRecord, Error> {
        let offset = Offset(self.next);
        self.next += 1;
        let now = Timestamp(BEGIN + offset.0);
        let failed = Error::DeploymentRejected;
        match &mut self.kind {
            Kind::Consumer(runner) => {
                runner.consumer.spec.topic.clone_from(topic);
                let batch = RecordBatch::from_records([&record])?;
                let envelope = envelope(offset, now, hops, &batch);
                let handled = runner.handle(offset, &envelope, record, &|_, due| Some(due));
                Ok(handled.map_err(|blocker| failed(blocker.to_string()))?.into())
            }
            Kind::Other { grants, seed, instance } => {
                let seed = self.guest.seed_key.for_call(*seed, offset.0, now, 1);
                let mut log = |_, _: &str| {};
                let call = CallContext { now, seed, log: &mut log, state: None };
                let used = match instance {
                    Some(instance) => instance,
                    None => {
                        let started = self.guest.logged_instance(now);
                        instance.insert(started.map_err(|why| failed(why.to_string()))?)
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
                if used.is_lost() {
                    *instance = None;
                }
                let written = result.and_then(|(is_kept, outputs)| {
                    Ok((is_kept, grants.writes(outputs, hops.saturating_add(1), now)?))
                });
                Ok(tested_record(written))
            }
        }
    }
}

/// Converts the result of a router or filter call.
fn tested_record(written: Result<(bool, Vec<RecordWrite>), Failure>) -> TestedRecord {
    match written {
        Ok((is_kept, writes)) => {
            let verdict = if is_kept { TracedVerdict::Done } else { TracedVerdict::Drop };
            let outputs =
                writes.into_iter().map(|write| (write.topic, write.record, write.hops)).collect();
            TestedRecord { attempts: vec![attempt(verdict)], outputs }
        }
        Err(failure) => {
            let reason = Some(format!("{}: {}", failure.reason, failure.detail));
            let rejected = TestedAttempt { reason, ..attempt(TracedVerdict::DeadLetter) };
            TestedRecord { attempts: vec![rejected], outputs: Vec::new() }
        }
    }
}

fn attempt(verdict: TracedVerdict) -> TestedAttempt {
    TestedAttempt { verdict, reason: None, after_ms: None }
}

fn envelope(base_offset: Offset, append_ts: Timestamp, hops: u8, batch: &RecordBatch) -> Envelope {
    let empty = Envelope {
        base_offset,
        append_ts,
        csn: Csn::ZERO,
        producer: None,
        last_delta: 0,
        records: 0,
        bytes: 0,
        crc: 0,
        rewritten: false,
        compression: batch.compression(),
        hops,
    };
    Envelope { rewritten: false, ..empty.for_batch(batch) }
}

impl From<Handled> for TestedRecord {
    fn from(handled: Handled) -> Self {
        let Handled { decision, outputs, failures, dropped, .. } = handled;
        let failures_len = failures.len();
        let mut attempts: Vec<_> = failures
            .into_iter()
            .enumerate()
            .map(|(at, (failure, after_ms))| {
                let is_last =
                    at + 1 == failures_len && matches!(decision, Decision::DeadLettered(_));
                let reason = match failure.reason {
                    FailureReason::Rejected | FailureReason::Retry => failure.detail,
                    FailureReason::Error => format!("error: {}", failure.detail),
                    // Omit the detail: it has source positions, which change with every edit.
                    reason => reason.to_string(),
                };
                let verdict =
                    if is_last { TracedVerdict::DeadLetter } else { TracedVerdict::Retry };
                TestedAttempt { verdict, reason: Some(reason), after_ms }
            })
            .collect();
        if !matches!(decision, Decision::DeadLettered(_)) {
            attempts.push(TestedAttempt { reason: dropped, ..attempt(decision.into()) });
        }
        let outputs =
            outputs.into_iter().map(|write| (write.topic, write.record, write.hops)).collect();
        Self { attempts, outputs }
    }
}
