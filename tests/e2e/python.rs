//! A module in another language: Python, built with componentize-py.

use logmill_client::World;
use logmill_tests::{Broker, python_guest, read_all, text};

use crate::PROGRAM;

/// Each record's value selects the guest's action.
const GUEST: &str = "python";

#[tokio::test]
#[ignore = "long; needs componentize-py"]
async fn long_running_a_component_built_with_componentize_py_handles_records() {
    let component = python_guest().await;
    let size = std::fs::metadata(&component).unwrap().len();
    assert!(size > 10 << 20, "{GUEST} includes its interpreter: {size} bytes");
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let values = [r#"{"do":"echo"}"#, r#"{"do":"raise"}"#, r#"{"do":"print"}"#, "not JSON", "{}"];
    for value in values {
        broker.logmill(&["produce", "in", value, "--key", "k"]).await.ok();
    }
    let flags = "--on in --out out --from earliest --max-attempts 2 --backoff fixed:10ms \
                 --memory 256MiB --deadline 5s";
    broker.deploy("py", World::Consumer, &component, flags).await;
    let counts = broker.settled("py").await.counts;
    assert_eq!((counts.done, counts.dropped, counts.dead_lettered), (2, 1, 2));
    let out = read_all(&broker.client().await, "out").await;
    assert_eq!(out.iter().map(|output| text(&output.record)).collect::<Vec<_>>(), [values[0]]);
    let logs = broker.run("module logs py").await.ok().stdout;
    for line in ["echo at ", "to stdout", "to stderr"] {
        assert!(logs.contains(line), "{line}: {logs}");
    }
}
