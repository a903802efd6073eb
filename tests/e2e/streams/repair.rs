//! A repair of a stream module repeats its timers, tables and claims.

mod effects;
mod late;
mod pipeline;

use std::collections::BTreeMap;

use logmill_client::{Header, Record, ReplayState};
use logmill_tests::{read_all, record};
use logmill_wire::RepairSummary;

use super::fixture::{Fixture, GATED, MINUTE_MS, TIMED, parked, timed, tombstone};

/// The arguments for the whole history.
const ALL: &str = "s --from earliest";

/// The numbers of added, changed and removed entries.
fn changed_entries(summary: &RepairSummary) -> [u64; 3] {
    [summary.counts.keys_added, summary.counts.keys_changed, summary.counts.keys_removed]
}

async fn assert_fails(fixture: &Fixture, reason: &str) {
    fixture.run("replay s --from earliest --apply --yes").await.rejected(1, reason);
}

#[tokio::test]
async fn a_repair_with_the_same_version_finds_no_difference() {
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
    fixture.assert_needs_no_repair("s").await;
    fixture.send("gates", record("open", "")).await;
    fixture.outputs(3).await;
    fixture.send("gates", record("open", "reject")).await;
    fixture.assert_needs_no_repair("s").await;
    assert_eq!(fixture.entries("paid").await, ["payments=1"]);
}

#[tokio::test]
async fn a_pending_timer_moves_and_one_that_has_fired_is_not_repeated() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED}")).await;
    let records = [
        timed("k", 1000, "timer a event 2000 count fired"),
        timed("k", 1000, "old timer b event 21000 say later; new timer b event 20005 say later"),
        timed("k", 9000, "say now"),
    ];
    fixture.send_all("in", records).await;
    assert_eq!(fixture.outputs(2).await.len(), 2);
    fixture.deploy_script("--config fixed=1").await;
    let result = fixture.run("replay s --from earliest --apply --yes").await.ok();
    assert!(result.stdout.contains("state: 0 added, 1 changed, 0 removed"), "{result}");
    assert!(result.stdout.contains("→ say later (timer at "), "{result}");
    assert_eq!(fixture.entries("k").await, ["b=say later", "fired=1"]);
    fixture.send("in", timed("k", 90_000, "nothing")).await;
    assert_eq!(fixture.outputs(3).await[2..], ["k later"]);
    fixture.assert_needs_no_repair("s").await;
    assert!(fixture.corrections("out").await.is_empty());
}

#[tokio::test]
async fn a_fired_timer_that_is_now_due_later_is_retracted_and_armed_again() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED} {GATED}")).await;
    fixture.send("gates", record("g", "reject")).await;
    let records = [
        timed("once", 1000, &moved_timer(2000, 101_000, "count n")),
        timed("chain", 1000, &moved_timer(2000, 101_000, "timer u event +1000 count n")),
        timed("canceled", 1000, &moved_timer(2000, 101_000, "count n")),
        timed("periodic", 1000, &moved_timer(2000, 101_000, "say tick; again t 500000")),
        timed("dead", 1000, &moved_timer(2000, 101_000, "gate g; count n")),
        timed("other", 9000, "nothing"),
    ];
    fixture.send_all("in", records).await;
    fixture.outputs(4).await;
    fixture.dead_letters(1).await;
    fixture.ask("in", timed("canceled", 9000, "delete t; say now")).await;

    // In this version, none of the timers is due.
    fixture.deploy_script("--config fixed=1").await;
    assert_eq!(changed_entries(&fixture.repair(ALL).await), [3, 1, 3]);
    assert_eq!(fixture.corrected("out").await, ["canceled now"]);
    assert_eq!(fixture.entries("chain").await, ["t=timer u event +1000 count n"]);
    assert_eq!(fixture.describe("s").await.open_dead_letters, 0);
    fixture.assert_needs_no_repair("s").await;
    fixture.send("gates", record("g", "")).await;
    fixture.send("in", timed("other", 200_000, "nothing")).await;
    fixture.outputs(9).await;
    let expected = ["canceled now", "chain n=1", "dead n=1", "once n=1", "periodic tick"];
    assert_eq!(fixture.corrected("out").await, expected);
    fixture.assert_needs_no_repair("s").await;
}

#[tokio::test]
async fn a_rejected_timer_is_removed_and_changes_nothing_else() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED} {GATED}")).await;
    fixture.send("gates", record("g", "reject")).await;
    let records = [
        timed("k", 50_000, &moved_timer(70_000, 55_000, "count n; gate g")),
        timed("k", 60_000, "say now"),
    ];
    fixture.send_all("in", records).await;
    fixture.outputs(1).await;
    // In this version, the lane's watermark has passed the timer.
    fixture.deploy_script("--config fixed=1").await;
    fixture
        .run("replay s --from earliest --apply --yes")
        .await
        .rejected(2, "--accept new-failures");
    let summary = fixture.repair("s --from earliest --accept new-failures").await;
    assert_eq!((changed_entries(&summary), summary.counts.new_failures), ([0, 0, 1], 1));
    fixture.assert_needs_no_repair("s").await;
}

#[tokio::test]
async fn redriven_records_and_timers_count_once_with_their_edited_values() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED} {GATED}")).await;
    fixture.send("gates", record("g", "reject")).await;
    let records = ["a", "b"].map(|key| timed(key, 1000, "gate g; count n"));
    let timers = ["c", "d"].map(|key| timed(key, 1000, "timer t event 2000 gate g; count n"));
    fixture.send_all("in", records.into_iter().chain(timers)).await;
    fixture.send("in", timed("other", 9000, "nothing")).await;
    fixture.dead_letters(4).await;
    fixture.assert_needs_no_repair("s").await;

    let edited = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(edited.path(), "count edited").unwrap();
    let path = edited.path().to_str().unwrap();
    for offset in ["1", "3"] {
        fixture.logmill(&["dlq", "edit", "s", offset, "--value-file", path]).await.ok();
    }
    fixture.send("gates", record("g", "")).await;
    fixture.run("dlq redrive s").await.ok();
    let mut outputs = fixture.outputs(4).await;
    outputs.sort();
    assert_eq!(outputs, ["a n=1", "b edited=1", "c n=1", "d edited=1"]);
    fixture.assert_needs_no_repair("s").await;
}

#[tokio::test]
async fn two_redriven_dead_letters_of_a_record_each_count_with_their_own_value() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {GATED}")).await;
    fixture.send("gates", record("g", "reject")).await;
    fixture.send("in", record("k", "gate g; count original")).await;
    fixture.dead_letters(1).await;
    let edited = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(edited.path(), "count edited").unwrap();
    let path = edited.path().to_str().unwrap();
    fixture.logmill(&["dlq", "edit", "s", "0", "--value-file", path]).await.ok();
    fixture.run("module reset s --to earliest --forget-state --yes").await.ok();
    fixture.dead_letters(2).await;

    fixture.send("gates", record("g", "")).await;
    let preview = fixture.run("dlq redrive s --dry-run").await.ok();
    assert!(preview.stdout.contains("1 skipped"), "{preview}");
    fixture.run("dlq redrive s --offset 1 --force").await.ok();
    fixture.outputs(1).await;
    fixture.run("dlq redrive s --offset 2").await.ok();
    assert_eq!(fixture.outputs(2).await, ["k edited=1", "k original=1"]);
    fixture.assert_needs_no_repair("s").await;

    // A replay compares the outputs of this record, which depend on both.
    fixture.send("in", record("k", "count edited; count original")).await;
    fixture.outputs(4).await;
    let replay = fixture.run("replay s --from earliest").await.ok();
    assert!(replay.stdout.contains("; 0 differences"), "{replay}");
}

#[tokio::test]
async fn the_history_follows_changes_of_partitions_sources_and_tables_and_a_reset() {
    let fixture = Fixture::start(&[("in", 1), ("more", 1)]).await;
    fixture.deploy_script("--on in --table gates --table other").await;
    fixture.send("gates", record("g", "")).await;
    let count = async |topic: &str| fixture.ask(topic, record("k", "gate g; count n")).await;
    count("in").await;
    fixture.run("topic alter in --partitions 4 --yes").await.ok();
    count("in").await;
    fixture.deploy_script("--on in more --table gates --table other").await;
    assert_eq!(count("more").await, "k n=3");
    fixture.assert_needs_no_repair("s").await;

    fixture.deploy_script("--on in --table other --yes").await;
    fixture.ask("in", record("k", "count n")).await;
    fixture.deploy_script("--table gates").await;
    assert_eq!(count("in").await, "k n=5");
    // One record was processed without this table, so only a dry run may include it.
    assert_fails(&fixture, "before the table gates was added").await;
    fixture.run("replay s --from earliest").await.ok();
    fixture.deploy_script("--on in more --from latest").await;
    fixture.run("replay s --from earliest").await.ok();

    fixture.deploy_script("--on in --yes").await;
    fixture.run("module reset s --to latest --forget-state --yes").await.ok();
    assert_eq!(count("in").await, "k n=1");
    fixture.run("replay s --from earliest").await.ok();
}

#[tokio::test]
async fn the_records_of_a_former_source_count_and_a_repair_fails_without_them() {
    let fixture = Fixture::start(&[("a", 1), ("b", 1)]).await;
    fixture.deploy_script("--on a b --table other").await;
    for topic in ["a", "b"] {
        fixture.ask(topic, record("k", "count n")).await;
    }
    fixture.deploy_script("--on a --table b --yes").await;
    fixture.run("replay s --from earliest").await.ok();
    fixture.deploy_script("--table other --yes").await;
    fixture.assert_needs_no_repair("s").await;

    fixture.run("topic delete b --yes").await.ok();
    assert_fails(&fixture, "the earliest possible start").await;
    assert_eq!(fixture.entries("k").await, ["n=2"]);
}

#[tokio::test]
async fn the_swap_includes_keys_that_only_one_side_changed_after_the_comparison() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED}")).await;
    // At 550 s, the timer has fired only in the repaired state, and the entry has expired only in the real one.
    let records = [
        timed("repaired", 100_000, &moved_timer(600_000, 500_000, "count fired")),
        timed("real", 100_000, "old set e v event 120000; new set e v event 920000"),
    ];
    fixture.send_all("in", records).await;
    fixture.settled("s").await;
    fixture.deploy_script("--config fixed=1").await;
    let replay = fixture.prepare_repair("s").await;

    fixture.send("in", timed("other", 550_000, "count n")).await;
    fixture.outputs(1).await;
    fixture.ask("in", timed("other", 550_000, "count n")).await;
    fixture.confirm_repair(replay).await;
    let done = fixture.replay_reaches(replay, ReplayState::Done).await;
    assert_eq!(changed_entries(&done.repair.unwrap()), [2, 0, 1]);
    assert_eq!(fixture.entries("repaired").await, ["fired=1"]);
    assert_eq!(fixture.entries("real").await, ["e=v"]);
}

#[tokio::test]
async fn a_parked_record_holds_only_the_entries_of_its_key() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED} {GATED}")).await;
    let records = [
        timed("parked", 1000, "gate closed"),
        timed("expired", 1000, "set e v event 2000"),
        timed("k", 1000, &moved_timer(9500, 8505, "set fired yes; say repeated")),
        timed("other", 9000, "say now"),
        timed("other", 9000, "say now"),
    ];
    fixture.send_all("in", records).await;
    fixture.outputs(2).await;
    fixture.assert_needs_no_repair("s").await;

    // The timer is now due before the lane's watermark, so it fires in the repair.
    fixture.deploy_script("--config fixed=1").await;
    // The faulty version has parked a record.
    fixture.incomplete_repair(ALL).await;
    fixture.send("in", timed("k", 9000, "get fired")).await;
    assert_eq!(fixture.outputs(3).await[2..], ["k fired=yes"]);
}

#[tokio::test]
async fn a_parked_record_holds_its_key_until_its_source_is_removed() {
    for is_added_at_once in [false, true] {
        let fixture = Fixture::start(&[("a", 1), ("b", 1)]).await;
        let send = async |topic: &str, key: &str, time_ms: u64, script: &str| {
            fixture.send(topic, shifted(timed(key, time_ms, script), 5)).await;
        };
        fixture.deploy_script(&format!("--on a b {TIMED} --backoff fixed:1h")).await;
        // This one stays parked, so the settled clocks never pass the abandoned record.
        send("a", "parked", 1000, "fail 9").await;
        send("a", "k", 1000, "set e v event 2000; timer t event +8500 say new").await;
        fixture.described("s", |found| found.counts.done == 1).await;
        send("b", "k", 9000, "fail 9").await;
        fixture.described("s", |found| parked(found) == 2).await;
        send("a", "other", 9000, "say now").await;
        fixture.outputs(1).await;
        fixture.deploy_script("--on a --paused --yes").await;
        assert_eq!(fixture.entries("k").await, ["e=v", "t=say new"]);
        // An earlier version has parked a record.
        fixture.assert_stays_incomplete("s").await;

        if is_added_at_once {
            fixture.deploy_script("--on a b --from latest --paused").await;
        }
        fixture.run("module resume s").await.ok();
        for count in [2, 3] {
            send("a", "other", 9000, "say now").await;
            fixture.outputs(count).await;
        }
        assert_eq!(fixture.entries("k").await, ["t=say new"]);
        fixture.assert_stays_incomplete("s").await;

        // With these event times, the timer is due before the lane's watermark.
        fixture.deploy_script("--event-time header:shifted --yes").await;
        let replay = fixture.run("replay s --from earliest").await;
        assert!(replay.stdout.contains("; 1 difference"), "{replay}");
    }
}

#[tokio::test]
async fn a_redriven_timer_that_awaits_a_retry_holds_the_timers_of_its_key() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED} {GATED}")).await;
    fixture.send("gates", record("g", "reject")).await;
    let records = [
        timed("k", 1000, "timer timeout event 5000 count timeouts"),
        timed("k", 1000, "timer t event 2000 gate g; delete timeout; say canceled"),
        timed("other", 3000, "nothing"),
    ];
    fixture.send_all("in", records).await;
    fixture.dead_letters(1).await;
    fixture.send("gates", tombstone("g")).await;
    fixture.run("dlq redrive s").await.ok();
    fixture.described("s", |found| found.counts.retried > 0).await;
    fixture.send_all("in", [9000, 9001].map(|time_ms| timed("other", time_ms, "say now"))).await;
    fixture.outputs(2).await;
    fixture.send("gates", record("g", "")).await;
    assert_eq!(fixture.outputs(3).await[2..], ["k canceled"]);
    fixture.assert_needs_no_repair("s").await;
}

#[tokio::test]
async fn a_table_whose_topic_was_recreated_aborts_a_repair() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script("--on in --table rates").await;
    fixture.send("rates", record("eur", "1")).await;
    assert_eq!(fixture.ask("in", record("k", "lookup rates eur")).await, "k eur=1");
    fixture.deploy_script("--table other").await;
    fixture.run("topic delete rates --yes").await.ok();
    fixture.deploy_script("--table rates").await;
    assert_fails(&fixture, "created again").await;
    let replay = fixture.run("replay s --from earliest").await;
    assert!(replay.code == Some(1) && replay.to_string().contains("created again"), "{replay}");
}

#[tokio::test]
async fn a_timer_gets_the_attempts_of_the_active_version() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script("--on in --max-attempts 3 --backoff fixed:1ms").await;
    let timer = record("k", "timer t processing +1 new fail 2; count n");
    assert_eq!(fixture.ask("in", timer).await, "k n=1");
    fixture.deploy_script("--config fixed=1").await;
    fixture.assert_needs_no_repair("s").await;
    fixture.deploy_script("--config fixed=1 --max-attempts 1").await;
    assert_eq!(fixture.preview_repair(ALL).await.counts.new_failures, 1);
}

#[tokio::test]
async fn state_whose_history_is_gone_is_not_deleted() {
    let fixture = Fixture::start(&[("in", 1), ("other", 1)]).await;
    fixture.deploy_script("--on in --state-history 1s").await;
    let appended = fixture.send("in", record("k", "count n")).await.append_ts;
    fixture.outputs(1).await;
    // No cursor counts that record any longer.
    fixture.deploy_script("--on other --yes").await;
    // A running lane would commit again after the restart.
    fixture.run("module pause s").await.ok();
    let fixture = fixture.restart_at(appended.plus_ms(10 * MINUTE_MS)).await;
    // Its topic still has the record.
    fixture.repair(ALL).await;
    fixture.run("topic delete in --yes").await.ok();
    fixture.run("replay s --from earliest --apply --yes").await;
    assert_eq!(fixture.entries("k").await, ["n=1"]);
}

#[tokio::test]
async fn a_repair_cannot_start_before_a_table_or_a_time_setting_of_its_version() {
    for (flags, reason) in [
        ("--table rates", "before the table rates was added"),
        ("--event-time header:shifted", "before --event-time was changed"),
    ] {
        let fixture = Fixture::start(&[("in", 1)]).await;
        fixture.deploy_script(&format!("--on in {TIMED}")).await;
        fixture.ask("in", shifted(timed("k", 1000, "count n"), 1000)).await;
        fixture.deploy_script(&format!("{flags} --yes")).await;
        fixture.ask("in", shifted(timed("k", 2000, "count n; new count n"), 2000)).await;
        fixture.deploy_script("--config fixed=1").await;

        let error =
            fixture.run("replay s --from earliest --apply --yes").await.rejected(1, reason).stderr;
        let (start, _) = error.split_once("start is `--from ").unwrap().1.split_once('`').unwrap();
        fixture.repair(&format!("s --from {start}")).await;
        assert_eq!(fixture.entries("k").await, ["n=3"], "{flags}");
    }
}

#[tokio::test]
async fn a_fix_that_renames_its_state_needs_the_whole_history_or_consent() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script("--on in").await;
    for _ in 0..2 {
        fixture.ask("in", record("k", "old count sum; new count sum:v2")).await;
    }
    fixture.deploy_script("--config fixed=1").await;

    let from_second = fixture.run("replay s --from 1 --apply --yes").await;
    from_second.rejected(2, r#"names that begin with "sum""#).rejected(2, "--accept unread-state");
    fixture.repair(ALL).await;
    assert_eq!(fixture.entries("k").await, ["sum:v2=2"]);
}

#[tokio::test]
async fn the_ledger_of_the_readme_ends_with_the_right_balances() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.run("topic alter out --compact --yes").await.ok();
    fixture.deploy_script("--on in --table rates --max-attempts 1").await;
    // The lane copies this row before its first record.
    fixture.send("rates", record("eur", "1")).await;
    fixture.settled("s").await;
    let payments = [("ada", "old trap 1; count n"), ("ada", "count n"), ("test", "old count n")];
    fixture.send_all("in", payments.map(|(key, script)| record(key, script))).await;
    fixture.outputs(2).await;

    fixture.deploy_script("--config fixed=1").await;
    assert_eq!(fixture.repair("s --from -7d").await.counts.last_values, 2);
    let mut balances = BTreeMap::new();
    for found in read_all(&fixture.client, "out").await {
        balances.insert(found.record.key.unwrap(), found.record.value);
    }
    assert_eq!(Vec::from_iter(balances.into_values()), [Some("ada n=2".into()), None]);
}

#[tokio::test]
async fn late_records_are_listed() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script(&format!("--on in {TIMED}")).await;
    for time_ms in [9000, 1000] {
        fixture.ask("in", timed("k", time_ms, "count n")).await;
    }
    assert_eq!(fixture.repair(ALL).await.remaining.late_records, 1);
}

/// A script that sets the timer `t` with this script, at one event time in the faulty version and at another in the fixed one.
fn moved_timer(old_ms: u64, new_ms: u64, script: &str) -> String {
    // A timer's value is the rest of the script. So the fixed version must skip each step of the first timer.
    let old_script = script.replace("; ", "; old ");
    format!("old timer t event {old_ms} {old_script}; new timer t event {new_ms} {script}")
}

/// Adds a second event time to a record.
fn shifted(mut record: Record, time_ms: u64) -> Record {
    record.headers.push(Header::new("shifted", time_ms.to_string()));
    record
}
