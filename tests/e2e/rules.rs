//! The bindings, dedupe window and TTL of a topic apply to every write, whatever its source.

use std::process::Stdio;
use std::time::Duration;

use logmill_client::{
    ProducerOptions, ReplayId, ReplayMode, ReplayRequest, ReplayState, StartPosition, World,
};
use logmill_tests::{Broker, guest, record, scrape, until};
use serde_json::json;
use tokio::io::{AsyncBufReadExt as _, BufReader};
use tokio::time::timeout;

use crate::PROGRAM;

/// A broker with the scripted consumer `m`, from `in` to `out`.
async fn with_module() -> Broker {
    let module = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.deploy("m", World::Consumer, &module, "--on in --out out --max-attempts 1").await;
    broker
}

/// Adds a dead letter to `m`, and deploys a version that has an output for it.
async fn fail_and_fix(broker: &Broker) {
    broker.produce("in", &["0 reject"]).await;
    broker.settled("m").await;
    broker.deploy("m", World::Consumer, &guest("scripted").await, "--config fixed=1").await;
}

async fn run_all(broker: &Broker, lines: &[&str]) {
    for line in lines {
        broker.run(line).await.ok();
    }
}

async fn produce_keyed(broker: &Broker, topic: &str, value: &str, key: &str) {
    broker.logmill(&["produce", topic, value, "--idempotency-key", key]).await.ok();
}

async fn wait_for(broker: &Broker, topic: &str, count: usize) -> Vec<String> {
    until(&format!("{topic} has {count} records"), async || {
        Some(broker.values(topic).await).filter(|values| values.len() >= count)
    })
    .await
}

async fn wait_for_status(broker: &Broker, text: &str) {
    until(&format!("status has {text:?}"), async || {
        broker.run("status").await.stdout.contains(text).then_some(())
    })
    .await;
}

#[tokio::test]
async fn outputs_delayed_outputs_and_repairs_pass_bindings() {
    let broker = with_module().await;
    broker.run("binding create b --on out --out copies").await.ok();
    broker.produce("in", &["1 done"]).await;
    broker.settled("m").await;
    assert_eq!(broker.values("copies").await, ["1 done"], "the copy is in the same commit");
    broker.run("replay m --from earliest --shadow").await.ok();
    assert_eq!(broker.values("copies").await.len(), 1, "a shadow replay reaches no real topic");
    fail_and_fix(&broker).await;
    broker.run("binding create c --on out.corrections --out copies").await.ok();
    broker.incomplete_repair("m --from earliest --accept missed-outputs").await;
    assert_eq!(broker.values("copies").await, ["1 done", "0 reject"]);
    broker.produce("in", &["2 later 50"]).await;
    assert_eq!(wait_for(&broker, "copies", 3).await[2], "2 later 50");
}

#[tokio::test]
async fn a_repair_splits_a_commit_whose_copies_do_not_fit() {
    let broker = with_module().await;
    for number in 1..=5 {
        broker
            .run(&format!("binding create b{number} --on out.corrections --out c{number}"))
            .await
            .ok();
    }
    // The first correction leaves room in its commit, and the copies of the second need their own.
    broker.produce("in", &["1 giant 1000", "2 giant 900000"]).await;
    assert_eq!(broker.settled("m").await.counts.dead_lettered, 2);
    broker.deploy("m", World::Consumer, &guest("hostile").await, "").await;
    broker.repair("m --from earliest").await;
    assert_eq!(broker.values("c5").await.len(), 2);
}

#[tokio::test]
async fn a_route_only_topic_passes_on_outputs_and_delayed_outputs() {
    let broker = with_module().await;
    broker.run("topic alter out --route-only --yes").await.ok();
    assert!(broker.run("topic describe out").await.ok().stdout.contains("route-only"));
    broker.produce("out", &["unrouted"]).await;
    broker.run("binding create b --on out --out copies").await.ok();
    broker.produce("in", &["1 done", "2 later 50"]).await;
    assert_eq!(wait_for(&broker, "copies", 2).await, ["1 done", "2 later 50"]);
    let consumed = broker.run("consume out").await.ok();
    assert!(consumed.stdout.is_empty(), "{consumed}");
    assert!(consumed.stderr.contains("stores no records"), "{consumed}");
    assert!(scrape(&broker).await.contains("logmill_unrouted_records_total 1"));
}

#[tokio::test]
async fn duplicate_outputs_are_dropped_with_their_copies_counted_and_traced() {
    let broker = with_module().await;
    run_all(
        &broker,
        &["topic alter out --dedupe-window 1h", "binding create b --on out --out copies"],
    )
    .await;
    broker.produce("in", &["0 keyed a", "1 keyed a", "2 keyed b"]).await;
    broker.settled("m").await;
    for topic in ["out", "copies"] {
        assert_eq!(broker.values(topic).await, ["0 keyed a", "2 keyed b"], "{topic}");
    }
    assert!(scrape(&broker).await.contains("logmill_duplicate_records_total 1"));
    for (position, expected) in [
        ("in/0@1", "dropped a duplicate of out/0@0"),
        ("in/0@2", "wrote out/0@1"),
        ("out/0@1", "made from in/0@2"),
    ] {
        let trace = broker.run(&format!("trace {position}")).await.ok().stdout;
        assert!(trace.contains(expected), "{position}: {trace}");
    }
}

#[tokio::test]
async fn an_inherited_key_deduplicates_nothing_before_or_after_a_restart() {
    let broker = with_module().await;
    let lines = [
        "binding create b --on out --out copies",
        "topic alter out --dedupe-window 1h",
        "topic alter copies --dedupe-window 1h",
    ];
    run_all(&broker, &lines).await;
    produce_keyed(&broker, "in", "1 copy 5", "order").await;
    broker.settled("m").await;
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    for _ in 0..2 {
        produce_keyed(&broker, "out", "produced", "order").await;
    }
    for topic in ["out", "copies"] {
        let expected = [vec!["1 copy 5"; 5], vec!["produced"]].concat();
        assert_eq!(broker.values(topic).await, expected, "{topic}");
    }
}

#[tokio::test]
async fn a_duplicate_copy_goes_on_only_by_another_route() {
    let broker = Broker::start(PROGRAM).await;
    let lines = [
        "binding create first --on t --out unique side",
        "binding create second --on unique --out after both",
        "binding create third --on side --out detour",
        "binding create fourth --on detour --out both",
        "topic alter unique --dedupe-window 1h",
        "topic alter t --dedupe-scope key",
    ];
    run_all(&broker, &lines).await;
    for value in ["a", "b"] {
        broker.run(&format!("produce t {value} --key {value} --idempotency-key k")).await.ok();
    }
    for (topic, values) in [("t", "a b"), ("unique", "a"), ("after", "a"), ("both", "a b")] {
        assert_eq!(broker.values(topic).await.join(" "), values, "{topic}");
    }
    let trace = broker.run("trace t/0@1").await.ok().stdout;
    assert!(trace.contains("dropped a duplicate of unique/0@0"), "{trace}");
    assert!(!broker.run("trace t/0@0").await.ok().stdout.contains("duplicate"));
}

#[tokio::test]
async fn a_dead_letter_is_copied_and_survives_every_rule() {
    let broker = with_module().await;
    let lines = [
        "binding create b --on m.dlq --out alerts --pattern alert.* --unrouted refuse",
        "topic alter in --dedupe-scope key",
        "topic alter m.dlq --dedupe-window 1h",
        "topic alter alerts --dedupe-window 1h --ttl 1ms --yes",
        "queue create q --on alerts",
    ];
    run_all(&broker, &lines).await;
    for key in ["alert.1", "alert.2", "other"] {
        let flags = ["--key", key, "--idempotency-key", "same"];
        broker.logmill(&[&["produce", "in", "1 reject"][..], &flags[..]].concat()).await.ok();
    }
    broker.settled("m").await;
    assert_eq!(broker.values("m.dlq").await.len(), 3);
    assert_eq!(broker.values("alerts").await.len(), 2);
    assert!(scrape(&broker).await.contains(r#"logmill_skipped_copies_total{reason="unrouted"} 1"#));
    let received = broker.run("queue receive q").await.ok().stdout;
    assert!(received.contains("1 reject"), "the TTL dropped a dead letter: {received}");
}

#[tokio::test]
async fn the_dead_letters_of_a_queue_wait_for_a_paused_binding() {
    let broker = Broker::start(PROGRAM).await;
    let lines = [
        "topic create jobs --ttl 1ms --on-expired dead-letter",
        "queue create q --on jobs --lease 1s --max-attempts 1",
        "binding create b --on q.dlq --out alerts",
        "module pause b",
        "produce jobs late",
    ];
    run_all(&broker, &lines).await;
    broker.run("queue receive q").await;
    wait_for_status(&broker, "binding b is paused").await;
    broker.run("module resume b").await.ok();
    assert_eq!(wait_for(&broker, "alerts", 1).await, ["late"]);
    assert_eq!(broker.values("q.dlq").await, ["late"]);
}

#[tokio::test]
async fn a_lane_waits_for_its_destinations_without_spending_an_attempt() {
    let broker = with_module().await;
    run_all(&broker, &["binding create b --on out --out copies", "module pause b"]).await;
    broker.produce("in", &["1 done"]).await;
    wait_for_status(&broker, "binding b is paused").await;
    let full = "topic alter copies --retention-bytes 1 --on-full reject --yes";
    run_all(&broker, &[full, "module resume b"]).await;
    broker.settled("m").await;
    broker.produce("in", &["2 done"]).await;
    broker
        .described("m", |module| {
            module.lanes[0].waiting.as_ref().is_some_and(|why| why.contains("copies"))
        })
        .await;
    broker.run("topic alter copies --retention-bytes 1000000 --yes").await.ok();
    let counts = broker.settled("m").await.counts;
    assert_eq!((counts.done, counts.retried, counts.dead_lettered), (2, 0, 0));
    assert_eq!(broker.values("copies").await, ["1 done", "2 done"]);
}

/// Waits until a repair reports a cause that contains this text.
async fn wait_for_reason(broker: &Broker, replay: ReplayId, text: &str) {
    let admin = broker.admin().await;
    until(&format!("the replay reports {text:?}"), async || {
        let found = admin.describe_replay(replay, false).await.unwrap();
        assert_eq!(found.state, ReplayState::Applying, "{found:?}");
        found.reason.filter(|why| why.contains(text))
    })
    .await;
}

#[tokio::test]
async fn a_repair_waits_for_its_destinations_and_names_the_cause() {
    let broker = with_module().await;
    broker.run("binding create b --on out.corrections --out copies").await.ok();
    broker.produce("copies", &["earlier"]).await;
    fail_and_fix(&broker).await;
    let full = "topic alter copies --retention-bytes 1 --on-full reject --yes";
    run_all(&broker, &[full, "module pause b"]).await;

    let replay = broker.prepare_repair("m").await;
    broker.confirm_repair(replay).await;
    wait_for_reason(&broker, replay, "binding b is paused").await;
    let shown = broker.run(&format!("replay describe {replay}")).await.ok().stdout;
    assert!(shown.contains("it is waiting: binding b is paused"), "{shown}");
    let listed = broker.run("replay ls").await.ok().stdout;
    assert!(listed.contains("binding b is paused"), "{listed}");
    wait_for_status(&broker, &format!("waiting: replay {replay} of m: binding b is paused")).await;
    for line in ["replay cancel 1", "replay pause 1"] {
        broker.run(line).await.rejected(1, "appl");
    }
    let again = ReplayRequest::new("m".parse().unwrap(), StartPosition::Earliest);
    let again = ReplayRequest { mode: ReplayMode::Repair, ..again };
    let error = broker.admin().await.replay(again).await.unwrap_err();
    assert!(error.to_string().contains("appl"), "{error}");
    // The lanes do not wait for it.
    broker.produce("in", &["2 none"]).await;
    broker.settled("m").await;

    broker.run("module resume b").await.ok();
    wait_for_reason(&broker, replay, "topic full: partition 0 of copies").await;
    broker.run("topic alter copies --retention-bytes 1000000 --yes").await.ok();
    assert_eq!(broker.replay_reaches(replay, ReplayState::Done).await.reason, None);
    let status = broker.run("status").await.ok().stdout;
    assert!(!status.contains("waiting: replay"), "{status}");
    assert_eq!(broker.values("copies").await, ["earlier", "0 reject"]);
}

#[tokio::test]
async fn without_a_terminal_a_replay_notes_its_wait_once() {
    let broker = with_module().await;
    broker.run("binding create b --on out.corrections --out copies").await.ok();
    fail_and_fix(&broker).await;
    broker.run("module pause b").await.ok();
    let mut command = PROGRAM.command();
    command.env("LOGMILL_CONNECT", &broker.connection().path);
    command.args("replay m --from earliest --apply --yes".split(' '));
    let mut child = command.stdout(Stdio::null()).stderr(Stdio::piped()).spawn().unwrap();
    let mut notes = BufReader::new(child.stderr.take().unwrap()).lines();
    let deadline = Duration::from_secs(60);
    let note = timeout(deadline, notes.next_line()).await.unwrap().unwrap().unwrap();
    assert!(note.contains("is waiting: binding b is paused"), "{note}");
    broker.run("module resume b").await.ok();
    assert!(timeout(deadline, child.wait()).await.unwrap().unwrap().success());
    // A binding that starts again may briefly be another cause.
    while let Some(later) = notes.next_line().await.unwrap() {
        assert_ne!(later, note);
    }
}

#[tokio::test]
async fn an_unrouted_output_fails_only_its_own_record() {
    let broker = with_module().await;
    let bind = r#"binding create b --on out --out copies --where key=="good" --unrouted refuse"#;
    run_all(&broker, &[bind, "module pause m"]).await;
    for (key, value) in [("good", "1 done"), ("bad", "2 done"), ("good", "3 done")] {
        broker.logmill(&["produce", "in", value, "--key", key]).await.ok();
    }
    broker.run("module resume m").await.ok();
    broker.settled("m").await;
    assert_eq!(broker.values("out").await, ["1 done", "3 done"]);
    assert_eq!(broker.values("m.dlq").await, ["2 done"]);
}

#[tokio::test]
async fn a_cycle_of_a_module_and_a_binding_ends_at_the_hop_limit() {
    let broker = with_module().await;
    broker.run("binding create back --on out --out in").await.ok();
    broker.produce("in", &["1 done"]).await;
    wait_for(&broker, "out", 9).await;
    assert_eq!(broker.settled("m").await.counts.done, 9);
    assert!(scrape(&broker).await.contains(r#"logmill_skipped_copies_total{reason="hops"} 1"#));
}

#[tokio::test]
async fn a_router_and_a_replay_to_its_topic_are_rejected_in_either_order() {
    let module = guest("scripted").await;
    let broker = with_module().await;
    broker.produce("in", &["1 done"; 60]).await;
    broker.settled("m").await;
    broker.deploy("r", World::Router, &module, "--on out.replay-1 --out a").await;
    let shadow = "replay m --from earliest --shadow";
    broker.run(shadow).await.rejected(1, "topic out.replay-1 has a router");
    broker.deploy("r", World::Router, &module, "--on other --yes").await;

    // The rate keeps the replay from finishing.
    let request = json!({"name": "m", "from": "earliest", "mode": "shadow", "rate": 1});
    broker.admin().await.replay(serde_json::from_value(request).unwrap()).await.unwrap();
    let reason = "a replay writes to topic out.replay-1";
    for command in ["pause", "resume"] {
        broker.run(&format!("replay {command} 1")).await.ok();
        let deployed =
            broker.try_deploy("r", World::Router, &module, "--on out.replay-1 --yes").await;
        assert!(deployed.code == Some(1) && deployed.stderr.contains(reason), "{deployed}");
        broker.run("module rollback r --yes").await.rejected(1, reason);
    }
    broker.run("replay cancel 1").await.ok();
    broker.run("module rollback r --yes").await.ok();
}

#[tokio::test]
async fn creating_bindings_never_rejects_a_producer() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let client = broker.client().await;
    let options = ProducerOptions { retry_for: Duration::ZERO, ..Default::default() };
    let producer = client.producer_with("t".parse().unwrap(), options).await.unwrap();
    let producing = async {
        for _ in 0..1_000_000 {
            let mut sent = Vec::new();
            for _ in 0..4 {
                sent.push(producer.send(record("k", "v")).await.unwrap());
                tokio::task::yield_now().await;
            }
            for handle in sent {
                handle.wait().await.unwrap();
            }
        }
    };
    let creating = async {
        for number in 0..20 {
            let line = format!("binding create b{number} --on t --out u --pattern other");
            broker.run(&line).await.ok();
        }
    };
    tokio::select! {
        () = producing => panic!("the bindings were not created in time"),
        () = creating => {}
    }
}

#[tokio::test]
async fn a_trace_follows_copies_in_both_directions_within_the_rights_of_its_token() {
    let broker = with_module().await;
    let lines = [
        "binding create b --on out --out work",
        "binding create other --on out --out rest --pattern never",
        "queue create q --on work",
    ];
    run_all(&broker, &lines).await;
    broker.produce("in", &["1 done"]).await;
    broker.settled("m").await;
    // Neither a change nor a pause hides earlier copies.
    run_all(&broker, &["binding create b --on out --out rest --yes", "module pause b"]).await;
    let copied = "copied to work/0@0 by binding b\n";
    assert_eq!(
        broker.run("trace out/0@0").await.ok().stdout,
        format!("made from in/0@0 by m v1\n{copied}")
    );
    let forward = broker.run("trace in/0@0").await.ok().stdout;
    assert!(forward.ends_with(&format!("out/0@0: {copied}")), "{forward}");
    let back = broker.run("trace work/0@0").await.ok().stdout;
    let chain = "made from out/0@0 by binding b\nmade from in/0@0 by m v1\n";
    assert!(back.starts_with(chain), "{back}");
    for (topic, hidden) in [("out", "work"), ("work", "made from")] {
        let flags = format!("--allow consume --topic {topic}");
        let reader = broker.with_token(&format!("{topic}-reader"), &flags).await;
        let trace = reader.run(&format!("trace {topic}/0@0")).await.ok().stdout;
        assert!(!trace.contains(hidden), "{trace}");
    }
}

#[tokio::test]
async fn a_trace_suggests_a_redrive_only_for_a_dead_letter() {
    let broker = with_module().await;
    broker.produce("in", &["1 done", "2 reject"]).await;
    broker.settled("m").await;
    for (position, is_dead_letter) in [("out/0@0", false), ("m.dlq/0@0", true)] {
        let trace = broker.run(&format!("trace {position}")).await.ok().stdout;
        assert_eq!(trace.contains("dlq redrive"), is_dead_letter, "{trace}");
    }
    broker.run("dlq purge m --offset 0 --yes").await.ok();
    let trace = broker.run("trace m.dlq/0@0").await.ok().stdout;
    assert!(trace.contains("is closed (purged)") && !trace.contains("dlq redrive"), "{trace}");
}

#[tokio::test]
async fn replays_skip_expired_records_and_say_so() {
    let broker = with_module().await;
    broker.run("topic alter in --on-expired drop --yes").await.ok();
    broker.logmill(&["produce", "in", "1 done", "--header", "ttl=0s"]).await.ok();
    broker.produce("in", &["2 done"]).await;
    broker.settled("m").await;
    for flags in ["", "--apply --yes"] {
        let shown = broker.run(&format!("replay m --from earliest {flags}")).await.ok().stdout;
        assert!(shown.contains("1 record skipped") && shown.contains("expired"), "{shown}");
    }
    assert_eq!(broker.values("out").await, ["2 done"]);
}

#[tokio::test]
async fn each_dead_letter_of_a_loop_names_its_own_source_record() {
    let broker = with_module().await;
    broker.run("binding create back --on m.dlq --out in").await.ok();
    broker.produce("in", &["1 reject"]).await;
    wait_for(&broker, "m.dlq", 3).await;
    let shown = broker.run("dlq show m").await.ok().stdout;
    for offset in 0..3 {
        assert!(shown.contains(&format!("source in/0@{offset},")), "{shown}");
    }
}

#[tokio::test]
async fn an_expired_dead_letter_does_not_expire_again() {
    let broker = Broker::start(PROGRAM).await;
    let lines = [
        "topic create jobs --ttl 1ms --on-expired dead-letter",
        "queue create q --on jobs",
        "binding create back --on q.dlq --out jobs",
        "produce jobs first",
    ];
    run_all(&broker, &lines).await;
    wait_for(&broker, "q.dlq", 1).await;
    // The copy of the first is older than the second, so it would expire before it.
    broker.run("produce jobs second").await.ok();
    assert_eq!(wait_for(&broker, "q.dlq", 2).await, ["first", "second"]);
    let received = broker.run("queue receive q").await.ok().stdout;
    assert!(received.contains("first"), "{received}");
}
