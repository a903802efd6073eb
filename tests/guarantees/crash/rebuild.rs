//! A broker's whole state is a function of its log: one that only has the log recovers the same
//! cursors, counts, module state, claims and dead letters.

use logmill_client::{StateRequest, StateValue};
use logmill_tests::Broker;

use crate::PROGRAM;

/// Restarts a broker, and starts another one on a copy with only the log. Both have the same state.
pub(crate) async fn rebuilt(broker: Broker, deployments: &[&str]) -> [Broker; 2] {
    let (status, _, data) = broker.terminate().await;
    assert!(status.success(), "{status}");
    let log_only = data.copy_of_log();
    let with_all = Broker::start_on(PROGRAM, &data).await;
    let both = [with_all, Broker::start_on(PROGRAM, &log_only).await];
    assert_same_state(&both, deployments).await;
    both
}

/// Checks that both brokers have the same state once all records have an outcome.
pub(crate) async fn assert_same_state(brokers: &[Broker; 2], deployments: &[&str]) {
    let [one, other] = brokers;
    for name in deployments {
        let at_rest = async |broker: &Broker| {
            broker.settled(name).await;
            // A lane updates this count just after its commit has become visible.
            broker.described(name, |found| found.lanes.iter().all(|lane| lane.in_flight == 0)).await
        };
        assert_eq!(at_rest(one).await, at_rest(other).await);
        assert_eq!(state(one, name).await, state(other, name).await, "the state of {name}");
    }
    let dead_letters = ["dlq", "ls", "-o", "json"];
    let ours = one.logmill(&dead_letters).await.ok();
    let theirs = other.logmill(&dead_letters).await.ok();
    assert_eq!(ours.stdout, theirs.stdout);
}

async fn state(broker: &Broker, deployment: &str) -> Vec<StateValue> {
    let request = StateRequest { unkeyed: true, ..StateRequest::new(deployment.parse().unwrap()) };
    broker.admin().await.read_state(request).await.unwrap().values
}
