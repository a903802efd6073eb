//! `_claims`: claimed idempotency keys, one partition per deployment.
//!
//! Claims are never changed or deleted by a record: they expire when the partition's start moves past
//! them. The time of a claim is that of its entry, unless a repair has made it.

use bytes::{Buf, BufMut, Bytes};
use logmill_model::{Error, Offset, PartitionId, Record, Timestamp};

use super::{Kind, PARTITION_BYTES, get_partition, put_partition};

const CLAIM: Kind = Kind(20, "claim record");
const CLAIM_BYTES: usize = PARTITION_BYTES + 8;

/// The record that claimed a key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClaimRecord {
    /// The record's partition.
    pub source: PartitionId,
    /// The record's offset.
    pub offset: Offset,
    /// When its window began, if that was before it was written.
    pub time: Option<Timestamp>,
}

impl ClaimRecord {
    /// Encodes the record to append.
    pub fn encode(&self, key: Bytes) -> Record {
        let mut claim = Vec::with_capacity(CLAIM_BYTES);
        put_partition(&mut claim, self.source);
        claim.put_u64(self.offset.0);
        if let Some(time) = self.time {
            claim.put_u64(time.0);
        }
        Record { key: Some(key), value: Some(CLAIM.value(&claim)), ..Record::default() }
    }

    /// Decodes a record of `_claims`: the claimed key and the record that claimed it.
    ///
    /// # Errors
    /// [`Error::Layout`].
    pub fn decode<'a>(
        key: Option<&'a [u8]>,
        value: Option<&[u8]>,
    ) -> Result<(&'a [u8], Self), Error> {
        let key = key.ok_or_else(|| CLAIM.bad("missing key"))?;
        let mut claim = CLAIM.body(value.ok_or_else(|| CLAIM.bad("missing value"))?)?;
        if ![CLAIM_BYTES, CLAIM_BYTES + 8].contains(&claim.len()) {
            return Err(CLAIM.bad("invalid length"));
        }
        let source = get_partition(&mut claim);
        let offset = Offset(claim.get_u64());
        Ok((key, Self { source, offset, time: claim.try_get_u64().ok().map(Timestamp) }))
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;

    use super::*;

    #[test]
    fn a_claim_has_golden_bytes() {
        let claim = ClaimRecord {
            source: PartitionId::new(TopicId(0x0102), 3),
            offset: Offset(0x0405),
            time: None,
        };
        let record = claim.encode(Bytes::from_static(b"\xffkey"));
        let value = record.value.clone().unwrap();
        assert_eq!(&value[..], &b"\x14\x01\0\0\0\0\0\0\x01\x02\0\0\0\x03\0\0\0\0\0\0\x04\x05"[..]);
        let read = ClaimRecord::decode(record.key.as_deref(), record.value.as_deref());
        assert_eq!(read, Ok((&b"\xffkey"[..], claim)));
        let mut longer = value.to_vec();
        longer.push(0);
        for bad in [&value[..21], &longer, b"\x14\x02", b"\x15\x01", b""] {
            assert!(ClaimRecord::decode(Some(b"k"), Some(bad)).is_err(), "{bad:?}");
        }
        assert!(ClaimRecord::decode(None, Some(&value)).is_err());
        assert!(ClaimRecord::decode(Some(b"k"), None).is_err());
    }
}
