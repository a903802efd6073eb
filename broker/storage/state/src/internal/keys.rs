//! The internal topics `_keys` and `_claims`, which store idempotency keys.
//!
//! Each *owner* of keys has its own partition: a topic, or a consumer, whose keys are called
//! *claims*. A key is *taken* for a period, the owner's *window*. A record of these
//! topics is a *page* of many keys.
//!
//! A page is never changed or deleted by another record: it expires when the partition's start
//! moves past it. Its record has no key. After its type and version, the value has one byte that is
//! 1 if the page is [complete](KeyPage::is_complete), and then for each key:
//!
//! | bytes | field |
//! |---:|---|
//! | 12 | fingerprint |
//! | 1 to 10 each | time, topic, partition, offset |
//!
//! Each number is the wrapping difference from that of the previous key, or from 0, as a zigzag
//! varint of Protocol Buffers. A key usually takes 16 to 20 bytes.

use bytes::BufMut;
use logmill_model::{Error, Offset, PartitionId, Record, RecordBatch, Timestamp, TopicId, varint};

use super::{Kind, RecordPosition};
use crate::fingerprints::Fingerprint;

const PAGE: Kind = Kind(20, "page of keys");
/// The maximum number of keys in one page. At their largest, they take 832 KiB.
const PAGE_KEYS_MAX: usize = 16 << 10;

/// An idempotency key that is taken, with the record that has taken it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StoredKey {
    /// The hash of the key.
    pub fingerprint: Fingerprint,
    /// The position of the record that has taken the key.
    pub record: RecordPosition,
    /// When the key's window began. A time after that of the commit which stores the key stands for
    /// that commit's time.
    pub time: Timestamp,
}

impl StoredKey {
    /// The placeholder for the [`time`](Self::time) of a key whose window begins with the commit
    /// that stores it.
    pub const TIME_OF_ENTRY: Timestamp = Timestamp(u64::MAX);

    /// Creates a value that frees a claimed key again when it is stored. It is recognized by its
    /// record position in `_claims`, which no real claim can have, since no lane reads that topic.
    pub fn release(fingerprint: Fingerprint) -> Self {
        let partition = PartitionId::new(TopicId::CLAIMS, 0);
        let record = RecordPosition { partition, offset: Offset::ZERO };
        Self { fingerprint, record, time: Self::TIME_OF_ENTRY }
    }

    /// Whether this value [frees](Self::release) its key instead of taking it.
    #[inline]
    pub fn is_release(&self) -> bool {
        self.record.partition.topic == TopicId::CLAIMS
    }

    /// Returns the numeric fields in their stored order.
    fn numbers(&self) -> [u64; 4] {
        let RecordPosition { partition, offset } = self.record;
        [self.time.0, partition.topic.0, partition.index.into(), offset.0]
    }
}

/// A record of `_keys` or `_claims`, with a list of idempotency keys.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct KeyPage {
    pub keys: Vec<StoredKey>,
    /// Whether this page and the earlier ones together have all keys that their owner had before
    /// the page's commit. It is false if further pages of the same save follow.
    pub is_complete: bool,
}

impl KeyPage {
    /// The most that one key takes in a page, in bytes: its fingerprint and four varints.
    pub(crate) const KEY_BYTES_MAX: usize = 12 + 4 * 10;
    /// The fewest keys that fill a batch of pages.
    pub(crate) const BATCH_KEYS_MIN: usize = PAGE_KEYS_MAX;
    /// An upper bound on what a page and its batch take besides the keys, in bytes.
    pub(crate) const FIXED_BYTES_MAX: usize = 64;

    /// Encodes keys as the records of one or more pages, of which only the last is complete.
    pub fn encode(keys: impl Iterator<Item = StoredKey>) -> Vec<Record> {
        let mut keys = keys.peekable();
        let mut records = Vec::new();
        while records.is_empty() || keys.peek().is_some() {
            let mut body = vec![0];
            let mut previous = [0; 4];
            for key in keys.by_ref().take(PAGE_KEYS_MAX) {
                body.put_slice(&key.fingerprint.0);
                for (number, previous) in key.numbers().into_iter().zip(&mut previous) {
                    put_zigzag(&mut body, number.wrapping_sub(*previous).cast_signed());
                    *previous = number;
                }
            }
            body[0] = keys.peek().is_none().into();
            records.push(Record { value: Some(PAGE.value(&body)), ..Record::default() });
        }
        records
    }

    /// Decodes each record of a batch as a page.
    ///
    /// # Errors
    /// [`Error::Layout`] if a record is malformed.
    pub fn decode_batch(batch: &RecordBatch) -> Result<Vec<Self>, Error> {
        let records = batch.decompressed()?;
        records.iter().map(|record| Self::decode(record.value)).collect()
    }

    fn decode(value: Option<&[u8]>) -> Result<Self, Error> {
        let body = PAGE.body(value.ok_or_else(|| PAGE.bad("missing value"))?)?;
        Self::from_body(body).ok_or_else(|| PAGE.bad("truncated or out of range"))
    }

    /// Decodes the part of a page's value after its type and version. Returns `None` if it is
    /// malformed.
    fn from_body(body: &[u8]) -> Option<Self> {
        let (flag, mut body) = body.split_first().filter(|(flag, _)| **flag <= 1)?;
        let mut keys = Vec::with_capacity(body.len() / 16);
        let mut numbers = [0_u64; 4];
        while !body.is_empty() {
            let (fingerprint, rest) = body.split_first_chunk()?;
            body = rest;
            for number in &mut numbers {
                *number = number.wrapping_add_signed(get_zigzag(&mut body)?);
            }
            let [time, topic, index, offset] = numbers;
            let partition = PartitionId::new(TopicId(topic), u32::try_from(index).ok()?);
            keys.push(StoredKey {
                fingerprint: Fingerprint(*fingerprint),
                record: RecordPosition { partition, offset: Offset(offset) },
                time: Timestamp(time),
            });
        }
        Some(Self { keys, is_complete: *flag == 1 })
    }
}

fn put_zigzag(bytes: &mut Vec<u8>, number: i64) {
    varint::put(bytes, (number << 1 ^ number >> 63).cast_unsigned());
}

fn get_zigzag(bytes: &mut &[u8]) -> Option<i64> {
    let zigzag: u64 = varint::get(bytes)?;
    Some((zigzag >> 1).cast_signed() ^ -(zigzag & 1).cast_signed())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key((time, topic, index, offset): (u64, u64, u32, u64)) -> StoredKey {
        let partition = PartitionId::new(TopicId(topic), index);
        let record = RecordPosition { partition, offset: Offset(offset) };
        StoredKey { fingerprint: Fingerprint(*b"fingerprint."), record, time: Timestamp(time) }
    }

    fn round_trip(keys: &[StoredKey]) -> Vec<KeyPage> {
        let records = KeyPage::encode(keys.iter().copied());
        records.iter().map(|record| KeyPage::decode(record.value.as_deref()).unwrap()).collect()
    }

    #[test]
    fn a_page_has_golden_bytes() {
        let keys = [key((100, 33, 2, 5)), key((100, 33, 1, 6))];
        let value = KeyPage::encode(keys.into_iter()).remove(0).value.unwrap();
        let expected = b"\x14\x01\x01fingerprint.\xc8\x01\x42\x04\x0afingerprint.\x00\x00\x01\x02";
        assert_eq!(&value[..], expected);
        for bad in [&value[..value.len() - 1], b"\x14\x01", b"\x14\x01\x02", b"\x15\x01\x01"] {
            assert!(KeyPage::decode(Some(bad)).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn only_the_last_page_is_complete() {
        for (count, expected) in [(0, &[true][..]), (PAGE_KEYS_MAX + 1, &[false, true])] {
            let pages = round_trip(&vec![key((1, 2, 3, 4)); count]);
            assert_eq!(Vec::from_iter(pages.iter().map(|page| page.is_complete)), expected);
            assert_eq!(pages.iter().map(|page| page.keys.len()).sum::<usize>(), count);
        }
    }

    proptest! {
        #[test]
        fn any_numbers_survive(keys in prop::collection::vec(any::<(u64, u64, u32, u64)>().prop_map(key), 0..9)) {
            prop_assert_eq!(&round_trip(&keys)[0].keys, &keys);
        }
    }
}
