//! The state that all clients of a broker share, and the shards that the broker serves.
//!
//! A *shard* is a log with one owning broker, and its *engine* runs requests. A *local* shard is
//! one that this broker owns and has opened. The *controller* shard commits all definitions. An
//! *operator token* is configured on a broker, and has all rights.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use logmill_engine::{BrokerView, Cluster, Engine, Error, Impairment, StateError, Unavailable};
use logmill_model::{DiskLevel, ShardId, TopicName, as_ms};
use logmill_wire::{
    BrokerDescription, ClusterDescription, DeadBrokerDescription, ErrorCode, Fault,
};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;

use crate::admission::Admission;
use crate::batch_validator::BatchValidator;
use crate::denials::DenialLimiter;
use crate::links::Forwarding;
use crate::memory::Memory;
use crate::metrics::lags::LagMeter;
use crate::quota::Throttles;
use crate::shard::{Phase, Shard};
use crate::token::OperatorToken;
use crate::{Result, limits};

/// The reason that the broker reports itself as not ready for requests.
#[derive(Debug, thiserror::Error)]
pub enum NotReady {
    /// The broker is shutting down, or the engine of a local shard no longer accepts work.
    #[error(transparent)]
    Engine(#[from] Unavailable),
    /// The cluster's object store does not respond.
    #[error("the cluster's store is unreachable")]
    StoreUnreachable,
    /// A shard recently failed to open; see [`Service::failure`].
    #[error("{0}")]
    ShardFailed(String),
    /// The broker runs, but cannot serve shards.
    #[error(transparent)]
    Impaired(#[from] Impairment),
    /// The standalone broker has not finished recovering its log.
    #[error("the log is being recovered")]
    Recovering,
}

/// The state that all clients of a broker share, whatever their protocol.
pub struct Service {
    /// The slots for connections of all protocols.
    pub admission: Admission,
    /// Whether TCP clients may connect without TLS on any address, and not only on loopback. False
    /// by default.
    pub allows_plaintext: bool,
    /// This broker's operator tokens. Connections watch it to notice that theirs was
    /// removed.
    pub(crate) operator_tokens: watch::Sender<Vec<OperatorToken>>,
    pub(crate) validator: BatchValidator,
    /// The permits that limit how many modules are compiled at once.
    pub(crate) compiling: Semaphore,
    /// The permits that limit how many [`Cost::Slow`](crate::Cost::Slow) operations run at once.
    pub(crate) slow_requests: Arc<Semaphore>,
    /// The single permit to list all topics or deployments, which can take much memory.
    pub(crate) listing: Arc<Semaphore>,
    pub(crate) lag_meter: LagMeter,
    pub(crate) denials: DenialLimiter,
    pub(crate) throttles: Throttles,
    /// The broker's membership in its cluster, or `None` if it is standalone.
    pub(crate) cluster: Option<Arc<dyn Cluster>>,
    pub(crate) forwarding: Forwarding,
    pub(crate) request_memory: Memory,
    pub(crate) upload_memory: Memory,
    pub(crate) response_memory: Memory,
    /// The memory for HTTP bodies whose signature is not verified yet.
    pub(crate) unverified_memory: Memory,
    /// The progress of the process's shutdown.
    phase: watch::Receiver<Phase>,
    /// Whether a shutdown has begun, so that the broker reports itself as not ready. This is set
    /// before the shards are handed off; the broker stops accepting clients only after that.
    is_leaving: AtomicBool,
    /// The local shards.
    shards: watch::Sender<BTreeMap<ShardId, Arc<Shard>>>,
    /// The shards that were assigned to this broker and failed to open, each with the time and the
    /// reason of its last failure.
    failures: Mutex<BTreeMap<ShardId, (Instant, String)>>,
}

impl Service {
    /// The shard that stores the consumer groups.
    pub const GROUPS_SHARD: ShardId = ShardId::CONTROLLER;

    /// Creates a service without shards or operator tokens.
    ///
    /// `request_bytes` is the memory for the requests of all clients. `phase` reports the progress
    /// of the process's shutdown, and `cluster` is `None` for a standalone broker.
    pub fn new(
        connections_max: usize,
        request_bytes: usize,
        phase: watch::Receiver<Phase>,
        cluster: Option<Arc<dyn Cluster>>,
    ) -> Self {
        Self {
            admission: Admission::new(connections_max),
            allows_plaintext: false,
            operator_tokens: watch::Sender::default(),
            validator: BatchValidator::default(),
            compiling: Semaphore::new(limits::COMPILING_MAX),
            slow_requests: Arc::new(Semaphore::new(limits::SLOW_REQUESTS_MAX)),
            listing: Arc::new(Semaphore::new(1)),
            lag_meter: LagMeter::default(),
            denials: DenialLimiter::default(),
            throttles: Throttles::default(),
            cluster,
            forwarding: Forwarding::default(),
            request_memory: Memory::new(request_bytes, limits::PRODUCE_CLIENT_BYTES_MAX),
            upload_memory: Memory::new(limits::UPLOAD_BYTES_MAX, limits::UPLOAD_BYTES_MAX),
            response_memory: Memory::new(limits::RESPONSE_MEMORY_BYTES, limits::RESPONSE_BYTES_MAX),
            unverified_memory: Memory::new(
                limits::UNAUTHENTICATED_BYTES_MAX,
                limits::SQS_REQUEST_BYTES_MAX,
            ),
            phase,
            is_leaving: AtomicBool::new(false),
            shards: watch::Sender::default(),
            failures: Mutex::default(),
        }
    }

    /// Replaces the operator tokens. The clients of removed tokens are disconnected.
    pub fn set_operator_tokens(&self, tokens: Vec<impl Into<OperatorToken>>) {
        self.operator_tokens.send_replace(tokens.into_iter().map(Into::into).collect());
    }

    /// Returns the local shard that has a topic. Without a topic or such a shard, returns the first
    /// local shard, whose errors name the topic's shard.
    ///
    /// # Errors
    /// Not owner, if there is no local shard; shutting down.
    pub fn local_shard(&self, topic: Option<&TopicName>) -> Result<Arc<Shard>> {
        if let Some(shard) = topic.and_then(|topic| self.shard_of(topic)) {
            return Ok(shard);
        }
        match self.shards.borrow().values().next() {
            Some(shard) if shard.is_stopping() => Err(Fault::shutting_down()),
            Some(shard) => Ok(Arc::clone(shard)),
            None => Err(Fault::new(
                ErrorCode::NotOwner,
                "this broker no longer owns a shard; try again",
            )),
        }
    }

    /// Whether this broker is part of a cluster.
    pub fn is_clustered(&self) -> bool {
        self.cluster.is_some()
    }

    /// This broker's ID in its cluster, or `None` if it is standalone.
    pub fn own_id(&self) -> Option<u32> {
        self.brokers().iter().find(|broker| broker.is_self).map(|broker| broker.id)
    }

    /// The number of shards in the whole cluster; 1 for a standalone broker.
    pub fn shard_count(&self) -> u16 {
        self.cluster.as_ref().map_or(1, |cluster| cluster.shard_count())
    }

    /// Whether the process is shutting down, and accepts no new clients.
    pub(crate) fn is_ending(&self) -> bool {
        *self.phase.borrow() >= Phase::Stopping
    }

    /// Waits until the process is shutting down, and accepts no new clients.
    pub async fn ending(&self) {
        // Fails if the server was dropped, which also counts as stopping.
        let _ = self.phase.clone().wait_for(|now| *now >= Phase::Stopping).await;
    }

    /// Waits until this broker has at least one local shard.
    pub async fn serves_a_shard(&self) {
        // This can't fail, since `self` owns the sender.
        let _ = self.shards.subscribe().wait_for(|shards| !shards.is_empty()).await;
    }

    /// Returns the shard with this ID if it is local.
    pub fn shard(&self, shard: ShardId) -> Option<Arc<Shard>> {
        self.shards.borrow().get(&shard).cloned()
    }

    /// Returns the first local shard that has partitions of a topic, if any.
    pub(crate) fn shard_of(&self, topic: &TopicName) -> Option<Arc<Shard>> {
        let shards = self.shards.borrow();
        let name = logmill_model::internal::ResourceName::Topic(topic.clone());
        shards.values().find(|shard| shard.engine.shards().has_part(&name)).cloned()
    }

    /// The live brokers of the cluster, including this one. Empty for a standalone broker.
    pub fn brokers(&self) -> Vec<BrokerView> {
        let brokers = self.cluster.as_ref().map(|cluster| cluster.brokers());
        brokers.map(|brokers| brokers.borrow().clone()).unwrap_or_default()
    }

    /// The IDs of all shards of the cluster. Empty for a standalone broker.
    pub fn known_shards(&self) -> BTreeSet<ShardId> {
        self.cluster.iter().flat_map(|cluster| (0..cluster.shard_count()).map(ShardId)).collect()
    }

    /// Starts serving the shard with this ID, or stops serving it if `shard` is `None`.
    pub fn set_shard(self: &Arc<Self>, id: ShardId, shard: Option<Arc<Shard>>) {
        if let Some(shard) = &shard
            && self.is_clustered()
        {
            shard.engine.shards().connect(self.shard_links());
        }
        self.shards.send_modify(|shards| match shard {
            Some(shard) => drop(shards.insert(id, shard)),
            None => drop(shards.remove(&id)),
        });
    }

    /// Records why a shard failed to open, or clears the failure for `None`. Any client can read the reason.
    pub fn set_failure(&self, shard: ShardId, reason: Option<String>) {
        let mut failures = self.failures.lock();
        match reason {
            Some(reason) => drop(failures.insert(shard, (Instant::now(), reason))),
            None => drop(failures.remove(&shard)),
        }
    }

    /// Describes a recent failure of this broker to open `shard`, or any shard for `None`. Another
    /// broker may have opened the shard since.
    pub fn failure(&self, shard: Option<ShardId>) -> Option<String> {
        let failures = self.failures.lock();
        let mut found = failures.iter().filter(|(failed, (at, _))| {
            shard.is_none_or(|shard| shard == **failed) && at.elapsed() < limits::FAILURE_SHOWN
        });
        found.next().map(|(shard, (_, reason))| format!("cannot open shard {shard}: {reason}"))
    }

    /// The local shards, ordered by ID.
    pub fn local_shards(&self) -> Vec<Arc<Shard>> {
        self.shards.borrow().values().cloned().collect()
    }

    /// The engines of the local shards, ordered by shard ID.
    pub(crate) fn engines(&self) -> Vec<Engine> {
        self.shards.borrow().values().map(|shard| shard.engine.clone()).collect()
    }

    /// Describes the live and dead brokers of the cluster, and the shards without an owner.
    ///
    /// # Errors
    /// [`Error::NoCluster`] if this broker is standalone.
    pub(crate) fn describe_cluster(&self) -> Result<ClusterDescription, Error> {
        let Some(cluster) = &self.cluster else { return Err(Error::NoCluster) };
        let describe = |broker: &BrokerView| BrokerDescription {
            id: broker.id,
            address: broker.address.quic.clone(),
            http: broker.address.http.clone(),
            kafka: broker.address.kafka.clone(),
            shards: broker.shards.iter().copied().collect(),
            is_leaving: broker.is_leaving,
            is_drained: broker.is_drained,
        };
        let brokers = self.brokers().iter().map(describe).collect();

        let health = cluster.health();
        let dead = health.dead.into_iter().map(|broker| DeadBrokerDescription {
            id: broker.id,
            address: broker.address.quic,
            http: broker.address.http,
            silent_ms: as_ms(broker.silent),
        });
        Ok(ClusterDescription {
            cluster: cluster.id().to_string(),
            brokers,
            dead: dead.collect(),
            unowned_shards: health.unowned.into_iter().collect(),
        })
    }

    /// Drains the broker with the ID or address `name`, so that it hands its shards off, or undoes
    /// that. Returns the cluster with the broker's new status, but with the shards as they were
    /// before.
    ///
    /// # Errors
    /// [`Error::NoCluster`]; [`Error::InvalidParameter`] if there is no such broker, or no other
    /// could take its shards; [`StateError::NoStore`].
    pub(crate) async fn set_drained(
        &self,
        name: &str,
        is_drained: bool,
    ) -> Result<ClusterDescription, Error> {
        let Some(cluster) = &self.cluster else { return Err(Error::NoCluster) };
        let mut described = self.describe_cluster()?;
        let Some(id) = described.find(name).map(|broker| broker.id) else {
            return Err(Error::InvalidParameter(format!(
                "{name:?} is not the ID or address of exactly one live broker; `logmill cluster status` lists them"
            )));
        };

        let can_take = |other: &BrokerView| {
            other.id != id && !other.is_leaving && !other.is_drained && !other.is_suspect
        };
        if is_drained && !self.brokers().iter().any(can_take) {
            return Err(Error::InvalidParameter(format!(
                "cannot drain broker {id}: no other broker can take its shards; start one, or run `logmill cluster drain BROKER --undo` for a drained one"
            )));
        }

        if !cluster.set_drained(id, is_drained).await {
            return Err(StateError::NoStore.into());
        }
        for broker in described.brokers.iter_mut().filter(|broker| broker.id == id) {
            broker.is_drained = is_drained;
        }
        Ok(described)
    }

    /// Reports the broker as not ready from now on, while it still serves requests.
    pub fn begin_leaving(&self) {
        self.is_leaving.store(true, Ordering::Relaxed);
    }

    /// Checks whether the broker is ready for requests, and returns the fill level of its fullest
    /// disk.
    ///
    /// A shard without an owner does not count: it would make all brokers unready at once.
    ///
    /// # Errors
    /// The reason that the broker is not ready.
    pub fn ready(&self) -> Result<DiskLevel, NotReady> {
        if self.is_leaving.load(Ordering::Relaxed) {
            return Err(Unavailable::ShuttingDown.into());
        }
        let engines = self.engines();
        engines.iter().try_for_each(Engine::ready)?;
        if self.cluster.as_ref().is_some_and(|cluster| !cluster.is_reachable()) {
            return Err(NotReady::StoreUnreachable);
        }
        if let Some(reason) = self.failure(None) {
            return Err(NotReady::ShardFailed(reason));
        }
        if let Some(impairment) = self.cluster.as_ref().and_then(|cluster| cluster.impairment()) {
            return Err(impairment.into());
        }
        if self.cluster.is_none() && engines.is_empty() {
            return Err(NotReady::Recovering);
        }

        let levels = engines.iter().map(Engine::space_level);
        Ok(levels.max_by_key(|level| *level as u8).unwrap_or(DiskLevel::Normal))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_leaving_broker_is_not_ready_although_it_still_serves() {
        let (_phase, serving) = watch::channel(Phase::Serving);
        let service = Service::new(16, 1 << 30, serving, None);
        service.begin_leaving();
        assert!(matches!(service.ready(), Err(NotReady::Engine(Unavailable::ShuttingDown))));
    }
}
