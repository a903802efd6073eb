//! `_discards`: the ranges of offsets that clients have discarded.

use bytes::{Buf as _, BufMut as _};
use logmill_model::{Error, Offset, PartitionId, Record};

use super::{Kind, PARTITION_BYTES, get_partition, put_partition};

const RANGE: Kind = Kind(36, "discarded range");

/// A range of discarded offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiscardsRecord {
    /// The partition.
    pub partition: PartitionId,
    /// The first offset.
    pub start: Offset,
    /// The offset after the last one. None if an earlier range has absorbed it, or its topic was deleted.
    pub end: Option<Offset>,
}

impl DiscardsRecord {
    /// Encodes the record to append.
    pub fn encode(&self) -> Record {
        let mut key = Vec::new();
        put_partition(&mut key, self.partition);
        key.put_u64(self.start.0);
        RANGE.record(key, self.end.as_ref())
    }

    /// Decodes a record of `_discards`.
    ///
    /// # Errors
    /// [`Error::Layout`].
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
        let key = key.filter(|key| key.len() == PARTITION_BYTES + 8);
        let mut key = key.ok_or_else(|| RANGE.bad("invalid key length"))?;
        let partition = get_partition(&mut key);
        Ok(Self { partition, start: Offset(key.get_u64()), end: RANGE.decode(value)? })
    }
}
