//! Queues: external workers lease records, and each record has one lease at a time.

use std::collections::BTreeMap;
use std::fs;
use std::process::{Child, Command};
use std::sync::Arc;
use std::time::Duration;

use logmill_client::{Disposition, WorkerOptions};
use logmill_tests::{Broker, pause, record, sqs, until, within};
use rustix::process::{Pid, Signal, kill_process};
use serde_json::{Value, json};
use tokio::sync::mpsc;

use crate::PROGRAM;

async fn produce(broker: &Broker, count: u32) {
    let producer = broker.client().await.producer("jobs".parse().unwrap()).await.unwrap();
    for number in 0..count {
        let _ = producer.send(record(&number.to_string(), number.to_string())).await.unwrap();
    }
    producer.flush().await.unwrap();
}

async fn open_records(broker: &Broker) -> u64 {
    let described: Value = broker.json("queue describe mails").await;
    described["lanes"].as_array().unwrap().iter().map(|lane| lane["lag"].as_u64().unwrap()).sum()
}

#[tokio::test]
async fn a_queue_can_be_worked_manually_with_the_cli() {
    let broker = Broker::start(PROGRAM).await;
    broker
        .run("queue create mails --on jobs --lease 1m --max-attempts 2 --backoff fixed:0s")
        .await
        .ok();
    broker.run("queue receive mails").await.ok();
    produce(&broker, 3).await;
    let first: Value = broker.json("queue receive mails").await;
    assert_eq!((&first["value"], &first["lease"]["attempt"]), (&"0".into(), &1.into()));
    let lease = first["lease"]["id"].as_str().unwrap();
    broker.run(&format!("queue extend mails {lease} 5m")).await.ok();
    broker.run(&format!("queue ack mails {lease}")).await.ok();
    broker.run(&format!("queue ack mails {lease}")).await.rejected(1, "the lease has expired");
    broker.run("queue ack mails x").await.rejected(2, "invalid lease");
    for _ in 0..2 {
        let next: Value = broker.json("queue receive mails").await;
        let lease = next["lease"]["id"].as_str().unwrap();
        broker.run(&format!("queue retry mails {lease} --reason busy")).await.ok();
    }
    let next: Value = broker.json("queue receive mails --max 1").await;
    let lease = next["lease"]["id"].as_str().unwrap();
    broker.run(&format!("queue release mails {lease}")).await.ok();
    let next: Value = broker.json("queue receive mails --max 1").await;
    let lease = next["lease"]["id"].as_str().unwrap();
    broker.logmill(&["queue", "reject", "mails", lease, "no such user"]).await.ok();
    let dead: Vec<Value> = broker.run("dlq show mails -o json").await.ok().json();
    let dead: Vec<&Value> = dead.iter().map(|entry| &entry["dlq"]["reason"]).collect();
    assert_eq!((dead.len(), open_records(&broker).await), (2, 0), "{dead:?}");
    broker.run("module pause mails").await.ok();
    broker.run("dlq redrive mails").await.ok();
    let none = broker.run("queue receive mails").await.ok();
    assert!(none.stdout.contains("no record"), "{none:?}");
    broker.run("module resume mails").await.ok();
    let _: Value = broker.json("queue receive mails --wait 10s").await;
    broker.run("queue ls").await.ok();
    broker.run("queue delete mails --yes").await.ok();
    broker.run("queue receive mails").await.rejected(1, "does not exist");
}

#[tokio::test]
async fn workers_share_the_records_and_a_panic_is_a_failed_attempt() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("jobs", 4).await;
    broker.run("queue create mails --on jobs --backoff fixed:0s").await.ok();
    let (done, mut seen) = mpsc::channel(1000);
    let mut workers = Vec::new();
    for _ in 0..4 {
        let client = broker.client().await;
        let done = done.clone();
        let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
        let run = async move {
            let handle = |job: logmill_client::LeasedRecord| {
                let done = done.clone();
                async move {
                    let number: u32 = logmill_tests::text(&job.record).parse().unwrap();
                    assert!(
                        !number.is_multiple_of(10) || job.attempt > 1,
                        "the first attempt fails"
                    );
                    done.send(number).await.unwrap();
                    Disposition::Ack
                }
            };
            let options = WorkerOptions::new("mails".parse().unwrap()).concurrency(5);
            client.worker(options).run(handle, async { drop(stopped.await) }).await.unwrap();
        };
        workers.push((tokio::spawn(run), stop));
    }
    produce(&broker, 500).await;
    let mut counts = BTreeMap::<u32, u32>::new();
    while counts.len() < 500 {
        *counts.entry(seen.recv().await.unwrap()).or_default() += 1;
    }
    for (worker, stop) in workers {
        stop.send(()).unwrap();
        worker.await.unwrap();
    }
    assert!(counts.values().all(|count| *count == 1), "{counts:?}");
    assert_eq!(open_records(&broker).await, 0, "a stopped worker has acked all its records");
    let described: Value = broker.json("queue describe mails").await;
    assert_eq!(
        (&described["counts"]["done"], &described["counts"]["retried"]),
        (&500.into(), &50.into())
    );
}

#[tokio::test]
async fn a_command_that_cannot_be_run_costs_no_attempt() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create mails --on jobs --max-attempts 1").await.ok();
    produce(&broker, 1).await;
    broker.run("queue work mails -- no-such-program").await.rejected(1, "no-such-program");
    let next: Value = broker.json("queue receive mails --wait 10s").await;
    assert_eq!(next["lease"]["attempt"], 1);
}

#[tokio::test]
async fn a_worker_that_was_told_to_stop_leases_no_more_records() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create mails --on jobs --max-attempts 1").await.ok();
    produce(&broker, 1).await;
    let client = broker.client().await;
    // Each worker gets the record only if the one before has left it without a lease.
    for _ in 0..20 {
        let stop = Arc::new(tokio::sync::Notify::new());
        let handle = |job: logmill_client::LeasedRecord| {
            assert_eq!(job.attempt, 1);
            let stop = Arc::clone(&stop);
            async move {
                stop.notify_one();
                Disposition::Release
            }
        };
        let worker = client.worker(WorkerOptions::new("mails".parse().unwrap()));
        within("the worker stops", worker.run(handle, stop.notified())).await.unwrap();
    }
}

/// Starts `logmill queue work`, which appends each value to a file.
fn work(broker: &Broker, file: &std::path::Path) -> Child {
    let mut command: Command = PROGRAM.command().into_std();
    command.env("LOGMILL_CONNECT", &broker.connection().path);
    let script = format!("cat >> {0}; echo >> {0}", file.display());
    command.args(["queue", "work", "mails", "--lease", "1s", "--", "sh", "-c", &script]);
    command.spawn().unwrap()
}

#[tokio::test]
async fn a_stopped_worker_loses_its_record_to_another_one() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create mails --on jobs --backoff fixed:0s").await.ok();
    let directory = tempfile::tempdir().unwrap();
    let [one, two] = ["one", "two"].map(|name| directory.path().join(name));
    let mut first = work(&broker, &one);
    let lines =
        |file: &std::path::Path| fs::read_to_string(file).unwrap_or_default().lines().count();
    produce(&broker, 1).await;
    until("the first worker has the first record", async || (lines(&one) == 1).then_some(())).await;
    until("its ack has arrived", async || (open_records(&broker).await == 0).then_some(())).await;
    let pid = Pid::from_child(&first);
    kill_process(pid, Signal::STOP).unwrap();
    // Its long poll is still pending at the broker, so it leases the next record.
    produce(&broker, 1).await;
    pause(Duration::from_millis(50)).await;
    let mut second = work(&broker, &two);
    until("the second worker has the record", async || (lines(&two) == 1).then_some(())).await;
    until("the record is acked", async || (open_records(&broker).await == 0).then_some(())).await;
    kill_process(pid, Signal::CONT).unwrap();
    produce(&broker, 5).await;
    until("all are done", async || (open_records(&broker).await == 0).then_some(())).await;
    let described: Value = broker.json("queue describe mails").await;
    let counts = &described["counts"];
    assert_eq!((&counts["done"], &counts["timed_out"]), (&7.into(), &1.into()), "{counts}");
    for child in [&mut first, &mut second] {
        kill_process(Pid::from_child(child), Signal::TERM).unwrap();
        assert!(child.wait().unwrap().success());
    }
}

#[tokio::test]
async fn a_lease_that_is_too_short_is_rejected_and_costs_no_attempt() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create mails --on jobs --max-attempts 3 --backoff fixed:0s").await.ok();
    produce(&broker, 1).await;
    for lease in ["0s", "1ms", "999ms"] {
        let line = format!("queue receive mails --lease {lease} --wait 2s");
        broker.run(&line).await.rejected(1, "lease must be between 1s and 12h");
    }
    // SQS allows 0: the message is delivered, and is available again at once.
    let receive = json!({"QueueUrl": "mails", "VisibilityTimeout": 0, "WaitTimeSeconds": 2});
    let received: Value = sqs(&broker, "ReceiveMessage", &receive).await.json(200).remove(0);
    assert_eq!(received["Messages"][0]["Body"], "0");
    let next: Value = broker.json("queue receive mails").await;
    assert_eq!(next["lease"]["attempt"], 2);
}

/// Each worker needs longer than its lease: it acks only after the lease has expired.
#[tokio::test]
async fn a_queue_drains_although_the_work_takes_longer_than_the_lease() {
    let broker = Broker::start(PROGRAM).await;
    let drain = async |queue: &str, order: &str, is_sqs: bool| {
        let flags = format!("--lease 1s --backoff fixed:0s --order {order}");
        broker.run(&format!("queue create {queue} --on {queue} {flags}")).await.ok();
        broker.produce(queue, &["a", "b"]).await;
        for expired in 1..=2 {
            let lease = if is_sqs {
                let receive = json!({"QueueUrl": queue, "WaitTimeSeconds": 10});
                let response = sqs(&broker, "ReceiveMessage", &receive).await;
                response.json::<Value>(200).remove(0)["Messages"][0]["ReceiptHandle"].take()
            } else {
                let line = format!("queue receive {queue} --max 1 --wait 10s");
                broker.json::<Value>(&line).await["lease"]["id"].take()
            };
            broker.described(queue, |found| found.counts.timed_out == expired).await;
            if is_sqs {
                let delete = json!({"QueueUrl": queue, "ReceiptHandle": lease});
                assert_eq!(sqs(&broker, "DeleteMessage", &delete).await.status, 200);
            } else {
                broker.run(&format!("queue ack {queue} {}", lease.as_str().unwrap())).await.ok();
            }
        }
        let found = broker.describe(queue).await;
        assert_eq!((found.counts.done, found.lag()), (2, 0), "{queue}");
    };
    tokio::join!(
        Box::pin(drain("native", "none", false)),
        Box::pin(drain("ordered", "key", false)),
        Box::pin(drain("standard", "none", true)),
        Box::pin(drain("ordered.fifo", "key", true)),
    );
}
