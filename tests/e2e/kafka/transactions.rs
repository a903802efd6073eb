//! Kafka's transactions, tested with raw requests. `applications.rs` uses real clients.

mod applications;
mod raw;

use std::time::{Duration, Instant};

use logmill_client::World;
use logmill_tests::kafka::{Connection, record};
use logmill_tests::{Broker, Cluster, DataDir, ObjectStore, guest, until};

use self::raw::{COMMITTED, Producer, UNCOMMITTED, batches, fetched, group_offset, latest};
use crate::PROGRAM;

const REQUEST_TIMED_OUT: i16 = 7;
const ILLEGAL_GENERATION: i16 = 22;
const UNKNOWN_MEMBER_ID: i16 = 25;
const TOPIC_AUTHORIZATION_FAILED: i16 = 29;
const GROUP_AUTHORIZATION_FAILED: i16 = 30;
const OUT_OF_ORDER_SEQUENCE_NUMBER: i16 = 45;
const INVALID_PRODUCER_EPOCH: i16 = 47;
const INVALID_TXN_STATE: i16 = 48;
const INVALID_TRANSACTION_TIMEOUT: i16 = 50;
const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: i16 = 53;
const INVALID_RECORD: i16 = 87;
const UNSTABLE_OFFSET_COMMIT: i16 = 88;
const PRODUCER_FENCED: i16 = 90;

/// A broker with the topic `t`, the producer `p`, and another connection.
async fn start() -> (Broker, Producer, Connection) {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let producer = Producer::start(&broker, "p").await;
    let kafka = Connection::authenticated(&broker, "").await;
    (broker, producer, kafka)
}

/// One broker with the topic `t` in the controller shard, and `far` in the second.
async fn start_two_shards() -> Cluster {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 2).await;
    cluster.brokers[&0].run("topic create t").await.ok();
    cluster.brokers[&0].run("topic create far --shard-offset 1").await.ok();
    cluster
}

/// Waits until no transaction is open in a topic.
async fn wait_until_stable(kafka: &mut Connection, topic: &str) {
    until("the transaction ends", async || {
        let stable = latest(kafka, topic, COMMITTED).await;
        (stable == latest(kafka, topic, UNCOMMITTED).await).then_some(())
    })
    .await;
}

#[tokio::test]
async fn the_isolation_level_selects_the_records_and_the_latest_offset() {
    let (broker, mut producer, mut kafka) = start().await;
    producer.write("t", "a").await;
    assert_eq!(kafka.produce("t", &record("plain", &[])).await, 0);
    assert_eq!(latest(&mut kafka, "t", COMMITTED).await, 0);
    assert_eq!(latest(&mut kafka, "t", UNCOMMITTED).await, 2);
    assert!(batches(&mut kafka, "t", COMMITTED).await.is_empty());
    assert_eq!(fetched(&mut kafka, "t", UNCOMMITTED).await, ["a", "plain"]);
    assert_eq!(producer.commit().await, 0);
    assert_eq!(fetched(&mut kafka, "t", COMMITTED).await, ["a", "plain"]);

    producer.write("t", "b").await;
    assert_eq!(latest(&mut kafka, "t", COMMITTED).await, 3);
    assert_eq!(producer.abort().await, 0);
    producer.write("t", "c").await;
    assert_eq!(producer.commit().await, 0);
    assert_eq!(latest(&mut kafka, "t", COMMITTED).await, 7);
    assert_eq!(fetched(&mut kafka, "t", COMMITTED).await, ["a", "plain", "c"]);
    assert_eq!(broker.values("t").await, ["a", "plain", "c"]);

    let all = batches(&mut kafka, "t", UNCOMMITTED).await;
    let texts: Vec<_> = all.iter().map(|batch| batch.text.as_str()).collect();
    assert_eq!(texts, ["a", "plain", "COMMIT", "b", "ABORT", "c", "COMMIT"]);
    for batch in all {
        let expected = (batch.text != "plain").then_some((producer.id, producer.epoch));
        assert_eq!(batch.producer, expected, "{batch:?}");
    }
}

#[tokio::test]
async fn a_second_registration_fences_the_producer_and_aborts_its_transaction() {
    let (broker, mut old, mut kafka) = start().await;
    old.write("t", "old").await;
    let mut new = Producer::start(&broker, "p").await;
    assert!(new.id == old.id && new.epoch > old.epoch);
    assert_eq!(old.produce("t", "late").await.0, INVALID_PRODUCER_EPOCH);
    new.write("t", "new").await;
    assert_eq!(old.produce("t", "late").await.0, INVALID_PRODUCER_EPOCH);
    assert_eq!(old.add("t").await, PRODUCER_FENCED);
    assert_eq!(old.add_group().await, PRODUCER_FENCED);
    assert_eq!(old.commit().await, PRODUCER_FENCED);
    assert_eq!(new.commit().await, 0);
    assert_eq!(fetched(&mut kafka, "t", COMMITTED).await, ["new"]);
    let marker = batches(&mut kafka, "t", UNCOMMITTED).await.remove(1);
    assert_eq!((marker.text.as_str(), marker.producer), ("ABORT", Some((old.id, old.epoch + 1))));
}

#[tokio::test]
async fn a_timeout_aborts_the_transaction_and_bumps_the_epoch() {
    let (_broker, mut producer, mut kafka) = start().await;
    for timeout_ms in [-1, 0, i32::MAX] {
        assert_eq!(producer.register(timeout_ms).await, INVALID_TRANSACTION_TIMEOUT);
    }
    assert_eq!(producer.register(300).await, 0);
    let epoch = producer.epoch;
    assert_eq!(producer.add("t").await, 0);
    let error = until("the transaction times out", async || {
        Some(producer.produce("t", "slow").await.0).filter(|error| *error != 0)
    })
    .await;
    assert_eq!((error, producer.commit().await), (INVALID_PRODUCER_EPOCH, PRODUCER_FENCED));
    assert_eq!(producer.register(600_000).await, 0);
    assert_eq!(producer.epoch, epoch + 2);
    producer.write("t", "next").await;
    assert_eq!(producer.commit().await, 0);
    assert_eq!(fetched(&mut kafka, "t", COMMITTED).await, ["next"]);
}

#[tokio::test]
async fn the_gap_that_a_retriable_error_leaves_is_retriable_too() {
    let (broker, mut producer, _) = start().await;
    producer.write("t", "stored").await;
    broker.run("binding create b --on t --out copies").await.ok();
    broker.run("module pause b").await.ok();
    assert_eq!(producer.produce("t", "blocked").await.0, REQUEST_TIMED_OUT);
    broker.run("module resume b").await.ok();
    producer.skip_sequence("t");
    assert_eq!(producer.produce("t", "pipelined").await.0, REQUEST_TIMED_OUT);
}

/// librdkafka does not reuse the sequences of a rejected batch, and bumps its epoch only after this error.
#[tokio::test]
async fn a_sequence_gap_outlasts_an_abort_until_the_producer_bumps_its_epoch() {
    let (_broker, mut producer, mut kafka) = start().await;
    producer.skip_sequence("t");
    producer.write("t", "aborted").await;
    producer.skip_sequence("t");
    assert_eq!(producer.abort().await, 0);
    assert_eq!(producer.add("t").await, 0);
    assert_eq!(producer.produce("t", "gap").await.0, OUT_OF_ORDER_SEQUENCE_NUMBER);
    assert_eq!(producer.abort().await, 0);
    producer.bump_epoch().await;
    producer.write("t", "committed").await;
    assert_eq!(producer.commit().await, 0);
    assert_eq!(fetched(&mut kafka, "t", COMMITTED).await, ["committed"]);
}

#[tokio::test]
async fn records_are_accepted_only_for_the_partitions_of_an_open_transaction() {
    let (broker, mut producer, mut kafka) = start().await;
    broker.create_topic("other", 1).await;
    assert_eq!(producer.produce("t", "early").await.0, INVALID_TXN_STATE);
    assert_eq!(producer.commit().await, INVALID_TXN_STATE);
    producer.write("t", "a").await;
    assert_eq!(producer.produce("other", "unregistered").await.0, INVALID_TXN_STATE);
    // A client repeats EndTxn if the response is lost.
    assert_eq!((producer.commit().await, producer.commit().await), (0, 0));
    assert_eq!(producer.abort().await, INVALID_TXN_STATE);
    assert_eq!(producer.produce("t", "late").await.0, INVALID_TXN_STATE);
    producer.write("other", "b").await;
    assert_eq!(producer.produce("t", "late").await.0, INVALID_TXN_STATE);
    assert_eq!(fetched(&mut kafka, "t", UNCOMMITTED).await, ["a"]);
    assert_eq!(fetched(&mut kafka, "other", UNCOMMITTED).await, ["b"]);
}

#[tokio::test]
async fn offsets_need_a_current_member_and_are_unstable_until_the_transaction_ends() {
    let (_broker, mut producer, mut kafka) = start().await;
    let (generation, member) = kafka.join("g", "t", b"").await.unwrap();
    assert_eq!(producer.add_offset(generation, &member, 1).await, INVALID_TXN_STATE);
    assert_eq!(producer.add_group().await, 0);
    assert_eq!(producer.add_offset(generation + 1, &member, 2).await, ILLEGAL_GENERATION);
    assert_eq!(producer.add_offset(generation, "stranger", 3).await, UNKNOWN_MEMBER_ID);
    assert_eq!(group_offset(&mut kafka, true).await, Ok(-1));
    assert_eq!(producer.add_offset(generation, &member, 4).await, 0);
    assert_eq!(group_offset(&mut kafka, true).await, Err(UNSTABLE_OFFSET_COMMIT));
    assert_eq!(group_offset(&mut kafka, false).await, Ok(-1));
    assert_eq!(producer.commit().await, 0);
    assert_eq!(group_offset(&mut kafka, true).await, Ok(4));

    assert_eq!(producer.add_group().await, 0);
    assert_eq!(producer.add_offset(-1, "", 5).await, 0);
    assert_eq!(group_offset(&mut kafka, true).await, Err(UNSTABLE_OFFSET_COMMIT));
    assert_eq!(producer.abort().await, 0);
    assert_eq!(group_offset(&mut kafka, true).await, Ok(4));
}

#[tokio::test]
async fn open_and_aborted_transactions_survive_a_kill() {
    let (broker, mut producer, _) = start().await;
    producer.write("t", "aborted").await;
    assert_eq!(producer.abort().await, 0);
    producer.write("t", "before").await;
    assert_eq!((producer.add_group().await, producer.add_offset(-1, "", 7).await), (0, 0));

    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    producer.kafka = Connection::authenticated(&broker, "").await;
    assert_eq!(latest(&mut kafka, "t", COMMITTED).await, 2);
    assert!(fetched(&mut kafka, "t", COMMITTED).await.is_empty());
    assert_eq!(group_offset(&mut kafka, true).await, Err(UNSTABLE_OFFSET_COMMIT));
    assert_eq!(producer.produce("t", "after").await.0, 0);
    assert_eq!(producer.commit().await, 0);

    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    assert_eq!(fetched(&mut kafka, "t", COMMITTED).await, ["before", "after"]);
    assert_eq!(group_offset(&mut kafka, true).await, Ok(7));
}

#[tokio::test]
async fn the_copies_of_a_binding_join_the_transaction() {
    let (broker, mut producer, mut kafka) = start().await;
    broker.create_topic("copies", 1).await;
    broker.run("binding create all --on t --out copies").await.ok();
    producer.write("t", "aborted").await;
    assert_eq!(latest(&mut kafka, "copies", UNCOMMITTED).await, 1);
    assert_eq!(latest(&mut kafka, "copies", COMMITTED).await, 0);
    assert_eq!(producer.abort().await, 0);
    producer.write("t", "committed").await;
    assert_eq!(latest(&mut kafka, "copies", COMMITTED).await, 2);
    assert_eq!(producer.commit().await, 0);
    assert_eq!(broker.values("copies").await, ["committed"]);
}

#[tokio::test]
async fn copies_without_a_key_stay_in_the_shard_of_their_transactional_record() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 2).await;
    let broker = &cluster.brokers[&0];
    broker.run("topic create t --partitions 2").await.ok();
    broker.run("topic create copies --partitions 2").await.ok();
    broker.run("binding create all --on t --out copies").await.ok();
    let mut producer = Producer::start(broker, "p").await;
    let values: Vec<_> = (0..16).map(|number| number.to_string()).collect();
    for value in &values {
        producer.write("t", value).await;
    }
    assert_eq!(producer.commit().await, 0);
    wait_until_stable(&mut producer.kafka, "copies").await;
    assert_eq!(fetched(&mut producer.kafka, "copies", COMMITTED).await, values);
}

#[tokio::test]
async fn the_end_of_a_transaction_waits_for_the_markers_in_other_shards() {
    const COMPLETION_WAIT: Duration = Duration::from_secs(1);
    let cluster = start_two_shards().await;
    let mut producer = Producer::start(&cluster.brokers[&0], "p").await;
    for count in 1..=10 {
        producer.write("far", "a").await;
        let began = Instant::now();
        assert_eq!(producer.commit().await, 0);
        let has_given_up = began.elapsed() >= COMPLETION_WAIT;
        let stable = latest(&mut producer.kafka, "far", COMMITTED).await;
        assert!(stable == 2 * count || has_given_up, "{stable} after {count} transactions");
    }
}

#[tokio::test]
async fn a_record_finds_the_rows_of_its_transaction_and_does_not_wait_for_an_open_one() {
    let cluster = start_two_shards().await;
    let broker = &cluster.brokers[&0];
    for topic in ["near", "out"] {
        broker.run(&format!("topic create {topic}")).await.ok();
    }
    let flags = "--on t --out out --table near --table far --from earliest";
    broker.deploy("s", World::Consumer, &guest("stream").await, flags).await;
    broker.running("s").await;
    let outputs = async |count: usize| {
        until("the module has looked up the rows", async || {
            Some(broker.values("out").await).filter(|values| values.len() >= count)
        })
        .await
    };
    let mut producer = Producer::start(broker, "p").await;
    let mut expected = Vec::new();
    for number in 0..10 {
        for table in ["near", "far"] {
            producer.write_keyed(table, table, &number.to_string()).await;
            expected.push(format!("k {table}={number}"));
        }
        producer.write_keyed("t", "k", "lookup near near; lookup far far").await;
        assert_eq!(producer.commit().await, 0);
        assert_eq!(outputs(expected.len()).await, expected);
    }

    // An open transaction hides its rows, and those behind it.
    let mut other = Producer::start(broker, "other").await;
    for table in ["near", "far"] {
        other.write_keyed(table, table, "open").await;
        producer.write_keyed(table, table, "behind").await;
        expected.push(format!("k {table}=9"));
    }
    producer.write_keyed("t", "k", "lookup near near; lookup far far").await;
    assert_eq!(producer.commit().await, 0);
    assert_eq!(outputs(expected.len()).await, expected);
}

#[tokio::test]
async fn writes_that_an_abort_could_not_undo_are_rejected() {
    let cluster = start_two_shards().await;
    let broker = &cluster.brokers[&0];
    for topic in ["deduped --dedupe-window 5m", "bound", "routed", "later"] {
        broker.run(&format!("topic create {topic}")).await.ok();
    }
    broker.run("binding create near --on bound --out deduped").await.ok();
    broker.run("binding create away --on t --out far").await.ok();
    broker.deploy("r", World::Router, &guest("scripted").await, "--on routed --out later").await;
    broker.running("r").await;
    let mut producer = Producer::start(broker, "p").await;
    for (topic, reason) in [
        ("deduped", "dedupe window"),
        ("bound", "dedupe window"),
        ("routed", "be delayed"),
        ("t", "another shard"),
    ] {
        assert_eq!(producer.add(topic).await, 0);
        let (error, text) = producer.produce(topic, "0 later 60000").await;
        assert!(error == INVALID_RECORD && text.contains(reason), "{topic}: {error} {text}");
        assert_eq!(latest(&mut producer.kafka, topic, UNCOMMITTED).await, 0);
        let parts = ["rejected a transactional batch", &format!("topic={topic} "), reason];
        let is_warning = |line: &str| parts.iter().all(|part| line.contains(*part));
        until("the broker logs the reason", async || {
            broker.stderr().lines().any(is_warning).then_some(())
        })
        .await;
    }
    assert_eq!(producer.abort().await, 0);
}

/// The backup lacks the later records of the transaction.
#[tokio::test]
async fn a_transaction_that_is_open_in_the_backup_of_a_standalone_broker_is_restored_as_aborted() {
    let (broker, mut producer, _) = start().await;
    producer.write("t", "before").await;
    let backup = broker.back_up().await;
    producer.write("t", "after").await;

    let restored = Broker::start_on(PROGRAM, &backup).await;
    producer.kafka = Connection::authenticated(&restored, "").await;
    assert_eq!(latest(&mut producer.kafka, "t", COMMITTED).await, 2);
    assert_eq!(producer.commit().await, PRODUCER_FENCED);
    assert!(fetched(&mut producer.kafka, "t", COMMITTED).await.is_empty());
}

/// The shards are copied at different times, so the backup may lack records of the transaction.
#[tokio::test]
async fn a_transaction_that_is_open_in_the_backup_of_a_cluster_is_restored_as_aborted() {
    let cluster = start_two_shards().await;
    let broker = &cluster.brokers[&0];
    let mut producer = Producer::start(broker, "p").await;
    producer.write("t", "committed").await;
    producer.write("far", "committed").await;
    assert_eq!(producer.commit().await, 0);
    producer.write("t", "open").await;
    producer.write("far", "open").await;
    assert_eq!((producer.add_group().await, producer.add_offset(-1, "", 7).await), (0, 0));
    let backup = broker.back_up().await;
    let dir = backup.path().to_str().unwrap();
    assert_eq!(producer.commit().await, 0);
    drop(cluster);

    let mut restored = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    restored.add(0, &DataDir::new(), &["--restore-from", dir]).await;
    for shard in 0..2 {
        restored.owner_of(shard).await;
    }
    producer.kafka = Connection::authenticated(&restored.brokers[&0], "").await;
    for topic in ["t", "far"] {
        wait_until_stable(&mut producer.kafka, topic).await;
        assert_eq!(fetched(&mut producer.kafka, topic, COMMITTED).await, ["committed"]);
    }
    assert_eq!(producer.commit().await, PRODUCER_FENCED);
    assert_eq!(group_offset(&mut producer.kafka, true).await, Ok(-1));
}

#[tokio::test]
async fn a_producer_continues_its_sequence_after_a_growth() {
    let (broker, mut producer, _) = start().await;
    broker.run("topic create far --shard-offset 1").await.ok();
    producer.write("far", "aborted").await;
    assert_eq!(producer.abort().await, 0);
    producer.write("far", "before").await;
    assert_eq!(producer.commit().await, 0);
    let data = broker.kill().await;

    let mut grown = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    grown
        .add(0, &DataDir::new(), &["--shards=2", "--restore-from", data.path().to_str().unwrap()])
        .await;
    for shard in 0..2 {
        grown.owner_of(shard).await;
    }
    assert_eq!(grown.brokers[&0].values("far").await, ["before"]);
    producer.kafka = Connection::authenticated(&grown.brokers[&0], "").await;
    producer.write("far", "after").await;
    assert_eq!(producer.commit().await, 0);
    wait_until_stable(&mut producer.kafka, "far").await;
    assert_eq!(fetched(&mut producer.kafka, "far", COMMITTED).await, ["before", "after"]);
}

#[tokio::test]
async fn the_grants_of_a_token_cover_transactional_ids() {
    const DENIED: i16 = TRANSACTIONAL_ID_AUTHORIZATION_FAILED;
    let (broker, mut root, _) = start().await;
    broker.create_topic("other", 1).await;
    let app = broker.with_token("app", "--allow produce --topic t --grant produce:producer:app.*");
    let mut producer = Producer::new(Connection::authenticated(&app.await, "app").await, "p");
    assert_eq!(producer.register(600_000).await, DENIED);

    // Knowing the identity of another producer does not help.
    root.write("t", "root").await;
    (producer.id, producer.epoch) = (root.id, root.epoch);
    assert_eq!(producer.add("t").await, DENIED);
    assert_eq!(producer.produce("t", "forged").await.0, DENIED);
    assert_eq!(producer.abort().await, DENIED);
    producer.name = "app.1";
    assert_eq!(producer.produce("t", "forged").await.0, INVALID_TXN_STATE);
    assert_eq!(root.commit().await, 0);

    assert_eq!(producer.register(600_000).await, 0);
    assert_eq!(producer.add("other").await, TOPIC_AUTHORIZATION_FAILED);
    assert_eq!(producer.add_group().await, GROUP_AUTHORIZATION_FAILED);
    producer.write("t", "app").await;
    // Without a grant on producers, a token may use any ID, except one that writes to foreign topics.
    let neighbor = broker.with_token("neighbor", "--allow produce --topic other").await;
    let mut rival = Producer::new(Connection::authenticated(&neighbor, "neighbor").await, "app.1");
    assert_eq!(rival.register(600_000).await, DENIED);
    assert_eq!(producer.commit().await, 0);
    assert_eq!(broker.values("t").await, ["root", "app"]);
}

#[tokio::test]
async fn a_token_cannot_take_an_id_whose_transaction_has_only_offsets_of_foreign_topics() {
    let (broker, mut producer, mut kafka) = start().await;
    broker.create_topic("other", 1).await;
    assert_eq!((producer.add_group().await, producer.add_offset(-1, "", 7).await), (0, 0));
    let neighbor = broker.with_token("neighbor", "--allow produce --topic other").await;
    let mut rival = Producer::new(Connection::authenticated(&neighbor, "neighbor").await, "p");
    assert_eq!(rival.register(600_000).await, TRANSACTIONAL_ID_AUTHORIZATION_FAILED);
    assert_eq!(producer.commit().await, 0);
    assert_eq!(group_offset(&mut kafka, true).await, Ok(7));
    assert_eq!(rival.register(600_000).await, TRANSACTIONAL_ID_AUTHORIZATION_FAILED);
    rival.name = "unused";
    assert_eq!(rival.register(600_000).await, 0);
}

#[tokio::test]
async fn the_status_of_another_shard_hides_the_id_of_a_foreign_transaction() {
    let cluster = start_two_shards().await;
    let broker = &cluster.brokers[&0];
    let mut producer = Producer::start(broker, "p").await;
    producer.write("far", "open").await;
    for (topic, expected) in [("t", None), ("far", Some("p"))] {
        let flags = format!("--allow consume --grant produce:topic:{topic}");
        let monitor = broker.with_token(topic, &flags).await;
        let status = monitor.admin().await.status().await.unwrap();
        let [open] = &status.open_transactions[..] else { panic!("{status:?}") };
        assert_eq!(open.id, expected.map(|id| id.parse().unwrap()), "{topic}");
    }
}
