//! Tests commit ordering and preconditions, and that rejected commits change nothing.

use logmill_model::{
    Compression, Counts, DeploymentId, LaneId, Record, RecordBatch, TopicId, World,
};

use super::*;
use crate::internal::KeyPage;
use crate::internal::{CursorRecord, CursorsRecord, DeploymentRecord, TopicRecord};

const NOW: Timestamp = Timestamp(1_000);

fn batch(records: usize) -> RecordBatch {
    RecordBatch::from_records(&vec![Record::default(); records]).unwrap()
}

fn to(partition: PartitionId, records: usize) -> Commit {
    Commit { appends: vec![Append::new(partition, batch(records))], ..Commit::default() }
}

fn topic(name: &str, id: u64, partitions: u32) -> CatalogRecord {
    let record = TopicRecord::new(TopicId(id), partitions, NOW);
    CatalogRecord::Topic(name.parse().unwrap(), Some(record))
}

fn catalog(records: &[CatalogRecord]) -> Commit {
    let records: Vec<_> = records.iter().map(CatalogRecord::encode).collect();
    let append = Append::new(PartitionId::CATALOG, RecordBatch::from_records(&records).unwrap());
    Commit { appends: vec![append], ..Commit::default() }
}

fn partition(topic: u64, index: u32) -> PartitionId {
    PartitionId::new(TopicId(topic), index)
}

fn validator_with_topic() -> CommitValidator {
    let mut validator = CommitValidator::default();
    validator.propose(catalog(&[topic("t", 32, 2)]), NOW).unwrap();
    validator
}

fn lane() -> LaneId {
    LaneId { deployment: DeploymentId(3), source: partition(32, 0) }
}

fn cursor(revision: u64, condition: u64) -> Commit {
    let generation = u32::from(condition > 0);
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
    Commit {
        appends: vec![Append::new(
            PartitionId::CURSORS,
            RecordBatch::from_records([&CursorsRecord::Cursor(lane(), Some(record)).encode()])
                .unwrap(),
        )],
        preconditions: vec![Precondition::Revision {
            key: CursorsRecord::key_of(lane()),
            revision: (generation, condition),
        }],
        ..Commit::default()
    }
}

#[test]
fn internal_records_are_never_compressed_and_users_records_may_be() {
    let mut validator = validator_with_topic();
    let names = ["same-same-same-same-same-1", "same-same-same-same-same-2"];
    let records = names.map(|name| topic(name, 33, 1).encode());
    let batch = RecordBatch::from_records(&records).unwrap();
    for compression in [Compression::Lz4, Compression::Zstd] {
        let compressed = batch.compress(compression);
        assert_eq!(compressed.compression(), compression);
        let mut to = |partition| {
            let appends = vec![Append::new(partition, compressed.clone())];
            validator.propose(Commit { appends, ..Commit::default() }, NOW)
        };
        let sequenced = to(partition(32, 0)).unwrap();
        assert_eq!(sequenced.entry.appends[0].envelope.compression, compression);
        let rejected = to(PartitionId::CATALOG).unwrap_err();
        assert!(rejected.to_string().contains("its batch is compressed"), "{rejected}");
    }
}

#[test]
fn csns_and_offsets_have_no_gaps() {
    let mut validator = validator_with_topic();
    for (expected_csn, base) in [(2, 0), (3, 3), (4, 6)] {
        let sequenced = validator.propose(to(partition(32, 1), 3), NOW).unwrap();
        assert_eq!(sequenced.entry.csn, Csn(expected_csn));
        assert_eq!(sequenced.entry.appends[0].envelope.base_offset, Offset(base));
    }
}

#[test]
fn two_appends_to_one_partition_are_adjacent() {
    let mut validator = validator_with_topic();
    let mut commit = to(partition(32, 0), 2);
    commit.appends.push(Append::new(partition(32, 0), batch(3)));
    let appends = validator.propose(commit, NOW).unwrap().entry.appends;
    let bases: Vec<_> = appends.iter().map(|stored| stored.envelope.base_offset.0).collect();
    assert_eq!(bases, [0, 2]);
}

#[test]
fn time_never_goes_backwards() {
    let mut validator = validator_with_topic();
    let times = [Timestamp(2_000), Timestamp(500), Timestamp(2_001)]
        .map(|now| validator.propose(to(partition(32, 0), 1), now).unwrap().entry.time);
    assert_eq!(times, [Timestamp(2_000), Timestamp(2_000), Timestamp(2_001)]);
}

#[test]
fn a_rejected_commit_changes_nothing() {
    let mut validator = validator_with_topic();
    let mut commit = to(partition(32, 0), 1);
    commit.appends.push(Append::new(partition(32, 2), batch(1)));
    let rejected = validator.propose(commit, NOW).unwrap_err();
    assert_eq!(rejected, Rejection::NoSuchPartition(partition(32, 2)));
    let next = validator.propose(to(partition(32, 0), 1), NOW).unwrap().entry;
    assert_eq!((next.csn, next.appends[0].envelope.base_offset), (Csn(2), Offset(0)));
}

#[test]
fn a_catalog_change_is_rejected_if_the_catalog_has_changed() {
    let mut validator = validator_with_topic();
    let conditional = |end| {
        let mut commit = catalog(&[topic("u", 33, 1)]);
        let partition = PartitionId::CATALOG;
        commit.preconditions.push(Precondition::EndOffset { partition, end: Offset(end) });
        commit
    };
    let rejected = validator.propose(conditional(0), NOW).unwrap_err();
    assert_eq!(rejected, Rejection::EndMoved { partition: PartitionId::CATALOG, end: Offset(1) });
    assert!(validator.propose(to(partition(33, 0), 1), NOW).is_err());
    validator.propose(conditional(1), NOW).unwrap();
    validator.propose(to(partition(33, 0), 1), NOW).unwrap();
}

#[test]
fn a_deleted_topic_rejects_records() {
    let mut validator = validator_with_topic();
    validator.propose(catalog(&[CatalogRecord::Topic("t".parse().unwrap(), None)]), NOW).unwrap();
    let rejected = validator.propose(to(partition(32, 0), 1), NOW).unwrap_err();
    assert_eq!(rejected, Rejection::NoSuchPartition(partition(32, 0)));
}

#[test]
fn a_copy_is_omitted_if_its_topic_was_deleted_but_not_if_it_is_unknown() {
    let mut validator = validator_with_topic();
    let created = [topic("deleted", 33, 1)];
    validator.propose(catalog(&created), NOW).unwrap();
    let removed = ["deleted"].map(|name| CatalogRecord::Topic(name.parse().unwrap(), None));
    validator.propose(catalog(&removed), NOW).unwrap();
    let with_copy = |id| {
        let mut commit = to(partition(32, 0), 2);
        let copy = Append::new(partition(id, 0), batch(1));
        commit.appends.push(Append { ends_with_topic: true, ..copy });
        commit.appends.push(Append::new(partition(32, 0), batch(1)));
        commit
    };
    let rejected = validator.propose(with_copy(34), NOW).unwrap_err();
    assert_eq!(rejected, Rejection::NoSuchPartition(partition(34, 0)));
    let Sequenced { entry, bases, omitted, .. } = validator.propose(with_copy(33), NOW).unwrap();
    assert_eq!(omitted, [1]);
    assert_eq!(bases, [Offset(0), Offset(0), Offset(2)]);
    let stored: Vec<_> = entry.appends.iter().map(|stored| stored.partition).collect();
    assert_eq!(stored, [partition(32, 0); 2]);
    assert!(validator.propose(to(partition(33, 0), 1), NOW).is_err());
}

#[test]
fn the_time_of_a_queue_deletion_separates_earlier_from_later_entries() {
    let mut validator = validator_with_topic();
    let before = validator.propose(to(partition(32, 0), 1), NOW.plus_ms(5)).unwrap().entry.time;
    let deleted_at = |time| {
        let CatalogRecord::Topic(name, Some(mut record)) = topic("t", 32, 2) else { panic!() };
        record.queue_deleted_ts = Some(time);
        catalog(&[CatalogRecord::Topic(name, Some(record))])
    };
    let deletion =
        validator.propose(deleted_at(TopicRecord::QUEUE_DELETED_NOW), NOW).unwrap().entry;
    assert_eq!(deletion.appends[0].batch, deleted_at(before).appends[0].batch);
    assert!(deletion.time > before);

    let copy = |seen| {
        let mut commit = to(partition(32, 0), 1);
        commit.appends[0].ends_with_queue = Some(seen);
        commit
    };
    assert!(validator.propose(copy(Timestamp::ZERO), NOW).unwrap().entry.appends.is_empty());
    let after = validator.propose(copy(before), NOW).unwrap().entry;
    assert!(after.time > before && after.appends.len() == 1);
}

#[test]
fn a_cursor_moves_only_from_its_current_revision() {
    let mut validator = validator_with_topic();
    validator.propose(cursor(1, 0), NOW).unwrap();
    assert_eq!(
        validator.propose(cursor(1, 0), NOW).unwrap_err(),
        Rejection::StaleRevision(CursorsRecord::key_of(lane()))
    );
    validator.propose(cursor(2, 1), NOW).unwrap();
    // A later commit of the lane cannot overtake the rejected one.
    assert_eq!(
        validator.propose(cursor(4, 3), NOW).unwrap_err(),
        Rejection::StaleRevision(CursorsRecord::key_of(lane()))
    );
}

#[test]
fn a_commit_too_large_for_an_entry_is_rejected() {
    let mut validator = validator_with_topic();
    let record = Record { value: Some(vec![0; 1_000_000].into()), ..Record::default() };
    let big = RecordBatch::from_records([&record]).unwrap();
    let appends = vec![Append::new(partition(32, 0), big); 45];
    let commit = Commit { appends, ..Commit::default() };
    assert!(matches!(validator.propose(commit, NOW), Err(Rejection::TooLarge { .. })));
    let appends = vec![Append::new(partition(32, 0), batch(1)); 4097];
    let commit = Commit { appends, ..Commit::default() };
    assert!(matches!(validator.propose(commit, NOW), Err(Rejection::TooManyAppends { .. })));
}

#[test]
fn an_internal_topic_accepts_only_records_of_its_layout() {
    let mut validator = validator_with_topic();
    for internal in [PartitionId::CATALOG, PartitionId::CURSORS, PartitionId::SEGMENTS] {
        assert!(matches!(validator.propose(to(internal, 1), NOW), Err(Rejection::Invalid { .. })));
    }
}

fn start(partition: PartitionId, offset: u64) -> Commit {
    let start = crate::internal::StartRecord::at(Offset(offset));
    let record = SegmentsRecord::Start(partition, Some(start)).encode();
    let append = Append::new(PartitionId::SEGMENTS, RecordBatch::from_records([&record]).unwrap());
    Commit { appends: vec![append], ..Commit::default() }
}

#[test]
fn a_start_must_be_within_an_existing_partition() {
    let mut validator = validator_with_topic();
    validator.propose(to(partition(32, 0), 3), NOW).unwrap();
    validator.propose(start(partition(32, 0), 3), NOW).unwrap();
    let after_end = validator.propose(start(partition(32, 0), 4), NOW);
    assert!(matches!(after_end, Err(Rejection::Invalid { .. })), "{after_end:?}");
    let missing = partition(32, 2);
    let rejected = validator.propose(start(missing, 0), NOW).unwrap_err();
    assert_eq!(rejected, Rejection::NoSuchPartition(missing));
}

fn deployment(name: &str, id: u64, world: World, exists: bool) -> Commit {
    let record = DeploymentRecord::new(DeploymentId(id), world);
    catalog(&[CatalogRecord::Deployment(name.parse().unwrap(), exists.then_some(record))])
}

#[test]
fn claims_and_state_have_partitions_as_long_as_their_consumer_exists() {
    let mut validator = CommitValidator::default();
    let partitions = [PartitionId::claims_of, PartitionId::state_of]
        .map(|partition_of| partition_of(DeploymentId(9)));
    let partitions = partitions.map(Option::unwrap);
    let mut rejected = |commit| validator.propose(commit, NOW).is_err();
    let to = |partition| {
        let page = RecordBatch::from_records(&KeyPage::encode(std::iter::empty())).unwrap();
        Commit { appends: vec![Append::new(partition, page)], ..Commit::default() }
    };
    assert!(
        partitions.iter().all(|partition| rejected(to(*partition))),
        "there is no deployment yet"
    );
    assert!(!rejected(deployment("a", 9, World::Consumer, true)));
    assert!(partitions.iter().all(|partition| !rejected(to(*partition))));
    // A new version keeps them.
    assert!(!rejected(deployment("a", 9, World::Consumer, true)));
    assert!(partitions.iter().all(|partition| !rejected(to(*partition))));
    assert!(!rejected(deployment("a", 9, World::Consumer, false)));
    assert!(
        partitions.iter().all(|partition| rejected(to(*partition))),
        "the deployment is deleted"
    );
    // A later deployment of that name has its own partitions, and only consumers have them.
    assert!(!rejected(deployment("a", 10, World::Consumer, true)));
    assert!(partitions.iter().all(|partition| rejected(to(*partition))));
    assert!(!rejected(deployment("r", 11, World::Router, true)));
    assert!(rejected(to(PartitionId::claims_of(DeploymentId(11)).unwrap())));
    assert_eq!(PartitionId::claims_of(DeploymentId(1 << 32)), None);
}
