//! Finds times and amounts of data, and reads trimmed partitions, compared with the list of all
//! batches.

use logmill_log::faulty::FaultyStorage;
use logmill_log::{Durability, Error, Log as _, NewEntry, Settings, StoredBatch};
use logmill_model::internal::{SegmentsRecord, TimeRecord};
use logmill_model::{Offset, PartitionId, RecordBatch, Timestamp};

use crate::harness::{Running, entry, mix, partitions, settings, stored};

const COMMITS: u64 = 200;

/// A history in many files, running, and again after a kill.
fn each_running(check: impl Fn(&Running)) {
    let storage = FaultyStorage::new();
    let settings = Settings { tail_bytes: 0, ..settings() };
    let mut running = Running::open(&storage, settings.clone()).unwrap();
    running.run(COMMITS, 4);
    assert!(running.log.stats().journal_files > 5);
    check(&running);
    running.drop_journal();
    check(&Running::open(&storage, settings).unwrap());
}

fn batches(running: &Running, partition: PartitionId) -> Vec<StoredBatch> {
    let (batches, result) = running.read_all(partition, 1 << 20);
    result.unwrap();
    batches
}

#[test]
fn a_time_leads_to_the_first_batch_appended_then_or_later() {
    each_running(|running| {
        for partition in partitions() {
            let batches = batches(running, partition);
            for time in (990..1010 + COMMITS).map(Timestamp) {
                let first = batches.iter().find(|batch| batch.envelope.append_ts >= time);
                let end = running.log.end_offset(partition);
                let expected = first.map_or(end, |batch| batch.envelope.base_offset);
                assert_eq!(running.log.offset_at(partition, time).unwrap(), expected, "{time}");
            }
        }
        let none = PartitionId::new(logmill_model::TopicId(99), 0);
        assert_eq!(running.log.offset_at(none, Timestamp(1)).unwrap(), Offset(0));
    });
}

#[test]
fn entries_later_than_a_corrected_time_count_as_written_at_the_correction() {
    const AHEAD_MS: u64 = 1_000_000;
    let storage = FaultyStorage::new();
    let settings = Settings { tail_bytes: 0, ..settings() };
    let mut running = Running::open(&storage, settings.clone()).unwrap();
    running.run(60, 4);
    for _ in 0..60 {
        let mut ahead = entry(running.next, &mut running.ends);
        ahead.time = ahead.time.plus_ms(AHEAD_MS);
        ahead.appends.iter_mut().for_each(|stored| stored.envelope.append_ts = ahead.time);
        running.append_entry(ahead);
        assert_eq!(running.next_outcome().1, Durability::Durable);
    }
    let csn = running.next;
    let time = Timestamp(1000 + running.next.0);
    let record = SegmentsRecord::Time(csn, Some(TimeRecord { time })).encode();
    let batch = RecordBatch::from_records([&record]).unwrap();
    let appends = vec![stored(PartitionId::SEGMENTS, Offset(0), csn, batch)];
    running.append_entry(NewEntry { csn, time, appends });
    assert_eq!(running.next_outcome().1, Durability::Durable);
    running.log.correct_time(csn, time);
    running.run(60, 4);

    let check = |running: &Running| {
        for partition in partitions() {
            let batches = batches(running, partition);
            for StoredBatch { envelope, .. } in &batches {
                let is_ahead = envelope.csn.0 > 60 && envelope.csn < csn;
                let expected = if is_ahead { time } else { Timestamp(1000 + envelope.csn.0) };
                assert_eq!(envelope.append_ts, expected, "entry {}", envelope.csn);
            }
            for at in (990..1200).chain([AHEAD_MS + 1000, AHEAD_MS + 1070]).map(Timestamp) {
                let first = batches.iter().find(|batch| batch.envelope.append_ts >= at);
                let end = running.log.end_offset(partition);
                let expected = first.map_or(end, |batch| batch.envelope.base_offset);
                assert_eq!(running.log.offset_at(partition, at).unwrap(), expected, "{at}");
            }
        }
    };
    check(&running);
    running.drop_journal();
    check(&Running::open(&storage, settings).unwrap());
}

#[test]
fn retention_keeps_at_least_the_requested_bytes_and_little_more() {
    each_running(|running| {
        for partition in partitions() {
            let batches = batches(running, partition);
            let all: u64 = batches.iter().map(|batch| batch.bytes() as u64).sum();
            assert_eq!(running.log.partition_bytes(partition), all);
            let mut last = running.log.end_offset(partition);
            for wanted in (0..all + 1000).step_by(173) {
                let from = running.log.retained_from(partition, wanted);
                assert!(from <= last, "requesting more bytes retained fewer");
                last = from;
                let kept = batches.iter().filter(|batch| batch.envelope.base_offset >= from);
                let kept: u64 = kept.map(|batch| batch.bytes() as u64).sum();
                assert!(kept >= wanted.min(all), "{kept} of {all} are kept, {wanted} are wanted");
                assert!(kept <= wanted + 20 * 1024, "{kept} are kept, {wanted} are wanted");
            }
            assert_eq!(running.log.retained_from(partition, all), Offset(0));
        }
    });
}

#[test]
fn offsets_before_the_start_are_not_served_and_the_rest_are() {
    each_running(|running| {
        for (partition, seed) in partitions().zip(0..) {
            let before = batches(running, partition);
            let end = running.log.end_offset(partition);
            let start = Offset(mix(seed, 1) % end.0);
            let all = running.log.partition_bytes(partition);
            let time = Timestamp(0);
            running.log.trim(partition, start);
            running.log.trim(partition, Offset(start.0 / 2));
            assert_eq!(running.log.start_offset(partition), start);
            let expected: Vec<_> =
                before.into_iter().filter(|stored| stored.envelope.end_offset() > start).collect();
            assert_eq!(batches(running, partition), expected);
            assert_eq!(running.log.offset_at(partition, time).unwrap(), start);
            assert_eq!(running.log.retained_from(partition, u64::MAX), start);
            assert!(running.log.partition_bytes(partition) <= all);
            for requested in [Offset(0), Offset(start.0 - 1)] {
                match running.log.read(partition, requested, 1000) {
                    Err(Error::OutOfRange { start: reported, end: reported_end, .. }) => {
                        assert_eq!((reported, reported_end), (start, end));
                    }
                    other => panic!("{other:?}"),
                }
                assert_eq!(running.log.read_tail(partition, requested, 1000), None);
            }
        }
    });
}

#[test]
fn a_start_beyond_the_end_moves_the_end_and_offsets_continue_there() {
    let storage = FaultyStorage::new();
    let mut running = Running::open(&storage, settings()).unwrap();
    running.run(50, 4);
    for partition in partitions() {
        let start = Offset(running.log.end_offset(partition).0 + 10);
        running.log.trim(partition, start);
        assert_eq!(
            (running.log.start_offset(partition), running.log.end_offset(partition)),
            (start, start)
        );
        assert_eq!(running.log.partition_bytes(partition), 0);
        assert_eq!(running.log.read(partition, start, 1000).unwrap(), []);
        running.ends.insert(partition, start);
    }
    running.run(COMMITS, 4);
    for partition in partitions() {
        let batches = batches(&running, partition);
        let mut next = running.log.start_offset(partition);
        for batch in batches {
            assert_eq!(batch.envelope.base_offset, next);
            next = batch.envelope.end_offset();
        }
        assert_eq!(Some(&next), running.ends.get(&partition));
    }
}
