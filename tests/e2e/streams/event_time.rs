//! Watermarks close windows, and move neither too early nor backward.

use std::collections::{BTreeMap, BTreeSet};

use logmill_client::{DeploymentDescription, Record, Timestamp, World};
use logmill_model::{RecordBatch, partition_of_key};
use logmill_tests::{guest, read_all, record, until};

use super::fixture::{
    Fixture, GATED, MINUTE_MS, TIMED, find_key, of_key, parked, timed, tombstone,
};

const YEAR_2100_MS: u64 = 4_102_444_800_000;

/// The lowest watermark of the lanes, in milliseconds.
fn watermark(deployment: &DeploymentDescription) -> u64 {
    let lanes = deployment.stream_lanes.iter();
    lanes.map(|lane| lane.watermark.unwrap_or_default().0).min().unwrap()
}

/// Produces batches with these event times, deploys a module on them, and returns the times as it saw them.
async fn order_of_backlog(batches: &[(&str, &[u64])]) -> Vec<u64> {
    let topics = Vec::from_iter(BTreeSet::from_iter(batches.iter().map(|(topic, _)| *topic)));
    let fixture = Fixture::start(&Vec::from_iter(topics.iter().map(|topic| (*topic, 1)))).await;
    for (topic, times) in batches {
        let records = times.iter().map(|time| timed("k", *time, &format!("say {time}")));
        let batch = RecordBatch::from_records(&Vec::from_iter(records)).unwrap();
        let producer = fixture.client.producer(topic.parse().unwrap()).await.unwrap();
        producer.send_batch(0, batch).await.unwrap().wait().await.unwrap();
    }
    fixture.deploy_script(&format!("--on {} {TIMED} --from earliest", topics.join(" "))).await;
    let outputs = fixture.outputs(batches.iter().map(|(_, times)| times.len()).sum()).await;
    of_key(&outputs, "k").iter().map(|time| time.parse().unwrap()).collect()
}

#[tokio::test]
async fn a_backlog_keeps_its_commit_order_unless_a_batch_is_earlier_in_event_time() {
    let order = order_of_backlog(&[
        ("orders", &[10]),
        ("orders", &[20]),
        ("payments", &[25, 5]),
        ("orders", &[30]),
        ("orders", &[40]),
        ("orders", &[50]),
        ("payments", &[35]),
        ("payments", &[55]),
    ]);
    assert_eq!(order.await, [10, 20, 25, 5, 30, 40, 35, 50, 55]);
}

#[tokio::test]
async fn a_batch_must_be_earlier_than_every_input_that_it_overtakes() {
    let order = order_of_backlog(&[
        ("orders", &[10]),
        ("clicks", &[100]),
        ("clicks", &[110]),
        ("orders", &[20]),
        ("payments", &[25]),
        ("orders", &[30]),
        ("orders", &[40]),
        ("payments", &[26]),
    ]);
    assert_eq!(order.await, [10, 100, 20, 25, 30, 26, 40, 110]);
}

#[tokio::test]
async fn a_time_in_the_future_does_not_hold_its_batch_back() {
    let order = order_of_backlog(&[("a", &[20]), ("a", &[30]), ("b", &[10, YEAR_2100_MS])]);
    assert_eq!(order.await, [20, 10, YEAR_2100_MS, 30]);
}

#[tokio::test]
async fn the_slowest_partition_closes_windows_after_the_grace() {
    let fixture = Fixture::start(&[("a", 1), ("b", 1)]).await;
    let flags =
        "--on a b --event-time header:time --grace 500ms --max-attempts 2 --backoff fixed:1ms";
    fixture.deploy_script(flags).await;
    // Each has the topic, the event time, the script and the watermark afterward.
    for (topic, time_ms, script, expected) in [
        ("a", 1100, "window 1000", 0),
        ("a", 9000, "timer t event 1700 times", 0),
        ("b", 2200, "window 1000", 1700),
        ("b", 1900, "window 1000", 1700),
        ("b", 2499, "times", 1999),
        ("b", 1000, "window 1000", 1999),
        ("b", YEAR_2100_MS, "times", 1999),
        // Its retry sees the watermark from before its own time, which closes the first window.
        ("b", 2500, "fail 1; times", 2000),
        ("a", 1999, "window 1000", 2000),
    ] {
        fixture.send(topic, timed("k", time_ms, script)).await;
        assert_eq!(watermark(&fixture.settled("s").await), expected, "{topic} {time_ms}");
    }
    let future = format!("{YEAR_2100_MS}/1999");
    let expected = ["2499/1700", "1700/1999", future.as_str(), "2500/1999", "1000:3"];
    assert_eq!(of_key(&fixture.outputs(5).await, "k"), expected);
    let outputs = read_all(&fixture.client, "out").await;
    let times = Vec::from_iter(outputs.iter().map(|output| output.record.create_ts.0));
    assert_eq!(times, [2499, 1700, YEAR_2100_MS, 2500, 1999]);

    let now = fixture.send("a", record("k", "say untimed")).await.append_ts;
    let (letters, details) = fixture.dead_letters(2).await;
    assert_eq!(letters, ["rejected: window 1000", "invalid-record: say untimed"]);
    assert!(details[0] == "late" && details[1].contains("header:time"), "{details:?}");
    assert_eq!(fixture.describe("s").await.stream_lanes[0].future_records, 1);
    // The module has accepted one of them, whose window was still open.
    assert_eq!(fixture.describe("s").await.stream_lanes[0].late_records, 2);

    // The time of each partition and the open window survive.
    let fixture = fixture.restart_at(now.plus_ms(MINUTE_MS)).await;
    assert_eq!(fixture.ask("b", timed("k", 20_000, "")).await, "k 2000:1");
    assert_eq!(watermark(&fixture.settled("s").await), 8500);
}

#[tokio::test]
async fn idle_partitions_and_lanes_do_not_hold_the_watermark() {
    const BUSY_MS: u64 = 100 * MINUTE_MS;
    let fixture = Fixture::start(&[("in", 4)]).await;
    fixture.deploy_script(&format!("--on in --lanes 2 {TIMED} --idle 200ms")).await;
    let [quiet, busy] = [0, 1].map(|index| find_key(|key| partition_of_key(key, 4) == index));
    let script = format!("timer t event {} say followed", BUSY_MS - 1);
    fixture.send("in", timed(&quiet, 0, &script)).await;
    let outputs = until("the idle lane follows the busy one", async || {
        fixture.send("in", timed(&busy, BUSY_MS, "")).await;
        Some(fixture.outputs(0).await).filter(|outputs| !outputs.is_empty())
    })
    .await;
    assert_eq!(outputs, [format!("{quiet} followed")]);

    // Once all are idle, the watermark advances with the clock.
    let far = timed(&busy, BUSY_MS, &format!("timer far event +{} say far", 30 * MINUTE_MS));
    let now = fixture.send("in", far).await.append_ts;
    let near = |time_ms: u64| timed(&busy, time_ms, "timer near event +100 say near");
    assert_eq!(fixture.ask("in", near(BUSY_MS + MINUTE_MS)).await, format!("{busy} near"));

    // Neither an outage nor the time until the clock is confirmed counts as idle.
    let fixture = fixture.restart_at(now.plus_ms(200 * MINUTE_MS)).await;
    fixture.send("in", near(BUSY_MS + 5 * MINUTE_MS)).await;
    fixture.settled("s").await;
    fixture.run("clock accept --yes").await.ok();
    assert_eq!(of_key(&fixture.outputs(3).await, &busy), ["near", "near"]);
    let lanes = fixture.describe("s").await.stream_lanes;
    let limit = Some(Timestamp(BUSY_MS + 10 * MINUTE_MS));
    assert!(lanes.iter().all(|lane| lane.watermark < limit), "{lanes:?}");
}

#[tokio::test]
async fn the_reported_watermark_advances_while_all_lanes_are_idle() {
    let fixture = Fixture::start(&[("in", 2)]).await;
    fixture.deploy_script(&format!("--on in --lanes 2 {TIMED} --idle 50ms")).await;
    fixture.ask("in", timed("k", MINUTE_MS, "say ready")).await;
    // No timer and no downstream module makes the lanes commit their watermarks.
    let first = watermark(&fixture.described("s", |found| watermark(found) > MINUTE_MS).await);
    fixture.described("s", |found| watermark(found) > first + 200).await;
}

#[tokio::test]
async fn nothing_is_late_behind_a_module_that_changes_keys() {
    let fixture = Fixture::start(&[("in", 2), ("mid", 2), ("gates", 1)]).await;
    let flags = format!("--on in --out mid {TIMED} {GATED} --backoff fixed:5ms");
    fixture.deploy("up", World::Consumer, &guest("stream").await, &flags).await;
    fixture.deploy_script("--on mid --event-time upstream").await;
    let keys = [0, 1].map(|index| find_key(|key| partition_of_key(key, 2) == index));
    let advance = async |time_ms: u64| {
        fixture.send_all("in", keys.iter().map(|key| timed(key, time_ms, ""))).await;
        fixture.described("up", |found| watermark(found) == time_ms).await;
    };

    let mut counts = BTreeMap::<(String, u64), u64>::new();
    let mut backlog = Vec::new();
    for index in 0..300_u64 {
        let (group, time_ms) = (format!("g{}", index % 5), index * 10);
        let script = match index % 13 {
            0 => format!("fail 1; forward {group} window 1000"),
            1 => format!("timer t{index} event +0 fail 1; forward {group} window 1000"),
            _ => format!("forward {group} window 1000"),
        };
        backlog.push(timed(&format!("k{}", index % 8), time_ms, &script));
        *counts.entry((group, time_ms / 1000 * 1000)).or_default() += 1;
    }
    fixture.send_all("in", backlog).await;
    advance(10_000).await;
    let mut outputs = fixture.outputs(counts.len()).await;
    outputs.sort();
    let expected = counts.iter().map(|((group, start), count)| format!("{group} {start}:{count}"));
    assert_eq!(outputs, Vec::from_iter(expected));

    // A parked record holds the readers at the watermark at which it arrived.
    fixture.send("in", timed("parked", 10_500, "gate one; forward h window 1000")).await;
    advance(20_000).await;
    fixture.send("gates", record("one", "")).await;
    assert_eq!(fixture.outputs(16).await[15..], ["h 10000:1"]);

    // So does a redriven record that fails again, and the due timer of its key waits for it.
    fixture.send("gates", record("two", "reject")).await;
    fixture.send("in", timed("held", 20_000, "timer t event 25000 forward h window 1000")).await;
    fixture.send("in", timed("held", 20_000, "gate two")).await;
    fixture.described("up", |found| found.counts.dead_lettered == 1).await;
    fixture.send("gates", tombstone("two")).await;
    fixture.run("dlq redrive up").await.ok();
    fixture.described("up", |found| parked(found) == 1).await;
    advance(30_000).await;
    // The reader has seen a later commit of the writer.
    fixture.send("in", timed("other", 30_000, "forward z say later")).await;
    assert_eq!(fixture.outputs(17).await[16..], ["z later"]);
    assert_eq!(watermark(&fixture.describe("s").await), 20_000);
    fixture.send("gates", record("two", "")).await;
    assert_eq!(fixture.outputs(18).await[17..], ["h 25000:1"]);
    assert_eq!(fixture.settled("s").await.counts.dead_lettered, 0);
}

#[tokio::test]
async fn a_record_keeps_its_time_through_every_kind_of_module() {
    const YEAR_2023_MS: u64 = 1_672_531_200_000;
    let fixture = Fixture::start(&[]).await;
    for topic in ["in", "routed", "consumed", "streamed"] {
        fixture
            .run(&format!(
                "topic create {topic} --ttl 1h --retention-time 1h --on-unprocessed drop"
            ))
            .await
            .ok();
    }
    fixture.deploy("r", World::Router, &guest("scripted").await, "--on in --out routed").await;
    for (name, flags) in
        [("stateful", "--on routed --out consumed"), ("stream", "--on consumed --out streamed")]
    {
        fixture.deploy(name, World::Consumer, &guest(name).await, flags).await;
    }
    fixture.deploy_script("--on streamed --event-time create-time --grace 0s").await;
    let times = || (0..11).map(|minute| YEAR_2023_MS + minute * MINUTE_MS);
    let script = record("k", "0 to routed ; forward k window 60000");
    let records = times().map(|ms| Record { create_ts: Timestamp(ms), ..script.clone() });
    fixture.send_all("in", records).await;
    let expected = times().take(10).map(|start| format!("k {start}:1"));
    assert_eq!(fixture.outputs(10).await, Vec::from_iter(expected));
}

#[tokio::test]
async fn a_module_can_set_the_time_of_its_outputs_and_a_replay_compares_it() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    let component = guest("scripted").await;
    fixture.deploy("m", World::Consumer, &component, "--on in --out out --config time=5").await;
    fixture.ask("in", record("k", "0 done")).await;
    let output = read_all(&fixture.client, "out").await.remove(0).record;
    assert_eq!((output.create_ts, output.headers), (Timestamp(5), Vec::new()));
    fixture.run("replay m --from earliest").await.ok();

    fixture.deploy("m", World::Consumer, &component, "--config time=6").await;
    let replayed = fixture.run("replay m --from earliest").await;
    for time in [r#"["create-time","5"]"#, r#"["create-time","6"]"#] {
        assert!(replayed.stdout.contains(time), "{replayed}");
    }
    replayed.rejected(3, "the output differs for 1 record");
}

#[tokio::test]
async fn tombstones_pass_json_pointers_and_let_their_partition_become_idle() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture
        .deploy_script("--on in --event-time json:/ts --grace 0s --idempotency json:/id --idle 1s")
        .await;
    let row = r#"{"id":1,"ts":1000,"script":"; timer t event 1001 say idle ;"}"#;
    fixture.send("in", record("k", row)).await;
    until("the partition is idle", async || {
        fixture.send_all("in", [tombstone("k"), tombstone("k")]).await;
        fixture.outputs(0).await.pop()
    })
    .await;
    fixture.settled("s").await;
    let counts = fixture.describe("s").await.counts;
    assert_eq!((counts.dead_lettered, counts.duplicates), (0, 0));
    fixture.run("replay s --from earliest").await.ok();
}

#[tokio::test]
async fn a_tombstone_without_a_time_overtakes_no_earlier_commit() {
    let fixture = Fixture::start(&[("orders", 1), ("rows", 1)]).await;
    let at = |ms: u64| record("k", format!(r#"{{"ts":{ms},"script":"; say {ms} ;"}}"#));
    for (topic, record) in
        [("orders", at(20)), ("orders", at(30)), ("rows", tombstone("k")), ("rows", at(10))]
    {
        fixture.send(topic, record).await;
    }
    fixture
        .deploy_script("--on orders rows --event-time json:/ts --grace 0s --from earliest")
        .await;
    assert_eq!(fixture.outputs(3).await, ["k 20", "k 30", "k 10"]);
}

#[tokio::test]
async fn an_idle_pipeline_commits_its_watermarks_only_for_a_timer() {
    let fixture = Fixture::start(&[("in", 2), ("first", 2), ("second", 1)]).await;
    let component = guest("stream").await;
    let flags = format!("--on in --out first {TIMED} --idle 50ms");
    fixture.deploy("head", World::Consumer, &component, &flags).await;
    let flags = "--on first --out second --event-time upstream";
    fixture.deploy("middle", World::Consumer, &component, flags).await;
    fixture.deploy_script("--on second --event-time upstream").await;
    let script = "forward k forward k timer t event +500 say fired";
    assert_eq!(fixture.ask("in", timed("k", MINUTE_MS, script)).await, "k fired");

    // The reported watermark advances, but a record still sees the committed one.
    let committed = async || {
        fixture.ask("second", Record { create_ts: Timestamp(1), ..record("k", "times") }).await
    };
    let before = committed().await;
    let reported = watermark(&fixture.describe("s").await);
    fixture.described("s", |found| watermark(found) > reported + 1500).await;
    assert_eq!(committed().await, before);

    // So would a processing-time timer, unless the watermark were committed for it.
    let timer = Record { create_ts: Timestamp(1), ..record("k", "timer t processing +4000 times") };
    let seen = fixture.ask("second", timer).await;
    assert_ne!(seen.rsplit('/').next(), before.rsplit('/').next());
}

#[tokio::test]
async fn a_later_stage_follows_the_watermarks_of_its_backlog() {
    let fixture = Fixture::start(&[("in", 1), ("old", 1), ("mid", 2)]).await;
    let component = guest("stream").await;
    let flags = |on: &str| format!("--on {on} --out mid {TIMED} --from earliest");
    fixture.deploy("up", World::Consumer, &component, &flags("in")).await;
    let [busy, quiet] = [0, 1].map(|index| find_key(|key| partition_of_key(key, 2) == index));
    let script = format!("forward {busy} times");
    for time_ms in [1000, 2000, 3000] {
        fixture.send("in", timed("k", time_ms, &script)).await;
        fixture.settled("up").await;
    }
    // The only batch of the other partition has no watermark.
    let now = fixture.send("mid", record(&quiet, "")).await.append_ts;
    let fixture = fixture.restart_at(now.plus_ms(MINUTE_MS)).await;
    fixture.deploy_script("--on mid --lanes 1 --event-time upstream --from earliest").await;
    assert_eq!(of_key(&fixture.outputs(3).await, &busy), ["1000/0", "2000/1000", "3000/2000"]);

    // Those watermarks would make the outputs of a newer writer late.
    fixture.run("module pause s").await.ok();
    fixture.send_all("old", [timed("k", 500, &script), timed("k", 4000, "")]).await;
    fixture.deploy("newer", World::Consumer, &component, &flags("old")).await;
    fixture.settled("newer").await;
    fixture.run("module reset s --to earliest --forget-state --yes").await.ok();
    fixture.run("module resume s").await.ok();
    assert_eq!(
        of_key(&fixture.outputs(7).await, &busy)[3..],
        ["1000/0", "2000/0", "3000/0", "500/0"]
    );
}

#[tokio::test]
async fn an_advanced_watermark_closes_the_last_windows_after_the_backlog() {
    let fixture = Fixture::start(&[("in", 2)]).await;
    let advance = |to_ms: u64| format!("module advance-watermark s --to {to_ms} --yes");
    fixture.deploy_script("--on in").await;
    fixture.run(&advance(2000)).await.rejected(1, "has no watermark");
    fixture.run("module delete s --yes").await.ok();

    fixture.deploy_script(&format!("--on in {TIMED}")).await;
    fixture.run("module pause s").await.ok();
    let acks = fixture.send_all("in", [1100, 1200].map(|ms| timed("k", ms, "window 1000"))).await;
    fixture.run("module advance-watermark s --to 1970-01-02T00:00:00Z").await.rejected(2, "late");
    // A lower time does not replace a pending one.
    for to_ms in [2000, 1500] {
        fixture.run(&advance(to_ms)).await.ok();
    }
    let fixture = fixture.restart_at(acks[0].append_ts.plus_ms(10 * MINUTE_MS)).await;
    fixture.send("in", timed("k", 1300, "window 1000")).await;
    fixture.send("in", timed("k", 2000, "window 1000")).await;
    fixture.run("module resume s").await.ok();
    assert_eq!(fixture.dead_letters(1).await.1, ["late"]);

    fixture.run(&advance(3000)).await.ok();
    assert_eq!(fixture.outputs(2).await, ["k 1000:2", "k 2000:1"]);
    fixture.described("s", |found| watermark(found) == 3000).await;
    fixture.run("replay s --from earliest").await.ok();
}
