//! Marks: entries without appends, which seal a file or prove that earlier entries are durable.

use logmill_model::{Csn, Timestamp};

use super::entry::{EMPTY_TABLE_CRC, ENTRY_HEADER_BYTES, EntryHeader, Kind};
use super::file_header::FileHeader;

/// The newest commit, whose entry CRC the next one contains.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct Newest {
    pub(crate) csn: Csn,
    pub(crate) entry_crc: u32,
    pub(crate) time: Timestamp,
}

impl Newest {
    /// Whether its entry CRC is known. It is 0 when the commit is lost, and in an empty journal.
    pub(crate) fn is_chained(self) -> bool {
        self.entry_crc != 0 || self.csn == Csn::ZERO
    }
}

/// The bytes of a mark for a file with this header.
pub(crate) fn mark(
    kind: Kind,
    newest: Newest,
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
