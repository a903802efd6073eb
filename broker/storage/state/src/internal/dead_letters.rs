//! The internal topic `_letters`: the status of dead letters.
//!
//! A dead letter is open by default; a redrive or a purge changes its status. A record has the
//! statuses of a *block* of [`StatusBlock::BLOCK_OFFSETS`] offsets of a dead-letter partition, so
//! millions of dead letters take two bits each in the log and in memory.
//!
//! # Layout of a value, version 1
//!
//! | at | bytes | field |
//! |---:|---:|---|
//! | 0 | 1 | type, 22 |
//! | 1 | 1 | version, 1 |
//! | 2 | up to 1024 | two bits per offset of the block, lowest bits first: 0 open, 1 redriven, 2 purged, 3 closed and [removed](crate::maintenance::closed_letters). Trailing zero bytes are omitted |

use std::ops::Range;

use bytes::{Buf, BufMut};
use logmill_model::{Error, Offset, PartitionId, Record};
use logmill_wire::DeadLetterStatus;

use super::{Kind, PARTITION_BYTES, get_partition, put_partition};

const STATUSES: Kind = Kind(22, "letters record");
/// The size of a record's key: the partition and the block number.
const KEY_BYTES: usize = PARTITION_BYTES + 8;
const STATUSES_PER_BYTE: u64 = 4;
/// A mask that selects the lower bit of each of the four statuses in a byte.
const LOWER: u8 = 0b0101_0101;
/// The two bits of a dead letter that was redriven or purged, and has since been removed.
const REMOVED: u8 = 0b11;

/// The statuses of the dead letters in one block of a partition.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct StatusBlock {
    /// Two bits for each offset, which are [`REMOVED`] or an index into [`DeadLetterStatus::ALL`].
    /// Trailing zero bytes are omitted.
    packed: Vec<u8>,
}

/// A record of `_letters`, which replaces or deletes the statuses of one block.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DeadLettersRecord {
    /// The partition of the dead-letter topic.
    pub partition: PartitionId,
    /// The number of the block: its first offset divided by [`StatusBlock::BLOCK_OFFSETS`].
    pub block: u64,
    /// The statuses of the block; `None` deletes the record, once the block's dead letters no
    /// longer exist.
    pub statuses: Option<StatusBlock>,
}

impl StatusBlock {
    /// The number of offsets in a block.
    pub const BLOCK_OFFSETS: u64 = 4096;
    /// The maximum size of a block's packed statuses, in bytes.
    pub const BYTES_MAX: usize = (Self::BLOCK_OFFSETS / STATUSES_PER_BYTE) as usize;

    /// Returns the number of the block that contains an offset.
    pub fn block_of(offset: Offset) -> u64 {
        offset.0 / Self::BLOCK_OFFSETS
    }

    /// Returns the offsets of the block with this number.
    pub fn offsets(block: u64) -> impl Iterator<Item = Offset> {
        (0..Self::BLOCK_OFFSETS).map(move |index| Offset(block * Self::BLOCK_OFFSETS + index))
    }

    /// Returns the status of the dead letter at `offset`, which must be in this block. A removed one
    /// counts as purged.
    pub fn status(&self, offset: Offset) -> DeadLetterStatus {
        match self.code(offset) {
            REMOVED => DeadLetterStatus::Purged,
            code => DeadLetterStatus::ALL[usize::from(code)],
        }
    }

    /// Whether the dead letter at `offset`, which must be in this block, is removed.
    pub fn is_removed(&self, offset: Offset) -> bool {
        self.code(offset) == REMOVED
    }

    /// Whether any dead letter of the block is removed.
    pub fn has_removed(&self) -> bool {
        self.packed.iter().any(|byte| byte & (byte >> 1) & LOWER != 0)
    }

    /// Whether any dead letter is redriven that was not in the `earlier` statuses of the block.
    pub fn has_redriven_since(&self, earlier: &Self) -> bool {
        let redriven = |byte: u8| byte & !(byte >> 1) & LOWER;
        let earlier = earlier.packed.iter().copied().chain(std::iter::repeat(0));
        self.packed.iter().zip(earlier).any(|(now, then)| redriven(*now) & !redriven(then) != 0)
    }

    /// Sets the status of the dead letter at `offset`, which must be in this block.
    pub fn set(&mut self, offset: Offset, status: DeadLetterStatus) {
        self.set_code(offset, status as u8);
    }

    /// Marks the dead letter at `offset`, which must be in this block, as removed.
    pub fn remove(&mut self, offset: Offset) {
        self.set_code(offset, REMOVED);
    }

    fn code(&self, offset: Offset) -> u8 {
        let (byte, shift) = Self::locate(offset);
        self.packed.get(byte).map_or(0, |byte| (byte >> shift) & 0b11)
    }

    fn set_code(&mut self, offset: Offset, code: u8) {
        let (byte, shift) = Self::locate(offset);
        if self.packed.len() <= byte {
            self.packed.resize(byte + 1, 0);
        }
        self.packed[byte] = (self.packed[byte] & !(0b11 << shift)) | (code << shift);
        while self.packed.last() == Some(&0) {
            self.packed.pop();
        }
    }

    /// Counts the dead letters that are redriven or purged, in a range of offsets relative to the
    /// block's first.
    pub fn count_not_open(&self, within: Range<u64>) -> u64 {
        let mut count = 0;
        for (byte, index) in self.packed.iter().zip(0_u64..) {
            let first = index * STATUSES_PER_BYTE;
            // The lower bit of each status is set if either of its bits is.
            let not_open = (byte | (byte >> 1)) & LOWER;
            if within.start <= first && first + STATUSES_PER_BYTE <= within.end {
                count += u64::from(not_open.count_ones());
                continue;
            }
            for slot in 0..STATUSES_PER_BYTE {
                if within.contains(&(first + slot)) {
                    count += u64::from((not_open >> (2 * slot)) & 1);
                }
            }
        }
        count
    }

    /// Returns the size of the packed statuses, in bytes.
    pub fn bytes(&self) -> usize {
        self.packed.len()
    }

    /// Returns the index of the byte that has an offset's status, and the position of its lower bit
    /// in that byte.
    fn locate(offset: Offset) -> (usize, u32) {
        let index = offset.0 % Self::BLOCK_OFFSETS;
        let byte = usize::try_from(index / STATUSES_PER_BYTE).expect("a block has few bytes");
        (byte, 2 * u32::try_from(index % STATUSES_PER_BYTE).expect("a byte has four statuses"))
    }
}

impl DeadLettersRecord {
    /// Encodes this value as a record to append to `_letters`.
    pub fn encode(&self) -> Record {
        let mut key = Vec::with_capacity(KEY_BYTES);
        put_partition(&mut key, self.partition);
        key.put_u64(self.block);
        let value = self.statuses.as_ref().map(|statuses| STATUSES.value(&statuses.packed));
        Record { key: Some(key.into()), value, ..Record::default() }
    }

    /// Decodes a record of `_letters`.
    ///
    /// # Errors
    /// [`Error::Layout`] if the key or the value is malformed.
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
        let mut key = key
            .filter(|key| key.len() == KEY_BYTES)
            .ok_or_else(|| STATUSES.bad("invalid key length"))?;
        let partition = get_partition(&mut key);
        let block = key.get_u64();
        if block > StatusBlock::block_of(Offset(u64::MAX)) {
            return Err(STATUSES.bad("block out of range"));
        }

        let Some(value) = value else { return Ok(Self { partition, block, statuses: None }) };
        let packed = STATUSES.body(value)?;
        if packed.len() > StatusBlock::BYTES_MAX {
            return Err(STATUSES.bad("too many marks"));
        }
        if packed.last() == Some(&0) {
            return Err(STATUSES.bad("trailing zero bytes"));
        }
        Ok(Self { partition, block, statuses: Some(StatusBlock { packed: packed.to_vec() }) })
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;
    use proptest::prelude::*;

    use super::*;

    const ALL: Range<u64> = 0..StatusBlock::BLOCK_OFFSETS;

    fn decoded(record: &Record) -> Result<DeadLettersRecord, Error> {
        DeadLettersRecord::decode(record.key.as_deref(), record.value.as_deref())
    }

    #[test]
    fn statuses_have_golden_bytes() {
        let mut statuses = StatusBlock::default();
        statuses.set(Offset(4096 + 1), DeadLetterStatus::Redriven);
        statuses.set(Offset(4096 + 3), DeadLetterStatus::Purged);
        statuses.set(Offset(4096 + 8), DeadLetterStatus::Redriven);
        let partition = PartitionId::new(TopicId(0x0102), 3);
        let mut dead_letters = DeadLettersRecord { partition, block: 1, statuses: Some(statuses) };
        let record = dead_letters.encode();
        assert_eq!(
            record.key.as_deref(),
            Some(&b"\0\0\0\0\0\0\x01\x02\0\0\0\x03\0\0\0\0\0\0\0\x01"[..])
        );
        assert_eq!(record.value.as_deref(), Some(&b"\x16\x01\x84\0\x01"[..]));
        assert_eq!(decoded(&record), Ok(dead_letters.clone()));
        dead_letters.statuses = None;
        assert_eq!(dead_letters.encode().value, None);
        assert_eq!(decoded(&dead_letters.encode()), Ok(dead_letters));
        let key = record.key.as_deref();
        let long = [&[22, 1][..], &[1; 1025]].concat();
        for bad in [&b"\x16"[..], b"\x15\x01", b"\x16\x02", b"\x16\x01\x01\0", &long] {
            assert!(DeadLettersRecord::decode(key, Some(bad)).is_err(), "{bad:?}");
        }
        for bad in [None, Some(&[0; 19][..]), Some(&[0; 21]), Some(&[0xff; 20])] {
            assert!(DeadLettersRecord::decode(bad, None).is_err(), "{bad:?}");
        }
    }

    #[test]
    fn a_removed_dead_letter_has_both_bits_and_is_not_open() {
        let mut statuses = StatusBlock::default();
        statuses.set(Offset(0), DeadLetterStatus::Redriven);
        statuses.set(Offset(1), DeadLetterStatus::Purged);
        assert!(!statuses.has_removed());
        statuses.remove(Offset(0));
        assert!(statuses.has_removed() && statuses.is_removed(Offset(0)));
        assert!(!statuses.is_removed(Offset(1)));
        assert_eq!(statuses.count_not_open(ALL), 2);

        let partition = PartitionId::new(TopicId(20), 0);
        let dead_letters = DeadLettersRecord { partition, block: 0, statuses: Some(statuses) };
        assert_eq!(dead_letters.encode().value.as_deref(), Some(&b"\x16\x01\x0b"[..]));
        assert_eq!(decoded(&dead_letters.encode()), Ok(dead_letters));
    }

    #[test]
    fn redriven_dead_letters_take_two_bits_each() {
        let mut statuses = StatusBlock::default();
        (0..4096).for_each(|at| statuses.set(Offset(at), DeadLetterStatus::Redriven));
        assert_eq!(
            (statuses.bytes(), statuses.count_not_open(ALL)),
            (StatusBlock::BYTES_MAX, 4096)
        );
        (0..4096).for_each(|at| statuses.set(Offset(at), DeadLetterStatus::Open));
        assert_eq!(statuses, StatusBlock::default());
    }

    proptest! {
        #[test]
        fn statuses_behave_like_a_list(
            set in proptest::collection::vec((0..4096_u64, 0..3_u8), 0..40),
            from in 0..4096_u64,
            length in 0..4096_u64,
        ) {
            let status = |code| match code {
                0 => DeadLetterStatus::Open,
                1 => DeadLetterStatus::Redriven,
                _ => DeadLetterStatus::Purged,
            };
            let mut statuses = StatusBlock::default();
            let mut model = vec![DeadLetterStatus::Open; 4096];
            for (at, code) in set {
                statuses.set(Offset(7 * StatusBlock::BLOCK_OFFSETS + at), status(code));
                model[at as usize] = status(code);
            }
            for (at, status) in model.iter().enumerate() {
                prop_assert_eq!(statuses.status(Offset(at as u64)), *status);
            }
            let within = from..(from + length).min(4096);
            let counted = within.clone().filter(|at| model[*at as usize] != DeadLetterStatus::Open);
            prop_assert_eq!(statuses.count_not_open(within), counted.count() as u64);
            let partition = PartitionId::new(TopicId(20), 0);
            let dead_letters = DeadLettersRecord { partition, block: 7, statuses: Some(statuses) };
            prop_assert_eq!(decoded(&dead_letters.encode()), Ok(dead_letters));
        }
    }
}
