//! The position of a copy of module state in its partition of `_state`, and the stored form of that
//! position.
//!
//! Lanes apply their commits in any order, and a checkpoint is read while they run. So a copy of
//! the state has every change before an offset `low`, and some of those before an offset `high`.
//! Applying the log from `low` on makes it exact, because each record holds a whole value.

use std::collections::BTreeMap;
use std::ops::Range;

use logmill_model::{Csn, Offset, PartitionId, Timestamp, TopicId};

/// The version of the layout of caches and checkpoints. Any with another version are ignored, and
/// rebuilt.
const VERSION: u64 = 1;

/// The set of offsets of `_state` whose changes a state has applied.
#[derive(Debug, Default)]
pub(crate) struct Applied {
    /// Every offset before this one is applied.
    pub(crate) low: Offset,
    /// No offset from this one on is applied.
    pub(crate) high: Offset,
    /// The end of each applied range after `low`, by its start. No two ranges are adjacent.
    ahead: BTreeMap<Offset, Offset>,
}

impl Applied {
    /// Adds a range of offsets, and merges it with the adjacent ones.
    pub(crate) fn add(&mut self, offsets: Range<Offset>) {
        let Range { start, end } = offsets;
        self.high = self.high.max(end);
        let end = self.ahead.remove(&end).unwrap_or(end);
        if start <= self.low {
            self.low = self.low.max(end);
            return;
        }
        let before = self.ahead.range(..start).next_back().filter(|(_, end)| **end == start);
        let start = before.map_or(start, |(start, _)| *start);
        self.ahead.insert(start, end);
    }
}

impl From<Stamp> for Applied {
    fn from(stamp: Stamp) -> Self {
        Self { low: stamp.low, high: stamp.high, ahead: BTreeMap::new() }
    }
}

/// The position of a stored copy of the state, with the identity of the log's batch that ends at
/// `high`. The identity shows whether the copy was made from this log: a restored log reuses
/// offsets and commit numbers, but not with the same time and contents.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Stamp {
    /// The copy has every change before this offset.
    pub(crate) low: Offset,
    /// The copy has no change from this offset on.
    pub(crate) high: Offset,
    /// The CSN of the batch that ends at `high`.
    pub(crate) csn: Csn,
    /// The append time of the batch that ends at `high`.
    pub(crate) time: Timestamp,
    /// The CRC-32C of the batch that ends at `high`, continued over the cluster's ID.
    pub(crate) crc: u64,
    /// The number of offsets in the partition whose loss an operator has accepted. A copy from
    /// before such a loss must not be used: it may have changes of commits whose cursors are lost.
    pub(crate) lost: u64,
}

/// Encodes the version, a stamp and further numbers as big-endian u64s, followed by a CRC-32C.
pub(crate) fn seal(stamp: Stamp, rest: impl IntoIterator<Item = u64>) -> Vec<u8> {
    let Stamp { low, high, csn, time, crc, lost } = stamp;
    let words = [VERSION, low.0, high.0, csn.0, time.0, crc, lost].into_iter().chain(rest);
    let mut bytes: Vec<u8> = words.flat_map(u64::to_be_bytes).collect();
    let crc = crc32c::crc32c(&bytes);
    bytes.extend(crc.to_be_bytes());
    bytes
}

/// Decodes the result of [`seal`] to the stamp and the further numbers. Returns `None` if the bytes
/// are damaged, or of another version.
pub(crate) fn unseal(bytes: &[u8]) -> Option<(Stamp, Vec<u64>)> {
    let (bytes, crc) = bytes.split_last_chunk::<4>()?;
    if crc32c::crc32c(bytes) != u32::from_be_bytes(*crc) {
        return None;
    }
    let words: Vec<u64> =
        bytes.as_chunks::<8>().0.iter().copied().map(u64::from_be_bytes).collect();
    let (head, rest) = words.split_first_chunk::<7>()?;
    let [version, low, high, csn, time, crc, lost] = *head;
    if version != VERSION {
        return None;
    }
    let stamp = Stamp {
        low: Offset(low),
        high: Offset(high),
        csn: Csn(csn),
        time: Timestamp(time),
        crc,
        lost,
    };
    Some((stamp, rest.to_vec()))
}

/// Converts a lane's source partition to two numbers for [`seal`]: its topic ID and its index.
pub(crate) fn words_of(source: PartitionId) -> [u64; 2] {
    [source.topic.0, u64::from(source.index)]
}

/// Converts the numbers from [`words_of`] back to a source partition.
pub(crate) fn source_of(topic: u64, index: u64) -> PartitionId {
    PartitionId::new(TopicId(topic), index as u32)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_low_offset_is_the_first_gap(order in Just((0..12).collect::<Vec<u64>>()).prop_shuffle()) {
            let mut applied = Applied::default();
            for (count, start) in order.iter().enumerate() {
                applied.add(Offset(*start)..Offset(start + 1));
                let done = &order[..=count];
                prop_assert_eq!(Some(applied.low.0), (0..=12).find(|start| !done.contains(start)));
                prop_assert_eq!(applied.high.0, done.iter().max().unwrap() + 1);
            }
            prop_assert!(applied.ahead.is_empty());
        }
    }
}
