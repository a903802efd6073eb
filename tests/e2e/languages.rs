//! Examples in other languages, built and deployed from their project files.

use logmill_tests::expected::{Expected, outputs};
use logmill_tests::{Broker, example, require};

use crate::PROGRAM;

#[tokio::test]
#[ignore = "needs componentize-py"]
async fn the_python_example_has_its_expected_outputs() {
    require("componentize-py");
    assert_expected_outputs("python-scorer", "score", "payments.ndjson --key-from /card").await;
}

#[tokio::test]
#[ignore = "needs componentize-js"]
async fn the_javascript_example_has_its_expected_outputs() {
    require("componentize-js");
    assert_expected_outputs("js-redactor", "redact", "tickets.ndjson").await;
}

async fn assert_expected_outputs(dir: &str, deployment: &str, input: &str) {
    let dir = example(dir);
    let broker = Broker::start(PROGRAM).await;
    broker.logmill(&["module", "deploy", dir.to_str().unwrap()]).await.ok();
    let source = broker.running(deployment).await.sources[0].to_string();
    broker.run(&format!("produce {source} --file {}/{input}", dir.display())).await.ok();

    let counts = broker.settled(deployment).await.counts;
    let expected = Expected::read(&dir.join("expected.ndjson"));
    assert_eq!(outputs(&broker, deployment).await, expected.outputs);
    let verdicts = |verdict: &str| expected.count(verdict);
    assert_eq!((counts.done, counts.dropped), (verdicts("done"), verdicts("drop")));
    assert_eq!((counts.dead_lettered, counts.retried), (verdicts("dead-letter"), 0));
}
