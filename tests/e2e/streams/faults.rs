//! Entries and timers stay exact after crashes, failovers, full disks, damaged copies of the state, and
//! restores.

use std::path::{Path, PathBuf};

use logmill_client::Record;
use logmill_tests::{
    Broker, Cluster, DataDir, ObjectStore, Setup, files, lethal, metric, record, until,
};

use super::fixture::{Fixture, GATED, MINUTE_MS, TIMED, at_time, of_key, parked, timed};
use crate::PROGRAM;
use crate::e2e::disk_full::{self, DISK_BYTES, fill_remaining_space};

const KEYS: usize = 200;
const FLUSHES: &str = "logmill_state_cache_flushes_total";
const REBUILDS: &str = "logmill_state_cache_rebuilds_total";
const CHECKPOINTS: &str = "logmill_state_checkpoints_total";
const CHECKPOINT_FAILURES: &str = "logmill_state_checkpoint_failures_total";

/// The flags of a broker with memory for a fraction of the state.
const SPILLING: [&str; 4] = ["--state-cache-bytes", "16KiB", "--state-checkpoint-bytes", "16KiB"];

fn spilling(setup: Setup) -> Setup {
    Setup { flags: SPILLING.map(str::to_owned).to_vec(), ..setup }
}

fn for_each_key(script: &str) -> impl Iterator<Item = Record> {
    (0..KEYS).map(move |index| record(&format!("k{index}"), script))
}

/// Waits for as many outputs of each key as are expected, and compares them.
async fn assert_each_key(fixture: &Fixture, expected: &[String]) {
    let outputs = fixture.outputs(KEYS * expected.len()).await;
    for index in 0..KEYS {
        assert_eq!(of_key(&outputs, &format!("k{index}")), expected, "k{index}");
    }
}

fn counts(last: usize) -> Vec<String> {
    (1..=last).map(|count| format!("n={count}")).collect()
}

async fn counted(fixture: &Fixture, series: &str) {
    until(series, async || (metric(fixture, series).await > 0).then_some(())).await;
}

/// Waits until the broker's status has a lane that waits for a full disk.
async fn waits_for_space(fixture: &Fixture) {
    until("a lane waits for space", async || {
        let status = fixture.run("status").await.stdout;
        let is_waiting = |line: &str| line.starts_with("waiting: s") && line.contains("disk full");
        status.lines().any(is_waiting).then_some(())
    })
    .await;
}

fn cache(data: &DataDir) -> PathBuf {
    data.path().join("cache/state")
}

/// Flips bits throughout the beginning of each file.
fn corrupt(paths: Vec<PathBuf>) {
    assert!(!paths.is_empty());
    for path in paths {
        let mut bytes = std::fs::read(&path).unwrap();
        bytes.iter_mut().take(1 << 20).step_by(61).for_each(|byte| *byte ^= 0x10);
        std::fs::write(path, bytes).unwrap();
    }
}

fn checkpoint_chunks(data: &DataDir) -> Vec<PathBuf> {
    let is_chunk = |path: &Path| {
        path.parent().is_some_and(|dir| dir.ends_with("checkpoints"))
            && path.extension().is_some_and(|extension| extension != "manifest")
    };
    files(data.path()).into_iter().filter(|path| is_chunk(path)).collect()
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Damage {
    Nothing,
    DeletedCache,
    CorruptCache,
    CorruptCheckpoints,
}

#[tokio::test]
async fn spilled_state_is_exact_after_kills_whatever_happens_to_its_copies() {
    let mut fixture = Fixture::start_with(spilling(Setup::default()), &[("in", 2)]).await;
    fixture.deploy_script("--on in").await;
    let script = "fill large 500; set gone 1; timer t processing +1800000 get n; get gone";
    let start = fixture.send_all("in", for_each_key(script)).await[0].append_ts;
    fixture.settled("s").await;
    counted(&fixture, CHECKPOINTS).await;
    fixture.send_all("in", for_each_key("delete gone")).await;

    let damages =
        [Damage::Nothing, Damage::DeletedCache, Damage::CorruptCache, Damage::CorruptCheckpoints];
    for (round, damage) in damages.into_iter().enumerate() {
        fixture.send_all("in", for_each_key("count n")).await;
        counted(&fixture, FLUSHES).await;
        // Some of the records may be in flight.
        fixture.send_all("in", for_each_key("count n")).await;
        let data = fixture.broker.kill().await;
        match damage {
            Damage::Nothing => {}
            Damage::DeletedCache => std::fs::remove_dir_all(cache(&data)).unwrap(),
            Damage::CorruptCache => corrupt(files(&cache(&data))),
            Damage::CorruptCheckpoints => {
                std::fs::remove_dir_all(cache(&data)).unwrap();
                corrupt(checkpoint_chunks(&data));
            }
        }
        fixture = Fixture::open(spilling(Setup::on(&data))).await;
        assert_each_key(&fixture, &counts(2 * (round + 1))).await;
        match damage {
            Damage::Nothing | Damage::DeletedCache => {
                assert_eq!(metric(&fixture, REBUILDS).await, 0, "{damage:?}");
            }
            Damage::CorruptCache => counted(&fixture, REBUILDS).await,
            Damage::CorruptCheckpoints => counted(&fixture, CHECKPOINT_FAILURES).await,
        }
    }

    // The index of the timers is in no checkpoint.
    let data = fixture.broker.kill().await;
    let fixture = Fixture::open(spilling(at_time(&data, start.plus_ms(40 * MINUTE_MS)))).await;
    let mut expected = counts(8);
    expected.extend(["n=8", "gone=-"].map(str::to_owned));
    assert_each_key(&fixture, &expected).await;
    let counts = fixture.settled("s").await.counts;
    assert_eq!((counts.retried, counts.dead_lettered), (0, 0));
}

#[tokio::test]
async fn a_restore_has_the_entries_timers_and_parked_records_of_its_backup() {
    let fixture = Fixture::start_with(spilling(Setup::default()), &[("in", 2)]).await;
    fixture.deploy_script(&format!("--on in {GATED}")).await;
    let script = "fill large 500; count n; timer t processing +600000 count n";
    let start = fixture.send_all("in", for_each_key(script)).await[0].append_ts;
    fixture.send("in", record("parked", "gate open; say released")).await;
    assert_each_key(&fixture, &counts(1)).await;
    fixture.described("s", |found| parked(found) == 1).await;
    let backup = fixture.back_up().await;
    fixture.send_all("in", for_each_key("delete t; count n")).await;
    assert_each_key(&fixture, &counts(2)).await;
    let (_, _, data) = fixture.broker.terminate().await;

    // A cache that is ahead of the log must not be used.
    std::fs::create_dir_all(backup.path().join("cache")).unwrap();
    std::fs::rename(cache(&data), cache(&backup)).unwrap();
    let restored = Fixture::open(spilling(at_time(&backup, start.plus_ms(20 * MINUTE_MS)))).await;
    assert_each_key(&restored, &counts(2)).await;
    counted(&restored, REBUILDS).await;
    assert_eq!(restored.ask("gates", record("open", "")).await, "parked released");
}

#[tokio::test]
async fn a_timer_halts_its_lane_at_the_state_limit_and_is_isolated_after_a_crash() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script("--on in --max-state 8KiB --max-attempts 1").await;
    let script = "fill a 5000; timer t processing +0 fill b 5000; count n";
    fixture.send("in", record("k", script)).await;
    let halted = fixture.described("s", |found| found.has_halted_lanes()).await;
    assert_eq!((halted.counts.done, halted.counts.dead_lettered), (1, 0));
    let status = fixture.run("status").await.stdout;
    assert!(status.contains("halted") && status.contains("--max-state"), "{status}");
    fixture.run("module limits s --max-state 1MiB").await.ok();
    assert_eq!(fixture.outputs(1).await, ["k n=1"]);

    let timers = [("a", "say before"), ("b", "say lethal"), ("c", "say after")]
        .map(|(key, script)| record(key, format!("timer t processing +600000 {script}")));
    let start = fixture.send_all("in", timers).await[0].append_ts;
    fixture.settled("s").await;
    let data = fixture.broker.kill().await;
    let mut setup = at_time(&data, start.plus_ms(20 * MINUTE_MS));
    setup.variables.push((lethal::VARIABLE.to_owned(), "lethal".to_owned()));
    // It crashes the process once among the others, and once in isolation.
    for _ in 0..2 {
        if let Ok(broker) = Broker::try_start(PROGRAM, setup.clone()).await {
            broker.exit().await;
        }
    }
    let fixture = Fixture::open(setup).await;
    assert_eq!(fixture.dead_letters(1).await.0, ["crash: say lethal"]);
    assert_eq!(fixture.outputs(3).await, ["k n=1", "a before", "c after"]);
}

#[tokio::test]
#[ignore = "needs the permission to mount"]
async fn lanes_wait_for_space_for_the_cache_and_their_state_stays_readable() {
    let data = DataDir::new();
    let cache_disk = DataDir::on_small_disk(8 << 20);
    std::fs::create_dir(data.path().join("cache")).unwrap();
    std::os::unix::fs::symlink(cache_disk.path(), cache(&data)).unwrap();
    let ballast = cache_disk.path().join("ballast");
    fill_remaining_space(&ballast);
    let fixture = Fixture::start_with(spilling(Setup::on(&data)), &[("in", 1)]).await;
    fixture.deploy_script("--on in").await;
    // This uses up the memory for changes.
    fixture.send("in", record("large", "fill large 60000")).await;
    fixture.settled("s").await;
    fixture.send_all("in", for_each_key("count n")).await;
    waits_for_space(&fixture).await;
    assert_eq!(fixture.entries("large").await.len(), 1);
    assert_eq!(metric(&fixture, REBUILDS).await, 0);

    std::fs::remove_file(ballast).unwrap();
    assert_each_key(&fixture, &counts(1)).await;
    counted(&fixture, FLUSHES).await;
    let counts = fixture.settled("s").await.counts;
    assert_eq!((counts.retried, counts.dead_lettered), (0, 0));
}

#[tokio::test]
#[ignore = "needs the permission to mount"]
async fn timers_wait_for_space_for_the_log_and_each_fires_once() {
    let data = DataDir::on_small_disk(DISK_BYTES);
    let setup = spilling(disk_full::setup(&data));
    let fixture = Fixture::start_with(setup, &[("in", 2), ("big", 1)]).await;
    fixture.deploy_script("--on in").await;
    fixture.send_all("in", for_each_key("fill large 500; count n")).await;
    counted(&fixture, FLUSHES).await;
    fixture.send("in", record("tick", "timer t processing +0 count n; again t 50")).await;
    fixture.outputs(KEYS + 1).await;
    disk_full::fill(&fixture, "big").await;
    waits_for_space(&fixture).await;

    let before = fixture.outputs(0).await.len();
    fixture.run("topic delete big --yes").await.ok();
    fixture.outputs(before + 10).await;
    fixture.send("in", record("tick", "delete t")).await;
    fixture.send_all("in", for_each_key("count n")).await;
    let described = fixture.settled("s").await;
    assert_eq!((described.counts.retried, described.counts.dead_lettered), (0, 0));
    assert_each_key(&fixture, &counts(2)).await;
    let outputs = fixture.outputs(0).await;
    assert_eq!(of_key(&outputs, "tick"), counts(outputs.len() - 2 * KEYS));
}

#[tokio::test]
async fn a_lane_continues_if_the_brokers_messages_cannot_be_written() {
    let wrapper = ["sh", "-c", r#"exec "$0" "$@" 2>/dev/full"#].map(str::to_owned).to_vec();
    let fixture = Fixture::start_with(Setup { wrapper, ..Setup::default() }, &[("in", 1)]).await;
    fixture.deploy_script("--on in --max-state 8KiB").await;
    // The lane logs that it is halted.
    fixture.send("in", record("k", "fill large 9000; count n")).await;
    fixture.described("s", |found| found.has_halted_lanes()).await;
    fixture.run("module limits s --max-state 1MiB").await.ok();
    assert_eq!(fixture.outputs(1).await, ["k n=1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_owner_continues_from_a_checkpoint_and_fires_the_pending_timers() {
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    for number in 0..2 {
        cluster.add(number, &DataDir::new(), &SPILLING).await;
    }
    let send = async |fixture: &Fixture, time_ms: u64, script: &str| {
        let records = (0..KEYS).map(|index| timed(&format!("k{index}"), time_ms, script));
        fixture.send_all("in", records).await;
    };
    let fixture = take_owner(&mut cluster).await;
    fixture.create_topic("in", 2).await;
    fixture.create_topic("out", 1).await;
    fixture.deploy_script(&format!("--on in {TIMED}")).await;
    send(&fixture, 1, "fill large 500; set gone 1; timer t event 1000 count n; get gone").await;
    fixture.settled("s").await;
    counted(&fixture, FLUSHES).await;
    counted(&fixture, CHECKPOINTS).await;
    // Some of these records may be in flight.
    send(&fixture, 2, "delete gone; count n").await;
    fixture.broker.kill().await;

    let fixture = take_owner(&mut cluster).await;
    assert_each_key(&fixture, &counts(1)).await;
    send(&fixture, 2000, "say later").await;
    let outputs = fixture.outputs(4 * KEYS).await;
    for index in 0..KEYS {
        // The first of the later records moves the watermark of its whole lane.
        let mut found = of_key(&outputs, &format!("k{index}"));
        found.retain(|output| *output != "later");
        assert_eq!(found, ["n=1", "n=2", "gone=-"], "k{index}");
    }
    let is_loaded = || fixture.stderr().contains("loaded module state from a checkpoint");
    until("the checkpoint is reported", async || is_loaded().then_some(())).await;
    assert_eq!(metric(&fixture, CHECKPOINT_FAILURES).await, 0);
}

/// Waits until a broker owns the shard, and takes it from `cluster`.
async fn take_owner(cluster: &mut Cluster) -> Fixture {
    let owner = cluster.owner().await;
    let broker = cluster.brokers.remove(&owner).unwrap();
    Fixture { client: broker.client().await, broker }
}
