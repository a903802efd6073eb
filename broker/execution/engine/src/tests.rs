//! Tests that a wall clock that is wrong at one start does no lasting harm.
#![expect(clippy::disallowed_methods, reason = "tests may spawn tasks directly")]

use std::sync::Arc;
use std::time::Duration;

use logmill_log::faulty::FaultyStorage;
use logmill_log::{JournalStore, MemoryStore, Settings};
use logmill_model::{Header, Record, RecordBatch, TopicName, TopicPolicy};
use logmill_state::clock::Clock;
use logmill_state::maintenance::retention::Retention;
use logmill_state::testing::MockClock;
use logmill_wire::{BrokerStatus, Mode};
use tempfile::TempDir;

use crate::{Ack, Engine, Options};

#[expect(dead_code, reason = "other tests use the other helpers")]
#[path = "../tests/harness/changes.rs"]
pub(crate) mod changes;
mod dead_letters;
mod groups;
mod lanes;
mod processed;

const MINUTE: u64 = 60_000;
const DAY: u64 = 24 * 60 * MINUTE;

struct Machine {
    storage: FaultyStorage,
    directory: TempDir,
    mock_clock: MockClock,
}

impl Machine {
    fn new() -> Self {
        let storage = FaultyStorage::new();
        let directory = tempfile::tempdir().unwrap();
        Self { storage, directory, mock_clock: MockClock::new() }
    }

    async fn start(&self) -> Engine {
        let settings = Settings { journal_file_bytes: 64 << 10, ..Settings::default() };
        let engine = Engine::open(Options {
            create_topics: false,
            clock: Clock::new(Box::new(self.mock_clock.clone())),
            retention_interval: Duration::from_secs(3600),
            ..Options::new(
                Arc::new(JournalStore::new(Arc::new(self.storage.clone()), settings)),
                self.directory.path().to_owned(),
            )
        });
        engine.await.unwrap()
    }
}

fn topic() -> TopicName {
    "t".parse().unwrap()
}

async fn create(engine: &Engine, policy: TopicPolicy) {
    engine.topics().create(&topic(), 1, policy).await.unwrap();
}

async fn send(engine: &Engine, key: &str) -> Ack {
    let headers = vec![Header::new("idempotency-key", key.to_owned())];
    let record = Record { value: Some("x".into()), headers, ..Record::default() };
    let batch = RecordBatch::from_records([&record]).unwrap();
    engine.topics().produce(&topic(), 0, batch).await.unwrap().await.unwrap()
}

/// Runs retention and returns how many records are left.
async fn left(engine: &Engine) -> u64 {
    Retention::default().pass(&engine.topics().db).await.unwrap();
    let partition = &engine.topics().describe(&topic()).unwrap().partitions[0];
    partition.start.distance_to(partition.end)
}

/// Whether the status reports a jump, and whether it reports an unconfirmed clock.
fn reported(status: &BrokerStatus) -> (bool, bool) {
    (status.clock_jump.is_some(), status.clock_unconfirmed.is_some())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn clock_days_ahead_at_startup_does_not_expire_recent_records() {
    for is_reboot in [false, true] {
        let machine = Machine::new();
        let mock_clock = &machine.mock_clock;
        let engine = machine.start().await;
        let policy = TopicPolicy { retention_time_ms: Some(DAY), ..TopicPolicy::default() };
        create(&engine, policy).await;
        send(&engine, "a").await;
        engine.shutdown().await.unwrap();

        mock_clock.advance(MINUTE);
        if is_reboot {
            mock_clock.reboot();
        }
        mock_clock.set_ahead(3 * DAY);
        let engine = machine.start().await;
        send(&engine, "b").await;
        assert_eq!(left(&engine).await, 2);
        assert_eq!(reported(&engine.status().await), (!is_reboot, is_reboot));

        mock_clock.advance(5000);
        mock_clock.set_ahead(0);
        assert_eq!(left(&engine).await, 2);
        assert_eq!(reported(&engine.status().await), (is_reboot, is_reboot));
        mock_clock.advance(20 * MINUTE);
        assert_eq!(left(&engine).await, 2, "the clock is still unconfirmed");

        engine.accept_clock(&Mode::Force).await.unwrap();
        assert_eq!(reported(&engine.status().await), (false, false));
        assert_eq!(left(&engine).await, 2);
        assert_eq!(send(&engine, "c").await.append_ts, mock_clock.now());
        mock_clock.advance(DAY - MINUTE);
        assert_eq!(left(&engine).await, if is_reboot { 2 } else { 1 }, "b counts as accepted");
        mock_clock.advance(2 * MINUTE);
        assert_eq!(left(&engine).await, 0);
        engine.shutdown().await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn time_continues_from_entries_in_the_future_and_dedupe_windows_still_expire() {
    let machine = Machine::new();
    let mock_clock = &machine.mock_clock;
    mock_clock.set_ahead(30 * DAY);
    let engine = machine.start().await;
    let policy = TopicPolicy { dedupe_window_ms: Some(2000), ..TopicPolicy::default() };
    create(&engine, policy).await;
    let ahead = send(&engine, "a").await.append_ts;
    engine.shutdown().await.unwrap();

    mock_clock.reboot();
    mock_clock.set_ahead(0);
    let engine = machine.start().await;
    assert_eq!(reported(&engine.status().await), (true, true));
    assert_eq!(send(&engine, "a").await.duplicates.len(), 1);
    mock_clock.advance(5000);
    let later = send(&engine, "a").await;
    assert_eq!((later.duplicates.len(), later.append_ts), (0, ahead.plus_ms(5000)));

    // Entries in the future count as written when the clock is accepted, also for the next start.
    engine.accept_clock(&Mode::Force).await.unwrap();
    mock_clock.advance(1999);
    assert_eq!(send(&engine, "a").await.duplicates.len(), 1);
    engine.shutdown().await.unwrap();
    let engine = machine.start().await;
    assert_eq!(reported(&engine.status().await), (false, false));
    assert_eq!(send(&engine, "a").await.duplicates.len(), 1);
    mock_clock.advance(1);
    let new = send(&engine, "a").await;
    assert_eq!((new.duplicates.len(), new.append_ts), (0, mock_clock.now()));
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_lane_runs_while_the_time_is_corrected() {
    let directory = tempfile::tempdir().unwrap();
    let store = MemoryStore::default();
    let options = Options::new(Arc::new(store.clone()), directory.path().to_owned());
    let engine = Engine::open(options).await.unwrap();
    create(&engine, TopicPolicy::default()).await;
    let queue = processed::add_queue(&engine, "q").await;
    let deployment = engine.executor().supervisor.get(&queue).unwrap();
    assert!(deployment.queue().is_some());

    store.log.hold();
    let accepting = tokio::spawn({
        let engine = engine.clone();
        async move { engine.accept_clock(&Mode::Force).await }
    });
    // The correction cannot become durable yet, so the lane is stopped before it, or never.
    let stopped = async {
        while deployment.queue().is_some() {
            tokio::task::yield_now().await;
        }
    };
    let stopped = tokio::time::timeout(Duration::from_secs(60), stopped).await;
    store.log.release();
    stopped.expect("the lane runs during the correction");

    accepting.await.unwrap().unwrap();
    assert!(deployment.queue().is_some());
    engine.shutdown().await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_expiry_and_no_replay_begins_while_the_time_is_corrected() {
    use futures_util::FutureExt as _;

    let directory = tempfile::tempdir().unwrap();
    let store = MemoryStore::default();
    let options = Options::new(Arc::new(store.clone()), directory.path().to_owned());
    let engine = Engine::open(options).await.unwrap();

    store.log.hold();
    let accepting = tokio::spawn({
        let engine = engine.clone();
        async move { engine.accept_clock(&Mode::Force).await }
    });
    store.log.wait_for_held();
    let has_expired =
        Box::pin(engine.executor().delete_if_expired(&topic())).now_or_never().is_some();
    let could_replay = engine.replays().lock_if(true).now_or_never().is_some();
    store.log.release();
    assert_eq!((has_expired, could_replay), (false, false));

    accepting.await.unwrap().unwrap();
    engine.shutdown().await.unwrap();
}
