//! Copies the partitions of other shards that lanes read as tables.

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
use crate::{Append, Commit};

/// Bytes and batches of a table in one response. One batch may exceed the bytes.
const TABLE_BYTES_MAX: usize = 2 << 20;
const TABLE_BATCHES_MAX: usize = 1000;

/// When the last complete update of a table's copies began. Locked during an update.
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

    /// Reads partitions of a table for another shard, each from an offset or from its start.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`], [`Error::OtherShard`], [`Error::OffsetOutOfRange`]; those of reading.
    pub async fn read_for_peer(
        &self,
        name: &TopicName,
        from: &[(u32, Offset)],
        mut bytes_left: usize,
    ) -> Result<Vec<TableChunk>, Error> {
        let mut chunks = Vec::new();
        let mut batches_left = TABLE_BATCHES_MAX;
        for (partition, from) in from.iter().copied() {
            let id = self.topics.partition(name, partition)?;
            let start = self.reader.log.start_offset(id);
            // Before the end, so that it accounts for each earlier transaction that is not listed.
            let open = self.reader.views.transactions().open_in(id);
            let end = self.reader.views.stable_end(id);
            if from > end {
                return Err(Error::OffsetOutOfRange { asked: from, start, end });
            }
            let mut batches = Vec::new();
            if from.max(start) < end && bytes_left > 0 && batches_left > 0 {
                for stored in self
                    .reader
                    .read(id, from.max(start), bytes_left)
                    .await?
                    .iter()
                    .take(batches_left)
                {
                    bytes_left = bytes_left.saturating_sub(stored.bytes());
                    batches.push(stored.into());
                }
                batches_left -= batches.len();
            }
            chunks.push(TableChunk { partition, start, end, open, batches });
        }
        Ok(chunks)
    }

    /// Copies the remote partitions of these tables up to their stable ends as of this call. A lane calls it
    /// after it has read its records, so that each finds the rows that were written before it, or in its transaction.
    ///
    /// # Errors
    /// [`Error::ShardUnavailable`]; those of a commit.
    pub async fn update(self: &Arc<Self>, tables: &[TopicName]) -> Result<(), Error> {
        let requested = Instant::now();
        let catalog = self.reader.views.catalog();
        for name in tables {
            let Some(topic) = catalog.topic(name).filter(|topic| !topic.is_local()) else {
                continue;
            };
            let updated = {
                let mut updates = self.updates.lock();
                updates.retain(|id, _| catalog.topic_name(*id).is_some());
                Arc::clone(updates.entry(topic.id).or_default())
            };
            let mut updated = updated.lock_owned().await;
            if updated.is_some_and(|began| began >= requested) {
                continue;
            }
            let this = Arc::clone(self);
            let name = name.clone();
            let topic = Arc::clone(topic);
            // Spawned, so that a lane that stops leaves no commit in flight without the locks.
            let update = tokio::spawn(async move {
                let began = Instant::now();
                let mut by_shard = BTreeMap::<ShardId, Vec<PartitionId>>::new();
                topic.queues().for_each(|(id, shard)| {
                    by_shard.entry(shard).or_default().push(id.table_copy())
                });
                let copies =
                    by_shard.iter().map(|(shard, copies)| this.copy_table(*shard, &name, copies));
                futures_util::future::join_all(copies)
                    .await
                    .into_iter()
                    .collect::<Result<(), Error>>()?;
                *updated = Some(began);
                Ok::<_, Error>(())
            });
            update.await.map_err(|_| Error::Panicked("the update of a table panicked"))??;
        }
        Ok(())
    }

    /// Brings copies up to the ends that one shard reports first.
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
                self.peers
                    .call(shard, PeerRequest::table(name.clone(), from.clone(), TABLE_BYTES_MAX))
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
            // Compaction may have removed the last records of a partition.
            behind.retain(|copy| {
                has_batches && Some(&self.reader.log.end_offset(*copy)) < ends.get(copy)
            });
        }
        Ok(())
    }

    /// Makes a shard store the markers of the transactions that are open in its chunks, but committed here: a
    /// lane may have read their records, which must find their rows. Returns whether the chunks are outdated.
    async fn pass_on_commits(&self, shard: ShardId, chunks: &[TableChunk]) -> Result<bool, Error> {
        let open: BTreeSet<(u64, u64)> =
            chunks.iter().flat_map(|chunk| &chunk.open).copied().collect();
        let mut is_outdated = false;
        for (id, number) in open {
            let local = self.reader.views.transactions().participants.by_producer.get(&id).cloned();
            let Some(local) = local else { continue };
            // The next transaction begins only once all shards have the markers.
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

    /// Moves the starts of copies to those of their originals, so that a lane notices what it has lost.
    async fn trim_table(&self, copies: &[PartitionId], chunks: &[TableChunk]) -> Result<(), Error> {
        let starts = copies
            .iter()
            .zip(chunks)
            .map(|(copy, chunk)| (*copy, chunk.start.min(self.reader.log.end_offset(*copy))));
        self.trimmer.trim(starts).await
    }
}
