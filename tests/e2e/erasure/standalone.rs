//! Erased and deleted data leaves the disk of a standalone broker, also if that crashes or is idle.

use logmill_tests::remains::{Secrets, Stored, read_files};
use logmill_tests::{
    Broker, CountFrom, DataDir, KillAt, Setup, Step, kafka, metric, record, redis, until,
};
use logmill_wire::{ErasureId, ErasurePhase};

use super::declared::assert_declared;
use super::planted::{CONFIG, Planted, send};
use crate::PROGRAM;

fn setup(data: &DataDir) -> Setup {
    Setup { config: Some(CONFIG.to_owned()), ..Setup::on(data) }.with_pubsub_and_redis()
}

fn disk(broker: &Broker) -> Stored {
    read_files(broker.data().path())
}

async fn phase(broker: &Broker) -> ErasurePhase {
    broker.admin().await.erasure(ErasureId(1)).await.unwrap().phase
}

#[tokio::test]
async fn an_erased_customer_is_unreadable_at_once_and_leaves_the_disk_with_all_deleted_data() {
    let broker = Broker::start_with(PROGRAM, setup(&DataDir::new())).await;
    let planted = Planted::in_broker(&broker).await;
    // A shutdown saves the snapshot of the views.
    let broker = Broker::start_with(PROGRAM, setup(&broker.terminate().await.2)).await;
    let before = until("module state is in the cache and in checkpoints", async || {
        let stored = disk(&broker);
        let copies = planted.deleted.remaining_in(&stored).remove("deleted state")?;
        let has_copy_in = |dir: &str| copies.iter().any(|path| path.starts_with(dir));
        (has_copy_in("cache/state/") && has_copy_in("checkpoints/")).then_some(stored)
    })
    .await;
    planted.assert_stored(&before);
    assert_declared(&before);

    planted.delete(&broker).await;
    broker.run(&planted.erase_command()).await.ok();
    planted.assert_hidden(&broker).await;
    let fetched = kafka::Connection::authenticated(&broker, "").await.fetch("shop.kafka").await;
    assert_eq!(planted.erased.found_in(&fetched), [].into());
    let entries = redis::Connection::open(&broker).await.call("XRANGE shop.kafka - +").await;
    assert_eq!(entries.as_array().map(Vec::len), Some(4), "{entries}");

    // A repair of the other customers may still need the records.
    let cleaned = broker.run("clean").await.ok();
    assert!(cleaned.stdout.contains("the records of 1 erasure remain"), "{cleaned}");
    assert_eq!(phase(&broker).await, ErasurePhase::Hidden);
    assert_eq!(metric(&broker, "logmill_pending_erasures").await, 1);

    Planted::end_state_history(&broker).await;
    broker.run("clean").await.ok();
    assert_eq!(phase(&broker).await, ErasurePhase::Removed);
    planted.assert_gone(&disk(&broker));
    assert_declared(&disk(&broker));
    planted.assert_hidden(&broker).await;

    let broker = Broker::start_with(PROGRAM, setup(&broker.kill().await)).await;
    planted.assert_hidden(&broker).await;
}

#[tokio::test]
async fn an_idle_broker_meets_its_deadline() {
    let mut setup = setup(&DataDir::new());
    setup.flags.extend(["--deletion-deadline", "2s"].map(str::to_owned));
    let broker = Broker::start_with(PROGRAM, setup).await;
    let mut secrets = Secrets::default();
    let client = broker.client().await;
    for topic in ["kept", "temporary"] {
        broker.create_topic(topic, 1).await;
        send(&client, topic, [record("ada", secrets.of(topic)), record("bob", "stays")]).await;
    }
    assert_eq!(secrets.remaining_in(&disk(&broker)).len(), 2);

    broker.run("topic delete temporary --yes").await.ok();
    broker.run("erase ada --topic kept --yes").await.ok();
    broker.run("erase status 1 --wait").await.ok();
    assert_eq!(secrets.remaining_in(&disk(&broker)), [].into());
    assert_eq!(broker.values("kept").await, ["stays"]);
    let status = broker.run("status").await.ok();
    assert!(status.stdout.contains("all data that was deleted by"), "{status}");
}

#[tokio::test]
async fn a_new_backup_has_no_deleted_topic_and_keeps_a_pending_erasure() {
    let broker = Broker::start_with(PROGRAM, setup(&DataDir::new())).await;
    let mut secrets = Secrets::default();
    let client = broker.client().await;
    for topic in ["kept", "temporary"] {
        broker.create_topic(topic, 1).await;
        send(&client, topic, [record("ada", secrets.of(topic)), record("bob", "stays")]).await;
    }
    let repository = DataDir::new();
    let back_up = format!("backup {} --keep 1", repository.path().display());
    broker.run(&back_up).await.ok();
    let backup = DataDir::restored_from(repository.path());
    assert_eq!(secrets.remaining_in(&read_files(backup.path())).len(), 2);

    broker.run("topic delete temporary --yes").await.ok();
    broker.run("erase ada --topic kept --yes").await.ok();
    broker.run(&back_up).await.ok();
    let backup = DataDir::restored_from(repository.path());
    for stored in [&backup, &repository] {
        assert!(!secrets.remaining_in(&read_files(stored.path())).contains_key("temporary"));
    }

    let restored = Broker::start_with(PROGRAM, setup(&backup)).await;
    assert_eq!(restored.values("kept").await, ["stays"]);
    restored.run("clean").await.ok();
    assert_eq!(secrets.remaining_in(&disk(&restored)), [].into());
}

/// Kills the broker at the `nth` operation on its disk during a command, and starts it again.
/// Returns `None` if the command needs fewer operations.
async fn crash_during(data: &DataDir, line: &str, nth: u64) -> Option<Broker> {
    let data = data.copy();
    let kill_at = KillAt { step: Step::AnyTorn, path: String::new(), nth, from: CountFrom::Armed };
    let broker =
        Broker::start_with(PROGRAM, Setup { kill_at: Some(kill_at), ..setup(&data) }).await;
    broker.running("s").await;
    broker.arm();
    tokio::select! {
        _ = broker.run(line) => {}
        () = broker.exited() => {}
    }
    let has_crashed = broker.kill_unless_exited().await;
    std::fs::remove_file(data.path().join(logmill_tests::kill_at::ARMED)).unwrap();
    if has_crashed { Some(Broker::start_with(PROGRAM, setup(&data)).await) } else { None }
}

/// Crashes an erasure, and then a full pass, at every `stride`th operation from `first` on.
async fn crash_in_each_phase(first: u64, erase_stride: usize, pass_stride: usize) {
    let broker = Broker::start_with(PROGRAM, setup(&DataDir::new())).await;
    let planted = Planted::in_broker(&broker).await;
    planted.delete(&broker).await;
    let data = broker.terminate().await.2;

    let mut crashes = 0;
    for nth in (first..1000).step_by(erase_stride) {
        let Some(broker) = crash_during(&data, &planted.erase_command(), nth).await else { break };
        crashes += 1;
        // Once it is committed, the erasure needs no second request.
        let admin = broker.admin().await;
        if admin.erasures().await.unwrap().is_empty() {
            broker.run(&planted.erase_command()).await.ok();
        }
        until("the key is hidden", async || {
            (phase(&broker).await == ErasurePhase::Hidden).then_some(())
        })
        .await;
        planted.assert_hidden(&broker).await;
    }
    assert!(crashes > 0);

    let broker = Broker::start_with(PROGRAM, setup(&data)).await;
    broker.run(&planted.erase_command()).await.ok();
    Planted::end_state_history(&broker).await;
    let data = broker.terminate().await.2;
    let mut crashes = 0;
    for nth in (first..5000).step_by(pass_stride) {
        let Some(broker) = crash_during(&data, "clean", nth).await else { break };
        crashes += 1;
        broker.run("clean").await.ok();
        assert_eq!(phase(&broker).await, ErasurePhase::Removed, "step {nth}");
        planted.assert_gone(&disk(&broker));
        planted.assert_hidden(&broker).await;
    }
    assert!(crashes > 0);
}

#[tokio::test]
async fn an_erasure_and_a_pass_complete_after_a_crash() {
    Box::pin(crash_in_each_phase(12, 1000, 5000)).await;
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_an_erasure_and_a_pass_complete_after_a_crash_at_any_step() {
    Box::pin(crash_in_each_phase(1, 2, 5)).await;
}
