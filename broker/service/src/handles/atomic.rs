//! Appends, discards and acknowledges records in a single commit, for a client's transaction.
//!
//! All changes must be in one *shard*, a log with one owning broker. *Discarding* a record marks it
//! as deleted for the readers that opt in. An *unlimited lease* is a worker's hold on a record of a
//! queue that lasts until it is acknowledged.

use std::collections::BTreeMap;

use logmill_engine::JointCommit;
use logmill_model::{DeploymentName, Offset, PartitionId};
use logmill_wire::Fault;

use super::queue::Queue;
use super::writer::{Storing, TopicWriter};
use crate::Result;
use crate::batches::Batches;
use crate::context::Context;

/// A set of changes to topics and queues that take effect together or not at all. Each change needs
/// the rights that it would need alone.
#[derive(Default)]
pub struct AtomicWrite {
    /// The caller and the shard of the first change; `None` while there is no change.
    cx: Option<Context>,
    joint: JointCommit,
    discards: Vec<(PartitionId, Vec<Offset>)>,
    acks: BTreeMap<DeploymentName, Vec<Offset>>,
    /// The queue and the number of offsets of each call of [`ack`](Self::ack).
    ack_calls: Vec<(DeploymentName, usize)>,
}

/// The results of a committed [`AtomicWrite`], in the order in which its changes were added.
#[derive(Debug)]
pub struct AtomicCounts {
    /// For each discard, how many of its records were not discarded before.
    pub discarded: Vec<u64>,
    /// For each acknowledgment, how many of its records were leased.
    pub acknowledged: Vec<u64>,
}

impl AtomicWrite {
    /// Adds records to append. The returned future resolves to their positions after the commit.
    ///
    /// # Errors
    /// As [`TopicWriter::append`].
    pub async fn append(&mut self, writer: &TopicWriter, batches: Batches) -> Result<Storing> {
        self.require_same_shard(&writer.cx)?;
        writer.write_in(&mut self.joint, batches).await
    }

    /// Adds the discard of the records at these offsets of a partition.
    ///
    /// # Errors
    /// As [`TopicWriter::authorize_discards`].
    pub fn discard(
        &mut self,
        writer: &TopicWriter,
        partition: PartitionId,
        offsets: Vec<Offset>,
    ) -> Result<()> {
        self.require_same_shard(&writer.cx)?;
        writer.authorize_discards(partition)?;
        self.discards.push((partition, offsets));
        Ok(())
    }

    /// Adds the acknowledgment of the unlimited leases at these offsets.
    ///
    /// # Errors
    /// Forbidden.
    pub fn ack(&mut self, queue: &Queue, offsets: Vec<Offset>) -> Result<()> {
        self.require_same_shard(&queue.consumer()?)?;
        self.ack_calls.push((queue.name.clone(), offsets.len()));
        self.acks.entry(queue.name.clone()).or_default().extend(offsets);
        Ok(())
    }

    /// Fails unless a change is in the same shard as the first one.
    fn require_same_shard(&mut self, cx: &Context) -> Result<()> {
        if self.cx.get_or_insert_with(|| cx.clone()).shard.id() != cx.shard.id() {
            return Err(Fault::bad_request("the changes span shards; make them separately"));
        }
        Ok(())
    }

    /// Commits the changes, and waits until they are durable.
    ///
    /// # Errors
    /// If any change is rejected, for example because its topic is full or its queue is restarting.
    /// Unless the error is that the outcome is unknown, no change has taken effect.
    pub async fn commit(self) -> Result<AtomicCounts> {
        let Self { cx, mut joint, discards, acks, ack_calls } = self;
        let Some(cx) = cx else {
            return Ok(AtomicCounts { discarded: Vec::new(), acknowledged: Vec::new() });
        };
        let topics = cx.engine().topics();
        let queues = cx.engine().queues();

        // Discards and each queue block their other users until the commit. All requests add them
        // in this order, so they cannot deadlock.
        let mut discarding = None;
        if !discards.is_empty() {
            let added = topics.discard_in(&mut joint, discards).await;
            discarding = Some(added.map_err(|error| cx.fault(error))?);
        }
        let mut leased = BTreeMap::new();
        for (queue, offsets) in acks {
            let added = queues.ack_in(&mut joint, cx.principal(), &queue, offsets).await;
            leased.insert(queue, added.map_err(|error| cx.fault(error))?.into_iter());
        }
        let committed = topics.commit_joint(joint).await;
        let discarded = discarding.map(|discarding| discarding.counts).unwrap_or_default();
        cx.confirmed_write(committed).await?;

        let mut acknowledged = Vec::new();
        for (queue, count) in ack_calls {
            let own = leased.get_mut(&queue).into_iter().flatten().take(count);
            acknowledged.push(own.map(u64::from).sum());
        }
        Ok(AtomicCounts { discarded, acknowledged })
    }
}
