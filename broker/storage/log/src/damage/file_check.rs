//! Reads a log file sequentially, and finds all corruption in it.
//!
//! It does not tell corruption from a torn write, which damage at the end of the last file may be.
//! It keeps only one entry and the end offset of each partition in memory.
//!
//! An entry's *table* follows its header, and lists its batches.

use std::collections::HashMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use logmill_model::internal::CsnRange;
use logmill_model::{Csn, Offset, PartitionId};

use crate::files::{Entries, ReadBuffer};
use crate::format::{FILE_HEADER_BYTES, FileHeader, Head, Kind, Row};
use crate::{Corruption, Error, OffsetRange};

/// The result of checking one log file.
#[derive(Debug, Default)]
pub(crate) struct FileCheck {
    pub(crate) corruptions: Vec<Corruption>,
    /// The number of entries whose header and table are intact.
    pub(crate) entries: u64,
    /// The file position at which the last intact entry ends.
    pub(crate) end: u64,
    pub(crate) is_sealed: bool,
    /// The end offset of each partition so far.
    ends: HashMap<PartitionId, Offset>,
    /// The commit sequence number in the last intact entry; `None` before the first.
    newest: Option<Csn>,
}

impl FileCheck {
    /// Checks the file with this `header`, and calls `visit` with each intact entry, its position
    /// and its bytes. Returns `None` if `visit` breaks.
    pub(crate) fn run(
        buffer: &mut ReadBuffer,
        path: &str,
        header: &FileHeader,
        mut visit: impl FnMut(u64, &Head, &Bytes) -> ControlFlow<()>,
    ) -> Result<Option<Self>, Error> {
        let begin = FILE_HEADER_BYTES as u64;
        let end = buffer.zeros_from_end()?;
        let mut check = Self { end: begin, ..Self::default() };
        let mut entries = buffer.entries(header.salt, begin..end);
        while !check.is_sealed
            && let Some(read) = read_entry(&mut entries, path)?
        {
            match read {
                Err(corruption) => check.corruptions.push(corruption),
                Ok(EntryRead { head, entry, damage }) => {
                    check.take(&head, damage);
                    check.end = entries.position + entry.len() as u64;
                    if visit(entries.position, &head, &entry).is_break() {
                        return Ok(None);
                    }
                }
            }
        }
        if check.is_sealed && check.end < end {
            let what = "it continues after its seal";
            check.corruptions.push(Corruption::at(path, check.end, end - check.end, what));
        }
        Ok(Some(check))
    }

    /// Accounts for an entry whose header and table are intact. `damage` describes its corrupt
    /// batches, if it has any.
    fn take(&mut self, head: &Head, damage: Option<Corruption>) {
        self.entries += 1;
        self.is_sealed = matches!(head.header.kind, Kind::Seal(_));
        self.count(head);
        // Only the offsets of commits are contiguous. A segment may have gaps.
        if head.header.kind == Kind::Commit {
            for row in &head.rows {
                self.follow(row);
            }
        }
        self.corruptions.extend(damage);
    }

    /// Attributes any commits that are missing before this entry to the last corruption.
    fn count(&mut self, head: &Head) {
        let csn = head.header.csn;
        let before =
            if head.header.kind == Kind::Commit { Csn(csn.0.saturating_sub(1)) } else { csn };
        if let (Some(newest), Some(corruption)) = (self.newest, self.corruptions.last_mut())
            && newest < before
            && corruption.csns.is_none()
        {
            corruption.csns = Some(CsnRange { first: newest.next(), last: before });
        }
        self.newest = Some(csn);
    }

    /// Attributes any offsets that are missing before this batch to the last corruption.
    fn follow(&mut self, Row { partition, envelope, .. }: &Row) {
        let base = envelope.base_offset;
        let end = envelope.end_offset();
        if let Some(from) = self.ends.insert(*partition, end).filter(|from| *from < base)
            && let Some(corruption) = self.corruptions.last_mut()
        {
            corruption.lost.push(OffsetRange { partition: *partition, from, to: base });
        }
    }
}

/// An entry whose header and table are intact.
pub(crate) struct EntryRead {
    pub(crate) head: Head,
    pub(crate) entry: Bytes,
    /// The corruption of the entry's batches; `None` if all are intact.
    pub(crate) damage: Option<Corruption>,
}

/// Reads and verifies the next entry. If its header or table is unreadable, skips to the next valid
/// entry and returns the region as the inner error. Returns `None` at the end of the file.
pub(crate) fn read_entry(
    entries: &mut Entries<'_>,
    path: &str,
) -> Result<Option<Result<EntryRead, Corruption>>, Error> {
    let Some(read) = entries.next_entry()? else { return Ok(None) };
    let position = entries.position;
    Ok(Some(match read {
        Ok((head, entry)) => {
            let damage = head.batches(&entry).err().map(|what| {
                let corruption = Corruption::at(path, position, entry.len() as u64, what);
                Corruption { lost: head.bad_batches(&entry), ..corruption }
            });
            Ok(EntryRead { head, entry, damage })
        }
        Err(what) => Err(Corruption::at(path, position, entries.skip()?, what)),
    }))
}
