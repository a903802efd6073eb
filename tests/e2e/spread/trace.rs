//! Traces and metrics of a deployment that is spread over two shards of one broker.

use std::collections::BTreeSet;

use logmill_client::{
    Client, DecisionQuery, Offset, StartPosition, TimelineQuery, TopicName, World,
};
use logmill_model::partition_of_key;
use logmill_tests::{
    Broker, Cluster, ObjectStore, guest, metric, read_all, record, scrape, until, within,
};

use crate::PROGRAM;

const RECORDS: usize = 32;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn traces_and_metrics_cover_all_shards() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 1, 2).await;
    let broker = &cluster.brokers[&0];
    broker.run("topic create events --partitions 2").await.ok();
    broker.run("topic create counts --partitions 2").await.ok();
    let component = guest("stateful").await;
    broker.deploy("count", World::Consumer, &component, "--on events --out counts").await;
    broker.run("module pause count").await.ok();
    let (events, counts): (TopicName, TopicName) =
        ("events".parse().unwrap(), "counts".parse().unwrap());
    let client = broker.client().await;
    let producer = client.producer(events.clone()).await.unwrap();
    for number in 0..RECORDS {
        // The output has another key. The flush returns the outcome.
        let input = record(&number.to_string(), format!("{number} count key-{number}"));
        let _ticket = producer.send(input).await.unwrap();
    }
    within("all records are acked", producer.flush()).await.unwrap();
    until("the lag of both shards is reported", async || {
        let lag = metric(broker, r#"logmill_deployment_lag_records{deployment="count"}"#).await;
        (lag == RECORDS as u64).then_some(())
    })
    .await;
    broker.run("module resume count").await.ok();
    let outputs = until("all outputs have arrived", async || {
        Some(read_all(&client, "counts").await).filter(|outputs| outputs.len() == RECORDS)
    })
    .await;

    let admin = client.admin();
    let mut forwarded = 0;
    for input in read_all(&client, "events").await {
        let trace = admin.trace(events.clone(), input.partition, input.offset).await.unwrap();
        assert!(trace.is_whole, "{trace:?}");
        let traced = &trace.attempts.last().unwrap().outputs[0];
        let (partition, offset): (u32, Offset) = (traced.partition, traced.offset.unwrap());
        let output =
            outputs.iter().find(|output| (output.partition, output.offset) == (partition, offset));
        let key = [&b"key-"[..], input.record.key.as_deref().unwrap()].concat();
        assert_eq!(output.unwrap().record.key.as_deref(), Some(&key[..]));
        let back = admin.trace(counts.clone(), partition, offset).await.unwrap();
        let sources: Vec<_> =
            back.sources.iter().map(|at| (at.topic.as_str(), at.partition, at.offset)).collect();
        assert_eq!(sources, [("events", input.partition, input.offset)]);
        assert!(back.is_whole, "{back:?}");
        forwarded += u64::from(partition != input.partition);
    }
    assert!(forwarded > 0);

    let (name, from) = ("count".parse().unwrap(), StartPosition::Earliest);
    let mut query =
        DecisionQuery { name, version: None, reason: None, from, next: None, shard: None };
    let mut decided = BTreeSet::new();
    for _ in 0..=RECORDS {
        let page = admin.decisions(query.clone()).await.unwrap();
        decided.extend(page.decisions.iter().map(|decision| (decision.partition, decision.offset)));
        query.next = page.next;
        if query.next.is_none() {
            break;
        }
    }
    assert_eq!((decided.len(), query.next), (RECORDS, None));
    for (shard, partitions) in [(0, vec![0]), (1, vec![1]), (2, vec![])] {
        let query = DecisionQuery { shard: Some(logmill_model::ShardId(shard)), ..query.clone() };
        let page = admin.decisions(query).await.unwrap();
        let found: BTreeSet<_> = page.decisions.iter().map(|decision| decision.partition).collect();
        assert_eq!(Vec::from_iter(found), partitions);
    }

    until("the forwarded records are counted", async || {
        (metric(broker, "logmill_forwarded_records_total").await == forwarded).then_some(())
    })
    .await;
    let text = scrape(broker).await;
    let mut series = BTreeSet::new();
    for (name, _) in
        text.lines().filter(|line| !line.starts_with('#')).filter_map(|line| line.rsplit_once(' '))
    {
        assert!(series.insert(name), "{name} is exported twice");
    }

    Box::pin(traces_follow_copies_and_dedupe_windows(broker, &client)).await;
}

/// A record of shard 0 is copied to a spread topic, and from there to another. A consumer of that one writes
/// to a topic with a dedupe window in shard 1, whose binding copies back to shard 0.
async fn traces_follow_copies_and_dedupe_windows(broker: &Broker, client: &Client) {
    const PATH: [&str; 5] = ["raw", "wide", "wider", "once", "last"];
    for command in [
        "topic create raw --partitions 1",
        "topic create wide --partitions 2",
        "topic create wider --partitions 2",
        "topic create once --partitions 1 --shard-offset 1 --dedupe-window 1h",
        "topic create last --partitions 1",
        "binding create widen --on raw --out wide",
        "binding create again --on wide --out wider",
        "binding create back --on once --out last",
    ] {
        broker.run(command).await.ok();
    }
    let component = guest("stateful").await;
    broker.deploy("tally", World::Consumer, &component, "--on wider --out once").await;
    let producer = client.producer("raw".parse().unwrap()).await.unwrap();
    for partition in 0..2 {
        let mut keys = (0..100).map(|number| number.to_string());
        let key = keys.find(|key| partition_of_key(key.as_bytes(), 2) == partition).unwrap();
        let input = record(&key, format!("{key} count key-{key}"));
        let _ticket = producer.send(input).await.unwrap();
    }
    within("all records are acked", producer.flush()).await.unwrap();
    let ends = until("all copies have arrived", async || {
        let arrived = read_all(client, "wide").await.len();
        Some(read_all(client, "last").await).filter(|ends| ends.len() == 2 && arrived == 2)
    })
    .await;

    let admin = client.admin();
    let mut starts = BTreeSet::new();
    for end in ends {
        let back = admin.trace("last".parse().unwrap(), end.partition, end.offset).await.unwrap();
        assert!(back.is_whole, "{back:?}");
        let sources = back.sources.iter().rev();
        let mut path: Vec<_> =
            sources.map(|at| (at.topic.as_str(), at.partition, at.offset)).collect();
        path.push(("last", end.partition, end.offset));
        assert_eq!(path.iter().map(|at| at.0).collect::<Vec<_>>(), PATH);
        starts.insert((path[0].2, path[1].1));
        for step in path.windows(2) {
            let (topic, partition, offset) = step[0];
            let trace = admin.trace(topic.parse().unwrap(), partition, offset).await.unwrap();
            assert!(trace.is_whole, "{trace:?}");
            let outputs = trace.attempts.iter().flat_map(|attempt| &attempt.outputs);
            let next: Vec<_> = outputs
                .map(|at| (at.topic.as_ref().unwrap().as_str(), at.partition, at.offset.unwrap()))
                .chain(trace.copies.iter().map(|at| (at.topic.as_str(), at.partition, at.offset)))
                .collect();
            assert_eq!(next, [step[1]]);
        }
    }
    assert_eq!(starts, BTreeSet::from([(Offset(0), 0), (Offset(1), 1)]));

    let query = TimelineQuery { topics: vec!["wide".parse().unwrap()], ..TimelineQuery::new("0") };
    assert_eq!(admin.timeline(query.clone()).await.unwrap().topics, query.topics);
}
