//! Creates and reads *checkpoints* of a shard's log: read-only snapshots of its database, from
//! which a cluster's backup is copied.
//!
//! Any broker can read a checkpoint from the store without fencing the shard's owner.

use std::time::Duration;

use logmill_log::backup::Checkpoint;
use logmill_log::{Error, StoredBatch, TimeCorrections};
use logmill_model::{Csn, Offset, PartitionId};
use slatedb::config::{CheckpointOptions, CheckpointScope, ScanOptions};
use slatedb::{DbReader, KeyValue};

use super::caches::PART_BYTES;
use super::partitions::Partitions;
use super::{Shared, failed, io_error, rows};

/// How long a checkpoint is kept if its backup never deletes it. The backup must finish within this
/// time.
const LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// Creates a checkpoint with all commits that have been written to the log.
pub(super) async fn create(log: &Shared) -> Result<Checkpoint, Error> {
    let options = CheckpointOptions { lifetime: Some(LIFETIME), ..CheckpointOptions::default() };
    let created = log.db.create_checkpoint(CheckpointScope::All, &options).await;
    let created = created.map_err(|error| failed("write to", &log.place, &error))?;
    Ok(Checkpoint { id: created.id.to_string(), corrections: log.times.to_vec() })
}

/// A read-only view of a shard's log as of a checkpoint.
pub(super) struct CheckpointLog<'a> {
    db: &'a DbReader,
    /// A description of the shard's location, for error messages.
    place: &'a str,
    times: TimeCorrections,
    pub(super) partitions: Partitions,
    /// The sequence number of the newest commit in the checkpoint.
    pub(super) newest: Csn,
}

impl<'a> CheckpointLog<'a> {
    /// Loads the newest commit and the index of partitions from `db`, a reader of the `checkpoint`.
    pub(super) async fn load(
        db: &'a DbReader,
        place: &'a str,
        checkpoint: &Checkpoint,
    ) -> Result<Self, Error> {
        let read_failed = |error: slatedb::Error| failed("read", place, &error);
        let invalid = |error: logmill_model::Error| io_error("read", place, &error);
        let newest = match db.get(rows::NEWEST).await.map_err(read_failed)? {
            Some(value) => rows::decode_newest(&value).map_err(invalid)?.0,
            None => Csn::ZERO,
        };

        let found =
            scan(db, rows::CHUNKS, rows::CHUNKS_END, usize::MAX).await.map_err(read_failed)?;
        let chunks = found.iter().map(|row| rows::decode_chunk(&row.key, &row.value));
        let partitions = Partitions::new(chunks.collect::<Result<Vec<_>, _>>().map_err(invalid)?);

        let times = TimeCorrections::default();
        for (csn, time) in &checkpoint.corrections {
            times.add(*csn, *time);
        }
        Ok(Self { db, place, times, partitions, newest })
    }

    /// Reads about `bytes_max` of a partition's batches, from the offset `from` on. Returns at
    /// least one batch if any exists.
    pub(super) async fn read(
        &self,
        id: PartitionId,
        mut from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        while let Some((slice, run)) = self.partitions.run_from(id, from, bytes_max as u64) {
            let start = rows::batch_key(slice, id, run.start);
            let end = rows::batch_key(slice, id, run.end);
            let found = scan(self.db, &start, &end, bytes_max).await;
            let found = found.map_err(|error| failed("read", self.place, &error))?;
            if !found.is_empty() {
                let batches: Result<Vec<_>, _> =
                    found.iter().map(|row| rows::decode_batch(id, &row.value)).collect();
                let batches = batches.map_err(|error| io_error("read", self.place, &error))?;
                return Ok(self.times.correct_all(batches));
            }
            from = run.end;
        }
        Ok(Vec::new())
    }
}

/// Reads the rows with keys in `start..end`, until their values exceed `bytes_max` in total.
async fn scan(
    db: &DbReader,
    start: &[u8],
    end: &[u8],
    bytes_max: usize,
) -> Result<Vec<KeyValue>, slatedb::Error> {
    let options = ScanOptions { read_ahead_bytes: PART_BYTES, ..ScanOptions::default() };
    let mut scan = Box::pin(db.scan_with_options(start.to_vec()..end.to_vec(), &options)).await?;
    let mut found = Vec::new();
    let mut bytes = 0;
    while bytes <= bytes_max {
        let Some(row) = scan.next().await? else { break };
        bytes += row.value.len();
        found.push(row);
    }
    Ok(found)
}
