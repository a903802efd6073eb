//! Tests that offsets map to the right ranges of the right files.

use logmill_model::{Compression, Csn, PartitionId, Timestamp, TopicId};

use super::*;
use crate::files::{IndexBuilder, Seal};
use crate::format::{FileHeader, FileKind, Salt};
use crate::read::span::IndexEntries;

const PARTITION: PartitionId = PartitionId::new(TopicId(32), 0);

fn file(id: u64) -> Arc<LogFile> {
    let header = FileHeader {
        format: crate::FORMAT_VERSION,
        kind: FileKind::Journal,
        shard: logmill_model::ShardId(0),
        cluster: logmill_model::ClusterId([0; 16]),
        salt: Salt([0; 16]),
        first: Csn(1),
        epoch: logmill_model::Epoch(1),
        supersedes: None,
    };
    Arc::new(LogFile::new(id, "journal/a.journal", header))
}

fn envelope(base: u64, last_delta: u32) -> Envelope {
    Envelope {
        base_offset: Offset(base),
        append_ts: Timestamp(base),
        csn: Csn(1),
        producer: None,
        last_delta,
        records: 1,
        bytes: 936,
        crc: 0,
        rewritten: false,
        awaits_routing: false,
        has_lineage: false,
        watermark: None,
        compression: Compression::None,
        hops: 0,
        transaction: None,
    }
}

fn location(n: u64) -> EntryLocation {
    EntryLocation::new(4096 + n * 40_000, 1100)
}

/// A sealed file with batches of two offsets from `bases`.
fn span(id: u64, bases: &[u64]) -> Span {
    let mut index = IndexBuilder::default();
    for (n, base) in bases.iter().enumerate() {
        index.add(PARTITION, location(n as u64), &envelope(*base, 1));
    }
    let newest = crate::format::CommitInfo::default();
    let reason = crate::format::SealReason::Rolled;
    let seal = Seal { reason, prev_crc: 0, newest, end: 0 };
    let (summary, _) = index.finish(Salt([0; 16]), Csn(1), seal);
    Span::new(&summary.partitions[0], &file(id))
}

/// Offsets 3 to 13 in one file, 15 to 19 with gaps in the next, and 19 to 23 in the active one.
fn example() -> Partition {
    let partition = Partition::default();
    partition.push_span(span(0, &[3, 5, 9, 11])).unwrap();
    partition.push_span(span(1, &[15, 17])).unwrap();
    let active = file(2);
    partition.push_uncached(&active, location(0), &envelope(19, 1));
    partition.push_uncached(&active, location(1), &envelope(21, 1));
    partition
}

/// The files that a read leads to, and the first points of the active one.
fn files(partition: &Partition, from: u64, bytes_max: usize) -> Vec<(u64, Option<u64>)> {
    let Available::OnDisk(ranges, None) = partition.available(Offset(from), bytes_max) else {
        panic!("it is on disk");
    };
    let points = |range: &FileRange| match &range.points {
        IndexEntries::Sealed(_) => None,
        IndexEntries::Active(points) => points.first().map(|point| point.base.0),
    };
    ranges.iter().map(|range| (range.file.id, points(range))).collect()
}

#[test]
fn each_offset_leads_to_the_file_with_it_or_the_next_one() {
    let partition = example();
    assert_eq!(partition.ends(), Offset(3)..Offset(23));
    for (from, file) in [(3, 0), (7, 0), (12, 0), (13, 1), (14, 1), (15, 1), (18, 1)] {
        assert_eq!(files(&partition, from, 1)[0], (file, None), "{from}");
    }
    for (from, base) in [(19, 19), (20, 19), (21, 21), (22, 21)] {
        assert_eq!(files(&partition, from, 1)[0], (2, Some(base)), "{from}");
    }
    let none = partition.available(Offset(23), 1);
    assert!(matches!(none, Available::InMemory(batches) if batches.is_empty()));
    let gone = partition.available(Offset(2), 1);
    assert!(matches!(gone, Available::OutOfRange { start: Offset(3), end: Offset(23) }));
}

#[test]
fn a_read_covers_no_more_than_one_file_beyond_its_limit() {
    let partition = example();
    assert_eq!(files(&partition, 3, 1).len(), 2);
    assert_eq!(files(&partition, 3, 2000).len(), 2);
    assert_eq!(files(&partition, 3, 2001).len(), 3);
}

#[test]
fn sealed_batches_are_found_by_index_and_trimmed_ones_are_gone() {
    let partition = example();
    let sealed = span(9, &[19, 21]);
    let summary = PartitionSummary {
        partition: PARTITION,
        base: sealed.base,
        end: sealed.end,
        records: 2,
        bytes: sealed.bytes,
        first_time: sealed.first_time,
        last_time: sealed.last_time,
        points: sealed.points,
    };
    partition.seal(&summary, &file(9));
    assert_eq!(files(&partition, 20, 1), [(2, Some(19))], "another file is sealed");
    let active = Arc::clone(&partition.state.read().active.as_ref().unwrap().file);
    partition.seal(&summary, &active);
    assert_eq!(files(&partition, 20, 1), [(2, None)]);

    partition.trim(Offset(14));
    partition.trim(Offset(12));
    assert_eq!(partition.ends(), Offset(15)..Offset(23));
    assert_eq!(partition.state.read().spans.len(), 2);
    partition.trim(Offset(40));
    assert_eq!(partition.ends(), Offset(40)..Offset(40));
    partition.push_uncached(&file(3), location(0), &envelope(40, 1));
    assert_eq!(partition.ends(), Offset(40)..Offset(42));
}

#[test]
fn a_file_that_begins_before_the_end_is_rejected() {
    let partition = example();
    assert_eq!(partition.push_span(span(3, &[22])).unwrap_err(), Offset(23));
}
