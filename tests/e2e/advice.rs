//! Rejected commands suggest what to do, and the suggestion works.

use logmill_client::{StartPosition, SubscribeOptions, World};
use logmill_tests::{Broker, guest, read_all, record, text, until, within};
use serde_json::Value;

use crate::PROGRAM;

/// Runs the command in backticks that a message suggests.
async fn run_suggestion(
    broker: &Broker,
    message: &str,
    more: &str,
) -> logmill_tests::CommandResult {
    let command = message.split("`logmill ").nth(1).and_then(|rest| rest.split('`').next());
    broker.run(&format!("{} {more}", command.expect("the message names a command"))).await.ok()
}

#[tokio::test]
async fn a_component_with_several_worlds_needs_a_world() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    let deploy = format!("module deploy m {} --on t", component.display());
    broker.run(&deploy).await.rejected(1, "choose one with --world");
    broker
        .run(&format!("{deploy} --world router --from latest"))
        .await
        .rejected(2, "--from does not apply to");
    broker.run(&format!("{deploy} --world router")).await.ok();
    assert_eq!(broker.running("m").await.world, World::Router);
}

#[tokio::test]
async fn a_stream_module_accepts_the_suggested_resets() {
    let component = guest("stream").await;
    let broker = Broker::start(PROGRAM).await;
    for topic in ["a", "b"] {
        broker.create_topic(topic, 1).await;
        broker.produce(topic, &["nothing"]).await;
    }
    let deploy = format!("module deploy s {} --world consumer", component.display());
    let deployed = broker.run(&format!("{deploy} --on a b --from latest")).await.ok().stdout;
    run_suggestion(&broker, &deployed, "--yes").await;
    assert_eq!(broker.settled("s").await.counts.done, 2);

    let rejected = broker.run(&format!("{deploy} --from earliest")).await;
    run_suggestion(&broker, &rejected.rejected(1, "already exists").stderr, "--yes").await;
    assert_eq!(broker.settled("s").await.counts.done, 4);
}

#[tokio::test]
async fn records_that_a_new_deployment_skips_are_counted_and_can_be_handled() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    for (topic, records) in [("a", 5), ("b", 3)] {
        broker.create_topic(topic, 2).await;
        broker.produce(topic, &vec!["0 done"; records]).await;
    }
    let deploy = format!("module deploy m {} --world consumer", component.display());
    let deployed =
        broker.run(&format!("{deploy} --on a --out out --from latest")).await.ok().stdout;
    assert!(deployed.contains("created topic out"), "{deployed}");
    assert!(deployed.contains("skips 5 earlier records of a"), "{deployed}");
    run_suggestion(&broker, &deployed, "--yes").await;
    assert_eq!(broker.settled("m").await.counts.done, 5);

    // Another source is new; the first one continues.
    let deployed = broker.run(&format!("{deploy} --on a b --from latest")).await.ok().stdout;
    assert!(deployed.contains("skips 3 earlier records of b"), "{deployed}");
    run_suggestion(&broker, &deployed, "--yes").await;
    assert_eq!(broker.settled("m").await.counts.done, 8);
    let deployed: Value = broker.run(&format!("{deploy} -o json")).await.ok().json_line();
    assert_eq!(deployed["start"][0]["skipped"], 0);

    let rejected = broker.run(&format!("{deploy} --from earliest")).await;
    run_suggestion(&broker, &rejected.rejected(1, "already exists").stderr, "--yes").await;
    assert_eq!(broker.settled("m").await.counts.done, 16);
}

#[tokio::test]
async fn an_output_topic_is_created_with_the_partitions_of_the_largest_source() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("small", 2).await;
    broker.create_topic("large", 4).await;
    broker.deploy("m", World::Consumer, &component, "--on small large new --out out").await;
    let admin = broker.admin().await;
    for (topic, partitions) in [("out", 4), ("new", 1), ("m.dlq", 1)] {
        let found = admin.topic(topic.parse().unwrap()).await.unwrap();
        assert_eq!(found.partitions.len(), partitions, "{topic}");
    }
}

/// Produces fourteen valid lines, an invalid one and a valid one. Asserts that the error names the
/// invalid line and that the earlier lines are produced.
async fn assert_stops_at_line_15(broker: &Broker, topic: &str, bad: Value, message: &str) {
    let good = |at: usize| serde_json::json!({"key": "k", "value": format!("{at} to out")});
    let lines: Vec<String> =
        (1..=16).map(|at| if at == 15 { bad.to_string() } else { good(at).to_string() }).collect();
    let args = ["produce", topic, "--file", "-", "--format", "record"];
    let result = broker.logmill_with_stdin(&args, lines.join("\n").as_bytes()).await;
    let result = result.rejected(1, "line 15: ");
    assert!(result.stderr.contains(message), "{result}");
    assert!(result.stderr.contains("14 records were produced before it"), "{result}");
    let records = read_all(&broker.client().await, topic).await;
    let values: Vec<String> =
        records.iter().map(|stored| text(&stored.record).to_owned()).collect();
    assert_eq!(values, (1..=14).map(|at| format!("{at} to out")).collect::<Vec<_>>());
}

#[tokio::test]
async fn a_rejected_line_is_reported_and_earlier_ones_are_produced() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    for topic in ["headers", "size", "name", "routed"] {
        broker.create_topic(topic, 1).await;
    }
    let headers = |names: Vec<String>| {
        let headers: Vec<_> = names.into_iter().map(|name| (name, "1")).collect();
        serde_json::json!({"value": "v", "headers": headers})
    };
    let many = headers((0..1000).map(|at| format!("h{at}")).collect());
    assert_stops_at_line_15(&broker, "headers", many, "the record has 1000 headers, at most 992")
        .await;
    let large = serde_json::json!({"value": "x".repeat((1 << 20) + 1)});
    assert_stops_at_line_15(&broker, "size", large, "at most 1048576 are allowed").await;
    let long = headers(vec!["n".repeat(70_000)]);
    assert_stops_at_line_15(&broker, "name", long, "longer than 65,535 bytes").await;
    // Only the broker can detect this.
    let flags = "--on routed --out out --unrouted refuse";
    broker.deploy("r", World::Router, &component, flags).await;
    broker.running("r").await;
    let unrouted = serde_json::json!({"key": "k", "value": "15 none"});
    assert_stops_at_line_15(&broker, "routed", unrouted, "router r rejected the record: unrouted")
        .await;
    assert_eq!(read_all(&broker.client().await, "out").await.len(), 14);
}

#[tokio::test]
async fn a_topic_with_more_partitions_than_streams_is_read_to_its_end_and_followed() {
    const PARTITIONS: u32 = 300;
    const RECORDS: u32 = 500;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("wide", PARTITIONS).await;
    let client = broker.client().await;
    let producer = client.producer("wide".parse().unwrap()).await.unwrap();
    let mut tickets = Vec::new();
    for at in 0..RECORDS {
        tickets.push(producer.send_to(at % PARTITIONS, record("k", at.to_string())).await.unwrap());
    }
    for ticket in tickets {
        ticket.wait().await.unwrap();
    }
    let read = broker.run("consume wide -o json").await.ok();
    let mut values: Vec<u32> = read
        .json::<Value>()
        .iter()
        .map(|printed| printed["value"].as_str().unwrap().parse().unwrap())
        .collect();
    let in_partition = |partition: u32| {
        values.iter().filter(|value| *value % PARTITIONS == partition).copied().collect::<Vec<_>>()
    };
    assert_eq!(in_partition(7), [7, 307], "each partition is read in order");
    values.sort_unstable();
    assert_eq!(values, (0..RECORDS).collect::<Vec<_>>());

    let options = SubscribeOptions::new("wide".parse().unwrap()).from(StartPosition::Latest);
    let mut subscriber = client.subscribe(options).await.unwrap();
    for (partition, value) in [(299, "one"), (0, "two"), (299, "three")] {
        producer.send_to(partition, record("k", value)).await.unwrap().wait().await.unwrap();
        let next = within("the new record arrives", subscriber.next()).await.unwrap().unwrap();
        assert_eq!((next.partition, text(&next.record)), (partition, value));
    }
}

#[tokio::test]
async fn status_reports_disk_usage() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.produce("t", &["0 done"; 10]).await;
    let status = until("files are preallocated", async || {
        let status = broker.admin().await.status().await.unwrap();
        (status.disk.preallocated_bytes > 300 << 20).then_some(status)
    })
    .await;
    let mut du = tokio::process::Command::new("du");
    du.arg("-sk").arg(broker.data().path());
    let du = logmill_tests::CommandResult::run(&mut du, b"").await.ok().stdout;
    let du = du.split_whitespace().next().unwrap().parse::<u64>().unwrap() * 1024;
    assert!(du.abs_diff(status.disk.used_bytes) < 1 << 20, "{du} {:?}", status.disk);
    let known = status.journal_bytes + status.disk.preallocated_bytes;
    assert!(du.abs_diff(known) < 2 << 20, "{du} {:?}", status.disk);
    let shown = broker.run("status").await.ok().stdout;
    for part in ["records", "preallocated", "reserved for the cleaner"] {
        assert!(shown.contains(part), "{shown}");
    }
}

#[tokio::test]
async fn long_values_of_dead_letters_are_truncated_in_text_output() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let value = format!("0 reject {}", "x".repeat(10 << 10));
    broker.logmill(&["produce", "in", &value]).await.ok();
    broker.deploy("c", World::Consumer, &component, "--on in --from earliest").await;
    broker.described("c", |status| status.counts.dead_lettered == 1).await;
    broker.run("dlq redrive c").await.ok();
    broker.described("c", |status| status.counts.dead_lettered == 2).await;
    let shown = broker.run("dlq show c").await.ok().stdout;
    assert!(shown.len() < 1000 && shown.contains("xx… (10.0 KiB; -o json shows all)"), "{shown}");
    assert!(shown.contains("  first failed 20"), "{shown}");
    let whole: Value = broker.json("dlq show c").await;
    assert_eq!(whole["value"], value);
}
