//! Failing and malicious modules affect only their own records.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use logmill_client::{Error, ErrorCode, World};
use logmill_tests::{Broker, guest, read_all, record, scrape, soaks};
use serde_json::{Value, json};

use crate::PROGRAM;

const HOSTILE: &str = "hostile";
const SCRIPTED: &str = "scripted";

/// Reason and attempts of each dead letter, by the value of its record.
async fn dead_letters(broker: &Broker, deployment: &str) -> BTreeMap<String, (String, u64)> {
    let show = ["dlq", "show", deployment, "-o", "json"];
    let dead_letters: Vec<Value> = broker.logmill(&show).await.ok().json();
    let parse = |dead_letter: &Value| {
        let value = dead_letter["value"].as_str().unwrap();
        let dlq = &dead_letter["dlq"];
        let reason = dlq["reason"].as_str().unwrap().to_owned();
        (value.to_owned(), (reason, dlq["attempts"].as_u64().unwrap()))
    };
    let found: BTreeMap<_, _> = dead_letters.iter().map(parse).collect();
    assert_eq!(found.len(), dead_letters.len(), "duplicate dead letters");
    found
}

#[tokio::test]
async fn each_violation_is_stopped_with_its_reason() {
    let component = guest(HOSTILE).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let violations = [
        ("0 loop", "deadline"),
        ("1 storm", "deadline"),
        ("2 recurse", "trap"),
        ("3 panic", "trap"),
        ("4 random", "trap"),
        ("5 grow", "memory"),
        ("6 giant", "memory"),
        ("7 outputs", "output-limit"),
        ("8 reserved", "invalid-output"),
        ("9 elsewhere", "not-granted"),
    ];
    // Several times the log limit of a call, and within the deadline of an unoptimized host.
    let innocent = ["a fine", "b flood 10000", "c until 2", "d fine"];
    let values: Vec<&str> = violations.iter().map(|(value, _)| *value).chain(innocent).collect();
    broker.produce("in", &values).await;
    let flags = "--on in --out out --from earliest --max-attempts 2 --backoff fixed:5ms \
                 --deadline 2s";
    broker.deploy("h", World::Consumer, &component, flags).await;
    let counts = broker.settled("h").await.counts;
    let expected: BTreeMap<_, _> = violations
        .iter()
        .map(|(value, reason)| ((*value).to_owned(), ((*reason).to_owned(), 2)))
        .collect();
    assert_eq!(dead_letters(&broker, "h").await, expected);
    assert_eq!((counts.done, counts.dead_lettered), (4, 10));
    assert_eq!(counts.timed_out, 4, "two attempts of two records");
    let memory = broker.peak_memory();
    assert!(memory < 1 << 30, "{} MiB", memory >> 20);
}

#[tokio::test]
async fn an_endless_loop_is_dead_lettered_while_another_deployment_keeps_working() {
    let hostile = guest(HOSTILE).await;
    let scripted = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("bad", 4).await;
    broker.create_topic("good", 1).await;
    broker.deploy("good", World::Consumer, &scripted, "--on good --out out").await;
    broker.running("good").await;
    let flags = "--on bad --max-attempts 3 --backoff fixed:5ms --deadline 500ms";
    broker.deploy("bad", World::Consumer, &hostile, flags).await;
    broker.running("bad").await;
    let client = broker.client().await;
    let producer = client.producer("bad".parse().unwrap()).await.unwrap();
    for partition in 0..4 {
        let sent = producer.send_to(partition, record("k", format!("{partition} loop"))).await;
        sent.unwrap().wait().await.unwrap();
    }

    let options = logmill_client::SubscribeOptions::new("out".parse().unwrap());
    let mut out = client.subscribe(options).await.unwrap();
    let producer = client.producer("good".parse().unwrap()).await.unwrap();
    let mut slowest = Duration::ZERO;
    for number in 0..40 {
        let started = Instant::now();
        let sent = producer.send(record("k", format!("{number} done"))).await;
        sent.unwrap().wait().await.unwrap();
        let output = logmill_tests::within("the neighbor's output", out.next()).await;
        assert!(output.unwrap().is_ok());
        slowest = slowest.max(started.elapsed());
    }
    let bad = broker.describe("bad").await;
    assert_eq!(bad.counts.dead_lettered, 0, "the loops were still running meanwhile");
    eprintln!("the slowest of the neighbor's records took {slowest:?}");

    let counts = broker.settled("bad").await.counts;
    assert_eq!((counts.dead_lettered, counts.timed_out), (4, 12));
    for (value, failure) in dead_letters(&broker, "bad").await {
        assert_eq!(failure, ("deadline".to_owned(), 3), "{value}");
    }
}

#[tokio::test]
async fn a_record_in_a_loop_of_topics_becomes_a_dead_letter_after_sixteen_hops() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("circle", 1).await;
    broker.produce("circle", &["0 done"]).await;
    broker
        .deploy("c", World::Consumer, &component, "--on circle --out circle --from earliest")
        .await;
    let counts = broker.described("c", |status| status.counts.dead_lettered > 0).await.counts;
    assert_eq!((counts.done, counts.dropped, counts.dead_lettered), (17, 0, 1));
    assert_eq!(broker.values("circle").await.len(), 18);
    let letters: Vec<Value> = broker.run("dlq show c -o json").await.ok().json();
    assert_eq!(letters[0]["dlq"]["reason"], "hops");

    // A redrive starts the count over.
    broker.run("dlq redrive c").await.ok();
    let counts = broker.described("c", |status| status.counts.dead_lettered > 1).await.counts;
    assert_eq!((counts.done, counts.dropped), (34, 0));
}

#[tokio::test]
async fn a_dead_letter_in_a_loop_of_topics_is_dropped_after_sixteen_hops() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("a", 1).await;
    broker.create_topic("b", 1).await;
    for (name, flags) in [("ma", "--on a --dlq b"), ("mb", "--on b --dlq a")] {
        broker.deploy(name, World::Consumer, &component, flags).await;
        broker.running(name).await;
    }
    broker.produce("a", &["0 reject"]).await;
    // `mb` makes the record a dead letter for its hops, and `ma` drops that one.
    let first = broker.described("ma", |status| status.counts.dropped > 0).await.counts;
    let last = broker.settled("mb").await.counts;
    assert_eq!((first.dead_lettered, last.dead_lettered, first.dropped), (9, 9, 1));
    let client = broker.client().await;
    assert_eq!((read_all(&client, "a").await.len(), read_all(&client, "b").await.len()), (10, 9));
    // Trace, log and metrics have the reason.
    let lines: Vec<Value> = broker.run("trace a 0 9 -o json").await.ok().json();
    let (trace, sources) = lines.split_last().unwrap();
    assert_eq!(sources.len(), 18, "the record's lineage");
    assert_eq!((&trace["verdict"], &trace["reason"]), (&json!("drop"), &json!("hops")));
    let logs = broker.run("module logs ma --level warn").await.ok().stdout;
    assert_eq!(logs.matches("a/0@9: dropped a dead letter: ").count(), 1, "{logs}");
    let metrics = scrape(&broker).await;
    let line = r#"{deployment="ma",outcome="dropped",reason="hops"} 1"#;
    assert!(metrics.contains(line), "{metrics}");
}

#[tokio::test]
async fn a_failure_names_the_line_of_the_module() {
    const FILE: &str = "tests/guests/hostile/src/lib.rs";
    let line = |code: &str| {
        let mut lines = include_str!("../../guests/hostile/src/lib.rs").lines();
        lines.position(|line| line.contains(code)).unwrap() + 1
    };
    let component = guest(HOSTILE).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.produce("in", &["0 grow x", "1 panic"]).await;
    let producer = broker.client().await.producer("in".parse().unwrap()).await.unwrap();
    let tombstone = logmill_model::Record { value: None, ..record("k", "") };
    producer.send(tombstone).await.unwrap().wait().await.unwrap();
    let flags = "--on in --from earliest --max-attempts 1";
    broker.deploy("h", World::Consumer, &component, flags).await;
    broker.settled("h").await;
    let letters: Vec<Value> = broker.run("dlq show h -o json").await.ok().json();
    let details: Vec<_> =
        letters.iter().map(|letter| letter["dlq"]["detail"].as_str().unwrap()).collect();
    assert_eq!(details.len(), 3, "{details:?}");
    for expected in [
        format!("invalid digit found in string ({FILE}:{})", line("str::parse")),
        format!("panicked at {FILE}:{}:5: scripted panic", line("scripted panic")),
        format!("the record has no value ({FILE}:{})", line("text()")),
    ] {
        assert!(details.iter().any(|text| text.starts_with(&expected)), "{expected}: {details:?}");
    }
}

#[tokio::test]
async fn a_failing_router_rejects_only_batches_of_its_own_topic() {
    let component = guest(HOSTILE).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.create_topic("other", 1).await;
    // Page faults count as CPU time, and `grow` must reach its own limit first.
    let flags = "--on t --out a --deadline 2s --memory 16MiB";
    broker.deploy("r", World::Router, &component, flags).await;
    broker.running("r").await;
    let producer = broker.client().await.producer("t".parse().unwrap()).await.unwrap();
    for (violation, reason) in [
        ("loop", "deadline"),
        ("panic", "trap"),
        ("grow", "memory"),
        ("reserved", "invalid-output"),
    ] {
        let sent = producer.send(record("k", format!("0 {violation}"))).await.unwrap();
        let rejected = sent.wait().await.unwrap_err();
        let Error::Rejected { code, index, text, .. } = &rejected else { panic!("{rejected}") };
        assert_eq!((*code, *index), (ErrorCode::RouterRejected, Some(0)), "{violation}");
        assert!(text.contains(reason), "{violation}: {text}");
    }
    broker.logmill(&["produce", "other", "0 loop"]).await.ok();
    broker.logmill(&["produce", "t", "1 fine"]).await.ok();
    assert_eq!(read_all(&broker.client().await, "t").await.len(), 1);
}

#[tokio::test]
async fn a_failing_filter_fails_only_its_own_subscription() {
    let component = guest(HOSTILE).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.produce("t", &["0 loop"]).await;
    broker.deploy("f", World::Filter, &component, "--on t --deadline 200ms").await;
    broker.running("f").await;
    broker.run("consume t --filter f").await.rejected(1, "deadline");
    assert_eq!(read_all(&broker.client().await, "t").await.len(), 1);
}

#[tokio::test]
async fn excessive_logging_is_truncated_and_uses_limited_memory() {
    let component = guest(HOSTILE).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let lines = |number| if number == 0 || soaks() { 1_000_000 } else { 20_000 };
    let floods: Vec<String> =
        (0..20).map(|number| format!("{number} flood {}", lines(number))).collect();
    let floods: Vec<&str> = floods.iter().map(String::as_str).collect();
    broker.deploy("h", World::Consumer, &component, "--on in --from earliest --deadline 30s").await;
    broker.produce("in", &["warm-up flood 1"]).await;
    broker.settled("h").await;
    let before = broker.peak_memory();
    broker.produce("in", &floods).await;
    for done in 2..=21 {
        broker.described("h", |flooder| flooder.counts.done >= done).await;
    }
    // Keeping the lines of the first flood alone would take 48 MB.
    let growth = broker.peak_memory().saturating_sub(before);
    eprintln!("memory grew by {} MiB", growth >> 20);
    assert!(growth < 40 << 20);
    let logs = broker.run("module logs h").await.ok();
    assert!(logs.stdout.len() < 4 << 20, "{} bytes of log", logs.stdout.len());
    let memory = broker.peak_memory();
    assert!(memory < 1 << 30, "{} MiB", memory >> 20);
}

#[tokio::test]
async fn module_output_is_escaped_in_logs_and_terminals() {
    let component = guest(SCRIPTED).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    for value in ["0 log x\nforged\u{1b}[2J\u{9b}2J", "1 x\nforged\u{1b}[2J\u{9b}2J"] {
        broker.logmill(&["produce", "in", value]).await.ok();
    }
    let flags = "--on in --from earliest --max-attempts 1";
    broker.deploy("m", World::Consumer, &component, flags).await;
    broker.settled("m").await;
    let traced = broker.run("trace in 0 1 --logs").await.ok().stdout;
    assert_eq!(traced.matches(")\n    forged\\u{1b}").count(), 1, "{traced}");
    // Log entries and details are indented blocks. Records stay on one line.
    for (verb, blocks) in [("module logs m", 2), ("dlq show m", 1), ("consume m.dlq", 0)] {
        let args: Vec<&str> = verb.split(' ').collect();
        let shown = broker.logmill(&args).await.ok().stdout;
        let count =
            |start: &str| shown.matches(&format!("{start}forged\\u{{1b}}[2J\\u{{9b}}2J")).count();
        assert_eq!((count("\n    "), count("\\n")), (blocks, 2 - blocks), "{shown}");
        let json = broker.logmill(&[&args[..], &["-o", "json"]].concat()).await.ok().stdout;
        for printed in [shown, json, broker.stderr()] {
            assert!(!printed.lines().any(|line| line.starts_with("forged")), "{printed}");
            assert!(!printed.contains(|c: char| c.is_control() && c != '\n'), "{printed:?}");
        }
    }
}

#[tokio::test]
async fn an_instance_that_leaks_is_replaced_before_an_attempt_fails() {
    let broker = Broker::start(PROGRAM).await;
    let hostile = guest(HOSTILE).await;
    broker.create_topic("in", 1).await;
    for (name, world, flags) in [
        ("consumer", World::Consumer, "--from earliest --max-attempts 1"),
        ("router", World::Router, "--out out"),
        ("filter", World::Filter, ""),
    ] {
        broker.deploy(name, world, &hostile, &format!("--on in --memory 8MiB {flags}")).await;
    }
    // The consumer gets these in one run, and the following in one run each.
    broker.produce("in", &["0 leak"; 30]).await;
    for _ in 0..10 {
        broker.produce("in", &["0 leak"]).await;
    }
    let counts = broker.settled("consumer").await.counts;
    assert_eq!((counts.done, counts.dead_lettered), (40, 0));
    assert_eq!(broker.run("consume in --filter filter").await.ok().stdout.lines().count(), 40);
}
