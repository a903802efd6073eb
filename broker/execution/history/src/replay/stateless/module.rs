//! Calls one version of a router or filter on the stored records of one partition, for a replay.
//!
//! The clock of a call is the record's append time, and its random numbers derive from the record's
//! offset. So two versions get the same inputs, in every replay.

use std::sync::Arc;

use logmill_model::{
    Envelope, FailureReason, Message, Offset, PartitionId, Timestamp, TopicName, World,
};
use logmill_runtime::modules::active_version::ActiveVersion;
use logmill_runtime::modules::filter::Filter;
use logmill_runtime::modules::handler::Guest;
use logmill_runtime::modules::outputs::OutputsHash;
use logmill_runtime::modules::router::{Routing, route_record, router_message};
use logmill_state::internal::{RecordWrite, ReplayedVersion};
use logmill_state::seed::seed;
use logmill_wasm::Failure;
use logmill_wire::Decision;

use crate::RuntimeError;
use crate::replay::compare::{AttemptFailure, ReplayedOutcome};
use crate::replay::history::StoredRecord;
use crate::replay::job::Job;
use crate::replay::{Result, module_of};

/// A version of a router or filter, with its own instance, that runs on one partition.
pub(super) struct StatelessModule {
    topic: TopicName,
    partition: u32,
    kind: Kind,
}

enum Kind {
    Router(Router),
    Filter(Box<Filter>),
}

/// A version of a router on one partition.
struct Router {
    version: Arc<ActiveVersion>,
    /// The seed that distinguishes the random numbers of this partition from those of others.
    partition_seed: u64,
}

impl StatelessModule {
    /// Compiles a version for the partition `source` of `topic`.
    pub(super) fn new(
        job: &Job,
        replayed: &ReplayedVersion,
        topic: &TopicName,
        source: PartitionId,
    ) -> Result<Self> {
        let name = &job.record.name;
        let settings = &replayed.version.settings;
        let module = job.block_on(job.supervisor.modules.get(module_of(&replayed.version)?))?;
        let catalog = job.db.views.catalog();
        let guest = Guest {
            module,
            seed_key: catalog.existing(name)?.as_ref().into(),
            world: settings.world(),
            limits: replayed.limits,
            config: settings.config.clone().into(),
            log: Arc::default(),
            cancel: job.stop.clone(),
        };
        let version = Arc::new(ActiveVersion::new(guest, &replayed.version));

        let kind = if settings.world() == World::Filter {
            Kind::Filter(Box::new(Filter::new(name.clone(), version, job.db.clock.clone())))
        } else {
            Kind::Router(Router { version, partition_seed: seed(name, topic, source.index) })
        };
        Ok(Self { topic: topic.clone(), partition: source.index, kind })
    }

    /// Whether the deployment would get the records of a batch. A router gets only produced records, but its topic may
    /// also have outputs and copies from before it was deployed.
    pub(super) fn sees(&self, envelope: &Envelope) -> bool {
        match self.kind {
            Kind::Router(_) => envelope.hops == 0,
            Kind::Filter(_) => true,
        }
    }

    /// Returns the number that chooses the partition of a record's keyless outputs, when a shadow
    /// replay writes them to `TOPIC.replay-ID`. A filter's matches stay in their partition, and a
    /// router's outputs are spread.
    pub(super) fn partition_seed(&self, offset: Offset) -> u64 {
        match self.kind {
            Kind::Router(_) => offset.0,
            Kind::Filter(_) => u64::from(self.partition),
        }
    }

    /// Calls the module on a record, and returns the outcome. The only output of a filter is the
    /// record itself, if it matches.
    pub(super) fn call(
        &mut self,
        offset: Offset,
        stored: &StoredRecord,
    ) -> Result<ReplayedOutcome> {
        let Envelope { append_ts, hops, .. } = stored.envelope;
        let topic = self.topic.clone();
        let record = stored.record.to_record();
        match &mut self.kind {
            Kind::Router(router) => {
                let message = router_message(topic, self.partition, record);
                Ok(match router.route(&message, offset, append_ts) {
                    Ok(writes) => done(writes),
                    Err(failure) => failed(failure),
                })
            }
            Kind::Filter(filter) => {
                let message = Message {
                    topic,
                    partition: self.partition,
                    offset: Some(offset),
                    record,
                    append_ts: Some(append_ts),
                    attempt: 1,
                    first_failed_ts: None,
                };
                match filter.run(None, |filter| filter.matches_at(&message, offset, append_ts)) {
                    Ok(true) => {
                        let hops = hops.saturating_add(1);
                        Ok(done(vec![RecordWrite::new(message.topic, message.record, hops)]))
                    }
                    Ok(false) => Ok(ReplayedOutcome::new(Decision::Dropped)),
                    Err(RuntimeError::FilterFailed { reason, detail, .. }) => {
                        Ok(failed(Failure { reason, detail, instance_lost: false }))
                    }
                    Err(error) => Err(error.into()),
                }
            }
        }
    }
}

impl Router {
    /// Routes a record, and returns its outputs, or the failure that its producer would get.
    fn route(
        &self,
        message: &Message,
        offset: Offset,
        append_ts: Timestamp,
    ) -> Result<Vec<RecordWrite>, Failure> {
        let version = &*self.version;
        let seed = version.guest.seed_key.for_call(self.partition_seed, offset.0, append_ts);
        let mut taken = version.take_instance(append_ts)?;
        let routing = route_record(version, &mut taken.instance, message, append_ts, seed);
        version.put_instance(taken);

        match routing {
            Routing::Accepted(writes) => Ok(writes),
            Routing::Unrouted => Err(Failure {
                reason: FailureReason::Rejected,
                detail: Routing::UNROUTED_DETAIL.to_owned(),
                instance_lost: false,
            }),
            Routing::Failed(failure) => Err(failure),
        }
    }
}

/// Returns the outcome of a record that is accepted with these outputs.
fn done(outputs: Vec<RecordWrite>) -> ReplayedOutcome {
    let mut hash = OutputsHash::default();
    for write in &outputs {
        hash.add(write);
    }
    ReplayedOutcome {
        output_count: u32::try_from(outputs.len()).unwrap_or(u32::MAX),
        outputs_hash: hash.take(),
        outputs,
        ..ReplayedOutcome::new(Decision::Done)
    }
}

/// Returns the outcome of a record on which the module fails. As in a module test, its verdict is
/// `dead-letter`, although no dead letter is written.
fn failed(failure: Failure) -> ReplayedOutcome {
    let decision = Decision::DeadLettered(failure.reason);
    let failures = vec![AttemptFailure { failure, retry_after_ms: None }];
    ReplayedOutcome { failures, ..ReplayedOutcome::new(decision) }
}
