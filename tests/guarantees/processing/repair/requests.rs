//! A repair sends no HTTP request, and lets no wrong one be sent afterward. These tests check what the receiver ends up with.

use logmill_client::World;
use logmill_tests::{Broker, Receiver, Reply, guest, until};

use super::{ALL, HOUR_MS, later};
use crate::PROGRAM;

/// A receiver whose status is the last part of the path, or else 200.
async fn receiver() -> Receiver {
    Receiver::start(reply).await
}

fn reply(request: &logmill_tests::Received, _: usize) -> Reply {
    Reply::status(
        request.target.rsplit('/').next().and_then(|last| last.parse().ok()).unwrap_or(200),
    )
}

async fn deploy(broker: &Broker, flags: &str) {
    broker.deploy("r", World::Consumer, &guest("stream").await, flags).await;
}

/// Deploys the faulty version, which may call a receiver.
async fn start(receiver: &Receiver) -> Broker {
    let broker = Broker::start(PROGRAM).await;
    deploy(&broker, &format!("--on in --out out {}", receiver.grants())).await;
    broker
}

/// Produces a record of Ada, and waits for its outcome.
async fn produce(broker: &Broker, script: &str) {
    broker.logmill(&["produce", "in", script, "--key", "ada"]).await.ok();
    broker.settled("r").await;
}

/// A script that posts to one path in the faulty version, and to another in the fixed one.
fn changed(receiver: &Receiver, old: &str, new: &str) -> String {
    format!("old http {}; new http {}", receiver.url(old), receiver.url(new))
}

/// Waits until no request is pending, and returns the paths of all that have arrived.
async fn arrived(broker: &Broker, receiver: &Receiver) -> Vec<String> {
    broker
        .described("r", |found| {
            found.requests.as_ref().is_some_and(|requests| requests.waiting == 0)
        })
        .await;
    let requests = receiver.received(0).await.into_iter();
    requests.map(|request| request.target.replace("POST ", "")).collect()
}

async fn wait_for_log(broker: &Broker, text: &str) {
    until(text, async || broker.run("module logs r").await.stdout.contains(text).then_some(()))
        .await;
}

#[tokio::test]
async fn a_failed_record_that_would_make_a_request_is_left_to_a_redrive() {
    let receiver = receiver().await;
    let broker = start(&receiver).await;
    let refund = format!("claim refund; http {}", receiver.url("/refund"));
    produce(&broker, &format!("old reject; http {}", receiver.url("/charge"))).await;
    produce(&broker, &format!("old reject; count n; {refund}")).await;
    // The customer asks again, and is paid.
    produce(&broker, &refund).await;
    deploy(&broker, "--config fixed=1").await;

    let summary = broker.incomplete_repair(ALL).await;
    assert_eq!(
        (summary.remaining.withheld_for_requests, summary.counts.dead_letters_closed),
        (1, 1)
    );
    assert_eq!(arrived(&broker, &receiver).await, ["/refund"]);

    broker.run("dlq redrive r").await.ok();
    receiver.received(2).await;
    broker.assert_needs_no_repair("r").await;
    assert_eq!(arrived(&broker, &receiver).await, ["/refund", "/charge"]);
}

#[tokio::test]
async fn a_wrong_charge_that_awaits_a_retry_is_withdrawn() {
    let receiver = receiver().await;
    let broker = start(&receiver).await;
    let scripts =
        [changed(&receiver, "/90000", "/900/200"), changed(&receiver, "/70000", "/700/200")];
    let (address, ledger) = (receiver.address, receiver.ledger.clone());
    receiver.kill().await;
    // The second waits behind the first, and has never been tried.
    for script in &scripts {
        produce(&broker, script).await;
    }
    wait_for_log(&broker, "of _requests failed").await;
    deploy(&broker, "--config fixed=1").await;

    let summary = broker.incomplete_repair(ALL).await;
    assert_eq!((summary.counts.requests_withdrawn, summary.remaining.withheld_requests), (2, 2));
    let broker = later(broker, HOUR_MS).await;
    let receiver = Receiver::start_at(address, ledger, std::sync::Arc::new(reply)).await;
    let plain = broker.run("dlq redrive r").await.ok();
    assert!(plain.stdout.contains("2 skipped: a repair has withheld this request"), "{plain}");
    assert_eq!(broker.assert_stays_incomplete("r").await.remaining.withheld_requests, 2);

    broker.run("dlq redrive r --reason unsent").await.ok();
    receiver.received(2).await;
    assert_eq!(arrived(&broker, &receiver).await, ["/900/200", "/700/200"]);
    broker.assert_needs_no_repair("r").await;
}

#[tokio::test]
async fn a_record_that_a_repair_has_made_fail_is_not_redriven_without_consent() {
    let receiver = receiver().await;
    let broker = start(&receiver).await;
    produce(&broker, &format!("new reject; http {}", receiver.url("/charge"))).await;
    assert_eq!(arrived(&broker, &receiver).await, ["/charge"]);
    deploy(&broker, "--config fixed=1").await;
    broker.incomplete_repair(&format!("{ALL} --accept new-failures")).await;

    deploy(&broker, "--remove-config fixed").await;
    let plain = broker.run("dlq redrive r").await.ok();
    assert!(plain.stdout.contains("--accept probable-duplicates"), "{plain}");
    assert_eq!(broker.describe("r").await.open_dead_letters, 2);
}

#[tokio::test]
async fn a_conflicting_request_says_whether_it_replaces_the_one_that_has_arrived() {
    let receiver = receiver().await;
    let broker = start(&receiver).await;
    produce(&broker, &changed(&receiver, "/2000/200", "/200/200")).await;
    produce(&broker, &changed(&receiver, "/404", "/refund")).await;
    broker.described("r", |found| found.open_dead_letters == 1).await;
    deploy(&broker, "--config fixed=1").await;
    broker.incomplete_repair(ALL).await;

    let shown = broker.run("dlq show r --reason conflicting").await.ok().stdout;
    let replaces = shown.find("it replaces a request").unwrap();
    assert!(replaces < shown.find("it is not a replacement").unwrap(), "{shown}");
    assert_eq!(broker.assert_stays_incomplete("r").await.remaining.conflicting_requests, 2);
}

#[tokio::test]
async fn a_request_to_a_misspelled_url_is_replaced_under_a_new_idempotency_key() {
    let receiver = receiver().await;
    let broker = start(&receiver).await;
    produce(&broker, &changed(&receiver, "/404", "/charge")).await;
    broker.described("r", |found| found.open_dead_letters == 1).await;
    // The dead letter alone must show that the request has had no effect.
    let broker = later(broker, HOUR_MS).await;
    deploy(&broker, "--config fixed=1").await;

    assert_eq!(broker.incomplete_repair(ALL).await.counts.requests_withdrawn, 1);
    assert_eq!(broker.describe("r").await.open_dead_letters, 1);
    broker.run("dlq redrive r --reason unsent").await.ok();
    let requests = receiver.received(2).await;
    assert_eq!(requests[1].target, "POST /charge");
    assert_ne!(requests[0].key(), requests[1].key());
}

#[tokio::test]
async fn a_request_that_may_have_arrived_is_reconciled_and_its_replacement_needs_consent() {
    for path in ["/200", "/503"] {
        let receiver = receiver().await;
        let broker = start(&receiver).await;
        produce(&broker, &changed(&receiver, path, "/right")).await;
        let key = receiver.received(1).await[0].key().to_owned();
        deploy(&broker, "--config fixed=1").await;

        let summary = broker.incomplete_repair(ALL).await;
        assert_eq!(
            (summary.remaining.arrived_requests, summary.counts.requests_conflicting),
            (1, 1)
        );
        let tries = arrived(&broker, &receiver).await.len();
        let shown = broker.run("dlq show r").await.ok().stdout;
        for text in [
            format!("its idempotency key was {key}"),
            format!("has retracted POST {}", receiver.url(path)),
        ] {
            assert!(shown.contains(&text), "{shown}");
        }

        broker.run("dlq redrive r --reason retracted").await.ok();
        broker
            .run("dlq redrive r --reason conflicting")
            .await
            .rejected(2, "--accept conflicting-requests");
        broker.run("dlq redrive r --reason conflicting --accept conflicting-requests").await.ok();
        receiver.received(tries + 1).await;
        assert_eq!(arrived(&broker, &receiver).await[tries..], ["/right"]);

        assert_eq!(broker.assert_stays_incomplete("r").await.remaining.arrived_requests, 1);
        broker.run("dlq purge r --reason retracted --yes").await.ok();
        broker.assert_needs_no_repair("r").await;
    }
}

#[tokio::test]
async fn a_retracted_request_that_is_no_longer_retained_is_copied_from_its_dead_letter() {
    // After the 503, the request may have had an effect. The 404 then makes it a dead letter.
    let receiver =
        Receiver::start(|_, earlier| Reply::status(if earlier == 0 { 503 } else { 404 })).await;
    let broker = start(&receiver).await;
    deploy(&broker, "--state-history 10m").await;
    produce(&broker, &changed(&receiver, "/wrong", "/right")).await;
    broker.described("r", |found| found.open_dead_letters == 1).await;

    // `_requests` cannot be observed, so wait for the pass of retention that trims both it and this topic.
    broker.run("topic create witness --retention-time 15m").await.ok();
    broker.produce("witness", &["a"]).await;
    let broker = later(broker, 2 * HOUR_MS).await;
    broker.starts_at("witness", 1).await;
    deploy(&broker, "--config fixed=1").await;

    assert_eq!(broker.incomplete_repair(ALL).await.counts.without_content, 1);
    let shown = broker.run("dlq show r").await.ok().stdout;
    assert!(shown.contains(&format!("has retracted POST {}", receiver.url("/wrong"))), "{shown}");
}

#[tokio::test]
async fn a_second_repair_withdraws_what_the_first_has_withheld_and_remembers_what_has_arrived() {
    let receiver = receiver().await;
    let broker = start(&receiver).await;
    produce(&broker, &changed(&receiver, "/first", "/second")).await;
    receiver.received(1).await;
    deploy(&broker, "--config fixed=1").await;
    broker.incomplete_repair(ALL).await;
    broker.run("dlq purge r --reason retracted --yes").await.ok();

    broker.run("module rollback r").await.ok();
    let counts = broker.incomplete_repair(ALL).await.counts;
    assert_eq!((counts.requests_withdrawn, counts.requests_conflicting), (1, 1));
    assert_eq!(broker.describe("r").await.open_dead_letters, 1);
    assert_eq!(arrived(&broker, &receiver).await, ["/first"]);
}
