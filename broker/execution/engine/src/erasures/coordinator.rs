//! The *coordinator* of erasures, which takes each open one through its steps in all shards.
//!
//! 1. **Hide.** Every shard begins to omit the keys' records, whenever they are committed. It cancels
//!    their delayed records and HTTP calls.
//! 2. **Drain.** Every shard delivers the records that it had committed before.
//! 3. **Close.** Every shard deletes the keys' state, and commits its cutoff.
//!
//! No shard closes before all have drained, so no earlier record arrives after a cutoff. **The
//! controller shard hides first and closes last.** Its own record of an erasure therefore shows
//! whether anything remains to be done, and all steps can be repeated from the beginning.

use std::collections::BTreeSet;

use futures_util::StreamExt as _;
use futures_util::future::try_join_all;
use futures_util::stream::FuturesUnordered;
use logmill_catalog::planner::erasure::extend;
use logmill_model::limits::HOPS_MAX;
use logmill_model::{PartitionId, ShardId};
use logmill_state::erasure::Drained;
use logmill_state::internal::ErasureRecord;
use logmill_wire::ErasureId;
use tokio::time::sleep;

use super::Erasures;
use crate::limits::{ERASURE_RETRY_WAIT, ERASURE_RETRY_WAIT_MAX};
use crate::{Error, PeerRequest};

impl Erasures {
    /// Completes each open erasure, as soon as it is committed. Only the controller shard runs
    /// this.
    pub(crate) async fn coordinate(self) {
        let mut changes = self.db.views.watch(PartitionId::ERASURES);
        let mut begun = BTreeSet::new();
        let mut running = FuturesUnordered::new();
        loop {
            let open =
                Vec::from_iter(self.db.views.lock_erasures().open().map(|erasure| erasure.id));
            for id in open {
                if begun.insert(id) {
                    running.push(self.complete(id));
                }
            }
            tokio::select! {
                biased;
                Some(id) = running.next() => drop(begun.remove(&id)),
                changed = changes.changed() => changed.expect("`_erasures` is never deleted"),
            }
        }
    }

    /// Repeats the steps of an erasure until it is closed, and returns its ID.
    async fn complete(&self, id: ErasureId) -> ErasureId {
        // Each attempt stops the affected lanes, so they must not follow each other closely for long.
        let mut wait = ERASURE_RETRY_WAIT;
        while let Err(error) = self.run_steps(id).await {
            let waiting = format!("a step to succeed, which has failed: {}", error.redacted());
            if self.waiting.lock().insert(id, waiting).is_none() {
                tracing::warn!(erasure = %id, %error, "failed to hide the keys of an erasure; retrying");
            }
            sleep(wait).await;
            wait = ERASURE_RETRY_WAIT_MAX.min(2 * wait);
        }
        self.waiting.lock().remove(&id);
        id
    }

    async fn run_steps(&self, id: ErasureId) -> Result<(), Error> {
        let stored = self.db.views.lock_erasures().get(id).cloned();
        let Some(erasure) = stored.filter(|erasure| erasure.is_open()) else { return Ok(()) };

        // A deployment that is created meanwhile may write the keys before their cutoff.
        let mut record = ErasureRecord::clone(&erasure.record);
        loop {
            // The controller shard comes first, so that it remembers the widest scope.
            for shard in self.all_shards() {
                self.call(shard, PeerRequest::hide(id, Box::new(record.clone()))).await?;
            }
            for _ in 0..self.drain_rounds() {
                try_join_all(self.all_shards().map(|shard| self.drain(shard, id))).await?;
            }

            let scope = extend(&self.db.views.catalog(), &record.scope);
            if record.scope.includes(&scope) {
                break;
            }
            record.scope = scope;
        }

        for shard in self.all_shards().rev() {
            self.call(shard, PeerRequest::close(id)).await?;
        }
        Ok(())
    }

    /// Returns how often all shards must drain. A record that reaches a *relay* is copied by that
    /// topic's bindings on arrival, and the copies may have to be forwarded again.
    fn drain_rounds(&self) -> usize {
        let catalog = self.db.views.catalog();
        let relays = catalog.distributed().filter(|(name, _)| catalog.is_relay(name)).count();
        1 + relays.min(usize::from(HOPS_MAX))
    }

    /// Waits until a shard has delivered the records that it has committed so far.
    async fn drain(&self, shard: ShardId, id: ErasureId) -> Result<(), Error> {
        let mut awaited = None;
        while let Drained::Waiting { through, reason } =
            self.call(shard, PeerRequest::drain(id, awaited)).await?
        {
            awaited = through;
            self.waiting.lock().insert(id, reason);
        }
        Ok(())
    }
}
