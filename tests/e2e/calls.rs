//! A module's HTTP calls, on a real broker. `tests/guests/payer` makes them.

mod keys;
mod nginx;
mod payments;
mod provider;
mod repeats;
mod restores;

use std::time::Duration;

use logmill_client::World;
use logmill_tests::{
    Broker, Connector, Receiver, Reply, Setup, cpu_time, guest, long_polls, metric, until,
};
use serde_json::{Value, json};

use crate::PROGRAM;

/// Deploys a version of the payer as `payer`, on the topic `payments`, with a receiver at this address.
async fn deploy(broker: &Connector, address: impl std::fmt::Display, flags: &str) {
    let flags = format!("--http-repeat {address}=header:Idempotency-Key,24h {flags}");
    deploy_without_rule(broker, address, &flags).await;
}

async fn deploy_without_rule(broker: &Connector, address: impl std::fmt::Display, flags: &str) {
    let flags = format!(
        "--on payments --out results --allow-private --allow-http {address} --config url=http://{address} {flags}"
    );
    broker.deploy("payer", World::Consumer, &guest("payer").await, flags.trim_end()).await;
}

async fn start(receiver: &Receiver, flags: &str) -> Broker {
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, receiver.address, flags).await;
    broker
}

/// Produces payments with these accounts and values.
async fn pay(broker: &Connector, payments: impl IntoIterator<Item = (String, String)>) {
    let line = |(key, value)| format!("{}\n", json!({"key": key, "value": value}));
    let lines: String = payments.into_iter().map(line).collect();
    let args = ["produce", "payments", "--file", "-", "--format", "record"];
    broker.logmill_with_stdin(&args, lines.as_bytes()).await.ok();
}

async fn pay_one(broker: &Connector, value: &str) {
    pay(broker, [("ada".to_owned(), value.to_owned())]).await;
}

/// The response of a receiver that has booked the charge with this body.
fn booked(body: &str) -> Reply {
    Reply::Status(200, "", body.split_once(' ').unwrap().1.to_owned())
}

#[tokio::test]
async fn one_handler_reads_twenty_pages_and_is_replayed_without_its_receiver() {
    let receiver = Receiver::start(|request, _| {
        let page: u32 = request.target.rsplit('/').next().unwrap().parse().unwrap();
        let link = format!("Link: </pages/{}>; rel=\"next\"\r\n", page + 1);
        Reply::Status(200, if page < 20 { link.leak() } else { "" }, page.to_string())
    })
    .await;
    let broker = start(&receiver, "").await;
    pay_one(&broker, "pages").await;
    let counts = broker.settled("payer").await.counts;
    assert_eq!((counts.done, counts.retried, counts.calls), (1, 0, 20));
    let pages = Vec::from_iter((1..=20).map(|page| page.to_string()));
    assert_eq!(broker.values("results").await, [pages.join(" ")]);
    assert_eq!(receiver.received(20).await.len(), 20);

    receiver.kill().await;
    let replayed: Value = broker.json("replay payer --from earliest").await;
    assert_eq!((&replayed["records"], &replayed["differences"]), (&json!(1), &json!(0)));
}

#[tokio::test]
async fn a_rejection_reaches_the_handler_and_the_trace() {
    let receiver = Receiver::start(|_, _| Reply::status(402)).await;
    let broker = start(&receiver, "").await;
    pay_one(&broker, "1 100").await;
    broker.settled("payer").await;
    assert_eq!(broker.values("results").await, ["1 declined"]);

    let trace = broker.run("trace payments/0@0").await.ok().stdout;
    let call = format!("made the call \"charge\" to {}", receiver.address);
    assert!(trace.contains(&call) && trace.contains("the call returned 402"), "{trace}");
    let reader = broker.with_token("reader", "--allow consume").await;
    let trace = reader.run("trace payments/0@0").await.ok().stdout;
    assert!(!trace.contains(&receiver.address.to_string()), "{trace}");
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_a_slow_call_is_sent_once_within_its_timeout() {
    let late = |_: &_, _| Reply::Late(Duration::from_secs(40), "100".to_owned());
    let receiver = Receiver::start(late).await;
    let broker = start(&receiver, "--http-timeout 1m").await;
    pay_one(&broker, "1 100").await;
    broker.run("consume results --follow --max 1").await.ok();
    assert_eq!(broker.values("results").await, ["1 100"]);
    assert_eq!(receiver.received(1).await.len(), 1);
}

#[tokio::test]
async fn waiting_calls_are_shown_as_part_of_their_deployment_and_protect_it() {
    let receiver = Receiver::start(|_, _| Reply::Hang).await;
    let broker = start(&receiver, "").await;
    pay(&broker, (0..3).map(|id| (format!("account-{id}"), format!("{id} 100")))).await;
    receiver.received(3).await;

    let status = broker.run("status").await.ok().stdout;
    assert!(status.contains("lag 3, waiting HTTP requests 3"), "{status}");
    let described = broker.run("module describe payer").await.ok().stdout;
    assert!(described.contains("3 made, 3 waiting"), "{described}");
    assert!(described.contains(&format!("\"charge\" to {}", receiver.address)), "{described}");
    let trace = broker.run("trace payments/0@0").await.ok().stdout;
    assert!(trace.contains("waits for the result of its HTTP call"), "{trace}");
    assert!(![status, described, trace].concat().contains("_requests"));
    let gauge = "logmill_deployment_waiting_requests{deployment=\"payer\"}";
    assert_eq!(metric(&broker, gauge).await, 3);

    let reset = broker.run("module reset payer --to latest --forget-state").await;
    assert!(reset.stderr.contains("abandon the HTTP calls"), "{reset}");
}

#[tokio::test]
async fn a_shutdown_finishes_the_running_calls() {
    let receiver = Receiver::start(|_, _| Reply::Late(Duration::from_secs(2), "100".into())).await;
    let broker = start(&receiver, "").await;
    pay(&broker, (0..8).map(|id| (format!("account-{id}"), format!("{id} 100")))).await;
    receiver.received(8).await;
    let (status, _, data) = broker.terminate().await;
    assert!(status.success(), "{status}");

    let broker = Broker::start_on(PROGRAM, &data).await;
    assert_eq!(broker.settled("payer").await.counts.done, 8);
    assert_eq!(receiver.received(8).await.len(), 8);
}

#[tokio::test]
async fn a_waiting_charge_keeps_its_claim_across_a_kill() {
    let receiver = Receiver::start(|_, _| Reply::Hang).await;
    let broker = start(&receiver, "").await;
    pay_one(&broker, "1 100").await;
    receiver.received(1).await;
    let data = broker.kill().await;

    // The duplicate has another record key, so it does not wait behind the original.
    let broker = Broker::start_on(PROGRAM, &data).await;
    pay(&broker, [("bob".to_owned(), "1 100".to_owned())]).await;
    let handled = broker.described("payer", |found| found.counts.dropped + found.counts.calls == 2);
    let counts = handled.await.counts;
    assert_eq!((counts.dropped, counts.calls), (1, 1));
}

#[tokio::test]
async fn a_changed_charge_is_a_dead_letter_until_the_operator_keeps_or_forgets_it() {
    let receiver = Receiver::start(|request, _| booked(&request.body)).await;
    let broker = start(&receiver, "--config faulty=yes --max-attempts 1").await;
    pay_one(&broker, "1 100 throws").await;
    pay_one(&broker, "2 200 throws").await;
    assert_eq!(broker.settled("payer").await.counts.dead_lettered, 2);
    // The dead letter keeps its claim, since its charge has happened.
    pay_one(&broker, "1 100").await;
    assert_eq!(broker.settled("payer").await.counts.dropped, 1);

    deploy(&broker, receiver.address, "--remove-config faulty --config fee=5").await;
    broker.run("dlq redrive payer").await.ok();
    broker.described("payer", |found| found.counts.dead_lettered == 4).await;
    let shown = broker.run("dlq show payer").await.ok().stdout;
    assert!(shown.contains("call-changed") && shown.contains("/charges"), "{shown}");
    assert_eq!(receiver.received(2).await.len(), 2, "a changed call is not sent");

    broker.run("dlq redrive payer --offset 2 --calls keep").await.ok();
    broker
        .run("dlq redrive payer --reason call-changed --calls forget --accept repeated-calls")
        .await
        .ok();
    broker.described("payer", |found| found.counts.done == 2).await;
    assert_eq!(broker.values("results").await, ["1 100", "2 205"]);
    let requests = receiver.received(3).await;
    assert_eq!(requests.len(), 3);
    assert_ne!(requests[1].key(), requests[2].key());
}

#[tokio::test]
async fn a_dead_letter_whose_charge_a_reset_has_forgotten_is_only_redriven_with_consent() {
    let receiver = Receiver::start(|request, _| booked(&request.body)).await;
    let broker = start(&receiver, "--config faulty=yes --max-attempts 1").await;
    pay_one(&broker, "1 100 throws").await;
    assert_eq!(broker.settled("payer").await.counts.dead_lettered, 1);
    deploy(&broker, receiver.address, "--remove-config faulty").await;
    broker.run("module reset payer --to latest --forget-state --yes").await.ok();

    let skipped = broker.run("dlq redrive payer").await;
    assert!(skipped.to_string().contains("has deleted their responses"), "{skipped}");
    assert_eq!(broker.describe("payer").await.open_dead_letters, 1);

    broker.run("dlq redrive payer --calls forget --accept repeated-calls").await.ok();
    broker.described("payer", |found| found.counts.done == 1).await;
    assert_eq!(broker.values("results").await, ["1 100"]);
}

#[tokio::test]
async fn a_resent_charge_keeps_its_key_and_gets_the_current_headers() {
    let receiver = Receiver::start(|request, _| match request.headers["x-token"].as_str() {
        "new" => booked(&request.body),
        _ => Reply::status(500),
    })
    .await;
    let broker =
        start(&receiver, "--config token=old --http-max-attempts 1 --max-attempts 1").await;
    pay_one(&broker, "1 100").await;
    assert_eq!(broker.settled("payer").await.counts.dead_lettered, 1);

    deploy(&broker, receiver.address, "--config token=new").await;
    broker.run("dlq redrive payer").await.ok();
    broker.described("payer", |found| found.counts.done == 1).await;
    let requests = receiver.received(2).await;
    assert_eq!(requests[0].key(), requests[1].key());
}

#[tokio::test]
async fn waiting_records_do_not_fill_a_small_state() {
    let receiver = Receiver::start(|request, _| booked(&request.body)).await;
    let broker = start(&receiver, "--max-state 1MiB").await;
    // Together, the copies of these records have twice that size.
    let padding = "x".repeat(20_000);
    pay(&broker, (0..100).map(|id| (format!("account-{id}"), format!("{id} 100 {padding}")))).await;
    assert_eq!(broker.settled("payer").await.counts.done, 100);
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_a_large_response_leaves_the_async_thread_to_other_clients() {
    const SECRETS: [&str; 3] = ["first-secret", "second-secret", "third-secret"];
    let row = format!("{{\"note\":\"100% \\\"sure\\\"\",\"name\":\"{}\"}},", "x".repeat(40));
    let quote = row.repeat(15_000_000 / row.len()) + &SECRETS.concat();
    let receiver = Receiver::start(move |request, _| match request.target.as_str() {
        "GET /quote" => Reply::Status(200, "", quote.clone()),
        _ => Reply::Status(200, "", "100".to_owned()),
    })
    .await;
    let reports = tempfile::NamedTempFile::new().unwrap();
    let variable = long_polls::variable(reports.path().to_str().unwrap(), 1);
    let setup = Setup { variables: vec![variable], ..Setup::default() };
    let broker = Broker::start_with(PROGRAM, setup).await;
    let flags = SECRETS.map(|secret| {
        format!("--secret {secret}=file:{}", broker.data().write_secret(secret, secret).display())
    });
    let flags = format!("--config quotes=yes --memory 256MiB --deadline 30s {}", flags.join(" "));
    deploy(&broker, receiver.address, &flags).await;

    std::fs::write(reports.path(), "").unwrap();
    let before = cpu_time(broker.id());
    pay_one(&broker, "1 100").await;
    broker.described("payer", |found| found.counts.done == 1).await;
    let total_ms = (cpu_time(broker.id()) - before).as_millis();

    // Both are CPU times of this run, so their ratio does not depend on the machine.
    let polls = std::fs::read_to_string(reports.path()).unwrap();
    assert!(long_polls::longest_ms(&polls) * 50 < total_ms, "{total_ms} ms in total:\n{polls}");
}

#[tokio::test]
async fn large_responses_do_not_halt_a_lane_with_a_small_state() {
    let quote = "x".repeat(100_000);
    let receiver = Receiver::start(move |request, _| match request.target.as_str() {
        "GET /quote" => Reply::Status(200, "", quote.clone()),
        _ => Reply::Late(Duration::from_millis(200), "100".to_owned()),
    })
    .await;
    let broker = start(&receiver, "--max-state 1MiB --config quotes=yes").await;
    pay(&broker, (0..50).map(|id| (format!("account-{id}"), format!("{id} 100")))).await;
    broker.described("payer", |found| found.counts.done == 50).await;
}

#[tokio::test]
async fn a_lane_whose_state_is_full_of_dead_letters_continues_after_their_redrive() {
    let quote = "x".repeat(1_500_000);
    let receiver = Receiver::start(move |request, _| match request.target.as_str() {
        "GET /quote" => Reply::Status(200, "", quote.clone()),
        _ => booked(&request.body),
    })
    .await;
    let flags = "--max-state 1MiB --config quotes=yes --config faulty=yes --max-attempts 1";
    let broker = start(&receiver, flags).await;
    pay_one(&broker, "1 100 throws").await;
    broker.described("payer", |found| found.counts.dead_lettered == 1).await;
    deploy(&broker, receiver.address, "--remove-config faulty").await;
    pay_one(&broker, "2 200").await;
    until("the lane waits for room", async || {
        broker.run("module describe payer").await.stdout.contains("state limit").then_some(())
    })
    .await;

    broker.run("dlq redrive payer").await.ok();
    broker.described("payer", |found| found.counts.done == 2).await;
}

#[tokio::test]
async fn a_redrive_does_not_purge_a_charged_dead_letter_that_a_reset_has_superseded() {
    let receiver = Receiver::start(|request, _| booked(&request.body)).await;
    let broker = start(&receiver, "--config faulty=yes --max-attempts 1").await;
    pay_one(&broker, "1 100 throws").await;
    assert_eq!(broker.settled("payer").await.counts.dead_lettered, 1);
    deploy(&broker, receiver.address, "--remove-config faulty").await;
    broker.run("module reset payer --to earliest --forget-state --keep-claims --yes").await.ok();
    broker.described("payer", |found| found.counts.dropped == 1).await;

    let skipped = broker.run("dlq redrive payer").await;
    assert!(skipped.to_string().contains("its pinned calls may have had effects"), "{skipped}");
    assert_eq!(broker.describe("payer").await.open_dead_letters, 1);
}

#[tokio::test]
async fn a_repair_cannot_move_a_timer_whose_charge_is_waiting() {
    let receiver = Receiver::start(|_, _| Reply::Hang).await;
    let broker = start(&receiver, "").await;
    pay_one(&broker, "1 100 later").await;
    receiver.received(1).await;

    deploy(&broker, receiver.address, "--config fee=0").await;
    let preview = "replay payer --from earliest --apply --dry-run";
    let unmoved = broker.run(preview).await;
    assert!(!unmoved.stderr.contains("no longer fires"), "{unmoved}");
    deploy(&broker, receiver.address, "--config delay=3600000").await;
    broker.run(preview).await.rejected(1, "has sent an unsafe call, but no longer fires then");
}

#[tokio::test]
async fn a_repair_uses_the_response_to_a_charge_whose_record_failed_afterward() {
    let receiver = Receiver::start(|request, _| match &*request.target {
        "GET /quote" => Reply::status(200),
        _ => booked(&request.body),
    })
    .await;
    let broker = start(&receiver, "--config faulty=yes --max-attempts 2 --backoff fixed:1ms").await;
    pay_one(&broker, "1 100 throws").await;
    pay_one(&broker, "2 200").await;
    assert_eq!(broker.settled("payer").await.counts.dead_lettered, 1);

    deploy(&broker, receiver.address, "--remove-config faulty").await;
    broker.run("replay payer --from earliest --apply --yes").await.ok();
    assert_eq!(broker.describe("payer").await.open_dead_letters, 0);
    let entries = broker.admin().await.state("payer".parse().unwrap(), "ada").await.unwrap();
    assert_eq!(entries[0].value, "300");
    assert_eq!(receiver.received(2).await.len(), 2);

    // The repair does not hide a later change of the charges.
    deploy(&broker, receiver.address, "--config fee=5").await;
    broker.run("replay payer --from earliest").await.rejected(3, "differs for 2 records");

    // A safe call that was never made is sent only with consent. The charges after it are not sent again.
    deploy(&broker, receiver.address, "--config quotes=yes --config fee=0").await;
    broker.run("replay payer --from earliest --apply --yes").await.rejected(1, "pass --refetch");
    assert_eq!(receiver.received(2).await.len(), 2);
    broker.run("replay payer --from earliest --apply --yes --refetch").await.ok();
    let sent = receiver.received(4).await;
    assert!(sent[2..].iter().map(|request| &request.target).eq(["GET /quote"; 2]), "{sent:?}");
}
