//! The reader of a shard's log. It serves batches from the *tail cache* of the newest ones, from
//! the read-ahead cache, or by scanning the database.
//!
//! A *window* is the range of a partition's offsets that one scan reads and caches. A *chunk* is an
//! entry of the in-memory index, which describes a run of one partition's batches. Reads wait until
//! the broker has a valid *read lease*: the time-limited proof, renewed by its heartbeats, that it
//! still owns the shard.

use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use logmill_log::backup::{BackupRequest, Checkpoint, Copied};
use logmill_log::{
    ByteLimit, Corruption, EntryId, EnvelopePage, Error, Log, LogFuture, Loss, Purge, PurgeScope,
    Stats, StoredBatch,
};
use logmill_model::{Csn, Offset, PartitionId, Timestamp};
use slatedb::config::{DurabilityLevel, ScanOptions};
use slatedb::{ErrorKind, KeyValue};

use super::caches::PART_BYTES;
use super::export::{Source, export};
use super::maintenance::{checkpoint_producers, purge_everything};
use super::read_ahead::{Extent, WINDOW_BYTES_MAX, Window};
use super::rows::{self, Chunk, Slice};
use super::{Shared, checkpoint, failed, io_error};

/// The size in bytes at which one read of the envelopes of producers' batches ends. Recovery
/// rebuilds the producers' state from them.
const PAGE_BYTES_MAX: usize = 8 << 20;
/// How long a record may stay readable after its retention time, in milliseconds, so that
/// retention can remove whole chunks without reading them.
const EXPIRED_MS_MAX: u64 = 60_000;

/// The reader of a shard's [`Log`] in a cluster, which is stored in a SlateDB database. Clones are
/// cheap and can read concurrently.
#[derive(Clone, derive_more::Debug)]
#[debug("SlateLog({:?})", _0.place)]
pub(super) struct SlateLog(pub(super) Arc<Shared>);

/// The rows of a scan, in the order of their keys.
pub(super) struct Rows {
    pub(super) rows: Vec<KeyValue>,
    /// Whether the scan reached the end of its range.
    is_complete: bool,
}

/// Reads the durable rows in a range of `keys`, until their values exceed `bytes_max` in total.
///
/// Up to [`WINDOW_BYTES_MAX`] bytes are prefetched from each of the database's table files in the
/// range, so the range should not be much larger than the rows that are needed.
pub(super) async fn scan(
    db: &slatedb::Db,
    keys: Range<&[u8]>,
    bytes_max: usize,
) -> Result<Rows, slatedb::Error> {
    let options = ScanOptions {
        durability_filter: DurabilityLevel::Remote,
        read_ahead_bytes: PART_BYTES,
        max_fetch_tasks: WINDOW_BYTES_MAX / PART_BYTES,
        cache_blocks: true,
        ..ScanOptions::default()
    };
    let attempt = || {
        Box::pin(async {
            let mut found = db.scan_with_options(keys.clone(), &options).await?;
            let mut rows = Vec::new();
            let mut bytes = 0;
            while bytes <= bytes_max {
                let Some(row) = found.next().await? else {
                    return Ok(Rows { rows, is_complete: true });
                };
                bytes += row.value.len();
                rows.push(row);
            }
            Ok::<_, slatedb::Error>(Rows { rows, is_complete: false })
        })
    };
    match attempt().await {
        // After a pause or an outage, a table may have been replaced and deleted.
        Err(error) if matches!(error.kind(), ErrorKind::Data) => {
            db.refresh_manifest().await?;
            attempt().await
        }
        scanned => scanned,
    }
}

impl SlateLog {
    async fn scan(&self, keys: Range<Bytes>, bytes_max: usize) -> Result<Rows, Error> {
        let rows = scan(&self.0.db, &keys.start[..]..&keys.end[..], bytes_max).await;
        rows.map_err(|error| failed("read", &self.0.place, &error))
    }

    /// Reads a partition's batches from the offset `from` on, up to `bytes_max`, from cached
    /// windows or by scanning new ones. Returns at least one batch if any exists.
    async fn read_rows(
        &self,
        id: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        let read_ahead = &self.0.caches.read_ahead;
        let source = (self.0.cache_id, id);
        let end = self.end_offset(id);
        let mut found: Vec<StoredBatch> = Vec::new();
        let mut limit = ByteLimit::new(bytes_max);
        let mut wanted = bytes_max;
        let mut next = from;
        let mut previous = read_ahead.ending_at(source, from);

        while next < end && (wanted > 0 || found.is_empty()) {
            let window = if let Some(window) = read_ahead.get(source, next) {
                window
            } else {
                let extent = read_ahead.plan(previous.as_deref(), wanted);
                // The consumer resumes here if no further batch fits.
                let start = found.last().map_or(from, |last| last.envelope.end_offset());
                let Some(window) = self.read_window(id, start, next, extent).await? else { break };
                read_ahead.insert(source, next, &window);
                window
            };
            for stored in window.batches_from(next) {
                if !limit.admit(stored.bytes()) {
                    return Ok(found);
                }
                wanted = wanted.saturating_sub(stored.bytes());
                found.push(stored.clone());
            }
            next = window.offsets.end;
            previous = Some(window);
        }
        Ok(found)
    }

    /// Scans a window of the size `extent` at the offset `from`. The window is recorded as
    /// beginning at `start`, since no batch ends between the two offsets. Returns `None` if the
    /// partition has no later batches.
    async fn read_window(
        &self,
        id: PartitionId,
        start: Offset,
        from: Offset,
        mut extent: Extent,
    ) -> Result<Option<Arc<Window>>, Error> {
        let run = self.0.partitions.run_from(id, from, extent.appended_bytes);
        let Some((slice, run)) = run else { return Ok(None) };
        let keys = rows::batch_key(slice, id, run.start)..rows::batch_key(slice, id, run.end);
        let Rows { rows, is_complete } = self.scan(keys, 2 * extent.bytes).await?;
        let batches: Result<Vec<_>, _> =
            rows.iter().map(|row| rows::decode_batch(id, &row.value)).collect();
        let batches = batches.map_err(|error| io_error("read", &self.0.place, &error))?;

        let mut end = run.end;
        if !is_complete && let Some(last) = batches.last() {
            end = last.envelope.end_offset();
            extent.appended_bytes = extent.bytes as u64;
        }
        Ok(Some(Arc::new(Window::new(start..end, batches, extent))))
    }

    /// Fails with [`Error::OutOfRange`] if the offset `from` is before the partition's start.
    fn check_start(&self, id: PartitionId, from: Offset) -> Result<(), Error> {
        let Range { start, end } = self.ends(id);
        if from < start {
            return Err(Error::OutOfRange { partition: id, asked: from, start, end });
        }
        Ok(())
    }

    /// Reads up to `bytes_max` of a partition's batches from the offset `from` on, but at least one
    /// batch if any exists. Fails if `from` is before the partition's start, or another broker has
    /// taken over the shard.
    pub(super) async fn read(
        &self,
        id: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        self.0.ownership.confirmed().await?;
        self.check_start(id, from)?;
        if let Some(batches) = self.0.partitions.read_tail(id, from, bytes_max) {
            return Ok(self.0.times.correct_all(batches));
        }
        let batches = self.read_rows(id, from, bytes_max).await?;
        // A trim during the read may have left a gap.
        self.check_start(id, from)?;
        Ok(self.0.times.correct_all(batches))
    }

    /// The partition's first chunk with a batch that was appended at `time` or
    /// later.
    fn first_chunk_since(&self, id: PartitionId, time: Timestamp) -> Option<Chunk> {
        let reaches_time =
            |chunk: &Chunk| self.0.times.time_of(chunk.last_csn, chunk.last_time) >= time;
        self.0.partitions.find_chunk(id, reaches_time)
    }

    /// Finds the first offset that was appended at `time` or later, or the partition's end offset
    /// if there is none.
    async fn find_time(&self, id: PartitionId, time: Timestamp) -> Result<Offset, Error> {
        let Some(Chunk { first: mut from, end, .. }) = self.first_chunk_since(id, time) else {
            return Ok(self.end_offset(id));
        };
        while from < end {
            let batches = self.read(id, from, WINDOW_BYTES_MAX).await?;
            let Some(last) = batches.last() else { break };
            if let Some(late) = batches.iter().find(|stored| stored.envelope.append_ts >= time) {
                return Ok(late.envelope.base_offset.max(from));
            }
            from = last.envelope.end_offset();
        }
        Ok(end)
    }

    /// Reads a page of the envelopes that have a producer, from the commits after `csn`.
    async fn envelopes(&self, csn: Csn) -> Result<EnvelopePage, Error> {
        let newest = self.durable_csn();
        let keys = rows::envelopes_of(csn.next()..newest.next());
        let Rows { rows, is_complete } = self.scan(keys, PAGE_BYTES_MAX).await?;
        let up_to = match rows.last() {
            Some(last) if !is_complete => rows::entry_of_envelopes(&last.key).unwrap_or(newest),
            _ => newest,
        };
        let mut page = EnvelopePage { envelopes: Vec::new(), up_to, is_whole: true };
        for row in rows {
            let envelopes = rows::decode_envelopes(&row.value)
                .map_err(|error| io_error("read", &self.0.place, &error))?;
            page.envelopes.extend(envelopes);
        }
        Ok(page)
    }
}

impl Log for SlateLog {
    fn durable_csn(&self) -> Csn {
        self.0.written().csn
    }

    fn partitions(&self) -> Vec<(PartitionId, Range<Offset>)> {
        self.0.partitions.all()
    }

    fn ends(&self, partition: PartitionId) -> Range<Offset> {
        self.0.partitions.ends(partition)
    }

    fn partition_bytes(&self, partition: PartitionId) -> u64 {
        self.0.partitions.bytes(partition)
    }

    /// Always empty: the object store replicates and repairs data itself.
    fn losses(&self, _: PartitionId) -> Vec<Loss> {
        Vec::new()
    }

    fn corruptions(&self) -> Vec<Corruption> {
        Vec::new()
    }

    fn stats(&self) -> Stats {
        let journal_bytes = self.0.partitions.total_bytes();
        Stats { journal_bytes, ..self.0.written().stats }
    }

    fn read_tail(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Option<Vec<StoredBatch>> {
        if !self.0.ownership.is_confirmed() {
            return None;
        }
        let batches = self.0.partitions.read_tail(partition, from, bytes_max)?;
        Some(self.0.times.correct_all(batches))
    }

    fn read(
        &self,
        partition: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> LogFuture<'_, Vec<StoredBatch>> {
        Box::pin(self.read(partition, from, bytes_max))
    }

    fn offset_at(&self, partition: PartitionId, time: Timestamp) -> LogFuture<'_, Offset> {
        Box::pin(self.find_time(partition, time))
    }

    fn retained_from(&self, partition: PartitionId, bytes: u64) -> LogFuture<'_, Offset> {
        let from = self.0.partitions.retained_from(partition, bytes);
        Box::pin(std::future::ready(Ok(from)))
    }

    fn retained_since(&self, partition: PartitionId, time: Timestamp) -> LogFuture<'_, Offset> {
        let from = match self.first_chunk_since(partition, time) {
            // A partition with little traffic has chunks that span a long time. Their expired
            // records must not stay readable until the last one expires.
            Some(chunk) if chunk.since.ms_until(time) > EXPIRED_MS_MAX => {
                return Box::pin(self.find_time(partition, time));
            }
            Some(chunk) => chunk.first,
            None => self.end_offset(partition),
        };
        Box::pin(std::future::ready(Ok(from)))
    }

    /// Identifies the commit that wrote the batch with this offset, provided that no later batch of
    /// the partition can have changed. So it returns `None` for compacted partitions, which include
    /// most internal topics. Snapshots of the views of those topics are therefore neither written
    /// nor trusted in a cluster.
    fn entry_of(&self, partition: PartitionId, offset: Offset) -> LogFuture<'_, Option<EntryId>> {
        Box::pin(async move {
            let run = self.0.partitions.run_from(partition, offset, 1);
            if self.0.is_compacted(partition)
                || run.is_none_or(|(slice, _)| slice == Slice::COMPACTED)
            {
                return Ok(None);
            }
            let batches = self.read(partition, offset, 1).await?;
            let batch = batches
                .first()
                .map(|stored| stored.envelope)
                .filter(|envelope| envelope.base_offset <= offset);
            Ok(batch.map(|envelope| EntryId { csn: envelope.csn, crc: None }))
        })
    }

    fn envelopes_after(&self, csn: Csn) -> LogFuture<'_, EnvelopePage> {
        Box::pin(self.envelopes(csn))
    }

    fn confirm(&self) -> Option<LogFuture<'_, ()>> {
        let ownership = &self.0.ownership;
        if ownership.is_confirmed() { None } else { Some(Box::pin(ownership.confirmed())) }
    }

    fn back_up(&self, request: BackupRequest) -> LogFuture<'_, Copied> {
        Box::pin(async move { export(Source::Owned(self), &*self.0.objects, request).await })
    }

    fn checkpoint(&self) -> LogFuture<'_, Checkpoint> {
        Box::pin(async {
            // A backup copies the partitions that have chunks in the checkpoint.
            if self.0.partitions.has_unused()
                && let Some(host) = self.0.host()
            {
                checkpoint_producers(&*host).await?;
            }
            checkpoint::create(&self.0).await
        })
    }

    fn purge(&self, purge: Arc<Purge>) -> LogFuture<'_, ()> {
        Box::pin(async move {
            match &purge.scope {
                // A backup of this log copies batches, not objects, and so omits them anyway.
                PurgeScope::DeletedPartitions => Ok(()),
                PurgeScope::Everything(erased) => purge_everything(self, &purge, erased).await,
            }
        })
    }

    fn ensure_partition(&self, partition: PartitionId) {
        self.0.partitions.ensure(partition);
    }

    fn trim(&self, partition: PartitionId, start: Offset) {
        self.0.partitions.trim(partition, start);
    }

    fn invalidate_cached(&self, partition: PartitionId, end: Offset) {
        self.0.partitions.bypass_tail(partition, end);
        self.0.caches.read_ahead.invalidate((self.0.cache_id, partition));
    }

    fn forget(&self, partition: PartitionId) {
        self.0.partitions.forget(partition);
    }

    fn correct_time(&self, csn: Csn, time: Timestamp) {
        self.0.times.add(csn, time);
    }
}
