//! Dated generations: their retention, their schedule, and the restore of an earlier one.

use std::path::Path;

use logmill_client::{ReplayCounts, World};
use logmill_tests::manual_clock::ManualClock;
use logmill_tests::{Broker, CommandResult, DataDir, ObjectStore, Setup, guest, metric, until};
use serde_json::Value;

use crate::PROGRAM;

/// Runs a command that reads a repository itself, with the credentials of a store.
async fn run(store: &ObjectStore, line: &str) -> CommandResult {
    let mut command = PROGRAM.command();
    command.envs(store.variables()).args(line.split_whitespace());
    CommandResult::run(&mut command, b"").await
}

/// Lists the names of the generations in a store, oldest first.
async fn generations(store: &ObjectStore) -> Vec<String> {
    let listed: Vec<Value> =
        run(store, &format!("backup ls {} -o json", store.url())).await.ok().json();
    listed.iter().map(name_in).collect()
}

fn name_in(report: &Value) -> String {
    report["generation"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn a_deleted_topic_is_restored_from_an_earlier_generation_in_a_directory() {
    Box::pin(a_deleted_topic_is_restored(ObjectStore::directory())).await;
}

#[tokio::test]
#[ignore = "needs SeaweedFS and curl"]
async fn a_deleted_topic_is_restored_from_an_earlier_generation_in_a_bucket() {
    Box::pin(a_deleted_topic_is_restored(ObjectStore::s3().await)).await;
}

async fn a_deleted_topic_is_restored(store: ObjectStore) {
    let component = guest("stream").await;
    let mut clock = ManualClock::at(logmill_engine::clock::now());
    let variables = [store.variables(), vec![clock.variable()]].concat();
    let broker = Broker::start_with(PROGRAM, Setup { variables, ..Setup::default() }).await;
    broker.create_topic("in", 1).await;
    broker.deploy("m", World::Consumer, &component, "--on in --out out --from earliest").await;
    let send = async |broker: &Broker, script: &str| {
        broker.logmill(&["produce", "in", script, "--key", "k"]).await.ok();
        broker.settled("m").await;
    };
    send(&broker, "count n; random").await;
    send(&broker, "claim paid; count n").await;
    send(&broker, "timer later processing +600000 say fired").await;
    let outputs = broker.values("out").await;

    let url = store.url();
    let before = name_in(&broker.json(&format!("backup {url}")).await);
    broker.run("module delete m --yes").await.ok();
    broker.run("topic delete in --yes").await.ok();
    for _ in 0..2 {
        broker.run(&format!("backup {url}")).await.ok();
    }
    drop(broker.kill().await);

    let listed = generations(&store).await;
    assert!(listed.len() == 3 && listed[0] == before, "{listed:?}");
    run(&store, &format!("backup verify {url} --generation {before}")).await.ok();
    let restore = async |flags: &str, clock: &ManualClock| {
        let data = DataDir::new();
        run(&store, &format!("restore {url} --data {} {flags}", data.path().display())).await.ok();
        Broker::start_with(PROGRAM, Setup { variables: vec![clock.variable()], ..Setup::on(&data) })
            .await
    };
    assert!(!restore("", &clock).await.has_topic("in").await);

    let broker = restore(&format!("--generation {before}"), &clock).await;
    assert_eq!(broker.values("out").await, outputs);
    broker.run("release").await.ok();
    send(&broker, "claim paid; count n").await;
    send(&broker, "count n").await;
    clock.advance_to(clock.now().plus_ms(600_001));
    let later = until("the timer fires", async || {
        Some(broker.values("out").await.split_off(outputs.len())).filter(|later| later.len() >= 2)
    })
    .await;
    assert_eq!(later, ["k n=3", "k fired"]);
    let replay: ReplayCounts = broker.json("replay m --from earliest").await;
    assert!(replay.records >= 5 && replay.not_compared + replay.differences == 0, "{replay:?}");
}

#[tokio::test]
async fn a_restored_broker_never_prunes_the_generations_of_its_original() {
    let store = ObjectStore::directory();
    let back_up = format!("backup {} --keep 2", store.url());
    let original = Broker::start(PROGRAM).await;
    let mut own = Vec::new();
    for _ in 0..3 {
        own.push(name_in(&original.json(&back_up).await));
    }
    assert_eq!(generations(&store).await, own[1..]);

    let data = DataDir::new();
    let restore = format!("restore {} --data {}", store.url(), data.path().display());
    run(&store, &restore).await.ok();
    run(&store, &restore).await.rejected(1, "is not empty");
    let drill = Broker::start_on(PROGRAM, &data).await;
    let mut report = Value::Null;
    for _ in 0..3 {
        report = drill.json(&back_up).await;
    }
    let listed = generations(&store).await;
    assert!(listed.len() == 4 && listed.starts_with(&own[1..]), "{listed:?}");
    run(&store, &restore).await.rejected(1, "has backups of several logs");

    let remove = format!("backup rm {} {} {}", store.url(), listed[2], name_in(&report));
    run(&store, &remove).await.rejected(2, "--yes");
    run(&store, &format!("{remove} --yes")).await.ok();
    assert_eq!(generations(&store).await, own[1..]);
}

#[tokio::test]
async fn a_copied_data_directory_begins_its_own_series_and_a_restarted_one_continues() {
    let store = ObjectStore::directory();
    let back_up = format!("backup {} --keep 1", store.url());
    let original = Broker::start(PROGRAM).await;
    let first = name_in(&original.json(&back_up).await);
    let data = original.kill().await;

    let copy = Broker::start_on(PROGRAM, &data.copy()).await;
    let copied = name_in(&copy.json(&back_up).await);
    assert_eq!(generations(&store).await, [first, copied.clone()]);
    let second = name_in(&Broker::start_on(PROGRAM, &data).await.json(&back_up).await);
    assert_eq!(generations(&store).await, [copied, second]);
    let verified = run(&store, &format!("backup verify {}", store.url())).await.ok();
    assert_eq!(verified.stdout.matches("is intact").count(), 2);
}

#[tokio::test]
async fn scheduled_backups_are_pruned_and_their_failure_is_reported() {
    let parent = DataDir::new();
    let repository = parent.path().join("backups");
    let flags = format!("--backup-to {} --backup-every 1s --backup-keep 2", repository.display());
    let broker = Broker::start_with(PROGRAM, Setup::default().with_flags(&flags)).await;
    broker.create_topic("t", 1).await;
    broker.produce("t", &["a"]).await;
    let pruned = || broker.stderr().matches("pruned=[\"").count();
    let before = pruned();
    // The second of these has begun after the record was stored.
    until("generations are pruned", async || (pruned() >= before + 2).then_some(())).await;
    assert_eq!(metric(&broker, "logmill_backup_failing").await, 0);

    broker.run("backup --keep 1").await.rejected(1, "backup_keep of this repository is 2");

    let moved = parent.path().join("moved");
    make_unusable(&repository, &moved).await;
    let is_failing = async |expected| {
        (metric(&broker, "logmill_backup_failing").await == expected).then_some(())
    };
    until("a backup fails", async || is_failing(1).await).await;
    let status = broker.run("status").await;
    assert!(status.stdout.contains("backup"), "{status}");
    let restored = Broker::start_on(PROGRAM, &DataDir::restored_from(&moved)).await;
    assert_eq!(restored.values("t").await, ["a"]);

    std::fs::remove_file(&repository).unwrap();
    until("a backup succeeds again", async || is_failing(0).await).await;
}

/// Moves a repository, and leaves a file in its place.
async fn make_unusable(repository: &Path, moved: &Path) {
    std::fs::rename(repository, moved).unwrap();
    // A running backup may create the directory again.
    until("the file is created", async || {
        let _ = std::fs::remove_dir_all(repository);
        std::fs::write(repository, "").ok()
    })
    .await;
}
