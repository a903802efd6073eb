//! Golden data with every internal topic and deployment kind: what its generator
//! (`tests/golden/features.rs`) and its test (`tests/e2e/golden/features.rs`) share.

pub mod effects;
pub mod gateways;

use std::collections::BTreeMap;
use std::fs::Permissions;
use std::net::SocketAddr;
use std::os::unix::fs::PermissionsExt as _;
use std::path::PathBuf;

use bytes::{Buf as _, Bytes};
use logmill_client::LeasedRecord;
use logmill_model::Timestamp;
use logmill_model::limits::TRANSACTION_TIMEOUT_MS_MAX;
use logmill_wire::{Disposition, QueuePoll};
use ring::hmac;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use sha2::{Digest as _, Sha256};

use crate::kafka::{Api, Connection, Fields, after_partition, fields, record};
use crate::{Connector, DataDir, HttpResponse, Setup, http, text, until};

/// Returns the path of the archive with the golden data of a format.
#[must_use]
pub fn archive(format: impl std::fmt::Display) -> PathBuf {
    crate::repository().join(format!("tests/golden/data/{format}.tar.gz"))
}

/// The flag with which a broker accepts the golden data of earlier formats.
pub const UPGRADE_FLAG: &str = "--upgrade-format";

/// The secret that the module `caller` sends, and that signs requests to the topic `hooks`.
pub const SECRET: &str = "golden-secret";

/// Where the log is stored.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Store {
    /// In the data directory of a standalone broker.
    Directory,
    /// In a `file://` bucket, with two shards.
    Bucket,
}

impl Store {
    /// The name of the golden directory.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Directory => "directory",
            Self::Bucket => "bucket",
        }
    }

    /// The receiver of webhooks and module requests. Its URL is in the log, so it can't use a free
    /// port; it has a loopback address of its own instead.
    #[must_use]
    pub fn receiver(self) -> SocketAddr {
        SocketAddr::from(([127, 74, 60, 250 + self as u8], 17460))
    }

    /// The setup of the broker that creates `log`.
    #[must_use]
    pub fn new_setup(self, log: &DataDir) -> Setup {
        let mut setup = self.setup(log);
        if self == Self::Bucket {
            setup.flags.extend(["--shards", "2"].map(str::to_owned));
        }
        setup
    }

    /// The setup of a broker whose data directory or bucket is `log`.
    #[must_use]
    pub fn setup(self, log: &DataDir) -> Setup {
        let (data, store) = match self {
            Self::Directory => (log.clone(), None),
            Self::Bucket => (DataDir::new(), Some(format!("file://{}", log.path().display()))),
        };
        let key = data.path().join("golden.key");
        std::fs::write(&key, "ab".repeat(32)).unwrap();
        std::fs::set_permissions(&key, Permissions::from_mode(0o600)).unwrap();
        let mut flags = vec![UPGRADE_FLAG.to_owned()];
        flags.extend(store.into_iter().flat_map(|url| ["--store".to_owned(), url]));
        Setup {
            config: Some(format!("journal_file_bytes = \"1MiB\"\nsecrets_key = {key:?}\n")),
            flags,
            variables: vec![("GOLDEN_SECRET".to_owned(), SECRET.to_owned())],
            ..Setup::on(&data)
        }
    }
}

/// Metadata from the broker that wrote the golden data.
#[derive(Debug, Serialize, Deserialize)]
pub struct Manifest {
    /// When the broker stopped.
    pub time: Timestamp,
    /// The token `app`, which has all rights on the topics `sqs*`.
    pub credentials: Credentials,
    /// The signing secret of the webhook.
    pub webhook_secret: String,
    /// The idempotency key of the webhook's pending request.
    pub pending_request: String,
    /// The receipt handle of the leased SQS message.
    pub receipt_handle: String,
    /// An ended lease of the queue `slow`, whose ack still counts.
    pub ended_lease: String,
    /// The token `reader`, which may only read the state of `streamer`.
    pub state_token: String,
    /// The transactions `resumed` and `abandoned`.
    pub open_transactions: Vec<Transaction>,
    /// The response to `GetQueueAttributes`.
    pub sqs_attributes: Value,
    /// Commands, and their JSON output without the fields that a restart changes.
    pub outputs: BTreeMap<String, Value>,
}

/// The output of `token create --aws`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Credentials {
    /// The bearer token.
    pub token: String,
    access_key: String,
    secret_key: String,
}

impl Credentials {
    /// Sends an SQS request, signed at `time` with AWS Signature Version 4, and returns its response.
    pub async fn sqs(
        &self,
        broker: &Connector,
        time: Timestamp,
        operation: &str,
        body: Value,
    ) -> Value {
        self.try_sqs(broker, time, operation, &body).await.json(200).remove(0)
    }

    /// Like [`sqs`](Self::sqs), but may fail.
    pub async fn try_sqs(
        &self,
        broker: &Connector,
        time: Timestamp,
        operation: &str,
        body: &Value,
    ) -> HttpResponse {
        let target = format!("AmazonSQS.{operation}");
        let headers =
            [("content-type", "application/x-amz-json-1.0"), ("x-amz-target", target.as_str())];
        self.post_signed(broker, time, "sqs", &headers, &body.to_string()).await
    }

    /// Sends an SNS request, signed at `time`. It goes to the path of SQS, which its signature overrides.
    pub async fn try_sns(&self, broker: &Connector, time: Timestamp, form: &str) -> HttpResponse {
        let headers = [("content-type", "application/x-www-form-urlencoded")];
        self.post_signed(broker, time, "sns", &headers, form).await
    }

    async fn post_signed(
        &self,
        broker: &Connector,
        time: Timestamp,
        service: &str,
        headers: &[(&str, &str)],
        body: &str,
    ) -> HttpResponse {
        let date = time.to_rfc3339()[..19].replace(['-', ':'], "") + "Z";
        let scope = format!("{}/us-east-1/{service}/aws4_request", &date[..8]);
        let mut headers = headers.to_vec();
        headers.extend([("host", "localhost"), ("x-amz-date", date.as_str())]);
        headers.sort_unstable();
        let names = headers.iter().map(|(name, _)| *name).collect::<Vec<_>>().join(";");
        let lines = headers
            .iter()
            .map(|(name, value)| format!("{name}:{value}"))
            .collect::<Vec<_>>()
            .join("\n");
        let canonical = format!("POST\n/sqs\n\n{lines}\n\n{names}\n{:x}", Sha256::digest(body));
        let signed = format!("AWS4-HMAC-SHA256\n{date}\n{scope}\n{:x}", Sha256::digest(canonical));
        let secret = format!("AWS4{}", self.secret_key).into();
        let key = scope.split('/').fold(secret, |key: Bytes, part| hmac_sha256(&key, part));
        let authorization = format!(
            "AWS4-HMAC-SHA256 Credential={}/{scope}, SignedHeaders={names}, Signature={:x}",
            self.access_key,
            hmac_sha256(&key, &signed)
        );
        headers.push(("authorization", authorization.as_str()));
        http(broker, "POST /sqs", &headers, body.as_bytes()).await
    }
}

/// Posts a signed GitHub delivery to the topic `hooks`, and returns whether it was a duplicate.
pub async fn post_delivery(broker: &Connector) -> bool {
    let signature = format!("sha256={:x}", hmac_sha256(SECRET.as_bytes(), "{}"));
    let headers = [
        ("x-github-event", "ping"),
        ("x-github-delivery", "1"),
        ("x-hub-signature-256", &signature),
    ];
    let response = http(broker, "POST /topics/hooks/records", &headers, b"{}").await;
    response.json::<Value>(200)[0]["duplicate"].as_bool().unwrap()
}

/// Produces records with this key.
pub async fn produce(broker: &Connector, topic: &str, key: &str, values: &[&str]) {
    for value in values {
        broker.logmill(&["produce", topic, value, "--key", key]).await.ok();
    }
}

/// Produces a record with an event time for the stream module `streamer`.
pub async fn produce_timed(broker: &Connector, key: &str, time_ms: u64, script: &str) {
    let header = format!("time={time_ms}");
    broker.logmill(&["produce", "streamed", script, "--key", key, "--header", &header]).await.ok();
}

/// The keys in the golden data of spread topics. The first three are in shard 0.
pub const SPREAD_KEYS: [&str; 4] = ["a", "b", "c", "d"];

/// Sends a record for each key through the spread topic `in`. Each has two outputs in the topic `far`.
pub async fn produce_spread(broker: &Connector) {
    for key in SPREAD_KEYS {
        produce(broker, "hops", "k", &[&format!("forward {key} count n; lookup rates rate")]).await;
    }
}

/// Waits until one round of outputs of shard 0 is in the forwarding queue of the full topic `far`.
pub async fn wait_until_queued(broker: &Connector) {
    let admin = broker.admin().await;
    until("the outputs of shard 0 are queued", async || {
        let queues = admin.status().await.ok()?.forwarding;
        let queue = queues.into_iter().find(|queue| queue.topic.as_str() == "far")?;
        (queue.lag == 6 && queue.reason.is_some()).then_some(())
    })
    .await;
}

/// Leases the next record of the queue `mailer`, settles it, and returns its value.
pub async fn settle_next(broker: &Connector, answer: Disposition) -> String {
    let admin = broker.admin().await;
    let poll = QueuePoll::new("mailer".parse().unwrap());
    let reply = admin.poll_queue(QueuePoll { wait_ms: 20_000, ..poll.clone() }).await.unwrap();
    let leased = LeasedRecord::decode_all(reply.records.unwrap()).unwrap().remove(0);
    admin
        .poll_queue(QueuePoll { answers: vec![(leased.lease, answer)], max: 0, ..poll })
        .await
        .unwrap();
    text(&leased.record).to_owned()
}

/// HMAC-SHA-256 (RFC 2104).
#[must_use]
pub fn hmac_sha256(key: &[u8], message: &str) -> Bytes {
    hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), message.as_bytes()).as_ref().to_vec().into()
}

/// A Kafka record with a header of each role.
pub fn kafka_record() -> Fields {
    record("value", &[("plain", Some("1")), ("ttl", Some("0")), ("null", None)])
}

/// The Kafka settings of the topic `tuned`: one that takes effect, and one that is only stored.
pub const TOPIC_SETTINGS: [(&str, &str); 2] =
    [("max.message.bytes", "200"), ("segment.ms", "1234")];

/// The topics with a compressed Kafka batch, and the codec in its attributes.
pub const CODECS: [(&str, u8); 2] = [("gzip", 1), ("snappy", 2)];

/// The topic of the offsets in transactions.
pub const OFFSETS_TOPIC: &str = "orders";

/// A Kafka transaction that writes to the topic `ledger`.
#[derive(Debug, Serialize, Deserialize)]
pub struct Transaction {
    id: String,
    producer: i64,
    epoch: i16,
}

impl Transaction {
    /// Begins a transaction with the longest timeout. It has the record `id`, and offset 1 for the group `id`.
    pub async fn begin(kafka: &mut Connection, id: &str) -> Self {
        let request = fields().string(id).i32(TRANSACTION_TIMEOUT_MS_MAX.try_into().unwrap());
        let mut response = kafka.call(Api::InitProducerId, 0, &request).await.slice(4..);
        assert_eq!(response.get_i16(), 0);
        let own =
            Self { id: id.to_owned(), producer: response.get_i64(), epoch: response.get_i16() };
        let response =
            kafka.call(Api::AddPartitionsToTxn, 0, &own.request().partition("ledger")).await;
        assert_eq!(after_partition(response.slice(4..)).get_i16(), 0);
        own.produce(kafka, 0, id).await;
        let response = kafka.call(Api::AddOffsetsToTxn, 0, &own.request().string(id)).await;
        assert_eq!(response.slice(4..).get_i16(), 0);
        let request = fields().string(id).string(id).i64(own.producer).i16(own.epoch);
        let request = request.partition(OFFSETS_TOPIC).i64(1).string("golden");
        let response = kafka.call(Api::TxnOffsetCommit, 0, &request).await;
        assert_eq!(after_partition(response.slice(4..)).get_i16(), 0);
        own
    }

    /// Produces a record with this sequence.
    pub async fn produce(&self, kafka: &mut Connection, sequence: i32, value: &str) {
        const TRANSACTIONAL: i16 = 0x10;
        let body = record(value, &[]).0;
        produce_batch(kafka, "ledger", TRANSACTIONAL, Some((self, sequence)), &body).await;
    }

    /// Commits or aborts, and returns the error code.
    pub async fn end(&self, kafka: &mut Connection, commits: bool) -> i16 {
        let request = self.request().raw(&[u8::from(commits)]);
        kafka.call(Api::EndTxn, 0, &request).await.slice(4..).get_i16()
    }

    fn request(&self) -> Fields {
        fields().string(&self.id).i64(self.producer).i16(self.epoch)
    }
}

/// Produces a Kafka batch of one record to partition 0, optionally with its sequence in a transaction.
pub async fn produce_batch(
    kafka: &mut Connection,
    topic: &str,
    attributes: i16,
    transaction: Option<(&Transaction, i32)>,
    body: &[u8],
) {
    let (id, stamp) = match transaction {
        Some((own, sequence)) => {
            (fields().string(&own.id), fields().i64(own.producer).i16(own.epoch).i32(sequence))
        }
        None => (fields().i16(-1), fields().i64(-1).i16(-1).i32(-1)),
    };
    let checked = fields().i16(attributes).i32(0).i64(1).i64(1).raw(&stamp.0).i32(1).raw(body);
    let crc = crc32c::crc32c(&checked.0).cast_signed();
    let batch = fields().i64(0).bytes(&fields().i32(0).raw(&[2]).i32(crc).raw(&checked.0).0);
    let request = id.i16(-1).i32(30_000).partition(topic).bytes(&batch.0);
    assert_eq!(after_partition(kafka.call(Api::Produce, 3, &request).await).get_i16(), 0);
}
