//! Start positions, grace periods and the topics of routes.

use logmill_client::{Header, Record, World};
use logmill_tests::{Broker, Receiver, Reply, guest, record};
use serde_json::Value;

use crate::PROGRAM;

#[tokio::test]
async fn a_new_module_or_source_skips_no_existing_record_unasked() {
    let broker = Broker::start(PROGRAM).await;
    let module = guest("scripted").await;
    for (topic, value) in [("a", "1 done"), ("b", "2 done")] {
        broker.create_topic(topic, 1).await;
        broker.produce(topic, &[value]).await;
    }
    let deploy = async |flags| broker.try_deploy("m", World::Consumer, &module, flags).await;

    deploy("--on a --out out").await.rejected(1, "topic a already has 1 record");
    deploy("--on a --out out --from latest").await.ok();
    deploy("--on a b").await.rejected(1, "topic b already has 1 record");
    deploy("--on a b --from earliest").await.ok();
    broker.settled("m").await;
    assert_eq!(broker.values("out").await, ["2 done"]);
}

#[tokio::test]
async fn a_new_webhook_skips_no_existing_record_unasked() {
    let broker = Broker::start(PROGRAM).await;
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    broker.create_topic("orders", 1).await;
    broker.produce("orders", &["early"]).await;
    let create =
        format!("webhook create w --on orders --allow-private --url {}", receiver.url("/"));

    broker.run(&create).await.rejected(1, "requires --from");
    broker.run(&format!("{create} --from earliest")).await.ok();
    assert_eq!(receiver.received(1).await[0].body, "early");
}

#[tokio::test]
async fn disorder_changes_no_total_because_a_grace_period_is_required() {
    let broker = Broker::start(PROGRAM).await;
    let module = guest("stream").await;
    let flags = "--on in --out out --event-time header:time";
    broker.try_deploy("s", World::Consumer, &module, flags).await.rejected(1, "requires --grace");
    broker.deploy("s", World::Consumer, &module, &format!("{flags} --grace 2s")).await;

    let producer = broker.client().await.producer("in".parse().unwrap()).await.unwrap();
    for time_ms in [100, 1500, 900, 9000] {
        let headers = vec![Header::new("time", time_ms.to_string())];
        let _ = producer.send(Record { headers, ..record("k", "window 1000") }).await.unwrap();
    }
    producer.flush().await.unwrap();
    broker.described("s", |stream| stream.counts.done == 6).await;
    assert_eq!(broker.values("out").await, ["k 0:2", "k 1000:1"]);
}

#[tokio::test]
async fn a_misspelled_route_keeps_the_failed_jobs() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create q --on jobs --route-to faild").await.ok();
    broker.produce("jobs", &["job"]).await;
    let leased: Value = broker.json("queue receive q --wait 20s").await;
    let lease = leased["lease"]["id"].as_str().unwrap();
    broker.run(&format!("queue reject q {lease} broken")).await.ok();
    assert_eq!(broker.values("faild").await, ["job"]);
}
