//! Snapshots of the internal topics, so that a start does not have to read their whole history.
//!
//! The engine's state in memory results from applying the records of internal topics. Periodically,
//! and at shutdown, it is written to the file `views/state`. For each of those topics, the snapshot
//! has the newest record of each key, the offset up to which that is complete, and the ID of the
//! log *entry* (the commit) before that offset. A start loads the snapshot, and reads the topics
//! from there on.
//!
//! **A snapshot is never the source of truth.** It is used only if it is intact, belongs to this
//! cluster, and the log still has the entries that it names. Otherwise such an entry's file was
//! cleaned in the meantime, which may have removed records that the snapshot does not know, above
//! all tombstones. A snapshot that cannot be used, or cannot be written because the disk is full,
//! only slows down the next start.
//!
//! A snapshot has only durable entries. So a log that ends before them has lost acknowledged
//! records, and startup fails ([`ExpectedEntry`]).

mod layout;

use logmill_log::{EntryId, ExpectedEntry, Log, Objects};
use logmill_model::{ClusterId, Offset, PartitionId, RecordBatch};

use crate::Error;
use crate::internal::CatalogRecord;
use crate::views::Views;

pub use layout::{PartitionSnapshot, Snapshot};

/// The directory of the snapshot, within the shard's data.
pub const DIRECTORY: &str = "views";
/// The file name of the snapshot.
pub const NAME: &str = "state";
pub(crate) const PATH: &str = "views/state";

/// Loads the stored snapshot. Returns `None` if there is none, or if it cannot be read or decoded.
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
    /// Whether this snapshot can be used with a log that was just opened: it is from the same
    /// cluster, and the log still has the entries that it names.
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

    /// Returns the definitions of the topics and deployments in this snapshot. Skips any that
    /// cannot be decoded.
    pub fn catalog(&self) -> Vec<CatalogRecord> {
        let mut definitions = Vec::new();
        for snapshot in &self.partitions {
            if snapshot.partition != PartitionId::CATALOG {
                continue;
            }
            for records in snapshot.batches.iter().filter_map(RecordBatch::plain) {
                for record in records.iter() {
                    definitions.extend(CatalogRecord::decode(record.key, record.value).ok());
                }
            }
        }
        definitions
    }

    /// Returns the newest log entry that this snapshot names, which the log must reach unless it
    /// has lost data. Returns `None` if all its topics are empty.
    pub(crate) fn expected_entry(&self) -> Option<ExpectedEntry> {
        let entries = self.partitions.iter().filter_map(|snapshot| snapshot.newest);
        let csn = entries.map(|entry| entry.csn).max()?;
        let evidence = format!(
            "{PATH} was written after entry {csn} (remove it if the journal is intentionally older)"
        );
        Some(ExpectedEntry { cluster: self.cluster, csn, evidence })
    }
}

/// Whether the log has the same entry, at the last offset that one partition's snapshot covers, as
/// the snapshot names.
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

/// Takes a snapshot of the views. Returns `None` if the log cannot identify their newest entries,
/// because those were just cleaned; a later attempt will succeed.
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

/// Builds the snapshot of one partition, by looking up the log entry before the offset `next`.
/// Returns `None` if the log cannot identify that entry.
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

/// Stores a snapshot in place of the previous one, and returns its size in bytes.
pub async fn write(objects: &dyn Objects, snapshot: &Snapshot) -> Result<u64, Error> {
    let encoded = snapshot.encode();
    let bytes = encoded.len() as u64;
    objects.put(PATH, encoded.into()).await?;
    Ok(bytes)
}
