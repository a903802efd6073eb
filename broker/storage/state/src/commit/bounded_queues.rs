//! Enforces the maximum length of *bounded queues*: queues that make their topic reject records
//! once too many wait in a partition.
//!
//! A queue's length is the number of parked records in its durable cursor, plus all records that
//! are sequenced after that cursor. Leased records do not count. Workers learn of a lease only once
//! it is durable, so a record that a worker has received never counts.

use std::collections::HashMap;

use logmill_model::{DeploymentId, LaneId, PartitionId};

use super::SequencerState;
use crate::{Append, OnFullQueue, Rejection};

/// The remaining capacity of a bounded queue on one partition.
#[derive(Clone, Copy)]
struct Room {
    queue: DeploymentId,
    /// The queue's maximum length, in records.
    max: u64,
    /// How many more records the queue accepts.
    records: u64,
}

impl SequencerState {
    /// Returns the room of the bounded queue that has the least on a partition; `None` if the
    /// partition has no bounded queue.
    fn queue_room(&self, source: PartitionId) -> Option<Room> {
        let queues = self.validator.catalog().bounded_queues(source.topic);
        let rooms = queues.filter_map(|(queue, max)| {
            let cursor = self.views.cursor(LaneId { deployment: queue, source })?;
            let unread = cursor.record.next.distance_to(*self.validator.end(source).ok()?);
            let length = cursor.parked_records.len() as u64 + unread;
            let records = max.saturating_sub(length);
            Some(Room { queue, max, records })
        });
        rooms.min_by_key(|room| room.records)
    }

    /// Fails if a bounded queue on a partition is full.
    pub(super) fn check_queue_room(&self, partition: PartitionId) -> Result<(), Rejection> {
        match self.queue_room(partition) {
            Some(Room { records: 0, max, .. }) => Err(Rejection::QueueFull { partition, max }),
            _ => Ok(()),
        }
    }

    /// Applies the [`OnFullQueue`] rule of each append: rejects the commit, or flags the append as
    /// [`OnFullQueue::Omitted`], if a bounded queue has no room for it.
    pub(super) fn limit_queues(&self, appends: &mut [Append]) -> Result<(), Rejection> {
        // The records that earlier appends with `OnFullQueue::Omit` add to each partition.
        let mut taken = HashMap::<PartitionId, u64>::new();
        for append in appends {
            let partition = append.partition;
            if append.on_full_queue == OnFullQueue::Reject {
                self.check_queue_room(partition)?;
                continue;
            }

            let Some(Room { queue, max, records }) = self.queue_room(partition) else { continue };
            let taken = taken.entry(partition).or_default();
            if *taken == records {
                append.on_full_queue = OnFullQueue::Omitted(queue);
                continue;
            }
            *taken += append.batch.span();
            if *taken > records {
                return Err(Rejection::QueueFull { partition, max });
            }
        }
        Ok(())
    }
}
