//! Keeps local copies of tables whose partitions are in other shards.
//!
//! A *table* is a topic whose latest value per key each lane of a stream module loads into its
//! state. A lane reads only its own shard's log, so each remote partition of a table has a local
//! *copy*, with the same offsets. Copies are updated on demand, by fetching *chunks* of batches
//! from the shards that have the originals.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use logmill_model::{
    CommitClass, Offset, PartitionId, ProducerIdentity, ShardId, TopicId, TopicName,
};
use tokio::time::Instant;

use super::peers::{PeerRequest, Peers, TableChunk, TransactionRef, TransactionRequest};
use super::{Committer, Reader, TopicLookup, Trimmer};
#[cfg(doc)]
use crate::CatalogError;
use crate::Error;
use crate::internal::TransactionResult;
use crate::views::erasures::ShowErased;
use crate::{Append, Commit};

/// The maximum size of the batches in one response, in bytes. A single batch may exceed it.
const TABLE_BYTES_MAX: usize = 2 << 20;
/// The maximum number of batches in one response.
const TABLE_BATCHES_MAX: usize = 1000;

/// When the last complete update of a table's copies began; `None` before the first. Locked during
/// an update.
type LastUpdate = tokio::sync::Mutex<Option<Instant>>;

/// Keeps local copies of the table partitions that other shards store, and serves this shard's own to them.
pub struct TableCopies {
    reader: Reader,
    committer: Committer,
    topics: TopicLookup,
    trimmer: Trimmer,
    peers: Arc<Peers>,
    /// The last update of each table that has remote partitions.
    updates: parking_lot::Mutex<HashMap<TopicId, Arc<LastUpdate>>>,
}

impl TableCopies {
    pub(super) fn new(
        reader: &Reader,
        committer: &Committer,
        topics: &TopicLookup,
        trimmer: &Trimmer,
        peers: &Arc<Peers>,
    ) -> Self {
        Self {
            reader: reader.clone(),
            committer: committer.clone(),
            topics: topics.clone(),
            trimmer: trimmer.clone(),
            peers: Arc::clone(peers),
            updates: parking_lot::Mutex::default(),
        }
    }

    /// Reads local partitions of a table for another shard, and returns one chunk for each.
    ///
    /// `from` has the number of each partition and the first offset to read, which may be before
    /// the partition's start. `bytes_left` limits the size of all chunks together. `erased`
    /// selects the erased records that the sender may get.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`]; [`Error::OtherShard`] for a partition that is not local;
    /// [`Error::OffsetOutOfRange`] for an offset after the stable end; any error of
    /// [`Reader::read`].
    pub async fn read_for_peer(
        &self,
        name: &TopicName,
        from: &[(u32, Offset)],
        mut bytes_left: usize,
        erased: ShowErased,
    ) -> Result<Vec<TableChunk>, Error> {
        let mut chunks = Vec::new();
        let mut batches_left = TABLE_BATCHES_MAX;
        for (partition, from) in from.iter().copied() {
            let id = self.topics.partition(name, partition)?;
            let start = self.reader.log.start_offset(id);
            // The open transactions are read before the end, so that the end accounts for each
            // earlier transaction that is not listed.
            let open = self.reader.views.transactions().open_in(id);
            let end = self.reader.views.stable_end(id);
            if from > end {
                return Err(Error::OffsetOutOfRange { asked: from, start, end });
            }

            let from = from.max(start);
            let mut batches = Vec::new();
            if from < end && bytes_left > 0 && batches_left > 0 {
                let read = self.reader.showing(erased).read(id, from, bytes_left).await?;
                for stored in read.iter().take(batches_left) {
                    bytes_left = bytes_left.saturating_sub(stored.bytes());
                    batches.push(stored.into());
                }
                batches_left -= batches.len();
            }
            chunks.push(TableChunk { partition, start, end, open, batches });
        }
        Ok(chunks)
    }

    /// Returns the compacted topics of which this shard has copied rows. They must be updated even
    /// while no module reads them: a copy that missed a tombstone would give its next reader the
    /// deleted row.
    pub fn compacted(&self) -> Vec<TopicName> {
        let catalog = self.reader.views.catalog();
        let has_rows = |partition: PartitionId| !self.reader.log.ends(partition).is_empty();
        let copied = catalog.distributed().filter(|(_, topic)| {
            topic.policy.compact && topic.queues().any(|(id, _)| has_rows(id.table_copy()))
        });
        copied.map(|(name, _)| name.clone()).collect()
    }

    /// Updates the copies of these tables up to the stable ends that their remote partitions have
    /// now. Concurrent calls share an update if it began after both of them.
    ///
    /// A lane calls this after it has read its input records, so that each record finds the rows
    /// that were written before it, or in its transaction.
    ///
    /// # Errors
    /// [`Error::ShardUnavailable`]; any error of [`Committer::commit`].
    pub async fn update(self: &Arc<Self>, tables: &[TopicName]) -> Result<(), Error> {
        let requested = Instant::now();
        let catalog = self.reader.views.catalog();
        for name in tables {
            let Some(topic) = catalog.topic(name).filter(|topic| !topic.is_local()) else {
                continue;
            };
            let last_update = {
                let mut updates = self.updates.lock();
                updates.retain(|id, _| catalog.topic_name(*id).is_some());
                Arc::clone(updates.entry(topic.id).or_default())
            };
            let mut last_update = last_update.lock_owned().await;
            if last_update.is_some_and(|began| began >= requested) {
                continue;
            }

            // The update is spawned, so that it keeps its locks until its commits have an outcome,
            // even if the calling lane stops.
            let this = Arc::clone(self);
            let name = name.clone();
            let topic = Arc::clone(topic);
            let update = logmill_task::spawn_awaited("update of a table", async move {
                let began = Instant::now();
                let mut by_shard = BTreeMap::<ShardId, Vec<PartitionId>>::new();
                for (partition, shard) in topic.queues() {
                    by_shard.entry(shard).or_default().push(partition.table_copy());
                }
                let copies =
                    by_shard.iter().map(|(shard, copies)| this.copy_table(*shard, &name, copies));
                for result in futures_util::future::join_all(copies).await {
                    result?;
                }
                *last_update = Some(began);
                Ok::<_, Error>(())
            });
            update.await??;
        }
        Ok(())
    }

    /// Updates the `copies` of a table's partitions in `shard`. The target for each is the end that
    /// the first response reports, so that a table which keeps growing cannot delay this forever.
    async fn copy_table(
        &self,
        shard: ShardId,
        name: &TopicName,
        copies: &[PartitionId],
    ) -> Result<(), Error> {
        let mut ends = BTreeMap::<PartitionId, Offset>::new();
        let mut behind = copies.to_vec();
        while !behind.is_empty() {
            let from: Vec<_> = behind
                .iter()
                .map(|copy| (copy.number(), self.reader.log.end_offset(*copy)))
                .collect();
            let read = || {
                self.peers.call(
                    shard,
                    PeerRequest::table(
                        name.clone(),
                        from.clone(),
                        TABLE_BYTES_MAX,
                        ShowErased::None,
                    ),
                )
            };
            let mut chunks = read().await?;
            if self.pass_on_commits(shard, &chunks).await? {
                chunks = read().await?;
            }

            let mut commit = Commit { class: CommitClass::Progress, ..Commit::default() };
            for (copy, chunk) in behind.iter().zip(&chunks) {
                ends.entry(*copy).or_insert(chunk.end);
                for sent in &chunk.batches {
                    let (envelope, batch) = sent.check()?;
                    let copied_from = Some(envelope.base_offset);
                    commit.appends.push(Append {
                        hops: envelope.hops,
                        copied_from,
                        ..Append::new(*copy, batch)
                    });
                }
            }
            let has_batches = !commit.appends.is_empty();
            if has_batches {
                let _gate = self.peers.gate.read().await;
                self.committer.commit(commit).await?;
            }

            self.trim_table(&behind, &chunks).await?;
            // Stop after a response without batches: compaction may have removed the last records
            // before the target.
            behind.retain(|copy| {
                has_batches && Some(&self.reader.log.end_offset(*copy)) < ends.get(copy)
            });
        }
        Ok(())
    }

    /// Tells `shard` to commit the Kafka transactions that its chunks list as open, but that are
    /// already committed in this shard. A lane may have read their input records here, and must
    /// then find the table rows that the same transactions wrote.
    ///
    /// Returns whether the chunks are outdated, and must be fetched again.
    async fn pass_on_commits(&self, shard: ShardId, chunks: &[TableChunk]) -> Result<bool, Error> {
        let open: BTreeSet<(u64, u64)> =
            chunks.iter().flat_map(|chunk| &chunk.open).copied().collect();
        let mut is_outdated = false;
        for (id, number) in open {
            let local = self.reader.views.transactions().participants.by_producer.get(&id).cloned();
            let Some(local) = local else { continue };
            // A producer's next transaction begins only once all shards have the markers of the
            // previous one.
            is_outdated |= local.number > number;
            if local.number == number && local.result == Some(TransactionResult::Commit) {
                let producer = ProducerIdentity { id, epoch: local.epoch };
                let transaction = TransactionRef { id: local.id, producer, number };
                let end = TransactionRequest::End(transaction, TransactionResult::Commit);
                self.peers.call(shard, PeerRequest::transaction(Box::new(end))).await?;
                is_outdated = true;
            }
        }
        Ok(is_outdated)
    }

    /// Moves the start of each copy up to the start of its original, so that a lane notices which
    /// rows it has lost.
    async fn trim_table(&self, copies: &[PartitionId], chunks: &[TableChunk]) -> Result<(), Error> {
        let starts = copies
            .iter()
            .zip(chunks)
            .map(|(copy, chunk)| (*copy, chunk.start.min(self.reader.log.end_offset(*copy))));
        self.trimmer.trim(starts).await
    }
}
