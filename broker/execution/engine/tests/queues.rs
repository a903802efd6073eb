//! Tests that a queue gives each record to one worker at a time, and counts attempts exactly.

use logmill_engine::clock::Clock;
use logmill_engine::{
    CatalogError, Engine, Error, Options, Polled, Principal, ScanQuota, Token, WaitReason,
};
use logmill_log::faulty::FaultyStorage;
use logmill_model::{
    Backoff, DeploymentName, DeploymentPatch, Offset, OnExpired, OnFull, Order, PolicyChange,
    Record, RecordBatch, RecordSelection, RetentionLimit, Right, Rights, TopicPolicy,
};
use logmill_state::testing::MockClock;
use logmill_wire::{
    DeployRequest, Disposition, LaneDescription, LeaseId, QueuePoll, SettleOutcome,
};
use tempfile::TempDir;

use crate::harness::changes::Changes;
use crate::harness::{options, topic, until};

mod bounds;
mod chains;
mod dropping;
mod idle;
mod key_runs;
mod late;
mod lifetimes;
mod private;
mod rate;
mod recreated;
mod routed;
mod sessions;
mod sweep;
mod topology;
mod transactions;

const LEASE_MS: u64 = 30_000;

struct Bench {
    storage: FaultyStorage,
    modules: TempDir,
    mock_clock: MockClock,
    engine: Engine,
}

fn queue() -> DeploymentName {
    "q".parse().unwrap()
}

fn settings() -> DeployRequest {
    let patch = DeploymentPatch {
        on: Some(vec![topic()]),
        max_attempts: Some(2),
        backoff: Some(Backoff::Fixed(0)),
        ..DeploymentPatch::default()
    };
    DeployRequest::queue(queue(), Some(LEASE_MS), patch)
}

fn ordered() -> DeployRequest {
    let patch = DeploymentPatch { order: Some(Order::Key), ..settings().patch };
    DeployRequest { patch, ..settings() }
}

impl Bench {
    async fn new(request: DeployRequest) -> Self {
        let storage = FaultyStorage::default();
        let modules = tempfile::tempdir().unwrap();
        let mock_clock = MockClock::new();
        let engine = open(&storage, &modules, &mock_clock).await;
        engine.topics().create(&topic(), 1, TopicPolicy::default()).await.unwrap();
        engine.deploy(request).await.unwrap();
        Self { storage, modules, mock_clock, engine }
    }

    async fn restart(&mut self) {
        self.engine.shutdown().await.unwrap();
        self.engine = open(&self.storage, &self.modules, &self.mock_clock).await;
    }

    async fn produce(&self, keys: &[&str]) {
        let record = |key: &&str| Record {
            key: (!key.is_empty()).then(|| key.to_string().into()),
            value: Some("job".into()),
            ..Record::default()
        };
        let records: Vec<Record> = keys.iter().map(record).collect();
        let batch = RecordBatch::from_records(&records).unwrap();
        self.engine.topics().produce(&topic(), 0, batch).await.unwrap().await.unwrap();
    }

    async fn send(&self, poll: QueuePoll) -> Result<Polled, Error> {
        self.engine.queues().poll(&Principal::Operator, poll, &WaitReason::to_string).await
    }

    async fn poll(&self, max: u32, answers: Vec<(LeaseId, Disposition)>) -> Polled {
        let poll = QueuePoll { max, answers, ..QueuePoll::new(queue()) };
        self.send(poll).await.unwrap()
    }

    async fn receive(&self, max: u32) -> Vec<(LeaseId, u64, u32)> {
        let records = self.poll(max, Vec::new()).await.records.into_iter();
        records.map(|(id, record)| (id, record.offset.0, record.attempt)).collect()
    }

    async fn answer(&self, id: LeaseId, answer: Disposition) -> SettleOutcome {
        self.poll(0, vec![(id, answer)]).await.outcomes.remove(0)
    }

    fn dead_letters(&self) -> u64 {
        let topics = self.engine.topics().list();
        let dlq = topics.iter().find(|topic| topic.name.as_str() == "q.dlq");
        dlq.map_or(0, |dlq| dlq.partitions.iter().map(|partition| partition.end.0).sum())
    }
}

async fn open(storage: &FaultyStorage, modules: &TempDir, mock_clock: &MockClock) -> Engine {
    let clock = Clock::new(Box::new(mock_clock.clone()));
    let options = Options { clock, create_topics: true, ..options(storage, modules.path()) };
    Engine::open(options).await.unwrap()
}

fn retry() -> Disposition {
    Disposition::Retry { after_ms: None, reason: "busy".to_owned() }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_record_is_leased_to_one_worker_until_its_lease_expires() {
    let mut bench = Bench::new(settings()).await;
    bench.produce(&["", "", ""]).await;
    let first = bench.receive(2).await;
    assert_eq!(
        first.iter().map(|leased| (leased.1, leased.2)).collect::<Vec<_>>(),
        [(0, 1), (1, 1)]
    );
    let rest = bench.receive(10).await;
    assert_eq!(rest.iter().map(|leased| leased.1).collect::<Vec<_>>(), [2]);
    assert_eq!(bench.receive(10).await, []);
    assert_eq!(bench.answer(first[0].0, Disposition::Ack).await, SettleOutcome::Done);
    assert_eq!(bench.answer(first[0].0, Disposition::Ack).await, SettleOutcome::LeaseLost);
    // Leases outlive the process.
    bench.restart().await;
    assert_eq!(bench.receive(10).await, []);
    assert_eq!(bench.answer(rest[0].0, Disposition::Ack).await, SettleOutcome::Done);
    bench.mock_clock.advance(LEASE_MS);
    let again = bench.receive(10).await;
    assert_eq!(again.iter().map(|leased| (leased.1, leased.2)).collect::<Vec<_>>(), [(1, 2)]);
    assert_eq!(bench.answer(first[1].0, retry()).await, SettleOutcome::LeaseLost, "too late");
    assert_eq!(bench.answer(again[0].0, Disposition::Ack).await, SettleOutcome::Done);
    let described = bench.engine.reports().describe(&queue()).unwrap();
    assert_eq!((described.counts.done, described.counts.timed_out), (3, 1));
    assert_eq!((described.lanes[0].lag, described.lanes[0].cursor), (0, Offset(3)));
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_released_record_costs_no_attempt_and_a_failed_one_becomes_a_dead_letter() {
    let bench = Bench::new(settings()).await;
    bench.produce(&[""]).await;
    for expected in [1, 1, 1] {
        let [(id, _, attempt)] = bench.receive(1).await[..] else { unreachable!() };
        assert_eq!(attempt, expected);
        assert_eq!(bench.answer(id, Disposition::Release).await, SettleOutcome::Done);
    }
    for expected in [1, 2] {
        assert_eq!(bench.dead_letters(), 0);
        let [(id, _, attempt)] = bench.receive(1).await[..] else { unreachable!() };
        assert_eq!(attempt, expected);
        assert_eq!(bench.answer(id, retry()).await, SettleOutcome::Done);
    }
    assert_eq!((bench.receive(1).await, bench.dead_letters()), (Vec::new(), 1));
    // It can be redriven like that of a module.
    let marked = bench
        .engine
        .dead_letters()
        .redrive(&queue(), 0, &[Offset(0)], &Default::default())
        .await
        .unwrap();
    assert_eq!(marked.marked, 1);
    let [(id, offset, attempt)] = bench.receive(1).await[..] else { unreachable!() };
    assert_eq!((offset, attempt), (0, 1));
    let reject = Disposition::Reject { reason: "no such user".to_owned() };
    assert_eq!(bench.answer(id, reject).await, SettleOutcome::Done);
    assert_eq!(bench.dead_letters(), 2);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn with_an_order_only_one_record_of_a_key_is_leased() {
    let bench = Bench::new(ordered()).await;
    bench.produce(&["a", "a", "b", "a", "b"]).await;
    let offsets =
        |leases: &[(LeaseId, u64, u32)]| leases.iter().map(|leased| leased.1).collect::<Vec<_>>();
    let first = bench.receive(10).await;
    assert_eq!(offsets(&first), [0, 2]);
    assert_eq!(bench.receive(10).await, []);
    assert_eq!(bench.answer(first[0].0, retry()).await, SettleOutcome::Done);
    let again = bench.receive(10).await;
    assert_eq!(offsets(&again), [0], "a failed record comes before later ones of its key");
    // One request both acks and receives.
    let polled =
        bench.poll(10, vec![(again[0].0, Disposition::Ack), (first[1].0, Disposition::Ack)]).await;
    assert_eq!(polled.outcomes, [SettleOutcome::Done, SettleOutcome::Done]);
    let mut next: Vec<u64> = polled.records.iter().map(|(_, record)| record.offset.0).collect();
    next.extend(offsets(&bench.receive(10).await));
    assert_eq!(next, [1, 4]);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_of_a_last_attempt_does_not_expire_while_its_dead_letter_cannot_be_written() {
    let bench = Bench::new(DeployRequest {
        patch: DeploymentPatch { max_attempts: Some(1), ..settings().patch },
        ..settings()
    })
    .await;
    bench.produce(&["", ""]).await;
    let leased = bench.receive(2).await;
    let dlq = "q.dlq".parse().unwrap();
    let other = RecordBatch::from_records(&[Record::default()]).unwrap();
    bench.engine.topics().produce(&dlq, 0, other).await.unwrap().await.unwrap();
    let full = |on_full| PolicyChange {
        on_full: Some(on_full),
        retention_bytes: Some(RetentionLimit::Of(1)),
        ..PolicyChange::default()
    };
    bench.engine.alter_topic(&dlq, &full(OnFull::Reject)).await.unwrap();
    bench.mock_clock.advance(LEASE_MS);
    assert_eq!(bench.receive(1).await, []);
    let reject = Disposition::Reject { reason: String::new() };
    let outcome = bench.answer(leased[0].0, reject).await;
    assert!(matches!(&outcome, SettleOutcome::Failed(why) if why.contains("q.dlq")), "{outcome:?}");
    assert_eq!(bench.answer(leased[0].0, Disposition::Ack).await, SettleOutcome::Done);
    bench.engine.alter_topic(&dlq, &full(OnFull::DropOldest)).await.unwrap();
    until("another dead letter", || bench.dead_letters() != 1).await;
    assert_eq!(bench.answer(leased[1].0, Disposition::Ack).await, SettleOutcome::LeaseLost);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn empty_polls_do_not_exhaust_the_lease_ids() {
    let bench = Bench::new(settings()).await;
    for _ in 0..1100 {
        assert_eq!(bench.receive(1).await, []);
    }
    bench.produce(&[""]).await;
    assert_eq!(bench.receive(1).await.len(), 1);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_forged_lease_settles_nothing() {
    let bench = Bench::new(settings()).await;
    bench.produce(&["", ""]).await;
    let [(id, ..)] = bench.receive(1).await[..] else { unreachable!() };
    let forged = LeaseId { attempt: id.attempt + 1, ..id };
    assert_eq!(bench.answer(forged, Disposition::Ack).await, SettleOutcome::LeaseLost);
    assert_eq!(bench.answer(id, Disposition::Ack).await, SettleOutcome::Done);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_waiting_worker_gets_the_next_record() {
    let bench = Bench::new(settings()).await;
    let poll = QueuePoll { wait_ms: 30_000, ..QueuePoll::new(queue()) };
    let (polled, ()) = tokio::join!(bench.send(poll), async {
        tokio::task::yield_now().await;
        bench.produce(&[""]).await;
    });
    assert_eq!(polled.unwrap().records.len(), 1);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_worker_gets_an_expired_record() {
    for (on_expired, dead_letters) in [(OnExpired::Drop, 0), (OnExpired::DeadLetter, 2)] {
        let bench = Bench::new(settings()).await;
        let change = PolicyChange {
            ttl_ms: Some(RetentionLimit::Of(1000)),
            on_expired: Some(on_expired),
            ..PolicyChange::default()
        };
        bench.engine.alter_topic(&topic(), &change).await.unwrap();
        bench.produce(&["a", "b"]).await;
        bench.mock_clock.advance(1000);
        bench.produce(&["c"]).await;
        let received = bench.receive(10).await;
        assert_eq!(received.iter().map(|leased| leased.1).collect::<Vec<_>>(), [2]);
        assert_eq!(bench.answer(received[0].0, Disposition::Ack).await, SettleOutcome::Done);
        assert_eq!(bench.dead_letters(), dead_letters);
        let queue = bench.engine.reports().describe(&queue()).unwrap();
        assert_eq!((queue.counts.done, queue.counts.expired), (1, 2 - dead_letters));
        bench.engine.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_queue_without_workers_reports_it() {
    let bench = Bench::new(settings()).await;
    bench.produce(&[""]).await;
    let waiting = || bench.engine.reports().describe(&queue()).unwrap().lanes.remove(0).waiting;
    assert_eq!(waiting(), None);
    bench.mock_clock.advance(61_000);
    assert_eq!(waiting().as_deref(), Some(LaneDescription::NO_WORKER));
    let mut described = bench.engine.reports().describe(&queue()).unwrap();
    assert!(described.problems().iter().any(|problem| problem.text.starts_with("1 record")));
    described.settings.queue_mut().unwrap().selection.expression = Some("false".to_owned());
    assert!(described.problems().iter().any(|problem| problem.text.starts_with("up to 1 record")));
    let [(id, ..)] = bench.receive(1).await[..] else { panic!("one record is due") };
    assert_eq!(waiting(), None);
    assert_eq!(bench.answer(id, Disposition::Ack).await, SettleOutcome::Done);
    bench.mock_clock.advance(61_000);
    assert_eq!(waiting(), None, "it is empty");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_trace_reports_that_a_queue_will_not_select_a_record() {
    let expression = Some("key == 'a'".to_owned());
    let selection = Some(RecordSelection { expression, filter: None });
    let patch = DeploymentPatch { selection, ..settings().patch };
    let bench = Bench::new(DeployRequest { patch, ..settings() }).await;
    // Without a worker, the queue stops at the first record.
    bench.produce(&["a", "b", "a"]).await;
    let quota = ScanQuota::unlimited();
    for (offset, expected) in [(0, false), (1, true), (2, false)] {
        let trace = bench
            .engine
            .traces()
            .trace(&topic(), 0, Offset(offset), |_| true, &quota)
            .await
            .unwrap();
        assert_eq!(trace.waiting[0].unselected, expected, "offset {offset}");
    }
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_poll_is_authorized_for_the_topic_that_it_leases_from() {
    let bench = Bench::new(settings()).await;
    bench.produce(&[""]).await;
    let rights = Rights::new([Right::Consume], "other.*".parse().unwrap());
    let tenant = Principal::Token(Token::transient("other".parse().unwrap(), rights));
    let poll = QueuePoll::new(queue());
    let denied = bench.engine.queues().poll(&tenant, poll, &WaitReason::to_string).await;
    assert!(matches!(denied, Err(Error::Catalog(CatalogError::Forbidden { .. }))), "{denied:?}");
    assert_eq!(bench.receive(1).await[0].2, 1, "no attempt was used");
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lease_that_expires_before_it_is_durable_costs_no_attempt() {
    let bench = Bench::new(settings()).await;
    bench.produce(&[""]).await;
    bench.storage.hold_syncs();
    let poll = QueuePoll { wait_ms: 30_000, ..QueuePoll::new(queue()) };
    let (polled, ()) = tokio::join!(bench.send(poll), async {
        bench.storage.wait_for_held_sync();
        bench.mock_clock.advance(LEASE_MS);
        bench.storage.release_syncs();
    });
    assert_eq!(polled.unwrap().records[0].1.attempt, 1);
    bench.engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn a_retry_delay_above_the_limit_is_rejected_and_keeps_the_lease() {
    let bench = Bench::new(settings()).await;
    bench.produce(&[""]).await;
    let [(id, _, _)] = bench.receive(1).await[..] else { unreachable!() };
    let after = |ms| Disposition::Retry { after_ms: Some(ms), reason: String::new() };
    let answers = vec![(id, after(Backoff::MS_MAX + 1))];
    let poll = QueuePoll { max: 0, answers, ..QueuePoll::new(queue()) };
    let error = bench.send(poll).await.unwrap_err();
    assert!(error.to_string().contains("retry delay must be at most"), "{error}");
    assert_eq!(bench.answer(id, after(Backoff::MS_MAX)).await, SettleOutcome::Done);
    bench.engine.shutdown().await.unwrap();
}
