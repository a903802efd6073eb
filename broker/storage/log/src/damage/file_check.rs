//! Reads a log file sequentially and finds all corruption.
//!
//! It does not classify: damage at the end of the last file may be a torn write. It keeps one entry
//! and the end of each partition in memory.

use std::collections::HashMap;
use std::ops::ControlFlow;

use bytes::Bytes;
use logmill_model::internal::CsnRange;
use logmill_model::{Csn, Offset, PartitionId};

use crate::files::{Entries, ReadBuffer};
use crate::format::{FILE_HEADER_BYTES, FileHeader, Head, Kind, Row};
use crate::{Corruption, Error, OffsetRange};

#[derive(Debug, Default)]
pub(crate) struct FileCheck {
    pub(crate) corruptions: Vec<Corruption>,
    pub(crate) entries: u64,
    /// Where the last intact entry ends.
    pub(crate) end: u64,
    pub(crate) is_sealed: bool,
    ends: HashMap<PartitionId, Offset>,
    newest: Option<Csn>,
}

impl FileCheck {
    /// Reads the file with this header and visits each intact entry with its position and bytes.
    /// Returns `None` if `visit` breaks.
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

    fn take(&mut self, head: &Head, damage: Option<Corruption>) {
        self.entries += 1;
        self.is_sealed = matches!(head.header.kind, Kind::Seal(_));
        self.count(head);
        if header_is_dense(head) {
            head.rows.iter().for_each(|row| self.follow(row));
        }
        self.corruptions.extend(damage);
    }

    /// Assigns the missing entries before this one to the last corruption.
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

    /// Assigns the missing offsets before this batch to the last corruption.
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

/// Whether the entry's batches have contiguous offsets. Segments may have gaps.
fn header_is_dense(head: &Head) -> bool {
    head.header.kind == Kind::Commit
}

/// An entry whose header and table are intact.
pub(crate) struct EntryRead {
    pub(crate) head: Head,
    pub(crate) entry: Bytes,
    /// Its corrupt batches, if any.
    pub(crate) damage: Option<Corruption>,
}

/// Reads the next entry, or else the corrupt region up to the next entry or the end.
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
