//! *Control entries*: entries that consist of only a header, and prove that the entries before them
//! in their file are durable. A *checkpoint* does only that, a *seal* also ends the file, and a
//! *completion record* ends the commits that a recovery has copied.
//!
//! A commit's *entry CRC* is the checksum that identifies it. Every entry repeats the entry CRC of
//! the commit before it, so that the entries form a chain.

use logmill_model::{Csn, Timestamp};

use super::entry::{EMPTY_TABLE_CRC, ENTRY_HEADER_BYTES, EntryHeader, Kind};
use super::file_header::FileHeader;

/// The sequence number, entry CRC and time of a commit: everything that the next entry needs in
/// order to continue the chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct CommitInfo {
    pub(crate) csn: Csn,
    /// The commit's entry CRC; 0 if the commit is lost, and before the first commit of a log.
    pub(crate) entry_crc: u32,
    pub(crate) time: Timestamp,
}

impl CommitInfo {
    /// Whether the next entry can be checked against this commit. That is impossible only if the
    /// commit is lost, so that its entry CRC is unknown.
    pub(crate) fn is_chained(self) -> bool {
        self.entry_crc != 0 || self.csn == Csn::ZERO
    }
}

/// Encodes a control entry of this `kind` that follows the commit `newest`, for the file with this
/// `header`. `durable_csn` is the newest commit that the entry declares durable.
pub(crate) fn control_entry(
    kind: Kind,
    newest: CommitInfo,
    durable_csn: Csn,
    header: &FileHeader,
) -> [u8; ENTRY_HEADER_BYTES] {
    let entry = EntryHeader {
        kind,
        shard: header.shard,
        prev_crc: newest.entry_crc,
        length: u32::try_from(ENTRY_HEADER_BYTES).expect("a header is 64 bytes"),
        table_bytes: 0,
        csn: newest.csn,
        epoch: header.epoch,
        time: newest.time,
        durable_csn,
        table_crc: EMPTY_TABLE_CRC,
    };
    entry.encode(header.salt).0
}
