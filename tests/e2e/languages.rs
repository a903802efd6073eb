//! Examples in other languages, built and deployed from their project files.

use std::collections::BTreeSet;

use logmill_tests::expected::{Expected, outputs};
use logmill_tests::{Broker, example, read_all, require, text};
use serde_json::Value;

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

#[tokio::test]
#[ignore = "needs componentize-js"]
async fn the_javascript_template_has_a_clock_random_numbers_and_a_log() {
    require("componentize-js");
    let source = r#"export const consumer = { init() {}, handle() {
        console.log("handled");
        const value = new TextEncoder().encode(`${Date.now()} ${crypto.randomUUID()} ${Math.random()}`);
        return { tag: "done", val: [{ value, headers: [] }] };
    } };"#;
    assert_host_functions_work("js", "app.js", source).await;
}

#[tokio::test]
#[ignore = "needs componentize-py"]
async fn the_python_template_has_a_clock_random_numbers_and_a_log() {
    require("componentize-py");
    let source = r#"
import random, time, uuid
from wit_world import exports
from wit_world.imports.types import Output, Verdict_Done
class Consumer(exports.Consumer):
    def init(self, config): pass
    def handle(self, message):
        print("handled", flush=True)
        value = f"{time.time_ns() // 1000000} {uuid.uuid4()} {random.random()}"
        return Verdict_Done([Output(None, None, value.encode(), [])])
"#;
    assert_host_functions_work("python", "app.py", source).await;
}

/// Runs a new project whose outputs are the time and two random values.
async fn assert_host_functions_work(language: &str, file: &str, source: &str) {
    let parent = tempfile::tempdir().unwrap();
    let dir = parent.path().join("m");
    let broker = Broker::start(PROGRAM).await;
    broker.run(&format!("module new {} --lang {language}", dir.display())).await.ok();
    std::fs::write(dir.join(file), source).unwrap();
    // Keeps the build from downloading its tool.
    std::fs::create_dir(dir.join("node_modules")).unwrap();
    broker.run(&format!("module deploy {} --on in --out out", dir.display())).await.ok();
    for _instance in 0..2 {
        broker.run("module resume m").await.ok();
        broker.produce("in", &["a", "b"]).await;
        assert_eq!(broker.settled("m").await.counts.dead_lettered, 0);
        broker.run("module pause m").await.ok();
    }
    let mut random = BTreeSet::new();
    for output in read_all(&broker.client().await, "out").await {
        let mut words = text(&output.record).split(' ').map(str::to_owned);
        assert_eq!(words.next().unwrap(), output.record.create_ts.0.to_string());
        random.extend(words);
    }
    assert_eq!(random.len(), 8, "{random:?}");
    assert!(broker.run("module logs m").await.ok().stdout.contains("handled"));
    assert_eq!(broker.json::<Value>("replay m --from earliest").await["differences"], 0);
}
