//! Kafka's transactions, SCRAM, topic settings and codecs in the golden data.
//! `tests/golden/kafka.rs` writes them.

use bytes::Buf as _;
use logmill_tests::golden::{CODECS, Manifest, OFFSETS_TOPIC, TOPIC_SETTINGS};
use logmill_tests::kafka::{Api, Connection, after_partition, fields, record};
use logmill_tests::{Broker, until};

use super::super::kafka::admin::scram;

const MESSAGE_TOO_LARGE: i16 = 10;
const INVALID_PRODUCER_EPOCH: i16 = 47;

/// The broker's clock must be within the timeout of the open transactions.
pub(super) async fn clients_continue(broker: &Broker, manifest: &Manifest) {
    scram(broker, 1, "app", &manifest.credentials.token).await.1.unwrap();
    let mut kafka = Connection::authenticated(broker, "").await;
    settings_are_kept(&mut kafka).await;
    for (topic, codec) in CODECS {
        assert_eq!(
            kafka.fetch(topic).await[22] & 7,
            codec,
            "the attributes of the batch in {topic}"
        );
    }

    expect_records(broker, &["committed", "plain"]).await;
    assert_eq!(offsets(&mut kafka).await, [1, -1, -1, -1]);
    let resumed = &manifest.open_transactions[0];
    resumed.produce(&mut kafka, 0, "a duplicate").await;
    resumed.produce(&mut kafka, 1, "continued").await;
    assert_eq!(resumed.end(&mut kafka, true).await, 0);
    // The second record is behind the abandoned transaction.
    expect_records(broker, &["committed", "plain", "resumed"]).await;
    assert_eq!(offsets(&mut kafka).await, [1, -1, 1, -1]);
}

/// The broker's clock must be past the timeout.
pub(super) async fn the_abandoned_transaction_is_aborted(broker: &Broker, manifest: &Manifest) {
    expect_records(broker, &["committed", "plain", "resumed", "continued"]).await;
    let mut kafka = Connection::authenticated(broker, "").await;
    assert_eq!(manifest.open_transactions[1].end(&mut kafka, true).await, INVALID_PRODUCER_EPOCH);
    assert_eq!(offsets(&mut kafka).await, [1, -1, 1, -1]);
}

async fn settings_are_kept(kafka: &mut Connection) {
    const TOPIC: u8 = 2;
    let request = fields().i32(1).raw(&[TOPIC]).string("tuned").i32(-1).raw(&[0]);
    let response = kafka.call(Api::DescribeConfigs, 1, &request).await;
    for (name, value) in TOPIC_SETTINGS {
        let setting = fields().string(name).string(value).0;
        assert!(response.windows(setting.len()).any(|bytes| bytes == setting), "{name}");
    }
    assert_eq!(kafka.produce("tuned", &record(&"x".repeat(200), &[])).await, MESSAGE_TOO_LARGE);
}

async fn expect_records(broker: &Broker, expected: &[&str]) {
    for topic in ["ledger", "ledger.copy"] {
        let description = format!("{topic} has {expected:?}");
        until(&description, async || (broker.values(topic).await == expected).then_some(())).await;
    }
}

/// The committed offset of each transaction's group, or −1.
async fn offsets(kafka: &mut Connection) -> Vec<i64> {
    let mut offsets = Vec::new();
    for group in ["committed", "aborted", "resumed", "abandoned"] {
        let request = fields().string(group).partition(OFFSETS_TOPIC);
        offsets.push(after_partition(kafka.call(Api::OffsetFetch, 1, &request).await).get_i64());
    }
    offsets
}
