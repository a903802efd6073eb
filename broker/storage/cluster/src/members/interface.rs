//! Implements the [`Cluster`] trait, through which the server and the engines use this broker's
//! membership.

use std::collections::{BTreeSet, HashSet};
use std::sync::Arc;
use std::time::Duration;

use logmill_log::{
    BrokerAddress, BrokerView, Cluster, ClusterHealth, Contents, DeadBroker, EssentialTasks,
    Impairment, LogStore, Observation, TaskFuture,
};
use logmill_model::internal::ShardContents;
use logmill_model::{ClusterId, Epoch, ModuleDigest, ShardId};
use object_store::{ObjectStoreExt as _, PutPayload};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{FAST_POLL_INTERVAL, Members, REACHABLE, State, delete, now};
use crate::assignment::HEARTBEAT_INTERVAL;
use crate::health::Scope;
use crate::log::SlateStore;
use crate::ownership::Ownership;

impl Cluster for Members {
    fn id(&self) -> ClusterId {
        self.bucket.cluster()
    }

    fn shard_count(&self) -> u16 {
        self.bucket.shard_count()
    }

    fn join(
        self: Arc<Self>,
        broker: BrokerAddress,
        tasks: &EssentialTasks,
    ) -> TaskFuture<'static, ()> {
        tasks.spawn("cluster heartbeat", Self::run(Arc::downgrade(&self)));
        tasks.spawn("exchange of shard contents", Self::follow_contents(Arc::downgrade(&self)));
        tasks.spawn("retirement of brokers", Self::retire_peers(Arc::downgrade(&self)));
        Box::pin(async move {
            self.announce(|state| state.me.address = broker).await;
            self.wait_for_others().await;
        })
    }

    fn set_fingerprint(&self, fingerprint: String) {
        let mut state = self.state.lock();
        state.me.address.fingerprint = fingerprint;
        state.revision += 1;
        self.changed.notify_one();
    }

    fn brokers(&self) -> watch::Receiver<Vec<BrokerView>> {
        self.brokers.subscribe()
    }

    fn health(&self) -> ClusterHealth {
        let state = self.state.lock();
        let now = now();
        let mut dead = Vec::new();
        for (id, peer) in &state.others {
            let has_left = peer.member.is_leaving && peer.member.owns.is_empty();
            if peer.is_dead(now) && !has_left {
                let address = peer.member.address.clone();
                dead.push(DeadBroker { id: *id, address, silent: peer.silent(now) });
            }
        }
        ClusterHealth { dead, unowned: state.view(self.id, now).unowned() }
    }

    fn set_drained(&self, broker: u32, is_drained: bool) -> TaskFuture<'_, bool> {
        Box::pin(async move {
            let path = self.drained_path(broker);
            let set = async {
                if is_drained {
                    self.bucket.store().put(&path, PutPayload::from_static(b"")).await?;
                } else {
                    delete(&self.bucket, &path).await?;
                }
                // The round that publishes this also lists the change.
                self.announce(|_| {}).await;
                Ok::<_, object_store::Error>(())
            };
            let set = timeout(REACHABLE, set).await;
            if let Ok(Err(error)) = &set {
                tracing::warn!(%error, broker, "failed to change whether a broker is drained");
            }
            matches!(set, Ok(Ok(())))
        })
    }

    fn accepts(&self, token: &[u8; 32]) -> bool {
        let state = self.state.lock();
        let members = state.others.values().map(|peer| &peer.member).chain([&state.me]);
        let current_hashes = members.filter_map(|member| member.address.token.as_deref());
        // A retired broker that has returned may have replaced its token, so its old hash is
        // ignored.
        let retired_hashes = state
            .retired
            .iter()
            .filter(|(id, _)| *id != self.id && !state.others.contains_key(id))
            .map(|(_, hash)| hash.as_str());

        // `ModuleDigest` only serves as a parser for a hexadecimal SHA-256.
        current_hashes
            .chain(retired_hashes)
            .filter_map(|text| text.parse().ok())
            .any(|ModuleDigest(hash)| hash == *token)
    }

    fn assigned(&self) -> watch::Receiver<BTreeSet<ShardId>> {
        self.assigned.subscribe()
    }

    fn clear_cache(&self, shard: ShardId) -> TaskFuture<'_, std::io::Result<()>> {
        Box::pin(self.bucket.clear_cached_tables(shard, HashSet::new()))
    }

    fn store(&self, shard: ShardId) -> Arc<dyn LogStore> {
        let owned = self.state.lock().shards.get(&shard).map(|local| Arc::clone(&local.ownership));
        let ownership = owned.unwrap_or_else(|| {
            let lost = Ownership::unconfirmed(&self.bucket.shard_location(shard));
            lost.lose();
            Arc::new(lost)
        });
        Arc::new(SlateStore::new(Arc::clone(&self.bucket), shard, ownership))
    }

    fn settled(&self, shard: ShardId) -> TaskFuture<'_, ()> {
        Box::pin(async move {
            loop {
                let settled_at = match self.state.lock().shards.get(&shard) {
                    Some(local) => local.settled_at(),
                    None => return,
                };
                match settled_at.map(|time| time.saturating_sub(now())) {
                    Some(Duration::ZERO) => return,
                    Some(wait) => tokio::time::sleep(wait).await,
                    // The claim is not published yet.
                    None => tokio::time::sleep(FAST_POLL_INTERVAL).await,
                }
            }
        })
    }

    fn publish(&self, shard: ShardId, epoch: Epoch, contents: ShardContents) {
        self.update_contents(shard, epoch, contents);
    }

    fn contents(&self) -> watch::Receiver<Arc<Contents>> {
        self.contents.contents.subscribe()
    }

    fn is_reachable(&self) -> bool {
        now().saturating_sub(self.state.lock().last_heartbeat) < REACHABLE
    }

    fn observe(&self, observation: Observation) {
        let record = |scope, cause| self.state.lock().health.record(scope, cause, now());
        match observation {
            Observation::OpenFailed(shard) => record(Scope::Shard(shard), Impairment::OpenFailed),
            Observation::DataDirectoryFailed => record(Scope::Broker, Impairment::DataDirectory),
            Observation::UnreachablePeer(peer) => {
                let mut state = self.state.lock();
                if state.me.unreachable_peer != peer {
                    state.me.unreachable_peer = peer;
                    state.revision += 1;
                }
            }
            // The heartbeats are more precise than a peer's response.
            Observation::DeclaredDead if self.is_reachable() => {}
            Observation::DeclaredDead => self.abandon_shards(),
        }
    }

    fn impairment(&self) -> Option<Impairment> {
        let state = self.state.lock();
        match state.health.impairment()? {
            // Without its caches, or with a slow store, a broker still accepts and delivers
            // records. If all brokers had the fault and reported it, a load balancer would use none
            // of them.
            Impairment::DataDirectory | Impairment::Store if !state.had_healthy_peer(self.id) => {
                None
            }
            impairment => Some(impairment),
        }
    }

    fn release(&self, shard: ShardId) -> TaskFuture<'_, ()> {
        Box::pin(async move {
            let release = |state: &mut State| {
                if let Some(local) = state.shards.remove(&shard) {
                    local.ownership.lose();
                }
                state.me.owns.remove(&shard);
                state.me.claims.remove(&shard);
            };
            self.announce(release).await;
            if self.state.lock().me.handoffs.contains_key(&shard) {
                // A handoff in the last heartbeat of a process would dispute a later one.
                let _ = timeout(HEARTBEAT_INTERVAL, self.finish_handoff(shard)).await;
            }
        })
    }

    fn leave(&self) -> TaskFuture<'_, ()> {
        Box::pin(async move {
            let begin_leaving = |state: &mut State| {
                state.me.is_leaving = true;
                for local in state.shards.values() {
                    local.ownership.prepare_to_leave();
                }
            };
            self.announce(begin_leaving).await;
            self.wait_for_others().await;
        })
    }
}
