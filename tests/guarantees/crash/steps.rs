//! A broker is killed between any two disk steps of recovery, cleaning, a snapshot, or a deploy.
//! Power cuts at any step of the log are tested in `broker/storage/log/tests`.

use std::cell::Cell;
use std::path::Path;

use logmill_client::World;
use logmill_tests::ledger::Ledger;
use logmill_tests::{
    Broker, CountFrom, DataDir, KillAt, Setup, Step, guest, read_all, record, within,
};

use crate::PROGRAM;
use crate::crash::sweep::{
    Killed, Sweep, TOPIC, journal_files, large, load, send_large, until_dead_or,
};

/// Small files roll over sooner.
const SMALL_FILES: &str = "journal_file_bytes = \"1MiB\"\nretention_interval_ms = 20\n";

/// A topic whose records fill files.
const FILLER: &str = "filler";

/// A data directory with the ledger's topic and another one.
async fn prepared(
    other: &str,
    prepare: impl AsyncFnOnce(&Broker, &mut Ledger),
) -> (DataDir, Ledger) {
    let data = DataDir::new();
    let mut ledger = Ledger::default();
    let config = Some(SMALL_FILES.to_owned());
    let broker = Broker::start_with(PROGRAM, Setup { config, ..Setup::on(&data) }).await;
    broker.create_topic(TOPIC, 2).await;
    broker.create_topic(other, 1).await;
    broker.create_topic(FILLER, 1).await;
    prepare(&broker, &mut ledger).await;
    broker.terminate().await;
    (data, ledger)
}

fn sweep_on<'a>(data: &'a DataDir, path: &'static str) -> Sweep<'a> {
    Sweep { data, config: Some(SMALL_FILES), path, from: CountFrom::Armed, every: 3 }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_killed_at_any_step_loses_nothing() {
    let data = DataDir::new();
    let mut ledger = Ledger::default();
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.create_topic(TOPIC, 2).await;
    broker.kill().await;
    // Killed during a write, so there is something to recover.
    let path = "journal/".to_owned();
    let nth = 60;
    let from = CountFrom::Start;
    let kill_at = Some(KillAt { step: Step::AnyTorn, path, nth, from });
    let broker = Broker::start_with(PROGRAM, Setup { kill_at, ..Setup::on(&data) }).await;
    load(&broker, 1, 1000, &mut ledger).await;
    assert!(broker.kill_unless_exited().await, "the broker is killed under load");

    let sweep = Sweep { data: &data, config: None, path: "", from: CountFrom::Start, every: 2 };
    let steps = Cell::new(0);
    let check = async |data: DataDir, exited: Killed| {
        if exited == Killed::WhileStarting {
            steps.set(steps.get() + 1);
            let mut ledger = ledger.clone();
            sweep.check(&data, 100, &mut ledger).await;
            sweep.check(&data, 101, &mut ledger).await;
        }
    };
    // Only startup is under test.
    sweep.run(async |_| (), check).await;
    assert!(steps.get() > 7, "{} steps", steps.get());
}

/// Makes all but the newest of the topic's large records obsolete, and fills another file meanwhile.
async fn expire_large(broker: &Broker) {
    broker.run("topic alter large --retention-bytes 1 --yes").await;
    send_large(broker, FILLER, 0..18).await;
}

/// Checks that the remaining large records are the newest ones, without gaps.
async fn check_large(broker: &Broker, sent: u64) {
    let read = read_all(&broker.client().await, "large").await;
    let first = read.first().map_or(sent, |stored| stored.offset.0);
    assert_eq!(read.len() as u64, sent - first);
    for (stored, offset) in read.iter().zip(first..) {
        let (_, value) = large(usize::try_from(offset).unwrap());
        assert_eq!((stored.offset.0, stored.record.value.as_deref()), (offset, Some(&value[..])));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_killed_at_any_step_of_cleaning_files_loses_nothing() {
    const LARGE: usize = 50;
    let (data, ledger) = prepared("large", async |broker: &Broker, ledger: &mut Ledger| {
        for round in 0..10 {
            load(broker, 10 + round, 20, ledger).await;
            let first = usize::try_from(round).unwrap() * 5;
            send_large(broker, "large", first..first + LARGE / 10).await;
        }
    })
    .await;
    let sweep = Sweep { every: 4, ..sweep_on(&data, "") };
    let prepared = journal_files(data.path());
    let is_clean = |data: &Path| prepared.intersection(&journal_files(data)).count() <= 1;
    let act = async |broker: &Broker| {
        broker.arm();
        tokio::select! {
            () = expire_large(broker) => {}
            () = broker.exited() => {}
        }
        until_dead_or(broker, "the files are cleaned", is_clean).await;
    };
    let check = async |data: DataDir, _: Killed| {
        let mut ledger = ledger.clone();
        let broker = Broker::start_with(PROGRAM, sweep.setup(&data)).await;
        ledger.check_all(&broker.client().await, TOPIC).await;
        check_large(&broker, LARGE as u64).await;
        expire_large(&broker).await;
        until_dead_or(&broker, "the next broker cleans the files", is_clean).await;
        check_large(&broker, LARGE as u64).await;
        broker.kill().await;
        sweep.check(&data, 100, &mut ledger).await;
    };
    let steps = sweep.run(act, check).await;
    assert!(steps > 12, "{steps} steps");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_killed_at_any_step_of_writing_its_snapshot_loses_nothing() {
    let (data, ledger) = prepared("large", async |broker: &Broker, ledger: &mut Ledger| {
        load(broker, 1, 20, ledger).await;
    })
    .await;
    let sweep = Sweep { every: 1, ..sweep_on(&data, "views/") };
    let act = async |broker: &Broker| {
        broker.create_topic("new", 1).await;
        broker.arm();
        broker.send_sigterm();
        within("the broker exits", broker.exited()).await;
    };
    let check = async |data: DataDir, _: Killed| {
        let mut ledger = ledger.clone();
        sweep.check(&data, 100, &mut ledger).await;
        let broker = Broker::start_with(PROGRAM, sweep.setup(&data)).await;
        assert!(broker.has_topic("new").await);
        broker.kill().await;
    };
    let steps = sweep.run(act, check).await;
    assert!(steps >= 3, "{steps} steps");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_deploy_killed_at_any_step_is_applied_completely_or_not_at_all() {
    let component = guest("scripted").await;
    let data = DataDir::new();
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.create_topic(TOPIC, 1).await;
    broker.terminate().await;

    let flags = format!("--on {TOPIC} --out out --from earliest");
    let deployed = Cell::new(false);
    let act = async |broker: &Broker| {
        broker.arm();
        deployed.set(false);
        tokio::select! {
            result = broker.try_deploy("c", World::Consumer, &component, &flags) => {
                deployed.set(result.code == Some(0));
            }
            () = broker.exited() => {}
        }
    };
    let check = async |data: DataDir, _: Killed| {
        let broker = Broker::start_on(PROGRAM, &data).await;
        let deployments = broker.admin().await.deployments().await.unwrap();
        assert!(!deployed.get() || deployments.len() == 1, "an acknowledged deployment was lost");
        if deployments.is_empty() {
            broker.deploy("c", World::Consumer, &component, &flags).await;
        }
        broker.running("c").await;
        let client = broker.client().await;
        let producer = client.producer(TOPIC.parse().unwrap()).await.unwrap();
        producer.send(record("k", "1 done")).await.unwrap().wait().await.unwrap();
        within("the record is settled", broker.settled("c")).await;
        assert_eq!(read_all(&client, "out").await.len(), 1);
        client.close().await;
        broker.kill().await;
    };
    let sweep = Sweep { data: &data, config: None, path: "", from: CountFrom::Armed, every: 1 };
    let steps = sweep.run(act, check).await;
    assert!(steps > 5, "{steps} steps");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_killed_at_any_step_has_an_audit_entry() {
    let data = DataDir::new();
    Broker::start_on(PROGRAM, &data).await.terminate().await;
    let act = async |broker: &Broker| {
        broker.arm();
        tokio::select! {
            _ = broker.run("topic create new") => {}
            () = broker.exited() => {}
        }
    };
    let applied = Cell::new(0);
    let check = async |data: DataDir, _: Killed| {
        let broker = Broker::start_on(PROGRAM, &data).await;
        if broker.has_topic("new").await {
            applied.set(applied.get() + 1);
            let audit = broker.run("audit").await.ok();
            assert!(audit.stdout.contains("topic.create"), "{audit}");
        }
        broker.kill().await;
    };
    let sweep = Sweep { data: &data, config: None, path: "", from: CountFrom::Armed, every: 1 };
    sweep.run(act, check).await;
    assert!(applied.get() > 0, "no kill followed the change");
}
