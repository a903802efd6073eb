//! Exports a shard's log as a backup: a data directory from which a standalone broker can start.
//!
//! The database stores batches by partition, so the export merges all partitions by commit sequence
//! number (CSN) to rebuild the commits. They get new CSNs, because many commits are gone and a
//! journal has no gaps. Offsets and timestamps are preserved. Two kinds of records refer to CSNs
//! and are omitted: the journal's segment metadata, and the *producer checkpoint*, the saved state
//! of all producers, which recovery can do without.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use logmill_log::backup::{BackupRequest, Copied};
use logmill_log::storage::DiskStorage;
use logmill_log::{
    Durability, Error, Log as _, LogWriter, NewEntry, ObjectFiles, Objects, Opened, Settings,
    StoredBatch, open,
};
use logmill_model::{BatchOrigin, Csn, Envelope, Offset, PartitionId, Timestamp};
use logmill_task::blocking;
use tokio::sync::oneshot;

use super::checkpoint::CheckpointLog;
use super::partitions::Partitions;
use super::reader::SlateLog;

/// The total size in bytes of the read buffers of all partitions.
const BUFFER_BYTES: usize = 256 << 20;
/// The number of commits after which the export waits for durability and reports its progress.
const IN_FLIGHT: u64 = 4096;

/// The log that an export reads.
#[derive(Clone, Copy)]
pub(super) enum Source<'a> {
    /// A log that this broker owns, up to the last commit that is durable when the copy begins.
    Owned(&'a SlateLog),
    /// A read-only snapshot of the database of a log, which another broker may own.
    Checkpoint(&'a CheckpointLog<'a>),
}

impl<'a> Source<'a> {
    fn index(self) -> &'a Partitions {
        match self {
            Self::Owned(log) => &log.0.partitions,
            Self::Checkpoint(log) => &log.partitions,
        }
    }

    async fn read(
        self,
        id: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        match self {
            Self::Owned(log) => Box::pin(log.read(id, from, bytes_max)).await,
            Self::Checkpoint(log) => Box::pin(log.read(id, from, bytes_max)).await,
        }
    }
}

/// The read position in one partition that is being exported.
struct PartitionCursor {
    /// The offset at which the next read begins.
    next: Offset,
    /// The batches that were read but not yet exported.
    batches: VecDeque<StoredBatch>,
}

/// A guard that pauses key compaction during an export, so that no record is dropped in favor of a
/// newer one that the export does not include. It also prevents concurrent exports.
struct Copying<'a>(&'a SlateLog);

impl<'a> Copying<'a> {
    fn begin(log: &'a SlateLog) -> Result<Self, Error> {
        if log.0.is_copying.swap(true, Ordering::AcqRel) {
            return Err(rejected("another backup is running; try again later"));
        }
        Ok(Self(log))
    }
}

impl Drop for Copying<'_> {
    fn drop(&mut self) {
        self.0.0.is_copying.store(false, Ordering::Release);
    }
}

fn rejected(what: impl ToString) -> Error {
    Error::BackupRejected(what.to_string())
}

/// Writes a log and the requested `objects` to the directory `request.scratch`, and passes that
/// copy to the request's sink.
pub(super) async fn export(
    log: Source<'_>,
    objects: &dyn Objects,
    request: BackupRequest,
) -> Result<Copied, Error> {
    let _copying = match log {
        Source::Owned(log) => Some(Copying::begin(log)?),
        Source::Checkpoint(_) => None,
    };
    let dir = request.objects;
    let to = request.scratch.clone();
    let opened = blocking(move || {
        std::fs::create_dir_all(&to).map_err(rejected)?;
        let storage = Arc::new(DiskStorage::open(&to).map_err(rejected)?);
        Ok::<_, Error>((Arc::clone(&storage), open(storage, Settings::default())?))
    });
    let (storage, opened) = opened.await??;
    let Opened { mut journal, log: copy, .. } = opened;

    let newest = match log {
        Source::Owned(log) => log.durable_csn(),
        Source::Checkpoint(log) => log.newest,
    };
    copy_entries(log, newest, &mut *journal, &*request.on_progress).await?;
    blocking(|| journal.close()).await??;

    let copies = ObjectFiles::new(storage);
    for name in objects.list(dir).await? {
        let path = format!("{dir}/{name}");
        if (request.has_object)(&name)
            && let Some(bytes) = objects.get(&path).await?
        {
            copies.put(&path, bytes).await?;
        }
    }

    let copied = blocking(move || copy.back_up(&request)).await;
    Ok(Copied { csn: newest, ..copied?? })
}

/// Merges the batches of all partitions up to the commit `newest` into renumbered commits, and
/// appends them to `journal`. `on_progress` receives the copied and total
/// bytes, and returns `false` to cancel.
async fn copy_entries(
    log: Source<'_>,
    newest: Csn,
    journal: &mut dyn LogWriter,
    on_progress: &(dyn Fn(u64, u64) -> bool + Send + Sync),
) -> Result<(), Error> {
    let partitions = log.index().all();
    let buffer = (BUFFER_BYTES / partitions.len().max(1)).clamp(64 << 10, 8 << 20);
    let mut parts = BTreeMap::new();
    // The CSN of each partition's next batch, oldest first.
    let mut order = BTreeSet::new();
    for (id, ends) in partitions {
        let mut part = PartitionCursor { next: ends.start, batches: VecDeque::new() };
        if let Some(csn) = part.peek(log, id, newest, buffer).await? {
            order.insert((csn, id));
            parts.insert(id, part);
        }
    }

    let mut csn = Csn::ZERO;
    let mut time = Timestamp::default();
    let mut bytes = 0;
    while let Some(&(original_csn, _)) = order.first() {
        // Collect the remaining batches of the oldest commit.
        let mut appends = Vec::new();
        while let Some(&(next, id)) = order.first()
            && next == original_csn
        {
            order.remove(&(next, id));
            let part = parts.get_mut(&id).expect("every partition in `order` has a part");
            appends.extend(part.batches.pop_front().and_then(strip_local_records));
            if let Some(following) = part.peek(log, id, newest, buffer).await? {
                order.insert((following, id));
            }
        }
        if appends.is_empty() {
            continue;
        }

        csn = csn.next();
        time = appends.iter().map(|stored| stored.envelope.append_ts).fold(time, Timestamp::max);
        for StoredBatch { envelope, .. } in &mut appends {
            *envelope = renumber(*envelope, csn, time);
        }
        bytes += appends.iter().map(|stored| stored.bytes() as u64).sum::<u64>();

        let (sender, outcome) = oneshot::channel();
        // Sending fails if the outcome is not awaited.
        let done = Box::new(move |durability| sender.send(durability).unwrap_or(()));
        journal.append(NewEntry { csn, time, appends }, done).map_err(|_| Error::Interrupted)?;
        if csn.0.is_multiple_of(IN_FLIGHT) {
            let is_durable = outcome.await == Ok(Durability::Durable);
            if !is_durable || !on_progress(bytes, log.index().total_bytes()) {
                return Err(Error::Interrupted);
            }
        }
    }
    Ok(())
}

/// Returns the envelope that a batch has in the backup, with its new `csn` and time. For a batch
/// that another shard has forwarded, the CSN of its origin is cleared: that shard's backup is
/// renumbered too, so the old number would lead a trace to an unrelated commit.
fn renumber(envelope: Envelope, csn: Csn, append_ts: Timestamp) -> Envelope {
    let origin = envelope.origin().map(|origin| BatchOrigin { csn: Csn::ZERO, ..origin });
    let producer = origin.map(Into::into).or(envelope.producer);
    Envelope { append_ts, csn, producer, ..envelope }
}

impl PartitionCursor {
    /// Returns the CSN of the partition's next batch, and first reads up to `buffer` bytes if none
    /// is buffered. Returns `None` if there is no further batch up to the commit `newest`.
    async fn peek(
        &mut self,
        log: Source<'_>,
        id: PartitionId,
        newest: Csn,
        buffer: usize,
    ) -> Result<Option<Csn>, Error> {
        while self.batches.is_empty() {
            let Range { start, end } = log.index().ends(id);
            if self.next >= end {
                break;
            }
            // Retention may have advanced the start offset.
            self.next = self.next.max(start);
            let batches = match log.read(id, self.next, buffer).await {
                Err(Error::OutOfRange { .. }) => continue,
                batches => batches?,
            };
            let Some(last) = batches.last() else { break };
            self.next = last.envelope.end_offset();
            self.batches = batches.into();
        }
        Ok(self.batches.front().map(|stored| stored.envelope.csn).filter(|csn| *csn <= newest))
    }
}

/// Removes the records that would be invalid in a renumbered log: the producer checkpoint, and all
/// records of `_segments` but the partitions' start offsets. Returns `None` if no record of the
/// batch remains.
fn strip_local_records(stored: StoredBatch) -> Option<StoredBatch> {
    let is_kept: fn(&[u8]) -> bool = match stored.partition {
        PartitionId::SEGMENTS => |key| key.starts_with(b"start/"),
        PartitionId::PRODUCERS => |key| key != b"checkpoint",
        _ => return Some(stored),
    };
    let Ok(records) = stored.batch.decompressed() else { return Some(stored) };
    let is_kept = |key: Option<&[u8]>| key.is_none_or(is_kept);
    if !records.iter().any(|record| is_kept(record.key)) {
        return None;
    }
    let batch = records.retain(|record| is_kept(record.key)).compress_as(stored.batch.codec());
    Some(StoredBatch { envelope: stored.envelope.for_batch(&batch), batch, ..stored })
}

#[cfg(test)]
mod tests {
    use logmill_model::{Compression, ProducerStamp, ShardId};

    use super::*;

    #[test]
    fn a_copy_keeps_producers_but_not_the_commits_of_other_shards() {
        let copy = |stamp: ProducerStamp| {
            let envelope = Envelope {
                base_offset: Offset(0),
                append_ts: Timestamp(1),
                csn: Csn(9),
                producer: Some(stamp),
                last_delta: 0,
                records: 1,
                bytes: 1,
                crc: 0,
                rewritten: false,
                awaits_routing: false,
                has_lineage: false,
                watermark: None,
                compression: Compression::Zstd,
                hops: 1,
                transaction: None,
            };
            renumber(envelope, Csn(2), Timestamp(1))
        };
        let stamp = ProducerStamp { id: 4, epoch: 5, first_sequence: 6 };
        assert_eq!(copy(stamp).producer, Some(stamp));
        let origin = BatchOrigin { shard: ShardId(1), csn: Csn(7), queue_offset: 3 };
        assert_eq!(copy(origin.into()).origin(), Some(BatchOrigin { csn: Csn::ZERO, ..origin }));
    }
}
