//! Reads a checkpoint of a shard's log from the store, without fencing its owner.

use std::time::Duration;

use logmill_log::backup::Checkpoint;
use logmill_log::{Error, StoredBatch, TimeCorrections};
use logmill_model::{Csn, Offset, PartitionId};
use slatedb::config::{CheckpointOptions, CheckpointScope, ScanOptions};
use slatedb::{DbReader, KeyValue};

use super::caches::PART_BYTES;
use super::partitions::Partitions;
use super::{Shared, failed, io_error, rows};

/// How long a checkpoint is kept if its backup never deletes it. The copy must end before.
const LIFETIME: Duration = Duration::from_secs(24 * 3600);

/// Creates a checkpoint with all entries that are written.
pub(super) async fn create(log: &Shared) -> Result<Checkpoint, Error> {
    let options = CheckpointOptions { lifetime: Some(LIFETIME), ..CheckpointOptions::default() };
    let created = log.db.create_checkpoint(CheckpointScope::All, &options).await;
    let created = created.map_err(|error| failed("write to", &log.place, &error))?;
    Ok(Checkpoint { id: created.id.to_string(), corrections: log.times.to_vec() })
}

/// A log as of a checkpoint.
pub(super) struct FixedLog<'a> {
    db: &'a DbReader,
    place: &'a str,
    times: TimeCorrections,
    pub(super) partitions: Partitions,
    pub(super) newest: Csn,
}

impl<'a> FixedLog<'a> {
    /// Loads the chunk index.
    pub(super) async fn load(
        db: &'a DbReader,
        place: &'a str,
        checkpoint: &Checkpoint,
    ) -> Result<Self, Error> {
        let unread = |error: slatedb::Error| failed("read", place, &error);
        let bad = |error: logmill_model::Error| io_error("read", place, &error);
        let newest = db.get(rows::NEWEST).await.map_err(unread)?;
        let newest = newest.map(|value| rows::decode_newest(&value)).transpose().map_err(bad)?;
        let found = scan(db, rows::CHUNKS, rows::CHUNKS_END, usize::MAX).await.map_err(unread)?;
        let chunks = found.iter().map(|row| rows::decode_chunk(&row.key, &row.value));
        let partitions = Partitions::new(chunks.collect::<Result<Vec<_>, _>>().map_err(bad)?);
        let times = TimeCorrections::default();
        for (csn, time) in &checkpoint.corrections {
            times.add(*csn, *time);
        }
        Ok(Self { db, place, times, partitions, newest: newest.unwrap_or_default().0 })
    }

    /// Reads about `bytes_max` from an offset on. Returns at least one batch if any exists.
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

/// Scans rows until their values exceed `bytes_max`.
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
