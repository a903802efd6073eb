//! The records of the internal topic `_segments`: changes to the log's files, and where partitions
//! start.
//!
//! The log is a sequence of *entries*, each a commit with a sequence number (CSN). They are first
//! written to *journal files*. The log cleaner later rewrites old files as *segments*.
//!
//! Journal files are found by listing their directory. This topic records everything else: segments
//! that replaced older files, files that were removed because none of their entries were needed,
//! partition starts that retention moved, losses in corrupt files that an operator accepted,
//! corrections of the time, the split that created a shard, and the progress of full passes.

use serde::{Deserialize, Serialize};

use super::{Kind, key_parts};
use crate::{Csn, Error, Offset, PartitionId, Record, Timestamp, TopicId};

const START: Kind = Kind(5, "start");
const SEGMENT: Kind = Kind(6, "segment");
const REMOVED: Kind = Kind(7, "removed");
const ACCEPTED: Kind = Kind(8, "accepted");
const TIME: Kind = Kind(13, "time");
const SPLIT: Kind = Kind(14, "split");
const PASS: Kind = Kind(17, "full pass");

/// The start of a partition after retention has removed records. It also proves that the
/// partition's end is not lower, so offsets are not reused after all records have expired.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct StartRecord {
    /// The first offset of the partition that can still be read.
    pub offset: Offset,
    /// The offset from which the removed part of the partition held only transaction markers and
    /// aborted records, so that a reader there has missed nothing. With `None`, any removed offset
    /// may have had a record.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub empty_from: Option<Offset>,
    /// The append time of the last removed record, if it is known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_ts: Option<Timestamp>,
}

impl StartRecord {
    /// Creates a start at `offset`, before which any offset may have had a record.
    #[must_use]
    pub const fn at(offset: Offset) -> Self {
        Self { offset, empty_from: None, last_ts: None }
    }
}

/// A segment file, which replaces all other files whose entries are in its range.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SegmentRecord {
    /// The CSN of the first entry of the replaced files.
    pub first: Csn,
    /// The CSN of the last entry of the replaced files.
    pub last: Csn,
    /// The names of the files from which the segment was created.
    pub replaces: Vec<String>,
}

/// The ranges of log entries whose files were removed because none of these entries was needed.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RemovedRecord {
    /// The removed ranges in ascending order. No two of them overlap or are adjacent.
    ranges: Vec<CsnRange>,
}

/// A loss at one position of a corrupt file that an operator has accepted. The lost offsets read as
/// if compaction had removed them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedRecord {
    /// The number of bytes of the file that cannot be read.
    pub bytes: u64,
    /// The ranges of offsets that were lost, by partition.
    pub lost: Vec<AcceptedRange>,
    /// The log entries that were lost completely, if they are known. A file that holds only such
    /// entries may be missing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub csns: Option<CsnRange>,
}

/// A range of offsets of one partition whose loss an operator has accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AcceptedRange {
    /// The topic that lost the records.
    pub topic: TopicId,
    /// The index of the partition that lost the records.
    pub index: u32,
    /// The first lost offset.
    pub from: Offset,
    /// The first offset after the lost range.
    pub to: Offset,
}

/// A correction of the log's time: earlier entries with a later timestamp count as written at this
/// time.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeRecord {
    /// The timestamp of the log entry that holds the correction.
    pub time: Timestamp,
}

/// The split that created a shard when its cluster grew. The shard began as a filtered copy of a
/// *parent* shard. Its *siblings*, which have the same parent, hold the other parts of its first
/// entries.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct SplitRecord {
    /// The CSN of the parent shard's last entry before the split.
    pub csn: Csn,
    /// The number of shards before the split, at least 1.
    pub parents: u16,
}

/// The progress of a shard's *full passes*, each of which removes all deleted data from its
/// storage.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PassRecord {
    /// The latest pass that was completed, if any.
    pub finished: Option<FinishedPass>,
    /// The latest pass that was begun, unless it was completed. A restart resumes it.
    pub unfinished: Option<UnfinishedPass>,
}

/// A full pass that has removed everything that was deleted before it began.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct FinishedPass {
    /// The number of the pass, from 1.
    pub number: u64,
    /// When the pass began.
    pub began_ts: Timestamp,
    /// When the pass ended.
    pub ended_ts: Timestamp,
}

/// A full pass that is running, has failed, or was interrupted.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnfinishedPass {
    /// The number of the pass, from 1.
    pub number: u64,
    /// When the pass began.
    pub began_ts: Timestamp,
    /// The position from which the log resumes its part of the pass; 0 at the beginning.
    pub position: u64,
}

impl PassRecord {
    /// Returns the number of the latest pass that was begun; 0 if there was none.
    pub fn last_number(&self) -> u64 {
        let unfinished = self.unfinished.map(|pass| pass.number);
        unfinished.or_else(|| self.finished.map(|pass| pass.number)).unwrap_or(0)
    }
}

/// A range of consecutive log entries, including both ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct CsnRange {
    /// The CSN of the first entry in the range.
    pub first: Csn,
    /// The CSN of the last entry in the range.
    pub last: Csn,
}

impl CsnRange {
    /// Returns whether `other` lies entirely within this range.
    pub fn contains(self, other: Self) -> bool {
        self.first <= other.first && other.last <= self.last
    }
}

impl RemovedRecord {
    /// Returns the removed ranges in ascending order. No two of them overlap or are adjacent.
    pub fn ranges(&self) -> &[CsnRange] {
        &self.ranges
    }

    /// Adds a range, merging it with overlapping and adjacent ones.
    pub fn add(&mut self, mut range: CsnRange) {
        let touches = |other: &CsnRange| {
            other.first.0 <= range.last.0.saturating_add(1)
                && range.first.0 <= other.last.0.saturating_add(1)
        };
        let (joined, mut ranges): (Vec<CsnRange>, Vec<CsnRange>) =
            self.ranges.iter().partition(|other| touches(other));
        for other in joined {
            range.first = range.first.min(other.first);
            range.last = range.last.max(other.last);
        }

        let at = ranges.partition_point(|other| other.first < range.first);
        ranges.insert(at, range);
        self.ranges = ranges;
    }

    /// Forgets the removed ranges that lie within `range`, because a segment holds their entries
    /// again. Returns whether there were any.
    pub fn remove_within(&mut self, range: CsnRange) -> bool {
        let before = self.ranges.len();
        self.ranges.retain(|other| !range.contains(*other));
        self.ranges.len() < before
    }

    /// Returns whether all entries of `range` were removed.
    pub fn contains(&self, range: CsnRange) -> bool {
        self.ranges.iter().any(|other| other.contains(range))
    }

    /// Returns whether the ranges are valid, ascending, and separated by gaps.
    fn is_in_order(&self) -> bool {
        self.ranges.iter().all(|range| range.first <= range.last)
            && self.ranges.array_windows().all(|[a, b]| a.last.0.saturating_add(1) < b.first.0)
    }
}

/// A decoded record of `_segments`. A value of `None` deletes the record's key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum SegmentsRecord {
    /// The start of a partition, or `None` if its topic was deleted.
    Start(PartitionId, Option<StartRecord>),
    /// The segment with this file name, or `None` if it was replaced or removed.
    Segment(String, Option<SegmentRecord>),
    /// The ranges of entries whose files were removed.
    Removed(Option<RemovedRecord>),
    /// The accepted loss in the file with this path, at this byte position. `None` if the file was
    /// removed.
    Accepted(String, u64, Option<AcceptedRecord>),
    /// The correction of the time in the entry with this CSN, or `None` if no earlier entries are
    /// left.
    Time(Csn, Option<TimeRecord>),
    /// The split that created the shard.
    Split(Option<SplitRecord>),
    /// The progress of the full passes.
    Pass(Option<PassRecord>),
}

impl SegmentsRecord {
    /// Returns the key under which the record is stored, such as `start/TOPIC/PARTITION`.
    pub fn key(&self) -> String {
        match self {
            Self::Start(PartitionId { topic: TopicId(topic), index }, _) => {
                format!("start/{topic}/{index}")
            }
            Self::Segment(file, _) => format!("segment/{file}"),
            Self::Removed(_) => "removed".to_owned(),
            Self::Accepted(path, position, _) => format!("accepted/{position}/{path}"),
            Self::Time(Csn(csn), _) => format!("time/{csn}"),
            Self::Split(_) => "split".to_owned(),
            Self::Pass(_) => "pass".to_owned(),
        }
    }

    /// Encodes the record for appending to `_segments`.
    pub fn encode(&self) -> Record {
        let key = self.key();
        match self {
            Self::Start(_, start) => START.record(key, start.as_ref()),
            Self::Segment(_, segment) => SEGMENT.record(key, segment.as_ref()),
            Self::Removed(removed) => REMOVED.record(key, removed.as_ref()),
            Self::Accepted(_, _, accepted) => ACCEPTED.record(key, accepted.as_ref()),
            Self::Time(_, time) => TIME.record(key, time.as_ref()),
            Self::Split(split) => SPLIT.record(key, split.as_ref()),
            Self::Pass(pass) => PASS.record(key, pass.as_ref()),
        }
    }

    /// Decodes the key and value of a record of `_segments`.
    ///
    /// # Errors
    /// [`Error::Layout`] if the key is unknown or the value is invalid.
    pub fn decode(key: Option<&[u8]>, value: Option<&[u8]>) -> Result<Self, Error> {
        let bad = |what: &str| Error::Layout { noun: "segments record", what: what.to_owned() };
        let bad_key = || bad("unknown key");
        let number = |text: &str| text.parse::<u64>().map_err(|_| bad_key());

        match key_parts(key, 3)[..] {
            ["start", topic, index] => {
                let index = index.parse().map_err(|_| bad_key())?;
                let partition = PartitionId::new(TopicId(number(topic)?), index);
                Ok(Self::Start(partition, START.decode(value)?))
            }
            ["segment", file] if !file.is_empty() => {
                let segment: Option<SegmentRecord> = SEGMENT.decode(value)?;
                if segment.as_ref().is_some_and(|record| record.last < record.first) {
                    return Err(bad("last entry precedes first entry"));
                }
                Ok(Self::Segment(file.to_owned(), segment))
            }
            ["removed"] => {
                let removed: Option<RemovedRecord> = REMOVED.decode(value)?;
                if removed.as_ref().is_some_and(|record| !record.is_in_order()) {
                    return Err(bad("removed ranges are out of order"));
                }
                Ok(Self::Removed(removed))
            }
            ["accepted", position, path] => {
                Ok(Self::Accepted(path.to_owned(), number(position)?, ACCEPTED.decode(value)?))
            }
            ["time", csn] => Ok(Self::Time(Csn(number(csn)?), TIME.decode(value)?)),
            ["split"] => Ok(Self::Split(SPLIT.decode(value)?)),
            ["pass"] => Ok(Self::Pass(PASS.decode(value)?)),
            _ => Err(bad_key()),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn range(first: u64, last: u64) -> CsnRange {
        CsnRange { first: Csn(first), last: Csn(last) }
    }

    fn round_trip(record: &SegmentsRecord) -> (Bytes, Option<Bytes>) {
        let encoded = record.encode();
        let read = SegmentsRecord::decode(encoded.key.as_deref(), encoded.value.as_deref());
        assert_eq!(read.as_ref(), Ok(record));
        (encoded.key.unwrap(), encoded.value)
    }

    #[test]
    fn segment_records_have_golden_bytes() {
        let partition = PartitionId::new(TopicId(17), 2);
        let start = StartRecord::at(Offset(9));
        let (key, value) = round_trip(&SegmentsRecord::Start(partition, Some(start)));
        assert_eq!(&key[..], b"start/17/2");
        assert_eq!(&value.unwrap()[..], b"\x05\x01\xa1\x66offset\x09");
        let start = StartRecord { empty_from: Some(Offset(7)), ..start };
        let (_, value) = round_trip(&SegmentsRecord::Start(partition, Some(start)));
        assert_eq!(&value.unwrap()[..], b"\x05\x01\xa2\x66offset\x09\x6aempty_from\x07");
        let start = StartRecord { last_ts: Some(Timestamp(5)), ..StartRecord::at(Offset(9)) };
        let (_, value) = round_trip(&SegmentsRecord::Start(partition, Some(start)));
        assert_eq!(&value.unwrap()[..], b"\x05\x01\xa2\x66offset\x09\x67last_ts\x05");

        let segment =
            SegmentRecord { first: Csn(1), last: Csn(8), replaces: vec!["a.journal".to_owned()] };
        let (key, value) = round_trip(&SegmentsRecord::Segment("b.segment".into(), Some(segment)));
        assert_eq!(&key[..], b"segment/b.segment");
        assert_eq!(
            &value.unwrap()[..],
            b"\x06\x01\xa3\x65first\x01\x64last\x08\x68replaces\x81\x69a.journal"
        );

        let mut removed = RemovedRecord::default();
        removed.add(range(1, 8));
        let (key, value) = round_trip(&SegmentsRecord::Removed(Some(removed)));
        assert_eq!(&key[..], b"removed");
        assert_eq!(&value.unwrap()[..], b"\x07\x01\xa1\x66ranges\x81\xa2\x65first\x01\x64last\x08");

        let range = AcceptedRange { topic: TopicId(17), index: 2, from: Offset(3), to: Offset(9) };
        let accepted = AcceptedRecord { bytes: 64, lost: vec![range], csns: None };
        let hole = SegmentsRecord::Accepted("journal/a.journal".into(), 4096, Some(accepted));
        let (key, value) = round_trip(&hole);
        assert_eq!(&key[..], b"accepted/4096/journal/a.journal");
        assert_eq!(
            &value.unwrap()[..],
            b"\x08\x01\xa2\x65bytes\x18\x40\x64lost\x81\xa4\x65topic\x11\x65index\x02\x64from\x03\x62to\x09"
        );

        let time = TimeRecord { time: Timestamp(300) };
        let (key, value) = round_trip(&SegmentsRecord::Time(Csn(9), Some(time)));
        assert_eq!(&key[..], b"time/9");
        assert_eq!(&value.unwrap()[..], b"\x0d\x01\xa1\x64time\x19\x01\x2c");

        let split = SplitRecord { csn: Csn(9), parents: 2 };
        let (key, value) = round_trip(&SegmentsRecord::Split(Some(split)));
        assert_eq!(&key[..], b"split");
        assert_eq!(&value.unwrap()[..], b"\x0e\x01\xa2\x63csn\x09\x67parents\x02");

        for gone in [
            SegmentsRecord::Time(Csn(9), None),
            SegmentsRecord::Split(None),
            SegmentsRecord::Accepted("journal/a.journal".into(), 4096, None),
            SegmentsRecord::Start(partition, None),
            SegmentsRecord::Segment("b.segment".into(), None),
            SegmentsRecord::Removed(None),
        ] {
            assert_eq!(round_trip(&gone).1, None);
        }
    }

    #[test]
    fn adjacent_removed_ranges_are_merged() {
        let mut removed = RemovedRecord::default();
        for (first, last) in [(20, 29), (1, 4), (40, 49), (10, 19), (5, 5)] {
            removed.add(range(first, last));
        }
        assert_eq!(removed.ranges(), [range(1, 5), range(10, 29), range(40, 49)]);
        assert!(removed.contains(range(10, 29)) && removed.contains(range(2, 2)));
        assert!(!removed.contains(range(5, 10)) && !removed.contains(range(30, 30)));
        assert!(removed.remove_within(range(9, 30)) && !removed.remove_within(range(2, 9)));
        assert_eq!(removed.ranges(), [range(1, 5), range(40, 49)]);
        removed.add(range(3, 60));
        assert_eq!(removed.ranges(), [range(1, 60)]);
    }

    #[test]
    fn invalid_records_are_rejected() {
        let twice = RemovedRecord { ranges: vec![range(1, 5), range(5, 6)] };
        let twice = SegmentsRecord::Removed(Some(twice)).encode().value;
        let backwards = SegmentRecord { first: Csn(2), last: Csn(1), replaces: vec![] };
        let backwards = SegmentsRecord::Segment("s".into(), Some(backwards)).encode().value;
        for (key, value) in [
            (None, None),
            (Some(&b"start/1"[..]), None),
            (Some(&b"start/1/x"[..]), None),
            (Some(&b"segment/"[..]), None),
            (Some(&b"segment/../a"[..]), None),
            (Some(&b"gone"[..]), None),
            (Some(&b"removed"[..]), Some(&b"\x06\x01\xa0"[..])),
            (Some(&b"removed"[..]), twice.as_deref()),
            (Some(&b"segment/s"[..]), backwards.as_deref()),
        ] {
            assert!(SegmentsRecord::decode(key, value).is_err());
        }
    }
}
