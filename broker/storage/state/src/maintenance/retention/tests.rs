//! Tests retention with simulated power failures and a mock clock.

use futures_util::FutureExt as _;
use logmill_log::faulty::FaultyStorage;
use logmill_log::{MemoryStore, StoredBatch};
use logmill_model::{
    DeploymentId, DeploymentName, DeploymentSpec, Idempotency, ModuleDigest, OnFull, PolicyChange,
    Record, RecordBatch, TopicPolicy, World,
};
use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::clock::Clock;
use crate::database::backlog::{Backlog, Lookup};
use crate::fingerprints::Fingerprint;
use crate::internal::{
    CatalogRecord, CursorsRecord, RecordPosition, StoredKey, TransactionResult, VersionRecord,
};
use crate::testing::transactions as txn;
use crate::testing::{Disk, MockClock, wait};
use crate::views::cursors::LaneCursor;
use crate::{Append, Commit};

const TOPIC: TopicId = TopicId(32);
const PARTITION: PartitionId = PartitionId::new(TOPIC, 0);
/// How far a partition may exceed its size limit: retention removes parts of a file, not single batches.
const SLACK_BYTES: u64 = 128 << 10;

struct Bench {
    db: Arc<Database>,
}

impl Bench {
    fn open(storage: &impl Disk, mock_clock: &MockClock) -> Self {
        let (opened, recovered_state) = storage.open_log().unwrap();
        let clock = Clock::new(Box::new(mock_clock.clone()));
        let crate::database::Started { db, .. } =
            Database::start(opened, recovered_state, clock, Duration::MAX, None);
        Self { db }
    }

    async fn append(&self, partition: PartitionId, records: &[Record]) {
        let append = Append::new(partition, RecordBatch::from_records(records).unwrap());
        let commit = Commit { appends: vec![append], ..Commit::default() };
        self.db.committer.commit(commit).await.unwrap();
    }

    async fn set(&self, policy: TopicPolicy) {
        let created_ts = Timestamp(0);
        let topic = TopicRecord { policy, ..TopicRecord::new(TOPIC, 1, created_ts) };
        let record = CatalogRecord::Topic("t".parse().unwrap(), Some(topic));
        self.append(PartitionId::CATALOG, &[record.encode()]).await;
    }

    /// Appends a batch of one record of about this size.
    async fn produce(&self, bytes: usize) {
        let record = Record { value: Some(vec![b'x'; bytes].into()), ..Record::default() };
        self.append(PARTITION, &[record]).await;
    }

    /// Begins a transaction with this number of batches, each of one record.
    async fn begin(&self, producer: u64, batches: usize) {
        let producer = txn::producer(producer);
        self.db.committer.commit(txn::begin(producer, 1)).await.unwrap();
        for _ in 0..batches {
            self.db.committer.commit(txn::transactional(producer, 0)).await.unwrap();
        }
    }

    async fn end(&self, producer: u64, result: TransactionResult) {
        self.db.committer.commit(txn::end(txn::producer(producer), result)).await.unwrap();
    }

    async fn pass(&self) {
        assert_eq!(Retention::default().pass(&self.db).await.unwrap(), Pass::Complete);
    }

    fn ends(&self) -> (Offset, Offset) {
        (self.db.log.start_offset(PARTITION), self.db.log.end_offset(PARTITION))
    }

    /// Reads all retained batches.
    fn read(&self) -> Vec<StoredBatch> {
        let (mut next, end) = self.ends();
        let mut batches = Vec::new();
        while next < end {
            let read = wait(self.db.log.read(PARTITION, next, 1 << 20)).unwrap();
            next = read.last().expect("there is something before the end").envelope.end_offset();
            batches.extend(read);
        }
        batches
    }

    /// Stops its threads and ignores errors of the log: no process survives a power cut.
    async fn abandon(self) {
        let _ = self.db.sequencer.close().await;
    }

    async fn close(self) {
        self.db.sequencer.close().await.unwrap();
    }
}

fn run(test: impl Future<Output = ()>) {
    tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap().block_on(test);
}

#[derive(Debug, Clone)]
enum Step {
    Produce(usize),
    Pass(u64),
    Alter(Option<u64>, Option<u64>),
    Retain,
    Restart,
    PowerCut(u64),
}

fn steps() -> impl Strategy<Value = Vec<Step>> {
    let limit = |max: u64| proptest::option::of(1..max);
    let step = prop_oneof![
        8 => (1..20_000_usize).prop_map(Step::Produce),
        4 => (0..50_000_u64).prop_map(Step::Pass),
        2 => (limit(200_000), limit(400_000)).prop_map(|(ms, bytes)| Step::Alter(ms, bytes)),
        3 => Just(Step::Retain),
        1 => Just(Step::Restart),
        1 => any::<u64>().prop_map(Step::PowerCut),
    ];
    vec(step, 1..60)
}

/// The time and size of each produced batch.
#[derive(Default)]
struct Model {
    batches: Vec<(Timestamp, u64)>,
    start: usize,
    policy: TopicPolicy,
}

impl Model {
    fn bytes_from(&self, batch: usize) -> u64 {
        self.batches[batch..].iter().map(|(_, bytes)| bytes).sum()
    }

    /// Checks that the policy allows the partition's start after a pass, and records it.
    fn retained(&mut self, start: usize, now: Timestamp) {
        let TopicPolicy { retention_time_ms, retention_bytes, .. } = self.policy;
        let cutoff = retention_time_ms.map_or(Timestamp::ZERO, |ms| now.minus_ms(ms));
        let young = self.batches.partition_point(|(at, _)| *at < cutoff);
        assert!(start >= young, "records older than the limit are removed");
        if start > young.max(self.start) {
            let limit = retention_bytes.expect("only a size limit removes young records");
            assert!(self.bytes_from(start) >= limit, "records within the size limit are kept");
        }
        if let Some(limit) = retention_bytes {
            let bytes = self.bytes_from(start);
            assert!(
                bytes <= limit + SLACK_BYTES,
                "{bytes} bytes are left, with a limit of {limit}"
            );
        }
        self.start = start;
    }
}

async fn play(steps: Vec<Step>) {
    let storage = FaultyStorage::new();
    let mock_clock = MockClock::new();
    let mut model = Model::default();
    let mut bench = Bench::open(&storage, &mock_clock);
    bench.set(model.policy).await;
    for step in steps {
        match step {
            Step::Produce(bytes) => {
                bench.produce(bytes).await;
                let stored = bench.read().pop().unwrap();
                model.batches.push((stored.envelope.append_ts, stored.bytes() as u64));
            }
            Step::Pass(ms) => mock_clock.advance(ms),
            Step::Alter(retention_time_ms, retention_bytes) => {
                model.policy =
                    TopicPolicy { retention_time_ms, retention_bytes, ..TopicPolicy::default() };
                bench.set(model.policy).await;
            }
            Step::Retain => {
                bench.pass().await;
                model.retained(bench.ends().0.0 as usize, mock_clock.now());
            }
            Step::Restart => {
                bench.close().await;
                storage.restart();
                bench = Bench::open(&storage, &mock_clock);
            }
            Step::PowerCut(seed) => {
                // Everything was acknowledged, so nothing may disappear or come back.
                storage.power_cut(seed);
                bench.abandon().await;
                bench = Bench::open(&storage, &mock_clock);
            }
        }
        let end = model.batches.len();
        assert_eq!(bench.ends(), (Offset(model.start as u64), Offset(end as u64)));
        assert_eq!(bench.read().len(), end - model.start);
    }
    bench.close().await;
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn retention_removes_exactly_the_records_beyond_the_limits(steps in steps()) {
        run(play(steps));
    }
}

#[tokio::test]
async fn offsets_continue_after_everything_has_expired_and_the_broker_restarts() {
    let storage = FaultyStorage::new();
    let mock_clock = MockClock::new();
    let bench = Bench::open(&storage, &mock_clock);
    bench.set(TopicPolicy { retention_time_ms: Some(1000), ..TopicPolicy::default() }).await;
    for _ in 0..5 {
        bench.produce(10).await;
    }
    mock_clock.advance(1001);
    bench.pass().await;
    assert_eq!(bench.ends(), (Offset(5), Offset(5)));
    bench.close().await;
    storage.restart();
    let bench = Bench::open(&storage, &mock_clock);
    assert_eq!((bench.ends(), bench.read()), ((Offset(5), Offset(5)), vec![]));
    bench.produce(10).await;
    assert_eq!(bench.read()[0].envelope.base_offset, Offset(5));
    bench.close().await;
}

#[tokio::test]
async fn a_record_exactly_as_old_as_the_limit_is_kept() {
    let storage = FaultyStorage::new();
    let mock_clock = MockClock::new();
    let bench = Bench::open(&storage, &mock_clock);
    bench.set(TopicPolicy { retention_time_ms: Some(1000), ..TopicPolicy::default() }).await;
    bench.produce(10).await;
    mock_clock.advance(1000);
    bench.pass().await;
    assert_eq!(bench.ends(), (Offset(0), Offset(1)));
    mock_clock.advance(1);
    bench.pass().await;
    assert_eq!(bench.ends(), (Offset(1), Offset(1)));
    bench.close().await;
}

#[tokio::test]
async fn size_limit_removes_nothing_with_on_full_reject_or_once_lifted() {
    let storage = FaultyStorage::new();
    let mock_clock = MockClock::new();
    let bench = Bench::open(&storage, &mock_clock);
    let limit = TopicPolicy { retention_bytes: Some(1), ..TopicPolicy::default() };
    bench.set(TopicPolicy { on_full: OnFull::Reject, ..limit }).await;
    bench.produce(10).await;
    bench.pass().await;
    assert_eq!(bench.ends(), (Offset(0), Offset(1)));
    let unlimited = limit.changed(&PolicyChange {
        retention_bytes: Some(logmill_model::RetentionLimit::Unlimited),
        ..PolicyChange::default()
    });
    bench.set(unlimited.unwrap()).await;
    for _ in 0..3 {
        bench.produce(10).await;
    }
    bench.pass().await;
    assert_eq!(bench.ends(), (Offset(0), Offset(4)));
    bench.close().await;
}

#[tokio::test]
async fn ages_are_checked_periodically_and_at_once_when_the_limit_changes() {
    let storage = FaultyStorage::new();
    let mock_clock = MockClock::new();
    let bench = Bench::open(&storage, &mock_clock);
    let keep = |ms| TopicPolicy { retention_time_ms: Some(ms), ..TopicPolicy::default() };
    bench.set(keep(100_000)).await;
    bench.produce(10).await;
    mock_clock.advance(99_999);
    let mut retention = Retention::default();
    retention.pass(&bench.db).await.unwrap();
    mock_clock.advance(4999);
    retention.pass(&bench.db).await.unwrap();
    assert_eq!(bench.ends().0, Offset(0), "a twentieth of the limit has not passed");
    mock_clock.advance(1);
    retention.pass(&bench.db).await.unwrap();
    assert_eq!(bench.ends().0, Offset(1));
    bench.produce(10).await;
    mock_clock.advance(50);
    bench.set(keep(10)).await;
    retention.pass(&bench.db).await.unwrap();
    assert_eq!(bench.ends().0, Offset(2));
    bench.close().await;
}

/// The catalog records of a consumer with this idempotency window.
fn consumer(window_ms: u64) -> [Record; 2] {
    let name: DeploymentName = "c".parse().unwrap();
    let topic = "t".parse().unwrap();
    let mut settings = DeploymentSpec::new(&name, World::Consumer);
    settings.on = vec![topic];
    let consumer = settings.consumer_mut().unwrap();
    consumer.idempotency = Idempotency::Key;
    consumer.idempotency_window_ms = window_ms;
    deployment(name, settings)
}

fn version(settings: DeploymentSpec) -> VersionRecord {
    let digest = Some(ModuleDigest([7; 32]));
    VersionRecord { digest, settings, created_ts: Timestamp(0), note: None, records: 0 }
}

/// The catalog records of deployment 3.
fn deployment(name: DeploymentName, settings: DeploymentSpec) -> [Record; 2] {
    let deployment = DeploymentRecord::new(DeploymentId(3), World::Consumer);
    [
        CatalogRecord::Deployment(name.clone(), Some(deployment)).encode(),
        CatalogRecord::Version(name, 1, Some(version(settings))).encode(),
    ]
}

#[test]
fn claims_older_than_their_window_are_removed_permanently() {
    run(async {
        let storage = FaultyStorage::new();
        let mock_clock = MockClock::new();
        let claims = PartitionId::claims_of(DeploymentId(3)).unwrap();
        let bench = Bench::open(&storage, &mock_clock);
        bench.append(PartitionId::CATALOG, &consumer(10_000)).await;
        for _ in 0..10 {
            let page = crate::internal::KeyPage::encode(std::iter::empty());
            bench.append(claims, &[page.clone(), page].concat()).await;
            mock_clock.advance(1_000);
        }
        let start = |bench: &Bench| bench.db.log.start_offset(claims);
        bench.pass().await;
        assert_eq!(start(&bench), Offset(0), "the oldest claim is exactly as old as the window");
        mock_clock.advance(3_000);
        bench.pass().await;
        assert_eq!(start(&bench), Offset(6));
        bench.append(PartitionId::CATALOG, &consumer(5_000)).await;
        bench.pass().await;
        assert_eq!(start(&bench), Offset(16), "a shorter window applies at once");
        bench.close().await;
        let bench = Bench::open(&storage, &mock_clock);
        assert_eq!((start(&bench), bench.db.log.end_offset(claims)), (Offset(16), Offset(20)));
        bench.close().await;
    });
}

#[test]
fn a_claim_outlasts_its_window_and_a_restart_while_a_record_from_that_window_is_unprocessed() {
    use crate::internal::{CursorRecord, KeyPage, ParkedRecord};

    run(async {
        let (storage, mock_clock) = (FaultyStorage::new(), MockClock::new());
        let bench = Bench::open(&storage, &mock_clock);
        bench.set(TopicPolicy::default()).await;
        bench.append(PartitionId::CATALOG, &consumer(10_000)).await;
        let lane = LaneId { deployment: DeploymentId(3), source: PARTITION };
        let cursor = |next| {
            let record =
                CursorRecord { revision: next + 1, ..LaneCursor::new(1, Offset(next)).record };
            [CursorsRecord::Cursor(lane, Some(record)).encode()]
        };
        bench.append(PartitionId::CURSORS, &cursor(0)).await;

        let claims = PartitionId::claims_of(lane.deployment).unwrap();
        let record = RecordPosition { partition: PARTITION, offset: Offset(0) };
        let key = StoredKey { fingerprint: 17.into(), record, time: MockClock::BEGIN };
        bench.append(claims, &KeyPage::encode([key].into_iter())).await;
        mock_clock.advance(9_000);
        let arrival = bench.db.clock.now();
        bench.produce(1).await;
        let is_taken = async |bench: &Bench| {
            bench.pass().await;
            bench.db.keys.expire(bench.db.clock.now());
            let window = bench.db.keys.claims(lane.deployment).unwrap();
            (window.get(key.fingerprint, arrival).is_some(), !bench.db.log.ends(claims).is_empty())
        };

        mock_clock.advance(20_000);
        bench.produce(1).await;
        assert_eq!(is_taken(&bench).await, (true, true));
        bench.close().await;
        let bench = Bench::open(&storage, &mock_clock);
        assert_eq!(is_taken(&bench).await, (true, true));

        // The record has failed, and is redriven.
        let set = LaneCursor::new(1, Offset(0)).record.open_set(lane);
        let parked = |record| [CursorsRecord::Parked(set, Offset(0), record).encode()];
        let redriven = ParkedRecord { place: Some(Box::new(record)), ..ParkedRecord::new(0) };
        bench.append(PartitionId::CURSORS, &[parked(Some(redriven)), cursor(1)].concat()).await;
        assert_eq!(is_taken(&bench).await, (true, true));
        bench.append(PartitionId::CURSORS, &[parked(None), cursor(1)].concat()).await;
        assert_eq!(is_taken(&bench).await, (false, false));
        bench.close().await;
    });
}

#[test]
fn decisions_are_kept_as_long_as_the_records_of_an_earlier_versions_source() {
    run(async {
        let mock_clock = MockClock::new();
        let bench = Bench::open(&FaultyStorage::new(), &mock_clock);
        let policy = TopicPolicy { retention_time_ms: Some(10_000), ..TopicPolicy::default() };
        bench.set(policy).await;
        let name: DeploymentName = "c".parse().unwrap();
        let mut settings = DeploymentSpec::new(&name, World::Consumer);
        settings.on = vec!["t".parse().unwrap()];
        let earlier = CatalogRecord::Version(name.clone(), 0, Some(version(settings.clone())));
        settings.on = vec!["other".parse().unwrap()];
        bench.append(PartitionId::CATALOG, &deployment(name, settings)).await;
        bench.append(PartitionId::CATALOG, &[earlier.encode()]).await;
        let decisions = PartitionId::decisions_of(DeploymentId(3)).unwrap();
        bench.produce(10).await;
        bench.append(decisions, &[Record::default()]).await;
        for start in [0, 1] {
            mock_clock.advance(6_000);
            // Decisions follow their records in the next pass.
            bench.pass().await;
            bench.pass().await;
            assert_eq!(bench.db.log.start_offset(decisions), Offset(start));
        }
        bench.close().await;
    });
}

#[test]
fn timers_are_kept_until_their_outcome_and_for_the_state_history_and_so_are_decisions() {
    run(async {
        let storage = FaultyStorage::new();
        let mock_clock = MockClock::new();
        let bench = Bench::open(&storage, &mock_clock);
        let name: DeploymentName = "s".parse().unwrap();
        let mut settings = DeploymentSpec::new_stream(&name, 1);
        settings.stream_mut().unwrap().timers = "t".parse().unwrap();
        // With its margin, the history is kept for ten seconds.
        settings.consumer_mut().unwrap().state_history_ms = Some(5_000);
        bench.set(TopicPolicy::default()).await;
        bench.append(PartitionId::CATALOG, &deployment(name, settings)).await;
        let lane = LaneId { deployment: DeploymentId(3), source: PARTITION };
        let cursor = |revision, next| {
            let mut cursor = LaneCursor::new(1, Offset(next)).record;
            cursor.revision = revision;
            [CursorsRecord::Cursor(lane, Some(cursor)).encode()]
        };
        let decisions = PartitionId::decisions_of(lane.deployment).unwrap();
        for _ in 0..3 {
            bench.produce(10).await;
            bench.append(decisions, &[Record::default()]).await;
            mock_clock.advance(6_000);
        }
        for (revision, next, start) in [(1, 1, 1), (2, 3, 2)] {
            bench.append(PartitionId::CURSORS, &cursor(revision, next)).await;
            // Decisions follow their timers in the next pass.
            bench.pass().await;
            bench.pass().await;
            assert_eq!(bench.ends().0, Offset(start));
            assert_eq!(bench.db.log.start_offset(decisions), Offset(start));
        }
        bench.close().await;
    });
}

#[test]
fn retention_stops_at_the_first_open_transaction() {
    run(async {
        let mock_clock = MockClock::new();
        let bench = Bench::open(&FaultyStorage::new(), &mock_clock);
        bench.set(TopicPolicy { retention_time_ms: Some(10_000), ..TopicPolicy::default() }).await;
        bench.produce(10).await;
        bench.begin(7, 1).await;
        bench.produce(10).await;
        mock_clock.advance(20_000);
        bench.pass().await;
        assert_eq!(bench.ends(), (Offset(1), Offset(3)));

        bench.end(7, TransactionResult::Abort).await;
        mock_clock.advance(20_000);
        bench.pass().await;
        assert_eq!(bench.ends(), (Offset(4), Offset(4)));
        bench.close().await;
    });
}

/// Asserts that exactly the readers before `removed_end` have lost records. All records have expired.
async fn assert_removed_end(bench: &Bench, removed_end: u64) {
    let db = &bench.db;
    let (start, end) = bench.ends();
    assert_eq!(start, end);
    let lane = LaneId { deployment: DeploymentId(3), source: PARTITION };
    for from in (0..end.0).map(Offset) {
        let lost = db.lanes.lost(World::Consumer, lane, &LaneCursor::new(1, from));
        let read = db.reader.read(PARTITION, from, 1).await;
        if from.0 < removed_end {
            assert_eq!(lost.map(|lost| lost.to), Some(Offset(removed_end)), "{from}");
            assert!(matches!(read, Err(Error::OffsetOutOfRange { .. })), "{from}");
        } else {
            assert_eq!(lost, None, "{from}");
            let envelope = read.unwrap()[0].envelope;
            assert_eq!((envelope.records, envelope.end_offset()), (0, end), "{from}");
            assert_eq!(
                Backlog::find(&db.reader, Lookup::Storage, PARTITION, from).await,
                Backlog::Empty,
                "{from}"
            );
        }
    }
}

#[test]
fn removed_markers_and_aborted_records_are_no_loss() {
    run(async {
        let (storage, mock_clock) = (FaultyStorage::new(), MockClock::new());
        let bench = Bench::open(&storage, &mock_clock);
        bench.set(TopicPolicy { retention_time_ms: Some(10_000), ..TopicPolicy::default() }).await;
        bench.begin(7, 2).await;
        bench.end(7, TransactionResult::Commit).await;
        bench.begin(8, 3).await;
        bench.end(8, TransactionResult::Abort).await;
        mock_clock.advance(20_000);
        bench.pass().await;
        assert_removed_end(&bench, 2).await;

        // A deletion continues the removed offsets without records, and a restart keeps them.
        bench.begin(9, 1).await;
        bench.end(9, TransactionResult::Abort).await;
        bench.db.trimmer.trim([(PARTITION, Offset(9))].into_iter()).await.unwrap();
        bench.close().await;
        let bench = Bench::open(&storage, &mock_clock);
        assert_removed_end(&bench, 2).await;

        bench.produce(10).await;
        bench.db.trimmer.trim([(PARTITION, Offset(10))].into_iter()).await.unwrap();
        assert_removed_end(&bench, 10).await;
        bench.close().await;
    });
}

#[tokio::test]
async fn timers_are_kept_as_long_as_an_older_source_record() {
    let mock_clock = MockClock::new();
    let bench = Bench::open(&FaultyStorage::new(), &mock_clock);
    bench.set(TopicPolicy { retention_time_ms: Some(10_000), ..TopicPolicy::default() }).await;
    let name: DeploymentName = "s".parse().unwrap();
    let timers = PartitionId::new(TopicId(33), 0);
    let topic = CatalogRecord::Topic(
        name.timers_topic(),
        Some(TopicRecord::new(timers.topic, 1, Timestamp(0))),
    );
    bench.append(PartitionId::CATALOG, &[topic.encode()]).await;
    let mut settings = DeploymentSpec::new_stream(&name, 1);
    settings.on = vec!["t".parse().unwrap()];
    settings.consumer_mut().unwrap().state_history_ms = Some(1);
    bench.append(PartitionId::CATALOG, &deployment(name, settings)).await;
    bench.produce(10).await;
    bench.append(timers, &[Record::default()]).await;
    let lane = LaneId { deployment: DeploymentId(3), source: timers };
    let cursor = CursorsRecord::Cursor(lane, Some(LaneCursor::new(1, Offset(1)).record));
    bench.append(PartitionId::CURSORS, &[cursor.encode()]).await;
    for start in [0, 1] {
        mock_clock.advance(6_000);
        bench.pass().await;
        bench.pass().await;
        assert_eq!(bench.db.log.start_offset(timers), Offset(start));
    }
    bench.close().await;
}

#[tokio::test]
async fn a_complete_repair_is_removed_whole_with_its_records_or_its_deployment() {
    let mock_clock = MockClock::new();
    let bench = Bench::open(&FaultyStorage::new(), &mock_clock);
    bench.set(TopicPolicy::default()).await;
    bench.append(PartitionId::CATALOG, &consumer(1)).await;
    let deployment = DeploymentId(3);
    let pages = PartitionId::repairs_of(deployment).unwrap();
    for _ in 0..5 {
        bench.produce(10).await;
        bench.append(pages, &[Record::default()]).await;
        mock_clock.advance(1);
    }
    for (first, phase) in [(1, RepairPhase::Complete), (3, RepairPhase::Swapping)] {
        let repair = crate::testing::repair(deployment, Offset(first), phase);
        bench.append(PartitionId::REPLAYS, &[repair]).await;
    }
    let repairs = || bench.db.views.replays().repairs().count();
    for (source_start, start, kept) in [(0, 1, 2), (2, 1, 2), (3, 3, 1), (5, 3, 1)] {
        bench.db.trimmer.trim([(PARTITION, Offset(source_start))].into_iter()).await.unwrap();
        bench.pass().await;
        assert_eq!((bench.db.log.start_offset(pages), repairs()), (Offset(start), kept));
    }
    bench
        .append(
            PartitionId::CATALOG,
            &[CatalogRecord::Deployment("c".parse().unwrap(), None).encode()],
        )
        .await;
    bench.pass().await;
    assert_eq!(repairs(), 0);
    bench.close().await;
}

const DAY_MS: u64 = 24 * 60 * 60 * 1000;

#[tokio::test]
async fn keys_are_not_freed_while_a_time_correction_is_being_committed() {
    let store = MemoryStore::default();
    let mock_clock = MockClock::new();
    mock_clock.set_ahead(30 * DAY_MS);
    let bench = Bench::open(&store, &mock_clock);
    let db = &bench.db;
    bench.set(TopicPolicy { dedupe_window_ms: Some(DAY_MS), ..TopicPolicy::default() }).await;
    let window = db.keys.fed_by(PARTITION).unwrap();
    let key = StoredKey {
        fingerprint: Fingerprint::from_key(b"k"),
        record: RecordPosition { partition: PARTITION, offset: Offset::ZERO },
        time: db.entry_time(),
    };
    window.insert([key].into_iter());

    // Until the correction is durable, the key has the new time, but the newest entry has the old.
    mock_clock.set_ahead(0);
    store.log.hold();
    let mut accepting = Box::pin(db.accept_clock());
    assert!(accepting.as_mut().now_or_never().is_none());
    store.log.wait_for_held();
    // One poll lets the function run until it has to wait.
    let _ = free_expired_keys(db).now_or_never();
    store.log.release();
    accepting.await.unwrap();

    assert!(window.get(key.fingerprint, db.entry_time()).is_some());
    bench.close().await;
}

#[tokio::test]
async fn a_time_correction_waits_for_a_pass_that_has_read_the_time() {
    let mock_clock = MockClock::new();
    mock_clock.set_ahead(30 * DAY_MS);
    let bench = Bench::open(&MemoryStore::default(), &mock_clock);
    let db = &bench.db;
    let pass = db.trimmer.lock_retention().await;
    let time_of_pass = db.clock.confirmed_now();

    mock_clock.set_ahead(0);
    let mut accepting = Box::pin(db.accept_clock());
    assert!(accepting.as_mut().now_or_never().is_none());
    assert_eq!(db.entry_time(), time_of_pass);

    drop(pass);
    accepting.await.unwrap();
    assert_eq!(db.entry_time(), mock_clock.now());
    bench.close().await;
}
