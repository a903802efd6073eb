//! The outputs and requests of repaired windows and timers.

use logmill_client::Record;
use logmill_tests::{Receiver, Reply, record};

use super::ALL;
use crate::e2e::streams::fixture::{Fixture, MINUTE_MS, TIMED, timed};

/// Runs the faulty version on these records until the watermark is 5,000, and deploys the fix.
async fn fixed_after(flags: &str, records: impl IntoIterator<Item = Record>) -> Fixture {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED} {flags}")).await;
    fixture.send_all("in", records).await;
    advance(&fixture, 5000).await;
    fixture.deploy_script("--config fixed=1").await;
    fixture
}

/// Moves the watermark, and waits for the timers that it passes.
async fn advance(fixture: &Fixture, time_ms: u64) {
    for _ in 0..2 {
        fixture.send("in", timed("other", time_ms, "nothing")).await;
        fixture.settled("s").await;
    }
}

/// Starts a receiver, and returns the flags that allow requests to it.
async fn receiver() -> (Receiver, String) {
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let flags = receiver.grants();
    (receiver, flags)
}

/// Waits until no request is pending, and returns the sorted bodies of all.
async fn sent(fixture: &Fixture, receiver: &Receiver) -> Vec<String> {
    fixture
        .described("s", |found| {
            found.requests.as_ref().is_some_and(|requests| requests.waiting == 0)
        })
        .await;
    let mut bodies =
        Vec::from_iter(receiver.received(0).await.into_iter().map(|request| request.body));
    bodies.sort();
    bodies
}

#[tokio::test]
async fn records_that_were_late_when_redriven_count_in_their_closed_windows() {
    let records = [
        timed("wrong", 100, "window 1000"),
        timed("wrong", 200, "old reject; window 1000"),
        timed("missing", 300, "old reject; window 1000"),
        timed("right", 3000, "window 1000"),
        timed("late", 400, "window 1000"),
    ];
    let fixture = fixed_after("", records).await;
    fixture.run("dlq redrive s").await.ok();
    assert_eq!(fixture.dead_letters(6).await.0.len(), 3);

    assert_eq!(fixture.repair(ALL).await.counts.dead_letters_closed, 2);
    assert_eq!(fixture.outputs(2).await, ["wrong 0:1", "right 3000:1"]);
    assert_eq!(fixture.corrected("out").await, ["missing 0:1", "right 3000:1", "wrong 0:2"]);
    assert_eq!(fixture.dead_letters(6).await.0, ["rejected: window 1000"]);
    fixture.assert_needs_no_repair("s").await;
    fixture.run("replay s --from earliest").await.ok();

    // The faulty version undoes it all, including the timer that only the repair has fired.
    fixture.run("module rollback s").await.ok();
    fixture.repair("s --from earliest --accept new-failures").await;
    assert_eq!(fixture.corrected("out").await, ["right 3000:1", "wrong 0:1"]);
}

#[tokio::test]
async fn the_outputs_of_new_timers_are_corrections() {
    let records = [
        timed("earlier", 100, "old timer a event 2000 say old; new timer b event 1000 say new"),
        timed("later", 100, "old timer a event 2000 say old; new timer b event 3000 say new"),
        timed("only", 100, "new timer b event 3000 say new"),
    ];
    let fixture = fixed_after("", records).await;
    assert_eq!(fixture.repair(ALL).await.counts.outputs_added, 3);
    assert_eq!(fixture.values("out").await.len(), 2);
    assert_eq!(fixture.corrected("out").await, ["earlier new", "later new", "only new"]);
    fixture.assert_needs_no_repair("s").await;
}

#[tokio::test]
async fn only_the_outputs_that_differ_are_corrected() {
    let script = "new say added; say kept; old say kept; old say gone; clock; random; times";
    let fixture = fixed_after("", [timed("k", 100, script)]).await;
    fixture.repair(ALL).await;
    assert_eq!(fixture.corrections("out").await, ["retract k gone", "replace k kept with k added"]);
}

#[tokio::test]
async fn the_requests_of_failed_records_and_timers_are_sent_once_by_a_redrive() {
    let (receiver, flags) = receiver().await;
    let post = format!("http {}", receiver.url("/"));
    let records = [
        timed("done", 100, &post),
        timed("record", 100, &format!("old reject; {post}")),
        timed("timer", 100, &format!("timer t event 1000 old reject; {post}")),
    ];
    let fixture = fixed_after(&flags, records).await;
    assert_eq!(fixture.incomplete_repair(ALL).await.remaining.withheld_for_requests, 2);
    assert_eq!(sent(&fixture, &receiver).await, ["done"]);

    fixture.run("dlq redrive s").await.ok();
    receiver.received(3).await;
    fixture.assert_needs_no_repair("s").await;
    assert_eq!(sent(&fixture, &receiver).await, ["done", "record", "timer"]);
}

#[tokio::test]
async fn the_dead_letter_of_a_timer_whose_failure_stands_gets_its_corrected_value() {
    let (receiver, flags) = receiver().await;
    let script =
        format!("old timer t event 1000 reject; new timer t event 1000 http {}", receiver.url("/"));
    let fixture = fixed_after(&flags, [timed("k", 100, &script)]).await;
    assert_eq!(fixture.incomplete_repair(ALL).await.counts.dead_letters_updated, 1);
    fixture.assert_stays_incomplete("s").await;

    fixture.run("dlq redrive s").await.ok();
    receiver.received(1).await;
    fixture.assert_needs_no_repair("s").await;
}

#[tokio::test]
async fn a_request_that_moves_to_another_record_or_time_is_not_sent_again() {
    let (receiver, flags) = receiver().await;
    let post = format!("http {}", receiver.url("/"));
    let records = [
        timed("record", 100, &format!("new {post}")),
        timed("record", 100, &format!("old {post}")),
        timed("earlier", 100, &format!("timer t event 2000 {post}")),
        timed("earlier", 100, &format!("new timer t event 1000 {post}")),
        timed("later", 100, &format!("timer t event 2000 {post}")),
        timed("later", 100, &format!("new timer t event 3000 {post}")),
    ];
    let fixture = fixed_after(&flags, records).await;
    assert_eq!(sent(&fixture, &receiver).await, ["earlier", "later", "record"]);
    let counts = fixture.incomplete_repair(ALL).await.counts;
    assert_eq!(
        (counts.requests_retracted, counts.requests_added, counts.requests_conflicting),
        (3, 3, 3)
    );
    fixture.run("dlq redrive s").await.ok();
    assert_eq!(sent(&fixture, &receiver).await, ["earlier", "later", "record"]);
    fixture.assert_stays_incomplete("s").await;
}

#[tokio::test]
async fn a_timer_that_is_armed_again_does_not_repeat_its_request() {
    let (receiver, flags) = receiver().await;
    let fire = format!("http {}; say fired", receiver.url("/"));
    let scripts =
        [format!("timer t event 1000 {fire}"), format!("old reject; timer t event 6000 {fire}")];
    let fixture = fixed_after(&flags, scripts.map(|script| timed("k", 100, &script))).await;
    assert_eq!(sent(&fixture, &receiver).await, ["k"]);
    let counts = fixture.incomplete_repair(ALL).await.counts;
    assert_eq!((counts.requests_retracted, counts.outputs_retracted), (1, 1));
    fixture.run("dlq purge s --reason retracted --yes").await.ok();
    fixture.assert_needs_no_repair("s").await;

    // Neither a record that postpones the timer, nor another repair, nor a restart forgets this.
    let postponing = timed("k", 5000, &format!("timer t event 7000 {fire}"));
    let appended = fixture.send("in", postponing).await.append_ts;
    fixture.send("in", timed("formatted", 5000, "format")).await;
    fixture.settled("s").await;
    fixture.deploy_script("--config fixed=1 --config format=2").await;
    assert_eq!(fixture.repair(ALL).await.counts.keys_changed, 1);
    let fixture = fixture.restart_at(appended.plus_ms(10 * MINUTE_MS)).await;
    advance(&fixture, 8000).await;
    assert_eq!(fixture.outputs(2).await, ["k fired"; 2]);
    assert_eq!(sent(&fixture, &receiver).await, ["k"]);
    assert_eq!(fixture.assert_stays_incomplete("s").await.remaining.withheld_requests, 1);
    fixture.run("dlq redrive s --reason conflicting").await.rejected(2, "may have succeeded");

    // The next timer of that name is another one.
    fixture.send("in", timed("k", 8000, &format!("timer t event 9000 {fire}"))).await;
    advance(&fixture, 10_000).await;
    assert_eq!(sent(&fixture, &receiver).await, ["k", "k"]);
}

#[tokio::test]
async fn timers_older_than_the_state_history_are_repaired_from_the_beginning() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script("--on in --state-history 1s").await;
    let timer = record("k", "new set n 5; timer t processing +0 count n");
    let appended = fixture.send("in", timer).await.append_ts;
    fixture.outputs(1).await;
    let fixture = fixture.restart_at(appended.plus_ms(10 * MINUTE_MS)).await;
    fixture.deploy_script("--config fixed=1").await;
    fixture.repair(ALL).await;
    assert_eq!(fixture.entries("k").await, ["n=6"]);
    assert_eq!(fixture.corrections("out").await, ["replace k n=1 with k n=6"]);
}

#[tokio::test]
async fn a_timer_that_is_armed_again_is_recognized_under_another_name() {
    let (receiver, flags) = receiver().await;
    let post = format!("http {}", receiver.url("/"));
    let scripts =
        ["old timer s/last event 1000", "new timer s/6 event 6000", "new timer s/last event 8000"];
    let fixture =
        fixed_after(&flags, scripts.map(|timer| timed("k", 100, &format!("{timer} {post}")))).await;
    assert_eq!(sent(&fixture, &receiver).await, ["k"]);
    fixture.incomplete_repair(ALL).await;
    advance(&fixture, 7000).await;
    assert_eq!(sent(&fixture, &receiver).await, ["k"]);
    advance(&fixture, 9000).await;
    assert_eq!(sent(&fixture, &receiver).await, ["k", "k"]);
}

#[tokio::test]
async fn a_timer_that_is_armed_again_and_fails_is_not_sent_by_the_next_repair() {
    let (receiver, flags) = receiver().await;
    let scripts = [
        format!("timer t event 1000 http {}", receiver.url("/first")),
        format!("old reject; timer t event 6000 old reject; http {}", receiver.url("/second")),
    ];
    let fixture = fixed_after(&flags, scripts.map(|script| timed("k", 100, &script))).await;
    assert_eq!(sent(&fixture, &receiver).await, ["k"]);
    fixture.incomplete_repair(ALL).await;
    fixture.run("module rollback s").await.ok();
    advance(&fixture, 7000).await;
    fixture.deploy_script("--config fixed=1").await;
    assert_eq!(fixture.incomplete_repair(ALL).await.remaining.withheld_for_requests, 1);
    assert_eq!(sent(&fixture, &receiver).await, ["k"]);
}

#[tokio::test]
async fn a_request_that_a_reset_has_sent_is_not_sent_again_without_consent() {
    let (receiver, flags) = receiver().await;
    let post = format!("http {}", receiver.url("/"));
    let records = [
        timed("failed", 100, &format!("timer t event 1000 old reject; {post}")),
        timed("record", 100, &format!("new {post}")),
        timed("timer", 100, &format!("new timer t event 1000 {post}")),
    ];
    let fixture = fixed_after(&flags, records).await;
    fixture.run("module reset s --to earliest --forget-state --yes").await.ok();
    advance(&fixture, 5000).await;
    assert_eq!(sent(&fixture, &receiver).await, ["failed", "record", "timer"]);
    let summary = fixture.incomplete_repair(ALL).await;
    assert_eq!(summary.counts.requests_conflicting, summary.counts.requests_added);
    fixture.run("dlq redrive s --reason unsent").await.ok();
    assert_eq!(sent(&fixture, &receiver).await, ["failed", "record", "timer"]);
}
