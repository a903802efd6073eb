//! Copies the log of a broker's data directory into an empty database.
//!
//! Partitions are copied sequentially, preserving offsets, timestamps and CSNs. An interrupted copy
//! is resumed.

use std::collections::BTreeMap;
use std::sync::Arc;

use logmill_log::{Error, Log, StoredBatch};
use logmill_model::internal::CatalogRecord;
use logmill_model::limits::BATCH_BYTES_MAX;
use logmill_model::{Csn, PartitionId, Timestamp};
use slatedb::WriteBatch;

use super::rows;
use super::writer::{Chunks, CurrentSlice};
use super::{Shared, failed, io_error};

/// Bytes copied per step.
const READ_BYTES: usize = 8 << 20;
/// A producer idle for more than this many entries must register again, unless it is checkpointed.
const PRODUCERS_ENTRIES: u64 = 1_000_000;

/// Whether a log has topics that are laid out for several shards.
pub(super) async fn needs_other_shards(log: &dyn Log) -> Result<bool, Error> {
    let bad = |error: logmill_model::Error| io_error("read", "the catalog", &error);
    let id = PartitionId::CATALOG;
    let mut is_shared = BTreeMap::new();
    let mut next = log.start_offset(id);
    while next < log.end_offset(id) {
        let batches = match log.read(id, next, READ_BYTES).await {
            Err(Error::CorruptRange { to, .. }) if log.after_accepted(id, next) >= to => {
                next = to;
                continue;
            }
            batches => batches?,
        };
        let Some(last) = batches.last() else { break };
        next = last.envelope.end_offset();
        for stored in &batches {
            let records = stored.batch.decompressed(BATCH_BYTES_MAX).map_err(bad)?;
            for record in records.iter() {
                if let CatalogRecord::Topic(name, topic) =
                    CatalogRecord::decode(record.key, record.value).map_err(bad)?
                {
                    is_shared.insert(name, topic.is_some_and(|topic| topic.layout.shard_count > 1));
                }
            }
        }
    }
    Ok(is_shared.into_values().any(|is_shared| is_shared))
}

/// Copies all of `log`, whose latest entry is `last_csn`.
pub(super) async fn import(
    shared: &Arc<Shared>,
    mut slice: CurrentSlice,
    log: &dyn Log,
    last_csn: Csn,
    last_time: Timestamp,
) -> Result<(), Error> {
    let db = &shared.db;
    let write = |error| failed("write to", &shared.place, &error);
    for (partition, ends) in log.partitions() {
        // Skip the batches that an interrupted copy already wrote.
        let mut next = ends.start.max(shared.partitions.ends(partition).end);
        while next < ends.end {
            let batches = match log.read(partition, next, READ_BYTES).await {
                Err(Error::CorruptRange { to, .. })
                    if log.after_accepted(partition, next) >= to =>
                {
                    next = to;
                    continue;
                }
                batches => batches?,
            };
            let Some(last) = batches.last() else { break };
            next = last.envelope.end_offset();
            append(shared, &mut slice, batches).await?;
        }
    }
    import_producers(shared, log, last_csn).await?;
    let mut batch = WriteBatch::new();
    batch.put(rows::NEWEST, rows::encode_newest(last_csn, last_time));
    db.write(batch).await.map_err(write)?;
    db.flush().await.map_err(write)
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
