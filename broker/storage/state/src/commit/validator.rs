//! Validates and sequences commits. The result depends only on the earlier commits, the commit
//! itself, and the time.
//!
//! The validator gives a commit its commit sequence number (CSN), time and offsets, which makes it
//! an *entry* of the log, or returns why it is rejected. Its state is *as sequenced*: it includes
//! the entries that are not durable yet. **It does no I/O**, so the order of commits can be tested
//! without a disk.
//!
//! An append is *omitted* if its commit goes on without it; see [`Append::ends_with_topic`]. A
//! *plan* describes copies that [later entries](super::deferred) write.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};

use logmill_catalog::{Catalog, PartitionChange};
use logmill_log::NewEntry;
use logmill_model::{
    Csn, DuplicateRecord, Offset, PartitionId, ShardId, Timestamp, TopicId, limits,
};
use tokio::sync::watch;

use super::proposal::Proposal;
use crate::internal::{CatalogRecord, CopyRun, DeferredBatch, KeyPage, SegmentsRecord};
use crate::keys::Keys;
use crate::limits::DELETED_TOPICS_MAX;
use crate::views::producers::{Producers, SequenceCheck};
use crate::views::table::{InternalAppend, InternalRecords};
use crate::views::transactions::Participants;
use crate::{
    Append, Commit, OnFullQueue, Overflowed, Precondition, Rejection, Revision, RevisionKey,
};

/// Checks each commit against all earlier ones, durable or not, and assigns its CSN, time and
/// offsets.
#[derive(Debug)]
pub struct CommitValidator {
    /// The end offset of each partition that exists.
    ends: HashMap<PartitionId, Offset>,
    /// The current revisions of the internal records that have one, such as cursors, for
    /// [`Precondition::Revision`].
    revisions: HashMap<RevisionKey, Revision>,
    /// The idempotent producers and their sequence numbers.
    pub(super) producers: Producers,
    /// The idempotency keys that are taken: the recent ones of topics, and the claims of
    /// consumers.
    pub(crate) keys: Arc<Keys>,
    /// The Kafka transactions that this shard takes part in.
    pub(super) participants: Participants,
    pub(super) reserved: Reservations,
    catalog: Catalog,
    /// The most recently deleted topics, oldest first, so that appends which were planned before a
    /// deletion can be omitted. The list is not stored, since no proposal outlives a restart.
    deleted: VecDeque<TopicId>,
    /// The CSN of the newest entry.
    last_csn: Csn,
    /// The time of the newest entry. A later entry gets no earlier time, unless the time is
    /// corrected.
    last_time: Timestamp,
    /// The shard that this validator belongs to.
    pub(super) shard: ShardId,
}

/// A commit that has been given its CSN, time and offsets, and is ready for the log's writer.
#[derive(Debug)]
pub struct Sequenced {
    pub entry: NewEntry,
    /// The decoded appends to internal topics, which the views apply once the entry is durable.
    pub internal: Vec<InternalAppend>,
    /// The base offset of each append, including appends without any records left.
    pub(crate) bases: Vec<Offset>,
    /// The records that are left out because their idempotency keys exist, each with the index of
    /// its append.
    pub duplicates: Vec<(usize, DuplicateRecord)>,
    /// The ascending indices of the appends that are [omitted](CommitValidator::omits).
    pub(crate) omitted: Vec<usize>,
    /// The appends that are omitted because a queue was full.
    pub(crate) overflowed: Vec<Overflowed>,
}

/// Creates the validator of an empty log.
#[cfg(test)]
impl Default for CommitValidator {
    fn default() -> Self {
        let ends =
            PartitionId::INTERNAL.iter().map(|partition| (*partition, Offset::ZERO)).collect();
        Self::recovered(
            Catalog::default(),
            ends,
            HashMap::new(),
            Producers::default(),
            Csn::default(),
            Timestamp::default(),
        )
    }
}

impl CommitValidator {
    /// Creates a validator from recovered state. `ends` has the end offset of every partition that
    /// exists, and `last_csn` and `last_time` are those of the log's newest entry.
    pub fn recovered(
        catalog: Catalog,
        ends: HashMap<PartitionId, Offset>,
        revisions: HashMap<RevisionKey, Revision>,
        producers: Producers,
        last_csn: Csn,
        last_time: Timestamp,
    ) -> Self {
        Self {
            ends,
            revisions,
            producers,
            keys: Arc::default(),
            participants: Participants::default(),
            reserved: Reservations::default(),
            catalog,
            deleted: VecDeque::new(),
            last_csn,
            last_time,
            shard: ShardId::default(),
        }
    }

    pub(crate) fn with_participants(self, participants: Participants) -> Self {
        Self { participants, ..self }
    }

    pub(crate) fn with_keys(self, keys: Arc<Keys>) -> Self {
        Self { keys, ..self }
    }

    pub(crate) fn in_shard(self, shard: ShardId) -> Self {
        Self { shard, ..self }
    }

    /// Raises the end offset of a partition to `end`. Never lowers it, since deferred copies are
    /// written at offsets below the end.
    pub(super) fn set_end(&mut self, partition: PartitionId, end: Offset) {
        let known = self.ends.entry(partition).or_default();
        *known = end.max(*known);
    }

    /// Sets the CSN and time of the newest entry, after which the next one follows.
    pub(super) fn resume_after(&mut self, csn: Csn, time: Timestamp) {
        self.last_csn = csn;
        self.last_time = time;
    }

    pub(crate) fn last_csn(&self) -> Csn {
        self.last_csn
    }

    /// Returns the end offset of the internal topic `_producers`.
    pub(super) fn producers_end(&self) -> Offset {
        self.ends.get(&PartitionId::PRODUCERS).copied().unwrap_or_default()
    }

    /// Whether `_producers` is empty: no producer has ever registered, and no checkpoint was written.
    pub(super) fn is_producers_topic_empty(&self) -> bool {
        self.producers_end() == Offset::ZERO
    }

    /// Returns the idempotent producers and their sequence numbers.
    pub fn producers(&mut self) -> &mut Producers {
        &mut self.producers
    }

    /// The catalog, including changes that are not durable yet.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Sequences a proposed commit, or returns why it is rejected. A rejected commit changes
    /// nothing.
    pub(crate) fn validate(
        &mut self,
        proposal: Proposal,
        now: Timestamp,
    ) -> Result<Sequenced, Rejection> {
        let Proposal { mut commit, mut internal, revisions, claims } = proposal;
        self.check_size(&commit)?;
        // This precedes the other checks, because a resent batch remains a duplicate, whatever has
        // changed since.
        self.check_producers(&commit, now)?;
        for precondition in &commit.preconditions {
            self.check_precondition(precondition, now)?;
        }
        self.check_appends(&commit)?;
        self.check_starts(&internal)?;
        let proposed_count = commit.appends.len();
        self.add_transactions(&mut commit, &mut internal)?;
        if commit.appends.len() > proposed_count {
            self.check_size(&commit)?;
        }
        self.check_keys(&commit, now)?;

        // The commit is accepted. Only from here on does the validator's state change.
        let time = self.time_queue_deletions(&mut commit.appends, &mut internal, now);
        let sequenced = self.sequence(commit.appends, internal, time);
        self.add_claims(claims, sequenced.entry.time);
        for (key, revision) in revisions {
            match revision {
                // The record was deleted.
                (0, 0) => self.revisions.remove(&key),
                _ => self.revisions.insert(key, revision),
            };
        }
        Ok(sequenced)
    }

    /// As [`validate`](Self::validate), for a commit that is not decoded yet.
    #[cfg(test)]
    pub fn propose(&mut self, commit: Commit, now: Timestamp) -> Result<Sequenced, Rejection> {
        self.validate(Proposal::new(commit)?, now)
    }

    /// Returns the time for the next entry: `now`, unless the previous entry has a later time.
    pub(super) fn time(&self, now: Timestamp) -> Timestamp {
        now.max(self.last_time)
    }

    /// Checks that each batch from an idempotent producer has that producer's next sequence number.
    ///
    /// If all such batches of the commit were already appended, fails with
    /// [`Rejection::Duplicate`], which has their original offsets.
    pub(crate) fn check_producers(&self, commit: &Commit, now: Timestamp) -> Result<(), Rejection> {
        let time = self.time(now);
        // The batches that were already appended, and the partition of the first.
        let mut originals = Vec::new();
        let mut first_resent = None;
        // The sequence number after the commit's previous batch, by producer and partition.
        let mut next_sequences = HashMap::new();
        let mut stamped_count = 0;
        for append in &commit.appends {
            let Some(stamp) = append.producer else { continue };
            stamped_count += 1;
            let partition = append.partition;
            self.end(partition)?;

            // A large batch may be split into consecutive appends. If the first is new, so are the
            // others, which could not be checked before the first is sequenced.
            let count = append.batch.last_delta().saturating_add(1);
            let next_sequence = stamp.first_sequence + u64::from(count);
            let expected = next_sequences.insert((stamp.id, partition), next_sequence);
            if expected == Some(stamp.first_sequence) && originals.is_empty() {
                continue;
            }

            match self.producers.check_sequence(stamp, count, partition, time)? {
                SequenceCheck::Next => {}
                SequenceCheck::Known(batch) => {
                    let Some(original) = self.recall(append, batch, time) else {
                        return Err(Rejection::ExpiredDuplicate {
                            producer: stamp.id,
                            partition,
                            sequence: stamp.first_sequence,
                        });
                    };
                    originals.push(original);
                    first_resent.get_or_insert(partition);
                }
            }
        }

        match first_resent {
            None => Ok(()),
            Some(partition) if originals.len() < stamped_count => {
                let what = "only part of its commit was already appended";
                Err(Rejection::Invalid { partition, what: what.to_owned() })
            }
            Some(_) => Err(Rejection::Duplicate(originals)),
        }
    }

    /// Checks that the commit's entry stays within the limits on appends and bytes. A deferred
    /// append counts with an upper bound on the size of its part of the plan, and explicit keys
    /// with one on the size of their pages.
    fn check_size(&self, commit: &Commit) -> Result<(), Rejection> {
        let mut stored_count = 0;
        let mut plan_bytes = 0;
        let mut explicit_keys = 0;
        for append in &commit.appends {
            if let Some(keys) = append.keys.as_ref().filter(|keys| keys.explicit_ms.is_some()) {
                explicit_keys += keys.keys.len();
            }
            let Some(runs) = &append.deferred else {
                stored_count += 1;
                continue;
            };
            // Each copy that is dropped as a duplicate may split a run of copies in two.
            let keys = append.keys.as_ref().map_or(0, |keys| keys.keys.len());
            let sources = append.sources.as_ref().map_or(0, |sources| sources.sources.len());
            let runs_max = (runs.len() + keys + sources).min(append.batch.span() as usize);
            plan_bytes += runs_max * CopyRun::BYTES_MAX + DeferredBatch::FIXED_BYTES_MAX;
        }

        let pages = explicit_keys.div_ceil(KeyPage::BATCH_KEYS_MIN);
        let page_bytes = explicit_keys * KeyPage::KEY_BYTES_MAX + pages * KeyPage::FIXED_BYTES_MAX;
        // The batches of the plan are at least a quarter full.
        let appends =
            stored_count + pages + plan_bytes.div_ceil(limits::SHARED_BATCH_BYTES_MAX / 4);
        if appends > limits::APPENDS_MAX {
            return Err(Rejection::TooManyAppends { appends, max: limits::APPENDS_MAX });
        }
        let bytes =
            logmill_log::entry_bytes_max(appends, commit.batch_bytes() + plan_bytes + page_bytes);
        if bytes > limits::COMMIT_BYTES_MAX {
            return Err(Rejection::TooLarge { bytes, max: limits::COMMIT_BYTES_MAX });
        }
        Ok(())
    }

    fn check_precondition(
        &self,
        precondition: &Precondition,
        now: Timestamp,
    ) -> Result<(), Rejection> {
        match precondition {
            Precondition::EndOffset { partition, end } => {
                let actual = *self.end(*partition)?;
                if actual != *end {
                    return Err(Rejection::EndMoved { partition: *partition, end: actual });
                }
            }
            Precondition::Deployment(name) => {
                if self.catalog.deployment(name).is_none() {
                    return Err(Rejection::NoSuchDeployment(name.clone()));
                }
            }
            Precondition::Deadline(deadline) => {
                if self.time(now) > *deadline {
                    return Err(Rejection::Late);
                }
            }
            Precondition::Revision { key, revision } => {
                let actual = self.revisions.get(key).copied().unwrap_or_default();
                if actual != *revision {
                    return Err(Rejection::StaleRevision(key.clone()));
                }
            }
        }
        Ok(())
    }

    /// Returns the end offset of a partition, including the entries that are not durable yet. Fails
    /// if the partition does not exist.
    pub(super) fn end(&self, partition: PartitionId) -> Result<&Offset, Rejection> {
        self.ends.get(&partition).ok_or(Rejection::NoSuchPartition(partition))
    }

    /// Whether an append is left out of its entry, because its topic or its topic's queue was
    /// deleted since the proposer looked it up, or because the queue is full.
    pub(super) fn omits(&self, append: &Append) -> bool {
        let topic = append.partition.topic;
        let is_queue_deleted = append.ends_with_queue.is_some_and(|seen| {
            let record = self.catalog.topic_name(topic).and_then(|name| self.catalog.topic(name));
            record.and_then(|record| record.queue_deleted_ts).is_some_and(|last| last != seen)
        });
        let is_queue_full = matches!(append.on_full_queue, OnFullQueue::Omitted(_));
        let is_topic_deleted = append.ends_with_topic
            && !self.ends.contains_key(&append.partition)
            && self.deleted.contains(&topic);
        is_queue_deleted || is_queue_full || is_topic_deleted
    }

    /// Checks that each append that is not omitted goes to an existing partition, which proposers
    /// may write to and whose offsets would not overflow. A commit cannot write to a topic that it
    /// creates: the topic's partitions exist from the next commit on.
    fn check_appends(&self, commit: &Commit) -> Result<(), Rejection> {
        let stored = commit.appends.iter().filter(|append| !self.omits(append));
        let mut reserved = HashSet::new();
        for Append { partition, batch, copied_from, deferred, .. } in stored {
            let end = *self.end(*partition)?;
            // The copy of a table keeps the offsets of its original, and so may skip some.
            let base_offset = copied_from.unwrap_or(end);
            if base_offset < end {
                return Err(Rejection::EndMoved { partition: *partition, end });
            }

            let invalid =
                |what: &str| Rejection::Invalid { partition: *partition, what: what.to_owned() };
            if base_offset.checked_add(batch.span()).is_none() {
                return Err(invalid("its offsets are exhausted"));
            }
            if deferred.is_some() {
                reserved.insert(partition);
            } else if reserved.contains(partition) {
                return Err(invalid("it follows deferred copies"));
            }
            if [TopicId::PRODUCERS, TopicId::KEYS].contains(&partition.topic) {
                return Err(invalid("only the sequencer appends to it"));
            }
        }
        Ok(())
    }

    /// Checks that each partition whose start offset the commit moves exists, and that its new
    /// start is not after its end.
    fn check_starts(&self, internal: &[(usize, InternalRecords)]) -> Result<(), Rejection> {
        for (_, records) in internal {
            let InternalRecords::Segments(records) = records else { continue };
            for (_, record) in records {
                let SegmentsRecord::Start(partition, Some(start)) = record else { continue };
                let start = start.offset;
                let end = *self.end(*partition)?;
                if start > end {
                    let what = format!("{partition} ends at {end} and cannot start at {start}");
                    return Err(Rejection::Invalid { partition: PartitionId::SEGMENTS, what });
                }
            }
        }
        Ok(())
    }

    /// Applies a record of `_catalog`: updates the catalog, and creates or removes the partitions
    /// and dedupe windows that the record affects.
    pub(super) fn apply(&mut self, record: &CatalogRecord) {
        if let CatalogRecord::Topic(name, None) = record
            && let Some(topic) = self.catalog.topic(name)
        {
            if self.deleted.len() == DELETED_TOPICS_MAX {
                self.deleted.pop_front();
            }
            self.deleted.push_back(topic.id);
        }

        match self.catalog.apply(record) {
            Some(PartitionChange::Created(partitions)) => {
                for partition in partitions {
                    self.ends.entry(partition).or_default();
                }
            }
            Some(PartitionChange::Deleted(partitions)) => {
                for partition in &partitions {
                    self.ends.remove(partition);
                    self.keys.close(*partition);
                }
                // The partitions all belong to one topic, or to a deployment, where no producer
                // appends.
                if let Some(first) = partitions.first() {
                    self.producers.forget_topic(first.topic);
                }
            }
            _ => {}
        }

        self.keys.follow(&self.catalog, record.resource());
    }
}

/// The plans of deferred copies that are not finished, and the commits that wait for them.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// The offsets in `_copies` at which the unfinished plans begin.
    pub(super) plans: BTreeSet<Offset>,
    /// The reserved partitions: their end offsets already include copies that are not written yet.
    pub(super) partitions: HashSet<PartitionId>,
    /// The commits that wait for a reserved partition or for an earlier waiter, oldest first.
    pub(super) waiters: Vec<Weak<Waiter>>,
}

/// A commit that waits before it can be sequenced, because of deferred copies.
#[derive(Debug)]
pub(super) struct Waiter {
    /// The partitions of user topics that the commit appends to.
    pub(super) partitions: HashSet<PartitionId>,
    /// Never sends. It closes when the waiter is dropped, which wakes the commits with plans that
    /// wait behind this one.
    pub(super) gone: watch::Sender<()>,
}

#[cfg(test)]
mod tests;
