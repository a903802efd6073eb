//! Tests recovery from logs with handmade entries.

use std::collections::BTreeSet;
use std::sync::Arc;

use logmill_log::faulty::FaultyStorage;
use logmill_log::{Durability, Error as LogError, NewEntry, Settings, StoredBatch};
use logmill_model::{Counts, Csn, DeploymentId, LaneId, Record, RecordBatch, Timestamp, TopicId};

use super::*;
use crate::internal::{
    CatalogRecord, CursorRecord, CursorsRecord, SegmentsRecord, StartRecord, TopicRecord,
};
use crate::limits::RECOVERY_READ_BYTES;
use crate::testing::{Disk as _, wait};
use crate::{Append, Commit, Precondition};

mod snapshots;
mod transactions;

fn settings() -> Settings {
    Settings { journal_file_bytes: 256 * 1024, ..Settings::default() }
}

/// A log with these commits.
fn log_of(commits: impl IntoIterator<Item = Commit>) -> FaultyStorage {
    sequenced(commits).0
}

/// A log with these commits, and the validator that sequenced them.
fn sequenced(commits: impl IntoIterator<Item = Commit>) -> (FaultyStorage, CommitValidator) {
    let storage = FaultyStorage::new();
    let opened = logmill_log::open(Arc::new(storage.clone()), settings()).unwrap();
    let mut validator = CommitValidator::default();
    let mut journal = opened.journal;
    for commit in commits {
        let sequenced = validator.propose(commit, Timestamp(1_000)).unwrap();
        let done = Box::new(|durability| assert_eq!(durability, Durability::Durable));
        journal.append(sequenced.entry, done).unwrap();
    }
    journal.close().unwrap();
    (storage, validator)
}

fn to(partition: PartitionId, records: &[Record]) -> Commit {
    let append = Append::new(partition, RecordBatch::from_records(records).unwrap());
    Commit { appends: vec![append], ..Commit::default() }
}

fn topic(id: u64, there: bool) -> Commit {
    let record = TopicRecord::new(TopicId(id), 2, Timestamp(0));
    let name = format!("t{id}").parse().unwrap();
    to(PartitionId::CATALOG, &[CatalogRecord::Topic(name, there.then_some(record)).encode()])
}

fn cursor(lane: LaneId, revision: u64) -> Record {
    let record = CursorRecord {
        resets: 0,
        reset_ts: None,
        removed_ts: None,
        event_ts: None,
        stream: None,
        history_start: None,
        last_lost: None,
        passes: None,
        delays: None,
        outage: None,
        generation: 1,
        revision,
        next: Offset(revision),
        counts: Counts::default(),
        corrections: None,
    };
    CursorsRecord::Cursor(lane, Some(record)).encode()
}

#[test]
fn state_is_recovered_from_more_records_than_one_read_returns() {
    let partition = PartitionId::new(TopicId(32), 1);
    let lane = |n| LaneId { deployment: DeploymentId(n), source: partition };
    let cursors = |revision| (0..500).map(move |n| cursor(lane(n), revision)).collect::<Vec<_>>();
    let batches: Vec<Commit> =
        (1..=120).map(|revision| to(PartitionId::CURSORS, &cursors(revision))).collect();
    let bytes: usize = batches.iter().map(Commit::batch_bytes).sum();
    assert!(bytes > 3 * RECOVERY_READ_BYTES, "{bytes}");
    let data = to(partition, &[Record::default(), Record::default()]);
    let storage = log_of([topic(32, true), data].into_iter().chain(batches));

    let (opened, recovered_state) = storage.open_log().unwrap();
    assert_eq!(recovered_state.views.cursors.read().by_lane.len(), 500);
    assert!(
        recovered_state
            .views
            .cursors
            .read()
            .by_lane
            .values()
            .all(|cursor| cursor.record.revision == 120)
    );
    assert_eq!(recovered_state.validator.last_csn(), Csn(122));
    assert_eq!(recovered_state.views.catalog.read().end(), Offset(1));
    let mut validator = recovered_state.validator;
    let next = validator.propose(to(partition, &[Record::default()]), Timestamp(0)).unwrap().entry;
    assert_eq!((next.csn, next.time), (Csn(123), Timestamp(1_000)));
    assert_eq!(next.appends[0].envelope.base_offset, Offset(2));
    drop(opened);
}

#[test]
fn a_recovered_validator_decides_like_the_original() {
    let partition = |index| PartitionId::new(TopicId(32), index);
    let lane = LaneId { deployment: DeploymentId(3), source: partition(0) };
    let cursors = |revision| {
        let revision_precondition = Precondition::Revision {
            key: CursorsRecord::key_of(lane),
            revision: (u32::from(revision > 1), revision - 1),
        };
        let commit = to(PartitionId::CURSORS, &[cursor(lane, revision)]);
        Commit { preconditions: vec![revision_precondition], ..commit }
    };
    let data = |index| to(partition(index), &[Record::default()]);
    let (storage, mut before) = sequenced([topic(32, true), data(1), cursors(1), cursors(2)]);
    let (_opened, state) = storage.open_log().unwrap();
    let mut after = state.validator;
    for probe in [data(1), cursors(3), cursors(3), data(5)] {
        let now = Timestamp(1_000);
        let a = before.propose(probe.clone(), now);
        let b = after.propose(probe, now);
        assert_eq!(format!("{a:?}"), format!("{b:?}"));
    }
}

#[test]
fn the_end_of_a_partition_is_recovered_from_its_start_alone() {
    let partition = PartitionId::new(TopicId(32), 1);
    let start = |offset| {
        let start = Some(StartRecord::at(Offset(offset)));
        to(PartitionId::SEGMENTS, &[SegmentsRecord::Start(partition, start).encode()])
    };
    let (storage, mut validator) = sequenced([topic(32, true)]);
    let mut journal = logmill_log::open(Arc::new(storage.clone()), settings()).unwrap().journal;
    let mut entry = validator.propose(start(0), Timestamp(1_000)).unwrap().entry;
    let stored = entry.appends.remove(0);
    let batch = start(700).appends.remove(0).batch;
    let envelope = stored.envelope.for_batch(&batch);
    entry.appends.push(StoredBatch { envelope, batch, ..stored });
    journal.append(entry, Box::new(|_| {})).unwrap();
    journal.close().unwrap();
    let (_opened, mut state) = storage.open_log().unwrap();
    let next = state.validator.propose(to(partition, &[Record::default()]), Timestamp(0)).unwrap();
    assert_eq!(next.entry.appends[0].envelope.base_offset, Offset(700));
}

#[test]
fn partitions_of_a_deleted_topic_are_reported() {
    let partition = |topic| PartitionId::new(TopicId(topic), 0);
    let data = |topic| to(partition(topic), &[Record::default()]);
    let commits = [topic(32, true), topic(33, true), data(32), data(33), topic(32, false)];
    let (_opened, recovered_state) = log_of(commits).open_log().unwrap();
    assert_eq!(recovered_state.deleted, [partition(32)]);
}

#[test]
fn an_unreadable_internal_record_fails_startup_with_its_offset() {
    let storage = log_of([topic(32, true)]);
    let opened = logmill_log::open(Arc::new(storage.clone()), settings()).unwrap();
    let mut journal = opened.journal;
    let batch = RecordBatch::from_records([&Record::default()]).unwrap();
    let mut validator = CommitValidator::default();
    validator.propose(topic(32, true), Timestamp(1_000)).unwrap();
    let mut good = validator.propose(topic(33, true), Timestamp(1_000)).unwrap().entry;
    let stored = good.appends.remove(0);
    let envelope = stored.envelope.for_batch(&batch);
    let appends = vec![StoredBatch { envelope, batch, ..stored }];
    journal.append(NewEntry { appends, ..good }, Box::new(|_| {})).unwrap();
    journal.close().unwrap();
    match storage.open_log() {
        Err(Error::UnreadableState {
            partition: PartitionId::CATALOG, offset: Offset(1), ..
        }) => {}
        Err(other) => panic!("{other}"),
        Ok(_) => panic!("it was read"),
    }
}

/// The second cursor record of one lane is lost; the other lanes lose none.
#[test]
fn only_a_lane_with_a_lost_cursor_record_is_reported_as_such() {
    let lane = |n| LaneId { deployment: DeploymentId(n), source: PartitionId::new(TopicId(32), 0) };
    let cursors = |records: &[Record]| to(PartitionId::CURSORS, records);
    let commits = [
        cursors(&[cursor(lane(7), 1), cursor(lane(8), 1)]),
        cursors(&[cursor(lane(7), 2)]),
        cursors(&[cursor(lane(8), 2)]),
        cursors(&[cursor(lane(7), 3), cursor(lane(9), 1)]),
        cursors(&[cursor(lane(7), 4), cursor(lane(8), 3)]),
    ];
    let storage = log_of(commits);
    let path = storage.paths().into_iter().find(|path| path.ends_with(".journal")).unwrap();
    let mut bytes = storage.contents(&path).unwrap();
    let entries: Vec<usize> = bytes
        .windows(5)
        .enumerate()
        .filter(|(_, window)| *window == b"LMEN\x01")
        .map(|(at, _)| at)
        .collect();
    // After the marker of the entry's start.
    bytes[entries[2] + 30] ^= 1;
    storage.set_contents(&path, &bytes);
    let opened = logmill_log::open(Arc::new(storage), settings()).unwrap();
    let (views, start) = wait(DurableViews::recover(&opened.log, &[])).unwrap();
    assert_eq!(views.cursors.read().by_lane[&lane(7)].record.revision, 4);
    let skipped = &start.losses[&PartitionId::CURSORS].with_gaps;
    assert_eq!(*skipped, BTreeSet::from([CursorsRecord::key_of(lane(7))]));
    assert!(views.quarantine(&start.losses).has_losses());
}

#[test]
fn log_out_of_range_error_converts_to_engine_error() {
    let asked = Offset(1);
    let start = Offset(2);
    let end = Offset(3);
    let partition = PartitionId::CATALOG;
    let error = Error::from(LogError::OutOfRange { partition, asked, start, end });
    assert!(matches!(error, Error::OffsetOutOfRange { asked: Offset(1), .. }), "{error}");
}
