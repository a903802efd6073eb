//! Lets records into a forwarding queue only if their partition, which another shard stores, has
//! room for them under its topic's size limit.
//!
//! The rule is the same as for a local partition: a batch is accepted unless the partition is full
//! with all earlier batches, which here include those that are still in the forwarding queue. The
//! partition's shard is asked each time, because other producers fill the partition, and retention
//! and consumers free it.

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

/// The locks that serialize reservations of room, one per topic and destination shard. A lock
/// exists only while it is in use.
pub(super) type Locks = Mutex<HashMap<(TopicId, ShardId), Weak<tokio::sync::Mutex<()>>>>;

/// A reservation of room in partitions of other shards. It keeps other callers of
/// [`Shards::reserve_room`] from counting on the same room, so hold it until the records are
/// sequenced.
pub struct RoomPermit {
    _guards: Vec<OwnedMutexGuard<()>>,
}

impl Shards {
    /// Reserves room for one batch in each of those `partitions` of a topic that another shard
    /// stores. Near the topic's size limit, this waits for earlier records to be forwarded, so the
    /// caller must set a deadline.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`]; [`StateError::ShardUnavailable`], which has the code for a
    /// full topic if a partition is full. Its cause may name any topic or deployment.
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

        // Lock in the order of the shards, so that two callers cannot deadlock.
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

    /// Returns the lock for reservations in the partitions that `shard` has of `topic`, and creates
    /// it if no caller is using it.
    fn room_lock(&self, topic: TopicId, shard: ShardId) -> Arc<tokio::sync::Mutex<()>> {
        let mut locks = self.room_locks.lock();
        locks.retain(|_, lock| lock.strong_count() > 0);
        let slot = locks.entry((topic, shard)).or_default();
        let lock = slot.upgrade().unwrap_or_default();
        *slot = Arc::downgrade(&lock);
        lock
    }

    /// Checks that each of `partitions`, which `shard` stores, has room for another batch after the
    /// records that are still in its forwarding queue.
    async fn check_room(
        &self,
        name: &TopicName,
        topic: &TopicRecord,
        shard: ShardId,
        partitions: Vec<u32>,
    ) -> Result<(), Error> {
        let db = &self.db;
        let queue = |index: u32| PartitionId::new(topic.id, index);
        // Measure the queues first, so that records that arrive in the other shard meanwhile count
        // twice rather than not at all.
        let mut queued = Vec::new();
        for &index in &partitions {
            queued.push(db.sequencer.queued_bytes(queue(index))?);
        }
        let request_room =
            || db.peers.call(shard, PeerRequest::room(name.clone(), topic.id, partitions.clone()));
        let room: Vec<u64> = request_room().await?;
        if queued.iter().zip(&room).all(|(queued, room)| queued < room) {
            return Ok(());
        }

        // That estimate is too high if the queues still hold records that have arrived. Wait until
        // all have, so that the shard's response is exact.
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
        // The request fails if a partition is full.
        request_room().await?;
        Ok(())
    }

    /// Returns how many more bytes fit into each of these local partitions of a topic, and fails if
    /// one is full. Serves [`crate::PeerRequest::Room`].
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
