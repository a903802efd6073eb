//! Looks up the topics of other shards, and copies those that lanes read as tables.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use logmill_model::internal::{CatalogRecord, PlacedName, TopicRecord, Wiring};
use logmill_model::{
    CommitClass, DeploymentName, Offset, PartitionId, ProducerIdentity, ShardId, TopicName,
};
use tokio::time::{Instant, timeout};

use super::peers::{PeerRequest, PeerResponse, TableChunk, TransactionRef, TransactionRequest};
use super::{CatalogChange, Database};
use crate::internal::TransactionResult;
use crate::views::catalog::CatalogCopy;
use crate::{Append, Commit, Precondition};
use crate::{Error, response};

/// How long a change of a topic waits for a shard that is not known to have a proxy of it.
const UNPUBLISHED_PROXY_WAIT: Duration = Duration::from_secs(2);

/// Bytes and batches of a table in one response. One batch may exceed the bytes.
const TABLE_BYTES_MAX: usize = 2 << 20;
const TABLE_BATCHES_MAX: usize = 1000;

impl Database {
    /// A proxy for a topic that only other shards have; None if it is here, or nowhere.
    ///
    /// # Errors
    /// [`Error::ShardUnavailable`].
    pub async fn find_remote_topic(&self, name: &TopicName) -> Result<Option<TopicRecord>, Error> {
        self.look_up(name, PeerRequest::Topic(name.clone())).await
    }

    /// Like [`find_remote_topic`](Self::find_remote_topic), and pins the topic. [Announce](Self::announce_topics) it first.
    ///
    /// # Errors
    /// [`Error::ShardUnavailable`].
    pub async fn pin_remote_topic(&self, name: &TopicName) -> Result<Option<TopicRecord>, Error> {
        self.look_up(name, PeerRequest::Pin(name.clone())).await
    }

    async fn look_up(
        &self,
        name: &TopicName,
        request: PeerRequest,
    ) -> Result<Option<TopicRecord>, Error> {
        let catalog = self.views.catalog();
        if catalog.topic(name).is_some() {
            return Ok(None);
        }
        let first = self.directory.needs_claims().then_some(ShardId::CONTROLLER);
        let mut next =
            first.or_else(|| self.directory.place(&PlacedName::Topic(name.clone()), &catalog));
        // The controller shard names the topic's shard, which names no other.
        for _ in 0..2 {
            let Some(shard) = next.filter(|shard| *shard != self.shard()) else { break };
            let (topic, place) =
                self.peers.call(shard, request.clone(), response!(Topic(topic, place))).await?;
            if let Some(topic) = topic {
                return Ok(Some(topic.to_proxy(shard)));
            }
            next = place;
        }
        Ok(None)
    }

    /// Sends a request about a topic to all other shards at once, since a new proxy is published only after
    /// a moment. Omits the failures of shards that have not published one, unless they are `required`.
    async fn ask_others<T>(
        &self,
        name: &TopicName,
        required: &[ShardId],
        request: PeerRequest,
        pick: fn(PeerResponse) -> Option<T>,
    ) -> Vec<(ShardId, Result<T, Error>)> {
        let mut shards: BTreeMap<_, _> =
            self.directory.other_shards().into_iter().map(|shard| (shard, false)).collect();
        for (shard, published) in &*self.directory.contents() {
            shards.insert(*shard, published.proxies.contains(name));
        }
        shards.extend(required.iter().map(|shard| (*shard, true)));
        shards.remove(&self.shard());
        let mut calls = Vec::new();
        for (shard, is_required) in shards {
            let call = self.peers.call(shard, request.clone(), pick);
            calls.push(async move {
                if is_required {
                    return Some((shard, call.await));
                }
                let response = timeout(UNPUBLISHED_PROXY_WAIT, call).await.ok()?.ok()?;
                Some((shard, Ok(response)))
            });
        }
        futures_util::future::join_all(calls).await.into_iter().flatten().collect()
    }

    /// The wirings that are announced. Read them before the catalog, which has each deploy that has ended since.
    #[must_use]
    pub fn pending_wiring(&self) -> Vec<Arc<(DeploymentName, Wiring)>> {
        self.peers.rewirings.lock().iter().filter_map(std::sync::Weak::upgrade).collect()
    }

    /// Announces the wiring of a deploy or replay until the first result is dropped, and then asks the shards
    /// of its outputs, or all shards, for the related ones. So of two concurrent checks, at least one sees
    /// the other.
    ///
    /// # Errors
    /// [`Error::ShardUnavailable`].
    pub async fn announce_wiring(
        &self,
        name: &DeploymentName,
        wiring: &Wiring,
        concerns_all_shards: bool,
    ) -> Result<(Arc<(DeploymentName, Wiring)>, Vec<Wiring>), Error> {
        let rewiring = Arc::new((name.clone(), wiring.clone()));
        {
            let mut all = self.peers.rewirings.lock();
            all.retain(|other| other.strong_count() > 0);
            all.push(Arc::downgrade(&rewiring));
        }
        let catalog = self.views.catalog();
        // The readers of a topic are defined in the first of its shards.
        let mut shards: BTreeSet<ShardId> = wiring
            .outputs
            .iter()
            .filter_map(|topic| catalog.reachable_topic(topic)?.shards().first().copied())
            .collect();
        if concerns_all_shards {
            shards.extend(self.directory.other_shards());
        }
        shards.remove(&self.shard());
        let mut calls = Vec::new();
        for shard in shards {
            let request = PeerRequest::Wiring(wiring.clone());
            calls.push(self.peers.call(shard, request, response!(Wiring(related))));
        }
        Ok((rewiring, futures_util::future::try_join_all(calls).await?.concat()))
    }

    /// Whether another shard writes to a topic, reads it as a table, or still has records for it.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`]; [`Error::ShardUnavailable`], if that shard has a proxy or a part of the topic.
    pub async fn is_used_remotely(&self, name: &TopicName) -> Result<bool, Error> {
        let topic = self.topic(name)?;
        let pins = self.peers.pins.lock().count();
        let request = PeerRequest::Uses(name.clone());
        let answers = self.ask_others(name, topic.shards(), request, response!(Uses(uses))).await;
        for (_, answer) in answers {
            if answer? {
                return Ok(true);
            }
        }
        self.peers.pins.lock().release(name, pins);
        Ok(false)
    }

    /// Makes the proxies of a topic use its new partitions, so that a key has the same one in all shards.
    ///
    /// # Errors
    /// [`Error::NotReplicated`].
    pub async fn announce_partitions(&self, name: &TopicName) -> Result<(), Error> {
        let topic = self.topic(name)?;
        let request = PeerRequest::Grown(name.clone(), topic.identity(), topic.partitions);
        let mut pending = Vec::new();
        for (shard, answer) in self.ask_others(name, &[], request, response!(Done)).await {
            if let Err(error) = answer {
                pending.push(format!("{shard} ({error})"));
            }
        }
        if pending.is_empty() { Ok(()) } else { Err(Error::NotReplicated(pending.join(", "))) }
    }

    /// Adds partitions to the proxy of a topic with this identity, unless it has them.
    ///
    /// # Errors
    /// Those of a change of the catalog.
    pub async fn grow_proxy(
        &self,
        name: &TopicName,
        identity: u64,
        partitions: u32,
    ) -> Result<(), Error> {
        self.change_catalog(|catalog| {
            let mut change = CatalogChange::default();
            if let Some(proxy) = catalog.proxies().get(name)
                && proxy.identity() == identity
                && proxy.partitions < partitions
            {
                let grown = TopicRecord { partitions, ..TopicRecord::clone(proxy) };
                change.catalog.push(CatalogRecord::Proxy(name.clone(), Some(grown)));
            }
            Ok((change, ()))
        })
        .await
    }

    /// Adds to a change what gives a topic the proxy that is `wanted`, apart from its ID.
    ///
    /// The proxy of a deleted topic of this name is replaced, since its partitions and table copies do not
    /// fit. One that has records keeps its queues instead, so that none is lost.
    pub fn set_proxy(
        &self,
        catalog: &CatalogCopy,
        name: &TopicName,
        wanted: &TopicRecord,
        change: &mut CatalogChange,
    ) {
        let old = catalog.proxies().get(name);
        let (id, created_ts, partitions) = match old {
            Some(old)
                if old.identity() == wanted.identity()
                    || !self.remove_drained_proxy(name, old, change) =>
            {
                (old.id, old.created_ts, old.partitions.max(wanted.partitions))
            }
            _ => (change.next_topic_id(catalog), self.now(), wanted.partitions),
        };
        let proxy = TopicRecord { id, created_ts, partitions, moving: None, ..wanted.clone() };
        if old.is_none_or(|old| **old != proxy) {
            change.catalog.push(CatalogRecord::Proxy(name.clone(), Some(proxy)));
        }
    }

    /// Adds the removal of a proxy to a change, unless records wait in its queues or are delayed for it.
    /// Returns whether it did.
    pub fn remove_drained_proxy(
        &self,
        name: &TopicName,
        proxy: &TopicRecord,
        change: &mut CatalogChange,
    ) -> bool {
        let ends: Vec<_> = proxy.partition_ids().map(|id| (id, self.log.ends(id))).collect();
        if self.views.schedules().count(proxy.id) > 0
            || ends.iter().any(|(_, queued)| !queued.is_empty())
        {
            return false;
        }
        let unchanged = ends
            .into_iter()
            .map(|(partition, queued)| Precondition::EndOffset { partition, end: queued.end });
        change.preconditions.extend(unchanged);
        change.segments.extend(self.starts_of(proxy.stored_partitions()));
        change.catalog.push(CatalogRecord::Proxy(name.clone(), None));
        true
    }

    /// Reads partitions of a table for another shard, each from an offset or from its start.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], [`Error::OtherShard`], [`Error::OffsetOutOfRange`]; those of reading.
    pub async fn read_table(
        &self,
        name: &TopicName,
        from: &[(u32, Offset)],
    ) -> Result<Vec<TableChunk>, Error> {
        // The policy may have been enabled during the deploy.
        if self.views.catalog().topic(name).is_some_and(|topic| topic.policy.remove_processed) {
            return Err(Error::InvalidParameter(format!(
                "topic {name} removes processed records, so another shard cannot read it as a table"
            )));
        }
        let mut chunks = Vec::new();
        let mut bytes_left = TABLE_BYTES_MAX;
        let mut batches_left = TABLE_BATCHES_MAX;
        for (partition, from) in from.iter().copied() {
            let id = self.partition(name, partition)?;
            let start = self.log.start_offset(id);
            // Before the end, so that it accounts for each earlier transaction that is not listed.
            let open = self.views.transactions().open_in(id);
            let end = self.views.stable_end(id);
            if from > end {
                return Err(Error::OffsetOutOfRange { asked: from, start, end });
            }
            let mut batches = Vec::new();
            if from.max(start) < end && bytes_left > 0 && batches_left > 0 {
                for stored in
                    self.read(id, from.max(start), bytes_left).await?.iter().take(batches_left)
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
    pub async fn update_table_copies(self: &Arc<Self>, tables: &[TopicName]) -> Result<(), Error> {
        let requested = Instant::now();
        let catalog = self.views.catalog();
        for name in tables {
            let Some(topic) = catalog.reachable_topic(name).filter(|topic| topic.layout.is_some())
            else {
                continue;
            };
            let updated = {
                let mut updates = self.peers.table_updates.lock();
                updates.retain(|id, _| catalog.topic_name(*id).is_some());
                Arc::clone(updates.entry(topic.id).or_default())
            };
            let mut updated = updated.lock_owned().await;
            if updated.is_some_and(|began| began >= requested) {
                continue;
            }
            let db = Arc::clone(self);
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
                    by_shard.iter().map(|(shard, copies)| db.copy_table(*shard, &name, copies));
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
            let from =
                behind.iter().map(|copy| (copy.number(), self.log.end_offset(*copy))).collect();
            let request = PeerRequest::Table(name.clone(), from);
            let mut chunks =
                self.peers.call(shard, request.clone(), response!(Table(chunks))).await?;
            if self.pass_on_commits(shard, &chunks).await? {
                chunks = self.peers.call(shard, request, response!(Table(chunks))).await?;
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
                self.commit(commit).await?;
            }
            self.trim_table(&behind, &chunks).await?;
            // Compaction may have removed the last records of a partition.
            behind.retain(|copy| has_batches && Some(&self.log.end_offset(*copy)) < ends.get(copy));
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
            let local = self.views.transactions().participants.by_producer.get(&id).cloned();
            let Some(local) = local else { continue };
            // The next transaction begins only once all shards have the markers.
            is_outdated |= local.number > number;
            if local.number == number && local.result == Some(TransactionResult::Commit) {
                let producer = ProducerIdentity { id, epoch: local.epoch };
                let transaction = TransactionRef { id: local.id, producer, number };
                let end = TransactionRequest::End(transaction, TransactionResult::Commit);
                let request = PeerRequest::Transaction(Box::new(end));
                self.peers.call(shard, request, response!(Done)).await?;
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
            .map(|(copy, chunk)| (*copy, chunk.start.min(self.log.end_offset(*copy))));
        self.trim(starts).await
    }
}
