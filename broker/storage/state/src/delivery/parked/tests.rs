//! Compares the queue with a linear-search model.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::super::RecordInfo;
use super::*;
use crate::internal::FailedAttempts;

fn failed(retry_at: u64) -> Option<FailedAttempts> {
    let at = Timestamp(1);
    let retry_at = Timestamp(retry_at);
    Some(FailedAttempts {
        attempts: 1,
        first_failed_ts: at,
        last_failed_ts: at,
        retry_at,
        requested: None,
    })
}

fn record(key: u64, failed: Option<FailedAttempts>) -> ParkedRecord {
    ParkedRecord { failed: failed.map(Box::new), ..RecordInfo::new(key).into() }
}

fn queue(order: Order, records: &[(u64, ParkedRecord)]) -> ParkedQueue {
    let mut queue = ParkedQueue::new(order, ParkedRecords::default());
    records.iter().for_each(|(offset, record)| queue.insert(Offset(*offset), record.clone()));
    queue
}

fn due(queue: &ParkedQueue, now: u64, max: usize) -> Vec<u64> {
    queue.due_records(Timestamp(now), max).into_iter().map(|offset| offset.0).collect()
}

#[test]
fn a_key_waits_for_its_first_record_and_others_do_not() {
    let records = [(3, record(7, failed(50))), (4, record(7, None)), (5, record(8, failed(20)))];
    let mut queue = queue(Order::Key, &records);
    assert_eq!(queue.next_due(), Some(Timestamp(20)));
    assert!(queue.blocks(7) && queue.blocks(8) && !queue.blocks(9));
    assert!(due(&queue, 19, 64).is_empty());
    assert_eq!(due(&queue, 49, 64), [5]);
    assert_eq!(due(&queue, 50, 64), [3, 5], "not 4, because 3 may fail again");
    queue.remove(Offset(3));
    assert_eq!(due(&queue, 0, 64), [4], "at once");
    assert!(queue.is_due(Offset(4), Timestamp(0)) && !queue.is_due(Offset(5), Timestamp(19)));
    queue.remove(Offset(4));
    assert!(!queue.blocks(7));
}

#[test]
fn the_due_records_of_several_keys_are_neighbors() {
    let records: Vec<_> = (0..100).map(|offset| (offset, record(1 + offset % 3, None))).collect();
    assert_eq!(due(&queue(Order::Key, &records), 0, 5), [0, 1, 2, 3, 4]);
}

#[test]
fn the_first_arrival_of_a_key_is_found_behind_its_redriven_records() {
    let arrived = |sequence| {
        let arrival = Arrival { sequence, clocks: Clocks::default(), timer: None };
        ParkedRecord { arrival: Some(Box::new(arrival)), ..record(7, None) }
    };
    let mut queue = queue(Order::Key, &[(1, record(7, None)), (2, arrived(5)), (3, arrived(6))]);
    assert!(queue.first_arrival(8).is_none());
    for (offset, sequence) in [(2, 5), (3, 6)] {
        assert_eq!(queue.first_arrival(7).unwrap().sequence, sequence);
        queue.remove(Offset(offset));
    }
    assert!(queue.first_arrival(7).is_none());
}

#[test]
fn records_that_waited_for_another_one_are_due_together() {
    let records: Vec<_> = (0..10).map(|offset| (offset, record(7, None))).collect();
    assert_eq!(due(&queue(Order::Key, &records), 0, 4), [0, 1, 2, 3]);
}

#[test]
fn with_partition_order_only_the_first_record_is_due() {
    let records = [(3, record(7, failed(50))), (4, record(8, failed(20)))];
    assert_eq!(queue(Order::Partition, &records).next_due(), Some(Timestamp(50)));
}

#[test]
fn the_oldest_due_records_do_not_depend_on_when_they_failed() {
    let records =
        [(1, 99), (2, 30), (3, 20), (4, 10)].map(|(at, due)| (at, record(1, failed(due))));
    let mut queue = queue(Order::None, &records);
    let mut oldest = |max| -> Vec<u64> {
        queue.oldest_due_records(Timestamp(50), max).into_iter().map(|offset| offset.0).collect()
    };
    assert_eq!(oldest(2), [2, 3]);
    assert_eq!(oldest(3), [2, 3, 4]);
    assert_eq!(due(&queue, 50, 2), [3, 4]);
}

#[test]
fn a_record_whose_key_is_unknown_blocks_all_keys() {
    assert!(queue(Order::Key, &[(3, record(UNKNOWN_KEY, failed(50)))]).blocks(7));
}

#[derive(Debug, Clone)]
enum Op {
    Insert(u64, u64, Option<u64>),
    Remove(u64),
    /// A session receives at this time.
    Receive(u64),
    Load,
}

fn op() -> impl Strategy<Value = Op> {
    let insert = (0..30_u64, 1..5_u64, proptest::option::of(1..20_u64));
    prop_oneof![
        insert.prop_map(|(offset, key, due)| Op::Insert(offset, key, due)),
        (0..30_u64).prop_map(Op::Remove),
        prop_oneof![(0..20_u64).prop_map(Op::Receive), Just(Op::Load)],
    ]
}

proptest! {
    #[test]
    fn only_the_first_record_of_each_key_is_ever_due(
        ops in proptest::collection::vec(op(), 0..60),
        now in 0..20_u64,
    ) {
        let mut queue = queue(Order::Key, &[]);
        let mut model = BTreeMap::new();
        for op in ops {
            match op {
                Op::Insert(offset, key, due) => {
                    // A record never changes its key.
                    let before = queue.remove(Offset(offset));
                    let key = before.map_or(key, |record| record.key);
                    let record = record(key, due.and_then(failed));
                    queue.insert(Offset(offset), record.clone());
                    model.insert(offset, record);
                }
                Op::Remove(offset) => {
                    prop_assert_eq!(queue.remove(Offset(offset)), model.remove(&offset));
                }
                Op::Receive(now) => _ = queue.oldest_due_records(Timestamp(now), 1),
                Op::Load => {
                    queue = ParkedQueue::new(Order::Key, queue.records.clone());
                    queue.build_index(&Leases::default(), Timestamp(1));
                }
            }
        }
        let is_first = |at: u64, key| model.iter().all(|(other, record)| record.key != key || *other >= at);
        let firsts = model.iter().filter(|(at, record)| is_first(**at, record.key));
        let firsts: Vec<(u64, u64)> = firsts.map(|(at, record)| (due_at(record).0, *at)).collect();
        prop_assert_eq!(queue.next_due(), firsts.iter().min().map(|(at, _)| Timestamp(*at)));
        for offset in 0..30 {
            let is_due = firsts.iter().any(|(due, first)| *first == offset && *due <= now);
            prop_assert_eq!(queue.is_due(Offset(offset), Timestamp(now)), is_due, "{}", offset);
        }
        let oldest = firsts.iter().filter(|(due, _)| *due <= now).map(|(_, at)| Offset(*at));
        prop_assert_eq!(queue.oldest_due_records(Timestamp(now), 30), Vec::from_iter(oldest));
        // Handled in order, every record becomes due.
        while !queue.is_empty() {
            let due = queue.due_records(Timestamp(u64::MAX), 3);
            prop_assert!(!due.is_empty());
            for offset in due {
                prop_assert!(queue.is_due(offset, Timestamp(u64::MAX)));
                queue.remove(offset);
            }
        }
    }
}
