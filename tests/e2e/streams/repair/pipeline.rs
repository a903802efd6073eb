//! One command repairs a deployment and its later stages, and names what it cannot repair.

use logmill_client::{Record, ReplayState, StartPosition, Timestamp, World};
use logmill_model::partition_of_key;
use logmill_tests::{CommandResult, Receiver, Reply, guest, http, read_all, record};
use logmill_wire::RepairCounts;
use serde_json::{Value, json};

use super::super::fixture::{Fixture, find_key};
use crate::e2e::console::sign_in;

const REPAIR: &str = "replay first --from earliest --apply --yes";

/// `in → first → mid → second → out`. The second stage gets these flags too.
async fn start(flags: &str) -> Fixture {
    let fixture = Fixture::start(&[("in", 1), ("mid", 1)]).await;
    deploy(&fixture, "first", "--on in --out mid --max-attempts 1").await;
    deploy(&fixture, "second", format!("--on mid --out out --max-attempts 1 {flags}").trim_end())
        .await;
    fixture
}

async fn deploy(fixture: &Fixture, name: &str, flags: &str) {
    fixture.deploy(name, World::Consumer, &guest("stream").await, flags).await;
}

/// Runs these scripts for the key `k` through both stages.
async fn send(fixture: &Fixture, scripts: &[&str]) {
    fixture.send_all("in", scripts.iter().map(|script| record("k", *script))).await;
    fixture.settled("first").await;
    fixture.settled("second").await;
}

/// Runs these scripts, and then fixes the first stage.
async fn send_and_fix(fixture: &Fixture, scripts: &[&str]) {
    send(fixture, scripts).await;
    deploy(fixture, "first", "--config fixed=1").await;
}

/// The first stage fails on one record, and forwards one that it should not.
async fn with_bug() -> Fixture {
    let fixture = start("").await;
    let scripts =
        ["old reject; forward k say a; count n", "old forward k say b", "forward k count n"];
    send_and_fix(&fixture, &scripts).await;
    fixture
}

const REPAIRED: [&str; 3] = ["k a", "k n=1", "k n=2"];

/// The row of a stage in the final table, with single spaces.
fn row(result: &CommandResult, stage: &str) -> String {
    let (_, table) =
        result.stdout.rsplit_once("STAGE").unwrap_or_else(|| panic!("no table: {result}"));
    let line = table.lines().find(|line| line.starts_with(&format!("{stage} "))).unwrap();
    Vec::from_iter(line.split_whitespace()).join(" ")
}

async fn page(fixture: &Fixture, path: &str) -> String {
    let cookie = sign_in(fixture).await;
    http(fixture, &format!("GET {path}"), &[("cookie", &cookie)], b"").await.body
}

/// Runs the repair, which must leave this stage unrepaired for this reason.
async fn assert_not_repaired(fixture: &Fixture, command: &str, stage: &str, reason: &str) {
    let result = fixture.run(command).await;
    let row = row(&result, stage);
    assert!(
        result.code == Some(4) && row.contains("not repaired") && row.contains(reason),
        "{result}"
    );
}

#[tokio::test]
async fn one_command_repairs_both_stages_and_repeating_it_changes_nothing() {
    let fixture = with_bug().await;
    let result = fixture.run(REPAIR).await.ok();
    assert_eq!(row(&result, "first"), "first correct outputs +1 -1, 1 dead letter closed");
    assert_eq!(row(&result, "second"), "second correct outputs +3 -2, 1 state key");
    assert_eq!(fixture.corrected_in_order("out").await, REPAIRED);

    let again: Value = fixture.json(REPAIR).await;
    let stages = again["stages"].as_array().unwrap();
    assert!(stages.iter().map(|stage| &stage["result"]).eq([&json!("correct"); 2]), "{again}");
    assert_eq!(fixture.corrections("out").await.len(), 4);
    for name in ["first", "second"] {
        fixture.run(&format!("replay {name} --from earliest")).await.ok();
    }
}

#[tokio::test]
async fn a_stage_is_stale_until_the_interrupted_command_is_repeated() {
    let fixture = with_bug().await;
    let replay = fixture.prepare_repair("first").await;
    fixture.confirm_repair(replay).await;
    fixture.replay_reaches(replay, ReplayState::Done).await;

    let shown = async || {
        let status = fixture.run("status").await.ok().stdout;
        let described = fixture.run("module describe second").await.ok().stdout;
        [status, described, page(&fixture, "/topology").await].map(|text| text.contains("stale"))
    };
    assert_eq!(shown().await, [true; 3]);
    let warning = fixture.run("consume out --corrected").await.ok().stderr;
    assert!(warning.contains("second is stale"), "{warning}");
    // A dry run compares the stage with the input that it has had.
    fixture.run("replay second --from earliest").await.ok();
    assert_eq!(fixture.run("replay first --from earliest --apply --dry-run").await.code, Some(3));

    // Meanwhile it has continued with the wrong state.
    send(&fixture, &["forward k count n"]).await;
    fixture.run(REPAIR).await.ok();
    assert_eq!(fixture.corrected_in_order("out").await, ["k a", "k n=1", "k n=2", "k n=3"]);
    assert_eq!(shown().await, [false; 3]);
}

#[tokio::test]
async fn a_paused_stage_and_those_after_it_are_named_and_repaired_later() {
    let fixture = with_bug().await;
    deploy(&fixture, "third", "--on out --out last --from earliest").await;
    fixture.run("module pause second").await.ok();
    assert_not_repaired(&fixture, REPAIR, "second", "it is paused").await;
    assert_not_repaired(&fixture, REPAIR, "third", "it reads from second").await;

    fixture.run("module resume second").await.ok();
    fixture.run(REPAIR).await.ok();
    assert_eq!(fixture.corrected_in_order("out").await, REPAIRED);
}

#[tokio::test]
async fn the_new_version_of_a_later_stage_is_not_applied_to_the_past_unless_it_is_named() {
    let fixture = start("").await;
    send_and_fix(&fixture, &["new forward k say a", "forward k old say monday; new say tuesday"])
        .await;
    deploy(&fixture, "second", "--config fixed=1").await;
    assert_not_repaired(&fixture, REPAIR, "second", "run `logmill replay second --from").await;
    assert_eq!(fixture.corrected_in_order("out").await, ["k monday"]);

    fixture.repair("second --from earliest").await;
    assert_eq!(fixture.corrected_in_order("out").await, ["k a", "k tuesday"]);
    fixture.run(REPAIR).await.ok();
}

#[tokio::test]
async fn an_added_record_from_before_the_active_version_needs_a_repair_by_name() {
    let fixture = start("").await;
    send_and_fix(&fixture, &["old reject; forward k old say monday; new say tuesday"]).await;
    deploy(&fixture, "second", "--config fixed=1").await;
    assert_not_repaired(&fixture, REPAIR, "second", "run `logmill replay second --from").await;
}

#[tokio::test]
async fn the_final_report_names_the_dead_letters_that_the_repair_has_created() {
    let fixture = start("").await;
    send_and_fix(&fixture, &["new reject; forward k say a"]).await;
    let repaired = fixture.run(&format!("{REPAIR} --accept new-failures")).await.ok();
    let (_, report) = repaired.stdout.rsplit_once("STAGE").unwrap();
    assert!(report.contains("new dead letters, which the results lack: 1"), "{repaired}");
}

#[tokio::test]
async fn records_that_a_wrong_event_time_has_made_late_are_reported_until_they_are_admitted() {
    let fixture = Fixture::start(&[("in", 1), ("mid", 1)]).await;
    deploy(&fixture, "first", "--on in --out mid --event-time create-time --grace 1h").await;
    deploy(&fixture, "second", "--on mid --out out --event-time create-time --grace 0s").await;
    for (time_ms, script) in [(9000, "old forward k nothing"), (100, "forward k window 1000")] {
        fixture.send("in", Record { create_ts: Timestamp(time_ms), ..record("k", script) }).await;
        send(&fixture, &[]).await;
    }
    deploy(&fixture, "first", "--config fixed=1").await;

    for _ in 0..2 {
        let result = fixture.run(REPAIR).await;
        assert!(
            result.code == Some(4) && row(&result, "second").contains("--admit-late"),
            "{result}"
        );
    }
    fixture.repair("second --from earliest --admit-late").await;
    fixture.run(REPAIR).await.ok();
    assert_eq!(fixture.corrected("out").await, ["k 0:1"]);
}

#[tokio::test]
async fn a_stage_that_was_deployed_from_a_time_gets_the_additions_since_then() {
    let fixture = Fixture::start(&[("in", 1), ("mid", 1)]).await;
    deploy(&fixture, "first", "--on in --out mid").await;
    fixture
        .send_all("in", ["forward k say a", "new forward k say b"].map(|it| record("k", it)))
        .await;
    fixture.settled("first").await;
    // A deploy takes more than a millisecond.
    deploy(&fixture, "first", "--config tag=").await;
    let ack = fixture.send("in", record("k", "new forward k say c")).await;
    let inputs = read_all(&fixture.client, "in").await;
    let from = StartPosition::Time(inputs[ack.offset.0 as usize].append_ts);
    fixture.send("in", record("k", "forward k say d")).await;
    fixture.settled("first").await;

    deploy(&fixture, "second", &format!("--on mid --out out --from {from}")).await;
    send_and_fix(&fixture, &[]).await;
    fixture.run(REPAIR).await.ok();
    assert_eq!(fixture.corrected_in_order("out").await, ["k c", "k d"]);
}

#[tokio::test]
async fn a_corrected_record_whose_dead_letter_is_gone_is_reported() {
    let fixture = start("").await;
    send_and_fix(&fixture, &["old forward k reject; new forward k say right"]).await;
    fixture.run("topic alter second.dlq --retention-time 1ms --yes").await.ok();
    fixture.starts_at("second.dlq", 1).await;
    let result = fixture.run(REPAIR).await;
    assert!(
        result.code == Some(4) && row(&result, "second").contains("no longer retained"),
        "{result}"
    );
}

#[tokio::test]
async fn a_stage_that_has_got_new_last_values_stays_named_when_its_source_is_no_longer_compacted() {
    let fixture = start("").await;
    fixture.run("topic alter mid --compact --yes").await.ok();
    send_and_fix(&fixture, &["old say wrong; new say right"]).await;
    let command = format!("{REPAIR} --accept new-last-values");
    assert_not_repaired(&fixture, &command, "second", "new last values").await;
    fixture.run("topic alter mid --compact=false --yes").await.ok();
    assert_not_repaired(&fixture, &command, "second", "new last values").await;
}

#[tokio::test]
async fn stages_that_cannot_get_corrections_leave_the_repair_incomplete() {
    let fixture = with_bug().await;
    fixture.run("binding create copier --on out --out copies").await.ok();
    let command = format!("{REPAIR} --accept missed-outputs");
    assert_not_repaired(&fixture, &command, "copier", "a binding copies no corrections").await;

    let fixture = with_bug().await;
    deploy(&fixture, "second", "--on other --yes").await;
    assert_not_repaired(&fixture, REPAIR, "second", "no longer among its sources").await;

    let fixture = with_bug().await;
    deploy(&fixture, "third", "--on out --out mid --from latest --yes").await;
    assert_not_repaired(&fixture, REPAIR, "second", "it is part of a cycle").await;

    let fixture = with_bug().await;
    deploy(&fixture, "second", "--out in --yes").await;
    let result = fixture.run(REPAIR).await;
    assert!(row(&result, "first").starts_with("first incomplete"), "{result}");
    assert_eq!(result.stdout.rsplit_once("STAGE").unwrap().1.matches("\nfirst ").count(), 1);

    let fixture = Fixture::start(&[("in", 1), ("mid", 1)]).await;
    fixture.run("topic create rates --compact").await.ok();
    deploy(&fixture, "first", "--on in --out rates").await;
    deploy(&fixture, "second", "--on mid --out out --table rates").await;
    send_and_fix(&fixture, &["old say 1; new say 2"]).await;
    assert_not_repaired(&fixture, REPAIR, "second", "wrong rows of a table").await;
}

#[tokio::test]
async fn consent_to_missed_outputs_of_timers_is_needed_before_the_first_stage_is_repaired() {
    let fixture = start("").await;
    fixture.run("queue create shipping --on out").await.ok();
    send(&fixture, &["old reject; timer t processing +1 forward k say ship"]).await;
    send(&fixture, &["timer u processing +5 forward k say later"]).await;
    fixture.outputs(1).await;
    deploy(&fixture, "first", "--config fixed=1").await;
    fixture.run(REPAIR).await.rejected(2, "--accept missed-outputs");
    assert_eq!(fixture.describe("first").await.open_dead_letters, 1);
}

#[tokio::test]
async fn a_token_repairs_only_the_stages_that_it_may_deploy() {
    let fixture = with_bug().await;
    let grants = ["topic:in", "topic:mid", "topic:first*", "deployment:first"];
    let flags = grants.map(|resource| format!("--grant deploy:{resource}")).join(" ");
    let result = fixture.with_token("team", &flags).await.run(REPAIR).await;
    assert!(result.code == Some(4) && !result.to_string().contains("second"), "{result}");
    assert!(row(&result, "a hidden stage").contains("the token may not repair it"), "{result}");
    assert!(fixture.corrections("out").await.is_empty());
}

#[tokio::test]
async fn an_added_record_that_fails_is_withheld_until_its_stage_is_fixed() {
    let fixture = start("").await;
    send_and_fix(&fixture, &["old reject; forward k old reject; say a", "forward k say b"]).await;
    for _ in 0..2 {
        let result = fixture.run(REPAIR).await;
        assert!(
            result.code == Some(4) && row(&result, "second").contains("incomplete"),
            "{result}"
        );
    }
    let described = fixture.describe("second").await;
    assert!(
        described.open_dead_letters == 0 && !described.stale_sources.is_empty(),
        "{described:?}"
    );
    // Neither a later start nor a pause hides the record.
    assert_eq!(fixture.run("replay first --from latest --apply --yes").await.code, Some(4));
    fixture.run("module pause second").await.ok();
    assert_not_repaired(&fixture, REPAIR, "second", "it is paused").await;
    fixture.run("module resume second").await.ok();

    deploy(&fixture, "second", "--config fixed=1").await;
    fixture.repair("second --from earliest").await;
    assert_eq!(fixture.corrected_in_order("out").await, ["k a", "k b"]);
    fixture.run(REPAIR).await.ok();
}

#[tokio::test]
async fn a_repair_that_starts_after_corrections_needs_consent_to_skip_them() {
    let fixture = with_bug().await;
    fixture.run("module pause second").await.ok();
    assert_not_repaired(&fixture, REPAIR, "second", "it is paused").await;
    fixture.run("module resume second").await.ok();

    let late_start = "replay second --from latest --apply --yes";
    fixture.run(late_start).await.rejected(2, "--accept skipped-corrections");
    fixture.run(&format!("{late_start} --accept skipped-corrections")).await.ok();
    assert!(fixture.describe("second").await.stale_sources.is_empty());
    assert!(fixture.corrections("out").await.is_empty());
}

#[tokio::test]
async fn the_claim_of_a_retracted_record_passes_to_its_duplicate_or_is_released() {
    let fixture = start("").await;
    let scripts = [
        "old forward k claim today; say wrong",
        "forward k claim today; say right",
        "old forward k claim tomorrow; say early",
        "forward k claim kept; say first",
    ];
    send_and_fix(&fixture, &scripts).await;
    fixture.run(REPAIR).await.ok();

    let later =
        ["today", "tomorrow", "kept"].map(|key| format!("forward k claim {key}; say {key}"));
    send(&fixture, &later.each_ref().map(String::as_str)).await;
    assert_eq!(fixture.corrected_in_order("out").await, ["k right", "k first", "k tomorrow"]);
    fixture.assert_needs_no_repair("second").await;
}

#[tokio::test]
async fn a_replaced_record_keeps_the_claim_that_it_still_makes() {
    let fixture = start("").await;
    // The faulty version passes the second step on, and the next stage skips it.
    send_and_fix(&fixture, &["old forward k claim c; say wrong; new forward k claim c; say right"])
        .await;
    fixture.run(REPAIR).await.ok();
    send(&fixture, &["forward k claim c; say again"]).await;
    assert_eq!(fixture.corrected_in_order("out").await, ["k right"]);
}

#[tokio::test]
async fn a_duplicate_whose_key_another_partition_gives_up_is_reported() {
    let fixture = Fixture::start(&[("in", 1), ("mid", 2)]).await;
    deploy(&fixture, "first", "--on in --out mid").await;
    deploy(&fixture, "second", "--on mid --out out").await;
    let [one, other] = [0, 1].map(|index| find_key(|key| partition_of_key(key, 2) == index));
    send(&fixture, &[&format!("old forward {one} claim c; new forward {one} claim d")]).await;
    send_and_fix(&fixture, &[&format!("forward {other} claim c; say lost")]).await;
    let result = fixture.run(REPAIR).await;
    assert!(result.code == Some(4) && row(&result, "second").contains("were dropped"), "{result}");
}

#[tokio::test]
async fn a_stage_without_state_gets_the_corrections_of_the_backlog_that_it_began_with() {
    for is_reset in [false, true] {
        let fixture = Fixture::start(&[("in", 1), ("mid", 1)]).await;
        deploy(&fixture, "first", "--on in --out mid").await;
        fixture
            .send_all(
                "in",
                ["say skipped", "old say wrong; new say right"].map(|it| record("k", it)),
            )
            .await;
        fixture.settled("first").await;
        let echo = guest("stateful").await;
        fixture.deploy("second", World::Consumer, &echo, "--on mid --out out --from 1").await;
        fixture.outputs(1).await;
        deploy(&fixture, "first", "--config fixed=1").await;
        fixture.run(REPAIR).await.ok();
        if is_reset {
            for (position, is_warned) in [("1", true), ("latest", false)] {
                let reset = format!("module reset second --to {position} --keep-state");
                let prompt = fixture.run(&reset).await;
                let has_warning = prompt.to_string().contains("without its corrections");
                assert_eq!(has_warning, is_warned, "{prompt}");
            }
            fixture.run("module reset second --to 1 --keep-state --yes").await.ok();
            fixture.outputs(2).await;
            fixture.run(REPAIR).await.ok();
        }
        assert_eq!(fixture.corrected("out").await, vec!["k right"; 1 + usize::from(is_reset)]);
    }
}

#[tokio::test]
async fn the_lanes_of_a_repair_share_instances() {
    const LANES: u32 = 32;
    let fixture = Fixture::start(&[("in", LANES)]).await;
    deploy(&fixture, "first", "--on in --out out").await;
    let keys = (0..LANES).map(|lane| find_key(|key| partition_of_key(key, LANES) == lane));
    fixture.send_all("in", keys.map(|key| record(&key, "new uses"))).await;
    fixture.settled("first").await;
    deploy(&fixture, "first", "--config fixed=1").await;
    fixture.run(REPAIR).await.ok();
    let outputs = fixture.corrected("out").await;
    assert!(outputs.iter().any(|output| output.ends_with(" 2")), "{outputs:?}");
}

#[tokio::test]
async fn a_repair_is_incomplete_if_its_source_is_corrected_during_its_preview() {
    let fixture = start("").await;
    send_and_fix(&fixture, &["new forward k say a", "forward k old say b; new say c"]).await;
    deploy(&fixture, "second", "--config fixed=1").await;
    let second = fixture.prepare_repair("second").await;
    let first = fixture.prepare_repair("first").await;
    for (replay, state) in [(first, ReplayState::Done), (second, ReplayState::Incomplete)] {
        fixture.confirm_repair(replay).await;
        fixture.replay_reaches(replay, state).await;
    }
}

/// A receiver that responds with the last part of the path, except to `/down` while that returns true.
async fn echo(is_down: impl Fn() -> bool + Send + Sync + 'static) -> Receiver {
    Receiver::start(move |request, _| match request.target.rsplit('/').next().unwrap() {
        "down" if is_down() => Reply::status(503),
        last => Reply::Status(200, "", last.to_owned()),
    })
    .await
}

async fn start_with_calls(receiver: &Receiver) -> Fixture {
    start(&format!("{} --http-max-attempts 1", receiver.grants())).await
}

#[tokio::test]
async fn refetch_sends_only_the_safe_calls_that_are_new_or_have_changed() {
    let receiver = echo(|| false).await;
    let fixture = start_with_calls(&receiver).await;
    let fetch = |path| format!("forward k fetch {}", receiver.url(path));
    let scripts =
        [fetch("/same"), format!("old {}", fetch("/wrong")), format!("new {}", fetch("/right"))];
    send_and_fix(&fixture, &scripts.each_ref().map(String::as_str)).await;

    assert_not_repaired(&fixture, REPAIR, "second", "pass --refetch").await;
    let preview = fixture.run("replay first --from earliest --apply --refetch --dry-run").await;
    assert_eq!(preview.code, Some(3), "{preview}");
    assert_eq!(receiver.received(2).await.len(), 2);

    for _ in 0..2 {
        fixture.run(&format!("{REPAIR} --refetch")).await.ok();
    }
    fixture.assert_needs_no_repair("second").await;
    assert_eq!(fixture.corrected_in_order("out").await, ["k same", "k right"]);
    let sent = receiver.received(3).await.into_iter().map(|request| request.target);
    assert!(sent.eq(["GET /same", "GET /wrong", "GET /right"]));
}

#[tokio::test]
async fn a_moved_record_gets_its_recorded_response() {
    let receiver = echo(|| false).await;
    let fixture = start_with_calls(&receiver).await;
    let redriven = format!("old reject; forward k fetch {}", receiver.url("/a"));
    send_and_fix(&fixture, &[&redriven, "forward k say b"]).await;
    fixture.run("dlq redrive first").await.ok();
    assert_eq!(fixture.outputs(2).await, ["k b", "k a"]);

    fixture.run(&format!("{REPAIR} --accept missed-outputs")).await.ok();
    fixture.assert_needs_no_repair("second").await;
    assert_eq!(fixture.corrected_in_order("out").await, ["k a", "k b"]);
    assert_eq!(receiver.received(1).await.len(), 1);
}

#[tokio::test]
async fn a_failed_refetch_changes_nothing_and_its_repetition_sends_only_the_remaining_calls() {
    let (set_down, is_down) = tokio::sync::watch::channel(true);
    let receiver = echo(move || *is_down.borrow()).await;
    let fixture = start_with_calls(&receiver).await;
    let scripts =
        ["/up", "/down"].map(|path| format!("new forward k fetch {}", receiver.url(path)));
    send_and_fix(&fixture, &scripts.each_ref().map(String::as_str)).await;

    let command = format!("{REPAIR} --refetch");
    assert_not_repaired(&fixture, &command, "second", "the receiver responded with 503").await;
    assert!(fixture.corrections("out").await.is_empty());
    set_down.send_replace(false);
    fixture.run(&command).await.ok();
    assert_eq!(fixture.corrected_in_order("out").await, ["k up", "k down"]);
    assert_eq!(receiver.received(3).await.iter().filter(|it| it.target == "GET /up").count(), 1);
}

#[tokio::test]
async fn refetch_sends_no_unsafe_call() {
    let receiver = echo(|| false).await;
    let fixture = start_with_calls(&receiver).await;
    send_and_fix(&fixture, &[&format!("new forward k charge {}", receiver.url("/new"))]).await;
    let result = fixture.run(&format!("{REPAIR} --refetch")).await;
    assert!(result.code == Some(4) && row(&result, "second").contains("incomplete"), "{result}");

    send(&fixture, &[&format!("forward k charge {}", receiver.url("/live"))]).await;
    assert_eq!(receiver.received(1).await[0].target, "POST /live");
}

#[tokio::test]
async fn the_corrected_view_is_read_with_a_range_and_an_expression_and_in_the_console() {
    let fixture = Fixture::start(&[("in", 1)]).await;
    fixture.deploy_script("--on in").await;
    let scripts = [
        record("k", "say a"),
        record("k", "new say b"),
        record("j", "old say x"),
        record("j", "old say y; new say c"),
        record("k", "say d"),
        record("j", "new say e"),
    ];
    fixture.send_all("in", scripts).await;
    fixture.outputs(4).await;
    fixture.deploy_script("--config fixed=1").await;
    assert_ne!(fixture.repair("s --from earliest").await.counts, RepairCounts::default());

    let read = async |flags: &[&str]| {
        let result =
            fixture.logmill(&[&["consume", "out", "-o", "json"], flags].concat()).await.ok();
        let letter = |record: Value| record["value"].as_str().unwrap()[2..].to_owned();
        (result.json().into_iter().map(letter).collect::<String>(), result.stderr)
    };
    let (written, warning) = read(&[]).await;
    assert!(written == "axyd" && warning.contains("4 corrections"), "{written} {warning}");
    assert_eq!(read(&["--corrected"]).await, ("abcde".to_owned(), String::new()));
    // Adjacent ranges have each record once.
    assert_eq!(read(&["--corrected", "--partition", "0", "--to", "1"]).await.0, "a");
    assert_eq!(read(&["--corrected", "--partition", "0", "--from", "1"]).await.0, "bcde");
    assert_eq!(read(&["--corrected", "--where", "key == 'j'"]).await.0, "ce");
    fixture.run("consume out --corrected --follow").await.rejected(2, "cannot be used with");

    assert!(page(&fixture, "/topics/out").await.contains("Show the corrected view"));
    let view = page(&fixture, "/topics/out?corrected=yes").await;
    let letters = view.split("class=\"value\">").skip(1).map(|rest| &rest[2..3]);
    assert_eq!(letters.collect::<String>(), "abcde");
    let after_all = page(&fixture, &format!("/topics/out?corrected=yes&after={}", u64::MAX)).await;
    assert!(after_all.contains("No records."), "{after_all}");
}
