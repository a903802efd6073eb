//! The example bills the same on three failing brokers as on one.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::future::join_all;
use logmill_model::partition_of_key;
use logmill_tests::golden::hmac_sha256;
use logmill_tests::{
    Broker, Cluster, CommandResult, DataDir, HttpResponse, ObjectStore, Receiver, Reply, http,
    until,
};
use serde_json::{Value, json};

use super::{Project, SECRET};
use crate::PROGRAM;

pub(super) const CUSTOMERS: usize = 12;
/// Each customer places one order in each round, and one shard loses its owner.
const ROUNDS: u16 = 3;
const ORDERS: usize = CUSTOMERS * ROUNDS as usize;

#[derive(Debug, PartialEq)]
struct Outcome {
    /// The balance of each customer. One whose charges were all declined has none.
    balances: Vec<Option<i64>>,
    /// The sorted bodies of the requests, one for each idempotency key.
    charges: Vec<String>,
    results: Vec<String>,
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "long; needs npm and SeaweedFS"]
async fn long_running_three_brokers_bill_like_one_although_each_owner_is_killed() {
    let shards =
        (0..CUSTOMERS).map(|customer| partition_of_key(format!("c{customer}").as_bytes(), 3));
    assert_eq!(BTreeSet::from_iter(shards).len(), 3);
    let project = Project::build().await;
    let (expected, found) =
        tokio::join!(Box::pin(run_standalone(&project)), Box::pin(run_cluster(&project)));
    assert_eq!(expected.balances, [Some(1500), Some(-4500), None].repeat(CUSTOMERS / 3));
    assert_eq!(expected.charges.len(), ORDERS);
    assert_eq!(found, expected);
    assert_eq!(Box::pin(run_growing(&project)).await, expected);
}

async fn run_standalone(project: &Project) -> Outcome {
    let broker = Broker::start(PROGRAM).await;
    let provider = deploy(project, &broker).await;
    for round in 0..ROUNDS {
        trade(&broker, round).await;
    }
    for query in ["?key=c1", "?key-from=/order", "?partition=0"] {
        pay(&broker, query, 0, 0, system_seconds())
            .await
            .rejected(400, "from /customer in its body");
    }
    broker
        .run("topic alter payments --webhook-key off --yes")
        .await
        .rejected(1, "from the signed body");
    outcome(&broker, &provider).await
}

async fn run_cluster(project: &Project) -> Outcome {
    let key = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&key, "ab".repeat(32)).unwrap();
    let flags = ["--secrets-key", key.path().to_str().unwrap()];
    let empty = Cluster::start(PROGRAM, ObjectStore::s3().await, 0).await;
    let mut cluster = empty.add_balanced(&[&flags[..]; 3], 3).await;
    let provider = deploy(project, &cluster.brokers[&0]).await;
    for topic in ["orders", "payments", "billing.timers"] {
        let found = cluster.brokers[&0].admin().await.topic(topic.parse().unwrap()).await.unwrap();
        assert_eq!(found.shards.len(), 3, "{topic}");
    }
    for round in 0..ROUNDS {
        let owner = cluster.owner_of(round).await;
        let victim = cluster.brokers.remove(&owner).unwrap();
        let survivor = cluster.other(owner);
        let requests = provider.received(0).await.len();
        let kill = async {
            provider.received(requests + CUSTOMERS / 2).await;
            victim.kill().await
        };
        let ((), data) = tokio::join!(trade(survivor, round), kill);
        // The new owner gets duplicates of all that its predecessors have stored.
        join_all((0..=round).map(|earlier| trade(survivor, earlier))).await;
        cluster.add(owner, &data, &flags).await;
    }
    outcome(&cluster.brokers[&0], &provider).await
}

/// Splits a standalone broker into three shards after the first round, which those then get again.
async fn run_growing(project: &Project) -> Outcome {
    let broker = Broker::start(PROGRAM).await;
    let provider = deploy(project, &broker).await;
    trade(&broker, 0).await;
    broker.settled("billing").await;
    let data = broker.kill().await;
    let from = format!("--restore-from={}", data.path().display());
    let key = format!("--secrets-key={}", data.path().join("server/secrets.key").display());
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    cluster.add(0, &DataDir::new(), &[&from, &key, "--shards=3"]).await;
    let broker = &cluster.brokers[&0];
    for round in 0..ROUNDS {
        trade(broker, round).await;
    }
    assert!(!broker.stderr().contains("stays in one shard"), "{}", broker.stderr());
    let outcome = outcome(broker, &provider).await;
    broker.assert_needs_no_repair("billing").await;
    outcome
}

/// Applies the project with its customers, and returns the payment provider. It declines every third customer.
pub(super) async fn deploy(project: &Project, broker: &Broker) -> Receiver {
    let provider = Receiver::start(|request, _| {
        let charge: Value = serde_json::from_str(&request.body).unwrap();
        Reply::status(if charge["method"] == "card" { 202 } else { 402 })
    })
    .await;
    let mut apply = project.logmill(&["apply"]);
    apply
        .env("LOGMILL_CONNECT", &broker.connection().path)
        .env("WEBHOOK_SECRET", SECRET)
        .env("PROVIDER", provider.address.to_string());
    CommandResult::run(&mut apply, b"").await.ok();
    join_all((0..CUSTOMERS).map(async |customer| {
        let method = if customer % 3 == 2 { "expired-card" } else { "card" };
        let terms =
            json!({"payment_method": method, "discount_percent": 0, "pay_within_seconds": 3600});
        call(broker, &format!("POST /topics/customers/records?key=c{customer}"), &terms.to_string())
            .await
    }))
    .await;
    broker.settled("billing").await;
    provider
}

/// Places the orders of a round, and delivers their payments. Another call repeats them.
async fn trade(broker: &Broker, round: u16) {
    trade_at(broker, round, system_seconds()).await;
}

fn system_seconds() -> u64 {
    std::time::UNIX_EPOCH.elapsed().unwrap().as_secs()
}

/// Like [`trade`], for a broker whose clock is at `now`, in seconds.
pub(super) async fn trade_at(broker: &Broker, round: u16, now: u64) {
    join_all((0..CUSTOMERS).map(async |customer| {
        let request =
            format!("POST /topics/orders/records?key=c{customer}&header=idempotency-key=o-{round}");
        call(broker, &request, &json!({"id": format!("o-{round}"), "cents": 2000}).to_string())
            .await;
        if customer % 3 != 2 {
            until("the webhook is accepted", async || {
                accepted(pay(broker, "", customer, round, now).await)
            })
            .await;
        }
    }))
    .await;
}

/// Delivers a payment that is too high or too low.
async fn pay(broker: &Broker, query: &str, customer: usize, round: u16, now: u64) -> HttpResponse {
    let body = json!({
        "id": format!("evt_{customer}_{round}"),
        "type": "payment.received",
        "customer": format!("c{customer}"),
        "order": format!("o-{round}"),
        "cents": if customer.is_multiple_of(3) { 2500 } else { 500 },
    });
    let signature = hmac_sha256(SECRET.as_bytes(), &format!("{now}.{body}"));
    let header = format!("t={now},v1={signature:x}");
    http(
        broker,
        &format!("POST /topics/payments/records{query}"),
        &[("stripe-signature", &header)],
        body.to_string().as_bytes(),
    )
    .await
}

/// Repeats a request during a failover, and returns the body of its response.
async fn call(broker: &Broker, request: &str, body: &str) -> String {
    let token = format!("Bearer {}", broker.token());
    until(request, async || {
        accepted(http(broker, request, &[("authorization", &token)], body.as_bytes()).await)
    })
    .await
}

fn accepted(HttpResponse { status, body, .. }: HttpResponse) -> Option<String> {
    assert!(status == 200 || status >= 500, "{status}: {body}");
    (status == 200).then_some(body)
}

async fn outcome(broker: &Broker, provider: &Receiver) -> Outcome {
    provider.received(ORDERS).await;
    assert_eq!(broker.settled("billing").await.counts.dead_lettered, 0);
    let mut balances = Vec::new();
    for customer in 0..CUSTOMERS {
        let entry = call(
            broker,
            &format!("GET /modules/billing/state/c{customer}?entry-prefix=balance"),
            "",
        )
        .await;
        let balance = (!entry.is_empty()).then(|| {
            let entry: Value = serde_json::from_str(&entry).unwrap();
            entry["value"].as_i64().unwrap()
        });
        balances.push(balance);
    }
    let requests = provider.received(ORDERS).await;
    let by_key =
        BTreeMap::from_iter(requests.iter().map(|request| (request.key(), request.body.clone())));
    let mut charges = Vec::from_iter(by_key.into_values());
    charges.sort();
    let mut results = broker.values("results").await;
    results.sort();
    Outcome { balances, charges, results }
}
