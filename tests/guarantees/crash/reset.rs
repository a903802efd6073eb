//! A stream module never runs on a part of its old state, whenever its reset is interrupted.

use std::cell::Cell;

use logmill_client::{DeploymentStatus, World};
use logmill_tests::{Broker, CountFrom, DataDir, guest, read_all, soaks, text};

use crate::PROGRAM;
use crate::crash::sweep::{Killed, Sweep};

const KEYS: usize = 8;
const RESET: &str = "module reset s --to earliest --forget-state --yes";

/// Sends a script of the guest `stream` for each key, and waits for the outcomes.
async fn run_for_each_key(broker: &Broker, script: &str) {
    let line = |index| format!("{{\"key\":\"k{index}\",\"value\":\"{script}\"}}\n");
    let lines: String = (0..KEYS).map(line).collect();
    let produce = ["produce", "in", "--file", "-", "--format", "record"];
    broker.logmill_with_stdin(&produce, lines.as_bytes()).await.ok();
    broker.settled("s").await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_reset_killed_at_any_step_is_complete_or_absent_or_keeps_the_module_paused() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 2).await;
    broker.deploy("s", World::Consumer, &guest("stream").await, "--on in --out out").await;
    run_for_each_key(&broker, "count n; timer t processing +1800000 say fired").await;
    let (_, _, data) = broker.terminate().await;

    let is_acked = Cell::new(false);
    let interrupted = Cell::new(0);
    let act = async |broker: &Broker| {
        broker.running("s").await;
        broker.arm();
        is_acked.set(false);
        tokio::select! {
            result = broker.run(RESET) => is_acked.set(result.code == Some(0)),
            () = broker.exited() => {}
        }
    };
    let check = async |data: DataDir, _: Killed| {
        let broker = Broker::start_on(PROGRAM, &data).await;
        let found = broker.described("s", |found| found.state != DeploymentStatus::Compiling).await;
        let is_paused = found.state == DeploymentStatus::Paused;
        if is_paused {
            assert!(!is_acked.get(), "an acknowledged reset is incomplete");
            interrupted.set(interrupted.get() + 1);
            broker.run("module resume s").await.rejected(1, "its reset is incomplete");
            broker.run(RESET).await.ok();
            broker.run("module resume s").await.ok();
        }
        // A count is 2 only if its entry and its cursor were both kept, or both reset.
        run_for_each_key(&broker, "count n").await;
        let outputs = read_all(&broker.client().await, "out").await;
        let count =
            |end: &str| outputs.iter().filter(|out| text(&out.record).ends_with(end)).count();
        let resets = count("n=1") / KEYS - 1;
        assert_eq!((outputs.len(), count("n=2")), ((2 + resets) * KEYS, KEYS));
        assert!(resets == 1 || (resets == 0 && !is_paused && !is_acked.get()), "{resets} resets");
        let admin = broker.admin().await;
        for index in 0..KEYS {
            let key = format!("k{index}");
            let entries = admin.state("s".parse().unwrap(), key.as_str()).await.unwrap();
            assert_eq!(entries.len(), 2, "the count and the timer of {key}");
        }
        broker.kill().await;
    };
    // A commit is a write and a sync.
    let every = if soaks() { 1 } else { 2 };
    let from = CountFrom::Armed;
    Sweep { data: &data, config: None, path: "journal/", from, every }.run(act, check).await;
    assert!(interrupted.get() > 0, "no kill interrupted the reset");
}
