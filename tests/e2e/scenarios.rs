//! Runs the conformance module of each language as a component; see `tests/scenarios/README.md`.
//!
//! One test has all checks of a language, because building and compiling its component takes most of the time.

mod collecting;
mod component;
mod on_broker;
mod scenario;
mod versions;
mod volume;

use std::collections::BTreeSet;

use logmill_client::ReplayCounts;
use logmill_model::{Header, split_source_position};
use logmill_tests::{generated, record, repository, require, text};
use serde_json::{Value, json};

use component::{Component, Deployment};
use scenario::{Scenario, parse_lines};

#[tokio::test]
async fn each_file_of_expected_results_is_up_to_date() {
    let component = Component::build("rust").await;
    for scenario in Scenario::all() {
        let path = format!("tests/scenarios/{}/expected.ndjson", scenario.name());
        generated::check(&path, &component.module_test(&scenario).await);
    }
}

#[tokio::test]
async fn the_rust_sdk_conforms() {
    assert_conforms("rust", None).await;
}

#[tokio::test]
#[ignore = "needs python3"]
async fn the_python_sdk_conforms() {
    require("python3");
    assert_conforms("python", Some("ValueError")).await;
}

#[tokio::test]
#[ignore = "needs npm"]
async fn the_typescript_sdk_conforms() {
    require("npm");
    assert_conforms("typescript", Some("Error")).await;
}

/// `exception` is the type that the command `fail` raises. In Rust, an error has no type.
async fn assert_conforms(language: &str, exception: Option<&str>) {
    let component = Component::build(language).await;
    for scenario in Scenario::all() {
        module_test_has_the_expected_results(&component, &scenario).await;
        if scenario.steps.iter().all(|step| step.get("advance_watermark").is_none()) {
            Box::pin(on_broker::run(&component, &scenario)).await;
        }
    }
    the_encodings_of_state_are_unchanged(&component, language).await;
    Box::pin(time_and_random_values_differ_by_record_and_are_replayed(&component)).await;
    Box::pin(an_exception_is_a_dead_letter_and_keeps_the_instance(&component, exception)).await;
    Box::pin(the_largest_record_is_an_input_a_row_and_an_output(&component)).await;
    Box::pin(versions::a_changed_window_or_type_gives_no_wrong_total(&component)).await;
    volume::each_function_moves_more_than_the_memory_limit(&component);
}

async fn module_test_has_the_expected_results(component: &Component, scenario: &Scenario) {
    let found = parse_lines(&component.module_test(scenario).await);
    for (found, expected) in found.iter().zip(&scenario.expected) {
        assert_eq!(found, expected, "{} in `module test`", scenario.name());
    }
    assert_eq!(found.len(), scenario.expected.len(), "{} in `module test`", scenario.name());
}

/// A module that is rebuilt with a newer SDK must read its state; see `tests/golden/README.md`.
async fn the_encodings_of_state_are_unchanged(component: &Component, language: &str) {
    let dir = repository().join("tests/golden/encodings");
    let scenario = Scenario::read(dir, &format!("{language}.ndjson"));
    module_test_has_the_expected_results(component, &scenario).await;
}

/// The first instance handles four records and the second two, so the replay from the middle starts at a
/// record that was not the first of its instance.
async fn time_and_random_values_differ_by_record_and_are_replayed(component: &Component) {
    let mut deployment = Deployment::start(component, &json!({"on": ["in"], "out": ["out"]})).await;
    let Deployment { broker, clock, .. } = &mut deployment;
    let mut times = Vec::new();
    for batch in 0..3 {
        if batch == 2 {
            broker.run("module pause conformance").await.ok();
            broker.run("module resume conformance").await.ok();
        }
        clock.advance_to(clock.now().plus_ms(1234));
        times.extend([clock.now(); 4]);
        broker.produce("in", &[r#"[["random"],["random"]]"#; 2]).await;
        assert_eq!(broker.settled("conformance").await.counts.dead_lettered, 0);
    }
    let values = broker.values("out").await;
    let answers: Vec<_> = values.iter().flat_map(|value| value.split("; ")).collect();
    assert_eq!(answers.len(), times.len(), "{answers:?}");
    let mut distinct = BTreeSet::new();
    for (answer, expected) in answers.iter().zip(times) {
        let [time, uuid, number] = answer.split(' ').collect::<Vec<_>>().try_into().unwrap();
        assert_eq!(time, expected.0.to_string());
        assert_eq!((uuid.len(), &uuid[14..15]), (36, "4"), "{uuid}");
        assert!(distinct.insert(uuid) && distinct.insert(number), "{answers:?}");
    }
    for (from, records) in [("earliest", 6), ("3", 3)] {
        let replay = format!("replay conformance --from {from} --topic in --partition 0");
        let counts: ReplayCounts = broker.json(&replay).await;
        assert_eq!((counts.records, counts.not_compared, counts.differences), (records, 0, 0));
    }
}

async fn the_largest_record_is_an_input_a_row_and_an_output(component: &Component) {
    let settings = json!({"on": ["in"], "out": ["out"], "tables": ["rows"], "memory": "128MiB", "deadline": "30s"});
    let deployment = Deployment::start(component, &settings).await;
    let broker = &deployment.broker;
    let mut large = record("k", "v".repeat(16 << 20));
    large.headers.push(Header::new("commands", r#"[["echo"]]"#));
    for topic in ["rows", "in"] {
        broker.run(&format!("topic alter {topic} --max-record-size 16MiB")).await.ok();
        let producer = broker.client().await.producer(topic.parse().unwrap()).await.unwrap();
        producer.send(large.clone()).await.unwrap().wait().await.unwrap();
    }
    broker.produce("in", &[r#"[["table","rows","k"]]"#]).await;
    let counts = broker.settled("conformance").await.counts;
    assert_eq!((counts.done, counts.dead_lettered), (2, 0));
    assert!(broker.values("out").await == [text(&large); 2]);
}

async fn an_exception_is_a_dead_letter_and_keeps_the_instance(
    component: &Component,
    exception: Option<&str>,
) {
    let settings = json!({"on": ["in"], "out": ["out"], "max_attempts": 1});
    let deployment = Deployment::start(component, &settings).await;
    let broker = &deployment.broker;
    broker.produce("in", &[r#"[["calls"]]"#, r#"[["fail","no stock"]]"#, r#"[["calls"]]"#]).await;
    broker.settled("conformance").await;
    assert_eq!(broker.values("out").await, ["1", "3"]);

    let letter: Value = broker.json("dlq show conformance").await;
    assert_eq!(letter["dlq"]["reason"], "error");
    let detail = letter["dlq"]["detail"].as_str().unwrap();
    let first = detail.lines().next().and_then(split_source_position);
    let (message, position) = first.unwrap_or_else(|| panic!("{detail}"));
    let (file, line) = position.split_once(':').unwrap();
    let (expected, code, path) = match exception {
        Some(name) => (format!("{name}: no stock"), format!("{name}("), component.dir.join(file)),
        // Rust paths are relative to the Cargo workspace.
        None => ("no stock".to_owned(), "Error::new(".to_owned(), repository().join(file)),
    };
    assert_eq!(message, expected);
    let source = std::fs::read_to_string(path).unwrap();
    let line = source.lines().nth(line.parse::<usize>().unwrap() - 1).unwrap();
    assert!(line.contains(&code), "{detail}\nrefers to: {line}");
}
