//! Reads the batches of a partition from files.
//!
//! A file consists of *entries*. Each has a header, a table with one *row* per batch, and the
//! batches, which may belong to many partitions. An *index point* gives the bytes of a file that
//! hold some adjacent batches of one partition, and a [`FileRange`] is a list of such points. A
//! *loss* is a range of offsets that corruption has made unreadable.
//!
//! Every byte that is used is verified by a checksum: the entry's header, whose checksum also binds
//! it to its file, the table, and the batch.

use std::sync::Arc;

use logmill_model::{ENVELOPE_BYTES, Offset, PartitionId, RecordBatch, Timestamp};

use super::partition::{ByteLimit, CorruptRange};
use super::span::{FileRange, IndexEntries, points_around, points_from};
use crate::files::{Files, IndexEntry, LogFile, ReadBuffer};
use crate::format::{EntryError, Head, Kind, Row};
use crate::{EntryId, Error, StoredBatch};

/// The largest gap between two index points, in bytes, that is cheaper to read through than to skip
/// with another disk read.
const GAP_BYTES_MAX: u64 = 4096;
/// The lower bound of the read-ahead size, in bytes.
const READ_BYTES_MIN: usize = 32 * 1024;
/// The upper bound of the read-ahead size, in bytes.
const READ_BYTES_MAX: usize = 1024 * 1024;

/// The result of reading batches from files.
#[derive(Debug, Default)]
pub(crate) struct Read {
    pub(crate) batches: Vec<StoredBatch>,
    /// The loss that ended the read, which follows the returned batches.
    pub(crate) lost: Option<CorruptRead>,
}

/// A loss found while reading.
#[derive(Debug)]
pub(crate) struct CorruptRead {
    pub(crate) lost: CorruptRange,
    /// The number of unreadable bytes.
    pub(crate) bytes: u64,
    /// A description of the corruption.
    pub(crate) what: String,
}

/// Reads a partition's batches in `ranges`, from the offset `from` on. Stops at `bytes_max` or at
/// the first loss. The first batch is returned even if it exceeds `bytes_max`.
pub(crate) fn read(
    files: &Files,
    partition: PartitionId,
    ranges: &[FileRange],
    from: Offset,
    bytes_max: usize,
) -> Result<Read, Error> {
    let mut limit = ByteLimit::new(bytes_max);
    let mut read = Read::default();
    for range in ranges {
        let points = points(files, partition, range)?;
        let mut walk = Walk::new(files, range, partition, from, limit.left())?;
        let flow = walk.visit(points_from(&points, from), |seen| {
            let batch_ref = match seen {
                Seen::Batch(batch_ref) => batch_ref,
                Seen::Lost(found) if found.lost.to <= from => return Ok(Flow::Continue),
                Seen::Lost(found) => {
                    read.lost = Some(found);
                    return Ok(Flow::Done);
                }
            };
            let envelope = batch_ref.row.envelope;
            if envelope.end_offset() <= from {
                return Ok(Flow::Continue);
            }

            if !limit.admit(ENVELOPE_BYTES + envelope.bytes as usize) {
                return Ok(Flow::Done);
            }
            match batch_ref.read()? {
                Ok(batch) => read.batches.push(StoredBatch { partition, envelope, batch }),
                Err(found) => {
                    read.lost = Some(found);
                    return Ok(Flow::Done);
                }
            }
            Ok(Flow::Continue)
        })?;
        if flow == Flow::Done {
            break;
        }
    }
    Ok(read)
}

/// Finds the offset of the first batch in `range` that was appended at `time` or later. If a loss
/// directly precedes that batch, and so may have contained an earlier match, returns the start of
/// the loss. Returns the end of the range if nothing matches.
pub(crate) fn offset_at(
    files: &Files,
    partition: PartitionId,
    range: &FileRange,
    time: Timestamp,
) -> Result<Offset, Error> {
    let points = points(files, partition, range)?;
    let mut found = None;
    let mut lost_before = None;
    let mut walk = Walk::new(files, range, partition, Offset::ZERO, 0)?;
    walk.visit(points_around(&points, time), |seen| {
        let envelope = match seen {
            Seen::Batch(batch_ref) => batch_ref.row.envelope,
            Seen::Lost(found) => {
                lost_before = Some(found.lost.from);
                return Ok(Flow::Continue);
            }
        };
        if envelope.append_ts < time {
            lost_before = None;
            return Ok(Flow::Continue);
        }
        found = Some(envelope.base_offset);
        Ok(Flow::Done)
    })?;
    Ok(lost_before.or(found).unwrap_or(range.end))
}

/// Identifies the commit that appended the batch with this `offset`. Returns `None` if `range` has
/// no such batch. In a segment, where compaction may have removed later batches, only the range's
/// last offset has a result, and it lacks the checksum.
pub(crate) fn entry_of(
    files: &Files,
    partition: PartitionId,
    range: &FileRange,
    offset: Offset,
) -> Result<Option<EntryId>, Error> {
    let points = points(files, partition, range)?;
    let mut found = None;
    let mut walk = Walk::new(files, range, partition, Offset::ZERO, 0)?;
    walk.visit(points_from(&points, offset), |seen| {
        let Seen::Batch(batch_ref) = seen else { return Ok(Flow::Continue) };
        let envelope = batch_ref.row.envelope;
        if envelope.end_offset() <= offset {
            return Ok(Flow::Continue);
        }
        let Head { header, entry_crc, .. } = batch_ref.head;
        if envelope.base_offset > offset {
            return Ok(Flow::Done);
        }
        if header.kind == Kind::Commit {
            found = Some(EntryId { csn: header.csn, crc: Some(*entry_crc) });
        } else if range.end == offset.next() {
            found = Some(EntryId { csn: envelope.csn, crc: None });
        }
        Ok(Flow::Done)
    })?;
    Ok(found)
}

/// Returns the first offset of the last index point in `range` that has at most `spare_bytes` of
/// the partition's batches before it. Returns `None` if the whole range is within `spare_bytes`.
pub(crate) fn point_after(
    files: &Files,
    partition: PartitionId,
    range: &FileRange,
    spare_bytes: u64,
) -> Result<Option<Offset>, Error> {
    let points = points(files, partition, range)?;
    let mut bytes = 0;
    for point in points.iter() {
        bytes += u64::from(point.batch_bytes);
        if bytes > spare_bytes {
            return Ok(Some(point.base));
        }
    }
    Ok(None)
}

/// Returns the index points of a file range. For a sealed file, this may read its index from disk.
fn points(
    files: &Files,
    partition: PartitionId,
    range: &FileRange,
) -> Result<Arc<[IndexEntry]>, Error> {
    match &range.points {
        IndexEntries::Active(points) => Ok(Arc::clone(points)),
        IndexEntries::Sealed(points) => files.points(&range.file, partition, *points),
    }
}

/// A visitor's decision whether a [`Walk`] goes on.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Flow {
    Continue,
    Done,
}

/// Iterates over the batches and losses of one partition in one file.
struct Walk<'a> {
    buffer: ReadBuffer,
    partition: PartitionId,
    /// The offset after the partition's last batch in the file.
    end: Offset,
    /// The offset from which the visitor reads batches. It skips earlier ones, so they do not
    /// reduce the read-ahead.
    from: Offset,
    /// The bytes of batches that the visitor is still expected to read, which determines the
    /// read-ahead.
    wanted_bytes: usize,
    progress: Progress<'a>,
}

/// Tracks the offsets that a [`Walk`] has passed, to work out which ones an unreadable region held.
struct Progress<'a> {
    file: &'a LogFile,
    /// The offset of the next batch if nothing is missing before it.
    expected: Offset,
    /// The last unreadable region, until a later batch of the partition is found.
    unreadable: Option<UnreadableRegion>,
}

/// An unreadable region of a file.
struct UnreadableRegion {
    /// The file position at which the region begins.
    at: u64,
    bytes: u64,
    what: EntryError,
}

/// An item that a [`Walk`] passes to its visitor.
enum Seen<'a> {
    Batch(BatchRef<'a>),
    Lost(CorruptRead),
}

/// A batch that has been located in a file, but not read yet.
struct BatchRef<'a> {
    /// The header and table of the entry that contains the batch.
    head: &'a Head,
    row: &'a Row,
    file: &'a LogFile,
    buffer: &'a mut ReadBuffer,
    /// The file position of the entry.
    entry_at: u64,
    /// The file position of the batch.
    batch_at: u64,
}

impl<'a> Walk<'a> {
    fn new(
        files: &Files,
        range: &'a FileRange,
        partition: PartitionId,
        from: Offset,
        wanted_bytes: usize,
    ) -> Result<Self, Error> {
        let file = &range.file;
        let end = range.end;
        let buffer = file.buffer(files.open(file)?);
        let progress = Progress { file, expected: Offset::ZERO, unreadable: None };
        Ok(Self { buffer, partition, end, from, wanted_bytes, progress })
    }

    /// Calls `visit` with each batch and each loss in these index points, until it returns
    /// [`Flow::Done`].
    fn visit(
        &mut self,
        points: &[IndexEntry],
        mut visit: impl FnMut(Seen<'_>) -> Result<Flow, Error>,
    ) -> Result<Flow, Error> {
        // The file position up to which read-ahead has been set up.
        let mut run_end = 0;
        for (index, point) in points.iter().enumerate() {
            if point.end() > run_end {
                let bytes = self.wanted_bytes.clamp(READ_BYTES_MIN, READ_BYTES_MAX);
                run_end = end_of_run(&points[index..], bytes as u64);
                // If an entry is larger than the read-ahead, the visitor may need only its table.
                let fits = point.bytes as usize <= bytes;
                self.buffer.set_chunk_bytes(if fits { bytes } else { READ_BYTES_MIN });
                self.buffer.read_ahead_to(run_end);
            }
            if self.progress.reach(point.base, &mut visit)? == Flow::Done
                || self.visit_point(*point, &mut visit)? == Flow::Done
            {
                return Ok(Flow::Done);
            }
        }

        // Only an unreadable region makes the rest of the range a loss. Otherwise, the points may
        // simply end before the range does, if they were chosen by time.
        if self.progress.unreadable.is_some() {
            return self.progress.reach(self.end, &mut visit);
        }
        Ok(Flow::Continue)
    }

    /// Calls `visit` with each batch and each loss of the partition in the entries that one index
    /// point covers.
    fn visit_point(
        &mut self,
        point: IndexEntry,
        visit: &mut impl FnMut(Seen<'_>) -> Result<Flow, Error>,
    ) -> Result<Flow, Error> {
        let file = self.progress.file;
        let mut entries = self.buffer.entries(file.header.salt, point.begin()..point.end());
        while let Some(head) = entries.next_head()? {
            let entry_at = entries.position;
            let head = match head {
                Ok(head) => head,
                Err(what) => {
                    self.progress.unreadable =
                        Some(UnreadableRegion { at: entry_at, bytes: entries.skip()?, what });
                    continue;
                }
            };

            for (row, in_entry) in head.rows.iter().zip(head.batch_positions()) {
                if row.partition != self.partition {
                    continue;
                }
                if self.progress.reach(row.envelope.base_offset, visit)? == Flow::Done {
                    return Ok(Flow::Done);
                }
                self.progress.expected = row.envelope.end_offset();
                if row.envelope.end_offset() > self.from {
                    let bytes = ENVELOPE_BYTES + row.envelope.bytes as usize;
                    self.wanted_bytes = self.wanted_bytes.saturating_sub(bytes);
                }

                let batch_at = entry_at + in_entry as u64;
                let head = &head;
                let buffer = &mut *entries.buffer;
                let batch_ref = BatchRef { head, row, file, buffer, entry_at, batch_at };
                if visit(Seen::Batch(batch_ref))? == Flow::Done {
                    return Ok(Flow::Done);
                }
            }
        }
        Ok(Flow::Continue)
    }
}

impl Progress<'_> {
    /// Advances to the batch that begins at the offset `base`. If offsets are missing before it,
    /// and there was an unreadable region since the previous batch, calls `visit` with that loss.
    /// Any other gap is due to compaction.
    fn reach(
        &mut self,
        base: Offset,
        visit: &mut impl FnMut(Seen<'_>) -> Result<Flow, Error>,
    ) -> Result<Flow, Error> {
        let from = std::mem::replace(&mut self.expected, base);
        match self.unreadable.take() {
            Some(UnreadableRegion { at: position, bytes, what }) if from < base => {
                let path = self.file.path.as_str().into();
                let lost = CorruptRange { from, to: base, path, position };
                visit(Seen::Lost(CorruptRead { lost, bytes, what: what.to_string() }))
            }
            _ => Ok(Flow::Continue),
        }
    }
}

/// Returns the file position up to which one disk read should go: the end of the first of these
/// points, extended over the following ones while they are close together and the total fits in
/// `bytes_max`.
fn end_of_run(points: &[IndexEntry], bytes_max: u64) -> u64 {
    let (begin, mut end) = points.first().map_or((0, 0), |point| (point.begin(), point.end()));
    for point in &points[1..] {
        if point.begin() > end + GAP_BYTES_MAX || point.end() > begin + bytes_max {
            break;
        }
        end = point.end();
    }
    end
}

impl BatchRef<'_> {
    /// Reads and verifies the batch. The outer error is an I/O failure; the inner one is the loss
    /// of a corrupt batch.
    fn read(self) -> Result<Result<RecordBatch, CorruptRead>, Error> {
        let envelope = self.row.envelope;
        let length = self.row.stored_bytes();
        let mut batch = self.buffer.at(self.batch_at, length)?;
        batch.truncate(length);
        Ok(self.row.check_batch(batch).map_err(|error| {
            let from = envelope.base_offset;
            let to = envelope.end_offset();
            let path = self.file.path.as_str().into();
            let position = self.entry_at;
            let lost = CorruptRange { from, to, path, position };
            CorruptRead { lost, bytes: self.head.header.length.into(), what: error.to_string() }
        }))
    }
}
