//! The [`Cluster`] implementation used by the server and the engines.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use logmill_log::{
    BrokerAddress, BrokerView, Cluster, Contents, EssentialTasks, LogStore, TaskFuture,
};
use logmill_model::internal::ShardContents;
use logmill_model::{ClusterId, Epoch, ModuleDigest, ShardId};
use tokio::sync::watch;

use super::{FAST_POLL_INTERVAL, Members, REACHABLE, State, now};
use crate::assignment::READ_LEASE;
use crate::log::SlateStore;
use crate::ownership::Ownership;

impl Cluster for Members {
    fn id(&self) -> ClusterId {
        self.bucket.cluster()
    }

    fn join(
        self: Arc<Self>,
        broker: BrokerAddress,
        tasks: &EssentialTasks,
    ) -> TaskFuture<'static, ()> {
        tasks.spawn("cluster heartbeat", Self::run(Arc::downgrade(&self)));
        tasks.spawn("exchange of shard contents", Self::follow_contents(Arc::downgrade(&self)));
        Box::pin(async move {
            self.announce(|state| state.me.address = broker).await;
            self.wait_for_others().await;
        })
    }

    fn brokers(&self) -> watch::Receiver<Vec<BrokerView>> {
        self.brokers.subscribe()
    }

    fn accepts(&self, token: &[u8; 32]) -> bool {
        let state = self.state.lock();
        let members = state.others.values().map(|peer| &peer.member).chain([&state.me]);
        let tokens = members.filter_map(|member| member.address.token.as_deref());
        tokens.filter_map(|text| text.parse().ok()).any(|ModuleDigest(hash)| hash == *token)
    }

    fn assigned(&self) -> watch::Receiver<BTreeSet<ShardId>> {
        self.assigned.subscribe()
    }

    fn store(&self, shard: ShardId) -> Arc<dyn LogStore> {
        let owned =
            self.state.lock().shards.get(&shard).map(|wanted| Arc::clone(&wanted.ownership));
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
                let wait = match self.state.lock().shards.get(&shard) {
                    Some(wanted) if wanted.is_taken_over => {
                        wanted.published_at.map(|published_at| published_at + READ_LEASE)
                    }
                    _ => return,
                };
                match wait.map(|until| until.saturating_sub(now())) {
                    Some(Duration::ZERO) => return,
                    Some(wait) => tokio::time::sleep(wait).await,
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

    fn add_shard(&self, shard: ShardId) {
        let mut state = self.state.lock();
        if state.me.shards.insert(shard) {
            state.revision += 1;
            self.changed.notify_one();
        }
    }

    fn is_reachable(&self) -> bool {
        now().saturating_sub(self.state.lock().last_heartbeat) < REACHABLE
    }

    fn release(&self, shard: ShardId) -> TaskFuture<'_, ()> {
        Box::pin(self.announce(move |state| {
            if let Some(wanted) = state.shards.remove(&shard) {
                wanted.ownership.lose();
            }
            state.me.owns.remove(&shard);
            state.me.claims.remove(&shard);
        }))
    }

    fn leave(&self) -> TaskFuture<'_, ()> {
        Box::pin(async move {
            let owned = |state: &mut State| {
                state.me.is_leaving = true;
                state.shards.values().for_each(|wanted| wanted.ownership.prepare_to_leave());
            };
            self.announce(owned).await;
            self.wait_for_others().await;
        })
    }
}
