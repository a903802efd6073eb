//! Queues that make their topics reject records at a maximum length.
//!
//! A queue's length is that of its durable cursor, plus all records that are sequenced after it. Workers learn of a
//! lease only once it is durable, so a record that one of them has received no longer counts.

use std::collections::HashMap;

use logmill_model::{DeploymentId, LaneId, PartitionId};

use super::CommitOrder;
use crate::{Append, OnFullQueue, Rejection};

/// The fullest queue on a partition.
#[derive(Clone, Copy)]
struct Room {
    queue: DeploymentId,
    max: u64,
    /// How many more records it takes.
    records: u64,
}

impl CommitOrder {
    /// None if no queue limits the partition.
    fn queue_room(&self, source: PartitionId) -> Option<Room> {
        let queues = self.validator.catalog().bounded_queues(source.topic);
        let rooms = queues.filter_map(|(queue, max)| {
            let cursor = self.views.cursor(LaneId { deployment: queue, source })?;
            let new = cursor.record.next.distance_to(*self.validator.end(source).ok()?);
            let records = max.saturating_sub(cursor.parked_records.len() as u64 + new);
            Some(Room { queue, max, records })
        });
        rooms.min_by_key(|room| room.records)
    }

    /// Fails if a queue on a partition is full.
    pub(super) fn check_queue_room(&self, partition: PartitionId) -> Result<(), Rejection> {
        match self.queue_room(partition) {
            Some(Room { records: 0, max, .. }) => Err(Rejection::QueueFull { partition, max }),
            _ => Ok(()),
        }
    }

    /// Applies the [rule](OnFullQueue) of each append.
    pub(super) fn limit_queues(&self, appends: &mut [Append]) -> Result<(), Rejection> {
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
