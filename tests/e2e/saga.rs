//! `examples/order-saga`: each order completes exactly once, even if the broker is killed.

use std::collections::BTreeMap;

use logmill_client::DeploymentDescription;
use logmill_tests::{Broker, example, read_all, text};
use serde_json::Value;

use crate::PROGRAM;

const MODULES: [&str; 3] = ["stock", "charge", "compensate"];

async fn deployed() -> Broker {
    let broker = Broker::start(PROGRAM).await;
    let dir = example("order-saga");
    broker.logmill(&["module", "deploy", dir.to_str().unwrap()]).await.ok();
    broker
}

async fn produce_input(broker: &Broker) {
    let file = example("order-saga/orders.ndjson");
    let args = ["produce", "orders", "--file", file.to_str().unwrap(), "--key-from", "/sku"];
    broker.logmill(&args).await.ok();
}

/// The events of each order, in order.
async fn events(broker: &Broker) -> BTreeMap<String, Vec<String>> {
    let mut events = BTreeMap::<String, Vec<String>>::new();
    for stored in read_all(&broker.client().await, "order.events").await {
        let event: Value = serde_json::from_str(text(&stored.record)).unwrap();
        let word = |name: &str| event[name].as_str().unwrap().to_owned();
        events.entry(word("id")).or_default().push(word("status"));
    }
    events
}

/// Waits until every order is complete.
async fn finished(broker: &Broker) -> BTreeMap<String, Vec<String>> {
    logmill_tests::until("every order is complete", async || {
        for module in MODULES {
            broker.settled(module).await;
        }
        let events = events(broker).await;
        let released = events.values().flatten().filter(|status| *status == "released").count();
        (released == 2).then_some(events)
    })
    .await
}

fn expected() -> BTreeMap<String, Vec<String>> {
    [
        ("o-1", vec!["paid"]),
        ("o-2", vec!["cancelled", "released"]),
        ("o-3", vec!["paid"]),
        ("o-4", vec!["refused"]),
        ("o-5", vec!["cancelled", "released"]),
        ("o-6", vec!["paid"]),
    ]
    .map(|(id, events)| (id.to_owned(), events.into_iter().map(str::to_owned).collect()))
    .into()
}

async fn stock(broker: &Broker) -> BTreeMap<String, String> {
    let args = ["module", "state", "stock", "ls", "-o", "json"];
    let entries: Vec<Value> = broker.logmill(&args).await.ok().json();
    let pair =
        |entry: &Value| (entry["key"].as_str().unwrap().to_owned(), entry["value"].to_string());
    entries.iter().map(pair).collect()
}

#[tokio::test]
async fn each_order_completes_once_despite_kills_and_duplicates() {
    let broker = deployed().await;
    produce_input(&broker).await;
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    assert_eq!(finished(&broker).await, expected());
    let left: BTreeMap<String, String> = [
        ("held/o-1", "2"),
        ("held/o-2", "0"),
        ("held/o-3", "1"),
        ("held/o-4", "0"),
        ("held/o-5", "0"),
        ("held/o-6", "1"),
        ("stock/chair", "4"),
        ("stock/desk", "4"),
        ("stock/lamp", "3"),
    ]
    .map(|(key, value)| (key.to_owned(), value.to_owned()))
    .into();
    assert_eq!(stock(&broker).await, left);

    // Repeated orders change nothing: paid and canceled ones are dropped, although the payment of a
    // canceled one fails again.
    produce_input(&broker).await;
    for module in MODULES {
        broker.run(&format!("module reset {module} --to earliest --keep-state --yes")).await.ok();
    }
    let failed = |status: &DeploymentDescription| status.counts.dead_lettered == 4;
    broker.described("charge", failed).await;
    for module in MODULES {
        broker.settled(module).await;
    }
    assert_eq!(events(&broker).await, expected());
    assert_eq!(stock(&broker).await, left);
    let dead_letters: Vec<Value> = broker.run("dlq show charge -o json").await.ok().json();
    let reasons: Vec<&str> =
        dead_letters.iter().map(|entry| entry["dlq"]["reason"].as_str().unwrap()).collect();
    assert_eq!(reasons, ["rejected", "error", "rejected", "error"]);
}
