//! The view of the internal topic `_erasures`, which decides whether a record is erased.
//!
//! A record is *erased* if an erasure covers its partition and has its key, and the record was
//! committed before that erasure's *cutoff*. An erasure without a cutoff is *open*, and applies to
//! all commits. Every read of the log consults this view, so the common answer is cheap: a batch
//! that is newer than the last cutoff of its topic is not even decompressed.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use logmill_log::StoredBatch;
use logmill_model::{
    Csn, DeploymentId, Error, HttpOutput, Offset, PartitionId, Record, RecordRef,
    RequestCorrection, Timestamp, TopicId,
};
use logmill_wire::{ErasureId, ErasurePhase};
use serde::{Deserialize, Serialize};

use super::view::{AppendPoint, LogChange, View};
use crate::fingerprints::Fingerprint;
use crate::internal::{ErasedKeys, ErasureRecord, ErasuresRecord};
use crate::limits::EXPIRED_MAX;

/// A map with a faster hash function than the default, since a read looks up the key of each record.
type HashMap<K, V> = std::collections::HashMap<K, V, foldhash::fast::RandomState>;

/// Selects the erased records that a reader still gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ShowErased {
    /// No erased record is returned. This applies to all clients and lanes.
    None,
    /// A replay of this deployment gets the erased records that its history has, until their
    /// removal begins. The results for other keys may depend on them.
    ToReplayOf(DeploymentId),
    /// The records of the erasures that have no cutoff yet are returned, so that the broker can
    /// find what it must delete.
    OfOpen,
    /// All erased records are returned. Records are forwarded to other shards this way, so that
    /// replays there find them.
    All,
}

/// The commit before which an erasure applies.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Cutoff {
    pub csn: Csn,
    pub time: Timestamp,
}

/// One erasure, as this shard has it.
#[derive(Debug, PartialEq, Eq)]
pub struct Erasure {
    pub id: ErasureId,
    pub record: Arc<ErasureRecord>,
    /// The erasure's cutoff; `None` while it is open, and once its records are removed.
    pub cutoff: Option<Cutoff>,
}

/// The erasures of a shard, with the indexes by which readers find those that apply.
#[derive(Debug, Clone, Default)]
pub struct Erasures {
    by_id: BTreeMap<ErasureId, Arc<Erasure>>,
    /// The cutoff of each erasure. Compaction may leave it before the erasure's own record.
    cutoffs: BTreeMap<ErasureId, Cutoff>,
    /// The [end](Erasure::end_csn) of each pending erasure of a topic. All partitions of
    /// `_requests` share one entry.
    by_topic: HashMap<TopicId, BTreeSet<(Csn, ErasureId)>>,
    by_key: HashMap<Bytes, Vec<Arc<Erasure>>>,
    /// The erasures whose keys are hashed, by salt and hash. Those of one full pass share a salt.
    by_hash: BTreeMap<u64, HashMap<Fingerprint, Vec<Arc<Erasure>>>>,
    erased_until: BTreeMap<DeploymentId, Timestamp>,
    /// The IDs of the open erasures.
    open: BTreeSet<ErasureId>,
    pending: PendingErasures,
    /// The number of erasures that have stopped applying since the shard was opened.
    finished_count: u64,
    /// How often an erasure has begun, or has got a wider scope, since the shard was opened.
    hidings: u64,
}

/// Counts the erasures whose records are not removed yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PendingErasures {
    pub erasures: u64,
    /// The number of keys in all of them.
    pub keys: u64,
    /// The total size of the keys that are not hashed yet, in bytes.
    pub key_bytes: u64,
}

impl Erasure {
    /// Returns how far this shard has come with the erasure.
    pub fn phase(&self) -> ErasurePhase {
        match (&self.record.keys, self.cutoff) {
            (ErasedKeys::Plain(_), None) => ErasurePhase::Hiding,
            (ErasedKeys::Plain(_), Some(_)) => ErasurePhase::Hidden,
            (ErasedKeys::Hashed { .. }, _) => ErasurePhase::Removing,
            (ErasedKeys::Removed(_), _) => ErasurePhase::Removed,
        }
    }

    /// Whether the erasure has no cutoff yet.
    pub fn is_open(&self) -> bool {
        self.phase() == ErasurePhase::Hiding
    }

    /// Returns the first commit that the erasure does not affect; the highest possible one while it is
    /// open.
    pub fn end_csn(&self) -> Csn {
        self.cutoff.map_or(Csn(u64::MAX), |cutoff| cutoff.csn)
    }

    /// Whether the replays of a deployment still read this erasure's records, and must repeat it.
    pub fn is_in_history_of(&self, deployment: DeploymentId) -> bool {
        self.phase() <= ErasurePhase::Hidden && self.record.scope.affects(deployment)
    }

    /// Iterates over the topics in whose partitions the erasure may hide records.
    fn topics(&self) -> impl Iterator<Item = TopicId> {
        let scope = &self.record.scope;
        let requests = (!scope.readers.is_empty()).then_some(TopicId::REQUESTS);
        scope.topics.iter().copied().chain(requests)
    }
}

impl Erasures {
    /// Creates a view that has only this erasure, as an open one. It shows what the erasure would
    /// remove.
    pub fn preview(record: ErasureRecord) -> Self {
        let mut erasures = Self::default();
        erasures.replace(ErasureId(0), Some(Arc::new(record)));
        erasures
    }

    /// Creates a view that has only the erasures in one phase.
    pub(crate) fn only_in(&self, phase: ErasurePhase) -> Self {
        let mut only = Self { cutoffs: self.cutoffs.clone(), ..Self::default() };
        for erasure in self.in_phase(phase) {
            only.replace(erasure.id, Some(Arc::clone(&erasure.record)));
        }
        only
    }

    pub fn get(&self, id: ErasureId) -> Option<&Arc<Erasure>> {
        self.by_id.get(&id)
    }

    /// Iterates over all erasures that the shard remembers, oldest first.
    pub fn all(&self) -> impl DoubleEndedIterator<Item = &Arc<Erasure>> {
        self.by_id.values()
    }

    /// Iterates over the erasures in one phase, oldest first.
    pub fn in_phase(&self, phase: ErasurePhase) -> impl Iterator<Item = &Arc<Erasure>> {
        self.all().filter(move |erasure| erasure.phase() == phase)
    }

    /// Iterates over the erasures that have no cutoff yet, oldest first.
    pub fn open(&self) -> impl ExactSizeIterator<Item = &Arc<Erasure>> {
        self.open.iter().map(|id| &self.by_id[id])
    }

    pub fn pending(&self) -> PendingErasures {
        self.pending
    }

    /// Returns the highest ID of any erasure; 0 if there has been none. The newest erasure is never
    /// forgotten.
    pub fn last_id(&self) -> ErasureId {
        self.by_id.last_key_value().map_or(ErasureId(0), |(id, _)| *id)
    }

    /// Returns the erasures that have this key, unless they have only its hash.
    pub fn with_key(&self, key: &[u8]) -> &[Arc<Erasure>] {
        self.by_key.get(key).map_or(&[], Vec::as_slice)
    }

    /// Whether any erasure that has this key, in any form, matches `predicate`.
    pub fn any_with_key(&self, key: &[u8], predicate: impl Fn(&Erasure) -> bool) -> bool {
        let any_of = |erasures: &[Arc<Erasure>]| erasures.iter().any(|erasure| predicate(erasure));
        any_of(self.with_key(key))
            || self.by_hash.iter().any(|(salt, by_hash)| {
                by_hash.get(&ErasedKeys::hash(*salt, key)).is_some_and(|erasures| any_of(erasures))
            })
    }

    /// Returns the time up to which a deployment's history is incomplete, because erased records
    /// are removed from it. Returns `None` if none are.
    pub fn erased_until(&self, deployment: DeploymentId) -> Option<Timestamp> {
        self.erased_until.get(&deployment).copied()
    }

    /// Returns the number of erasures that have stopped applying. If it changes during a read, the
    /// batches may be from a file that has since been rewritten, with records that can no longer be
    /// recognized.
    pub(crate) fn finished_count(&self) -> u64 {
        self.finished_count
    }

    /// Whether a partition's batches from the commit `since` on may have erased records.
    pub fn may_be_in(&self, partition: PartitionId, since: Csn) -> bool {
        let last = self.by_topic.get(&partition.topic).and_then(BTreeSet::last);
        last.is_some_and(|(before, _)| since < *before)
    }

    /// Returns how often an erasure has begun, or has got a wider scope, since the shard was opened.
    /// A copy of any records is outdated once this changes.
    pub fn hidings(&self) -> u64 {
        self.hidings
    }

    /// Whether an erasure that `applies` has erased a record of a batch.
    pub fn has_erased(
        &self,
        stored: &StoredBatch,
        record: &RecordRef<'_>,
        applies: impl Fn(&Erasure) -> bool,
    ) -> bool {
        let is_covered = |erasure: &Erasure| {
            stored.envelope.csn < erasure.end_csn()
                && erasure.record.scope.covers(stored.partition)
                && applies(erasure)
        };
        let has_key =
            |key: Option<&[u8]>| key.is_some_and(|key| self.any_with_key(key, is_covered));
        has_key(record.key) || has_key(key_of_cause(stored.partition, record))
    }

    /// Returns a batch without the records that the erasures which `applies` selects have erased.
    /// Returns `None` if it has none.
    ///
    /// # Errors
    /// If the batch may have such records, but cannot be decompressed.
    pub fn remove_from(
        &self,
        stored: &StoredBatch,
        applies: impl Fn(&Erasure) -> bool + Copy,
    ) -> Result<Option<StoredBatch>, Error> {
        if stored.envelope.records == 0 || !self.may_be_in(stored.partition, stored.envelope.csn) {
            return Ok(None);
        }
        let records = stored.batch.decompressed()?;
        let is_erased = |record: &RecordRef<'_>| self.has_erased(stored, record, applies);
        if !records.iter().any(|record| is_erased(&record)) {
            return Ok(None);
        }
        Ok(Some(stored.with_records(records.retain(|record| !is_erased(record)))))
    }

    /// Replaces or deletes the record of an erasure, and indexes it with its current cutoff.
    fn replace(&mut self, id: ErasureId, record: Option<Arc<ErasureRecord>>) {
        if let Some(old) = self.by_id.remove(&id) {
            self.remove_from_indexes(&old);
        }
        let Some(record) = record else { return };
        let erasure = Arc::new(Erasure { id, record, cutoff: self.cutoffs.get(&id).copied() });
        self.by_id.insert(id, Arc::clone(&erasure));

        match &erasure.record.keys {
            ErasedKeys::Plain(keys) => {
                for key in keys {
                    self.by_key.entry(key.clone()).or_default().push(Arc::clone(&erasure));
                }
            }
            ErasedKeys::Hashed { salt, hashes } => {
                let by_hash = self.by_hash.entry(*salt).or_default();
                for hash in hashes {
                    by_hash.entry(*hash).or_default().push(Arc::clone(&erasure));
                }
            }
            ErasedKeys::Removed(_) => {
                self.finished_count += 1;
                return;
            }
        }
        if erasure.is_open() {
            self.open.insert(id);
            self.hidings += 1;
        }
        self.pending.erasures += 1;
        self.pending.keys += u64::from(erasure.record.key_count);
        self.pending.key_bytes += erasure.record.keys.plain_bytes();
        for topic in erasure.topics() {
            self.by_topic.entry(topic).or_default().insert((erasure.end_csn(), id));
        }
    }

    fn remove_from_indexes(&mut self, erasure: &Erasure) {
        if erasure.phase() == ErasurePhase::Removed {
            return;
        }
        self.open.remove(&erasure.id);
        self.pending.erasures -= 1;
        self.pending.keys -= u64::from(erasure.record.key_count);
        self.pending.key_bytes -= erasure.record.keys.plain_bytes();

        for topic in erasure.topics() {
            if let Some(erasures) = self.by_topic.get_mut(&topic) {
                erasures.remove(&(erasure.end_csn(), erasure.id));
                if erasures.is_empty() {
                    self.by_topic.remove(&topic);
                }
            }
        }
        for key in erasure.record.keys.plain() {
            remove_entry(&mut self.by_key, key, erasure.id);
        }
        if let ErasedKeys::Hashed { salt, hashes } = &erasure.record.keys
            && let Some(by_hash) = self.by_hash.get_mut(salt)
        {
            for hash in hashes {
                remove_entry(by_hash, hash, erasure.id);
            }
            if by_hash.is_empty() {
                self.by_hash.remove(salt);
            }
        }
    }
}

impl ShowErased {
    /// Whether a reader with this setting omits the records of an erasure.
    pub fn hides(self, erasure: &Erasure) -> bool {
        match self {
            Self::None => true,
            Self::ToReplayOf(deployment) => !erasure.is_in_history_of(deployment),
            Self::OfOpen => !erasure.is_open(),
            Self::All => false,
        }
    }
}

/// Removes an erasure from the list of one key, and the key once its list is empty.
fn remove_entry<K: std::hash::Hash + Eq>(
    index: &mut HashMap<K, Vec<Arc<Erasure>>>,
    key: &K,
    id: ErasureId,
) {
    if let Some(erasures) = index.get_mut(key) {
        erasures.retain(|erasure| erasure.id != id);
        if erasures.is_empty() {
            index.remove(key);
        }
    }
}

/// Returns the key of the record that has caused an HTTP request, if `record` is such a request,
/// its dead letter or its correction. Their own keys also have the request's host.
fn key_of_cause<'a>(partition: PartitionId, record: &RecordRef<'a>) -> Option<&'a [u8]> {
    let mut is_request = partition.topic == TopicId::REQUESTS;
    for (name, value) in record.headers() {
        if name == RequestCorrection::SOURCE_KEY_HEADER {
            return Some(value);
        }
        is_request |= name == HttpOutput::ORIGIN_HEADER;
    }
    if is_request { HttpOutput::source_key(record.key?) } else { None }
}

impl View for Erasures {
    type Record = ErasuresRecord;

    fn decode(record: RecordRef<'_>) -> Result<ErasuresRecord, Error> {
        ErasuresRecord::decode(record.key, record.value)
    }

    fn fold(&mut self, at: AppendPoint, record: ErasuresRecord) -> Option<LogChange> {
        match record {
            ErasuresRecord::Erasure(id, record) => self.replace(id, record.map(Arc::from)),
            ErasuresRecord::Cutoff { id, is_set } => {
                if is_set {
                    self.cutoffs.insert(id, Cutoff { csn: at.csn, time: at.time });
                } else {
                    self.cutoffs.remove(&id);
                }
                let record = self.by_id.get(&id).map(|erasure| Arc::clone(&erasure.record));
                self.replace(id, record);
            }
            ErasuresRecord::ErasedUntil(deployment, Some(time)) => {
                self.erased_until.insert(deployment, time);
            }
            ErasuresRecord::ErasedUntil(deployment, None) => {
                self.erased_until.remove(&deployment);
            }
        }
        None
    }

    /// Returns tombstones for the [`erased_until`](Self::erased_until) times of deleted deployments.
    fn expired(&self, start_of: &dyn Fn(PartitionId) -> Option<Offset>) -> Vec<Record> {
        // `start_of` knows a deployment's partition of `_requests` for as long as it exists.
        let is_deleted =
            |id: &&DeploymentId| PartitionId::requests_of(**id).and_then(start_of).is_none();
        let deleted = self.erased_until.keys().filter(is_deleted).take(EXPIRED_MAX);
        deleted.map(|id| ErasuresRecord::ErasedUntil(*id, None).encode()).collect()
    }
}

#[cfg(test)]
mod tests;
