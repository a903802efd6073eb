//! A rebuild of a stream module repeats its timers, tables and claims.

use logmill_client::{Header, Record};
use logmill_tests::record;

use super::fixture::{Fixture, GATED, TIMED, parked, timed};

async fn assert_unchanged(fixture: &Fixture) {
    let result = fixture.run("module rebuild s --dry-run").await.ok();
    assert!(result.stdout.contains("needs no change"), "{result}");
}

#[tokio::test]
async fn a_rebuild_with_the_same_version_finds_no_difference() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED} {GATED} --backoff fixed:1ms")).await;
    let records = [
        timed("fired", 1000, "timer t event 2000 fail 1; count n"),
        timed("paid", 1000, "timer t event 2000 count timeouts"),
        timed("paid", 1000, "gate open; delete t; count payments"),
        timed("other", 9000, "claim once; count n; timer t event 90000 count n"),
        timed("other", 9000, "claim once; count n"),
    ];
    fixture.send_all("in", records).await;
    fixture.outputs(2).await;
    // The parked payment holds the timer of its key.
    fixture.described("s", |found| parked(found) == 1).await;
    assert_unchanged(&fixture).await;
    fixture.send("gates", record("open", "")).await;
    fixture.outputs(3).await;
    fixture.send("gates", record("open", "reject")).await;
    assert_unchanged(&fixture).await;
    assert_eq!(fixture.entries("paid").await, ["payments=1"]);
}

#[tokio::test]
async fn passed_timers_fire_without_outputs_and_later_ones_stay() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED}")).await;
    let records = [
        timed("k", 1000, "timer a event 2000 count fired"),
        timed("k", 1000, "timer b event +20000 say later"),
        timed("k", 9000, "say now"),
    ];
    fixture.send_all("in", records.map(|record| shifted(record, 5))).await;
    assert_eq!(fixture.outputs(2).await.len(), 2);
    fixture.deploy_script("--event-time header:shifted --yes").await;
    let result = fixture.run("module rebuild s --yes").await.ok();
    assert!(result.stdout.contains("0 keys added, 1 changed, 0 removed"), "{result}");
    assert_eq!(fixture.entries("k").await, ["b=say later", "fired=1"]);
    fixture.send("in", shifted(timed("k", 0, "nothing"), 90_000)).await;
    assert_eq!(fixture.outputs(3).await[2..], ["k later"]);
}

#[tokio::test]
async fn the_swap_includes_keys_that_only_one_side_changed_after_the_comparison() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED}")).await;
    // At 550 s, the first timer has fired only in the rebuilt state, and the second only in the real one.
    let records = [
        shifted(timed("rebuilt", 100_000, "timer t event +500000 count fired"), 5),
        shifted(timed("real", 100_000, "timer t event +20000 count fired"), 900_000),
    ];
    fixture.send_all("in", records).await;
    fixture.settled("s").await;
    fixture.deploy_script("--event-time header:shifted --yes").await;
    let preview = fixture.run("module rebuild s --dry-run").await;
    assert!(preview.stdout.contains("0 keys added, 2 changed, 0 removed"), "{preview}");

    fixture.send("in", shifted(timed("other", 0, "count n"), 550_000)).await;
    fixture.outputs(2).await;
    fixture.ask("in", shifted(timed("other", 0, "count n"), 550_000)).await;
    let result = fixture.run("module rebuild s --yes").await.ok();
    assert!(result.stdout.contains("2 keys added, 0 changed, 2 removed"), "{result}");
    assert_eq!(fixture.entries("rebuilt").await, ["fired=1"]);
    assert_eq!(fixture.entries("real").await, ["t=count fired"]);
}

/// Adds a second event time to a record.
fn shifted(mut record: Record, time_ms: u64) -> Record {
    record.headers.push(Header::new("shifted", time_ms.to_string()));
    record
}
