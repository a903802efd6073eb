//! Admits records to forwarding queues only if their partitions have room for them.
//!
//! The rule is that of a local partition: a batch is accepted unless the partition is full with all earlier
//! ones, which here include those in its queue. Its shard is asked each time, because other producers fill it,
//! and retention and consumers free it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::{Arc, Weak};

use futures_util::future::try_join_all;
use logmill_model::internal::TopicRecord;
use logmill_model::{PartitionId, ShardId, TopicId, TopicName};
use logmill_state::database::peers::PeerRequest;
use parking_lot::Mutex;
use tokio::sync::OwnedMutexGuard;
use tokio::time::timeout;

use super::Shards;
use crate::limits::FORWARD_RETRY_WAIT;
use crate::{CatalogError, Error, StateError};

/// The locks that are in use, each for the queues of one topic for one shard.
pub(super) type Locks = Mutex<HashMap<(TopicId, ShardId), Weak<tokio::sync::Mutex<()>>>>;

/// Keeps other callers of [`Shards::reserve_room`] from counting on the same room. Hold it until the records are
/// sequenced.
pub struct RoomPermit {
    _guards: Vec<OwnedMutexGuard<()>>,
}

impl Shards {
    /// Reserves room for one batch in each of these partitions that another shard stores. Near the limit, that
    /// waits for earlier records to be forwarded, so the caller must set a deadline.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`]; [`StateError::ShardUnavailable`], which has the code for a full topic if a partition is
    /// full. Its cause may name any topic or deployment.
    pub async fn reserve_room(
        &self,
        name: &TopicName,
        partitions: &[u32],
    ) -> Result<RoomPermit, Error> {
        let topic = self.db.topics.get(name)?;
        let mut by_shard = BTreeMap::<ShardId, Vec<u32>>::new();
        if topic.policy.full_at_bytes().is_some() {
            for &index in partitions {
                let Some(shard) = topic.remote_shard(index) else { continue };
                self.db.topics.partition_or_queue(name, index)?;
                by_shard.entry(shard).or_default().push(index);
            }
        }
        // In the order of the shards, so that two callers cannot deadlock.
        let mut guards = Vec::new();
        let mut checks = Vec::new();
        for (shard, partitions) in by_shard {
            let lock = self.room_lock(topic.id, shard);
            guards.push(lock.lock_owned().await);
            checks.push(self.check_room(name, &topic, shard, partitions));
        }
        try_join_all(checks).await?;
        Ok(RoomPermit { _guards: guards })
    }

    fn room_lock(&self, topic: TopicId, shard: ShardId) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.room_locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let slot = locks.entry((topic, shard)).or_default();
        let lock = slot.upgrade().unwrap_or_default();
        *slot = Arc::downgrade(&lock);
        lock
    }

    async fn check_room(
        &self,
        name: &TopicName,
        topic: &TopicRecord,
        shard: ShardId,
        partitions: Vec<u32>,
    ) -> Result<(), Error> {
        let db = &self.db;
        let queue = |index: u32| PartitionId::new(topic.id, index);
        // Before the request, so that records that arrive meanwhile count twice, instead of not at all.
        let mut queued = Vec::new();
        for &index in &partitions {
            queued.push(db.sequencer.queued_bytes(queue(index))?);
        }
        let ask =
            || db.peers.call(shard, PeerRequest::room(name.clone(), topic.id, partitions.clone()));
        let room: Vec<u64> = ask().await?;
        if queued.iter().zip(&room).all(|(queued, room)| queued < room) {
            return Ok(());
        }
        // The queues also have records that have arrived. Once all have, the shard's response is exact.
        db.sequencer.wait_for_proposed().await;
        let ends: Vec<_> = partitions
            .iter()
            .map(|&index| (queue(index), db.log.end_offset(queue(index))))
            .collect();
        while timeout(FORWARD_RETRY_WAIT, self.wait_until_forwarded(&ends)).await.is_err() {
            db.topics.get(name)?;
            if let Some((_, code, cause)) = self.forwarding_failure(name, &BTreeSet::from([shard]))
            {
                return Err(StateError::ShardUnavailable { shard, code, cause }.into());
            }
        }
        Ok(ask().await.map(drop)?)
    }

    /// Responds to [`crate::PeerRequest::Room`].
    pub(super) fn local_room(
        &self,
        name: TopicName,
        id: TopicId,
        partitions: &[u32],
    ) -> Result<Vec<u64>, Error> {
        let db = &self.db;
        if db.topics.get(&name)?.id != id {
            return Err(CatalogError::UnknownTopic(name).into());
        }
        let room = |index: &u32| -> Result<u64, Error> {
            let room = db.sequencer.room(db.topics.partition(&name, *index)?)?;
            Ok(room.map_err(|rejection| db.views.to_error(rejection))?)
        };
        partitions.iter().map(room).collect()
    }
}
