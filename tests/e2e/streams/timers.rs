//! Timers in processing time fire once, never early, and fail as records do.

use logmill_client::{Offset, Timestamp};
use logmill_tests::{Receiver, Reply, read_all, record, text, until};

use super::fixture::{Fixture, GATED, MINUTE_MS, of_key, parked};

const ORDER: &str = "timer timeout processing +600000 say timeout";
const PAYMENT: &str = "delete timeout; say paid";

#[tokio::test]
async fn a_timeout_survives_kills_and_yields_to_a_payment_that_was_in_time() {
    let fixture = Fixture::start(&[("orders", 1), ("payments", 1)]).await;
    fixture.deploy_script("--on orders payments").await;
    let sent = fixture.send("orders", record("soon", "timer t processing +200 clock")).await;
    let fired = Timestamp(of_key(&fixture.outputs(1).await, "soon")[0].parse().unwrap());
    let written = read_all(&fixture.client, "out").await[0].append_ts;
    assert!(sent.append_ts.plus_ms(200) < fired && fired <= written, "{fired:?} {written:?}");

    fixture.send("orders", record("ttl", "set e v processing +600000")).await;
    let orders = ["early", "late", "never"].map(|key| record(key, ORDER));
    let start = fixture.send_all("orders", orders).await[0].append_ts;
    fixture.settled("s").await;
    let fixture = fixture.restart_at(start.plus_ms(8 * MINUTE_MS)).await;
    // Due entries would go before this record.
    assert_eq!(fixture.ask("orders", record("ttl", "get e")).await, "ttl e=v");

    fixture.run("module pause s").await.ok();
    fixture.send("payments", record("early", PAYMENT)).await;
    let fixture = fixture.restart_at(start.plus_ms(20 * MINUTE_MS)).await;
    fixture.send("payments", record("late", PAYMENT)).await;
    fixture.run("module resume s").await.ok();
    let expected = ["early paid", "late timeout", "never timeout", "late paid"];
    assert_eq!(fixture.outputs(6).await[2..], expected);

    // After an outage of hours, the clock is unconfirmed. A timeout still counts from its record.
    let fixture = fixture.restart_at(start.plus_ms(200 * MINUTE_MS)).await;
    fixture.send("orders", record("new", ORDER)).await;
    fixture.settled("s").await;
    fixture.run("clock accept --yes").await.ok();
    fixture.send("orders", record("ttl", "get e")).await;
    assert_eq!(fixture.outputs(7).await[6..], ["ttl e=-"]);
}

#[tokio::test]
async fn a_timer_that_failed_before_and_after_a_reset_is_redriven_once() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script("--on in --table gates --max-attempts 1").await;
    fixture.send("in", record("k", "timer t processing +0 gate open; count n")).await;
    fixture.dead_letters(1).await;
    fixture.run("module reset s --to earliest --forget-state --yes").await.ok();
    fixture.dead_letters(2).await;

    fixture.send("gates", record("open", "")).await;
    fixture.run("dlq redrive s").await.ok();
    assert_eq!(fixture.outputs(1).await, ["k n=1"]);
    fixture.run("dlq redrive s --offset 0").await.rejected(1, "may have been processed again");
    assert_eq!(fixture.ask("in", record("k", "count n")).await, "k n=2");
}

#[tokio::test]
async fn a_timer_is_retried_dead_lettered_traced_and_redriven_like_a_record() {
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let fixture = Fixture::start(&[("in", 1)]).await;
    let retries = "--table gates --max-attempts 3 --backoff fixed:1ms";
    let http = receiver.grants();
    fixture.deploy_script(&format!("--on in {retries} {http}")).await;
    fixture.send("in", record("k", "timer t processing +0 count n; gate open; say first")).await;
    let (letters, _) = fixture.dead_letters(1).await;
    assert_eq!(letters, ["retry: count n; gate open; say first"]);
    assert!(fixture.entries("k").await.is_empty());

    // The dead letter has its own value, and leaves a new entry of its name alone.
    fixture.send("gates", record("open", "")).await;
    fixture.send("in", record("k", "timer t processing +3000000 say second")).await;
    fixture.settled("s").await;
    fixture.run("dlq redrive s").await.ok();
    assert_eq!(fixture.outputs(2).await, ["k n=1", "k first"]);
    assert_eq!(fixture.entries("k").await, ["n=1", "t=say second"]);
    let admin = fixture.client.admin();
    let trace = admin.trace("s.timers".parse().unwrap(), 0, Offset::ZERO).await.unwrap();
    let verdicts = Vec::from_iter(trace.attempts.iter().map(|attempt| attempt.verdict.as_str()));
    assert_eq!(verdicts, ["retry", "retry", "dead-letter", "done"]);
    let trace = admin.trace("out".parse().unwrap(), 0, Offset::ZERO).await.unwrap();
    assert_eq!(trace.sources[0].topic.as_str(), "s.timers");

    // Only the attempt that succeeds claims its key and sends its request.
    let url = receiver.url("/");
    let script = format!("timer t processing +0 claim once; http {url}; trap 1; fail 2; count n");
    assert_eq!(fixture.ask("in", record("a", script.as_str())).await, "a n=1");
    fixture.send("in", record("b", script)).await;
    let described = fixture.described("s", |found| found.counts.dropped == 1).await;
    assert_eq!((described.counts.trapped, described.counts.errors), (1, 1));
    let received = receiver.received(1).await;
    assert_eq!(Vec::from_iter(received.iter().map(|request| request.body.as_str())), ["a"]);
}

#[tokio::test]
async fn a_parked_payment_holds_the_timeout_of_its_key_only() {
    let fixture = Fixture::start(&[("orders", 1), ("payments", 1)]).await;
    fixture.deploy_script(&format!("--on orders payments {GATED}")).await;
    let orders = ["paid", "parked", "unpaid"].map(|key| record(key, ORDER));
    let start = fixture.send_all("orders", orders).await[0].append_ts;
    fixture.send("payments", record("paid", format!("gate bank; {PAYMENT}"))).await;
    fixture.send("payments", record("parked", "gate bank; say declined")).await;
    fixture.described("s", |found| parked(found) == 2).await;

    let fixture = fixture.restart_at(start.plus_ms(20 * MINUTE_MS)).await;
    assert_eq!(fixture.outputs(1).await, ["unpaid timeout"]);
    fixture.send("payments", record("parked", PAYMENT)).await;
    assert_eq!(fixture.ask("orders", record("other", "say passes")).await, "other passes");
    fixture.send("gates", record("bank", "")).await;
    fixture.settled("s").await;
    fixture.send("orders", record("paid", "say end")).await;
    let outputs = fixture.outputs(7).await;
    assert_eq!(of_key(&outputs, "paid"), ["paid", "end"]);
    assert_eq!(of_key(&outputs, "parked"), ["declined", "timeout", "paid"]);
}

#[tokio::test]
async fn a_storm_fires_each_timer_once_and_in_order() {
    // More than a lane reads from its index at once.
    const TIMERS: u64 = 1500;
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script("--on in --backoff fixed:1ms").await;
    let now = fixture.send("in", record("k", "")).await.append_ts;
    let due = now.plus_ms(10 * MINUTE_MS).0;
    // Retries become due while the commits that park them are still in flight.
    let is_flaky = |index: &u64| index.is_multiple_of(7);
    let timer = |index: u64| {
        let failures = u8::from(is_flaky(&index));
        let script = format!("timer t processing {} fail {failures}; say {index}", due + index / 3);
        record(&format!("{:04}", TIMERS - index), script)
    };
    fixture.send_all("in", (0..TIMERS).map(timer)).await;
    fixture.settled("s").await;

    let fixture = fixture.restart_at(now.plus_ms(20 * MINUTE_MS)).await;
    let counts = fixture.described("s", |found| found.counts.done + found.counts.lost > 2 * TIMERS);
    let counts = counts.await.counts;
    assert_eq!((counts.lost, counts.dead_lettered), (0, 0));
    let outputs = read_all(&fixture.client, "out").await;
    let indexes = outputs.iter().map(|output| text(&output.record)[5..].parse::<u64>().unwrap());
    let (mut flaky, steady): (Vec<u64>, Vec<u64>) = indexes.partition(is_flaky);
    flaky.sort_unstable();
    assert_eq!(flaky, Vec::from_iter((0..TIMERS).filter(is_flaky)));
    // By time, and then by key.
    let mut expected = Vec::from_iter((0..TIMERS).filter(|index| !is_flaky(index)));
    expected.sort_by_key(|index| (index / 3, TIMERS - index));
    assert_eq!(steady, expected);
    fixture.described("s", |found| found.stream_lanes[0].state_bytes == Some(0)).await;
}

#[tokio::test]
async fn an_endless_chain_of_timers_becomes_a_dead_letter() {
    const DEPTH_MAX: u64 = 65_536;
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script("--on in --max-attempts 1").await;
    fixture.send("in", record("same", "timer t processing 1 again t 0")).await;
    fixture.send("in", record("pair", "timer ab processing 1 swap")).await;
    fixture.send("in", record("other", "say passes")).await;
    // Each part has its own deadline.
    for done in (0..DEPTH_MAX).step_by(8192) {
        fixture.described("s", |found| found.counts.done >= done).await;
    }
    assert_eq!(fixture.outputs(1).await, ["other passes"]);
    let (letters, details) = fixture.dead_letters(2).await;
    assert_eq!(letters, ["invalid-output: again t 0", "invalid-output: swap"]);
    assert!(details[0].contains("must choose a later time"), "{details:?}");
    assert!(details[1].contains("65536 timers in a row"), "{details:?}");

    // A periodic timer continues until it is deleted.
    fixture.send("in", record("tick", "timer t processing +0 count n; again t 10")).await;
    assert_eq!(fixture.outputs(4).await[1..4], ["tick n=1", "tick n=2", "tick n=3"]);
    fixture.send("in", record("tick", "delete t; delete n")).await;
    fixture.settled("s").await;
    assert!(fixture.entries("tick").await.is_empty());
}

#[tokio::test]
async fn redriven_records_and_timers_see_the_current_time_in_an_idle_lane() {
    let fixture = Fixture::start(&[("in", 1), ("unrelated", 1)]).await;
    fixture.deploy_script("--on in --table gates --max-attempts 1").await;
    fixture.send("in", record("record", "gate g; clock")).await;
    fixture.send("in", record("timer", "timer t processing +0 gate g; clock")).await;
    fixture.dead_letters(2).await;
    fixture.send("gates", record("g", "")).await;
    // The lane has copied the table, and has no more work.
    fixture.ask("in", record("other", "say ready")).await;

    for (offset, key) in ["record", "timer"].into_iter().enumerate() {
        let last = read_all(&fixture.client, "out").await.pop().unwrap().append_ts;
        let idle = until("the broker's clock has passed the lane's last run", async || {
            let now = fixture.send("unrelated", record("k", "")).await.append_ts;
            (now > last).then_some(now)
        })
        .await;
        fixture.described("s", |found| found.stream_lanes[0].processing_time >= Some(idle)).await;
        fixture.run(&format!("dlq redrive s --offset {offset}")).await.ok();
        let seen = Timestamp(of_key(&fixture.outputs(offset + 2).await, key)[0].parse().unwrap());
        assert!(seen >= idle, "{key}: {seen:?} {idle:?}");
    }
    let replay = fixture.run("replay s --from earliest").await.ok();
    assert!(replay.stdout.contains("; 0 differences"), "{replay}");
}

#[tokio::test]
async fn the_entries_that_became_due_during_a_pause_precede_a_redriven_timer() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script("--on in --table gates --max-attempts 1").await;
    let scripts =
        ["timer t processing +0 gate g; get e; count n", ORDER, "set e v processing +700000"];
    let start =
        fixture.send_all("in", scripts.map(|script| record("k", script))).await[0].append_ts;
    fixture.dead_letters(1).await;
    fixture.settled("s").await;
    fixture.run("module pause s").await.ok();
    fixture.send("gates", record("g", "")).await;
    fixture.run("dlq redrive s").await.ok();

    let fixture = fixture.restart_at(start.plus_ms(20 * MINUTE_MS)).await;
    fixture.run("module resume s").await.ok();
    assert_eq!(fixture.outputs(3).await, ["k timeout", "k e=-", "k n=1"]);
}

#[tokio::test]
async fn the_latest_failure_of_a_dead_letter_is_shown_first() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script("--on in --table gates --max-attempts 1").await;
    fixture.send("in", record("k", "gate g")).await;
    fixture.dead_letters(1).await;
    fixture.send("gates", record("g", "reject")).await;
    fixture.run("dlq redrive s").await.ok();
    // The JSON fields and the filter have the first failure.
    assert_eq!(fixture.dead_letters(2).await.0, ["retry: gate g"]);
    let shown = fixture.run("dlq show s --reason retry").await.ok().stdout;
    assert!(shown.lines().next().unwrap().contains("  rejected after 1 attempt"), "{shown}");
    assert!(shown.contains("by s version 1: retry after 1 attempt"), "{shown}");
    let listed = fixture.run("dlq ls").await.ok().stdout;
    assert!(listed.contains("1 rejected (first: retry)"), "{listed}");
}
