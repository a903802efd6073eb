//! Moves a topic to another shard of the cluster, for modules whose topics are in several.
//!
//! Shards have different owners, so the client drives the steps and copies the records. Record
//! offsets, group offsets and the last batches of producers are preserved, so no record is
//! duplicated. The topic stays usable until it is sealed. If the client fails, another one can
//! resume the move.

use std::time::Duration;

use logmill_model::{
    CommitClass, Envelope, Offset, PartitionId, RecordBatch, ShardId, Timestamp, TopicId, TopicName,
};
use logmill_state::commit::fingerprints;
use logmill_state::database::{CatalogChange, Database};
use logmill_state::internal::{
    CatalogRecord, CommittedRecord, GroupsRecord, Moving, PlacedName, PlacementRecord,
    SegmentsRecord, StartRecord, TopicRecord,
};
use logmill_state::views::catalog::CatalogCopy;
use logmill_state::{Append, Commit};
use logmill_wire::{MoveStep, SealedTopic, TopicDescription, TopicPartition};
use tokio::time::timeout;

use crate::Error;
use crate::rules::with_records;
use crate::topics::Topics;

/// Upper bound on how long producers retry an unacknowledged batch, in milliseconds.
const PRODUCER_RETRY_MS: u64 = 3_600_000;

/// How long a move waits for open transactions.
const TRANSACTIONS_WAIT: Duration = Duration::from_secs(10);

fn rejected(topic: &TopicName, what: impl Into<String>) -> Error {
    Error::MoveRejected { topic: topic.clone(), what: what.into() }
}

impl Topics {
    /// Performs one step of moving a topic to `shard`. Idempotent.
    ///
    /// # Errors
    /// [`Error::UnknownTopic`], [`Error::TopicInUse`], [`Error::MoveRejected`]; [`Error::ShardTimeout`] if the other shard has
    /// not reported completing its step.
    pub async fn transfer(
        &self,
        topic: &TopicName,
        shard: ShardId,
        step: MoveStep,
    ) -> Result<TopicDescription, Error> {
        match step {
            MoveStep::Begin => self.mark_moving(topic, Moving::To(shard)).await?,
            MoveStep::Seal => self.seal(topic, shard).await?,
            MoveStep::Receive { from } => self.receive(topic, from).await?,
            MoveStep::Finish { starts } => self.finish(topic, &starts).await?,
            MoveStep::End => return self.end_move(topic, shard).await,
        }
        let catalog = self.db.views.catalog();
        let record = catalog.topic(topic).ok_or_else(|| Error::UnknownTopic(topic.clone()))?;
        Ok(self.db.describe(topic, record))
    }

    async fn mark_moving(&self, name: &TopicName, to: Moving) -> Result<(), Error> {
        let (Moving::To(shard) | Moving::Sealed(shard) | Moving::From(shard)) = to;
        let current = self.db.topic(name)?;
        if current.moving.is_none() {
            super::placement::check_exchange(name, shard, &[])?;
        }
        if current.layout.is_some() {
            return Err(rejected(
                name,
                "its partitions are spread over shards; create another topic with `logmill topic create --shard`, and copy the records with a binding",
            ));
        }
        self.require_no_remote_users(name).await?;
        self.db.directory.add_shard(shard)?;
        let plan = |catalog: &CatalogCopy| {
            let unknown = || Error::UnknownTopic(name.clone());
            let topic = catalog.topic(name).ok_or_else(unknown)?;
            if topic.is_arriving() {
                return Err(unknown());
            }
            if shard == self.db.shard() {
                return Err(rejected(name, format!("it is already in shard {shard}")));
            }
            if topic.policy.remove_processed {
                return Err(rejected(
                    name,
                    "it removes processed records, which requires shard 0; run `logmill topic alter TOPIC --remove-processed=false` first",
                ));
            }
            if let Some(user) = catalog.users_of(name).first() {
                let deployment = (*user).clone();
                return Err(Error::TopicInUse { topic: name.clone(), deployment });
            }
            let delayed = self.db.views.schedules().count(topic.id);
            if delayed > 0 {
                let what = format!(
                    "it has {delayed} pending delayed records; cancel them, or move it later"
                );
                return Err(rejected(name, what));
            }
            // Their statuses are in this shard's log, and are not copied.
            let closed = topic.partition_ids().map(|partition| {
                let log = &self.db.log;
                let (start, end) = (log.start_offset(partition), log.end_offset(partition));
                self.db.views.dead_letters().marked(partition, start, end)
            });
            let closed: u64 = closed.sum();
            if closed > 0 && topic.moving.is_none() {
                let what = format!(
                    "it has redriven or purged dead letters ({closed}), which would be open again in shard {shard}; use a new dead-letter topic there, or move this one once retention has removed them"
                );
                return Err(rejected(name, what));
            }
            let mut change = CatalogChange::default();
            match topic.moving {
                Some(Moving::To(before) | Moving::Sealed(before)) if before != shard => {
                    let what =
                        format!("it is already moving to shard {before}; finish that move first");
                    return Err(rejected(name, what));
                }
                Some(Moving::Sealed(_)) => {}
                _ => {
                    let topic = TopicRecord { moving: Some(to), ..(**topic).clone() };
                    change.catalog.push(CatalogRecord::Topic(name.clone(), Some(topic)));
                }
            }
            Ok((change, ()))
        };
        self.db.change_catalog(plan).await
    }

    /// Closes a topic to new records and transactions, and waits for the transactions that have joined it.
    /// If one stays open, the topic is opened again.
    async fn seal(&self, name: &TopicName, shard: ShardId) -> Result<(), Error> {
        // No transaction can join after a successful seal. So one that is open proves that no client has
        // gone on to finish the move, unless the topic is opened while that client waits.
        let _guard = self.seals.lock().await;
        self.mark_moving(name, Moving::Sealed(shard)).await?;
        let topic = self.db.topic(name)?.id;
        let mut changes = self.db.views.watch(PartitionId::TRANSACTIONS);
        let has_ended =
            |_: &Offset| self.db.views.transactions().participants.writer_of(topic).is_none();
        if timeout(TRANSACTIONS_WAIT, changes.wait_for(has_ended)).await.is_ok() {
            return Ok(());
        }
        let unseal = |catalog: &CatalogCopy| {
            let mut change =
                CatalogChange { class: CommitClass::Housekeeping, ..CatalogChange::default() };
            if let Some(sealed) = catalog.topic(name).filter(|found| found.id == topic) {
                let open = TopicRecord { moving: Some(Moving::To(shard)), ..(**sealed).clone() };
                change.catalog.push(CatalogRecord::Topic(name.clone(), Some(open)));
            }
            Ok((change, ()))
        };
        self.db.change_catalog(unseal).await?;
        Err(rejected(
            name,
            "a Kafka transaction that writes to it is still open; repeat the move to finish it once that has ended or timed out",
        ))
    }

    /// The topics that accept no records until their move is finished.
    pub(crate) fn sealed(&self) -> Vec<SealedTopic> {
        let catalog = self.db.views.catalog();
        let sealed = catalog.topics().filter_map(|(name, topic)| match topic.moving? {
            Moving::Sealed(to) => Some(SealedTopic { topic: name.clone(), to }),
            Moving::To(_) | Moving::From(_) => None,
        });
        sealed.collect()
    }

    /// Creates the topic in its new shard, hidden.
    async fn receive(&self, name: &TopicName, from: ShardId) -> Result<(), Error> {
        let own = self.db.shard();
        let is_moving_here = |topic: &TopicRecord| matches!(topic.moving, Some(Moving::To(shard) | Moving::Sealed(shard)) if shard == own);
        let old = self.db.directory.wait_for_topic(from, name, is_moving_here).await?;
        let plan = |catalog: &CatalogCopy| {
            let mut change = CatalogChange::default();
            if catalog.topic(name).is_none() {
                let id = TopicId(TopicId::FIRST_USER + change.next_offset(catalog));
                let moving = Some(Moving::From(from));
                let identity = Some(old.identity());
                let topic = TopicRecord { id, moving, identity, ..old.clone() };
                change.catalog.push(CatalogRecord::Topic(name.clone(), Some(topic)));
            }
            Ok((change, ()))
        };
        self.db.change_catalog(plan).await
    }

    /// Appends copied batches at their offsets, skipping existing ones. Returns the partition's
    /// end.
    ///
    /// # Errors
    /// [`Error::MoveRejected`] if the topic is not moving to this shard, or the batches are not in order.
    pub async fn receive_copied(
        &self,
        to: &TopicPartition,
        batches: Vec<(Envelope, RecordBatch)>,
    ) -> Result<Offset, Error> {
        let catalog = self.db.views.catalog();
        let topic = catalog.topic(&to.topic).filter(|topic| topic.partitions > to.partition);
        let topic = topic.filter(|topic| topic.is_arriving());
        let topic = topic
            .ok_or_else(|| rejected(&to.topic, "this shard is not receiving that partition"))?;
        let partition = PartitionId::new(topic.id, to.partition);
        let has_keys = topic.policy.dedupe_window_ms.is_some();
        let mut end = self.db.log.end_offset(partition);
        let newest = batches.last().map_or(Timestamp::ZERO, |(envelope, _)| envelope.append_ts);
        let mut commit = Commit::default();
        for (envelope, batch) in batches {
            if envelope.end_offset() <= end {
                continue;
            }
            if envelope.base_offset < end {
                return Err(rejected(&to.topic, format!("its copy already has {end} records")));
            }
            end = envelope.end_offset();
            let is_recent = envelope.append_ts.ms_until(newest) < PRODUCER_RETRY_MS;
            let keys_of = |records| Ok(fingerprints::from_batch(records));
            let keys =
                if has_keys { Some(with_records(batch.clone(), keys_of).await?) } else { None };
            commit.appends.push(Append {
                producer: envelope.producer.filter(|_| is_recent && envelope.origin().is_none()),
                hops: envelope.hops,
                keys,
                copied_from: Some(envelope.base_offset),
                ..Append::new(partition, batch)
            });
        }
        if !commit.appends.is_empty() {
            // A backup must not have a copy that is ahead of its original.
            let _gate = self.db.peers.gate.read().await;
            self.db.commit(commit).await?;
        }
        Ok(end)
    }

    /// Makes the topic visible in its new shard.
    async fn finish(&self, name: &TopicName, starts: &[Offset]) -> Result<(), Error> {
        let db = &self.db;
        let catalog = db.views.catalog();
        let topic = catalog.topic(name).ok_or_else(|| Error::UnknownTopic(name.clone()))?;
        if let Some(place) = catalog.places().get(&PlacedName::Topic(name.clone())) {
            copy_group_offsets(db, place.id, topic.id).await?;
        }
        let plan = |catalog: &CatalogCopy| {
            let mut change = CatalogChange::default();
            let topic = catalog.topic(name).ok_or_else(|| Error::UnknownTopic(name.clone()))?;
            if topic.moving.is_some() {
                let visible = TopicRecord { moving: None, ..(**topic).clone() };
                change.catalog.push(CatalogRecord::Topic(name.clone(), Some(visible)));
                let partitions = topic.partition_ids().zip(starts);
                let moved = partitions.filter(|(partition, start)| {
                    let log = &db.log;
                    (log.start_offset(*partition).next()..=log.end_offset(*partition))
                        .contains(*start)
                });
                change.segments.extend(moved.map(|(partition, start)| {
                    SegmentsRecord::Start(partition, Some(StartRecord::at(*start)))
                }));
            }
            Ok((change, ()))
        };
        db.change_catalog(plan).await
    }

    /// Deletes the topic in its old shard, once it is visible in the new one.
    async fn end_move(&self, name: &TopicName, shard: ShardId) -> Result<TopicDescription, Error> {
        let db = &self.db;
        let before = db.describe(name, &*db.topic(name)?);
        db.directory.wait_for_topic(shard, name, |topic| topic.moving.is_none()).await?;
        if db.directory.needs_claims() {
            // If the controller shard saw the deletion before the arrival, it would treat the topic as
            // deleted and drop its group offsets.
            db.directory.wait_for_placement(name, shard).await?;
        }
        let plan = |catalog: &CatalogCopy| {
            let topic = catalog.topic(name).ok_or_else(|| Error::UnknownTopic(name.clone()))?;
            if topic.moving != Some(Moving::Sealed(shard)) {
                return Err(rejected(name, "it still accepts records here"));
            }
            let mut change = CatalogChange {
                catalog: vec![CatalogRecord::Topic(name.clone(), None)],
                segments: db.starts_of(topic.partition_ids()),
                class: CommitClass::Housekeeping,
                ..CatalogChange::default()
            };
            if !db.directory.needs_claims() {
                // Groups keep using the same id.
                let id = topic.id;
                let partitions = topic.partitions;
                let place = PlacementRecord { id, shard, claim: 0, partitions, policy: None };
                let name = PlacedName::Topic(name.clone());
                change.catalog.push(CatalogRecord::Place(name, Some(place)));
            }
            Ok((change, ()))
        };
        db.change_catalog(plan).await?;
        Ok(before)
    }
}

/// Copies the committed offsets of groups to a topic's new id.
async fn copy_group_offsets(db: &Database, from: TopicId, to: TopicId) -> Result<(), Error> {
    let mut records = Vec::new();
    for (group, offsets) in &db.views.groups().by_name {
        for (partition, committed) in offsets.iter().filter(|(id, _)| id.topic == from) {
            let to = PartitionId::new(to, partition.index);
            let committed = committed.clone();
            records.push(GroupsRecord::Offset(
                group.clone(),
                to,
                Some::<CommittedRecord>(committed),
            ));
        }
    }
    db.commit_groups(&records).await
}
