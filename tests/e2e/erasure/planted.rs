//! Stores a customer's data in every place that an erasure must reach, and other data that is
//! deleted or has expired, among a hundred times as many records that stay.

use std::collections::BTreeSet;
use std::io::Write as _;

use flate2::write::GzEncoder;
use logmill_client::{Client, Compression, Header, Record, RecordBatch, World};
use logmill_tests::golden::produce_batch;
use logmill_tests::kafka::{self, keyed_record};
use logmill_tests::remains::{Secrets, Stored};
use logmill_tests::{Connector, Receiver, Reply, guest, http, read_all, record, until, within};
use logmill_wire::{ErasureId, ErasurePhase};

/// The settings of a broker whose files are small, and whose module state is mostly on disk.
pub(super) const CONFIG: &str = r#"
journal_file_bytes = "1MiB"
reserve_bytes = "64MiB"
state_cache_bytes = "1KiB"
state_checkpoint_bytes = "1KiB"
"#;
/// The number of records that other customers have in `shop.in`.
const LIVE_RECORDS: usize = 3000;
/// The topics in which the customer has records.
const TOPICS: [&str; 12] = [
    "shop.in",
    "shop.in.copy",
    "shop.kafka",
    "shop.jobs",
    "shop.rows",
    "shop.out",
    "shop.out.corrections",
    "shop.out.replay-1",
    "s.dlq",
    "s.timers",
    "s.requests.corrections",
    "workers.dlq",
];

/// The data that a test has stored.
pub(super) struct Planted {
    /// The customer's record key.
    pub(super) key: String,
    /// The strings that the erasure of `key` must remove.
    pub(super) erased: Secrets,
    /// The strings in data that is deleted, expired or superseded.
    pub(super) deleted: Secrets,
    /// The API that the module `s` calls.
    api: Receiver,
}

/// Produces records, and waits until they are durable.
pub(super) async fn send(client: &Client, topic: &str, records: impl IntoIterator<Item = Record>) {
    let producer = client.producer(topic.parse().unwrap()).await.unwrap();
    for record in records {
        // The flush returns the outcome.
        drop(producer.send(record).await.unwrap());
    }
    within("all records are acked", producer.flush()).await.unwrap();
}

/// Deploys the guest `stream`, whose documentation describes its scripts, or changes its settings.
pub(super) async fn deploy_script(broker: &Connector, name: &str, flags: &str) {
    broker.deploy(name, World::Consumer, &guest("stream").await, flags).await;
    broker.running(name).await;
}

/// Waits until a topic has a record with this key, and returns their number.
async fn count_of_key(client: &Client, topic: &str, key: &str) -> usize {
    until(&format!("{topic} has the key"), async || {
        let records = read_all(client, topic).await;
        let keys = records.iter().filter_map(|consumed| consumed.record.key.as_ref());
        Some(keys.filter(|found| found.ends_with(key.as_bytes())).count())
            .filter(|count| *count > 0)
    })
    .await
}

impl Planted {
    /// Creates the topics and deployments, and stores all data.
    pub(super) async fn in_broker(broker: &Connector) -> Self {
        let mut erased = Secrets::default();
        let response = erased.of("response to a call");
        let api = Receiver::start(move |request, _| match request.target.split('/').nth(1) {
            Some("gone") => Reply::Status(410, "", request.target.clone()),
            Some("busy") => Reply::status(503),
            _ => Reply::Status(200, "", response.clone()),
        });
        let key = erased.of("key");
        let mut planted = Self { key, erased, deleted: Secrets::default(), api: api.await };

        let client = broker.client().await;
        planted.create_shop(broker).await;
        Box::pin(planted.add_history(broker, &client)).await;
        planted.add_compressed(broker, &client).await;
        Box::pin(planted.add_unfinished_work(broker, &client)).await;
        Box::pin(planted.add_deleted(broker, &client)).await;

        for topic in TOPICS {
            count_of_key(&client, topic, &planted.key).await;
        }
        planted
    }

    async fn create_shop(&self, broker: &Connector) {
        for topic in ["shop.in", "shop.in.copy", "shop.out"] {
            broker.create_topic(topic, 2).await;
        }
        for line in [
            "topic create shop.kafka",
            "topic create shop.jobs",
            "topic create shop.rows --compact",
            "binding create copier --on shop.in --out shop.in.copy",
            "queue create workers --on shop.jobs --from earliest",
        ] {
            broker.run(line).await.ok();
        }
        let flags = format!(
            "--on shop.in --table shop.rows --out shop.out --from earliest --max-attempts 1000 \
             --event-time create-time --grace 0s {}",
            self.api.grants()
        );
        deploy_script(broker, "s", &flags).await;
    }

    /// Stores records that the module `s` has processed, replayed and repaired.
    async fn add_history(&mut self, broker: &Connector, client: &Client) {
        let Self { key, erased, api, .. } = self;
        send(client, "shop.rows", [record(key, erased.of("table row"))]).await;

        let scripts = [
            format!("set note {}", erased.of("former state")),
            format!("set note {}", erased.of("state")),
            format!("say {}", erased.of("output")),
            format!("timer later processing +3600000 say {}", erased.of("pending timer")),
            format!("timer soon processing +1 say {}", erased.of("fired timer")),
            format!("reject {}", erased.of("dead letter")),
            format!("http {}", api.url(&format!("/ok/{}", erased.of("delivered request")))),
            format!("http {}", api.url(&format!("/gone/{}", erased.of("failed request")))),
            format!("fetch {}", api.url(&format!("/ok/{}", erased.of("call")))),
            format!("old say {0}; old set fix {0}", erased.of("wrong output and state")),
            format!("new say {0}; new set fix {0}", erased.of("repaired output and state")),
            format!("old http {}", api.url(&format!("/ok/{}", erased.of("wrong request")))),
        ];
        let mut records = Vec::new();
        for script in scripts {
            let headers = vec![Header::new("note", erased.of("header"))];
            records.push(Record { headers, ..record(key, script) });
            let others = 0..LIVE_RECORDS / 12;
            records.extend(others.map(|other| record(&format!("other-{}", other % 50), "set n 1")));
        }
        send(client, "shop.in", records).await;
        api.received(4).await;
        count_of_key(client, "s.timers", key).await;
        broker.settled("s").await;

        deploy_script(broker, "s", "--config fixed=1").await;
        let shadow = broker.run("replay s --from earliest --shadow").await;
        assert_eq!(shadow.code, Some(3), "{shadow}");
        broker.incomplete_repair("s --from earliest").await;
    }

    /// Stores a record with each of Kafka's codecs, and compressed batches that other keys share.
    async fn add_compressed(&mut self, broker: &Connector, client: &Client) {
        let mut connection = kafka::Connection::authenticated(broker, "").await;
        for (attributes, codec) in (0..).zip(["none", "gzip", "snappy", "lz4", "zstd"]) {
            let value = self.erased.of(&format!("Kafka's codec {codec}")).repeat(20);
            let plain = keyed_record(Some(&self.key), &value, &[]).0;
            produce_batch(
                &mut connection,
                "shop.kafka",
                attributes,
                None,
                &compress(codec, &plain),
            )
            .await;
        }

        let producer = client.producer("shop.kafka".parse().unwrap()).await.unwrap();
        for compression in [Compression::Lz4, Compression::Zstd] {
            let value = self.erased.of(&format!("shared batch with {compression:?}")).repeat(20);
            let other = record("other", "stays ".repeat(100));
            let records = [other.clone(), record(&self.key, value), other];
            let batch = RecordBatch::from_records(&records).unwrap().compress(compression);
            producer.send_batch(0, batch).await.unwrap().wait().await.unwrap();
        }
    }

    /// Stores records that wait for their time, for a worker, or for an API that is down.
    async fn add_unfinished_work(&mut self, broker: &Connector, client: &Client) {
        let Self { key, erased, api, .. } = self;
        let delayed = erased.of("delayed record");
        broker.run(&format!("produce shop.in {delayed} --key {key} --delay 1h")).await.ok();

        let jobs = ["rejected job", "leased job"].map(|place| record(key, erased.of(place)));
        for (job, settlement) in jobs.into_iter().zip([Some("reject"), None]) {
            send(client, "shop.jobs", [job]).await;
            let leased = request(broker, "POST /queues/workers/receive?wait=30s").await;
            let leased: serde_json::Value = serde_json::from_str(&leased).unwrap();
            if let Some(settlement) = settlement {
                let lease = leased["lease"]["id"].as_str().unwrap_or_else(|| panic!("{leased}"));
                request(broker, &format!("POST /queues/workers/leases/{lease}/{settlement}")).await;
            }
        }
        send(client, "shop.jobs", [record(key, erased.of("waiting job"))]).await;

        let busy = |secret: String| api.url(&format!("/busy/{secret}"));
        let scripts = [
            format!("http {}", busy(erased.of("undelivered request"))),
            format!("charge {}", busy(erased.of("pinned call"))),
            format!("say {}", erased.of("parked record")),
        ];
        send(client, "shop.in", scripts.map(|script| record(key, script))).await;
        broker.described("s", |s| s.lanes.iter().map(|lane| lane.parked).sum::<u64>() > 0).await;
    }

    /// Stores the data that is deleted or has expired once [`delete`](Self::delete) has run.
    async fn add_deleted(&mut self, broker: &Connector, client: &Client) {
        let deleted = &mut self.deleted;
        for line in
            ["topic create temporary", "topic create brief", "topic create latest --compact"]
        {
            broker.run(line).await.ok();
        }
        send(client, "temporary", [record("k", deleted.of("deleted topic"))]).await;
        send(client, "latest", [record("k", deleted.of("superseded value")), record("k", "new")])
            .await;
        let delayed = deleted.of("delayed record of a deleted topic");
        broker.run(&format!("produce temporary {delayed} --delay 1h")).await.ok();

        for name in ["forgetful", "removed"] {
            deploy_script(
                broker,
                name,
                "--on brief --from earliest --event-time create-time --grace 0s",
            )
            .await;
        }
        let scripts = [
            format!("set a {}", deleted.of("overwritten state")),
            format!("set b {}", deleted.of("deleted state")),
            format!("nothing {}", deleted.of("expired record")),
            // The size has the state flushed to the cache, and saved in a checkpoint.
            "fill padding 20000".to_owned(),
        ];
        send(client, "brief", scripts.map(|script| record("k", script))).await;
        broker.settled("forgetful").await;
        broker.settled("removed").await;
    }

    /// Deletes the data that does not belong to the customer.
    pub(super) async fn delete(&self, broker: &Connector) {
        broker.run("module delete removed --yes").await.ok();
        send(&broker.client().await, "brief", [record("k", "set a new; delete b")]).await;
        broker.settled("forgetful").await;

        broker.run("topic delete temporary --yes").await.ok();
        broker.run("topic alter brief --retention-time 1s --on-unprocessed drop --yes").await.ok();
        broker.starts_at("brief", 5).await;
    }

    /// Returns the command that erases the customer.
    pub(super) fn erase_command(&self) -> String {
        format!("erase {} --topic shop.* --drop-unprocessed --yes", self.key)
    }

    /// Lets the state history of both modules pass, and waits until the erasure needs only a full
    /// pass.
    pub(super) async fn end_state_history(broker: &Connector) {
        for name in ["s", "forgetful"] {
            deploy_script(broker, name, "--state-history 1s --yes").await;
        }
        let admin = broker.admin().await;
        until("the state history has passed", async || {
            let erasure = admin.erasure(ErasureId(1)).await.unwrap();
            (erasure.phase > ErasurePhase::Hidden || erasure.waiting.is_none()).then_some(())
        })
        .await;
    }

    /// Checks that storage has each string.
    pub(super) fn assert_stored(&self, stored: &Stored) {
        for secrets in [&self.erased, &self.deleted] {
            assert_eq!(
                BTreeSet::from_iter(secrets.remaining_in(stored).into_keys()),
                secrets.places()
            );
        }
    }

    /// Checks that storage has none of the strings.
    #[track_caller]
    pub(super) fn assert_gone(&self, stored: &Stored) {
        let remaining = [&self.erased, &self.deleted].map(|secrets| secrets.remaining_in(stored));
        assert!(remaining.iter().all(|places| places.is_empty()), "{remaining:#?}");
    }

    /// Checks that no command and no read of a topic returns any of the customer's data, and that
    /// the other customers' records are still there.
    pub(super) async fn assert_hidden(&self, broker: &Connector) {
        let assert_omits = |what: &str, response: &[u8]| {
            let found = self.erased.found_in(response);
            assert!(
                found.is_empty(),
                "{what} shows {found:?}: {}",
                String::from_utf8_lossy(response)
            );
        };

        let mut lines = Vec::from_iter(TOPICS.map(|topic| format!("consume {topic} -o json")));
        lines.extend(
            [
                "consume shop.out --corrected -o json",
                "module state s ls -o json",
                "module describe s -o json",
                "module logs s",
                "dlq show s --all -o json",
                "dlq show workers --all -o json",
                "schedule ls -o json",
                "replay describe 1 -o json",
                "replay describe 2 -o json",
                "erase status -o json",
                "audit -o json",
                "status -o json",
            ]
            .map(str::to_owned),
        );
        for line in lines {
            let result = broker.run(&line).await;
            assert!(matches!(result.code, Some(0 | 3 | 4)), "{result}");
            assert_omits(&line, result.stdout.as_bytes());
        }

        let query = logmill_client::TimelineQuery::new(self.key.clone());
        let events = broker.admin().await.timeline(query).await.unwrap().events;
        assert!(events.is_empty(), "{events:?}");
        for line in ["GET /topics/shop.kafka/records?from=earliest", "POST /queues/workers/receive"]
        {
            assert_omits(line, request(broker, line).await.as_bytes());
        }

        assert_eq!(broker.values("shop.in").await.len(), LIVE_RECORDS);
        assert_eq!(broker.values("shop.kafka").await, vec!["stays ".repeat(100); 4]);
        for name in ["s", "workers"] {
            let settled = broker.described(name, |found| {
                found.open_dead_letters + found.lanes.iter().map(|lane| lane.parked).sum::<u64>()
                    == 0
            });
            settled.await;
        }
    }
}

/// Sends an HTTP request that must succeed, and returns the body of its response.
async fn request(broker: &Connector, line: &str) -> String {
    let bearer = format!("Bearer {}", broker.token());
    let response = http(broker, line, &[("authorization", &bearer)], b"").await;
    assert!((200..300).contains(&response.status), "{line}: {response:?}");
    response.body
}

/// Compresses the records of a Kafka batch with the codec of this name.
fn compress(codec: &str, plain: &[u8]) -> Vec<u8> {
    match codec {
        "gzip" => {
            let mut gzip = GzEncoder::new(Vec::new(), flate2::Compression::default());
            gzip.write_all(plain).unwrap();
            gzip.finish().unwrap()
        }
        "snappy" => snap::raw::Encoder::new().compress_vec(plain).unwrap(),
        "lz4" => {
            // A frame with one block of at most 64 KiB, and no checksums.
            const HEADER: [u8; 7] = [0x04, 0x22, 0x4d, 0x18, 0x60, 0x40, 0x82];
            let block = lz4_flex::block::compress(plain);
            let length = u32::try_from(block.len()).unwrap().to_le_bytes();
            [&HEADER[..], &length, &block, &[0; 4]].concat()
        }
        "zstd" => zstd::bulk::compress(plain, 3).unwrap(),
        _ => plain.to_vec(),
    }
}
