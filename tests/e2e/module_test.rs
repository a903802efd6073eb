//! `module test` runs a project on its input, without a broker.

use std::path::Path;

use logmill_tests::{example, guest};
use serde_json::Value;

use crate::PROGRAM;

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
    for world in ["consumer", "router", "filter"] {
        let project = dir.path().join(world);
        let path = project.to_str().unwrap();
        PROGRAM.run(&["module", "new", path, "--world", world]).await.ok();
        test(&project, &[]).await.ok();
    }
}
