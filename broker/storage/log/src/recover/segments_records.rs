//! Reads the records of the internal topic `_segments` from one log file, early in recovery.
//!
//! These records state which files the cleaner has replaced, so they are needed before the log can
//! be read in the normal way. CSN stands for commit sequence number.

use bytes::Bytes;
use logmill_model::internal::SegmentsRecord;
use logmill_model::{Csn, PartitionId};

use super::directory::JournalFile;
use super::evidence::{Lookahead, look_ahead};
use super::file_set::SegmentsItem;
use super::live_files::LiveFile;
use crate::Error;
use crate::files::{IndexEntry, ReadBuffer, Summary};
use crate::format::{FILE_HEADER_BYTES, Head, Kind};

const PARTITION: PartitionId = PartitionId::SEGMENTS;

/// Reads the records of `_segments` in a file, newest first. Uses the file's index if it is usable,
/// and otherwise scans the file.
///
/// `newer` is the first CSN of the next file with entries; if there is one, all of this file was
/// durable. Reading stops silently at a possibly torn write, which a later step of recovery
/// classifies.
pub(super) fn read(live: &LiveFile, newer: Option<Csn>) -> Result<Vec<SegmentsItem>, Error> {
    let file = &live.file;
    let mut records = Records { file, newer, buffer: file.buffer()?, found: Vec::new() };
    let indexed_points = file
        .summary()?
        .filter(|summary| live.until.is_none_or(|until| until == summary.seal.newest.csn.next()))
        .and_then(|summary| points(file, &summary));

    match indexed_points {
        Some(points) => {
            for point in points {
                records.buffer.read_ahead_to(point.end());
                records.read(point.begin(), point.end(), live)?;
            }
        }
        None => records.read(FILE_HEADER_BYTES as u64, u64::MAX, live)?,
    }
    records.found.reverse();
    Ok(records.found)
}

/// Reads the locations of the batches of `_segments` from a file's index. Returns `None` if the
/// index is unreadable.
fn points(file: &JournalFile, summary: &Summary) -> Option<Vec<IndexEntry>> {
    match summary.partitions.iter().find(|row| row.partition == PARTITION) {
        Some(row) => file.points(row.points),
        None => Some(Vec::new()),
    }
}

/// Collects the records of `_segments` in one file.
struct Records<'a> {
    file: &'a JournalFile,
    /// The first CSN of the next file with entries, if there is one.
    newer: Option<Csn>,
    buffer: ReadBuffer,
    /// The records and corrupt regions found so far, oldest first.
    found: Vec<SegmentsItem>,
}

impl Records<'_> {
    /// Collects the records from the entries between the file positions `position` and `end`. Stops
    /// at a seal, at a possibly torn write, or where a newer file replaces this one.
    fn read(&mut self, mut position: u64, end: u64, live: &LiveFile) -> Result<(), Error> {
        let mut expected = self.file.header.first;
        while position < end {
            let Ok(head) = self.buffer.head(position, self.file.header.salt)? else {
                match self.after_corrupt(position, expected)? {
                    Some(next) => position = next,
                    None => break,
                }
                continue;
            };
            expected = head.header.csn.next();
            match head.header.kind {
                Kind::Commit | Kind::Block => {
                    if live.until.is_some_and(|until| head.header.csn >= until) {
                        break;
                    }
                    let entry = self.buffer.entry(position, &head)?;
                    let is_whole = entry.as_ref().is_some_and(|entry| head.batches(entry).is_ok());
                    if !is_whole && self.after_corrupt(position, head.header.csn)?.is_none() {
                        break;
                    }
                    if let Some(entry) = entry {
                        self.take(position, &head, &entry)?;
                    }
                }
                Kind::Seal(_) => break,
                _ => {}
            }
            position += u64::from(head.header.length);
        }
        Ok(())
    }

    /// Handles an unreadable region at `position`, where the commit `expected` should be. If the
    /// region was durable, notes that records may be lost, and returns the position of the next
    /// intact entry. Returns `None` if there is no such entry, or if the region may be a torn
    /// write.
    fn after_corrupt(&mut self, position: u64, expected: Csn) -> Result<Option<u64>, Error> {
        let durable = self.newer.map(|_| "a later file follows");
        let Lookahead { proof, next } = look_ahead(self.file, position, expected, durable)?;
        match (proof, next) {
            (Some(_), Some((next, header))) => {
                self.found.push(SegmentsItem::Bad(header.csn));
                Ok(Some(next))
            }
            // The rest of the file was durable, and is more than unused zeros.
            (Some(_), None) if self.buffer.zeros_from(position)? > position => {
                self.found.extend(self.newer.map(SegmentsItem::Bad));
                Ok(None)
            }
            _ => Ok(None),
        }
    }

    /// Adds the records of `_segments` in the entry at `position`. Skips corrupt batches.
    fn take(&mut self, position: u64, head: &Head, entry: &Bytes) -> Result<(), Error> {
        let corrupt = |error: logmill_model::Error| {
            Error::corrupt(&self.file.path, position, error.to_string())
        };
        let of_segments = head.checked(entry).filter(|(row, _)| row.partition == PARTITION);
        for batch in of_segments.filter_map(|(_, batch)| batch.ok()) {
            let records = batch.decompressed().map_err(corrupt)?;
            for record in &records {
                let record = SegmentsRecord::decode(record.key, record.value).map_err(corrupt)?;
                self.found.push(SegmentsItem::Record(record));
            }
        }
        Ok(())
    }
}
