//! What all clients of this process share, and the shards that it serves.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, PoisonError};

use logmill_engine::{BrokerView, Cluster, Engine, Error};
use logmill_model::{BrokerDescription, ClusterDescription, DiskLevel, ShardId, TopicName};
use tokio::sync::{Semaphore, watch};
use tokio::time::{Instant, timeout_at};

use crate::admission::Admission;
use crate::batch_validator::BatchValidator;
use crate::broker::{Broker, Phase};
use crate::memory_budget::{Memory, MemoryBudget};
use crate::token::{TokenHash, TokenSet};
use crate::transport::WindowBudget;
use crate::{Settings, limits};

/// What all clients share.
pub(crate) struct Process {
    /// Replaced when the server reloads them.
    pub(crate) tokens: watch::Sender<TokenSet>,
    pub(crate) admission: Admission,
    pub(crate) validator: BatchValidator,
    pub(crate) windows: WindowBudget,
    /// Permits to compile modules.
    pub(crate) compiling: Semaphore,
    /// Permits for requests that take long.
    pub(crate) slow_requests: Arc<Semaphore>,
    /// The permit for requests that list everything.
    pub(crate) listing: Semaphore,
    produce_memory: Memory,
    upload_memory: Memory,
    answer_memory: Memory,
    /// For HTTP bodies whose signature is not verified yet.
    pub(crate) unauthenticated_memory: Memory,
    phase: watch::Receiver<Phase>,
    shards: watch::Sender<BTreeMap<ShardId, Arc<Broker>>>,
    /// Why shards can't be opened here that should be.
    failures: Mutex<BTreeMap<ShardId, (Instant, String)>>,
    /// The other brokers, if there are any.
    pub(crate) cluster: Option<Arc<dyn Cluster>>,
}

/// Who serves a shard.
pub(crate) enum Owner {
    Here(Arc<Broker>),
    Elsewhere(BrokerView),
}

impl Process {
    pub(crate) fn new(
        tokens: TokenSet,
        settings: &Settings,
        phase: watch::Receiver<Phase>,
        cluster: Option<Arc<dyn Cluster>>,
    ) -> Self {
        let connections_max = settings.connections_max as usize;
        Self {
            tokens: watch::Sender::new(tokens),
            admission: Admission::new(connections_max),
            validator: BatchValidator::default(),
            windows: WindowBudget::new(settings.half_memory(), connections_max),
            compiling: Semaphore::new(limits::COMPILING_MAX),
            slow_requests: Arc::new(Semaphore::new(limits::SLOW_REQUESTS_MAX)),
            listing: Semaphore::new(1),
            produce_memory: Memory::new(settings.half_memory(), limits::PRODUCE_CLIENT_BYTES_MAX),
            upload_memory: Memory::new(limits::UPLOAD_BYTES_MAX, limits::UPLOAD_BYTES_MAX),
            answer_memory: Memory::new(limits::ANSWER_BYTES_MAX, limits::ANSWER_BYTES_MAX),
            unauthenticated_memory: Memory::new(
                limits::UNAUTHENTICATED_BYTES_MAX,
                limits::SQS_REQUEST_BYTES_MAX,
            ),
            phase,
            shards: watch::Sender::default(),
            failures: Mutex::default(),
            cluster,
        }
    }

    /// The memory for what one more client at this address sends, and for its answers.
    pub(crate) fn memory_of(&self, address: IpAddr) -> (MemoryBudget, MemoryBudget) {
        (self.produce_memory.of_client(address), self.answer_memory.of_client(address))
    }

    /// The memory for the modules that one more client at this address uploads.
    pub(crate) fn upload_memory_of(&self, address: IpAddr) -> MemoryBudget {
        self.upload_memory.of_client(address)
    }

    /// Waits until the process accepts no new clients.
    pub(crate) async fn ending(&self) {
        // An error: the server was dropped, which ends this too.
        let _ = self.phase.clone().wait_for(|now| *now >= Phase::Stopping).await;
    }

    /// Waits until any shard is served here.
    pub(crate) async fn serves_a_shard(&self) {
        // This can't fail, since `self` owns the sender.
        let _ = self.shards.subscribe().wait_for(|shards| !shards.is_empty()).await;
    }

    /// A shard that is served here.
    pub(crate) fn shard(&self, shard: ShardId) -> Option<Arc<Broker>> {
        self.shards.borrow().get(&shard).cloned()
    }

    /// The shard that has a topic, if it is served here.
    pub(crate) fn shard_of(&self, topic: &TopicName) -> Option<Arc<Broker>> {
        let shards = self.shards.borrow();
        shards.values().find(|broker| broker.engine.topic_id(topic).is_ok()).cloned()
    }

    /// The first shard that is served here; if there is none, the first one of all.
    pub(crate) fn first_shard(&self) -> ShardId {
        self.shards.borrow().keys().next().copied().unwrap_or_default()
    }

    /// Waits until a shard is served here, or by a broker that is known; None if that takes too long.
    pub(crate) async fn owner(&self, shard: ShardId) -> Option<Owner> {
        let deadline = Instant::now() + limits::OWNER_WAIT;
        let mut here = self.shards.subscribe();
        let mut brokers = self.cluster.as_ref().map(|cluster| cluster.brokers());
        loop {
            if let Some(broker) = here.borrow_and_update().get(&shard) {
                return Some(Owner::Here(Arc::clone(broker)));
            }
            let brokers = brokers.as_mut()?;
            let owner =
                brokers.borrow_and_update().iter().find(|it| it.shards.contains(&shard)).cloned();
            if let Some(owner) = owner.filter(|it| !it.is_self) {
                return Some(Owner::Elsewhere(owner));
            }
            let changed = async {
                tokio::select! {
                    _ = here.changed() => {}
                    _ = brokers.changed() => {}
                }
            };
            timeout_at(deadline, changed).await.ok()?;
        }
    }

    /// The brokers that are alive, with this one; none if it is on its own.
    pub(crate) fn brokers(&self) -> Vec<BrokerView> {
        let brokers = self.cluster.as_ref().map(|cluster| cluster.brokers());
        brokers.map(|brokers| brokers.borrow().clone()).unwrap_or_default()
    }

    /// The shards of the cluster that have anything.
    pub(crate) fn known_shards(&self) -> BTreeSet<ShardId> {
        let contents = self.cluster.as_ref().map(|cluster| cluster.contents());
        contents.map(|all| all.borrow().keys().copied().collect()).unwrap_or_default()
    }

    /// Begins to serve a shard, or ends that.
    pub(crate) fn set_shard(&self, shard: ShardId, broker: Option<Arc<Broker>>) {
        self.shards.send_modify(|shards| match broker {
            Some(broker) => drop(shards.insert(shard, broker)),
            None => drop(shards.remove(&shard)),
        });
    }

    /// Notes why a shard can't be opened; None when it was.
    pub(crate) fn set_failure(&self, shard: ShardId, why: Option<String>) {
        let mut failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        match why {
            Some(why) => drop(failures.insert(shard, (Instant::now(), why))),
            None => drop(failures.remove(&shard)),
        }
    }

    /// Why a shard could not be opened here a moment ago. Since then, another broker may have tried.
    pub(crate) fn failure(&self, shard: Option<ShardId>) -> Option<String> {
        let failures = self.failures.lock().unwrap_or_else(PoisonError::into_inner);
        let mut found = failures.iter().filter(|(it, (at, _))| {
            shard.is_none_or(|shard| shard == **it) && at.elapsed() < limits::FAILURE_SHOWN
        });
        found.next().map(|(shard, (_, why))| format!("shard {shard} can't be opened: {why}"))
    }

    /// The shards that are served here.
    pub(crate) fn brokers_here(&self) -> Vec<Arc<Broker>> {
        self.shards.borrow().values().cloned().collect()
    }

    /// The engines of the shards that are served here.
    pub(crate) fn engines(&self) -> Vec<Engine> {
        self.shards.borrow().values().map(|broker| broker.engine.clone()).collect()
    }

    /// Whether an operator's files, or another broker of the cluster, accept this token.
    pub(crate) fn accepts(&self, hash: &TokenHash) -> bool {
        self.tokens.borrow().contains(hash)
            || self.cluster.as_ref().is_some_and(|cluster| cluster.accepts(hash))
    }

    /// Waits until this token is no longer accepted.
    pub(crate) async fn wait_until_removed(&self, token: &TokenHash) {
        // This can't fail, since `self` owns the sender.
        let _ = self.tokens.subscribe().wait_for(|_| !self.accepts(token)).await;
    }

    /// The brokers that share the log.
    ///
    /// # Errors
    /// [`Error::NoCluster`] if this one is on its own.
    pub(crate) fn describe_cluster(&self) -> Result<ClusterDescription, Error> {
        let Some(cluster) = &self.cluster else { return Err(Error::NoCluster) };
        let describe = |it: &BrokerView| BrokerDescription {
            id: it.id,
            address: it.address.quic.clone(),
            http: it.address.http.clone(),
            kafka: it.address.kafka.clone(),
            shards: it.shards.iter().copied().collect(),
            is_leaving: it.is_leaving,
        };
        let brokers = self.brokers().iter().map(describe).collect();
        Ok(ClusterDescription { cluster: cluster.id().to_string(), brokers })
    }

    /// Ok with the level of the disk if clients can work, else the reason.
    pub(crate) fn ready(&self) -> Result<DiskLevel, String> {
        let engines = self.engines();
        engines.iter().try_for_each(Engine::ready)?;
        let has_owner = || match &self.cluster {
            None => !engines.is_empty(),
            Some(_) => {
                let owned: BTreeSet<_> =
                    self.brokers().iter().flat_map(|it| it.shards.clone()).collect();
                owned.contains(&ShardId::FIRST) && self.known_shards().is_subset(&owned)
            }
        };
        if self.cluster.as_ref().is_some_and(|cluster| !cluster.is_reachable()) {
            return Err("the store of the cluster does not answer".to_owned());
        }
        if let Some(why) = self.failure(None) {
            return Err(why);
        }
        if !has_owner() {
            return Err("the log is being recovered".to_owned());
        }
        let levels = engines.iter().map(Engine::space_level);
        Ok(levels.max_by_key(|level| *level as u8).unwrap_or(DiskLevel::Normal))
    }
}
