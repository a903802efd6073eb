//! Runs the examples with `examples/run`, as their index describes.

use std::env::{join_paths, split_paths};
use std::fs;
use std::os::unix::fs::symlink;

use logmill_tests::{
    CommandResult, caches, example, remove_cargo_variables, repository, require, require_python,
    search_path,
};
use tokio::process::Command;

use crate::PROGRAM;

/// Each example, with a part of its results.
const EXAMPLES: [(&str, &str); 18] = [
    ("patterns/fan-out", "eu."),
    ("patterns/work-queue", "thumbnail of p-4"),
    ("patterns/transactional-outbox", "lamp"),
    ("js-redactor", "[email]"),
    ("python-scorer", "\"score\""),
    ("schemas", "\"currency\":\"USD\""),
    ("patterns/event-sourcing", "\"balance\":30"),
    ("github-triage", "no-description"),
    ("patterns/payment-saga", "canceled"),
    ("llm-enrichment", "\"label\":\"documentation\""),
    ("order-saga", "paid"),
    ("payments", "charged o-1"),
    ("invoices", "tax for bob 2026-03-02 2000"),
    ("nexmark", "\"price\""),
    ("clients", "hello, Ada"),
    ("kafka-clients", "have read 48 records"),
    ("across-protocols", "o-4 {\"total_cents\":595}"),
    ("postgres", "1800"),
];

async fn run(name: &str, flags: &[&str]) {
    let bin = tempfile::tempdir().unwrap();
    symlink(PROGRAM.path(), bin.path().join("logmill")).unwrap();
    let path = join_paths([bin.path().to_owned()].into_iter().chain(split_paths(&search_path())));
    let mut command = Command::new(example("run"));
    remove_cargo_variables(&mut command);
    command.arg(name).args(flags).env("PATH", path.unwrap()).kill_on_drop(true);
    command.env(caches::CODE_VARIABLE, caches::code());
    command.env("NODE_PATH", repository().join("target/tools/node/node_modules"));
    let shown = CommandResult::run(&mut command, b"").await.ok().stdout;
    let (_, result) = EXAMPLES.iter().find(|(each, _)| *each == name).unwrap();
    assert!(shown.contains(result), "{name} {flags:?}: {shown}");
}

#[test]
fn the_index_and_this_test_have_every_example() {
    let index = fs::read_to_string(example("README.md")).unwrap();
    let linked = index.lines().filter_map(|row| row.strip_prefix("| [")?.split_once(']'));
    assert!(linked.map(|(name, _)| name).eq(EXAMPLES.map(|(name, _)| name)));
    for group in ["", "patterns/"] {
        for entry in fs::read_dir(example(group)).unwrap().map(Result::unwrap) {
            let name = format!("{group}{}", entry.file_name().display());
            let is_example = entry.path().is_dir() && name != "data" && name != "patterns";
            assert_eq!(is_example, EXAMPLES.iter().any(|(each, _)| *each == name), "{name}");
        }
    }
}

#[tokio::test]
async fn an_example_runs_standalone_and_on_a_cluster() {
    run("patterns/fan-out", &[]).await;
    run("patterns/fan-out", &["--cluster"]).await;
}

#[tokio::test]
#[ignore = "long; needs python3, node, curl and PostgreSQL"]
async fn long_running_every_example_runs_standalone_and_on_a_cluster() {
    require_python("logmill_client, psycopg, pika, confluent_kafka, redis");
    for program in ["node", "curl", "pg_virtualenv"] {
        require(program);
    }
    for (name, _) in EXAMPLES {
        run(name, &[]).await;
        run(name, &["--cluster"]).await;
    }
}
