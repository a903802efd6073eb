//! Entries, which journal files and segments consist of.
//!
//! # Layout, version 1 (little-endian); an entry begins at a multiple of 8
//!
//! | at | bytes | entry |
//! |---:|---:|---|
//! | 0 | 64 | header |
//! | 64 | | table: a [row](row) for each append |
//! | | | the batches, in the order of the rows, one after another. Small ones are [packed](packing) |
//! | | 0–7 | zeros up to a multiple of 8 |
//!
//! | at | bytes | header |
//! |---:|---:|---|
//! | 0 | 4 | magic, `LMEN` |
//! | 4 | 1 | version, 1 |
//! | 5 | 1 | kind: 1 commit, 2 checkpoint, 3 recovered, 7 block, 8 coverage; a seal: 4 rolled, 5 stopped, 6 superseded, 9 cleaned |
//! | 6 | 2 | shard |
//! | 8 | 4 | header CRC: CRC-32C of the file's salt and all the header but this field |
//! | 12 | 4 | entry CRC of the commit before, 0 for the first |
//! | 16 | 4 | length of the entry in bytes, a multiple of 8 |
//! | 20 | 4 | length of the table in bytes |
//! | 24 | 8 | CSN; that of the commit before for other kinds |
//! | 32 | 8 | epoch |
//! | 40 | 8 | time, ms since the Unix epoch |
//! | 48 | 8 | durable CSN: the newest commit known durable when this was written |
//! | 56 | 4 | key id, 0: not encrypted |
//! | 60 | 4 | CRC-32C of the table |
//!
//! The *entry CRC* identifies a commit: it is the CRC-32C of its header without header CRC and
//! durable CSN (bytes 0–7, 12–47, 56–63), and includes all content through the table's CRC. It is the
//! same in every copy of the commit. The *header CRC* binds an entry to one file, and can be checked
//! without the table.
//!
//! A checkpoint, a seal and a recovery's completion record are headers without a table. **They are
//! written only after everything before them in the file is durable**, so a valid one proves that.
//!
//! A segment holds blocks, the coverage of its partitions (`coverage.rs`) and its seal. A *block*
//! looks like a commit, but has the appends of many commits to one partition, with their envelopes.
//! All entries of a segment have the CSN and time of the last commit of the files that it was made
//! from, and its seal has that commit's entry CRC, which the next file continues. Blocks and coverages
//! have the entry CRC of the commit before those files. A segment is live only once it is durable.

mod batches;
mod body;
pub mod fuzzing;
mod packing;
mod row;

use logmill_model::{Csn, Epoch, ShardId, Timestamp, limits};

use super::coverage::{COVERAGE_BYTES, Coverage};
use super::file_header::Salt;
use super::layout::{array_at, u16_at, u32_at, u64_at};

pub(crate) use batches::BatchError;
pub(crate) use body::EntryBody;
pub(crate) use row::{EntryStamp, ROW_BYTES_MAX, ROW_BYTES_MIN, Row};

/// The size of an entry's header. Control entries consist of only a header.
pub(crate) const ENTRY_HEADER_BYTES: usize = 64;
/// The alignment of entries in a file, in bytes.
pub(crate) const ALIGNMENT: usize = 8;
pub(crate) const MAGIC: [u8; 4] = *b"LMEN";
const VERSION: u8 = 1;
const TABLE_BYTES_MAX: usize = limits::APPENDS_MAX * ROW_BYTES_MAX;

const _: () = assert!(limits::COMMIT_BYTES_MAX.is_multiple_of(ALIGNMENT));
const _: () = assert!(TABLE_BYTES_MAX < limits::COMMIT_BYTES_MAX);

/// An upper bound for the size of an entry with this many appends and bytes of batches. An entry may be appended only if that is
/// at most [`limits::COMMIT_BYTES_MAX`].
#[must_use]
pub const fn entry_bytes_max(appends: usize, batch_bytes: usize) -> usize {
    (ENTRY_HEADER_BYTES + appends * ROW_BYTES_MAX + batch_bytes).next_multiple_of(ALIGNMENT)
}

/// The kind of an entry in a log file.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Kind {
    /// One commit, with the batches that it appends.
    Commit,
    /// A checkpoint, which proves the last commit of an idle journal durable.
    Checkpoint,
    /// A seal, which ends the file.
    Seal(SealReason),
    /// A recovery's completion record: everything that this file supersedes has been copied to it.
    Recovered,
    /// In a segment, the batches that older commits appended to one partition.
    Block,
    /// In a segment, the offsets of each partition that it covers.
    Coverage,
}

/// The reason why a file was sealed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum SealReason {
    /// The journal moved on to a new file, which already exists.
    Rolled,
    /// The broker was shut down.
    Stopped,
    /// A recovery copied the rest of the file into a newer one.
    Superseded,
    /// The file is a segment, which the cleaner has completed.
    Cleaned,
}

/// All kinds, in the order of their codes from 1 on.
const KINDS: [Kind; 9] = [
    Kind::Commit,
    Kind::Checkpoint,
    Kind::Recovered,
    Kind::Seal(SealReason::Rolled),
    Kind::Seal(SealReason::Stopped),
    Kind::Seal(SealReason::Superseded),
    Kind::Block,
    Kind::Coverage,
    Kind::Seal(SealReason::Cleaned),
];

impl Kind {
    pub(crate) fn code(self) -> u8 {
        (1..).zip(KINDS).find(|(_, kind)| *kind == self).expect("all kinds are in the table").0
    }

    pub(crate) fn from_code(code: u8) -> Option<Self> {
        KINDS.get(usize::from(code).checked_sub(1)?).copied()
    }
}

/// The decoded header of an entry. The module's documentation has its layout.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct EntryHeader {
    pub(crate) kind: Kind,
    pub(crate) shard: ShardId,
    /// The entry CRC of the commit before this entry.
    pub(crate) prev_crc: u32,
    pub(crate) length: u32,
    pub(crate) table_bytes: u32,
    pub(crate) csn: Csn,
    pub(crate) epoch: Epoch,
    pub(crate) time: Timestamp,
    /// The newest commit that was known to be durable when this entry was written.
    pub(crate) durable_csn: Csn,
    pub(crate) table_crc: u32,
}

/// CRC-32C of an empty table.
pub(crate) const EMPTY_TABLE_CRC: u32 = 0;

impl EntryHeader {
    /// Encodes the header for the file with this `salt`. Also returns the entry CRC, which
    /// identifies the commit.
    pub(crate) fn encode(&self, salt: Salt) -> ([u8; ENTRY_HEADER_BYTES], u32) {
        let mut bytes = [0; ENTRY_HEADER_BYTES];
        bytes[..4].copy_from_slice(&MAGIC);
        bytes[4] = VERSION;
        bytes[5] = self.kind.code();
        bytes[6..8].copy_from_slice(&self.shard.0.to_le_bytes());
        bytes[12..16].copy_from_slice(&self.prev_crc.to_le_bytes());
        bytes[16..20].copy_from_slice(&self.length.to_le_bytes());
        bytes[20..24].copy_from_slice(&self.table_bytes.to_le_bytes());
        bytes[24..32].copy_from_slice(&self.csn.0.to_le_bytes());
        bytes[32..40].copy_from_slice(&self.epoch.0.to_le_bytes());
        bytes[40..48].copy_from_slice(&self.time.0.to_le_bytes());
        bytes[48..56].copy_from_slice(&self.durable_csn.0.to_le_bytes());
        bytes[60..].copy_from_slice(&self.table_crc.to_le_bytes());
        let header_crc = header_crc(salt, &bytes);
        bytes[8..12].copy_from_slice(&header_crc.to_le_bytes());
        (bytes, entry_crc(&bytes))
    }

    /// Decodes a header from the file with this `salt`, and checks everything that does not need
    /// the table. Also returns the entry CRC.
    pub(crate) fn decode(
        raw: &[u8; ENTRY_HEADER_BYTES],
        salt: Salt,
    ) -> Result<(Self, u32), EntryError> {
        if raw[..4] != MAGIC {
            return Err(EntryError::NotFound);
        }
        if u32_at(raw, 8) != header_crc(salt, raw) {
            return Err(EntryError::HeaderChecksum);
        }
        if raw[4] != VERSION || u32_at(raw, 56) != 0 {
            return Err(EntryError::UnknownVersion);
        }
        let header = Self {
            kind: Kind::from_code(raw[5]).ok_or(EntryError::UnknownKind)?,
            shard: ShardId(u16_at(raw, 6)),
            prev_crc: u32_at(raw, 12),
            length: u32_at(raw, 16),
            table_bytes: u32_at(raw, 20),
            csn: Csn(u64_at(raw, 24)),
            epoch: Epoch(u64_at(raw, 32)),
            time: Timestamp(u64_at(raw, 40)),
            durable_csn: Csn(u64_at(raw, 48)),
            table_crc: u32_at(raw, 60),
        };
        header.check_lengths()?;
        Ok((header, entry_crc(raw)))
    }

    /// Checks that the lengths of the entry and its table are within their limits, and suit its
    /// kind.
    fn check_lengths(&self) -> Result<(), EntryError> {
        let length = self.length as usize;
        if length > limits::COMMIT_BYTES_MAX || !length.is_multiple_of(ALIGNMENT) {
            return Err(EntryError::Length);
        }
        if self.table_bytes as usize > TABLE_BYTES_MAX || length < self.head_bytes() {
            return Err(EntryError::TableLength);
        }
        match self.kind {
            Kind::Commit | Kind::Block => Ok(()),
            Kind::Coverage if length == self.head_bytes() => Ok(()),
            Kind::Checkpoint | Kind::Recovered | Kind::Seal(_) if length == ENTRY_HEADER_BYTES => {
                Ok(())
            }
            _ => Err(EntryError::KindLength),
        }
    }

    /// The size of the entry's header and table, in bytes.
    fn head_bytes(&self) -> usize {
        ENTRY_HEADER_BYTES + self.table_bytes as usize
    }

    fn stamp(&self) -> EntryStamp {
        EntryStamp { csn: self.csn, time: self.time }
    }
}

// Both checksums first copy their input into one buffer, since each call of the checksum function
// costs more than copying a header.

/// Computes the entry CRC, which covers the header without the fields that differ between copies.
fn entry_crc(header: &[u8; ENTRY_HEADER_BYTES]) -> u32 {
    let mut input = [0; 52];
    input[..8].copy_from_slice(&header[..8]);
    input[8..44].copy_from_slice(&header[12..48]);
    input[44..].copy_from_slice(&header[56..]);
    crc32c::crc32c(&input)
}

/// Computes the header CRC, which covers the file's salt and all of the header but that CRC.
fn header_crc(salt: Salt, header: &[u8; ENTRY_HEADER_BYTES]) -> u32 {
    let mut input = [0; 76];
    input[..16].copy_from_slice(&salt.0);
    input[16..24].copy_from_slice(&header[..8]);
    input[24..].copy_from_slice(&header[12..]);
    crc32c::crc32c(&input)
}

/// The header and table of an entry, with valid checksums.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Head {
    pub(crate) header: EntryHeader,
    pub(crate) entry_crc: u32,
    /// The partition and envelope of each batch, if the entry is a commit or a block.
    pub(crate) rows: Vec<Row>,
    /// The covered offsets of each partition, if this is a coverage entry.
    pub(crate) coverage: Vec<Coverage>,
}

/// Why there is no intact entry at a position.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum EntryError {
    #[error("no entry found")]
    NotFound,
    #[error("the file ends within the entry")]
    Truncated,
    #[error("entry header checksum mismatch")]
    HeaderChecksum,
    #[error("the entry has an unknown version or flags")]
    UnknownVersion,
    #[error("the entry has an unknown kind")]
    UnknownKind,
    #[error("the entry has an invalid length")]
    Length,
    #[error("the entry's table has an invalid length")]
    TableLength,
    #[error("the entry's length does not match its kind")]
    KindLength,
    #[error("entry table checksum mismatch")]
    TableChecksum,
    #[error("the entry's table is invalid")]
    Table,
}

/// The result of decoding an entry's header and table from bytes that may be incomplete.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum DecodedHead {
    Head(Head),
    /// The input is too short; at least this many bytes are needed.
    Needs(usize),
    Bad(EntryError),
}

impl Head {
    /// Reads the header and table of the entry at the start of `bytes`.
    pub(crate) fn decode(bytes: &[u8], salt: Salt) -> DecodedHead {
        if bytes.len() < ENTRY_HEADER_BYTES {
            return DecodedHead::Needs(ENTRY_HEADER_BYTES);
        }
        let (header, entry_crc) = match EntryHeader::decode(&array_at(bytes, 0), salt) {
            Ok(decoded) => decoded,
            Err(what) => return DecodedHead::Bad(what),
        };
        let Some(table) = bytes.get(ENTRY_HEADER_BYTES..header.head_bytes()) else {
            return DecodedHead::Needs(header.head_bytes());
        };
        if crc32c::crc32c(table) != header.table_crc {
            return DecodedHead::Bad(EntryError::TableChecksum);
        }
        let mut head = Self { header, entry_crc, rows: Vec::new(), coverage: Vec::new() };
        let read = match header.kind {
            Kind::Coverage => head.read_coverage(table),
            _ => head.read_rows(table),
        };
        match read {
            Some(()) => DecodedHead::Head(head),
            None => DecodedHead::Bad(EntryError::Table),
        }
    }

    fn read_rows(&mut self, mut table: &[u8]) -> Option<()> {
        self.rows.reserve(limits::APPENDS_MAX.min(table.len() / ROW_BYTES_MIN));
        while !table.is_empty() && self.rows.len() < limits::APPENDS_MAX {
            self.rows.push(Row::decode(self.header.stamp(), &mut table)?);
        }
        table.is_empty().then_some(())
    }

    fn read_coverage(&mut self, table: &[u8]) -> Option<()> {
        let (rows, rest) = table.as_chunks::<COVERAGE_BYTES>();
        self.coverage = rows.iter().map(Coverage::decode).collect::<Option<_>>()?;
        rest.is_empty().then_some(())
    }
}

#[cfg(test)]
mod tests;
