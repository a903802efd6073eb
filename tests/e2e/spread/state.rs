//! The state, cursors and leases of deployments that are spread over shards.

use std::collections::BTreeSet;

use logmill_model::World;
use logmill_tests::{Broker, Cluster, ObjectStore, guest, sqs, until};
use logmill_wire::{Disposition, Mode, QueuePoll, SettleOutcome, StateRequest, ops};
use serde_json::json;

use crate::PROGRAM;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_queues_and_resets_cover_all_shards() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    Box::pin(check_module(&cluster.brokers[&0])).await;
    Box::pin(check_queue(&cluster.brokers[&1])).await;
}

async fn check_module(broker: &Broker) {
    broker.create_topic("t", 4).await;
    broker.deploy("count", World::Consumer, &guest("stateful").await, "--on t --out counts").await;
    for partition in ["0", "1", "2", "3"] {
        broker.logmill(&["produce", "t", "a count k", "--partition", partition]).await.ok();
    }
    let admin = broker.admin().await;
    let all = StateRequest::new("count".parse().unwrap());
    let read =
        async |request: StateRequest| admin.call(ops::StateRead(Box::new(request))).await.unwrap();
    until("the state of all lanes", async || {
        let page = admin.call(ops::StateRead(Box::new(all.clone()))).await.ok()?;
        (page.values.len() == 4).then_some(())
    })
    .await;
    assert_eq!(read(StateRequest { key: Some("k".into()), ..all.clone() }).await.values.len(), 4);
    assert_eq!(read(StateRequest { partition: Some(3), ..all.clone() }).await.values.len(), 1);
    let mut lanes = Vec::new();
    let mut after = None;
    for _ in 0..5 {
        let page = read(StateRequest { after, max: Some(1), ..all.clone() }).await;
        lanes.extend(page.values.iter().map(|value| value.lane.to_string()));
        after = page.next;
    }
    assert_eq!(after, None);
    assert_eq!(lanes, ["t/0", "t/2", "t/1", "t/3"]);
    assert_eq!(read(all.clone()).await.values.len(), 4);

    broker.run("module reset count --to 0 --yes").await.rejected(1, "requires a single partition");
    for (flags, code, message) in [
        ("--to 0", 1, "requires a single partition"),
        ("--to 99 --partition 1", 1, "offset out of range"),
        ("--to 0 --partition 1 --keep-state", 2, "add --yes"),
        ("--to latest", 2, "add --yes"),
    ] {
        broker.run(&format!("module reset count {flags}")).await.rejected(code, message);
    }
    broker.run("module reset count --to latest --forget-state --yes").await.ok();
    assert!(read(all.clone()).await.values.is_empty());

    broker.logmill(&["produce", "t", "a once k", "--partition", "1"]).await.ok();
    until("the claim has halted its lane", async || {
        let described = broker.run("module describe count -o json").await;
        described.stdout.contains("claims idempotency keys").then_some(())
    })
    .await;
    let halted = broker.describe("count").await;
    assert_eq!((halted.lag(), halted.open_dead_letters), (1, 0));
    let claiming = guest("claiming").await;
    let flags = "--on t --from latest";
    let deployed = broker.try_deploy("claiming", World::Consumer, &claiming, flags).await;
    deployed.rejected(1, "claims idempotency keys");
}

async fn check_queue(broker: &Broker) {
    broker.create_topic("jobs", 2).await;
    broker.run("queue create mails --on jobs --lease 1h").await.ok();
    let admin = broker.admin().await;
    let poll = QueuePoll::new("mails".parse().unwrap());
    let long = QueuePoll { wait_ms: 20_000, ..poll.clone() };
    let mut answers = Vec::new();
    for partition in 0..2 {
        let command = format!("produce jobs job --partition {partition}");
        let (reply, produced) = tokio::join!(admin.poll_queue(long.clone()), broker.run(&command));
        produced.ok();
        let records = reply.unwrap().records.unwrap();
        assert_eq!(records.partition, partition);
        answers.push((records.leases[0].id, Disposition::Ack));
    }
    let only = ops::LeaseFilter::default();
    let pending = ops::QueuePending { queue: poll.queue.clone(), only, after: None, max: 1 };
    let first = admin.call(pending.clone()).await.unwrap();
    let last = admin.call(ops::QueuePending { after: first.next, ..pending }).await.unwrap();
    assert_eq!((first.leases[0].partition, last.leases[0].partition, last.next), (0, 1, None));
    let settled = admin.poll_queue(QueuePoll { answers, max: 0, ..poll.clone() }).await.unwrap();
    assert_eq!(settled.outcomes, [SettleOutcome::Done, SettleOutcome::Done]);

    broker.run("queue reset mails --to earliest").await.rejected(2, "in shard 1");
    assert_eq!(admin.poll_queue(poll.clone()).await.unwrap().records, None);
    broker.run("queue reset mails --to earliest --yes").await.ok();
    let mut partitions = BTreeSet::new();
    for _ in 0..2 {
        partitions.insert(admin.poll_queue(long.clone()).await.unwrap().records.unwrap().partition);
    }
    assert_eq!(partitions, BTreeSet::from([0, 1]));
    let release = ops::QueueRelease {
        queue: poll.queue.clone(),
        only: ops::LeaseFilter::default(),
        mode: Mode::Force,
    };
    assert_eq!(admin.call(release).await.unwrap().released, 2);
    assert_eq!(sqs(broker, "PurgeQueue", &json!({"QueueUrl": "mails"})).await.status, 200);
    assert_eq!(admin.poll_queue(poll).await.unwrap().records, None);
}
