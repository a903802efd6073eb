//! Bindings, which copy records to other topics in the same commit without a module, and
//! subscriptions that filter with the same expressions.

use std::time::Duration;

use logmill_client::{
    Client, Error, ErrorCode, Header, ProducerOptions, Record, SubscribeOptions, World,
};
use logmill_tests::{Broker, guest, record, scrape};
use serde_json::Value;
use tokio::task::JoinHandle;

use crate::PROGRAM;

/// Number of records that each producer sends.
const IDS: u64 = 300;

async fn bind(broker: &Broker, name: &str, flags: &[&str]) {
    let args = [&["binding", "create", name, "--on", "t"], flags].concat();
    broker.logmill(&args).await.ok();
}

async fn produce(broker: &Broker, key: &str, value: &str) {
    broker.logmill(&["produce", "t", value, "--key", key]).await.ok();
}

#[tokio::test]
async fn a_record_is_copied_to_each_topic_whose_binding_matches() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 2).await;
    bind(&broker, "eu", &["--out", "eu", "--pattern", "*.eu.#"]).await;
    bind(&broker, "large", &["--out", "large", "audit", "--where", "value.amount > 100"]).await;
    bind(&broker, "all", &["--out", "audit"]).await;
    let urgent = ["--out", "urgent", "--header", "priority=1", "--header", "vip=yes", "--any"];
    bind(&broker, "urgent", &urgent).await;
    let (small, large) = (r#"{"amount":5}"#, r#"{"amount":500}"#);
    produce(&broker, "order.eu", small).await;
    produce(&broker, "order.us", large).await;
    let vip = ["produce", "t", "not JSON", "--key", "eu", "--header", "vip=yes"];
    broker.logmill(&vip).await.ok();
    assert_eq!(broker.values("eu").await, [small]);
    assert_eq!(broker.values("large").await, [large]);
    assert_eq!(broker.values("urgent").await, ["not JSON"]);
    let mut audit = broker.values("audit").await;
    audit.sort_unstable();
    assert_eq!(
        audit,
        ["not JSON", large, small],
        "each record is copied once, even if two bindings match"
    );

    // A copy has the key, headers and times of the record.
    let read = async |topic: &str| broker.run(&format!("consume {topic} -o json")).await;
    let copy: Vec<Value> = read("urgent").await.ok().json();
    let all: Vec<Value> = read("t").await.ok().json();
    let original = all.iter().find(|printed| printed["value"] == "not JSON").unwrap();
    for part in ["key", "headers", "create_ts", "append_ts"] {
        assert_eq!(copy[0][part], original[part], "{part}");
    }

    let listed: Vec<Value> = broker.run("binding ls -o json").await.ok().json();
    assert_eq!(listed.len(), 4);
    assert_eq!(listed[2]["settings"]["where"], "value.amount > 100");
    assert!(broker.run("binding ls").await.ok().stdout.contains("key *.eu.#"));
    // A binding counts nothing, so it shows no numbers.
    let listed = broker.run("module ls").await.ok().stdout;
    let row = listed.lines().find(|line| line.starts_with("eu ")).unwrap();
    assert_eq!(row.split_whitespace().skip(5).collect::<Vec<_>>(), ["-"; 3], "{listed}");
    let versions = broker.run("module versions eu").await.ok().stdout;
    assert!(versions.contains(" - "), "{versions}");
    broker
        .logmill(&["topic", "delete", "eu", "--yes"])
        .await
        .rejected(1, "in use by deployment eu");
    broker.run("binding delete eu --yes").await.ok();
    produce(&broker, "order.eu", small).await;
    assert_eq!(broker.values("eu").await.len(), 1);
    // A paused binding would lose records, so the topic rejects them.
    broker.run("module pause large").await.ok();
    broker.logmill(&["produce", "t", "late"]).await.rejected(1, "router not ready");
    broker.run("module resume large").await.ok();
    produce(&broker, "k", "late").await;
}

/// Sends records with IDs 0 to 299, starting at `from` and wrapping around. Returns how many were
/// acknowledged.
async fn send_all(client: Client, from: u64) -> u64 {
    let options =
        ProducerOptions { batch_bytes: 500, retry_for: Duration::ZERO, ..Default::default() };
    let Ok(producer) = client.producer_with("t".parse().unwrap(), options).await else { return 0 };
    let mut sent = Vec::new();
    for id in (0..IDS).map(|nth| ((nth + from) % IDS).to_string()) {
        let headers = vec![Header::new("idempotency-key", id.clone())];
        let record = Record { headers, ..record(&id, format!("{id} to routed")) };
        sent.extend(producer.send(record).await.ok());
    }
    let mut acked = 0;
    for handle in sent {
        acked += u64::from(handle.wait().await.is_ok());
    }
    acked
}

/// Several producers send the same records concurrently while the broker is killed.
#[tokio::test]
async fn duplicates_are_routed_once_across_kills() {
    let component = guest("scripted").await;
    let mut broker = Broker::start(PROGRAM).await;
    broker.run("topic create t --partitions 3 --dedupe-window 5m").await.ok();
    bind(&broker, "copy", &["--out", "copies"]).await;
    broker.deploy("r", World::Router, &component, "--on t --out routed").await;
    for stored in [80, 160, 240] {
        broker.running("r").await;
        let client = broker.client().await;
        let sending: Vec<_> =
            (0..3).map(|n| tokio::spawn(send_all(client.clone(), n * IDS / 5))).collect();
        let mut read =
            client.subscribe(SubscribeOptions::new("copies".parse().unwrap())).await.unwrap();
        for _ in 0..stored {
            read.next().await.unwrap().unwrap();
        }
        broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
        sending.iter().for_each(JoinHandle::abort);
    }
    broker.running("r").await;
    let client = broker.client().await;
    let acked = tokio::join!(send_all(client.clone(), 7), send_all(client.clone(), 99));
    assert_eq!(acked, (IDS, IDS));
    let mut expected: Vec<_> = (0..IDS).map(|id| format!("{id} to routed")).collect();
    expected.sort_unstable();
    for topic in ["t", "copies", "routed"] {
        let mut values = broker.values(topic).await;
        values.sort_unstable();
        assert_eq!(values, expected, "{topic}");
    }
}

#[tokio::test]
async fn binding_cycles_terminate_and_unroutable_records_are_never_dropped_silently() {
    let broker = Broker::start(PROGRAM).await;
    bind(&broker, "there", &["--out", "u", "--pattern", "loop", "--alternate", "rest"]).await;
    broker.run("binding create back --on u rest --out t v").await.ok();
    produce(&broker, "loop", "a").await;
    produce(&broker, "other", "b").await;
    for (topic, values) in [("t", "a b"), ("u", "a"), ("v", "a b"), ("rest", "b")] {
        assert_eq!(broker.values(topic).await.join(" "), values, "{topic}");
    }
    let refusing = ["--out", "u", "--pattern", "loop", "--unrouted", "refuse", "--yes"];
    bind(&broker, "there", &refusing).await;
    let client = broker.client().await;
    let producer = client.producer("t".parse().unwrap()).await.unwrap();
    let batch = [record("loop", "c"), record("other", "d")];
    let batch = logmill_client::RecordBatch::from_records(&batch).unwrap();
    let rejected = producer.send_batch(0, batch).await.unwrap().wait().await.unwrap_err();
    let Error::Rejected { code, index, text, .. } = &rejected else { panic!("{rejected}") };
    assert_eq!((*code, *index), (ErrorCode::RouterRejected, Some(1)));
    assert!(text.contains("no binding of topic t matches it"), "{text}");
    for (topic, records) in [("t", 2), ("u", 1), ("v", 2), ("rest", 1)] {
        assert_eq!(
            broker.values(topic).await.len(),
            records,
            "the rejected batch must not be in {topic}"
        );
    }
}

#[tokio::test]
async fn a_router_sends_records_without_a_route_to_its_alternate_topic() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    let flags = "--on t --out a --alternate rest";
    broker.deploy("r", World::Router, &component, flags).await;
    broker.running("r").await;
    for value in ["0 to a", "1 none", "2 fail", "3 to nowhere"] {
        produce(&broker, "k", value).await;
    }
    assert_eq!(broker.values("a").await, ["0 to a"]);
    assert_eq!(broker.values("rest").await, ["1 none", "2 fail", "3 to nowhere"]);
    assert!(broker.run("module logs r").await.ok().stdout.contains("the alternate topic"));
    assert!(broker.run("module describe r").await.ok().stdout.contains("copy to rest"));
    broker.logmill(&["topic", "delete", "rest", "--yes"]).await.rejected(1, "in use by");
}

#[tokio::test]
async fn an_invalid_or_expensive_expression_is_rejected_or_aborted() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let many = "!".repeat(3500);
    for (expression, message) in [
        ("value.amount >", "1:"),
        ("valeu.amount > 3", "1:1: unknown name valeu"),
        ("value.map(x, x)", "map and filter are not available"),
        (&many, "must be at most 3072 bytes"),
    ] {
        let create = ["binding", "create", "b", "--on", "t", "--out", "u", "--where", expression];
        broker.logmill(&create).await.rejected(1, message);
        broker.logmill(&["consume", "t", "--where", expression]).await.rejected(1, message);
    }

    let slow = "value.all(a, value.all(b, value.all(c, a == b)))";
    bind(&broker, "slow", &["--out", "u", "--where", slow]).await;
    let numbers = format!("[{}]", vec!["1"; 5000].join(","));
    produce(&broker, "k", "[1, 1, 1]").await;
    produce(&broker, "k", &numbers).await;
    assert_eq!(broker.values("u").await, ["[1, 1, 1]"]);
    let shown = broker.run("dlq show slow").await.ok();
    assert!(shown.stdout.contains("the expression took more than"), "{shown}");
    let consumed = broker.logmill(&["consume", "t", "--where", slow]).await;
    let consumed = consumed.rejected(1, "filter failed at offset 1");
    assert!(consumed.stdout.contains("[1, 1, 1]"), "{consumed}");
}

#[tokio::test]
async fn a_subscriber_gets_the_records_for_which_its_expression_is_true() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let lines: Vec<_> =
        (0..30).map(|n| format!(r#"{{"n": {n}, "even": {}}}"#, n % 2 == 0)).collect();
    broker.produce("t", &lines).await;
    for (expression, expected) in [
        ("value.even && value.n > 20", vec![22, 24, 26, 28]),
        ("value.n in [3, 4] || value.none", vec![3, 4]),
        ("topic == 'other'", vec![]),
    ] {
        let args = ["consume", "t", "-o", "json", "--where", expression];
        let read: Vec<Value> = broker.logmill(&args).await.ok().json();
        let offsets: Vec<_> =
            read.iter().map(|printed| printed["offset"].as_u64().unwrap()).collect();
        assert_eq!(offsets, expected, "{expression}");
    }
    broker
        .logmill(&["consume", "t", "--where", "true", "--filter", "f"])
        .await
        .rejected(2, "--filter");
}

#[tokio::test]
async fn consume_counts_the_requested_records_that_its_expression_cannot_evaluate() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let large = r#"{"amount":2000}"#;
    broker.produce("t", &[large, r#"{"amount":1}"#, "<xml/>", large, "{}"]).await;
    broker.produce("t", &["a,b"; 3]).await;
    for (flags, printed, omitted) in [
        ("", 2, Some(("4 records", "0@2: the value is not JSON"))),
        ("--group g -o json", 2, Some(("4 records", "0@2"))),
        ("--to 4", 2, Some(("1 record", "0@2"))),
        ("--from 4 --to 7", 0, Some(("2 records", "0@5: the value is not JSON"))),
        ("--to 2", 1, None),
        ("--to @2020-01-01T00:00:00Z", 0, None),
    ] {
        let consumed =
            broker.run(&format!("consume t --where value.amount>1000 {flags}")).await.ok();
        assert_eq!(consumed.stdout.lines().count(), printed, "{flags}");
        let warning = omitted.map(|(records, first)| {
            format!("omitted {records} that --where could not evaluate; the first is {first}")
        });
        match warning {
            Some(text) => assert!(consumed.stderr.contains(&text), "{flags}: {}", consumed.stderr),
            None => assert_eq!(consumed.stderr, "", "{flags}"),
        }
    }
}

#[tokio::test]
async fn a_binding_mixes_number_types_and_shows_its_failures() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("binding create big --on in --out out --where value.price*2>800").await.ok();
    broker.produce("in", &[r#"{"price":450}"#, r#"{"price":449.99}"#, "{}"]).await;
    assert_eq!(broker.values("out").await.len(), 2);
    let listed = broker.run("binding ls").await.ok().stdout;
    assert!(listed.contains("1 (last: No such key: price)"), "{listed}");
    let metrics = scrape(&broker).await;
    assert!(metrics.contains(r#"logmill_expression_failures_total{deployment="big"} 1"#));
}

#[tokio::test]
async fn json_numbers_are_parsed_exactly() {
    let broker = Broker::start(PROGRAM).await;
    let expression = "value.x==985.6906946328695||value.x==9007199254740991";
    broker.run(&format!("binding create b --on in --out out --where {expression}")).await.ok();
    let values = [r#"{"x":985.6906946328695}"#, r#"{"x":9007199254740991.0}"#];
    broker.produce("in", &values).await;
    assert_eq!(broker.values("out").await, values);
}
