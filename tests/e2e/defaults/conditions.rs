//! Records for which `--where` cannot be decided become dead letters, and no reader skips them
//! silently.

use logmill_client::World;
use logmill_model::{DeadLetter, Offset};
use logmill_tests::{
    Broker, Cluster, Connector, DataDir, ObjectStore, Receiver, Reply, guest, metric, read_all,
    until,
};
use serde_json::Value;

use crate::PROGRAM;
use crate::e2e::console::{open, submit};

const TEXT: &str = r#"{"amount":"2500"}"#;
const LARGE: &str = r#"{"amount":1800}"#;
const BIND: &str = "binding create large --on orders --out audit --where value.amount>1000";
const REBIND: &str =
    "binding create large --on orders --out audit --where int(value.amount)>1000 --yes";
const CAUSE: &str = "value.amount: wrong type: > does not apply to string and int";

async fn run_all(broker: &Connector, lines: &[&str]) {
    for line in lines {
        broker.run(line).await.ok();
    }
}

/// Waits until `topic` has exactly these values, in any order.
async fn has(broker: &Connector, topic: &str, expected: &[&str]) {
    let mut expected = expected.to_vec();
    expected.sort_unstable();
    until(&format!("{topic} has {expected:?}"), async || {
        let mut values = broker.values(topic).await;
        values.sort_unstable();
        (values == expected).then_some(())
    })
    .await;
}

async fn provenances(broker: &Connector, topic: &str) -> Vec<DeadLetter> {
    let records = read_all(&broker.client().await, topic).await;
    records.iter().map(|read| DeadLetter::from_record(&read.record).unwrap()).collect()
}

#[tokio::test]
async fn a_binding_dead_letters_what_it_cannot_decide_and_a_redrive_uses_its_current_condition() {
    let broker = Broker::start(PROGRAM).await;
    run_all(&broker, &[BIND, "binding create all --on orders --out archive"]).await;
    let deep = format!(r#"{{"amount":1800,"x":{}{}}}"#, "[".repeat(130), "]".repeat(130));
    let values = ["{}", r#"{"amount":null}"#, TEXT, &deep, "<xml/>", r#"{"amount":"5"}"#];
    broker.produce("orders", &values).await;
    assert_eq!(broker.values("orders").await, values);
    assert_eq!(broker.values("archive").await, values);
    assert_eq!(broker.values("audit").await, [deep.as_str()]);
    assert_eq!(broker.values("large.dlq").await, [TEXT, "<xml/>", r#"{"amount":"5"}"#]);
    let letters = provenances(&broker, "large.dlq").await;
    let causes = letters.iter().map(|letter| (letter.source.offset.0, letter.detail.as_str()));
    assert_eq!(Vec::from_iter(causes), [(2, CAUSE), (4, "the value is not JSON"), (5, CAUSE)]);

    for (line, expected) in [
        ("dlq ls", "3 undecidable"),
        ("dlq show large --reason undecidable", CAUSE),
        ("status", "3 open in large.dlq"),
        ("binding describe large", "large.dlq, 3 open"),
        ("trace orders/0@2", "large.dlq/0@0"),
        ("trace large.dlq/0@0", "orders/0@2"),
        ("dlq redrive large", "still cannot be decided"),
    ] {
        let result = broker.run(line).await;
        assert!(result.to_string().contains(expected), "{line}: {result}");
    }
    assert_eq!(metric(&broker, "logmill_open_dead_letters").await, 3);

    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    broker.run(REBIND).await.ok();
    broker.run("dlq redrive large --dry-run").await;
    assert_eq!(broker.values("audit").await.len(), 1);
    broker.run("dlq redrive large --offset 0 --offset 2").await.ok();
    broker.run("dlq redrive large").await;
    assert_eq!(broker.values("audit").await, [deep.as_str(), TEXT]);
    assert_eq!(broker.values("archive").await, values);
    let copy = read_all(&broker.client().await, "audit").await.pop().unwrap();
    assert_eq!(copy.record.headers, []);

    assert_eq!(broker.describe("large").await.open_dead_letters, 1);
    broker.run("dlq purge large --yes").await.ok();
    assert_eq!(broker.describe("large").await.open_dead_letters, 0);
}

#[tokio::test]
async fn a_route_only_topic_keeps_an_undecidable_record_for_the_console_and_an_erasure() {
    let broker = Broker::start(PROGRAM).await;
    let bind = format!("{BIND} --alternate rest --set-header via=large");
    run_all(&broker, &["topic create orders --route-only", &bind]).await;
    for (key, value) in [("a", TEXT), ("b", r#"{"amount":"5"}"#), ("ada", "secret")] {
        broker.logmill(&["produce", "orders", value, "--key", key]).await.ok();
    }
    has(&broker, "rest", &[]).await;
    for path in ["/dead-letters/large", "/dead-letters/large/0/0"] {
        let page = open(&broker, path).await;
        assert!(page.status == 200 && page.body.contains("wrong type"), "{path}: {}", page.body);
    }

    let erase = "erase ada --topic orders --yes";
    broker.run(erase).await.rejected(1, "1 open dead letter in large.dlq");
    broker.run(&format!("{erase} --drop-unprocessed")).await.ok();
    assert_eq!(broker.values("large.dlq").await.len(), 2);

    let edit = ["dlq", "edit", "large", "--yes", "--", "sed", r#"s/"\([0-9]*\)"}/\1}/"#];
    broker.logmill(&edit).await.ok();
    let seen = format!("until={}&oldest=0%3A0", u64::MAX);
    let redriven = submit(&broker, "/dead-letters/large/redrive", &seen).await;
    assert_eq!(redriven.status, 303, "{redriven:?}");
    has(&broker, "audit", &[r#"{"amount":2500}"#]).await;
    has(&broker, "rest", &[r#"{"amount":5}"#]).await;
    let copy = read_all(&broker.client().await, "audit").await.pop().unwrap();
    assert_eq!(copy.record.headers, [logmill_client::Header::new("via", "large")]);
}

#[tokio::test]
async fn a_duplicate_makes_no_dead_letter_and_a_redrive_makes_no_second_copy() {
    let broker = Broker::start(PROGRAM).await;
    let lines = [
        "topic create orders --dedupe-window 1h",
        "binding create pass --on orders --out passed",
        "binding create all --on passed --out both",
        "binding create large --on passed --out audit both --where value.amount>1000",
        "binding create watch --on large.dlq --out alerts",
    ];
    run_all(&broker, &lines).await;
    broker.produce("passed", &["{}"]).await;
    for _ in 0..2 {
        broker.logmill(&["produce", "orders", TEXT, "--idempotency-key", "one"]).await.ok();
    }
    for topic in ["large.dlq", "alerts"] {
        let [letter] = &provenances(&broker, topic).await[..] else { panic!("{topic}") };
        assert_eq!(letter.source.to_string(), "passed/0@1", "{topic}");
    }

    let rebind = "binding create large --on passed --out audit both --where true --yes";
    run_all(&broker, &[rebind, "dlq redrive large"]).await;
    assert_eq!(broker.values("audit").await, [TEXT]);
    assert_eq!(broker.values("both").await, ["{}", TEXT]);
}

#[tokio::test]
async fn two_dead_letters_of_one_record_give_no_topic_a_second_copy_unasked() {
    let broker = Broker::start(PROGRAM).await;
    let bind = async |amount: &str| {
        for (name, test) in [("high", ">1000"), ("low", "<10")] {
            let flags = format!("--out {name} --alternate rest --where {amount}{test} --yes");
            broker.run(&format!("binding create {name} --on orders {flags}")).await.ok();
        }
    };
    let middle = r#"{"amount":"50"}"#;
    bind("value.amount").await;
    broker.produce("orders", &[TEXT, middle]).await;
    bind("int(value.amount)").await;

    for name in ["high", "low"] {
        let result = broker.run(&format!("dlq redrive {name}")).await;
        assert!(result.to_string().contains("topic rest may also get the record"), "{result}");
    }
    broker.run("dlq redrive low --accept probable-duplicates").await.ok();
    assert_eq!(broker.values("high").await, [TEXT]);
    assert_eq!(broker.values("rest").await, [middle]);
    assert_eq!(broker.describe("high").await.open_dead_letters, 1);
}

#[tokio::test]
async fn the_dead_letters_of_a_batch_may_exceed_a_commit() {
    let broker = Broker::start(PROGRAM).await;
    for number in 0..10 {
        let line = format!("binding create b{number} --on t --out u --where value>1 --dlq failed");
        broker.run(&line).await.ok();
    }
    broker.produce("t", &["x".repeat(900_000)]).await;
    assert_eq!(broker.describe("b9").await.settings.dlq().unwrap().as_str(), "failed");
    broker.run("binding create b9 --on t --out u --where value!=null --yes").await.ok();
    broker.run("dlq redrive b9 --accept probable-duplicates").await.ok();
    assert_eq!(broker.values("failed").await.len(), 10);
    assert_eq!(broker.values("u").await.len(), 1);
}

#[tokio::test]
async fn an_undecidable_output_does_not_fail_its_module() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("binding create large --on out --out audit --where value.amount>1000").await.ok();
    broker.deploy("m", World::Consumer, &guest("scripted").await, "--on in --out out").await;
    broker.produce("in", &["1 done", "2 done"]).await;
    assert_eq!(broker.settled("m").await.counts.done, 2);
    assert_eq!(broker.values("large.dlq").await, broker.values("out").await);
    let offsets = provenances(&broker, "large.dlq").await.into_iter().map(|it| it.source.offset);
    assert_eq!(Vec::from_iter(offsets), [Offset(0), Offset(1)]);
}

#[tokio::test]
async fn a_queue_and_a_webhook_dead_letter_what_they_cannot_decide() {
    let broker = Broker::start(PROGRAM).await;
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let url = receiver.url("/");
    let webhook = format!("webhook create w --on orders --url {url} --allow-private");
    for create in ["queue create q --on orders", &webhook] {
        broker.run(&format!("{create} --where value.amount>1000")).await.ok();
    }
    broker.produce("orders", &["{}", TEXT, "null", r#"{"amount":"5"}"#, LARGE]).await;
    for name in ["q", "w"] {
        // The queue has no worker yet.
        has(&broker, &format!("{name}.dlq"), &[TEXT, r#"{"amount":"5"}"#]).await;
        let letter = provenances(&broker, &format!("{name}.dlq")).await.remove(0);
        assert_eq!((letter.reason.as_str(), letter.detail.as_str()), ("undecidable", CAUSE));
    }

    let lines = [
        "queue create q --where int(value.amount)>1000 --yes",
        "webhook alter w --where int(value.amount)>1000 --yes",
        "dlq redrive q",
        "dlq redrive w",
    ];
    run_all(&broker, &lines).await;
    let mut sent = Vec::from_iter(receiver.received(2).await.into_iter().map(|sent| sent.body));
    sent.sort_unstable();
    assert_eq!(sent, [TEXT, LARGE]);
    let leased: Vec<Value> = broker.run("queue receive q --max 9 -o json").await.ok().json();
    assert_eq!(Vec::from_iter(leased.iter().map(|record| &record["offset"])), [1, 4]);
    for name in ["q", "w"] {
        let described = broker.described(name, |found| found.counts.dropped == 3).await;
        assert_eq!(described.open_dead_letters, 0, "{name}");
    }
}

#[tokio::test]
async fn consume_names_an_undecidable_record_among_those_that_lack_the_field() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders", 1).await;
    broker.produce("orders", &["{}", TEXT, LARGE]).await;
    let consumed = broker.run("consume orders --where value.amount>1000").await.ok();
    assert_eq!(consumed.stdout.lines().count(), 1, "{consumed}");
    let warning =
        format!("omitted 1 record that --where could not evaluate; the first is 0@1: {CAUSE}");
    assert_eq!(consumed.stderr.trim(), format!("warning: {warning}"));
}

#[tokio::test]
async fn an_export_keeps_the_dead_letter_topics_of_bindings() {
    let broker = Broker::start(PROGRAM).await;
    let custom = "binding create other --on orders --out rest --where value<1 --dlq failed";
    run_all(&broker, &[BIND, custom]).await;
    broker.run(&format!("{BIND} --dlq audit --yes")).await.rejected(1, "cannot be the dead-letter");
    let dir = DataDir::new();
    let file = dir.path().join("logmill.toml");
    std::fs::write(&file, broker.run("export --project shop").await.ok().stdout).unwrap();

    let other = Broker::start(PROGRAM).await;
    other.run(&format!("apply {} --yes", dir.path().display())).await.ok();
    other.produce("orders", &["text"]).await;
    for topic in ["large.dlq", "failed"] {
        assert_eq!(other.values(topic).await, ["text"], "{topic}");
    }
}

#[tokio::test]
async fn a_cluster_redrives_the_dead_letters_of_a_binding_from_every_shard() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    let broker = &cluster.brokers[&0];
    let lines = [
        "topic create orders --partitions 2 --shard-offset 1",
        BIND,
        "topic create lone --partitions 1 --dedupe-window 1h",
        "topic create far --partitions 1 --shard-offset 1",
        "binding create away --on lone --out copied --where value.amount>1000 --dlq far",
    ];
    run_all(broker, &lines).await;
    for (topic, partition) in [("orders", "0"), ("orders", "1"), ("lone", "0")] {
        broker.logmill(&["produce", topic, TEXT, "--partition", partition]).await.ok();
    }
    has(broker, "large.dlq", &[TEXT; 2]).await;
    has(broker, "far", &[TEXT]).await;
    for (name, open) in [("large", 2), ("away", 1)] {
        assert_eq!(broker.describe(name).await.open_dead_letters, open, "{name}");
    }

    for (traced, linked) in [("lone/0@0", "far/0@0"), ("far/0@0", "lone/0@0")] {
        let trace = broker.run(&format!("trace {traced}")).await.ok();
        assert!(trace.stdout.contains(linked), "{trace}");
    }

    let edit = ["dlq", "edit", "away", "--yes", "--", "printf", LARGE];
    broker.logmill(&edit).await.ok();
    run_all(broker, &[REBIND, "dlq redrive large", "dlq redrive away"]).await;
    has(broker, "audit", &[TEXT; 2]).await;
    has(broker, "copied", &[LARGE]).await;
    assert!(!broker.run("status").await.stdout.contains("open in"));
}
