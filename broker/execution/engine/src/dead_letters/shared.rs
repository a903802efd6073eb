//! Counts the open dead letters of each deployment in a *shared* topic: one that is the dead-letter
//! topic of several deployments.
//!
//! Only a dead letter's headers name its deployment, so an in-memory index keeps the offset ranges
//! of each deployment. The index is extended on demand, and reads each record once. Offsets that it
//! does not cover count for every deployment of the topic, so that no dead letter is hidden.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use logmill_catalog::Catalog;
use logmill_log::StoredBatch;
use logmill_model::{DeadLetter, DeploymentName, Offset, PartitionId, RecordBatch, TopicName};
use logmill_runtime::limits::READ_BYTES_MAX;

use crate::StateError;
use crate::dead_letters::DeadLetters;
use crate::limits::{SCAN_BYTES_MAX, SHARED_DLQ_RANGES_MAX};

/// An index of which deployment each dead letter belongs to, for all partitions of shared
/// dead-letter topics.
#[derive(Debug, Default)]
pub(crate) struct SharedIndex {
    partitions: BTreeMap<PartitionId, PartitionIndex>,
}

/// The index of one partition of a shared dead-letter topic.
#[derive(Debug, Default)]
struct PartitionIndex {
    /// The first offset that is not indexed.
    next: Offset,
    /// The offset ranges of each deployment's dead letters, in ascending order, by deployment name.
    ranges: BTreeMap<String, Vec<Range<Offset>>>,
}

impl PartitionIndex {
    /// Indexes `dead_letters`, which are offsets with deployment names, in ascending order, from a
    /// read that ended at `end`. Ignores those that a concurrent request has already added.
    fn add(&mut self, dead_letters: Vec<(Offset, String)>, end: Offset) {
        for (offset, deployment) in dead_letters {
            if offset < self.next {
                continue;
            }
            let ranges = self.ranges.entry(deployment).or_default();
            match ranges.last_mut() {
                Some(last) if last.end == offset => last.end = offset.next(),
                _ => ranges.push(offset..offset.next()),
            }
        }
        self.next = self.next.max(end);
    }

    /// Forgets the ranges that end before the partition's `start`, which retention has removed.
    fn trim(&mut self, start: Offset) {
        self.next = self.next.max(start);
        self.ranges.retain(|_, ranges| {
            ranges.retain(|range| range.end > start);
            !ranges.is_empty()
        });
    }
}

impl SharedIndex {
    /// Returns whether the index has reached [`SHARED_DLQ_RANGES_MAX`], and so takes no more
    /// records.
    fn is_full(&self) -> bool {
        let lists = self.partitions.values().flat_map(|index| index.ranges.values());
        lists.map(Vec::len).sum::<usize>() >= SHARED_DLQ_RANGES_MAX
    }
}

impl DeadLetters {
    /// Indexes the new dead letters of shared topics, so that descriptions of deployments count only
    /// their own. Reads about 4 MiB at most; later calls continue.
    pub(crate) async fn index_shared(&self) {
        let mut bytes = 0;
        for id in self.track_shared() {
            while bytes < SCAN_BYTES_MAX {
                let Some(from) = self.next_to_index(id) else { break };
                let read = self.db.reader.read(id, from, READ_BYTES_MAX).await;
                let (dead_letters, end) = match read {
                    Ok(batches) => {
                        let Some(last) = batches.last() else { break };
                        bytes += batches.iter().map(StoredBatch::bytes).sum::<usize>();
                        (batches.iter().flat_map(deployments).collect(), last.envelope.end_offset())
                    }
                    Err(StateError::CorruptRange(range)) if range.to > from => {
                        (Vec::new(), range.to)
                    }
                    Err(error) => {
                        // The counts remain upper bounds, and the next call retries.
                        tracing::debug!(%error, "failed to index a shared dead-letter topic");
                        break;
                    }
                };
                if let Some(index) = self.shared.lock().partitions.get_mut(&id) {
                    index.add(dead_letters, end);
                }
            }
        }
    }

    /// Makes the index cover exactly this shard's partitions of shared dead-letter topics, drops
    /// what retention has removed from them, and returns them.
    fn track_shared(&self) -> BTreeSet<PartitionId> {
        let catalog = self.db.views.catalog();
        let mut seen = BTreeSet::new();
        let mut shared_topics = BTreeSet::new();
        for (name, _) in catalog.deployments() {
            if let Some(dlq) = catalog.settings(name).and_then(|settings| settings.dlq())
                && !seen.insert(dlq)
            {
                shared_topics.insert(dlq);
            }
        }
        let topics = shared_topics.into_iter().filter_map(|topic| catalog.topic(topic));
        let ids: BTreeSet<PartitionId> =
            topics.flat_map(|topic| topic.local_partitions()).collect();

        let mut shared = self.shared.lock();
        shared.partitions.retain(|id, _| ids.contains(id));
        for id in &ids {
            shared.partitions.entry(*id).or_default().trim(self.db.log.start_offset(*id));
        }
        ids
    }

    /// Returns the first offset of a partition that is not indexed yet, or `None` if all are or the
    /// index is full.
    fn next_to_index(&self, id: PartitionId) -> Option<Offset> {
        let shared = self.shared.lock();
        let next = shared.partitions.get(&id)?.next;
        (next < self.db.log.end_offset(id) && !shared.is_full()).then_some(next)
    }

    /// Returns the number of a deployment's open dead letters in this shard's partitions of its
    /// dead-letter `topic`. In a shared topic, it includes all records that are not indexed yet.
    pub(crate) fn count_open_of(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        topic: &TopicName,
    ) -> u64 {
        let shared = self.shared.lock();
        let mut open = 0;
        for id in catalog.topic(topic).into_iter().flat_map(|topic| topic.local_partitions()) {
            let start = self.db.log.start_offset(id);
            let index = shared.partitions.get(&id);
            let own = index.and_then(|index| index.ranges.get(name.as_str()));
            let unindexed = index.map_or(start, |index| index.next)..self.db.log.end_offset(id);
            for range in own.into_iter().flatten().chain([&unindexed]) {
                let from = range.start.max(start);
                if from < range.end {
                    open += self.count_open_range(id, from..range.end);
                }
            }
        }
        open
    }
}

/// Returns the offset and the deployment name of each dead letter in a batch. An unreadable batch
/// has none, as in [`DeadLetters::list`].
fn deployments(stored: &StoredBatch) -> Vec<(Offset, String)> {
    let Ok(records) = stored.batch.decompressed() else { return Vec::new() };
    let mut found = Vec::new();
    for (delta, record) in records.to_records() {
        // Any producer may write the headers, so the name's size must be checked.
        if let Some(provenance) = DeadLetter::from_record(&record)
            && provenance.deployment.parse::<DeploymentName>().is_ok()
        {
            let offset = RecordBatch::offset_at(stored.envelope.base_offset, delta);
            found.push((offset, provenance.deployment));
        }
    }
    found
}
