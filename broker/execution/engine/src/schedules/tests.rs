//! Tests delayed records with simulated power failures and a mock clock.
#![expect(clippy::disallowed_methods, reason = "tests may spawn tasks directly")]

use std::collections::BTreeMap;
use std::pin::pin;
use std::time::Instant;

use logmill_log::faulty::FaultyStorage;
use logmill_log::storage::DiskStorage;
use logmill_log::{JournalStore, Settings};
use logmill_model::{
    DeliverAt, DeploymentPatch, Header, MissedRuns, OnFull, OutputGrant, Owner, Record,
    RecordBatch, RecordConditions, TopicName, TopicPolicy,
};
use logmill_state::clock::Clock;
use logmill_state::internal::ScheduleRecord;
use logmill_state::testing::MockClock;
use logmill_state::{Append, Commit, Rejection};
use logmill_wire::{Change, CronEntry, DeployRequest, ScheduleDescription, ScheduleRequest, ops};
use tempfile::TempDir;

use super::*;
use crate::tests::changes::Changes;
use crate::{CatalogError, Engine, Options, StateError};

const MINUTE: u64 = 60_000;
const DEADLINE: Duration = Duration::from_secs(60);

struct Machine {
    storage: FaultyStorage,
    directory: TempDir,
    mock_clock: MockClock,
    budget_bytes: u64,
}

impl Machine {
    fn new() -> Self {
        let storage = FaultyStorage::new();
        let directory = tempfile::tempdir().unwrap();
        Self { storage, directory, mock_clock: MockClock::new(), budget_bytes: 1 << 30 }
    }

    async fn start(&self) -> Engine {
        let settings = Settings { journal_file_bytes: 64 << 10, ..Settings::default() };
        let log = JournalStore::new(Arc::new(self.storage.clone()), settings);
        self.open(log, Clock::new(Box::new(self.mock_clock.clone()))).await
    }

    /// Starts with the real disk and clock.
    async fn start_for_real(&self) -> Engine {
        let storage = DiskStorage::open(self.directory.path()).unwrap();
        let log = JournalStore::new(Arc::new(storage), Settings::default());
        self.open(log, Clock::machine()).await
    }

    async fn open(&self, log: JournalStore, clock: Clock) -> Engine {
        let engine = Engine::open(Options {
            create_topics: false,
            clock,
            budgets: crate::Budgets::new(|_| self.budget_bytes),
            retention_interval: Duration::from_secs(3600),
            ..Options::new(Arc::new(log), self.directory.path().to_owned())
        });
        engine.await.unwrap()
    }
}

fn topic(name: &str) -> TopicName {
    name.parse().unwrap()
}

async fn create(engine: &Engine, name: &str) {
    engine.topics().create(&topic(name), 1, TopicPolicy::default()).await.unwrap();
}

fn request(name: &str, value: &str, delay_ms: u64) -> ScheduleRequest {
    let record = Record { value: Some(value.to_owned().into()), ..Record::default() };
    let deliver = DeliverAt::Delay(delay_ms);
    ScheduleRequest { topic: topic(name), partition: None, record, deliver }
}

async fn delay(engine: &Engine, name: &str, value: &str, delay_ms: u64) -> ScheduleDescription {
    engine.schedules().create(request(name, value, delay_ms)).await.unwrap()
}

/// The values of a topic, each with the time of its append.
async fn delivered(engine: &Engine, name: &str) -> Vec<(String, Timestamp)> {
    let db = &engine.topics().db;
    let partition = db.topics.partition(&topic(name), 0).unwrap();
    let mut next = db.log.start_offset(partition);
    let mut all = Vec::new();
    loop {
        let batches = db.reader.read(partition, next, 1 << 20).await.unwrap();
        let Some(last) = batches.last() else { return all };
        next = last.envelope.end_offset();
        for stored in &batches {
            let records = stored.batch.plain().unwrap();
            all.extend(records.iter().map(|record| {
                let value = String::from_utf8(record.value.unwrap().to_vec()).unwrap();
                (value, stored.envelope.append_ts)
            }));
        }
    }
}

/// Waits until a topic has this many records, and returns their values.
async fn wait_for(engine: &Engine, name: &str, count: usize) -> Vec<String> {
    let partition = engine.topics().db.topics.partition(&topic(name), 0).unwrap();
    let mut ends = engine.topics().db.views.watch(partition);
    let waiting = ends.wait_for(|end| end.0 >= count as u64);
    tokio::time::timeout(DEADLINE, waiting).await.expect(name).unwrap();
    delivered(engine, name).await.into_iter().map(|(value, _)| value).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_record_is_delivered_at_its_time_also_after_a_restart_and_not_before() {
    let machine = Machine::new();
    let engine = machine.start().await;
    create(&engine, "t").await;
    let late = delay(&engine, "t", "late", 2 * MINUTE).await;
    let early = delay(&engine, "t", "early", MINUTE).await;
    assert_eq!(early.deliver_ts, machine.mock_clock.now().plus_ms(MINUTE));
    machine.mock_clock.advance(MINUTE - 1);
    engine.shutdown().await.unwrap();

    let engine = machine.start().await;
    delay(&engine, "t", "now", 0).await;
    assert_eq!(wait_for(&engine, "t", 1).await, ["now"]);
    assert_eq!(engine.schedules().describe(late.id).await.unwrap().schedule, late);
    machine.mock_clock.advance(1);
    assert_eq!(wait_for(&engine, "t", 2).await, ["now", "early"]);
    machine.mock_clock.advance(MINUTE);
    assert_eq!(wait_for(&engine, "t", 3).await, ["now", "early", "late"]);
    assert!(delivered(&engine, "t").await[2].1 >= late.deliver_ts);
    assert_eq!(engine.schedules().list(10, |_| true).total, 0);
    assert!(engine.schedules().describe(late.id).await.is_err());
    engine.shutdown().await.unwrap();
}

/// The creator of a record holds its lock until after the record is visible, and a short delay has passed by then.
#[tokio::test]
async fn a_due_record_that_was_locked_is_delivered_without_waiting_for_the_next_check() {
    let machine = Machine::new();
    let engine = machine.start().await;
    create(&engine, "t").await;
    create(&engine, "other").await;
    let locks = &engine.topics().db.schedule_ids.locks;
    let locked = delay(&engine, "t", "locked", MINUTE).await;
    let free = delay(&engine, "other", "free", MINUTE).await;
    let lock = locks.lock(locked.id).await;

    // Both are due. Once the deliverer has unlocked the second, it has passed over the first.
    machine.mock_clock.advance(MINUTE);
    wait_for(&engine, "other", 1).await;
    drop(locks.lock(free.id).await);

    // Paused time stands still while a blocking task runs, so no timer wakes the deliverer.
    tokio::time::pause();
    let (finished, has_finished) = std::sync::mpsc::sync_channel(1);
    let deadline = tokio::task::spawn_blocking(move || has_finished.recv_timeout(DEADLINE));
    drop(lock);
    tokio::select! {
        biased;
        _ = deadline => panic!("the record waits for a timer"),
        values = wait_for(&engine, "t", 1) => assert_eq!(values, ["locked"]),
    }
    finished.send(()).unwrap();
    tokio::time::resume();
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_delayed_record_may_have_as_many_copies_as_a_produced_one() {
    let machine = Machine::new();
    let engine = machine.start().await;
    let copies = ["c1", "c2", "c3", "c4", "c5"];
    for name in copies.into_iter().chain(["t"]) {
        create(&engine, name).await;
    }
    let out = copies.map(|name| OutputGrant { alias: None, topic: topic(name) }).to_vec();
    let patch =
        DeploymentPatch { on: Some(vec![topic("t")]), out: Some(out), ..Default::default() };
    let binding = DeployRequest::binding("b".parse().unwrap(), RecordConditions::default(), patch);
    engine.deploy(binding).await.unwrap();
    delay(&engine, "t", &"x".repeat(900_000), 0).await;
    assert_eq!(wait_for(&engine, "c5", 1).await.len(), 1);
    engine.shutdown().await.unwrap();
}

#[test]
fn a_group_is_split_if_its_copies_exceed_a_commit() {
    let too_many = Rejection::TooManyAppends { appends: 2, max: 1 };
    assert!(is_caused_by_records(&Error::State(StateError::Rejected(too_many))));
    assert!(!is_caused_by_records(&Error::State(StateError::Rejected(Rejection::DiskFull))));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_canceled_record_is_not_delivered_and_a_delivered_one_not_canceled() {
    let machine = Machine::new();
    let engine = machine.start().await;
    create(&engine, "t").await;
    let first = delay(&engine, "t", "first", MINUTE).await;
    let second = delay(&engine, "t", "second", MINUTE).await;
    assert!(engine.schedules().cancel(first.id).await.unwrap());
    assert!(!engine.schedules().cancel(first.id).await.unwrap());
    machine.mock_clock.advance(MINUTE);
    assert_eq!(wait_for(&engine, "t", 1).await, ["second"]);
    assert!(!engine.schedules().cancel(second.id).await.unwrap());
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_idempotency_key_delays_one_record_even_after_its_delivery() {
    let machine = Machine::new();
    let engine = machine.start().await;
    create(&engine, "t").await;
    create(&engine, "other").await;
    let keyed = |name: &str, delay_ms| {
        let mut request = request(name, "v", delay_ms);
        request.record.headers.push(Header::new("idempotency-key", "k"));
        request
    };
    let both = tokio::join!(
        engine.schedules().create(keyed("t", MINUTE)),
        engine.schedules().create(keyed("t", 5))
    );
    let one = both.0.unwrap();
    let two = both.1.unwrap();
    assert_eq!((one.id, one.duplicate != two.duplicate), (two.id, true));
    assert!(!engine.schedules().create(keyed("other", MINUTE)).await.unwrap().duplicate);
    machine.mock_clock.advance(MINUTE);
    wait_for(&engine, "t", 1).await;
    engine.shutdown().await.unwrap();
    let engine = machine.start().await;
    assert!(engine.schedules().create(keyed("t", 0)).await.unwrap().duplicate);
    machine.mock_clock.advance(10 * MINUTE);
    // Only the topic still remembers the key.
    assert!(engine.schedules().create(keyed("t", 0)).await.unwrap().duplicate);
    delay(&engine, "t", "next", 1).await;
    machine.mock_clock.advance(1);
    assert_eq!(wait_for(&engine, "t", 2).await, ["v", "next"]);
    machine.mock_clock.advance(24 * 60 * MINUTE);
    assert!(!engine.schedules().create(keyed("t", 0)).await.unwrap().duplicate);
    assert_eq!(wait_for(&engine, "t", 3).await, ["v", "next", "v"]);
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_or_deleted_topic_blocks_no_other() {
    let machine = Machine::new();
    let engine = machine.start().await;
    let full =
        TopicPolicy { retention_bytes: Some(1), on_full: OnFull::Reject, ..TopicPolicy::default() };
    engine.topics().create(&topic("full"), 1, full).await.unwrap();
    for name in ["gone", "t"] {
        create(&engine, name).await;
    }
    delay(&engine, "full", "a", 0).await;
    wait_for(&engine, "full", 1).await;
    delay(&engine, "full", "b", MINUTE).await;
    delay(&engine, "gone", "c", 1000 * MINUTE).await;
    delay(&engine, "t", "d", MINUTE).await;
    engine.delete_topic(&topic("gone")).await.unwrap();
    machine.mock_clock.advance(MINUTE);
    assert_eq!(wait_for(&engine, "t", 1).await, ["d"]);
    assert_eq!(delivered(&engine, "full").await.len(), 1);
    let more = logmill_model::PolicyChange {
        retention_bytes: Some(logmill_model::RetentionLimit::Of(1 << 20)),
        ..Default::default()
    };
    engine.alter_topic(&topic("full"), &more).await.unwrap();
    machine.mock_clock.advance(SCHEDULE_RETRY_MS);
    assert_eq!(wait_for(&engine, "full", 2).await, ["a", "b"]);
    assert_eq!(engine.topics().db.views.schedules().len(), 0);
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cron_produces_one_record_per_occurrence_also_after_downtime() {
    let machine = Machine::new();
    let engine = machine.start().await;
    create(&engine, "t").await;
    let entry = CronEntry {
        name: "c".parse().unwrap(),
        topic: topic("t"),
        expression: "* * * * *".to_owned(),
        timezone: "UTC".to_owned(),
        record: Record { value: Some("tick".into()), ..Record::default() },
        missed: None,
        owner: None,
    };
    engine.change(ops::CronCreate(entry.clone().into())).await.unwrap();
    let created = engine.schedules().cron(&entry.name).unwrap();
    assert!(engine.change(ops::CronCreate(entry.clone().into())).await.is_err());
    let never = CronEntry { name: "n".parse().unwrap(), expression: "0 0 30 2 *".into(), ..entry };
    assert!(engine.change(ops::CronCreate(never.into())).await.is_err());
    let first = created.next[0];
    assert_eq!(created.next[1], first.plus_ms(MINUTE));
    for count in 1..=3 {
        machine.mock_clock.advance(MINUTE);
        wait_for(&engine, "t", count).await;
    }
    engine.shutdown().await.unwrap();
    machine.mock_clock.advance(100 * MINUTE);
    let engine = machine.start().await;
    assert_eq!(wait_for(&engine, "t", 103).await, ["tick"; 103]);
    let cron = cron_after(&engine, first.plus_ms(102 * MINUTE)).await;
    assert_eq!((cron.entry.missed, cron.skipped), (Some(MissedRuns::All), None));
    assert_eq!(cron.next[0], first.plus_ms(103 * MINUTE));
    engine.force(ops::CronDelete { name: cron.entry.name, owner: None }).await.unwrap();
    machine.mock_clock.advance(5 * MINUTE);
    delay(&engine, "t", "last", 0).await;
    assert_eq!(wait_for(&engine, "t", 104).await[103], "last");
    engine.shutdown().await.unwrap();
}

/// Waits until the only cron entry has produced its record for `time`, and describes it.
async fn cron_after(engine: &Engine, time: Timestamp) -> logmill_wire::CronDescription {
    let mut changes = engine.topics().db.views.watch(PartitionId::SCHEDULES);
    let produced = changes.wait_for(|_| engine.schedules().crons()[0].last_ts == Some(time));
    tokio::time::timeout(DEADLINE, produced).await.expect("the entry advances").unwrap();
    engine.schedules().crons().remove(0)
}

fn minutely(missed: Option<MissedRuns>) -> CronEntry {
    CronEntry {
        name: "c".parse().unwrap(),
        topic: topic("t"),
        expression: "* * * * *".to_owned(),
        timezone: "UTC".to_owned(),
        record: Record { value: Some("tick".into()), ..Record::default() },
        missed,
        owner: None,
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cron_entry_that_was_stored_without_a_choice_keeps_skipping_and_says_so() {
    let machine = Machine::new();
    let engine = machine.start().await;
    create(&engine, "t").await;
    let entry = minutely(None);
    let first = Expression::new(&entry).unwrap().after(engine.topics().db.clock.now()).unwrap();
    let stored = logmill_state::internal::CronRecord {
        entry: entry.clone(),
        last_ts: None,
        next_ts: first,
        rescheduled_ts: None,
        skipped: None,
    };
    let stored =
        logmill_state::internal::SchedulesRecord::Cron(entry.name.clone(), Some(stored.into()));
    let class = logmill_model::CommitClass::Produce;
    engine.schedules().change_schedules(stored.encode(), class, ()).await.unwrap();
    // Applying its definition again, also with another record, does not change that.
    let define = |entry: CronEntry| Change::CronDefine(entry.into());
    assert!(engine.dry_run(define(entry.clone())).await.unwrap().is_unchanged());
    let record = Record { value: Some("tock".into()), ..Record::default() };
    engine.change(define(CronEntry { record, ..entry })).await.unwrap();
    engine.shutdown().await.unwrap();

    machine.mock_clock.advance(10 * MINUTE);
    let engine = machine.start().await;
    let cron = cron_after(&engine, first.plus_ms(9 * MINUTE)).await;
    let skipped = cron.skipped.map(|skipped| (skipped.first_ts, skipped.last_ts));
    assert_eq!(skipped, Some((first, first.plus_ms(8 * MINUTE))));
    assert_eq!(cron.entry.missed, Some(MissedRuns::Latest));
    assert_eq!(wait_for(&engine, "t", 1).await, ["tock"]);

    engine.change(define(minutely(Some(MissedRuns::All)))).await.unwrap();
    machine.mock_clock.advance(3 * MINUTE);
    assert_eq!(wait_for(&engine, "t", 4).await, ["tock", "tick", "tick", "tick"]);
    assert_eq!(engine.schedules().crons()[0].skipped, cron.skipped, "the trace stays");
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_schedule_does_not_catch_up_on_times_from_before_it() {
    let machine = Machine::new();
    let engine = machine.start().await;
    create(&engine, "t").await;
    create(&engine, "u").await;
    engine.change(ops::CronCreate(minutely(None).into())).await.unwrap();
    let first = engine.schedules().crons()[0].next[0];
    // Without its topic, the entry falls behind.
    engine.delete_topic(&topic("t")).await.unwrap();
    machine.mock_clock.advance(5 * MINUTE);
    let expression = "*/30 * * * * *".to_owned();
    let faster = CronEntry { topic: topic("u"), expression, ..minutely(None) };
    engine.change(Change::CronDefine(faster.into())).await.unwrap();
    machine.mock_clock.advance(MINUTE);

    let now = engine.topics().db.clock.now();
    let cron = cron_after(&engine, now.minus_ms(now.0 % 30_000)).await;
    assert_eq!(
        wait_for(&engine, "u", 3).await.len(),
        3,
        "the due run, and two of the new schedule"
    );
    let skipped = cron.skipped.map(|skipped| (skipped.first_ts, skipped.last_ts));
    assert_eq!(skipped, Some((first.plus_ms(MINUTE), first.plus_ms(4 * MINUTE))));
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_replaced_cron_entry_keeps_its_owner_and_misses_no_occurrence() {
    let machine = Machine::new();
    let engine = machine.start().await;
    let schedules = engine.schedules();
    let entry = |value: &'static str, expression: &str, project: Option<&str>| CronEntry {
        name: "c".parse().unwrap(),
        topic: topic("t"),
        expression: expression.to_owned(),
        timezone: "UTC".to_owned(),
        record: Record { value: Some(value.into()), ..Record::default() },
        missed: None,
        owner: project.map(|project| Owner {
            project: project.parse().unwrap(),
            environment: "prod".parse().unwrap(),
        }),
    };
    let first = entry("a", "* * * * *", Some("shop"));
    let define = |entry: &CronEntry| Change::CronDefine(entry.clone().into());
    assert!(matches!(
        engine.dry_run(define(&first)).await,
        Err(Error::Catalog(CatalogError::UnknownTopic(_)))
    ));
    create(&engine, "t").await;
    assert!(engine.dry_run(define(&entry("a", "0 0 30 2 *", None))).await.is_err());
    assert!(!engine.change(define(&first)).await.unwrap().exists);
    let due = schedules.crons()[0].next[0];
    assert!(engine.dry_run(define(&first)).await.unwrap().is_unchanged());
    let foreign = engine.change(define(&entry("x", "* * * * *", Some("other")))).await;
    assert!(foreign.unwrap_err().to_string().contains("project shop"));

    let second = entry("b", "* * * * *", None);
    assert_eq!(engine.change(define(&second)).await.unwrap().changed[0].setting, "value");
    assert_eq!(schedules.crons()[0].next[0], due);
    // Without its topic, the occurrence stays due until after the next replacement.
    create(&engine, "u").await;
    engine.delete_topic(&topic("t")).await.unwrap();
    machine.mock_clock.advance(MINUTE);
    let yearly = CronEntry { topic: topic("u"), ..entry("c", "0 0 1 1 *", Some("shop")) };
    engine.change(define(&yearly)).await.unwrap();
    machine.mock_clock.advance(SCHEDULE_SKIP_MS);
    assert_eq!(wait_for(&engine, "u", 1).await, ["c"]);
    engine.shutdown().await.unwrap();

    let engine = machine.start().await;
    let cron = engine.schedules().crons().remove(0);
    assert_eq!((cron.entry.owner, cron.last_ts), (first.owner, Some(due)));
    engine.shutdown().await.unwrap();
}

/// Cuts the power while records are delayed, canceled and delivered.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_record_is_lost_or_delivered_twice_when_the_power_fails() {
    for seed in 0..12 {
        let machine = Machine::new();
        let mut expected = BTreeMap::new();
        let mut perhaps = BTreeMap::new();
        let engine = machine.start().await;
        create(&engine, "t").await;
        engine.shutdown().await.unwrap();
        for round in 0..6_u64 {
            let engine = machine.start().await;
            machine.storage.stop_at_sync(3 + (seed * 7 + round * 5) % 23);
            for number in 0..20 {
                let value = format!("{round}-{number}");
                let ms = number * 37 % 50;
                match engine.schedules().create(request("t", &value, ms)).await {
                    Ok(_) => drop(expected.insert(value, 1)),
                    Err(_) => drop(perhaps.insert(value, 1)),
                }
                machine.mock_clock.advance(3);
            }
            // An error: the storage has stopped.
            let _ = engine.shutdown().await;
            drop(engine);
            machine.storage.power_cut(seed * 100 + round);
        }
        let engine = machine.start().await;
        machine.mock_clock.advance(MINUTE);
        let views = &engine.topics().db.views;
        let mut changes = views.watch(PartitionId::SCHEDULES);
        let waiting = changes.wait_for(|_| views.schedules().is_empty());
        tokio::time::timeout(DEADLINE, waiting).await.unwrap().unwrap();
        let mut found = BTreeMap::new();
        for (value, _) in delivered(&engine, "t").await {
            *found.entry(value).or_insert(0) += 1;
        }
        assert!(found.values().all(|count| *count == 1), "seed {seed}: {found:?}");
        for value in expected.keys() {
            assert!(found.contains_key(value), "seed {seed}: {value} is lost");
        }
        assert!(
            found.keys().all(|value| expected.contains_key(value) || perhaps.contains_key(value))
        );
        engine.shutdown().await.unwrap();
    }
}

/// Waits, and returns how many milliseconds the slowest produced record has taken meanwhile: the machine may be busy.
async fn slowest_ack(engine: &Engine, waiting: impl Future<Output = Vec<String>>) -> u64 {
    let mut waiting = pin!(waiting);
    let mut slowest = 0;
    loop {
        let started = Instant::now();
        let batch = RecordBatch::from_records([&Record::default()]).unwrap();
        let acked =
            async { engine.topics().produce(&topic("other"), 0, batch).await.unwrap().await };
        let is_over = tokio::select! {
            _ = &mut waiting => true,
            ack = acked => ack.is_err(),
        };
        slowest = slowest.max(u64::try_from(started.elapsed().as_millis()).unwrap());
        if is_over {
            return slowest;
        }
    }
}

/// With 100,000 records waiting, 5,000 of which are due within seconds, before and after a restart.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn records_are_a_second_late_at_most_with_100_000_waiting() {
    const WAITING: u64 = 95_000;
    const DUE: u64 = 5000;
    let machine = Machine::new();
    let engine = machine.start_for_real().await;
    create(&engine, "t").await;
    create(&engine, "other").await;
    let db = Arc::clone(&engine.topics().db);
    let target = db.topics.partition(&topic("t"), 0).unwrap().topic;
    let commit = async |dues: Vec<Timestamp>| {
        let records = dues.into_iter().map(|due| {
            let record = Record { value: Some(due.to_string().into()), ..Record::default() };
            let schedule = ScheduleRecord { due, topic: target, partition: None, hops: 0 };
            schedule.encode(db.schedule_ids.next(), &record)
        });
        let batch = RecordBatch::from_records(&records.collect::<Vec<_>>()).unwrap();
        let appends = vec![Append::new(PartitionId::SCHEDULES, batch)];
        db.committer.commit(Commit { appends, ..Commit::default() }).await.unwrap();
    };
    let tomorrow = db.clock.now().plus_ms(24 * 60 * MINUTE);
    for first in (0..WAITING).step_by(5000) {
        commit((first..first + 5000).map(|ms| tomorrow.plus_ms(ms)).collect()).await;
    }
    let begin = db.clock.now().plus_ms(1000);
    commit((0..DUE).map(|ms| begin.plus_ms(ms)).collect()).await;
    let before = slowest_ack(&engine, wait_for(&engine, "t", DUE as usize / 2)).await;
    engine.shutdown().await.unwrap();
    let stopped = db.clock.now();
    drop(db);
    let engine = machine.start_for_real().await;
    let restarted = engine.topics().db.clock.now();
    let after = slowest_ack(&engine, wait_for(&engine, "t", DUE as usize)).await;
    let late = delivered(&engine, "t").await.into_iter().map(|(due, appended)| {
        let due = Timestamp(due.parse().unwrap());
        assert!(appended >= due, "early: due at {due}, appended at {appended}");
        // Records that are due while the broker is down cannot be delivered on time. Their delivery
        // may begin before `restarted` is read.
        let deliverable = if appended > stopped { due.max(restarted) } else { due };
        deliverable.ms_until(appended)
    });
    let late: Vec<u64> = late.collect();
    let latest = late.iter().max().unwrap();
    let slowest = before.max(after);
    assert_eq!(late.len() as u64, DUE);
    assert!(*latest <= 1000 + slowest, "{latest} ms late; the slowest ack took {slowest} ms");
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_records_are_limited_per_topic_and_survive_a_smaller_budget() {
    let mut machine = Machine { budget_bytes: 128 * 50, ..Machine::new() };
    let engine = Box::pin(machine.start()).await;
    create(&engine, "full").await;
    create(&engine, "other").await;
    for _ in 0..40 {
        delay(&engine, "full", "v", MINUTE).await;
    }
    let error = engine.schedules().create(request("full", "v", MINUTE)).await.unwrap_err();
    let fault = logmill_wire::Fault::from(error);
    assert!(fault.retryable && fault.text.contains("--delivery-memory"), "{fault:?}");
    let problems = engine.status().await.problems();
    assert!(problems[0].text.starts_with("topic full uses 100%"), "{problems:?}");
    for _ in 0..2 {
        delay(&engine, "other", "v", MINUTE).await;
    }
    engine.shutdown().await.unwrap();
    drop(engine);

    machine.budget_bytes = 128;
    let engine = Box::pin(machine.start()).await;
    machine.mock_clock.advance(MINUTE);
    assert_eq!(wait_for(&engine, "full", 40).await.len(), 40);
    delay(&engine, "full", "v", MINUTE).await;
    engine.shutdown().await.unwrap();
}
