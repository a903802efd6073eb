//! `module test` runs a project on its input, without a broker.

use std::path::Path;

use logmill_tests::{example, guest};
use serde_json::{Value, json};

use crate::PROGRAM;

/// The time at which a test starts, in milliseconds.
const START: u64 = 1_767_225_600_000;

/// A project with the stateful module, this input, and these expected results.
async fn project(lines: &[&str], expected: &str) -> tempfile::TempDir {
    let component = guest("stateful").await;
    let dir = tempfile::tempdir().unwrap();
    let write = |file: &str, text: String| std::fs::write(dir.path().join(file), text).unwrap();
    write(
        "logmill.toml",
        format!(
            "name = \"m\"\ncomponent = {component:?}\ninput = {{ file = \"in.ndjson\", topic = \"in\", value = \"/v\" }}\n\
             [deploy]\non = [\"in\"]\nout = [\"out\"]\nmax_attempts = 2\nbackoff = \"fixed:1h\"\n[expect]\nfile = \"expected.ndjson\"\n"
        ),
    );
    write("in.ndjson", lines.iter().map(|line| format!("{{\"v\":\"{line}\"}}\n")).collect());
    write("expected.ndjson", expected.to_owned());
    dir
}

async fn test(dir: &Path, flags: &[&str]) -> logmill_tests::CommandResult {
    let mut args = vec!["module", "test", dir.to_str().unwrap()];
    args.extend(flags);
    PROGRAM.run(&args).await
}

#[tokio::test]
async fn results_are_compared_with_the_expected_ones_and_a_backoff_takes_no_time() {
    let lines = ["0 count a", "1 count a flaky", "2 once k", "3 once k", "4 count a fail"];
    let dir = project(&lines, "").await;
    test(dir.path(), &[]).await.rejected(3, "5 results of m differ");
    test(dir.path(), &["--update"]).await.ok();
    let shown = test(dir.path(), &[]).await.ok().stdout;
    assert!(shown.contains("m: 5 records, 5 results as expected"), "{shown}");
    assert!(shown.contains("MiB of 64.0 MiB"), "{shown}");
    let path = dir.path().join("expected.ndjson");
    let written = std::fs::read_to_string(&path).unwrap();
    let results: Vec<Value> =
        written.lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    let verdicts = |line: usize| {
        let attempts = results[line]["attempts"].as_array().unwrap().iter();
        attempts.map(|attempt| attempt["verdict"].as_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    assert_eq!(
        (verdicts(1), verdicts(3)),
        (vec!["retry".into(), "done".into()], vec!["drop".into()])
    );
    assert_eq!(
        (&results[1]["outputs"][0]["value"], verdicts(4)),
        (&"a 2".into(), vec!["retry".into(), "dead-letter".into()])
    );
    std::fs::write(&path, written.replace("a 2", "a 3")).unwrap();
    let rejected = test(dir.path(), &[]).await.rejected(3, "1 result of m differ");
    assert!(rejected.stdout.contains("m, line 2:"), "{}", rejected.stdout);
}

#[tokio::test]
async fn a_line_that_only_one_side_has_is_not_as_expected() {
    let dir = project(&["0 count a"], "{\"line\":7}\n").await;
    let rejected = test(dir.path(), &[]).await.rejected(3, "2 results of m differ");
    assert!(rejected.stdout.contains("m: 1 record, 0 results as expected"), "{}", rejected.stdout);
}

#[tokio::test]
async fn the_webhook_example_has_its_expected_results_through_its_router() {
    let shown = test(&example("github-triage"), &[]).await.ok().stdout;
    assert!(shown.contains("as expected"), "{shown}");
}

#[tokio::test]
async fn a_new_project_passes_its_test() {
    let dir = tempfile::tempdir().unwrap();
    for world in ["consumer", "stream", "router", "filter"] {
        let project = dir.path().join(world);
        let path = project.to_str().unwrap();
        PROGRAM.run(&["module", "new", path, "--world", world]).await.ok();
        test(&project, &[]).await.ok();
    }
}

/// A project with a test file, and modules of one guest that have these `deploy` tables.
async fn with_steps(name: &'static str, modules: &[&str], steps: &[Value]) -> tempfile::TempDir {
    let component = guest(name).await;
    let dir = tempfile::tempdir().unwrap();
    let mut project = "test = { file = \"test.ndjson\" }\n".to_owned();
    for (index, deploy) in modules.iter().enumerate() {
        project += &format!(
            "[[module]]\nname = \"m{index}\"\npath = \".\"\ncomponent = {component:?}\n\
             deploy = {{ {deploy} }}\nexpect = {{ file = \"m{index}.ndjson\" }}\n"
        );
    }
    std::fs::write(dir.path().join("logmill.toml"), project).unwrap();
    let steps: Vec<String> = steps.iter().map(Value::to_string).collect();
    std::fs::write(dir.path().join("test.ndjson"), steps.join("\n")).unwrap();
    dir
}

/// The results of a module by line, after they were stored and found to be as expected.
async fn results(dir: &Path, module: &str) -> Value {
    test(dir, &["--update"]).await.ok();
    test(dir, &[]).await.ok();
    let text = std::fs::read_to_string(dir.join(format!("{module}.ndjson"))).unwrap();
    let lines = text.lines().map(|line| serde_json::from_str::<Value>(line).unwrap());
    lines.map(|line| (line["line"].to_string(), line)).collect()
}

fn record(topic: &str, key: &str, value: &str) -> Value {
    json!({"topic": topic, "key": key, "value": value})
}

fn event(topic: &str, key: &str, value: &str, create_ts: u64) -> Value {
    json!({"topic": topic, "key": key, "value": value, "create_ts": create_ts})
}

/// The key and name of each timer that fired, with its line.
fn fired(results: &Value) -> Vec<String> {
    let mut fired = Vec::new();
    for (line, result) in results.as_object().unwrap() {
        for timer in result["timers"].as_array().into_iter().flatten() {
            let [key, name] = ["key", "name"].map(|field| timer[field].as_str().unwrap());
            fired.push(format!("{line} {key} {name}"));
        }
    }
    fired
}

#[tokio::test]
async fn a_record_of_a_table_sets_a_row_without_a_call() {
    let steps = [
        record("a", "k", "look eur"),
        record("rates", "eur", "1.1"),
        record("b", "k", "look eur"),
        json!({"topic": "rates", "key": "eur", "value": null}),
        record("a", "k", "look eur"),
    ];
    let deploy = "on = ['a', 'b'], out = ['out'], tables = ['rates']";
    let dir = with_steps("timed", &[deploy], &steps).await;
    let results = results(dir.path(), "m0").await;
    let rows = ["1", "3", "5"].map(|line| results[line]["outputs"][0]["value"].as_str());
    assert_eq!(rows, ["none", "1.1", "none"].map(Some));
    assert_eq!(results.as_object().unwrap().len(), 3, "{results}");
}

#[tokio::test]
async fn records_of_several_sources_are_handled_in_the_order_of_their_lines() {
    let steps = [
        event("b", "k", "count n", 9000),
        event("b", "k", "count n", 9001),
        event("a", "k", "count n", 1000),
    ];
    let deploy = "on = ['a', 'b'], out = ['out'], event_time = 'create-time', grace = '0s'";
    let dir = with_steps("stream", &[deploy], &steps).await;
    let results = results(dir.path(), "m0").await;
    let counts = ["1", "2", "3"].map(|line| results[line]["outputs"][0]["value"].as_str());
    assert_eq!(counts, ["k n=1", "k n=2", "k n=3"].map(Some));
}

#[tokio::test]
async fn a_consumer_has_a_state_for_each_topic_of_a_test_file() {
    let mut steps = ["a", "b", "a"].map(|topic| record(topic, "k", "0 count x")).to_vec();
    steps.push(json!({"read_state": {"key": "x"}}));
    let dir = with_steps("stateful", &["on = ['a', 'b'], out = ['out']"], &steps).await;
    let results = results(dir.path(), "m0").await;
    let counts = ["1", "2", "3"].map(|line| results[line]["outputs"][0]["value"].as_str());
    assert_eq!(counts, ["x 1", "x 1", "x 2"].map(Some));
    let count = |topic: &str, value: &str| json!({"topic": topic, "partition": 0, "key": "x", "value": value});
    assert_eq!(results["4"]["state"], json!([count("a", "2"), count("b", "1")]));
}

#[tokio::test]
async fn entries_and_pending_timers_are_compared_with_the_expected_ones() {
    let steps = [
        record("rates", "eur", "1.1"),
        record("a", "x", "after 1000"),
        record("a", "xy", "after 5000"),
        record("a", "z", "after 9000"),
        json!({"read_state": {"key": "x"}}),
        json!({"read_state": {"prefix": "x"}}),
        record("a", "xy", "cancel"),
        json!({"advance_time": "2s"}),
        json!({"read_state": {"prefix": "x"}}),
        json!({"read_state": {}}),
        json!({"advance_time": "8s"}),
    ];
    let dir = with_steps("timed", &["on = ['a'], out = ['out'], tables = ['rates']"], &steps).await;
    let results = results(dir.path(), "m0").await;
    let timer = |key: &str, ms: u64| {
        json!({
            "lane": 0, "key": key, "name": "after", "value": ms.to_string(),
            "due": {"time": "processing", "at_ts": START + ms, "timer": true},
        })
    };
    assert_eq!(results["5"]["state"], json!([timer("x", 1000)]));
    assert_eq!(results["6"]["state"], json!([timer("x", 1000), timer("xy", 5000)]));
    assert_eq!(results["9"]["state"], json!([]));
    assert_eq!(results["10"]["state"], json!([timer("z", 9000)]));
    assert_eq!(results["11"]["timers"][0]["key"], "z", "reading leaves a timer pending");
    let path = dir.path().join("m0.ndjson");
    let written = std::fs::read_to_string(&path).unwrap();
    std::fs::write(&path, written.replace("\"9000\"", "\"9001\"")).unwrap();
    let rejected = test(dir.path(), &[]).await.rejected(3, "1 result of m0 differ");
    assert!(rejected.stdout.contains("m0, line 10:"), "{}", rejected.stdout);
}

#[tokio::test]
async fn timers_fire_by_time_and_key_as_time_passes() {
    let steps = [
        record("a", "z", "every 400"),
        record("a", "y", "after 1000"),
        record("a", "x", "after 1000"),
        record("a", "w", "after 1000"),
        record("b", "w", "cancel"),
        record("a", "x", "broken 1000"),
        json!({"advance_time": "1s"}),
        json!({"advance_time": START + 1001}),
    ];
    let deploy = "on = ['a', 'b'], out = ['out'], max_attempts = 2";
    let dir = with_steps("timed", &[deploy], &steps).await;
    let results = results(dir.path(), "m0").await;
    assert_eq!(fired(&results), ["7 z every", "7 z every", "8 x after", "8 x broken", "8 y after"]);
    let second = json!({
        "key": "z", "name": "every", "clock": "processing", "due_ts": START + 801,
        "attempts": [{"verdict": "done"}],
        "outputs": [{"topic": "out", "key": "z", "value": format!("at {}", START + 802), "headers": []}],
    });
    assert_eq!(results["7"]["timers"][1], second);
    let attempts = &results["8"]["timers"][1]["attempts"];
    assert_eq!([&attempts[0]["verdict"], &attempts[1]["verdict"]], ["retry", "dead-letter"]);
}

#[tokio::test]
async fn the_watermark_follows_the_slowest_source_that_is_not_idle() {
    let steps = [
        event("a", "x", "at 1000", 5000),
        event("b", "y", "at 3000", 2000),
        event("b", "z", "at 50000", 2001),
        event("b", "far", "at 900000", START + 60_001),
        json!({"advance_time": "30s"}),
        event("a", "x", "cancel", 5000),
        // `b` becomes idle, and then `a`. From then on, the watermark follows the clock.
        json!({"advance_time": "30s"}),
        json!({"advance_time": "2m"}),
        json!({"advance_watermark": 900_001}),
    ];
    let deploy =
        "on = ['a', 'b'], out = ['out'], event_time = 'create-time', grace = '1s', idle = '1m'";
    let dir = with_steps("timed", &[deploy], &steps).await;
    let results = results(dir.path(), "m0").await;
    assert_eq!(fired(&results), ["3 x at", "7 y at", "8 z at", "9 far at"]);
    let fired_ts = START + 90_000 + (50_001 - 4000);
    assert_eq!(results["8"]["timers"][0]["outputs"][0]["value"], format!("at {fired_ts}"));
}

#[tokio::test]
async fn a_duration_advances_the_watermark_from_the_slowest_source_with_a_record() {
    let modules = [
        "on = ['a', 'b', 'empty'], out = ['out'], event_time = 'create-time', grace = '1s'",
        "on = ['empty'], out = ['out'], event_time = 'create-time', grace = '0s'",
    ];
    let steps = [
        event("a", "x", "at 101000", 100_000),
        event("b", "y", "at 102000", 200_000),
        json!({"advance_watermark": "2s"}),
        json!({"advance_watermark": "1ms"}),
        json!({"advance_watermark": "1s"}),
    ];
    let dir = with_steps("timed", &modules, &steps).await;
    assert_eq!(fired(&results(dir.path(), "m0").await), ["4 x at", "5 y at"]);
}

#[tokio::test]
async fn a_duration_needs_a_record_that_has_moved_the_watermark() {
    for first in [json!({"advance_time": "1s"}), event("a", "k", "at 1000", START + 60_001)] {
        let deploy = "on = ['a'], out = ['out'], event_time = 'create-time', grace = '0s'";
        let dir =
            with_steps("timed", &[deploy], &[first, json!({"advance_watermark": "2m"})]).await;
        test(dir.path(), &[]).await.rejected(1, "line 2: cannot advance the watermark of m0");
    }
}

#[tokio::test]
async fn a_watermark_follows_the_outputs_of_the_module_upstream() {
    let modules = [
        "on = ['out'], out = ['out=last'], event_time = 'upstream'",
        "on = ['a'], out = ['out'], event_time = 'create-time', grace = '0s'",
    ];
    let steps = [
        event("a", "k", "at 1000", 0),
        json!({"advance_watermark": "2s"}),
        json!({"advance_watermark": "2026-01-01T00:00:01Z"}),
    ];
    let dir = with_steps("timed", &modules, &steps).await;
    let results = results(dir.path(), "m0").await;
    assert_eq!(results["2"]["attempts"], json!([{"verdict": "done"}]));
    assert_eq!(fired(&results), ["3 k at"]);
}

#[tokio::test]
async fn a_call_gets_the_responses_that_precede_its_record() {
    let steps = [
        json!({"respond": "post", "status": 503}),
        json!({"respond": "p*", "body": "paid"}),
        record("a", "k", "post https://example.com/pay"),
    ];
    let deploy = "on = ['a'], out = ['replies'], allow_http = ['example.com'], http_repeat = { 'example.com' = 'never' }";
    let dir = with_steps("timed", &[deploy], &steps).await;
    let result = &results(dir.path(), "m0").await["3"];
    assert_eq!([0, 1].map(|index| &result["attempts"][index]["verdict"]), ["retry", "done"]);
    assert_eq!(result["attempts"][1]["calls"][0]["url"], "https://example.com/pay");
    assert_eq!(result["outputs"][0]["value"], "paid");

    let dir = with_steps("timed", &[deploy], &steps[2..]).await;
    test(dir.path(), &[]).await.rejected(1, "respond");
}

#[tokio::test]
async fn a_step_that_cannot_be_taken_is_an_error_with_its_line() {
    for (step, expected) in [
        (json!({"topic": "a", "valeu": 1}), "unknown field `valeu`"),
        (record("c", "k", "cancel"), "no module reads c"),
        (json!({"topic": "rates", "value": 1}), "a record of table rates needs a key"),
        (json!({"advance_time": "2020-01-01T00:00:00Z"}), "time cannot go back"),
        (json!({"advance_watermark": "1s"}), "no module has a watermark"),
        (json!({"advance_time": "365d"}), "more than 10000 timers fired"),
    ] {
        let deploy = "on = ['a'], out = ['out'], tables = ['rates']";
        let dir = with_steps("timed", &[deploy], &[record("a", "k", "every 1"), step]).await;
        test(dir.path(), &[]).await.rejected(1, &format!("test.ndjson, line 2: {expected}"));
    }
}

#[tokio::test]
async fn the_detail_of_a_failed_attempt_is_printed_but_not_stored() {
    const SHOWN: &str = "m0, line 1: an attempt failed:\n    not-granted: HTTP request to 127.0.0.1:18777 is not granted";
    let deploy =
        ["on = ['a'], out = ['out', 'replies'], allow_http = ['127.0.0.1'], allow_private = true"];
    let post = record("a", "k", "post http://127.0.0.1:18777/bill");
    let dir = with_steps("timed", &deploy, &[post]).await;
    let updated = test(dir.path(), &["--update"]).await.ok();
    assert_eq!(updated.stdout.matches(SHOWN).count(), 1, "{updated}");
    let passed = test(dir.path(), &[]).await.ok();
    assert!(!passed.stdout.contains("failed"), "{passed}");
    let path = dir.path().join("m0.ndjson");
    let stored = std::fs::read_to_string(&path).unwrap();
    assert!(stored.contains(r#""reason":"not-granted""#) && !stored.contains("18777"), "{stored}");
    std::fs::write(path, "").unwrap();
    let differs = test(dir.path(), &[]).await.rejected(3, "1 result of m0 differ");
    assert!(differs.stdout.contains(SHOWN), "{differs}");
}

#[tokio::test]
async fn the_printed_failures_are_distinct_and_limited() {
    let mut steps = vec![record("a", "k", "broken 0"), json!({"advance_time": "1ms"})];
    steps.extend((0..22).map(|number| record("a", "k", &format!("verb{}", number % 11))));
    let dir = with_steps("timed", &["on = ['a'], out = ['out']"], &steps).await;
    let shown = test(dir.path(), &["--update"]).await.ok().stdout;
    assert!(shown.contains("m0, line 2: an attempt failed:\n    error: broken"), "{shown}");
    assert_eq!(shown.matches("an attempt failed").count(), 10, "{shown}");
    assert!(shown.contains("m0: 2 more failures not shown"), "{shown}");
}

#[tokio::test]
async fn a_verdict_of_the_module_is_not_printed_as_a_failure() {
    let dir = project(&["0 reject", "1 retry"], "").await;
    let path = dir.path().join("logmill.toml");
    let text = std::fs::read_to_string(&path).unwrap();
    let [stateful, scripted] = [guest("stateful").await, guest("scripted").await];
    let text = text.replace(stateful.to_str().unwrap(), scripted.to_str().unwrap());
    std::fs::write(path, format!("world = 'consumer'\n{text}")).unwrap();
    let shown = test(dir.path(), &["--update"]).await.ok().stdout;
    assert!(shown.contains("m, line 1: the module returned the verdict dead-letter:"), "{shown}");
    assert!(shown.contains("m, line 2: the module returned the verdict retry:"), "{shown}");
    assert!(!shown.contains("failed"), "{shown}");
}
