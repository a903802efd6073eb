//! Control operations on a deployment do not wait for running module calls.

use std::time::{Duration, Instant};

use logmill_client::{Counts, World};
use logmill_tests::{Broker, guest};

use crate::PROGRAM;

/// The deadline of a call is a minute of CPU time, so anything that waits for a call takes longer.
const PROMPTLY: Duration = Duration::from_secs(30);

/// Starts a broker with a consumer that loops forever on its second record.
async fn looping() -> Broker {
    let component = guest("hostile").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.produce("in", &["0 fine"]).await;
    let flags = "--on in --from earliest --deadline 60s";
    broker.deploy("h", World::Consumer, &component, flags).await;
    broker.settled("h").await;
    broker.produce("in", &["1 loop"]).await;
    broker
}

/// Waits until the looping call is in flight.
async fn wait_for_call(broker: &Broker) {
    broker.described("h", |status| status.lanes[0].in_flight > 0 && status.counts.done == 1).await;
}

#[tokio::test]
async fn changes_cancel_a_running_call_without_using_an_attempt() {
    let broker = looping().await;
    for change in [
        "module pause h",
        "module resume h",
        "module reset h --to 1 --yes",
        "module deploy h",
        "module delete h --yes",
    ] {
        if change != "module resume h" {
            wait_for_call(&broker).await;
        }
        let started = Instant::now();
        match change {
            "module deploy h" => {
                let component = guest("hostile").await;
                broker.deploy("h", World::Consumer, &component, "--max-attempts 2").await;
            }
            change => drop(broker.run(change).await.ok()),
        }
        assert!(started.elapsed() < PROMPTLY, "{change}: {:?}", started.elapsed());
        if change != "module delete h --yes" {
            let described = broker.describe("h").await;
            assert_eq!(described.counts, Counts { done: 1, ..Counts::default() }, "{change}");
            assert_eq!((described.lanes[0].cursor.0, described.lanes[0].parked), (1, 0));
        }
    }
}

#[tokio::test]
async fn a_shutdown_cancels_a_running_call() {
    let broker = looping().await;
    wait_for_call(&broker).await;
    let (status, elapsed, data) = broker.terminate().await;
    assert!(status.success() && elapsed < PROMPTLY, "{status} after {elapsed:?}");
    let broker = Broker::start_on(PROGRAM, &data).await;
    wait_for_call(&broker).await;
    assert_eq!(broker.describe("h").await.counts, Counts { done: 1, ..Counts::default() });
}

#[tokio::test]
async fn a_slow_module_init_does_not_block_other_changes() {
    let component = guest("hostile").await;
    let broker = looping().await;
    wait_for_call(&broker).await;
    let flags = "--on in --from latest --config init=loop";
    let slow = broker.try_deploy("slow", World::Consumer, &component, flags);
    let others = async {
        for number in 0..3 {
            let from = if number == 0 { "--from latest" } else { "" };
            let flags = format!("--on in --max-attempts {} {from}", number + 1);
            broker.deploy("other", World::Consumer, &component, &flags).await;
            broker.run("module pause h").await.ok();
        }
    };
    tokio::select! {
        biased;
        _ = slow => panic!("its init takes ten seconds of CPU time"),
        () = others => {}
    }
}
