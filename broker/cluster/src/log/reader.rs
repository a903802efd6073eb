//! The log reader: serves from the tail cache or by scanning the database.

use std::ops::Range;
use std::sync::Arc;

use logmill_log::backup::BackupRequest;
use logmill_log::{
    ByteLimit, Corruption, EntryId, EnvelopePage, Error, Log, LogFuture, Loss, Stats, StoredBatch,
};
use logmill_model::{BackupReport, Csn, Offset, PartitionId, Timestamp};
use slatedb::config::{DurabilityLevel, ScanOptions};
use slatedb::{DbIterator, KeyValue};

use super::export::export;
use super::rows::{self, Slice};
use super::{Shared, failed, io_error};

/// Maximum read-ahead of a scan. The default would fetch each block separately.
const READ_AHEAD_BYTES: usize = 16 << 20;
const FETCHES_MAX: usize = 8;
/// Maximum number of entries in a page of envelopes.
const PAGE_ENTRIES_MAX: usize = 1 << 16;

/// Handle to the log. Clones are cheap and can read concurrently.
#[derive(Clone, derive_more::Debug)]
#[debug("SlateLog({:?})", _0.place)]
pub(super) struct SlateLog(pub(super) Arc<Shared>);

/// The rows of a scan, in the order of their keys.
pub(super) struct Rows<'a> {
    place: &'a str,
    rows: DbIterator,
}

impl Shared {
    /// Scans durable rows, and reads about `bytes` ahead.
    pub(super) async fn scan(
        &self,
        keys: Range<impl AsRef<[u8]>>,
        bytes: usize,
    ) -> Result<Rows<'_>, Error> {
        let options = ScanOptions {
            durability_filter: DurabilityLevel::Remote,
            read_ahead_bytes: bytes.clamp(1, READ_AHEAD_BYTES),
            max_fetch_tasks: FETCHES_MAX,
            cache_blocks: false,
            ..ScanOptions::default()
        };
        let keys = keys.start.as_ref()..keys.end.as_ref();
        let rows = self.db.scan_with_options(keys, &options).await;
        let rows = rows.map_err(|error| failed("read", &self.place, &error))?;
        Ok(Rows { place: &self.place, rows })
    }
}

impl Rows<'_> {
    pub(super) async fn next(&mut self) -> Result<Option<KeyValue>, Error> {
        self.rows.next().await.map_err(|error| failed("read", self.place, &error))
    }
}

impl SlateLog {
    /// Reads batches starting at `from`. Returns at least one if any exists.
    async fn read_rows(
        &self,
        id: PartitionId,
        mut from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        let mut found = Vec::new();
        let mut limit = ByteLimit::new(bytes_max);
        // The cleaner may have removed all batches of a run.
        while found.is_empty()
            && let Some((slice, run)) = self.0.partitions.run_from(id, from)
        {
            from = run.end;
            self.read_run(id, slice, run, &mut limit, bytes_max, &mut found).await?;
        }
        Ok(self.0.times.correct_all(found))
    }

    async fn read_run(
        &self,
        id: PartitionId,
        slice: Slice,
        run: Range<Offset>,
        limit: &mut ByteLimit,
        bytes_max: usize,
        found: &mut Vec<StoredBatch>,
    ) -> Result<(), Error> {
        let keys = rows::batch_key(slice, id, run.start)..rows::batch_key(slice, id, run.end);
        let mut rows = self.0.scan(keys, bytes_max).await?;
        while let Some(row) = rows.next().await? {
            let stored = rows::decode_batch(id, &row.value)
                .map_err(|error| io_error("read", &self.0.place, &error))?;
            if !limit.admit(stored.bytes()) {
                break;
            }
            found.push(stored);
        }
        Ok(())
    }

    /// See [`Log::read`].
    pub(super) async fn read(
        &self,
        id: PartitionId,
        from: Offset,
        bytes_max: usize,
    ) -> Result<Vec<StoredBatch>, Error> {
        self.0.ownership.confirmed().await?;
        let Range { start, end } = self.ends(id);
        if from < start {
            return Err(Error::OutOfRange { partition: id, asked: from, start, end });
        }
        match self.0.partitions.read_tail(id, from, bytes_max) {
            Some(batches) => Ok(self.0.times.correct_all(batches)),
            None => self.read_rows(id, from, bytes_max).await,
        }
    }

    async fn find_time(&self, id: PartitionId, time: Timestamp) -> Result<Offset, Error> {
        let is_late = |csn, written| self.0.times.time_of(csn, written) >= time;
        let chunk = self.0.partitions.find_chunk(id, |chunk| is_late(chunk.last.0, chunk.last.1));
        let Some(Range { start: mut from, end }) = chunk else { return Ok(self.end_offset(id)) };
        while from < end {
            let batches = self.read(id, from, READ_AHEAD_BYTES).await?;
            let Some(last) = batches.last() else { break };
            if let Some(late) = batches.iter().find(|stored| stored.envelope.append_ts >= time) {
                return Ok(late.envelope.base_offset.max(from));
            }
            from = last.envelope.end_offset();
        }
        Ok(end)
    }

    /// The producer envelopes after `csn`.
    async fn envelopes(&self, csn: Csn) -> Result<EnvelopePage, Error> {
        let newest = self.durable_csn();
        let keys = rows::envelopes_of(csn.next()..newest.next());
        let mut rows = self.0.scan(keys, READ_AHEAD_BYTES).await?;
        let mut page = EnvelopePage { envelopes: Vec::new(), up_to: csn, is_whole: true };
        for _ in 0..PAGE_ENTRIES_MAX {
            let Some(row) = rows.next().await? else {
                page.up_to = newest;
                break;
            };
            let envelopes = rows::decode_envelopes(&row.value)
                .map_err(|error| io_error("read", &self.0.place, &error))?;
            page.up_to = rows::entry_of_envelopes(&row.key).unwrap_or(newest);
            page.envelopes.extend(envelopes);
        }
        Ok(page)
    }
}

impl Log for SlateLog {
    fn durable_csn(&self) -> Csn {
        self.0.newest().0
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
        Stats { journal_bytes, ..self.0.newest().1 }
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
        let is_late = |csn, written| self.0.times.time_of(csn, written) >= time;
        let chunk =
            self.0.partitions.find_chunk(partition, |chunk| is_late(chunk.last.0, chunk.last.1));
        let from = chunk.map_or_else(|| self.end_offset(partition), |chunk| chunk.start);
        Box::pin(std::future::ready(Ok(from)))
    }

    /// Returns `None` for internal topics, because compaction may have removed any later record.
    /// Snapshots are therefore neither written nor trusted.
    fn entry_of(&self, partition: PartitionId, offset: Offset) -> LogFuture<'_, Option<EntryId>> {
        Box::pin(async move {
            let run = self.0.partitions.run_from(partition, offset);
            if run.is_none_or(|(slice, _)| slice == Slice::COMPACTED) {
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
        (!ownership.is_confirmed()).then(|| Box::pin(ownership.confirmed()) as _)
    }

    fn back_up(&self, request: BackupRequest) -> LogFuture<'_, BackupReport> {
        Box::pin(async move { export(self, &*self.0.objects, request).await })
    }

    fn ensure_partition(&self, partition: PartitionId) {
        self.0.partitions.ensure(partition);
    }

    fn trim(&self, partition: PartitionId, start: Offset) {
        self.0.partitions.trim(partition, start);
    }

    fn forget(&self, partition: PartitionId) {
        self.0.partitions.forget(partition);
    }

    fn correct_time(&self, csn: Csn, time: Timestamp) {
        self.0.times.add(csn, time);
    }
}
