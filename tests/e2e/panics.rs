//! A lane that panics is reported and restarted, and no record is lost or duplicated.

use logmill_client::{DeploymentStatus, World};
use logmill_tests::lethal::{LANE_PANICS, PANIC_EVERY};
use logmill_tests::{Broker, Setup, guest, metric, until};

use crate::PROGRAM;

const METRIC: &str = "logmill_task_panics_total";

async fn start(panic_every: u64) -> Broker {
    let variables = vec![(PANIC_EVERY.to_owned(), panic_every.to_string())];
    Broker::start_with(PROGRAM, Setup { variables, ..Setup::default() }).await
}

#[tokio::test]
async fn state_claims_and_outputs_stay_exact_while_lanes_panic() {
    let component = guest("stateful").await;
    // A prime, so that the panics hit different steps, also between a commit and its completion.
    let broker = start(11).await;
    broker.create_topic("in", 2).await;
    let flags = "--on in --out out --from earliest --paused";
    broker.deploy("m", World::Consumer, &component, flags).await;
    broker.run("module resume m").await.ok();
    let mut expected = Vec::new();
    for round in 1..=20_u64 {
        let once = format!("{round} once k{round}");
        let lines = format!("{round} count a\n{once}");
        for partition in ["0", "1"] {
            let args = ["produce", "in", "--partition", partition, "--file", "-"];
            broker.logmill_with_stdin(&args, lines.as_bytes()).await.ok();
            expected.push(format!("a {round}"));
        }
        expected.push(once);
        broker.described("m", |module| module.counts.handled() >= 4 * round).await;
    }
    let mut outputs = broker.values("out").await;
    outputs.sort();
    expected.sort();
    assert_eq!(outputs, expected);
    assert_eq!(metric(&broker, METRIC).await, LANE_PANICS);
    assert!(broker.stderr().contains("a task panicked"), "{}", broker.stderr());
}

#[tokio::test]
async fn a_deployment_is_failed_until_it_is_restarted_and_the_status_keeps_the_panics() {
    let broker = start(1).await;
    broker.create_topic("jobs", 1).await;
    broker.run("queue create q --on jobs").await.ok();
    let failed = broker.described("q", |queue| queue.state == DeploymentStatus::Failed).await;
    assert!(failed.reason.unwrap().contains("restarts from its last commit"));
    broker.produce("jobs", &["the-job"]).await;
    until("the queue delivers the record", async || {
        broker.run("queue receive q").await.stdout.contains("the-job").then_some(())
    })
    .await;
    assert_eq!(broker.describe("q").await.state, DeploymentStatus::Running);
    let status = broker.run("status").await;
    assert!(status.stdout.contains(&format!("task `lane` has panics ({LANE_PANICS})")), "{status}");
}
