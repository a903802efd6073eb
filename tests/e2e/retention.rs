//! Topic policies: which records are retained, and what happens to readers and lanes that fall
//! behind the start offset.

use logmill_client::{LaneState, SubscribeOptions, World};
use logmill_tests::{Broker, Setup, guest, text, within};
use serde_json::{Value, json};

use crate::PROGRAM;

async fn start() -> Broker {
    let config = Some("retention_interval_ms = 20".to_owned());
    Broker::start_with(PROGRAM, Setup { config, ..Setup::default() }).await
}

#[tokio::test]
async fn a_policy_can_be_created_altered_and_shown() {
    let broker = start().await;
    let policy = |time: Option<u64>, bytes: Option<u64>, compact: bool, on_full: &str| {
        json!({"retention_time_ms": time, "retention_bytes": bytes, "compact": compact,
            "on_full": on_full})
    };
    let created = broker.json::<Value>("topic create plain").await;
    assert_eq!(created["policy"], policy(None, None, false, "drop-oldest"));
    let created = broker.json::<Value>(
        "topic create t --partitions 2 --retention-time 7d --retention-bytes 1GiB --on-full reject",
    )
    .await;
    let week = Some(604_800_000);
    let gib = Some(1 << 30);
    assert_eq!(created["policy"], policy(week, gib, false, "reject"));
    for (flags, expected) in [
        ("--retention-time unlimited", policy(None, gib, false, "reject")),
        ("--on-full drop-oldest --compact", policy(None, gib, true, "drop-oldest")),
        ("--compact=false --retention-time 7d", policy(week, gib, false, "drop-oldest")),
        ("--retention-bytes unlimited", policy(week, None, false, "drop-oldest")),
    ] {
        let altered = broker.json::<Value>(&format!("topic alter t {flags} --yes")).await;
        assert_eq!(altered["policy"], expected, "{flags}");
        assert_eq!(broker.json::<Value>("topic describe t").await, altered, "{flags}");
    }
    let shown = broker.run("topic describe t").await.ok().stdout;
    for line in ["retention-time   7days", "retention-bytes  unlimited", "compact          no"] {
        assert!(shown.contains(line), "{line}: {shown}");
    }
    for (line, code, message) in [
        ("topic create u --retention-time 0s", 2, "retention limits must be greater than 0"),
        ("topic create u --retention-time -7d", 2, "invalid duration"),
        ("topic create u --on-full reject", 2, "reject requires retention-bytes"),
        ("topic create u --compact --retention-bytes 1MiB --on-full reject", 2, "tombstones"),
        ("topic alter t --retention-bytes 0", 1, "retention limits must be greater than 0"),
        ("topic alter t --on-full reject", 1, "reject requires retention-bytes"),
        ("topic alter t --on-full reject", 1, "`--on-full drop-oldest`"),
        ("topic alter t --partitions 0", 1, "cannot remove partitions"),
        ("topic alter t", 2, "nothing to change"),
        ("topic alter t --kafka-setting retension.ms=1", 2, "unknown topic setting"),
        ("topic alter t --kafka-setting segment.ms", 2, "use NAME=VALUE"),
        ("topic alter none --compact", 1, "topic none does not exist"),
    ] {
        broker.run(line).await.rejected(code, message);
    }
    assert!(!broker.has_topic("u").await);
}

#[tokio::test]
async fn a_reader_before_the_start_gets_the_available_range_and_offsets_are_never_reused() {
    let broker = start().await;
    broker.create_topic("t", 1).await;
    broker.produce("t", &["a", "b", "c"]).await;
    broker.json::<Value>("topic alter t --retention-time 1ms --yes").await;
    broker.starts_at("t", 3).await;
    broker.json::<Value>("topic alter t --retention-time unlimited").await;
    for _ in 0..2 {
        let message = "offset out of range: requested 0, valid range is 3 to";
        broker.run("consume t --from 0").await.rejected(1, message);
    }
    let (status, _, data) = broker.terminate().await;
    assert!(status.success());
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.produce("t", &["d"]).await;
    let read = broker.json::<Value>("consume t").await;
    assert_eq!((&read["offset"], &read["value"]), (&json!(3), &json!("d")));
    broker.run("consume t --from 2").await.rejected(1, "valid range is 3 to 4; read from earliest");
    broker.run("trace t 0 2").await.rejected(1, "earlier records were removed");
}

#[tokio::test]
async fn a_lane_that_lost_records_is_halted_until_it_skips_them_while_others_continue() {
    let component = guest("scripted").await;
    let broker = start().await;
    broker.create_topic("short", 1).await;
    broker.create_topic("long", 1).await;
    let flags = "--on short long --out out --from earliest --paused";
    broker.deploy("m", World::Consumer, &component, flags).await;
    broker.produce("short", &["0 done", "1 done", "2 done"]).await;
    broker.produce("long", &["3 done", "4 done"]).await;
    broker
        .json::<Value>("topic alter short --retention-time 1ms --on-unprocessed drop --yes")
        .await;
    broker.starts_at("short", 3).await;
    broker.json::<Value>("topic alter short --retention-time unlimited").await;
    broker.produce("short", &["5 done"]).await;

    let lost = json!([{"topic": "short", "partition": 0, "lost": {"from": 0, "to": 3}}]);
    let resumed = broker.json::<Value>("module resume m").await;
    assert_eq!(resumed, json!({"resumed": "m", "skipped": [], "lost": lost, "corrupt": []}));
    let described = broker.described("m", |status| status.counts.done == 2).await;
    let lane = described.lanes.iter().find(|lane| lane.topic.as_str() == "short").unwrap();
    assert_eq!((lane.state, lane.cursor.0), (LaneState::Lost, 0));
    let reason = lane.waiting.as_deref().unwrap();
    assert!(
        reason.contains("0 to 3 (exclusive)") && reason.contains("module resume m --skip-lost"),
        "{reason}"
    );
    let status = broker.run("status").await.ok().stdout;
    assert!(status.contains("lost: m: short/0: retention removed"), "{status}");
    let again = broker.run("module resume m").await.ok().stdout;
    assert!(again.contains("short/0 is lost"), "{again}");

    let skipped = broker.json::<Value>("module resume m --skip-lost").await;
    assert_eq!(skipped, json!({"resumed": "m", "skipped": lost, "lost": [], "corrupt": []}));
    let counts = broker.settled("m").await.counts;
    assert_eq!((counts.done, counts.lost), (3, 3));
    let read = broker.run("module state m ls --processed short/0@2").await;
    read.rejected(1, "m has lost short/0@2");
    broker.run("module state m ls --processed short/0@3").await.ok();
    let data = broker.kill().await;
    let broker = Broker::start_on(PROGRAM, &data).await;
    assert_eq!(broker.settled("m").await.counts, counts, "the count is durable");
}

#[tokio::test]
async fn a_queue_reports_the_records_that_retention_removed_and_continues() {
    let broker = start().await;
    broker.run("queue create q --on t").await.ok();
    broker.produce("t", &["a", "b"]).await;
    let leased: Value = broker.json("queue receive q --wait 10s").await;
    broker.json::<Value>("topic alter t --retention-time 1ms --on-unprocessed drop --yes").await;
    let described = broker.described("q", |status| status.counts.lost == 1).await;
    assert_eq!(described.lanes[0].state, LaneState::Running);
    let status = broker.run("status").await.stdout;
    assert!(status.contains("retention removed unprocessed records (1 so far)"), "{status}");
    let lease = leased["lease"]["id"].as_str().unwrap();
    broker.run(&format!("queue ack q {lease}")).await.ok();
    broker.json::<Value>("topic alter t --retention-time unlimited").await;
    broker.produce("t", &["c"]).await;
    assert_eq!(broker.json::<Value>("queue receive q --wait 10s").await["value"], "c");
}

#[tokio::test]
async fn a_full_topic_rejects_records_until_it_has_room() {
    let broker = start().await;
    broker.json::<Value>("topic create t --retention-bytes 300 --on-full reject").await;
    let mut accepted = 0;
    loop {
        let result = broker.run("produce t 0123456789").await;
        if result.code != Some(0) {
            assert!(result.stderr.contains("no retention time, so it stays full"), "{result}");
            result.rejected(1, "topic full: partition 0 of t has");
            break;
        }
        accepted += 1;
        assert!(accepted < 10, "a record has more than thirty bytes");
    }
    assert!(accepted > 1);
    let described = broker.json::<Value>("topic describe t").await;
    let partition = &described["partitions"][0];
    assert_eq!((&partition["start"], &partition["end"]), (&json!(0), &json!(accepted)));
    assert!(partition["bytes"].as_u64().unwrap() >= 300, "{partition}");
    broker.json::<Value>("topic alter t --retention-bytes 1MiB --yes").await;
    broker.run("produce t more").await.ok();
}

#[tokio::test]
async fn processed_records_are_removed_in_the_background() {
    let broker = start().await;
    let created = broker.json::<Value>("topic create t --remove-processed").await;
    assert_eq!(created["policy"]["remove_processed"], true);
    broker.produce("t", &["a", "b"]).await;
    broker.run("group reset g --topic t --to latest --yes").await.ok();
    broker.starts_at("t", 2).await;

    broker.run("queue create q --on t").await.ok();
    let commands = [
        "group reset g --topic t --to latest",
        "group delete g",
        "queue reset q --to latest",
        "module reset q --to latest",
        "queue delete q",
        "module delete q",
    ];
    for command in commands {
        broker.run(command).await.rejected(2, "let topic t, which removes processed records,");
    }
    broker.run("group reset g --topic t --to earliest").await.rejected(2, "in t; add --yes");
    let stranger = broker.with_token("stranger", "--allow consume --topic other").await;
    stranger.run(commands[0]).await.rejected(1, "forbidden");
    stranger.run(commands[1]).await.rejected(1, "forbidden");

    let altered = broker.json::<Value>("topic alter t --remove-processed=false").await;
    assert_eq!(altered["policy"].get("remove_processed"), None);
    for command in commands {
        let unconfirmed = broker.run(command).await.rejected(2, "add --yes");
        assert!(!unconfirmed.stderr.contains("permanently remove"), "{unconfirmed}");
    }
}

/// Lets a group process the topic `t`, and checks that a later removal leaves its records.
async fn assert_held(broker: &Broker) {
    broker.run("group reset g --topic t --to latest --yes").await.ok();
    broker.run("topic create witness --remove-processed").await.ok();
    broker.produce("witness", &["a"]).await;
    broker.run("group reset g --topic witness --to latest --yes").await.ok();
    broker.starts_at("witness", 1).await;
    assert_eq!(broker.json::<Value>("topic describe t").await["partitions"][0]["start"], 0);
}

#[tokio::test]
async fn a_table_retains_processed_records() {
    let component = guest("stream").await;
    let broker = start().await;
    broker.run("topic create t --remove-processed").await.ok();
    broker.deploy("s", World::Consumer, &component, "--on in --table t").await;
    broker.run("produce t row --key k").await.ok();
    assert_held(&broker).await;
    broker.run("module delete s --yes").await.ok();
    broker.starts_at("t", 1).await;
}

#[tokio::test]
async fn an_unfinished_replay_retains_processed_records() {
    let component = guest("scripted").await;
    let broker = start().await;
    broker.run("topic create t --remove-processed").await.ok();
    broker.run("group reset g --topic t --to earliest --yes").await.ok();
    let values: Vec<String> = (0..300).map(|id| format!("{id} done")).collect();
    broker.produce("t", &values).await;
    broker.deploy("m", World::Consumer, &component, "--on t --out out --from earliest").await;
    broker.settled("m").await;
    let request = json!({"name": "m", "from": "earliest", "rate": 1});
    let admin = broker.admin().await;
    let replay = admin.replay(serde_json::from_value(request).unwrap()).await.unwrap().replay;
    broker.run(&format!("replay pause {replay}")).await.ok();
    assert_held(&broker).await;
    broker.run(&format!("replay cancel {replay}")).await.ok();
    broker.starts_at("t", 300).await;
}

/// Removes all records of the topic `t`, which ends at this offset.
async fn remove_all(broker: &Broker, end: u64) {
    broker.json::<Value>("topic alter t --retention-time 1ms --on-unprocessed drop --yes").await;
    broker.starts_at("t", end).await;
    broker.json::<Value>("topic alter t --retention-time unlimited").await;
}

#[tokio::test]
async fn a_group_reports_removed_records_once_and_continues() {
    let broker = start().await;
    broker.create_topic("t", 1).await;
    broker.produce("t", &["a", "b", "c"]).await;
    broker.run("consume t --group g --max 1").await.ok();
    remove_all(&broker, 3).await;
    let group: Value = broker.json("group describe g").await;
    assert_eq!(group["partitions"][0]["removed"], 2, "{group}");
    let shown = broker.run("group describe g").await.ok();
    assert!(shown.stdout.contains("t/0: retention removed 2"), "{shown}");

    let resumed = broker.run("consume t --group g").await.ok();
    assert!(resumed.stderr.contains("retention removed offsets 1 to 2 of t/0"), "{resumed}");
    broker.produce("t", &["d"]).await;
    let again = broker.run("consume t --group g").await.ok();
    assert!(again.stdout.starts_with("0@3") && !again.stderr.contains("retention"), "{again}");
}

#[tokio::test]
async fn a_member_that_retention_overtakes_counts_the_gap_and_continues() {
    let broker = start().await;
    broker.create_topic("t", 1).await;
    // Separate batches, each larger than the smallest read of the broker.
    let large = "x".repeat(300_000);
    for _ in 0..8 {
        broker.produce("t", &[large.as_str()]).await;
    }
    let client = broker.client().await;
    let options = SubscribeOptions::new("t".parse().unwrap()).group("g".parse().unwrap());
    let mut member = client.subscribe(options.credit(1)).await.unwrap();
    within("a record", member.next()).await.unwrap().unwrap();
    remove_all(&broker, 8).await;
    broker.produce("t", &["last"]).await;
    let mut read = 1;
    for _ in 0..8 {
        let next = within("a record", member.next()).await.unwrap().unwrap();
        if text(&next.record) == "last" {
            break;
        }
        read += 1;
    }
    assert!(read < 8, "retention did not overtake the member");
    assert_eq!(member.skipped(), 8 - read);
}
