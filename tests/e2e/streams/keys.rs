//! The entries of a key are shared by all sources, and stay in one lane.

use logmill_client::Record;
use logmill_model::Partitioner;
use logmill_tests::{HttpResponse, http, record, within};
use serde_json::{Value, json};

use super::fixture::{Fixture, GATED, TIMED, find_key, of_key, parked, timed};

const KEYS: usize = 20;

fn counts() -> impl Iterator<Item = Record> {
    (0..KEYS).map(|index| record(&format!("k{index}"), "count n"))
}

async fn get(fixture: &Fixture, path: &str) -> HttpResponse {
    let bearer = format!("Bearer {}", fixture.token());
    let request = format!("GET /modules/s/state{path}");
    http(fixture, &request, &[("authorization", bearer.as_str())], b"").await
}

#[tokio::test]
async fn a_key_has_one_state_across_topics_added_partitions_and_producers() {
    let fixture = Fixture::start(&[("a", 2), ("b", 4)]).await;
    fixture.deploy_script("--on a b").await;
    fixture.send_all("a", counts()).await;
    fixture.send_all("b", counts()).await;
    for (topic, before) in [("a", 2), ("b", 4)] {
        fixture.run(&format!("topic alter {topic} --partitions {} --yes", 2 * before)).await.ok();
        let acks = fixture.send_all(topic, counts()).await;
        assert!(acks.iter().any(|ack| ack.partition >= before), "some keys have moved");
    }
    let outputs = fixture.outputs(4 * KEYS).await;
    for index in 0..KEYS {
        assert_eq!(of_key(&outputs, &format!("k{index}")), ["n=1", "n=2", "n=3", "n=4"]);
    }

    // By default, librdkafka sends this key to the other lane.
    let key = find_key(|key| {
        Partitioner::Crc32.partition(key, 2) != Partitioner::Murmur2.partition(key, 2)
    });
    let partition = Partitioner::Crc32.partition(key.as_bytes(), 4);
    let producer = fixture.client.producer("a".parse().unwrap()).await.unwrap();
    let delivery = producer.send_to(partition, record(&key, "count n")).await.unwrap();
    let offset = within("an ack", delivery.wait()).await.unwrap().offset;
    let halted = fixture.described("s", |found| found.has_halted_lanes()).await;
    assert_eq!((halted.counts.done, halted.counts.retried), (4 * KEYS as u64, 0));
    let status = fixture.run("status").await.stdout;
    let position = format!("a/{partition} offset {offset}");
    for part in [position.as_str(), "partitioner=murmur2_random", "--misplaced-keys dead-letter"] {
        assert!(status.contains(part), "{part}: {status}");
    }
    assert_eq!(fixture.ask("b", record(&key, "count n")).await, format!("{key} n=5"));

    fixture.deploy_script("--misplaced-keys dead-letter").await;
    let (letters, details) = fixture.dead_letters(1).await;
    assert_eq!(letters, ["rejected: count n"]);
    assert!(details[0].contains("as by crc32, but earlier keys by murmur2"), "{details:?}");
    fixture.send_all("a", counts()).await;
    assert_eq!(fixture.settled("s").await.counts.done, 5 * KEYS as u64 + 1);
    assert_eq!(fixture.entries(&key).await, ["n=6"]);
}

#[tokio::test]
async fn entries_are_scanned_expired_and_queried_by_key() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED} --max-attempts 1")).await;
    let script = [
        timed("k", 0, "set x/c 3; set x/a 1; set x/d 4; set y 5; set x/t 6 event 100"),
        timed("k2", 0, "set x/other 7; scan x/ 10"),
        // A scan includes the changes of its own call, and none of a failed one.
        timed("k", 0, "set x/b 2; delete x/d; scan x/ 3"),
        timed("k", 100, "set x/failed 8; fail 1"),
        timed("k", 101, "get x/t"),
        timed("k", 101, "get x/t; scan x/ 10"),
        Record { key: None, ..timed("", 101, "get x/a") },
        Record { key: None, ..timed("", 101, "say unkeyed") },
    ];
    fixture.send_all("in", script).await;
    let expected = [
        "k2 [x/other]",
        "k [x/a,x/b,x/c][x/t]",
        "k x/t=6",
        "k x/t=-",
        "k [x/a,x/b,x/c]",
        "- unkeyed",
    ];
    assert_eq!(fixture.outputs(6).await, expected);
    let (letters, _) = fixture.dead_letters(2).await;
    assert_eq!(letters, ["error: set x/failed 8; fail 1", "missing-key: get x/a"]);
    get(&fixture, "/k?processed=in/0@3").await.rejected(422, "dead-lettered in/0@3");

    fixture.run("module pause s").await.ok();
    let offset = fixture.send("in", timed("k", 101, "timer t event 500 say due")).await.offset;
    let path = format!("/k?entry=t&processed=in/0@{offset}");
    get(&fixture, &format!("{path}&wait=1ms")).await.rejected(503, "not processed");
    let path = format!("{path}&wait=30s");
    let (response, resumed) = tokio::join!(get(&fixture, &path), fixture.run("module resume s"));
    resumed.ok();
    let timer = json!({
        "lane": 0, "key": "k", "name": "t", "value": "say due", "raw": true,
        "due": {"time": "event", "at_ts": 500, "timer": true},
    });
    assert_eq!(response.json::<Value>(200), [timer]);
    for (path, expected) in [
        ("/k?entry-prefix=x/", &["x/a", "x/b", "x/c"][..]),
        ("?prefix=k", &["t", "x/a", "x/b", "x/c", "y", "x/other"][..]),
        ("/k?entry-prefix=z", &[][..]),
        ("/k3?entry-prefix=x/", &[][..]),
    ] {
        let lines: Vec<Value> = get(&fixture, path).await.json(200);
        let names = Vec::from_iter(lines.iter().map(|line| line["name"].as_str().unwrap()));
        assert_eq!(names, expected);
    }
    get(&fixture, "/k3").await.rejected(404, "unknown key");
    get(&fixture, "/k?entry=z").await.rejected(404, "unknown key");
    assert_eq!(fixture.run("module state s get k --entry-prefix z -o json").await.ok().stdout, "");
    fixture.run("module state s get k --entry z").await.rejected(1, "no such entry");
}

#[tokio::test]
async fn an_entry_is_shown_by_its_readable_name_and_found_by_either_name() {
    let stored = "week/00000001485752400000";
    let readable = "week/2017-01-30T05:00:00Z";
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script("--on in").await;
    fixture.send("in", record("k", format!("set {stored} 7; set issue/#3 8; say done"))).await;
    fixture.outputs(1).await;

    for (name, expected) in [
        (stored, format!("{readable}  7")),
        (readable, format!("{readable}  7")),
        // A stored name may look like a readable one.
        ("issue/#3", "issue/#3  8".to_owned()),
    ] {
        let shown = fixture.run(&format!("module state s get k --entry {name}")).await.ok().stdout;
        assert_eq!(shown.trim(), format!("lane 0  k  {expected}"));
    }
    let json = fixture.run("module state s get k -o json").await.ok().stdout;
    assert!(json.contains(stored), "{json}");
}

#[tokio::test]
async fn a_query_names_lanes_by_number_and_selects_them_by_source() {
    let fixture = Fixture::start(&[("a", 2), ("b", 4)]).await;
    fixture.deploy_script("--on a b").await;
    let key = find_key(|key| Partitioner::Murmur2.partition(key, 4) == 3);
    fixture.ask("b", record(&key, "count n")).await;
    let entry = json!({"lane": 1, "key": key, "name": "n", "value": 1});
    for (query, is_selected) in [
        ("topic=a", true),
        ("partition=1", true),
        ("topic=b&partition=3", true),
        ("topic=b&partition=2", false),
        ("topic=a&partition=3", false),
    ] {
        let lines: Vec<Value> = get(&fixture, &format!("?{query}")).await.json(200);
        assert_eq!(lines, Vec::from_iter(is_selected.then(|| entry.clone())), "{query}");
    }
    get(&fixture, "?topic=out").await.rejected(400, "s has no lanes of topic out");
    let printed = fixture.run("module state s ls --topic b").await.ok();
    assert_eq!(printed.stdout, format!("lane 1  {key}  n  1\n"));
}

#[tokio::test]
async fn a_key_keeps_its_order_across_topics_under_retries_and_a_kill() {
    let fixture = Fixture::start(&[("a", 1), ("b", 1)]).await;
    fixture.deploy_script(&format!("--on a b {GATED} --backoff fixed:1ms")).await;
    let steps =
        [("b", "gate open"), ("a", ""), ("b", "fail 2"), ("a", "trap 1"), ("a", ""), ("b", "")];
    for (index, (topic, step)) in steps.into_iter().enumerate() {
        fixture.send(topic, record("k", format!("count n; {step}; say {index}"))).await;
    }
    assert_eq!(fixture.ask("a", record("other", "say passes")).await, "other passes");
    let waiting = fixture.described("s", |found| parked(found) == 6).await;
    let now = waiting.stream_lanes[0].processing_time.unwrap();

    let fixture = fixture.restart_at(now.plus_ms(1000)).await;
    fixture.send("gates", record("open", "")).await;
    let expected = (0..6).flat_map(|index| [format!("n={}", index + 1), index.to_string()]);
    assert_eq!(of_key(&fixture.outputs(13).await, "k"), Vec::from_iter(expected));
}
