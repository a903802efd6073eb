//! A partition holds as many leased or parked records as fit in memory: a million with `LOGMILL_SOAK`.

use logmill_client::{LaneDescription, Record, RecordBatch, World};
use logmill_tests::amqp::{Connection, Message, consumer, durable, passive, queue};
use logmill_tests::{Broker, Connector, Setup, guest, record, soaks};

use crate::PROGRAM;

const BATCH_RECORDS: u32 = 1000;

/// Produces records of 1 KiB, each with its own key. Returns their number.
async fn fill(broker: &Connector, topic: &str, script: &str) -> u32 {
    let records = if soaks() { 1_000_000 } else { 42_000 };
    let client = broker.client().await;
    let producer = client.producer(topic.parse().unwrap()).await.unwrap();
    for first in (0..records).step_by(BATCH_RECORDS as usize) {
        let numbered = |number: u32| record(&number.to_string(), format!("{number} {script:1024}"));
        let batch: Vec<Record> = (first..first + BATCH_RECORDS).map(numbered).collect();
        let batch = RecordBatch::from_records(&batch).unwrap();
        producer.send_batch(0, batch).await.unwrap().wait().await.unwrap();
    }
    records
}

/// Waits until a count of the only lane reaches `target`, for as long as it approaches it.
async fn reach(broker: &Connector, name: &str, target: u64, count: fn(&LaneDescription) -> u64) {
    let mut distance = u64::MAX;
    while distance > 0 {
        let left = |lanes: &[LaneDescription]| count(&lanes[0]).abs_diff(target);
        distance = left(&broker.described(name, |found| left(&found.lanes) < distance).await.lanes);
    }
}

/// Receives the messages of `fill` in order, and acknowledges none.
async fn hold(client: &mut Connection, records: u32, is_redelivered: bool) {
    client.call(consumer("q")).await;
    for number in 0..records {
        let message: Message = client.message().await;
        assert!(message.text().starts_with(&format!("{number} ")), "{number}");
        assert_eq!(message.redelivered, is_redelivered);
    }
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_unacknowledged_messages_do_not_stop_their_queue() {
    let broker = Broker::start_with(PROGRAM, Setup::default().with_amqp()).await;
    let mut other = Connection::open(&broker).await;
    other.call(durable("q", &[])).await;
    let records = fill(&broker, "q", "").await;
    let mut holder = Connection::open(&broker).await;
    hold(&mut holder, records, false).await;
    other.publish("", "q", "next").await;
    let next = holder.message().await;
    holder.ack(&next);
    assert_eq!(holder.call(passive("q")).await.message_count, 0);
    reach(&broker, "q", records.into(), |lane| lane.in_flight).await;

    // The end of the session returns them all.
    let data = broker.kill().await;
    let broker = Broker::start_with(PROGRAM, Setup::on(&data).with_amqp()).await;
    let mut holder = Connection::open(&broker).await;
    hold(&mut holder, records, true).await;
    drop(holder);
    reach(&broker, "q", records.into(), |lane| lane.parked).await;
    let mut other = Connection::open(&broker).await;
    let purged = other.call(queue::Purge { queue: "q".into(), nowait: false }).await;
    assert_eq!(purged.message_count, records);
    assert_eq!(broker.describe("q").await.lag(), 0);
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_parked_records_do_not_stop_the_other_keys_of_a_module() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let flags = "--on in --out out --order key --backoff fixed:1h";
    broker.deploy("c", World::Consumer, &component, flags).await;
    let records = u64::from(fill(&broker, "in", "retry").await);
    reach(&broker, "c", records, |lane| lane.parked).await;

    let data = broker.kill().await;
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.produce("in", &["next done"]).await;
    let found = broker.described("c", |found| found.counts.done == 1).await;
    assert_eq!((found.lanes[0].parked, found.counts.retried), (records, records));

    broker.run("module reset c --to latest --yes").await.ok();
    let data = broker.kill().await;
    let broker = Broker::start_on(PROGRAM, &data).await;
    assert_eq!(broker.settled("c").await.lanes[0].parked, 0);
}

#[tokio::test]
async fn a_queue_at_its_share_of_the_budget_waits_and_leaves_room_for_others() {
    // Four fifths of this are 100 records, and the worker counts as one.
    let config = Some("delivery_memory = \"50000B\"".to_owned());
    let broker =
        Broker::start_with(PROGRAM, Setup { config, ..Setup::default() }.with_amqp()).await;
    let mut clients = Vec::new();
    for name in ["first", "second"] {
        let mut client = Connection::open(&broker).await;
        client.call(durable(name, &[])).await;
        broker.produce(name, &["m"; 200]).await;
        client.call(consumer(name)).await;
        client.message().await;
        let is_full = |why: &String| why.contains("delivery_memory");
        broker.described(name, |found| found.lanes[0].waiting.iter().any(is_full)).await;
        clients.push(client);
    }
    assert!((99..=100).contains(&broker.describe("first").await.lanes[0].in_flight));
    assert!(broker.describe("second").await.lanes[0].in_flight <= 20);
    clients[0].call(queue::Delete { queue: "first".into(), ..Default::default() }).await;
    broker.described("second", |found| found.lanes[0].in_flight >= 99).await;
}
