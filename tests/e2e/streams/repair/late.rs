//! A repair handles a late record where it would have been on time.

use logmill_wire::RepairCounts;

use super::super::fixture::{Fixture, TIMED, timed};
use super::ALL;

#[tokio::test]
async fn after_a_raised_grace_a_late_order_has_its_price() {
    let fixture = Fixture::start(&[("prices", 1), ("orders", 1)]).await;
    fixture.deploy_script("--on prices orders --event-time header:time --grace 5s").await;
    let prices = [(0, "right 10"), (50_000, "right 20"), (100_000, "right 30")];
    fixture.send_all("prices", prices.map(|(ms, script)| timed("tea", ms, script))).await;
    fixture
        .send_all("orders", [timed("tea", 40_000, "left a"), timed("tea", 100_000, "left c")])
        .await;
    assert_eq!(fixture.outputs(1).await, ["tea a=10"]);
    fixture.send("orders", timed("tea", 70_000, "left b")).await;
    assert_eq!(fixture.dead_letters(1).await.0, ["rejected: left b"]);

    // It is 30 seconds out of order.
    fixture.deploy_script("--grace 20s --yes").await;
    assert_eq!(fixture.repair(ALL).await.counts, RepairCounts::default());
    fixture.deploy_script("--grace 5m --yes").await;
    let counts = fixture.repair(ALL).await.counts;
    assert_eq!((counts.late_admitted, counts.dead_letters_closed), (1, 1));
    fixture.run("module advance-watermark s --to 200000 --yes").await.ok();
    fixture.outputs(2).await;
    assert_eq!(fixture.corrected_in_order("out").await, ["tea a=10", "tea b=20", "tea c=30"]);
    fixture.assert_needs_no_repair("s").await;
}

/// A module that has closed the windows at 0 and 1000, and has then got a record of each.
async fn with_late_records() -> Fixture {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED}")).await;
    for (time_ms, outputs) in [(100, 0), (1100, 1), (5000, 2)] {
        fixture.send("in", timed("k", time_ms, "window 1000")).await;
        fixture.outputs(outputs).await;
    }
    fixture.send_all("in", [1200, 200].map(|time_ms| timed("k", time_ms, "window 1000"))).await;
    fixture.dead_letters(2).await;
    fixture
}

#[tokio::test]
async fn late_records_are_admitted_on_request_and_stay_admitted() {
    let fixture = with_late_records().await;
    assert_eq!(fixture.repair(ALL).await.remaining.late_records, 2);
    fixture.run("replay s --from earliest --admit-late").await.rejected(3, "");

    assert_eq!(fixture.repair("s --from earliest --admit-late").await.counts.late_admitted, 2);
    assert_eq!(fixture.corrected_in_order("out").await, ["k 0:2", "k 1000:2"]);
    assert_eq!(fixture.describe("s").await.open_dead_letters, 0);
    fixture.assert_needs_no_repair("s").await;
    fixture.run("replay s --from earliest").await.ok();
}

#[tokio::test]
async fn a_late_record_that_belongs_before_the_start_names_the_start_that_it_needs() {
    let fixture = with_late_records().await;
    let summary = fixture.incomplete_repair("s --from 3 --admit-late").await;
    assert_eq!(summary.remaining.late_before_start, 2);

    let start = logmill_model::StartPosition::Time(summary.start_for_late.unwrap());
    fixture.repair(&format!("s --from {start} --admit-late")).await;
    assert_eq!(fixture.corrected_in_order("out").await, ["k 0:2", "k 1000:2"]);
}

#[tokio::test]
async fn a_late_record_is_admitted_with_its_edited_value() {
    let fixture = with_late_records().await;
    fixture.send("in", timed("k", 300, "reject")).await;
    fixture.dead_letters(3).await;
    let edited = fixture.run("dlq edit s 2 --yes -- echo window 1000").await.ok();
    assert!(edited.stdout.contains("if their windows have closed"), "{edited}");

    let summary = fixture.repair("s --from earliest --admit-late").await;
    assert_eq!((summary.counts.late_admitted, summary.remaining.late_records), (3, 0));
    assert_eq!(fixture.corrected_in_order("out").await, ["k 0:3", "k 1000:2"]);
    assert_eq!(fixture.describe("s").await.open_dead_letters, 0);
    fixture.assert_needs_no_repair("s").await;
}

#[tokio::test]
async fn an_edited_record_that_a_bug_has_dropped_counts_in_the_window_of_its_arrival() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED}")).await;
    let records = [(100, "claim taken; window 1000"), (200, "reject"), (5000, "window 1000")];
    fixture.send_all("in", records.map(|(ms, script)| timed("k", ms, script))).await;
    assert_eq!(fixture.outputs(1).await, ["k 0:1"]);

    // The faulty version drops the redriven record, whose window has closed by now.
    fixture.run("dlq edit s 0 --yes -- echo old claim taken; window 1000").await.ok();
    fixture.run("dlq redrive s").await.ok();
    fixture.described("s", |found| found.counts.dropped == 1).await;
    fixture.run("replay s --from earliest").await.ok();

    fixture.deploy_script("--config fixed=1").await;
    assert_eq!(fixture.repair(ALL).await.remaining.late_records, 0);
    assert_eq!(fixture.corrected_in_order("out").await, ["k 0:2"]);
    fixture.assert_needs_no_repair("s").await;
}
