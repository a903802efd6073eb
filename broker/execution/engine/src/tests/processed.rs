//! Tests that a topic removes the records that all its readers have processed, and no others.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use logmill_backup::{Location, Repository};
use logmill_log::storage::DiskStorage;
use logmill_log::{JournalStore, Settings};
use logmill_model::{
    DeploymentName, DeploymentPatch, GroupName, Offset, OnFull, PartitionId, PolicyChange, Record,
    RecordBatch, StartPosition, TopicName, TopicPolicy,
};
use logmill_state::maintenance::processed;
use logmill_wire::{
    DeployRequest, Disposition, GroupPoll, GroupReset, LeaseId, Mode, QueuePoll, TopicPartition,
    ops,
};

use super::{Machine, create, send, topic};
use crate::limits::GROUP_READER_RENEWAL_MS;
use crate::tests::changes::Changes;
use crate::{
    CatalogError, CommittedOffset, Committer, Engine, Error, Isolation, Join, Options, Polled,
    Principal, StateError, WaitReason,
};

fn policy() -> TopicPolicy {
    TopicPolicy { remove_processed: true, ..TopicPolicy::default() }
}

fn group() -> GroupName {
    "g".parse().unwrap()
}

/// Starts an engine whose topic has three records.
pub(super) async fn start_with(machine: &Machine, policy: TopicPolicy) -> Engine {
    let engine = Box::pin(machine.start()).await;
    create(&engine, policy).await;
    for key in ["a", "b", "c"] {
        send(&engine, key).await;
    }
    engine
}

pub(super) async fn add_queue(engine: &Engine, name: &str) -> DeploymentName {
    let dlq: TopicName = format!("{name}.dlq").parse().unwrap();
    engine.topics().create(&dlq, 1, TopicPolicy::default()).await.unwrap();
    let patch = DeploymentPatch {
        on: Some(vec![topic()]),
        from: Some(StartPosition::Earliest),
        ..DeploymentPatch::default()
    };
    let queue: DeploymentName = name.parse().unwrap();
    let request = DeployRequest::queue(queue.clone(), Some(30_000), patch);
    let request = DeployRequest { mode: Mode::Force, ..request };
    engine.deploy(request).await.unwrap();
    queue
}

pub(super) async fn poll(engine: &Engine, poll: QueuePoll) -> Polled {
    let queues = engine.queues();
    Box::pin(queues.poll(&Principal::Operator, poll, &WaitReason::to_string)).await.unwrap()
}

/// Leases the three records.
pub(super) async fn receive(engine: &Engine, queue: &DeploymentName) -> Vec<LeaseId> {
    let mut leases = Vec::<LeaseId>::new();
    while leases.len() < 3 {
        let request = QueuePoll { max: 3, wait_ms: 10_000, ..QueuePoll::new(queue.clone()) };
        let records = poll(engine, request).await.records;
        assert!(!records.is_empty());
        leases.extend(records.into_iter().map(|(id, _)| id));
    }
    leases
}

async fn ack(engine: &Engine, queue: &DeploymentName, leases: &[LeaseId]) {
    let answers = leases.iter().map(|id| (*id, Disposition::Ack)).collect();
    poll(engine, QueuePoll { max: 0, answers, ..QueuePoll::new(queue.clone()) }).await;
}

async fn reset_group(engine: &Engine, to: StartPosition) {
    let reset =
        GroupReset { group: group(), topic: topic(), partition: None, to, mode: Mode::Force };
    Box::pin(engine.groups().reset(&reset)).await.unwrap();
}

/// The poll with which a member joins a group that has no offsets.
fn first_poll() -> GroupPoll {
    GroupPoll {
        group: "other".parse().unwrap(),
        member: "m".to_owned(),
        client: "c".to_owned(),
        topics: vec![topic()],
        owned: Vec::new(),
        wait_ms: 0,
    }
}

fn start(engine: &Engine) -> u64 {
    engine.topics().describe(&topic()).unwrap().partitions[0].start.0
}

/// Removes the processed records, and returns the topic's start.
async fn pass(engine: &Engine) -> u64 {
    let shared = engine.clone();
    let subscriptions = move || shared.groups().all_subscriptions();
    Box::pin(processed::pass(&engine.topics().db, &subscriptions)).await.unwrap();
    start(engine)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_start_follows_the_first_record_without_an_outcome_in_any_deployment() {
    let machine = Machine::new();
    let engine = start_with(&machine, policy()).await;
    assert_eq!(pass(&engine).await, 0, "a topic without readers keeps everything");
    let queue = add_queue(&engine, "q").await;
    let paused = add_queue(&engine, "paused").await;
    let held = receive(&engine, &paused).await;
    engine.pause(&paused).await.unwrap();
    let leases = receive(&engine, &queue).await;
    ack(&engine, &queue, &[leases[0], leases[2]]).await;
    assert_eq!(pass(&engine).await, 0);
    engine.resume(&paused).await.unwrap();
    ack(&engine, &paused, &held).await;
    assert_eq!(pass(&engine).await, 1);

    let log = Arc::clone(&engine.topics().db.log);
    let before = log.end_offset(PartitionId::SEGMENTS);
    assert_eq!(pass(&engine).await, 1);
    assert_eq!(log.end_offset(PartitionId::SEGMENTS), before, "an idle pass commits nothing");

    ack(&engine, &queue, &[leases[1]]).await;
    assert_eq!(pass(&engine).await, 3);
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_group_holds_the_start_at_its_committed_offset() {
    let machine = Machine::new();
    let engine = start_with(&machine, policy()).await;
    let queue = add_queue(&engine, "q").await;
    reset_group(&engine, StartPosition::Offset(Offset(1))).await;
    let leases = receive(&engine, &queue).await;
    ack(&engine, &queue, &leases).await;
    assert_eq!(pass(&engine).await, 1);
    reset_group(&engine, StartPosition::Latest).await;
    assert_eq!(pass(&engine).await, 3);
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_without_an_offset_holds_the_start() {
    let machine = Machine::new();
    let engine = start_with(&machine, policy()).await;
    let hold = engine.topics().db.holds.hold_starts(vec![topic()]).await;
    reset_group(&engine, StartPosition::Latest).await;
    let join = first_poll();
    engine.groups().poll(&Principal::Operator, &join).await.unwrap();
    drop(hold);
    assert_eq!(pass(&engine).await, 0);
    machine.mock_clock.advance(2 * GROUP_READER_RENEWAL_MS);
    engine.groups().poll(&Principal::Operator, &join).await.unwrap();
    let now = engine.topics().db.clock.now();
    let is_idle = |name: &GroupName| *name == join.group;
    assert!(!engine.topics().db.views.groups().idle(now, GROUP_READER_RENEWAL_MS).any(is_idle));
    engine.groups().leave(&join.group, "m").await.unwrap();
    assert_eq!(pass(&engine).await, 0, "a member that has left may return");
    engine.shutdown().await.unwrap();
    drop(engine);

    let engine = Box::pin(machine.start()).await;
    assert_eq!(pass(&engine).await, 0);
    let described = Box::pin(engine.groups().describe(&join.group)).await.unwrap();
    assert_eq!((described.partitions[0].committed, described.partitions[0].lag), (None, 3));
    Box::pin(engine.groups().delete(&join.group, &Mode::Force)).await.unwrap();
    assert_eq!(pass(&engine).await, 3);
    engine.shutdown().await.unwrap();
}

pub(super) async fn start_on_disk(directory: &Path) -> Engine {
    let storage = Arc::new(DiskStorage::open(directory).unwrap());
    let settings = Settings { journal_file_bytes: 64 << 10, ..Settings::default() };
    let log = Arc::new(JournalStore::new(storage, settings));
    Box::pin(Engine::open(Options::new(log, directory.to_owned()))).await.unwrap()
}

/// Makes a backup, and restores it into the data directory `to`.
pub(super) async fn back_up_and_restore(engine: &Engine, to: &Path) {
    let directory = tempfile::tempdir().unwrap();
    let location = Location::Directory(directory.path().to_owned());
    let request = ops::Backup { to: Some(location.to_string()), keep: None, verify_all: false };
    Box::pin(engine.backups().create(request)).await.unwrap();
    let repository = Repository::open(&location, None).unwrap();
    repository.restore(&repository.find(None).unwrap(), to, &mut |_| {}).unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_backup_retains_the_records_of_a_group_without_an_offset() {
    let data = tempfile::tempdir().unwrap();
    let backup = tempfile::tempdir().unwrap();
    let engine = start_on_disk(data.path()).await;
    create(&engine, policy()).await;
    for key in ["a", "b", "c"] {
        send(&engine, key).await;
    }
    engine.groups().poll(&Principal::Operator, &first_poll()).await.unwrap();
    reset_group(&engine, StartPosition::Latest).await;
    back_up_and_restore(&engine, backup.path()).await;
    engine.shutdown().await.unwrap();
    drop(engine);

    let engine = start_on_disk(backup.path()).await;
    engine.release(false).await.unwrap();
    assert_eq!(pass(&engine).await, 0);
    let join = GroupPoll { wait_ms: 2000, ..first_poll() };
    let mut assigned = Vec::new();
    for _ in 0..30 {
        assigned = engine.groups().poll(&Principal::Operator, &join).await.unwrap().partitions;
        if !assigned.is_empty() {
            break;
        }
    }
    assert_eq!(assigned, [(TopicPartition { topic: topic(), partition: 0 }, None)]);
    let name = topic();
    let read =
        engine.topics().read_partition(&name, 0, Offset::ZERO, 1 << 20, Isolation::Committed);
    let chunk = Box::pin(read).await.unwrap();
    let ends: Vec<u64> =
        chunk.batches.iter().map(|stored| stored.envelope.end_offset().0).collect();
    assert_eq!(ends, [1, 2, 3]);
    engine.groups().leave(&join.group, "m").await.unwrap();
    Box::pin(engine.groups().delete(&join.group, &Mode::Force)).await.unwrap();
    assert_eq!(pass(&engine).await, 3, "only that group has retained them");
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_route_only_topic_has_no_group_as_a_reader() {
    let machine = Machine::new();
    let engine = start_with(&machine, policy()).await;
    let join = first_poll();
    engine.groups().poll(&Principal::Operator, &join).await.unwrap();
    engine.groups().leave(&join.group, "m").await.unwrap();
    engine.groups().require_stored(&topic()).unwrap();
    let change = TopicPolicy { route_only: true, ..TopicPolicy::default() }.as_change();
    let error = engine.alter_topic(&topic(), &change).await.unwrap_err().to_string();
    assert!(error.contains("cannot become route-only while a consumer group"), "{error}");

    Box::pin(engine.groups().delete(&join.group, &Mode::Force)).await.unwrap();
    engine.alter_topic(&topic(), &change).await.unwrap();
    let error = engine.groups().require_stored(&topic()).unwrap_err().to_string();
    assert!(error.contains("is route-only"), "{error}");
    // A member that has left cannot return.
    let join = GroupPoll { member: "later".to_owned(), ..join };
    engine.groups().poll(&Principal::Operator, &join).await.unwrap();
    assert!(!engine.groups().is_stored(&join.group));
    engine.shutdown().await.unwrap();
}

/// Adds a Kafka member that subscribes to the topic, and returns its group.
async fn join_kafka(engine: &Engine) -> GroupName {
    let name: GroupName = "kafka".parse().unwrap();
    let join = Join {
        principal: Principal::Operator,
        member: String::new(),
        instance: None,
        client: "c".to_owned(),
        host: [127, 0, 0, 1].into(),
        protocol_type: "consumer".to_owned(),
        protocols: vec![("range".to_owned(), Bytes::from_static(b"\0\0\0\0\0\x01\0\x01t"))],
        session: Duration::from_secs(90),
        rebalance: Duration::from_secs(90),
        requires_member_id: false,
    };
    Box::pin(engine.groups().join(&name, join)).await.unwrap();
    name
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_kafka_group_without_an_offset_holds_the_start_after_a_restart() {
    let machine = Machine::new();
    let engine = start_with(&machine, policy()).await;
    let name = join_kafka(&engine).await;
    reset_group(&engine, StartPosition::Latest).await;
    engine.shutdown().await.unwrap();
    drop(engine);

    let engine = Box::pin(machine.start()).await;
    let member = engine.groups().describe_classic(&name).unwrap().members.remove(0).id;
    engine.groups().leave_classic(&name, &[(&member, None)]).await.unwrap();
    assert_eq!(pass(&engine).await, 0);
    assert!(engine.groups().committed_offsets(&name, None).await.unwrap().is_empty());
    let partitions = vec![TopicPartition { topic: topic(), partition: 0 }];
    Box::pin(engine.groups().delete_offsets(&name, partitions)).await.unwrap();
    assert_eq!(pass(&engine).await, 3);
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enabling_the_policy_stores_the_groups_that_have_members() {
    let machine = Machine::new();
    let engine = start_with(&machine, TopicPolicy::default()).await;
    let name = join_kafka(&engine).await;
    assert!(!engine.groups().is_stored(&name));
    let change = PolicyChange { remove_processed: Some(true), ..PolicyChange::default() };
    engine.alter_topic(&topic(), &change).await.unwrap();
    let stored = async {
        while !engine.groups().is_stored(&name) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), stored).await.unwrap();
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_hold_and_a_reader_that_arrives_during_a_pass_lose_nothing() {
    let machine = Machine::new();
    let engine = start_with(&machine, policy()).await;
    let hold = engine.topics().db.holds.hold_starts(vec![topic()]).await;
    reset_group(&engine, StartPosition::Latest).await;
    assert_eq!(pass(&engine).await, 0);
    drop(hold);

    let has_joined = AtomicBool::new(false);
    let subscriptions = move || -> Vec<(GroupName, TopicName)> {
        let member = ("late".parse().unwrap(), topic());
        Vec::from_iter(has_joined.swap(true, Ordering::Relaxed).then_some(member))
    };
    Box::pin(processed::pass(&engine.topics().db, &subscriptions)).await.unwrap();
    assert_eq!(start(&engine), 0);
    assert_eq!(pass(&engine).await, 3);
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_topic_accepts_records_once_its_own_are_processed() {
    let machine = Machine::new();
    let engine = Box::pin(machine.start()).await;
    let bounded = TopicPolicy { retention_bytes: Some(1), on_full: OnFull::Reject, ..policy() };
    create(&engine, bounded).await;
    send(&engine, "a").await;
    let batch = RecordBatch::from_records([&Record::default()]).unwrap();
    let name = topic();
    let more = async { engine.topics().produce(&name, 0, batch).await?.await };
    let more = Box::pin(more).await;
    assert!(
        matches!(more, Err(Error::State(StateError::TopicFull { frees_space: true, .. }))),
        "{more:?}"
    );
    reset_group(&engine, StartPosition::Latest).await;
    assert_eq!(pass(&engine).await, 1);
    send(&engine, "b").await;
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enabling_the_policy_requires_confirmation() {
    let machine = Machine::new();
    let engine = start_with(&machine, TopicPolicy::default()).await;
    reset_group(&engine, StartPosition::Latest).await;
    assert_eq!(pass(&engine).await, 0);
    let name = topic();
    let change = PolicyChange { remove_processed: Some(true), ..PolicyChange::default() };
    let checked =
        engine.change(ops::TopicAlter { change, ..ops::TopicAlter::new(name.clone()) }).await;
    assert!(
        matches!(checked, Err(Error::Catalog(CatalogError::ConfirmationRequired(_)))),
        "{checked:?}"
    );
    engine.alter_topic(&name, &change).await.unwrap();
    assert_eq!(pass(&engine).await, 3);
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_offset_beyond_the_end_removes_nothing() {
    let machine = Machine::new();
    let engine = start_with(&machine, policy()).await;
    let offset = CommittedOffset {
        partition: TopicPartition { topic: topic(), partition: 0 },
        offset: Some(Offset(4)),
        metadata: String::new(),
        leader_epoch: None,
    };
    let name = group();
    let commit = engine.groups().commit_offsets(
        &Principal::Operator,
        &name,
        Committer::Classic("", -1),
        vec![offset],
    );
    Box::pin(commit).await.unwrap();
    assert_eq!(pass(&engine).await, 0);
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_first_reader_needs_confirmation_to_skip_the_backlog() {
    let machine = Machine::new();
    let engine = start_with(&machine, policy()).await;
    let patch = DeploymentPatch {
        on: Some(vec![topic()]),
        from: Some(StartPosition::Latest),
        ..DeploymentPatch::default()
    };
    engine.topics().create(&"late.dlq".parse().unwrap(), 1, TopicPolicy::default()).await.unwrap();
    let request = DeployRequest::queue("late".parse().unwrap(), None, patch);
    let deploy = async || engine.deploy(request.clone()).await;
    assert!(matches!(deploy().await, Err(Error::Catalog(CatalogError::ConfirmationRequired(_)))));
    add_queue(&engine, "q").await;
    deploy().await.unwrap();
    engine.shutdown().await.unwrap();
}
