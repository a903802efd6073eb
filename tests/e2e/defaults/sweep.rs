//! Resets, deployments that are created again, routes, and the headers and keys of records.

use logmill_client::World;
use logmill_tests::amqp::{Connection, durable, persistent, route, string, table};
use logmill_tests::{Broker, Receiver, Reply, Setup, form, guest, http, until};
use serde_json::Value;

use crate::PROGRAM;

/// Starts a broker whose module `m` has processed these records.
async fn with_processed(values: &[&str], flags: &str) -> Broker {
    let broker = Broker::start(PROGRAM).await;
    let flags = format!("--on in --out out {flags}");
    broker.deploy("m", World::Consumer, &guest("stateful").await, flags.trim_end()).await;
    broker.produce("in", values).await;
    broker.settled("m").await;
    broker
}

#[tokio::test]
async fn a_reset_counts_no_record_twice_unasked() {
    let broker = with_processed(&["1 count n", "2 count n"], "").await;
    broker.run("module reset m --to earliest --yes").await.rejected(1, "--keep-state");
    broker.run("module reset m --to earliest --forget-state --yes").await.ok();
    broker.settled("m").await;
    assert_eq!(broker.values("out").await, ["n 1", "n 2", "n 1", "n 2"]);

    // Skipping records repeats none, so it needs no choice.
    broker.run("module reset m --to latest --yes").await.ok();
}

#[tokio::test]
async fn a_reset_leaves_no_claimed_record_out_of_the_new_state_unasked() {
    let broker = with_processed(&[], "--idempotency header:id").await;
    broker.logmill(&["produce", "in", "1 count n", "--header", "id=1"]).await.ok();
    broker.settled("m").await;

    let reset = "module reset m --to earliest --forget-state --yes";
    broker.run(reset).await.rejected(1, "--keep-claims");
    broker.run(&format!("{reset} --forget-claims")).await.ok();
    broker.settled("m").await;
    assert_eq!(broker.run("module state m get n").await.ok().stdout, "in/0  n  1\n");
}

#[tokio::test]
async fn a_redrive_repeats_no_record_that_a_module_of_the_same_name_has_processed_since() {
    let broker = Broker::start(PROGRAM).await;
    let module = guest("scripted").await;
    broker.deploy("m", World::Consumer, &module, "--on in --out out").await;
    broker.produce("in", &["0 reject", "1 reject"]).await;
    broker.described("m", |found| found.counts.dead_lettered == 2).await;

    broker.run("module delete m --yes").await.ok();
    let fixed = "--on in --out out --from 1 --config fixed=yes";
    broker.deploy("m", World::Consumer, &module, fixed).await;
    broker.settled("m").await;
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;

    let report: Value = broker.json("dlq redrive m").await;
    broker.described("m", |found| found.counts.done >= 2).await;
    assert_eq!(broker.values("out").await, ["1 reject", "0 reject"]);
    assert_eq!([&report["redriven"], &report["superseded"]], [1, 1]);
}

#[tokio::test]
async fn a_job_that_exhausts_its_attempts_in_a_retry_loop_is_kept() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create work --on work --route-to wait --max-attempts 1").await.ok();
    broker.run("queue create wait --on wait --ttl 1ms --route-to work").await.ok();
    broker.produce("work", &["job"]).await;
    let leased: Value = broker.json("queue receive work --wait 20s").await;
    let lease = leased["lease"]["id"].as_str().unwrap();
    broker.run(&format!("queue retry work {lease}")).await.ok();

    let found = broker
        .described("wait", |found| {
            let reason = found.lanes[0].waiting.as_deref().unwrap_or_default();
            reason.contains("--route-to") || found.counts.dropped > 0
        })
        .await;
    assert_eq!(found.counts.dropped, 0);

    broker.run("queue create wait --route-to exhausted --yes").await.ok();
    broker.described("wait", |found| found.counts.dead_lettered == 1).await;
    assert_eq!(broker.values("exhausted").await, ["job"]);
}

#[tokio::test]
async fn a_failed_job_waits_until_its_route_only_destination_has_a_binding() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create failed --route-only").await.ok();
    broker.run("queue create work --on work --ttl 1ms --route-to failed").await.ok();
    broker.produce("work", &["job"]).await;
    broker
        .described("work", |found| {
            let reason = found.lanes[0].waiting.as_deref().unwrap_or_default();
            reason.contains("has no binding") || found.counts.dead_lettered > 0
        })
        .await;

    broker.run("binding create b --on failed --out kept").await.ok();
    // A new version tries again at once, instead of within a minute.
    broker.run("queue create work --ttl 2ms --yes").await.ok();
    broker.described("work", |found| found.counts.dead_lettered == 1).await;
    assert_eq!(broker.values("kept").await, ["job"]);
}

#[tokio::test]
async fn a_route_only_topic_discards_no_unmatched_record_unasked() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create events --route-only").await.ok();
    let bind = "binding create b --on events --out errors --header level=error --yes";
    broker.run(bind).await.rejected(1, "choose --unrouted");
    let (router, flags) = (guest("scripted").await, "--on events --out errors");
    broker.try_deploy("r", World::Router, &router, flags).await.rejected(1, "choose --unrouted");

    // Replacing the binding does not undo the choice.
    broker.run(&format!("{bind} --alternate rest")).await.ok();
    broker.run(&format!("{bind} --header zone=eu")).await.ok();
    broker.produce("events", &["unmatched"]).await;
    assert_eq!(broker.values("rest").await, ["unmatched"]);
}

#[tokio::test]
async fn an_export_states_that_a_route_only_topic_discards_records() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create events --route-only").await.ok();
    broker.run("binding create b --on events --out errors --key error --unrouted keep").await.ok();
    let project = tempfile::tempdir().unwrap();
    let dir = project.path().to_str().unwrap();
    broker.logmill(&["export", "--dir", dir]).await.ok();

    let other = Broker::start(PROGRAM).await;
    other.logmill(&["apply", dir]).await.ok();
    other.run("produce events failed --key error").await.ok();
    assert_eq!(other.values("errors").await, ["failed"]);
}

#[tokio::test]
async fn an_sns_subscription_reaches_no_local_service_unasked() {
    let broker = Broker::start(PROGRAM).await;
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let bearer = format!("Bearer {}", broker.token());
    let headers = [("authorization", bearer.as_str())];
    let call = async |body: String| http(&broker, "POST /sns", &headers, body.as_bytes()).await;
    let created = call(form("CreateTopic", &[("Name", "orders")])).await;
    let subscribe = |path: &str| {
        let (topic, url) = (created.element("TopicArn"), receiver.url(path));
        form("Subscribe", &[("TopicArn", topic), ("Protocol", "http"), ("Endpoint", &url)])
    };

    call(subscribe("/unasked")).await.rejected(400, "AllowPrivateEndpoint=true");
    let private = "&Attributes.entry.1.key=AllowPrivateEndpoint&Attributes.entry.1.value=true";
    assert_eq!(call(subscribe("/asked") + private).await.status, 200);
    assert_eq!(receiver.received(1).await[0].target, "POST /asked");

    // A development broker lets everybody administer it.
    broker.run("token create anonymous --allow admin --topic *").await.ok();
    assert_eq!(call(subscribe("/development")).await.status, 200);
}

#[tokio::test]
async fn an_amqp_consumer_gets_the_header_that_a_binding_has_replaced() {
    let broker = Broker::start_with(PROGRAM, Setup::default().with_amqp()).await;
    let mut client = Connection::open(&broker).await;
    client.call(durable("jobs", &[])).await;
    broker.run("binding create b --on public --out jobs --set-header trusted=no").await.ok();

    let properties = persistent().with_headers(table(&[("trusted", string("yes"))]));
    client.publish_with(route("public", "k"), properties, "job").await;
    let message = until("the copy arrives", async || client.try_get("jobs", true).await.unwrap());
    assert_eq!(message.await.header("trusted"), Some(&string("no")));
}

#[tokio::test]
async fn a_file_that_is_produced_again_duplicates_no_line_that_lacks_its_idempotency_key() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create t --dedupe-window 1h").await.ok();
    let args = ["produce", "t", "--file", "-", "--idempotency-key-from", "/id"];
    let (first, second) = (r#"{"id":1}"#, r#"{"id":2}"#);

    let misspelled = format!("{first}\n{}", r#"{"ID":2}"#);
    let result = broker.logmill_with_stdin(&args, misspelled.as_bytes()).await;
    result.rejected(1, "line 2 has no idempotency key at /id");
    broker.logmill_with_stdin(&args, format!("{first}\n{second}").as_bytes()).await.ok();
    assert_eq!(broker.values("t").await, [first, second]);
}

#[tokio::test]
async fn only_a_module_is_resumed_with_skip_lost() {
    for kind in ["queue", "webhook", "binding"] {
        PROGRAM.run(&[kind, "resume", "name", "--skip-lost"]).await.rejected(2, "--skip-lost");
    }
}

#[tokio::test]
async fn a_record_that_a_repair_has_added_is_shown_without_an_offset() {
    let broker = with_processed(&["1 count n", "2 count n"], "--config max=1").await;
    broker.deploy("m", World::Consumer, &guest("stateful").await, "--remove-config max").await;
    broker.repair("m --from earliest").await;
    let shown = broker.run("consume out --corrected").await.ok().stdout;
    let positions = shown.lines().filter_map(|line| line.split(' ').next());
    assert_eq!(Vec::from_iter(positions), ["0@0", "0@added"], "{shown}");
}
