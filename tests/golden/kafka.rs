//! Writes Kafka's transactions, topic settings and compressed batches.

use std::io::Write as _;

use bytes::Buf as _;
use flate2::write::GzEncoder;
use logmill_tests::golden::{CODECS, Store, TOPIC_SETTINGS, Transaction, produce_batch};
use logmill_tests::kafka::{Api, Connection, fields, record};
use logmill_tests::{Broker, until};

/// A committed, an aborted and two open transactions, each with a record, a copy and an offset. Returns
/// the open ones.
pub(crate) async fn add_transactions(broker: &Broker, store: Store) -> Vec<Transaction> {
    // In a bucket, the shard of the records is not the coordinator.
    let shard = if store == Store::Bucket { " --shard-offset 1" } else { "" };
    for topic in ["ledger", "ledger.copy"] {
        broker.run(&format!("topic create {topic}{shard}")).await.ok();
    }
    broker.run("binding create copier --on ledger --out ledger.copy").await.ok();
    let mut kafka = Connection::authenticated(broker, "").await;
    for (id, commits) in [("committed", true), ("aborted", false)] {
        let transaction = Transaction::begin(&mut kafka, id).await;
        assert_eq!(transaction.end(&mut kafka, commits).await, 0);
    }
    broker.produce("ledger", &["plain"]).await;
    let have_ended =
        async || (broker.values("ledger").await == ["committed", "plain"]).then_some(());
    until("both transactions have their markers", have_ended).await;
    let resumed = Transaction::begin(&mut kafka, "resumed").await;
    vec![resumed, Transaction::begin(&mut kafka, "abandoned").await]
}

pub(crate) async fn add_topic_settings(broker: &Broker) {
    const TOPIC: u8 = 2;
    const SET: u8 = 0;
    broker.create_topic("tuned", 1).await;
    let mut kafka = Connection::authenticated(broker, "").await;
    for (name, value) in TOPIC_SETTINGS {
        let topic = fields().i32(1).raw(&[TOPIC]).string("tuned");
        let request = topic.i32(1).string(name).raw(&[SET]).string(value).raw(&[0]);
        let response = kafka.call(Api::IncrementalAlterConfigs, 0, &request).await;
        assert_eq!(response.slice(8..).get_i16(), 0, "{response:?}");
    }
}

/// A batch of each codec that is stored as a marked Zstandard frame.
pub(crate) async fn add_compressed_batches(broker: &Broker) {
    let plain = record(&"golden ".repeat(100), &[]).0;
    let mut gzip = GzEncoder::new(Vec::new(), flate2::Compression::default());
    gzip.write_all(&plain).unwrap();
    let snappy = snap::raw::Encoder::new().compress_vec(&plain).unwrap();
    let mut kafka = Connection::authenticated(broker, "").await;
    for ((topic, codec), body) in CODECS.into_iter().zip([gzip.finish().unwrap(), snappy]) {
        broker.create_topic(topic, 1).await;
        produce_batch(&mut kafka, topic, codec.into(), None, &body).await;
    }
}
