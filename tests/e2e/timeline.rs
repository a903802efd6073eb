//! `timeline` shows the events of one key, within the caller's rights and a page at a time.
//!
//! The tests of removed, corrupt and sharded records also cover the console's search.

use std::time::{Duration, Instant};

use logmill_client::{TimelineKind, TimelinePage, TimelineQuery, World};
use logmill_tests::{Broker, Cluster, Connector, ObjectStore, Setup, guest, record, until, within};
use serde_json::{Value, json};

use super::cluster::post_to_queue;
use super::console::{open, submit};
use super::corrupt::damage;
use crate::PROGRAM;

/// Produces a record, and waits until it is durable.
async fn send(broker: &Broker, topic: &str, key: &str, value: &str) {
    let client = broker.client().await;
    let producer = client.producer(topic.parse().unwrap()).await.unwrap();
    let delivery = producer.send(record(key, value)).await.unwrap();
    within("an ack", delivery.wait()).await.unwrap();
}

async fn timeline(broker: &Connector, query: TimelineQuery) -> TimelinePage {
    broker.admin().await.timeline(query).await.unwrap()
}

/// The summaries of the events, oldest first.
fn summaries(page: &TimelinePage) -> Vec<String> {
    page.events.iter().rev().map(|event| event.kind.summary()).collect()
}

/// A binding copies `in` to `work`, where the module `m` handles one record of `k` and fails on another.
async fn pipeline() -> Broker {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 3).await;
    let flags = "--on work --out out --from earliest --max-attempts 2 --backoff fixed:1ms";
    broker.deploy("m", World::Consumer, &guest("scripted").await, flags).await;
    broker.run("binding create b --on in --out work").await.ok();
    send(&broker, "in", "other", "0 done").await;
    send(&broker, "in", "k", "1 done").await;
    broker.described("m", |module| module.counts.done == 2).await;
    send(&broker, "in", "k", "2 fail").await;
    broker.described("m", |module| module.counts.dead_lettered == 1).await;
    broker
}

#[tokio::test]
async fn a_key_is_followed_through_bindings_attempts_and_redrives() {
    let broker = pipeline().await;
    let page = timeline(&broker, TimelineQuery::new("k")).await;
    let expected = [
        "record in in",
        "record in work",
        "m v1 attempt 1: done",
        "record in out",
        "record in in",
        "record in work",
        "m v1 attempt 1: retry (error)",
        "m v1 attempt 2: dead-letter (error)",
        "dead letter of m (error), now open",
    ];
    assert_eq!(summaries(&page), expected);
    assert_eq!((page.next, page.gaps.len()), (None, 0));
    let events: Vec<&TimelineKind> = page.events.iter().rev().map(|event| &event.kind).collect();
    assert!(events[1].notes()[0].starts_with("copied by binding b from in/"));
    assert_eq!(events[3].notes(), ["written by m from work/0@1"]);
    assert!(events[6].detail().is_some());
    assert_eq!((events[7].detail(), events[8].detail()), (None, events[6].detail()));

    broker.run("dlq redrive m").await.ok();
    broker.described("m", |module| module.counts.dead_lettered == 2).await;
    broker.run("module pause m").await.ok();
    broker.run("queue create q --on out").await.ok();
    send(&broker, "out", "k", "3").await;
    let lines: Vec<Value> = broker.run("timeline k -o json").await.ok().json();
    assert_eq!(lines[0]["waiting"][0]["deployment"], "q");
    assert_eq!(lines[0]["value"], json!({"data": "3", "bytes": 1}));
    assert!(lines.iter().any(|line| line["event"] == "attempt" && line["redriven"] == true));
    assert!(lines.iter().any(|line| line["status"] == "redriven"));
    assert_eq!(lines.last().unwrap()["next"], Value::Null);
    let shown = broker.run("timeline k --topic work").await.ok().stdout;
    assert!(shown.contains("m v1 attempt 1: done  [work/0@1]"), "{shown}");
    assert!(!shown.contains("record in out"), "{shown}");
    broker.run("timeline k --topic none").await.rejected(1, "topic none does not exist");
    broker.run("timeline k --from 3").await.rejected(1, "has no offset 3");
}

#[tokio::test]
async fn pages_add_up_to_the_whole_timeline_across_partitions() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 2).await;
    for index in 0..12 {
        let [key, partition] = [["k", "other", "k"][index % 3], ["0", "1"][index % 2]];
        let args = ["produce", "in", "0 none", "--key", key, "--partition", partition];
        broker.logmill(&args).await.ok();
    }
    let flags = "--on in --from earliest";
    broker.deploy("m", World::Consumer, &guest("scripted").await, flags).await;
    broker.settled("m").await;
    let whole = timeline(&broker, TimelineQuery::new("k")).await;
    let is_attempt = |kind: &TimelineKind| matches!(kind, TimelineKind::Attempt { .. });
    assert_eq!(whole.events.iter().filter(|event| is_attempt(&event.kind)).count(), 8);

    let mut events = Vec::new();
    let mut next = Some(TimelineQuery { max: Some(3), ..TimelineQuery::new("k") });
    let mut pages = 0;
    while let Some(query) = next {
        pages += 1;
        assert!(pages <= whole.events.len(), "the search does not end");
        let page = timeline(&broker, query.clone()).await;
        next = query.after(&page);
        events.extend(page.events);
    }
    assert!(pages > 1);
    assert_eq!(events, whole.events);
    let shown = broker.run("timeline k --max 1").await.ok().stdout;
    assert!(shown.contains("for earlier events, repeat it with --from @"), "{shown}");
}

#[tokio::test]
async fn a_token_sees_only_its_topics_and_no_texts_of_failures() {
    let broker = pipeline().await;
    let reader = broker.with_token("reader", "--allow consume --topic work").await;
    let page = timeline(&reader, TimelineQuery::new("k")).await;
    let records = summaries(&page).into_iter().filter(|summary| !summary.starts_with("m v1"));
    assert_eq!(records.collect::<Vec<_>>(), ["record in work", "record in work"]);
    for event in &page.events {
        let has_failed = matches!(event.kind, TimelineKind::Attempt { reason: Some(_), .. });
        let denial = "failure text unavailable: it needs the right to read the deployment's log";
        assert_eq!(event.kind.notes(), Vec::from_iter(has_failed.then_some(denial)));
        assert_eq!(event.kind.detail(), None);
    }
    let stranger = broker.with_token("stranger", "--allow consume --topic else").await;
    let page = timeline(&stranger, TimelineQuery { max: Some(1), ..TimelineQuery::new("k") }).await;
    assert_eq!((page.events.len(), page.next), (0, None));
    stranger.run("timeline k --topic work").await.rejected(1, "topic work");
}

#[tokio::test]
async fn a_retry_reports_that_a_restart_lost_its_text() {
    let (_, _, data) = pipeline().await.terminate().await;
    let broker = Broker::start_on(PROGRAM, &data).await;
    let page = timeline(&broker, TimelineQuery::new("k")).await;
    let [letter, last, retry] = [0, 1, 2].map(|index| &page.events[index].kind);
    assert!(letter.detail().is_some() && last.notes().is_empty(), "{page:?}");
    assert_eq!(retry.detail(), None);
    assert!(retry.notes()[0].ends_with("until it restarts"), "{retry:?}");
}

#[tokio::test]
async fn control_characters_are_escaped() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    send(&broker, "t", "k", "a\u{1b}[2J").await;
    let printed = broker.run("timeline k").await.ok().stdout;
    let found = open(&broker, "/topics/t/search").await.body;
    for shown in [printed, found] {
        assert!(shown.contains(r"a\u{1b}[2J") && !shown.contains('\u{1b}'), "{shown:?}");
    }
}

#[tokio::test]
async fn only_an_administrator_sees_a_source_in_a_deleted_topic() {
    let broker = Broker::start(PROGRAM).await;
    let component = guest("scripted").await;
    broker.deploy("m", World::Consumer, &component, "--on old --out out --from earliest").await;
    // Retention keeps only the decisions that are as new as the oldest record of a source that exists.
    broker.create_topic("new", 1).await;
    send(&broker, "new", "other", "0 drop").await;
    send(&broker, "old", "k", "0 done").await;
    broker.described("m", |module| module.counts.done == 1).await;
    let reader = broker.with_token("reader", "--allow consume").await;
    let has_writer = |page: TimelinePage| {
        matches!(page.events[0].kind, TimelineKind::Record { writer: Some(_), .. })
    };
    assert!(has_writer(timeline(&reader, TimelineQuery::new("k")).await));

    broker.deploy("m", World::Consumer, &component, "--on new --out out --yes").await;
    broker.run("topic delete old --yes").await.ok();
    assert!(has_writer(timeline(&broker, TimelineQuery::new("k")).await));
    assert!(!has_writer(timeline(&reader, TimelineQuery::new("k")).await));

    let trace = "trace out/0@0 -o json";
    assert!(broker.run(trace).await.ok().stdout.contains(r#"{"source":"#));
    assert!(!reader.run(trace).await.ok().stdout.contains(r#"{"source":"#));
}

/// Only a lower bound is checked: the machine may be busy.
#[tokio::test]
async fn scanned_bytes_count_against_the_byte_rate() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    for _ in 0..40 {
        send(&broker, "t", "other", &"x".repeat(1000)).await;
    }
    let limited = broker.with_token("limited", "--allow consume --max-bytes-per-second 8000").await;
    let started = Instant::now();
    // The first second's bytes are a burst, and a request waits only for the debt of earlier ones.
    for _ in 0..3 {
        let page = timeline(&limited, TimelineQuery::new("k")).await;
        assert!(page.events.is_empty() && page.next.is_some(), "{page:?}");
    }
    assert!(started.elapsed() >= Duration::from_secs(1), "scanned in {:?}", started.elapsed());
}

/// The values of the records, newest first.
fn values(page: &TimelinePage) -> Vec<String> {
    let values = page.events.iter().filter_map(|event| event.kind.values().1);
    values.map(|value| value.text()).collect()
}

#[tokio::test]
async fn records_that_retention_removed_are_omitted_with_their_attempts() {
    let config = Some("retention_interval_ms = 20".to_owned());
    let broker = Broker::start_with(PROGRAM, Setup { config, ..Setup::default() }).await;
    broker.create_topic("t", 1).await;
    broker.deploy("m", World::Consumer, &guest("scripted").await, "--on t --from earliest").await;
    for value in ["0 none", "1 none"] {
        send(&broker, "t", "k", value).await;
    }
    broker.described("m", |module| module.counts.done == 2).await;
    broker.run("topic alter t --retention-time 1ms --on-unprocessed drop --yes").await.ok();
    broker.starts_at("t", 2).await;
    broker.run("topic alter t --retention-time unlimited").await.ok();
    send(&broker, "t", "k", "2 none").await;
    broker.described("m", |module| module.counts.done == 3).await;

    let page = timeline(&broker, TimelineQuery::new("k")).await;
    assert_eq!(summaries(&page), ["record in t", "m v1 attempt 1: done"]);
    assert_eq!(values(&page), ["2 none"]);
    assert_eq!((page.next, page.gaps.len()), (None, 0));
    let found = open(&broker, "/topics/t/search").await.body;
    assert!(found.contains("1 matching record,") && found.contains("2 none"), "{found}");
    let found = open(&broker, "/topics/t/search?cursor=1").await.body;
    assert!(found.contains("0 more matching records"), "{found}");
}

#[tokio::test]
async fn a_corrupt_batch_is_skipped_and_reported() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    for value in ["before it", "this one rots", "after it"] {
        send(&broker, "t", "k", value).await;
    }
    let (_, _, data) = broker.terminate().await;
    damage(data.path(), b"this one rots");
    let broker = Broker::start_on(PROGRAM, &data).await;

    let page = timeline(&broker, TimelineQuery::new("k")).await;
    assert_eq!(values(&page), ["after it", "before it"]);
    assert_eq!(page.gaps, ["corrupt data in t/0 was skipped"]);
    let found = open(&broker, "/topics/t/search").await.body;
    for text in ["2 matching records", "before it", "after it", "Skipped 1 corrupt offset"] {
        assert!(found.contains(text), "{text} is missing: {found}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_client_and_the_console_cover_all_shards() {
    let cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    let cluster = Box::pin(cluster.add_balanced(&[&[], &["--console", "read-only"]], 2)).await;
    let broker = &cluster.brokers[&0];
    for shard in 0..2 {
        broker.run(&format!("topic create t{shard} --shard-offset {shard}")).await.ok();
    }
    for (topic, value) in [("t0", "a"), ("t1", "b"), ("t0", "c"), ("t1", "d")] {
        broker.logmill(&["produce", topic, value, "--key", "k"]).await.ok();
    }
    let mut found = Vec::new();
    let mut next = Some(TimelineQuery { max: Some(1), ..TimelineQuery::new("k") });
    for _ in 0..8 {
        let Some(query) = next.take() else { break };
        let page = timeline(broker, query.clone()).await;
        next = query.after(&page);
        found.extend(values(&page));
    }
    assert_eq!(next, None);
    assert_eq!(found, ["d", "c", "b", "a"]);

    until("the console covers both shards", async || {
        let page = open(broker, "/timeline?key=k").await.body;
        (page.contains("record in t0") && page.contains("record in t1")).then_some(())
    })
    .await;
    let owners = [cluster.owner_of(0).await, cluster.owner_of(1).await];
    assert_ne!(owners[0], owners[1]);
    let (local, remote) = if owners[0] == 0 { ("t0", "t1") } else { ("t1", "t0") };
    let dead_letter = use_remote_topic(broker, remote).await;

    let flags = format!("--allow consume --topic {local}");
    let stranger = broker.with_token("stranger", &flags).await;
    let topic = format!("/topics/{remote}");
    let edit = format!("{dead_letter}/edit");
    for path in [&topic, &format!("{topic}/search"), &dead_letter] {
        assert_eq!(open(&stranger, path).await.status, 403, "{path}");
    }
    assert_eq!(submit(&stranger, &topic, "key=&value=1").await.status, 403);
    assert_eq!(submit(&stranger, &edit, "value=fixed").await.status, 403);
    let read_only = &cluster.brokers[&1];
    submit(read_only, &format!("/topics/{local}"), "key=&value=1").await.rejected(403, "read-only");

    // An edit also redrives.
    let edited = submit(broker, &edit, "value=fixed").await;
    assert_eq!(edited.status, 303, "{edited:?}");
    broker.described("q", |status| status.open_dead_letters == 0).await;
}

/// Uses the console on a topic of another broker, and on its new queue `q`. Returns the path of a dead letter.
async fn use_remote_topic(broker: &Broker, topic: &str) -> String {
    let search = open(broker, &format!("/topics/{topic}/search")).await.body;
    assert!(search.contains("2 matching records"), "{search}");
    broker.run(&format!("queue create q --on {topic}")).await.ok();
    let produced = submit(broker, &format!("/topics/{topic}"), "key=k&value=forwarded").await;
    assert_eq!(produced.status, 303, "{produced:?}");
    let leased: Vec<Value> = post_to_queue(broker, "q/receive?wait=20s").await.json(200);
    let reject = format!("q/leases/{}/reject", leased[0]["lease"]["id"].as_str().unwrap());
    assert_eq!(post_to_queue(broker, &reject).await.status, 200);
    let link = "href=\"/dead-letters/q/";
    for (path, text) in [
        (format!("/topics/{topic}").as_str(), "forwarded"),
        ("/", "/deployments/q"),
        ("/deployments/q", topic),
        ("/dead-letters", "/dead-letters/q"),
        ("/dead-letters/q", link),
    ] {
        until("the page is complete", async || {
            let page = open(broker, path).await;
            let is_complete = page.status == 200 && !page.body.contains("Incomplete:");
            (is_complete && page.body.contains(text)).then_some(())
        })
        .await;
    }
    let page = open(broker, "/dead-letters/q").await.body;
    let (position, _) = page.split_once(link).unwrap().1.split_once('"').unwrap();
    let path = format!("/dead-letters/q/{position}");
    assert_eq!(open(broker, &path).await.status, 200);
    path
}
