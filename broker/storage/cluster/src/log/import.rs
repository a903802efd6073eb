//! Copies a log from a backup's directory into the empty database of a shard, during a restore.
//!
//! Partitions are copied one after another, and keep their offsets, timestamps and commit sequence
//! numbers (CSNs). An interrupted copy is resumed. With a *split*, the backup is divided among more
//! shards than it had.

use std::sync::Arc;

use logmill_log::{Error, Log, LogFuture, StoredBatch};
use logmill_model::{Csn, Offset, PartitionId, ShardId};
use logmill_state::split::{self, Sink, Source, Split};
use slatedb::WriteBatch;

use super::rows;
use super::writer::{Chunks, CurrentSlice};
use super::{Shared, failed};

/// The number of newest commits for which the envelopes of producers' batches are copied, so that
/// retried batches are recognized. A producer that has been idle for longer must register again,
/// unless the log has saved its state in a producer checkpoint.
const PRODUCERS_ENTRIES: u64 = 1_000_000;

/// Durably copies the log `source` into the database of `shared`. `slice` is the separately stored
/// part of that database that new batches go to. With `part`, copies only what that split assigns
/// to that shard.
pub(super) async fn import(
    shared: &Arc<Shared>,
    slice: CurrentSlice,
    source: &Source,
    part: Option<(&Split, ShardId)>,
) -> Result<(), split::Error> {
    let mut sink = Import { shared, slice };
    let mut last_csn = source.recovered.last_csn;
    import_producers(shared, &*source.log, last_csn).await?;
    if let Some((split, shard)) = part {
        split.write(shard, &mut sink).await?;
        last_csn = last_csn.next();
    } else {
        for (partition, _) in source.log.partitions() {
            source.copy(partition, &mut sink).await?;
        }
    }

    let write = |error| failed("write to", &shared.place, &error);
    let mut batch = WriteBatch::new();
    batch.put(rows::NEWEST, rows::encode_newest(last_csn, source.recovered.last_time));
    shared.db.write(batch).await.map_err(write)?;
    Ok(shared.db.flush().await.map_err(write)?)
}

/// The destination of an import, which writes batches to the shard's database.
struct Import<'a> {
    shared: &'a Arc<Shared>,
    slice: CurrentSlice,
}

impl Sink for Import<'_> {
    fn end(&self, partition: PartitionId) -> Offset {
        self.shared.partitions.ends(partition).end
    }

    fn append(&mut self, batches: Vec<StoredBatch>) -> LogFuture<'_, ()> {
        Box::pin(append(self.shared, &mut self.slice, batches))
    }
}

/// Writes batches to the database, together with the index rows (chunks) that locate them, without
/// waiting until they are durable.
async fn append(
    shared: &Arc<Shared>,
    slice: &mut CurrentSlice,
    batches: Vec<StoredBatch>,
) -> Result<(), Error> {
    let mut batch = WriteBatch::new();
    let mut chunks = Chunks::default();
    for stored in &batches {
        slice.roll_if_needed(stored.envelope.append_ts, shared.sizes.slice_bytes);
        chunks.append(shared, slice, stored, &mut batch);
    }
    let chunks = chunks.finish(&mut batch);
    // The flush at the end of the import also makes this write durable.
    let written = shared.db.write(batch).await;
    written.map_err(|error| failed("write to", &shared.place, &error))?;
    shared.partitions.publish(Vec::new(), chunks);
    Ok(())
}

/// Copies the envelopes of the producers' batches in the latest commits up to `newest`, so that a
/// batch that a producer retries after the restore is not stored twice.
async fn import_producers(shared: &Arc<Shared>, log: &dyn Log, newest: Csn) -> Result<(), Error> {
    let mut next = Csn(newest.0.saturating_sub(PRODUCERS_ENTRIES));
    while next < newest {
        let page = log.envelopes_after(next).await?;
        let mut batch = WriteBatch::new();
        for entry in page.envelopes.chunk_by(|(_, left), (_, right)| left.csn == right.csn) {
            let (_, first) = &entry[0];
            let envelopes = entry.iter().map(|(id, envelope)| (*id, envelope));
            if let Some(envelopes) = rows::encode_envelopes(envelopes) {
                batch.put_bytes(rows::envelopes_key(first.csn), envelopes);
            }
        }
        if !batch.is_empty() {
            let written = shared.db.write(batch).await;
            written.map_err(|error| failed("write to", &shared.place, &error))?;
        }
        next = page.up_to;
    }
    Ok(())
}
