//! The internal topic `_discards`: the offsets of *discarded* records, which the readers that
//! opt in treat as deleted. Each of its records is one range of offsets.

use bytes::{Buf as _, BufMut as _};
use logmill_model::{Error, Offset, PartitionId, Record};

use super::{Kind, PARTITION_BYTES, get_partition, put_partition};

const RANGE: Kind = Kind(36, "discarded range");

/// A record of `_discards`, which sets or deletes one range of discarded offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct DiscardsRecord {
    /// The partition that has the discarded records.
    pub partition: PartitionId,
    /// The first offset of the range. Together with the partition, it is the record's key.
    pub start: Offset,
    /// The offset after the last one of the range. `None` deletes the range, because an earlier one
    /// has absorbed it, or its topic was deleted.
    pub end: Option<Offset>,
}

impl DiscardsRecord {
    /// Encodes this value as a record to append to `_discards`.
    pub fn encode(&self) -> Record {
        let mut key = Vec::new();
        put_partition(&mut key, self.partition);
        key.put_u64(self.start.0);
        RANGE.record(key, self.end.as_ref())
    }

    /// Decodes a record of `_discards`.
    ///
    /// # Errors
    /// [`Error::Layout`] if the key or the value is malformed.
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
        let key = key.filter(|key| key.len() == PARTITION_BYTES + 8);
        let mut key = key.ok_or_else(|| RANGE.bad("invalid key length"))?;
        let partition = get_partition(&mut key);
        Ok(Self { partition, start: Offset(key.get_u64()), end: RANGE.decode(value)? })
    }
}
