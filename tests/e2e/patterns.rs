//! Runs each example in `examples/patterns` with `logmill dev`, as its header comment describes.

use std::path::Path;
use std::process::Stdio;

use logmill_tests::{Broker, CommandResult, Terminal, example, require, until};
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::process::Command;

use crate::PROGRAM;

use super::first_minutes::run;

async fn dev(dir: &Path, pattern: &str) -> Terminal {
    let project = example("patterns").join(pattern);
    let mut dev = Terminal::start(PROGRAM, dir, &format!("logmill dev {}", project.display()));
    dev.wait_for_line(&["ready"]).await;
    dev
}

/// Waits until a command prints all of these words.
async fn wait_for_output(dir: &Path, line: &str, words: &[&str]) {
    until("the command shows the result", async || {
        let read = run(dir, line).await;
        words.iter().all(|word| read.stdout.contains(word)).then_some(())
    })
    .await;
}

#[tokio::test]
async fn a_queue_distributes_jobs_to_workers() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = dev(dir.path(), "work-queue").await;
    dev.wait_for_line(&["fed 4 records"]).await;
    let script = example("patterns/work-queue/thumbnail.sh");
    let line = format!("logmill queue work thumbnails -- sh {}", script.display());
    let mut worker = Terminal::start(PROGRAM, dir.path(), &line);
    let mut done = String::new();
    for _ in 0..3 {
        done += &worker.wait_for_line(&["thumbnail of"]).await;
    }
    assert!(["p-1", "p-2", "p-4"].iter().all(|picture| done.contains(picture)), "{done}");
    wait_for_output(dir.path(), "logmill dlq show thumbnails", &["p-3", "not a picture"]).await;
    assert!(worker.interrupt().await.success() && dev.interrupt().await.success());
}

#[tokio::test]
async fn an_event_fans_out_to_all_matching_topics() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = dev(dir.path(), "fan-out").await;
    dev.wait_for_line(&["fed 3 records"]).await;
    for (topic, records) in [("mail.welcome", 3), ("crm.companies", 1), ("gdpr.requests", 2)] {
        let read = run(dir.path(), &format!("logmill consume {topic}")).await;
        assert_eq!(read.stdout.lines().count(), records, "{read}");
    }
    assert!(dev.interrupt().await.success());
}

#[tokio::test]
#[ignore = "needs Python"]
async fn each_order_is_published_once_despite_a_relay_crash() {
    let dir = tempfile::tempdir().unwrap();
    let dev = dev(dir.path(), "transactional-outbox").await;
    let script = example("patterns/transactional-outbox/shop.py");
    let shop = async |args: &[&str]| {
        let mut python = Command::new(require("python3"));
        python.arg(&script).args(args).current_dir(dir.path()).stdin(Stdio::null());
        CommandResult::run(&mut python, b"").await
    };
    wait_for_output(dir.path(), "logmill topic ls", &["orders"]).await;
    shop(&["order", "desk"]).await.ok();
    shop(&["order", "lamp"]).await.ok();
    assert_eq!(shop(&["relay", "--crash"]).await.code, Some(1));
    shop(&["relay"]).await.ok();
    let read = run(dir.path(), "logmill consume orders").await;
    let items: Vec<bool> = read.stdout.lines().map(|line| line.contains("desk")).collect();
    assert_eq!(items, [true, false], "{read}");
    assert!(dev.interrupt().await.success());
}

#[tokio::test]
#[ignore = "needs Python"]
async fn each_order_is_paid_or_canceled_despite_service_failures() {
    let script = example("patterns/payment-saga/payments.py");
    let mut service = Command::new(require("python3"));
    let mut service =
        service.arg(script).arg("0").stdout(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let mut lines = BufReader::new(service.stdout.take().unwrap()).lines();
    let listening = lines.next_line().await.unwrap().unwrap();
    let port = listening.rsplit(' ').next().unwrap();
    let broker = Broker::start(PROGRAM).await;
    let project = example("patterns/payment-saga").display().to_string();
    let url = format!("url=http://127.0.0.1:{port}/charge");
    let host = format!("127.0.0.1:{port}");
    let pay = ["module", "deploy", "pay", &project, "--config", &url, "--allow-http", &host];
    let rule = format!("{host}=header:Idempotency-Key,24h");
    broker.logmill(&[&pay[..], &["--http-repeat", &rule]].concat()).await.ok();
    let orders = format!("{project}/orders.ndjson");
    broker.logmill(&["produce", "orders", "--file", &orders, "--key-from", "/order"]).await.ok();
    let events = until("each order is complete", async || {
        let read = broker.run("consume order.events").await.ok().stdout;
        (read.lines().count() == 3).then_some(read)
    })
    .await;
    for (order, status) in [("o-1", "paid"), ("o-2", "canceled"), ("o-3", "paid")] {
        let is_match = |line: &str| line.contains(order) && line.contains(status);
        assert!(events.lines().any(is_match), "{order}: {events}");
    }
}

#[tokio::test]
async fn a_balance_is_the_sum_of_its_events() {
    let dir = tempfile::tempdir().unwrap();
    let mut dev = dev(dir.path(), "event-sourcing").await;
    dev.wait_for_line(&["fed 6 records"]).await;
    dev.wait_for_line(&["account", "5 done", "1 duplicates", "lag 0"]).await;
    wait_for_output(dir.path(), "logmill consume account.events", &["refused", "\"balance\":30"])
        .await;
    wait_for_output(dir.path(), "logmill module state account ls", &["anna", "30", "ben", "0"])
        .await;
    assert!(dev.interrupt().await.success());
}
