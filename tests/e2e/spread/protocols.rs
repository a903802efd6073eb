//! HTTP and Kafka clients reach every partition of a spread topic.

use bytes::Buf as _;
use logmill_tests::kafka::{self, Api, Connection, fields};
use logmill_tests::{Broker, Cluster, HttpResponse, ObjectStore, http, until};
use serde_json::{Value, json};

use crate::PROGRAM;

const NOT_LEADER: i16 = 6;

async fn request(broker: &Broker, method: &str, query: &str, list: Option<&str>) -> HttpResponse {
    let bearer = format!("Bearer {}", broker.token());
    let mut headers = vec![("authorization", bearer.as_str())];
    headers.extend(list.map(|_| ("content-type", "application/x-ndjson")));
    let body = list.unwrap_or(if method == "POST" { "single" } else { "" });
    http(broker, &format!("{method} /topics/t/records{query}"), &headers, body.as_bytes()).await
}

/// The number of records in each partition.
async fn counts(broker: &Broker) -> Vec<usize> {
    let mut counts = Vec::new();
    for partition in 0..4 {
        let read = request(broker, "GET", &format!("?partition={partition}"), None).await;
        counts.push(read.json::<Value>(200).len());
    }
    counts
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_and_kafka_clients_reach_every_partition() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 4).await;
    // A shard that changes its owner would fail requests.
    until("each broker leads two partitions", async || {
        let mut owners = Vec::new();
        for shard in 0..4 {
            owners.push(cluster.owner_of(shard).await);
        }
        (owners.iter().filter(|owner| **owner == 0).count() == 2).then_some(())
    })
    .await;
    cluster.brokers[&0].run("topic create t --partitions 4").await.ok();
    let mut total = 0;
    for broker in cluster.brokers.values() {
        for key in 0..16 {
            let response = request(broker, "POST", &format!("?key=k{key}"), None).await;
            let position = response.json::<Value>(200).remove(0);
            let query = format!("?partition={}&from={}", position["partition"], position["offset"]);
            let read = request(broker, "GET", &query, None).await.json::<Value>(200);
            assert_eq!(read.len(), 1, "{position}");
            assert_eq!(read[0]["key"], format!("k{key}"));
        }
        let line = |key| json!({"key": format!("k{key}"), "value": "listed"}).to_string();
        let list = (0..16).map(line).collect::<Vec<_>>().join("\n");
        let response = request(broker, "POST", "", Some(&list)).await;
        assert_eq!(response.json::<Value>(200)[0]["records"], 16);
        total += 32;
        // The response has waited until all shards have their records.
        let counts = counts(broker).await;
        assert_eq!(counts.iter().sum::<usize>(), total);
        assert!(!counts.contains(&0), "{counts:?}");
        request(broker, "GET", "", None).await.rejected(400, "choose one");
    }
    for (number, broker) in &cluster.brokers {
        check_kafka(broker).await;
        let name = format!("kafka{number}");
        let create = fields().i32(1).string(&name).i32(4).i16(1).i32(0).i32(0).i32(0);
        let mut connection = Connection::authenticated(broker, "").await;
        connection.call(Api::CreateTopics, 0, &create).await;
        let created = broker.admin().await.topic(name.parse().unwrap()).await.unwrap();
        assert_eq!(created.shards.len(), 4, "any broker spreads a new topic");
    }
    let first = &cluster.brokers[&cluster.owner_of(0).await];
    check_reused_idempotency_keys(first).await;
    check_full_partition(first).await;
}

/// The original of a duplicate may be in a shard of another broker.
async fn check_reused_idempotency_keys(broker: &Broker) {
    broker.run("topic create once --partitions 4 --dedupe-window 1h --dedupe-scope key").await.ok();
    let bearer = format!("Bearer {}", broker.token());
    let headers = [("authorization", bearer.as_str()), ("idempotency-key", "1")];
    for key in 0..8 {
        let post = format!("POST /topics/once/records?key=k{key}");
        for (value, status) in [("10", 200), ("10", 200), ("9999", 422)] {
            assert_eq!(http(broker, &post, &headers, value.as_bytes()).await.status, status);
        }
    }
}

/// The controller shard accepts a list, although its records for another shard must wait.
async fn check_full_partition(first: &Broker) {
    first
        .run("topic create full --partitions 2 --retention-bytes 1KiB --on-full reject")
        .await
        .ok();
    let bearer = format!("Bearer {}", first.token());
    let headers = [("authorization", bearer.as_str()), ("content-type", "application/x-ndjson")];
    let filler = [b'x'; 2000];
    let filled = http(first, "POST /topics/full/records?partition=1", &headers[..1], &filler).await;
    assert_eq!(filled.status, 200, "{filled:?}");
    let line = |key| json!({"key": format!("k{key}"), "value": "x"}).to_string();
    let list = (0..16).map(line).collect::<Vec<_>>().join("\n");
    let post = async || http(first, "POST /topics/full/records", &headers, list.as_bytes()).await;
    assert_eq!(post().await.json::<Value>(202)[0]["records"], 16);
    post().await.rejected(507, "no record was stored");
    first.run("topic alter full --retention-bytes 1GiB").await.ok();
    let admin = first.admin().await;
    until("the accepted records have arrived", async || {
        (admin.topic("full".parse().unwrap()).await.unwrap().records() == 17).then_some(())
    })
    .await;
}

/// Whether Metadata names this broker as the leader of each partition.
async fn led_partitions(broker: &Broker, connection: &mut Connection) -> Vec<bool> {
    let mut response = connection.call(Api::Metadata, 0, &fields().i32(1).string("t")).await;
    let address = broker.connection().kafka.as_ref().unwrap();
    let mut own = None;
    for _ in 0..response.get_i32() {
        let id = response.get_i32();
        kafka::string(&mut response);
        if address.ends_with(&format!(":{}", response.get_i32())) {
            own = Some(id);
        }
    }
    assert_eq!((response.get_i32(), response.get_i16()), (1, 0));
    kafka::string(&mut response);
    let mut led = Vec::new();
    for _ in 0..response.get_i32() {
        response.advance(2 + 4);
        led.push(Some(response.get_i32()) == own);
        // One replica, which is in sync.
        response.advance(16);
    }
    led
}

async fn check_kafka(broker: &Broker) {
    let mut connection = Connection::authenticated(broker, "").await;
    let led = until("the broker leads two partitions", async || {
        let mut connection = Connection::authenticated(broker, "").await;
        let led = led_partitions(broker, &mut connection).await;
        (led.iter().filter(|is_led| **is_led).count() == 2).then_some(led)
    })
    .await;
    let single = kafka::produce("t", -1, -1, &kafka::record("kafka", &[]));
    let batch = &single.0[8 + fields().partition("t").0.len()..];
    let mut produce = fields().raw(&single.0[..8]).i32(1).string("t").i32(4);
    let mut fetch = fields().i32(-1).i32(0).i32(1).i32(4 << 20).raw(&[0]).i32(1).string("t").i32(4);
    for partition in 0..4 {
        produce = produce.i32(partition).raw(batch);
        fetch = fetch.i32(partition).i64(0).i32(1 << 20);
    }
    let topic_bytes = fields().i32(1).string("t").i32(4).0.len();
    let mut acks = connection.call(Api::Produce, 3, &produce).await.slice(topic_bytes..);
    let mut fetched = connection.call(Api::Fetch, 4, &fetch).await.slice(4 + topic_bytes..);
    for (partition, is_led) in (0..4).zip(led) {
        let expected = (partition, if is_led { 0 } else { NOT_LEADER });
        assert_eq!((acks.get_i32(), acks.get_i16()), expected);
        acks.advance(16);
        assert_eq!((fetched.get_i32(), fetched.get_i16()), expected);
        fetched.advance(20);
        let length = fetched.get_u32() as usize;
        let records = fetched.split_to(length);
        assert_eq!(records.windows(5).any(|bytes| bytes == b"kafka"), is_led);
    }
}
