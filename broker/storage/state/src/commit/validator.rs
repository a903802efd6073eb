//! Validates and sequences commits: a function of what was sequenced before, the commit, and the
//! time.
//!
//! It gives a commit its CSN, time and offsets, or returns why it is rejected. **It does no I/O**,
//! so the order of commits can be tested without a disk.

use std::collections::{BTreeSet, HashMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};

use logmill_catalog::{Catalog, PartitionChange};
use logmill_log::NewEntry;
use logmill_model::{
    Csn, DuplicateRecord, Offset, PartitionId, ShardId, Timestamp, TopicId, limits,
};
use tokio::sync::watch;

use super::proposal::Proposal;
use crate::internal::{CatalogRecord, CopyRun, SegmentsRecord};
use crate::keys::Keys;
use crate::limits::DELETED_TOPICS_MAX;
use crate::views::producers::{Producers, SequenceCheck};
use crate::views::table::{InternalAppend, InternalRecords};
use crate::views::transactions::Participants;
use crate::{
    Append, Commit, OnFullQueue, Overflowed, Precondition, Rejection, Revision, RevisionKey,
};

/// The ends of all partitions, the revisions of all cursors, and the catalog, as sequenced.
#[derive(Debug)]
pub struct CommitValidator {
    ends: HashMap<PartitionId, Offset>,
    revisions: HashMap<RevisionKey, Revision>,
    pub(super) producers: Producers,
    pub(crate) keys: Arc<Keys>,
    pub(super) participants: Participants,
    pub(super) reserved: Reservations,
    catalog: Catalog,
    /// The newest topics that were deleted with their records. No proposal outlives a restart, so none is stored.
    deleted: VecDeque<TopicId>,
    last_csn: Csn,
    last_time: Timestamp,
    /// The shard that this validator belongs to.
    pub(super) shard: ShardId,
}

/// A sequenced commit.
#[derive(Debug)]
pub struct Sequenced {
    pub entry: NewEntry,
    pub internal: Vec<InternalAppend>,
    /// The base offset of each append, including appends without any records left.
    pub(crate) bases: Vec<Offset>,
    /// The records left out because their idempotency keys exist, each with the index of its
    /// append.
    pub duplicates: Vec<(usize, DuplicateRecord)>,
    /// The ascending indices of the appends that are [left out](CommitValidator::omits).
    pub(crate) omitted: Vec<usize>,
    pub(crate) overflowed: Vec<Overflowed>,
}

/// The state before the first commit.
#[cfg(test)]
impl Default for CommitValidator {
    fn default() -> Self {
        let ends =
            PartitionId::INTERNAL.iter().map(|partition| (*partition, Offset::ZERO)).collect();
        let (catalog, revisions, producers) = Default::default();
        Self::recovered(catalog, ends, revisions, producers, Csn::default(), Timestamp::default())
    }
}

impl CommitValidator {
    /// The state after recovery: the ends of all partitions that exist, and the newest commit.
    pub fn recovered(
        catalog: Catalog,
        ends: HashMap<PartitionId, Offset>,
        revisions: HashMap<RevisionKey, Revision>,
        producers: Producers,
        last_csn: Csn,
        last_time: Timestamp,
    ) -> Self {
        let keys = Arc::default();
        let shard = ShardId::default();
        Self {
            ends,
            revisions,
            producers,
            keys,
            participants: Participants::default(),
            reserved: Reservations::default(),
            catalog,
            deleted: VecDeque::new(),
            last_csn,
            last_time,
            shard,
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

    /// Moves an end up. Deferred copies are written before the end.
    pub(super) fn set_end(&mut self, partition: PartitionId, end: Offset) {
        let known = self.ends.entry(partition).or_default();
        *known = end.max(*known);
    }

    pub(super) fn resume_after(&mut self, csn: Csn, time: Timestamp) {
        (self.last_csn, self.last_time) = (csn, time);
    }

    pub(crate) fn last_csn(&self) -> Csn {
        self.last_csn
    }

    /// The end of `_producers`.
    pub(super) fn producers_end(&self) -> Offset {
        self.ends.get(&PartitionId::PRODUCERS).copied().unwrap_or_default()
    }

    /// Whether no producer has ever registered.
    pub(super) fn has_no_producers(&self) -> bool {
        self.producers_end() == Offset::ZERO
    }

    /// The registered producers.
    pub fn producers(&mut self) -> &mut Producers {
        &mut self.producers
    }

    /// The catalog, including changes that are not durable yet.
    pub fn catalog(&self) -> &Catalog {
        &self.catalog
    }

    /// Sequences the commit, or returns why it is rejected. A rejected commit changes nothing.
    pub(crate) fn validate(
        &mut self,
        proposal: Proposal,
        now: Timestamp,
    ) -> Result<Sequenced, Rejection> {
        let Proposal { mut commit, mut internal, revisions, claims } = proposal;
        self.check_size(&commit)?;
        // First, because a duplicate remains one, whatever has changed since.
        self.check_producers(&commit, now)?;
        commit.preconditions.iter().try_for_each(|precondition| self.check(precondition, now))?;
        self.check_appends(&commit)?;
        self.check_starts(&internal)?;
        let proposed = commit.appends.len();
        self.add_transactions(&mut commit, &mut internal)?;
        if commit.appends.len() > proposed {
            self.check_size(&commit)?;
        }
        self.check_keys(&commit, now)?;
        let time = self.time_queue_deletions(&mut commit.appends, &mut internal, now);
        let sequenced = self.sequence(commit.appends, internal, time);
        self.add_claims(claims, sequenced.entry.time);
        for (key, revision) in revisions {
            match revision {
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

    /// The time of the next entry.
    pub(super) fn time(&self, now: Timestamp) -> Timestamp {
        now.max(self.last_time)
    }

    /// Checks that each batch is the next one of its producer.
    pub(crate) fn check_producers(&self, commit: &Commit, now: Timestamp) -> Result<(), Rejection> {
        let time = self.time(now);
        let mut known = Vec::new();
        let mut ends = HashMap::new();
        let stamped = commit.appends.iter().filter_map(|append| Some((append, append.producer?)));
        for (append @ Append { partition, batch, .. }, stamp) in stamped.clone() {
            self.end(*partition)?;
            let count = batch.last_delta().saturating_add(1);
            let end = stamp.first_sequence + u64::from(count);
            // A batch may be sent in several parts, which follow each other.
            if ends.insert((stamp.id, *partition), end) == Some(stamp.first_sequence)
                && known.is_empty()
            {
                continue;
            }
            match self.producers.check_sequence(stamp, count, *partition, time)? {
                SequenceCheck::Next => {}
                SequenceCheck::Known(batch) => {
                    let (producer, partition, sequence) =
                        (stamp.id, *partition, stamp.first_sequence);
                    let expired = Rejection::ExpiredDuplicate { producer, partition, sequence };
                    known.push((partition, self.recall(append, batch, time).ok_or(expired)?));
                }
            }
        }
        match known.first() {
            None => Ok(()),
            Some((partition, _)) if known.len() < stamped.count() => {
                let what = "only part of its commit was already appended";
                Err(Rejection::Invalid { partition: *partition, what: what.to_owned() })
            }
            Some(_) => {
                Err(Rejection::Duplicate(known.into_iter().map(|(_, batch)| batch).collect()))
            }
        }
    }

    fn check_size(&self, commit: &Commit) -> Result<(), Rejection> {
        let deferred = commit.appends.iter().filter_map(|append| {
            // Each dropped copy may split a run.
            let keys = append.keys.as_ref().map_or(0, |keys| keys.keys.len());
            let conditions = append.sources.as_ref().map_or(0, |sources| sources.sources.len());
            let runs = (append.deferred.as_ref()?.len() + keys + conditions)
                .min(append.batch.span() as usize);
            Some(runs * CopyRun::BYTES_MAX.0 + CopyRun::BYTES_MAX.1)
        });
        let (count, plan_bytes) =
            deferred.fold((0, 0), |(count, sum), bytes| (count + 1, sum + bytes));
        // The batches of the plan are at least a quarter full.
        let appends =
            commit.appends.len() - count + plan_bytes.div_ceil(limits::SHARED_BATCH_BYTES_MAX / 4);
        if appends > limits::APPENDS_MAX {
            return Err(Rejection::TooManyAppends { appends, max: limits::APPENDS_MAX });
        }
        let bytes = logmill_log::entry_bytes_max(appends, commit.batch_bytes() + plan_bytes);
        if bytes > limits::COMMIT_BYTES_MAX {
            return Err(Rejection::TooLarge { bytes, max: limits::COMMIT_BYTES_MAX });
        }
        Ok(())
    }

    fn check(&self, precondition: &Precondition, now: Timestamp) -> Result<(), Rejection> {
        match precondition {
            Precondition::EndOffset { partition, end } => {
                let actual = *self.end(*partition)?;
                if actual == *end {
                    Ok(())
                } else {
                    Err(Rejection::EndMoved { partition: *partition, end: actual })
                }
            }
            Precondition::Deployment(name) => match self.catalog.deployment(name) {
                Some(_) => Ok(()),
                None => Err(Rejection::NoSuchDeployment(name.clone())),
            },
            Precondition::Deadline(deadline) => {
                if self.time(now) <= *deadline {
                    Ok(())
                } else {
                    Err(Rejection::Late)
                }
            }
            Precondition::Revision { key, revision } => {
                let actual = self.revisions.get(key).copied().unwrap_or_default();
                if actual == *revision {
                    Ok(())
                } else {
                    Err(Rejection::StaleRevision(key.clone()))
                }
            }
        }
    }

    pub(super) fn end(&self, partition: PartitionId) -> Result<&Offset, Rejection> {
        self.ends.get(&partition).ok_or(Rejection::NoSuchPartition(partition))
    }

    /// Whether an append is left out of its entry, because its topic or queue was deleted, or its queue is full.
    pub(super) fn omits(&self, append: &Append) -> bool {
        let topic = append.partition.topic;
        let has_lost_queue = append.ends_with_queue.is_some_and(|seen| {
            let record = self.catalog.topic_name(topic).and_then(|name| self.catalog.topic(name));
            record.and_then(|record| record.queue_deleted_ts).is_some_and(|last| last != seen)
        });
        has_lost_queue
            || matches!(append.on_full_queue, OnFullQueue::Omitted(_))
            || (append.ends_with_topic
                && !self.ends.contains_key(&append.partition)
                && self.deleted.contains(&topic))
    }

    /// Checks that each append is possible. A commit cannot write to a topic that it creates: the
    /// topic's partitions exist from the next commit on.
    fn check_appends(&self, commit: &Commit) -> Result<(), Rejection> {
        let stored = commit.appends.iter().filter(|append| !self.omits(append));
        let mut reserved = HashSet::new();
        for Append { partition, batch, copied_from, deferred, .. } in stored {
            let end = self.end(*partition)?;
            let end = match copied_from {
                Some(offset) if offset < end => {
                    return Err(Rejection::EndMoved { partition: *partition, end: *end });
                }
                copied_from => copied_from.as_ref().unwrap_or(end),
            };
            let invalid =
                |what: &str| Rejection::Invalid { partition: *partition, what: what.to_owned() };
            if end.checked_add(batch.span()).is_none() {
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

    /// Checks that partitions whose start moves exist, and that no start is after the end.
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

    /// Applies a change of the catalog.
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
                // All of them belong to one topic, or to a deployment, where no producer appends.
                if let Some(first) = partitions.first() {
                    self.producers.forget_topic(first.topic);
                }
            }
            _ => {}
        }
        self.keys.follow(&self.catalog, record.resource());
    }
}

/// The plans that are not finished.
#[derive(Debug, Default)]
pub(super) struct Reservations {
    /// Their offsets in `_copies`.
    pub(super) plans: BTreeSet<Offset>,
    /// The partitions whose end is after copies that are not written yet.
    pub(super) partitions: HashSet<PartitionId>,
    /// The commits that wait, oldest first.
    pub(super) waiters: Vec<Weak<Waiter>>,
}

/// A commit that waits. Dropping it closes its channel, which wakes the plans behind it.
#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) partitions: HashSet<PartitionId>,
    pub(super) gone: watch::Sender<()>,
}

#[cfg(test)]
mod tests;
