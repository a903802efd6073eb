//! A record and its router's outputs are stored together or not at all, whenever the broker is
//! killed.

use std::collections::BTreeSet;
use std::time::Duration;

use logmill_client::World;
use logmill_tests::{Broker, DataDir, Rng, guest, read_all, record, rounds, text};

use crate::PROGRAM;

const SCRIPTED: &str = "scripted";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_routed_record_is_stored_in_both_topics_or_in_neither() {
    let component = guest(SCRIPTED).await;
    let mut rng = Rng::new();
    let data = DataDir::new();
    for round in rounds(4) {
        let broker = Broker::start_on(PROGRAM, &data).await;
        if round == 0 {
            broker.create_topic("t", 1).await;
            broker.deploy("r", World::Router, &component, "--on t --out a").await;
        }
        broker.running("r").await;
        let client = broker.client().await;
        let producer = client.producer("t".parse().unwrap()).await.unwrap();
        let load = tokio::spawn(async move {
            for number in 0.. {
                let record = record("k", format!("{round}-{number} to a"));
                match producer.send(record).await {
                    // The topics are compared with each other, so acks don't matter.
                    Ok(ticket) => drop(ticket),
                    Err(_) => return,
                }
            }
        });
        logmill_tests::until("some records are routed", async || {
            let status = broker.admin().await.topic("a".parse().unwrap()).await.unwrap();
            (status.partitions[0].end.0 > round * 10).then_some(())
        })
        .await;
        let moment = rng.time_up_to(Duration::from_millis(100));
        let _ = tokio::time::timeout(moment, std::future::pending::<()>()).await;
        broker.kill().await;
        client.close().await;
        load.await.unwrap();
    }
    let broker = Broker::start_on(PROGRAM, &data).await;
    let client = broker.client().await;
    let mut topics = Vec::new();
    for topic in ["t", "a"] {
        let read = read_all(&client, topic).await;
        let values: BTreeSet<String> =
            read.iter().map(|stored| text(&stored.record).to_owned()).collect();
        assert_eq!(values.len(), read.len(), "{topic} has duplicates");
        topics.push(values);
    }
    assert!(!topics[0].is_empty());
    assert!(topics[0] == topics[1], "{} and {}", topics[0].len(), topics[1].len());
}
