//! Consumer groups: partition assignment, rebalancing and committed offsets.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logmill_client::{Client, GroupDescription, GroupState, SubscribeOptions, Subscriber};
use logmill_tests::{Broker, Setup, metric, pause, text, until, within};
use serde_json::{Value, json};

use crate::PROGRAM;

fn options() -> SubscribeOptions {
    SubscribeOptions::new("orders".parse().unwrap()).group("mailers".parse().unwrap())
}

async fn join(client: &Client) -> Subscriber {
    client.subscribe(options()).await.unwrap()
}

async fn group(broker: &Broker) -> GroupDescription {
    broker.admin().await.group("mailers".parse().unwrap()).await.unwrap()
}

/// Waits until the group is stable, with this many members and all partitions assigned.
async fn wait_until_stable(broker: &Broker, members: usize) {
    until("the group is stable", async || {
        let group = group(broker).await;
        let read: usize = group.members.iter().map(|member| member.partitions.len()).sum();
        let is_settled = group.state == GroupState::Stable && read == 8;
        (is_settled && group.members.len() == members).then_some(())
    })
    .await;
}

async fn produce(broker: &Broker, numbers: std::ops::Range<u32>) {
    let producer = broker.client().await.producer("orders".parse().unwrap()).await.unwrap();
    for number in numbers {
        let record = logmill_tests::record(&number.to_string(), number.to_string());
        let _ = producer.send(record).await.unwrap();
    }
    producer.flush().await.unwrap();
}

/// Reads the number of a member's next record.
async fn read(member: &mut Subscriber) -> u32 {
    let next = within("a member gets a record", member.next()).await;
    text(&next.unwrap().unwrap().record).parse().unwrap()
}

#[tokio::test]
async fn members_share_the_partitions_and_resume_from_committed_offsets() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders", 8).await;
    produce(&broker, 0..100).await;
    let first = broker.client().await;
    let second = broker.client().await;
    let mut a = join(&first).await;
    let mut seen = Vec::new();
    for _ in 0..100 {
        seen.push(read(&mut a).await);
    }
    let mut b = join(&second).await;
    wait_until_stable(&broker, 2).await;
    produce(&broker, 100..200).await;
    let mut read_by_a = 0;
    for _ in 100..200 {
        tokio::select! {
            number = read(&mut a) => {
                seen.push(number);
                read_by_a += 1;
            }
            number = read(&mut b) => seen.push(number),
        }
    }
    assert!((1..100).contains(&read_by_a), "{read_by_a}");
    a.close().await;
    wait_until_stable(&broker, 1).await;
    produce(&broker, 200..300).await;
    for _ in 200..300 {
        seen.push(read(&mut b).await);
    }
    b.close().await;
    seen.sort_unstable();
    assert_eq!(seen, (0..300).collect::<Vec<_>>(), "each record is read exactly once");
    let group = group(&broker).await;
    assert_eq!(
        (group.state, group.partitions.iter().map(|partition| partition.lag).sum()),
        (GroupState::Empty, 0_u64)
    );
}

#[tokio::test]
async fn nothing_is_lost_when_members_and_the_broker_are_killed() {
    let mut broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders", 8).await;
    let mut seen = BTreeSet::new();
    let mut produced = 0;
    for round in 0..3 {
        produce(&broker, produced..produced + 200).await;
        produced += 200;
        let mut lines = Vec::new();
        // These commit what they have printed, and are killed at some point.
        for _ in 0..2 {
            let name = format!(
                "logmill consume orders --group mailers -f --max {} -o json",
                60 + round * 10
            );
            let words: Vec<String> = name.split(' ').skip(1).map(str::to_owned).collect();
            lines.extend(broker.logmill(&words).await.ok().json::<Value>());
        }
        seen.extend(lines.iter().map(|line| line["value"].as_str().unwrap().to_owned()));
        let data = broker.kill().await;
        broker = Broker::start_on(PROGRAM, &data).await;
    }
    let rest = broker.run("consume orders --group mailers -o json").await.ok();
    seen.extend(rest.json::<Value>().iter().map(|line| line["value"].as_str().unwrap().to_owned()));
    assert_eq!(seen.len(), 600);
    let again = broker.run("consume orders --group mailers -o json").await.ok();
    assert_eq!(again.stdout, "", "all offsets were committed");
}

#[tokio::test]
async fn a_dead_member_is_replaced_and_manual_commits_are_kept() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders", 8).await;
    produce(&broker, 0..50).await;
    let client = broker.client().await;
    let mut gone = client.subscribe(options().manual_commit()).await.unwrap();
    let mut offsets = BTreeMap::new();
    for number in 0..20 {
        let record = within("a record", gone.next()).await.unwrap().unwrap();
        if number == 9 {
            gone.commit().await.unwrap();
        }
        if number < 10 {
            offsets.insert(record.partition, record.offset.next());
        }
    }
    // As if its process was killed.
    client.close().await;
    let other = broker.client().await;
    let mut next = join(&other).await;
    let mut seen = Vec::new();
    while seen.len() < 40 {
        let record = within("a record", next.next()).await.unwrap().unwrap();
        assert!(offsets.get(&record.partition).is_none_or(|from| record.offset >= *from));
        seen.push(record.offset);
    }
    pause(Duration::from_millis(100)).await;
    next.close().await;
}

#[tokio::test]
async fn a_group_is_listed_reset_and_deleted() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders", 2).await;
    broker.produce("orders", &["a", "b", "c"]).await;
    broker.run("consume orders --group mailers").await.ok();
    let listed: Value = broker.json("group ls").await;
    assert_eq!((&listed["group"], &listed["state"]), (&json!("mailers"), &json!("empty")));
    let lag = async || {
        let group: Value = broker.json("group describe mailers").await;
        let partitions = group["partitions"].as_array().unwrap().clone();
        partitions.iter().map(|partition| partition["lag"].as_u64().unwrap()).sum::<u64>()
    };
    assert_eq!(lag().await, 0);
    broker.run("group reset mailers --topic orders --to earliest --dry-run").await.ok();
    assert_eq!(lag().await, 0);
    broker.run("group reset mailers --topic orders --to earliest --yes").await.ok();
    assert_eq!(lag().await, 3);
    let member = join(&broker.client().await).await;
    until("the member has joined", async || {
        (!group(&broker).await.members.is_empty()).then_some(())
    })
    .await;
    let message = "group mailers has members";
    broker.run("group reset mailers --topic orders --to latest --yes").await.rejected(1, message);
    broker.run("group delete mailers --yes").await.rejected(1, message);
    member.close().await;
    broker.run("group delete mailers").await.rejected(2, "offsets of group mailers; add --yes");
    broker.run("group delete mailers --yes").await.ok();
    broker.run("group describe mailers").await.rejected(1, "group mailers does not exist");
    broker.run("group delete mailers").await.rejected(1, "group mailers does not exist");
    let creation = "create group mailers, which does not exist, and move it to latest in orders";
    broker.run("group reset mailers --topic orders --to latest").await.rejected(2, creation);
    for (flags, message) in [
        ("--topic typo --to latest", "topic typo does not exist"),
        ("--topic orders --partition 9 --to latest", "partition 9"),
        ("--topic orders --partition 0 --to 999", "offset out of range"),
    ] {
        broker.run(&format!("group reset mailers {flags}")).await.rejected(1, message);
    }
}

#[tokio::test]
async fn added_partitions_get_lanes_and_members() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders", 1).await;
    let client = broker.client().await;
    let mut member = join(&client).await;
    let component = logmill_tests::guest("hostile").await;
    broker.deploy("m", logmill_client::World::Consumer, &component, "--on orders --out out").await;
    broker.running("m").await;
    broker.run("topic alter orders --partitions 8").await.ok();
    broker.run("topic alter orders --partitions 4").await.rejected(1, "cannot remove partitions");
    produce(&broker, 0..100).await;
    let mut seen = Vec::new();
    while seen.len() < 100 {
        let record = within("a record", member.next()).await.unwrap().unwrap();
        seen.push(record.partition);
    }
    assert_eq!(seen.iter().collect::<BTreeSet<_>>().len(), 8);
    assert_eq!(broker.settled("m").await.lanes.len(), 8);
    broker.deploy("m", logmill_client::World::Consumer, &component, "--order key").await;
    let message = "rely on keyed state or per-key order: m";
    broker.run("topic alter orders --partitions 9").await.rejected(2, message);
    broker.run("topic alter orders --partitions 9 --yes").await.ok();
    member.close().await;
}

/// A member first commits its starting position. That commit must not overtake its final one.
#[tokio::test]
async fn a_member_that_exits_immediately_commits_the_records_it_printed() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders", 2).await;
    produce(&broker, 0..100).await;
    for number in 0..15 {
        broker.run(&format!("consume orders --group g{number} --max 2")).await.ok();
        let group =
            broker.admin().await.group(format!("g{number}").parse().unwrap()).await.unwrap();
        let committed = group.partitions.iter().filter_map(|partition| partition.committed);
        assert_eq!(committed.map(|offset| offset.0).sum::<u64>(), 2, "{group:?}");
    }
}

#[tokio::test]
async fn the_lag_of_an_empty_group_includes_partitions_without_an_offset() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders", 2).await;
    for value in ["a", "b", "c"] {
        broker.run(&format!("produce orders {value} --partition 0")).await.ok();
    }
    broker.run("group reset mailers --topic orders --partition 1 --to latest --yes").await.ok();
    let group = group(&broker).await;
    let lags = group.partitions.iter().map(|entry| (entry.committed.is_some(), entry.lag));
    assert_eq!(lags.collect::<Vec<_>>(), [(false, 3), (true, 0)]);
    let series = r#"logmill_group_lag_records{group="mailers",topic="orders"}"#;
    assert_eq!(metric(&broker, series).await, 3);
}

#[tokio::test]
async fn an_outage_that_outlasts_the_session_causes_no_duplicates() {
    let setup = Setup::at_one_address();
    let broker = Broker::start_with(PROGRAM, setup.clone()).await;
    broker.create_topic("orders", 1).await;
    produce(&broker, 0..1).await;
    let client = broker.client().await;
    let mut member = join(&client).await;
    within("a record", member.next()).await.unwrap().unwrap();
    let data = broker.kill().await;
    // The record counts as processed only now. The session timeout is 6 seconds.
    assert!(tokio::time::timeout(Duration::from_secs(7), member.next()).await.is_err());

    let broker = Broker::start_with(PROGRAM, Setup { data, ..setup }).await;
    produce(&broker, 1..2).await;
    let next = within("a record", member.next()).await.unwrap().unwrap();
    assert_eq!(text(&next.record), "1");
    member.close().await;
}
