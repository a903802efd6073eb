//! Snapshots of the internal topics, so that a start does not have to read their whole history.
//!
//! The engine's state in memory is a fold over internal topics. Periodically, and at shutdown, it
//! is written to `views/state`: for each of these topics the newest record of each key, the offset
//! up to which that is complete, and the ID of the entry before that offset. A start loads the
//! snapshot and reads the topics from there on.
//!
//! **A snapshot is never the source of truth.** It is used only if it is intact, belongs to this
//! cluster, and the log still has the entry that it names. Otherwise that entry's file was cleaned
//! in the meantime, and records that the snapshot does not know may have been removed, above all
//! tombstones. A log that ends before that entry has lost acknowledged records, because a snapshot
//! has only durable entries: startup fails ([`ExpectedEntry`]). A snapshot that cannot be
//! used, or cannot be written because the disk is full, only slows down the next start.

mod layout;

use logmill_log::{EntryId, ExpectedEntry, Log, Objects};
use logmill_model::{ClusterId, Offset, PartitionId, RecordBatch, RecordRef};

use crate::Error;
use crate::internal::CatalogRecord;
use crate::views::Views;

pub use layout::{PartitionSnapshot, Snapshot};

pub const DIRECTORY: &str = "views";
pub const NAME: &str = "state";
const PATH: &str = "views/state";

/// The snapshot to start from; `None` if there is none, or it cannot be used.
pub async fn load(objects: &dyn Objects) -> Option<Snapshot> {
    match objects.get(PATH).await {
        Ok(bytes) => Snapshot::decode(bytes?),
        Err(error) => {
            tracing::warn!(%error, path = PATH, "failed to read the snapshot; it will be rebuilt");
            None
        }
    }
}

impl Snapshot {
    /// Whether the snapshot matches a log that was just opened.
    pub(crate) async fn matches_log(&self, log: &dyn Log, cluster: ClusterId) -> bool {
        let mut is_match = self.cluster == cluster;
        for partition in &self.partitions {
            is_match = is_match && has_newest_entry(log, partition).await;
        }
        if !is_match {
            tracing::info!(path = PATH, "the snapshot does not match the log; it will be rebuilt");
        }
        is_match
    }

    /// The topics and deployments in the snapshot.
    pub fn catalog(&self) -> Vec<CatalogRecord> {
        let catalog =
            self.partitions.iter().filter(|snapshot| snapshot.partition == PartitionId::CATALOG);
        let plain = catalog.flat_map(|snapshot| &snapshot.batches).filter_map(RecordBatch::plain);
        let decoded = |record: RecordRef<'_>| CatalogRecord::decode(record.key, record.value).ok();
        plain.flat_map(|records| records.iter().filter_map(decoded).collect::<Vec<_>>()).collect()
    }

    /// The newest entry in the snapshot.
    pub(crate) fn expected_entry(&self) -> Option<ExpectedEntry> {
        let entries = self.partitions.iter().filter_map(|snapshot| snapshot.newest);
        let csn = entries.map(|entry| entry.csn).max()?;
        let evidence = format!(
            "{PATH} was written after entry {csn} (remove it if the journal is intentionally older)"
        );
        Some(ExpectedEntry { cluster: self.cluster, csn, evidence })
    }
}

/// Whether the log has the newest entry of this part of a snapshot.
async fn has_newest_entry(log: &dyn Log, partition: &PartitionSnapshot) -> bool {
    match (partition.newest, before(partition.next)) {
        (None, None) => partition.batches.is_empty(),
        (Some(entry), Some(last)) => {
            let found = log.entry_of(partition.partition, last).await;
            matches!(found, Ok(Some(found)) if found.agrees_with(entry))
        }
        _ => false,
    }
}

fn before(offset: Offset) -> Option<Offset> {
    offset.0.checked_sub(1).map(Offset)
}

/// Takes a snapshot of the durable state. `None` if the log cannot identify its newest entries,
/// because they were just cleaned; a later snapshot will succeed.
pub(crate) async fn capture(
    views: &Views,
    log: &dyn Log,
    cluster: ClusterId,
) -> Result<Option<Snapshot>, Error> {
    let mut partitions = Vec::new();
    for (partition, next, batches) in views.newest()? {
        match capture_partition(log, partition, next, batches).await? {
            Some(part) => partitions.push(part),
            None => return Ok(None),
        }
    }
    Ok(Some(Snapshot { cluster, partitions }))
}

async fn capture_partition(
    log: &dyn Log,
    partition: PartitionId,
    next: Offset,
    batches: Vec<RecordBatch>,
) -> Result<Option<PartitionSnapshot>, Error> {
    let newest: Option<EntryId> = match before(next) {
        Some(last) => match log.entry_of(partition, last).await? {
            None => return Ok(None),
            found => found,
        },
        None => None,
    };
    Ok(Some(PartitionSnapshot { partition, newest, next, batches }))
}

/// Replaces the previous snapshot, and returns the size of this one in bytes.
pub async fn write(objects: &dyn Objects, snapshot: &Snapshot) -> Result<u64, Error> {
    let encoded = snapshot.encode();
    let bytes = encoded.len() as u64;
    objects.put(PATH, encoded.into()).await?;
    Ok(bytes)
}
