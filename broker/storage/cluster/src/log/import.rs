//! Copies the log of a broker's data directory into an empty database.
//!
//! Partitions are copied sequentially, preserving offsets, timestamps and CSNs. An interrupted copy
//! is resumed.

use std::sync::Arc;

use logmill_log::{Error, Log, LogFuture, StoredBatch};
use logmill_model::{Csn, Offset, PartitionId, ShardId};
use logmill_state::split::{self, Sink, Source, Split};
use slatedb::WriteBatch;

use super::rows;
use super::writer::{Chunks, CurrentSlice};
use super::{Shared, failed};

/// A producer idle for more than this many entries must register again, unless it is checkpointed.
const PRODUCERS_ENTRIES: u64 = 1_000_000;

/// Copies all of `source`, or with a split, the part of one of its new shards.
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
    // Flushing the last write also flushes this one.
    let written = shared.db.write(batch).await;
    written.map_err(|error| failed("write to", &shared.place, &error))?;
    shared.partitions.publish(Vec::new(), chunks);
    Ok(())
}

/// Copies the newest envelopes of producers, so that batches in flight are not stored twice.
async fn import_producers(shared: &Arc<Shared>, log: &dyn Log, newest: Csn) -> Result<(), Error> {
    let mut next = Csn(newest.0.saturating_sub(PRODUCERS_ENTRIES));
    while next < newest {
        let page = log.envelopes_after(next).await?;
        let mut batch = WriteBatch::new();
        for entry in page.envelopes.chunk_by(|a, b| a.1.csn == b.1.csn) {
            if let Some(envelopes) =
                rows::encode_envelopes(entry.iter().map(|(id, envelope)| (*id, envelope)))
            {
                batch.put_bytes(rows::envelopes_key(entry[0].1.csn), envelopes);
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
