//! Idempotency keys on several sources, late redrives, the claims of a faulty version, and the
//! lifetime of closed dead letters.

use logmill_client::{Offset, RepairImpact, World};
use logmill_tests::remains::{Secrets, read_files};
use logmill_tests::{
    Broker, Receiver, Reply, START_TIME_VARIABLE, Setup, guest, http, read_all, until,
};
use serde_json::{Value, json};

use crate::PROGRAM;
use crate::e2e::console::sign_in;

const CHOICES: &str = "--idempotency-keys per-topic if";
const REPAIR: &str = "m --from earliest";

/// Deploys a version of the module `m`.
async fn deploy(broker: &Broker, module: &'static str, flags: &str) {
    broker.deploy("m", World::Consumer, &guest(module).await, flags).await;
}

/// Produces a record with the key `k` and these further flags.
async fn produce(broker: &Broker, topic: &str, value: &str, flags: &str) {
    let mut args = vec!["produce", topic, value, "--key", "k"];
    args.extend(flags.split_whitespace());
    broker.logmill(&args).await.ok();
}

/// Produces a record, and waits for its outcome in `m`.
async fn handle(broker: &Broker, topic: &str, value: &str, flags: &str) {
    produce(broker, topic, value, flags).await;
    broker.settled("m").await;
}

/// Lets `m` handle an event with the ID 17.
async fn handle_event(broker: &Broker, topic: &str) {
    handle(broker, topic, &json!({"id": 17, "in": topic}).to_string(), "").await;
}

/// Returns the topics of the events that `m` has passed on.
async fn passed(broker: &Broker) -> Vec<String> {
    let topic_of = |value: &String| {
        serde_json::from_str::<Value>(value).unwrap()["in"].as_str().unwrap().to_owned()
    };
    broker.values("out").await.iter().map(topic_of).collect()
}

#[tokio::test]
async fn a_module_with_several_sources_chooses_whether_they_share_keys() {
    let flags = "--on orders --on payments --out out --idempotency json:/id";
    for (choice, expected) in [("per-topic", &["orders", "payments"][..]), ("shared", &["orders"])]
    {
        let broker = Broker::start(PROGRAM).await;
        let open = broker.try_deploy("m", World::Consumer, &guest("stateful").await, flags).await;
        assert!(open.rejected(1, CHOICES).stderr.contains("--idempotency-keys shared"));

        deploy(&broker, "stateful", &format!("{flags} --idempotency-keys {choice}")).await;
        for topic in ["orders", "payments", "payments", "orders"] {
            handle_event(&broker, topic).await;
        }
        assert_eq!(passed(&broker).await, expected);
        let exported = broker.run("export").await.ok().stdout;
        assert!(exported.contains(&format!("idempotency_keys = \"{choice}\"")), "{exported}");
        broker.assert_needs_no_repair("m").await;
    }
}

#[tokio::test]
async fn a_source_keeps_its_claims_when_a_second_gets_its_own_keys() {
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, "stateful", "--on orders --out out --idempotency json:/id").await;
    handle_event(&broker, "orders").await;

    let both = "--on orders --on payments";
    let module = guest("stateful").await;
    broker.try_deploy("m", World::Consumer, &module, both).await.rejected(1, CHOICES);
    deploy(&broker, "stateful", &format!("{both} --idempotency-keys per-topic")).await;
    handle_event(&broker, "payments").await;

    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    deploy(&broker, "stateful", "--config step=2").await;
    for topic in ["orders", "payments"] {
        handle_event(&broker, topic).await;
    }
    assert_eq!(passed(&broker).await, ["orders", "payments"]);
    broker.assert_needs_no_repair("m").await;
}

#[tokio::test]
async fn a_repair_with_keys_per_topic_recovers_the_records_that_shared_keys_have_skipped() {
    let broker = Broker::start(PROGRAM).await;
    let flags = "--on orders --on payments --out out --idempotency json:/id";
    deploy(&broker, "stateful", &format!("{flags} --idempotency-keys shared")).await;
    for topic in ["orders", "payments", "payments"] {
        handle_event(&broker, topic).await;
    }

    let module = guest("stateful").await;
    let change = "--idempotency-keys per-topic";
    broker.try_deploy("m", World::Consumer, &module, change).await.rejected(2, "miss duplicates");
    deploy(&broker, "stateful", &format!("{change} --yes")).await;
    broker.repair(REPAIR).await;
    for topic in ["orders", "payments"] {
        handle_event(&broker, topic).await;
    }
    let expected = ["orders", "payments"].map(|topic| json!({"id": 17, "in": topic}).to_string());
    assert_eq!(broker.corrected("out").await, expected);
    broker.assert_needs_no_repair("m").await;
}

#[tokio::test]
async fn a_module_that_claims_in_its_code_halts_until_it_has_the_choice() {
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, "stateful", "--on orders --on payments --out out").await;
    produce(&broker, "orders", "order once 17", "").await;
    produce(&broker, "payments", "payment once 17", "").await;
    until("the description names the choices", async || {
        broker.run("module describe m").await.stdout.contains(CHOICES).then_some(())
    })
    .await;

    deploy(&broker, "stateful", "--idempotency-keys per-topic").await;
    handle(&broker, "payments", "repeated once 17", "").await;
    assert_eq!(broker.corrected("out").await, ["order once 17", "payment once 17"]);
    assert_eq!(broker.describe("m").await.open_dead_letters, 0);
}

#[tokio::test]
async fn a_module_test_needs_and_follows_the_choice() {
    let component = guest("stateful").await;
    let dir = tempfile::tempdir().unwrap();
    let steps = ["orders", "payments"]
        .map(|topic| json!({"topic": topic, "key": "k", "value": "0 once 17"}));
    std::fs::write(dir.path().join("test.ndjson"), format!("{}\n{}\n", steps[0], steps[1]))
        .unwrap();
    let test = async |settings: &str| {
        let project = format!(
            "name = 'm'\ncomponent = {component:?}\ntest = {{ file = 'test.ndjson' }}\n\
             expect = {{ file = 'expected.ndjson' }}\n\
             [deploy]\non = ['orders', 'payments']\nout = ['out']\n{settings}\n"
        );
        std::fs::write(dir.path().join("logmill.toml"), project).unwrap();
        PROGRAM.run(&["module", "test", dir.path().to_str().unwrap(), "--update"]).await
    };

    for open in ["", "idempotency = 'key'"] {
        test(open).await.rejected(1, CHOICES);
    }
    for (choice, outputs) in [("per-topic", 2), ("shared", 1)] {
        test(&format!("idempotency = 'key'\nidempotency_keys = '{choice}'")).await.ok();
        let results = std::fs::read_to_string(dir.path().join("expected.ndjson")).unwrap();
        assert_eq!(results.matches(r#""verdict":"done""#).count(), outputs, "{results}");
    }
}

/// Restarts the broker with its clock half an hour after the first record of `in`.
async fn half_an_hour_later(broker: Broker) -> Broker {
    let first = read_all(&broker.client().await, "in").await[0].append_ts;
    let variables = vec![(START_TIME_VARIABLE.to_owned(), first.plus_ms(1_800_000).0.to_string())];
    let setup = Setup { variables, data: broker.kill().await, ..Setup::default() };
    Broker::start_with(PROGRAM, setup).await
}

#[tokio::test]
async fn a_redrive_after_the_idempotency_window_needs_consent() {
    let broker = Broker::start(PROGRAM).await;
    let flags = "--on in --out out --idempotency header:id --idempotency-window 10m";
    deploy(&broker, "scripted", flags).await;
    for (value, id) in [("0 reject", "a"), ("1 reject", "b"), ("2 reject", "c"), ("3 done", "a")] {
        handle(&broker, "in", value, &format!("--header id={id}")).await;
    }
    deploy(&broker, "scripted", "--config fixed=1").await;
    broker.run("dlq redrive m --offset 1").await.ok();
    broker.described("m", |found| found.counts.done == 2).await;

    // A longer window does not bring the expired claim back.
    let broker = half_an_hour_later(broker).await;
    for flags in ["--config fixed=2", "--idempotency-window 1d"] {
        deploy(&broker, "scripted", flags).await;
        broker.run("dlq redrive m --offset 0").await.rejected(1, "--accept probable-duplicates");
    }
    let admin = broker.admin().await;
    let plain = admin.redrive("m".parse().unwrap(), 0, vec![Offset(0), Offset(2)], false).await;
    assert_eq!(plain.unwrap().skipped[0].offsets, [Offset(0), Offset(2)]);
    let cookie = sign_in(&broker).await;
    for page in ["GET /dead-letters/m", "GET /dead-letters/m/0/0"] {
        let shown = http(&broker, page, &[("cookie", &cookie)], b"").await.body;
        assert!(shown.contains(r#"value="probable-duplicates""#), "{shown}");
    }

    let accept = [RepairImpact::ProbableDuplicates].into();
    admin.redrive_accepting("m".parse().unwrap(), 0, vec![Offset(2)], accept).await.unwrap();
    broker.described("m", |found| found.counts.done == 3).await;
    assert_eq!(broker.values("out").await, ["3 done", "1 reject", "2 reject"]);
}

#[tokio::test]
async fn a_pause_beyond_the_idempotency_window_lets_no_duplicate_or_redrive_count_twice() {
    let broker = Broker::start(PROGRAM).await;
    let flags = "--on in --out out --idempotency header:id --idempotency-window 10m";
    deploy(&broker, "scripted", flags).await;
    for (value, id) in [("0 reject", "a"), ("1 done", "a"), ("2 done", "b"), ("3 done", "c")] {
        handle(&broker, "in", value, &format!("--header id={id}")).await;
    }
    deploy(&broker, "scripted", "--config fixed=1").await;
    broker.run("module pause m").await.ok();
    broker.run("dlq redrive m").await.ok();
    produce(&broker, "in", "4 done", "--header id=b").await;

    let broker = half_an_hour_later(broker).await;
    produce(&broker, "in", "5 done", "--header id=c").await;
    broker.run("module resume m").await.ok();
    broker.settled("m").await;
    assert_eq!(broker.values("out").await, ["1 done", "2 done", "3 done", "5 done"]);
    broker.assert_needs_no_repair("m").await;
}

#[tokio::test]
async fn a_redrive_to_a_module_that_was_created_again_needs_consent() {
    let broker = Broker::start(PROGRAM).await;
    let flags = "--on in --out out --idempotency key";
    deploy(&broker, "scripted", flags).await;
    for value in ["0 reject", "1 done"] {
        handle(&broker, "in", value, "").await;
    }
    broker.run("module delete m --yes").await.ok();
    deploy(&broker, "scripted", &format!("{flags} --from latest --config fixed=1")).await;

    broker.run("dlq redrive m --offset 0").await.rejected(1, "--accept probable-duplicates");
    assert_eq!(broker.values("out").await, ["1 done"]);
}

#[tokio::test]
async fn a_late_redrive_needs_consent_only_if_the_module_claims_keys() {
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, "stateful", "--on in --out out --idempotency-window 10m").await;
    broker
        .deploy(
            "plain",
            World::Consumer,
            &guest("scripted").await,
            "--on in --out other --idempotency-window 10m",
        )
        .await;
    for value in ["0 once 17 reject", "1 once 17", "2 reject"] {
        handle(&broker, "in", value, "").await;
    }
    broker.settled("plain").await;

    let broker = half_an_hour_later(broker).await;
    assert_eq!(broker.json::<Value>("dlq redrive m").await["skipped"], 1);
    assert_eq!(broker.json::<Value>("dlq redrive plain").await["skipped"], 0);
    let accepted: Value = broker.json("dlq redrive m --accept probable-duplicates").await;
    assert_eq!(accepted["redriven"], 1);
}

#[tokio::test]
async fn a_repair_frees_the_keys_that_only_the_faulty_version_claimed() {
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, "stream", "--on in --out out").await;
    for script in [
        // The faulty version truncates the keys 123 and 456.
        "old claim 12; new claim 123; say a",
        "old claim 45; new claim 456; say b",
        "claim 12; say c",
        "claim 12; say duplicate",
        // This record gets its right key before the one that wrongly has it is replayed.
        "old claim 7; new claim 8; say d",
        "old claim 8; new claim 9; say e",
    ] {
        handle(&broker, "in", script, "").await;
    }
    deploy(&broker, "stream", "--config fixed=1").await;
    broker.repair(REPAIR).await;
    broker.assert_needs_no_repair("m").await;

    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    for key in ["12", "123", "45", "7", "8", "9"] {
        handle(&broker, "in", &format!("claim {key}; say new{key}"), "").await;
    }
    let expected = ["k a", "k b", "k c", "k d", "k e", "k new45", "k new7"];
    assert_eq!(broker.corrected("out").await, expected);
    broker.assert_needs_no_repair("m").await;
}

#[tokio::test]
async fn a_repair_frees_the_keys_of_a_wrong_setting_a_new_failure_and_an_absent_timer() {
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, "stream", "--on in --out out --idempotency header:customer").await;
    let headers =
        |customer: &str, id: &str| format!("--header customer={customer} --header id={id}");
    handle(&broker, "in", "say a", &headers("1", "100")).await;
    handle(&broker, "in", "claim x; new reject; say b", &headers("2", "101")).await;
    handle(&broker, "in", "old timer t processing 0 claim y; say c", &headers("3", "102")).await;
    until("the timer fires", async || (broker.values("out").await.len() == 3).then_some(())).await;

    deploy(&broker, "stream", "--idempotency header:id --config fixed=1 --yes").await;
    broker.repair(&format!("{REPAIR} --accept new-failures")).await;
    handle(&broker, "in", "claim x; claim y; say d", &headers("0", "1")).await;
    handle(&broker, "in", "say duplicate", &headers("0", "100")).await;
    assert_eq!(broker.corrected("out").await, ["k a", "k c", "k d"]);
    broker.assert_needs_no_repair("m").await;
}

#[tokio::test]
async fn a_second_repair_frees_the_keys_of_the_first_and_claims_those_that_it_freed() {
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, "stream", "--on in --out out").await;
    handle(&broker, "in", "old claim 1; new claim 2; say a", "").await;
    deploy(&broker, "stream", "--config fixed=1").await;
    broker.repair(REPAIR).await;
    broker.run("module rollback m").await.ok();
    broker.repair(REPAIR).await;

    for key in ["1", "2"] {
        handle(&broker, "in", &format!("claim {key}; say new{key}"), "").await;
    }
    assert_eq!(broker.corrected("out").await, ["k a", "k new2"]);
    broker.assert_needs_no_repair("m").await;
}

#[tokio::test]
async fn a_repair_keeps_the_keys_of_a_record_whose_request_may_have_arrived() {
    let status = |path: &str| if path.ends_with("refused") { 400 } else { 200 };
    let receiver = Receiver::start(move |request, _| Reply::status(status(&request.target))).await;
    let broker = Broker::start(PROGRAM).await;
    let flags = format!("--on in --out out {}", receiver.grants());
    deploy(&broker, "stream", &flags).await;
    let [sent, refused, charged] = ["/sent", "/refused", "/charged"].map(|path| receiver.url(path));
    for script in [
        format!("old claim 1; http {sent}"),
        format!("old claim 2; old http {refused}"),
        format!("old claim 3; charge {charged}"),
        "claim 2; say blocked".to_owned(),
    ] {
        handle(&broker, "in", &script, "").await;
    }
    broker.described("m", |found| found.open_dead_letters == 1).await;

    deploy(&broker, "stream", "--config fixed=1").await;
    assert_eq!(broker.repair(REPAIR).await.remaining.obsolete_claims, 2);
    for key in ["1", "2", "3"] {
        handle(&broker, "in", &format!("claim {key}; say again"), "").await;
    }
    let mut outputs = broker.corrected("out").await;
    outputs.retain(|output| ["k again", "k blocked"].contains(&output.as_str()));
    assert_eq!(outputs, ["k blocked"]);
}

#[tokio::test]
async fn a_closed_dead_letter_does_not_outlive_the_retention_of_its_source() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create in --retention-time 10m --on-unprocessed drop").await.ok();
    deploy(&broker, "stream", "--on in --out out").await;
    let mut secrets = Secrets::default();
    let [open, purged, redriven, pending] = ["open", "purged", "redriven", "pending"]
        .map(|place| format!("old reject; say {place}; {}", secrets.of(place)));
    for value in [&open, &purged, &redriven, &pending] {
        produce(&broker, "in", value, "").await;
    }
    broker.settled("m").await;
    deploy(&broker, "stream", "--config fixed=1").await;
    broker.run("dlq purge m --offset 1 --yes").await.ok();
    broker.run("dlq redrive m --offset 2").await.ok();
    broker.described("m", |found| found.counts.done == 1).await;
    broker.run("module pause m").await.ok();
    broker.run("dlq redrive m --offset 3").await.ok();
    broker.run("clean").await.ok();
    assert_eq!(broker.values("m.dlq").await.len(), 4);

    let broker = half_an_hour_later(broker).await;
    let remain = async |expected: &[&str]| {
        until("the closed dead letters are removed", async || {
            (broker.values("m.dlq").await == expected).then_some(())
        })
        .await;
    };
    remain(&[&open, &pending]).await;
    broker.run("module resume m").await.ok();
    remain(&[&open]).await;

    broker.run("clean").await.ok();
    let stored = read_files(broker.data().path());
    assert_eq!(Vec::from_iter(secrets.remaining_in(&stored).into_keys()), ["open"]);
    assert_eq!(broker.describe("m").await.open_dead_letters, 1);
    broker.run("dlq redrive m").await.ok();
    broker.described("m", |found| found.counts.done == 3).await;

    // Replays need the record of this redrive for another retention time.
    broker.run("clean").await.ok();
    assert_eq!(broker.values("m.dlq").await, [open]);
    assert_eq!(broker.values("out").await, ["k redriven", "k pending", "k open"]);
}
