//! The circuit breaker pauses a deployment whose module fails on every record.

use logmill_client::{DeploymentStatus, World};
use logmill_tests::{Broker, guest};

use crate::PROGRAM;

#[tokio::test]
async fn twenty_consecutive_failures_pause_a_deployment_until_it_is_resumed() {
    let component = guest("hostile").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let flags = "--on in --from earliest --max-attempts 1";
    broker.deploy("breaks", World::Consumer, &component, flags).await;
    broker.deploy("other", World::Consumer, &component, "--on in --max-attempts 1").await;
    broker.produce("in", &(0..25).map(|id| format!("{id} panic")).collect::<Vec<_>>()).await;

    let paused =
        broker.described("breaks", |status| status.state == DeploymentStatus::Paused).await;
    let reason = paused.reason.unwrap();
    assert!(reason.contains("20 records in a row, which are in breaks.dlq"), "{reason}");
    assert_eq!((paused.counts.dead_lettered, paused.lanes[0].cursor.0), (20, 20));
    let status = broker.run("status").await.ok().stdout;
    assert!(status.contains("20 records in a row"), "{status}");

    // The pause is durable, and `resume` closes the breaker.
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    let paused = broker.describe("breaks").await;
    assert_eq!((paused.state, paused.reason.unwrap()), (DeploymentStatus::Paused, reason));
    broker.run("module resume breaks").await.ok();
    assert_eq!(broker.settled("breaks").await.counts.dead_lettered, 25);
    broker.produce("in", &(0..3).map(|id| format!("{id} fine")).collect::<Vec<_>>()).await;
    assert_eq!(broker.settled("breaks").await.counts.done, 3);
}
