//! Signed webhooks and cron entries reach the partitions of all shards.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use logmill_model::partition_of_key;
use logmill_tests::golden::hmac_sha256;
use logmill_tests::{Cluster, DataDir, ObjectStore, http, until};

use crate::PROGRAM;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn signed_webhooks_and_cron_entries_reach_other_shards() {
    let secrets = DataDir::new();
    let key = secrets.write_secret("key", "0123456789abcdef".repeat(4));
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    let flags = ["--shards", "2", "--secrets-key", key.to_str().unwrap()];
    cluster.add(0, &DataDir::new(), &flags).await;
    cluster.owner_of(1).await;
    let broker = &cluster.brokers[&0];
    broker.create_topic("hooks", 2).await;
    broker.create_topic("ticks", 2).await;
    let key = ["a", "b", "c", "d"]
        .into_iter()
        .find(|key| partition_of_key(key.as_bytes(), 2) == 1)
        .unwrap();
    let create = ["cron", "create", "tick", "--out", "ticks", "--key", key, "* * * * * *", "v"];
    broker.logmill(&create).await.ok();

    let secret = secrets.write_secret("webhook", "secret");
    let alter = format!("topic alter hooks --webhook-secret shopify:file:{}", secret.display());
    broker.run(&alter).await.ok();
    let signature = BASE64_STANDARD.encode(hmac_sha256(b"secret", "{}"));
    let headers = [
        ("x-shopify-hmac-sha256", signature.as_str()),
        ("x-shopify-webhook-id", "1"),
        ("x-shopify-topic", "orders/create"),
    ];
    let request = "POST /topics/hooks/records?partition=1";
    assert_eq!(http(broker, request, &headers, b"{}").await.status, 200);
    http(broker, request, &headers, b"[]").await.rejected(401, "invalid signature");

    let admin = broker.admin().await;
    for topic in ["hooks", "ticks"] {
        until("the second shard has the record", async || {
            let found = admin.topic(topic.parse().unwrap()).await.unwrap();
            (found.partitions[1].records() > 0).then_some(())
        })
        .await;
    }
}
