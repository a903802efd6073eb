//! A call that may have arrived is sent again only as the rule for its host allows. The provider's
//! ledger judges each case.

use logmill_tests::golden::produce;
use logmill_tests::{Broker, Receiver, Reply, until};
use serde_json::Value;

use super::provider::Provider;
use super::{booked, deploy, deploy_without_rule, pay, pay_one, start};
use crate::PROGRAM;

async fn start_with_rule(receiver: &Receiver, rule: &str, flags: &str) -> Broker {
    let broker = Broker::start(PROGRAM).await;
    let flags = format!("--http-repeat {}={rule} {flags}", receiver.address);
    deploy_without_rule(&broker, receiver.address, &flags).await;
    broker
}

async fn wait_for_a_failed_try(broker: &Broker) {
    until("a try has failed", async || {
        broker.run("module describe payer").await.stdout.contains("after try").then_some(())
    })
    .await;
}

#[tokio::test]
async fn an_unsafe_call_is_sent_only_with_a_rule_and_has_its_key_where_the_host_reads_it() {
    let provider = Provider::start("paypal-request-id").await;
    let address = provider.receiver.address;
    let broker = Broker::start(PROGRAM).await;
    deploy_without_rule(&broker, address, "--max-attempts 1").await;
    pay_one(&broker, "1 100").await;
    assert_eq!(broker.settled("payer").await.counts.dead_lettered, 1);
    let shown = broker.run("dlq show payer").await.ok().stdout;
    assert!(shown.contains(&format!("--http-repeat {address}=RULE")), "{shown}");
    assert!(provider.receiver.ledger.borrow().is_empty());

    provider.fail_with(Some(Reply::status(500)));
    let rule = format!("--http-repeat {address}=header:PayPal-Request-Id,6h");
    deploy_without_rule(&broker, address, &rule).await;
    broker.run("dlq redrive payer").await.ok();
    wait_for_a_failed_try(&broker).await;
    provider.fail_with(None);
    broker.described("payer", |found| found.counts.done == 1).await;
    assert_eq!(provider.charges(), ["1 100"]);
}

#[tokio::test]
async fn a_call_whose_key_the_host_may_have_forgotten_is_redriven_only_with_consent() {
    let provider = Provider::start("idempotency-key").await;
    provider.fail_with(Some(Reply::status(500)));
    let broker = start_with_rule(&provider.receiver, "header:Idempotency-Key,500ms", "").await;
    pay_one(&broker, "1 100").await;
    assert_eq!(broker.settled("payer").await.counts.dead_lettered, 1);
    let shown = broker.run("dlq show payer").await.ok().stdout;
    assert!(shown.contains("call-uncertain") && shown.contains("may have forgotten"), "{shown}");

    provider.forget_keys();
    provider.fail_with(None);
    let skipped = broker.run("dlq redrive payer").await;
    assert!(skipped.to_string().contains("--accept repeated-calls"), "{skipped}");
    assert_eq!(broker.settled("payer").await.open_dead_letters, 1);
    assert_eq!(provider.charges(), ["1 100"]);

    broker.run("dlq redrive payer --accept repeated-calls").await.ok();
    broker.described("payer", |found| found.counts.done == 1).await;
    assert_eq!(provider.charges(), ["1 100", "1 100"]);
}

#[tokio::test]
async fn under_the_rule_never_a_kill_repeats_no_started_call_and_loses_no_other() {
    let provider = Provider::start("none").await;
    provider.fail_with(Some(Reply::Hang));
    let broker = start_with_rule(&provider.receiver, "never", "--http-concurrency 1").await;
    pay(&broker, (0..3).map(|id| (format!("account-{id}"), format!("{id} 100")))).await;
    broker.described("payer", |found| found.counts.calls == 3).await;
    provider.receiver.received(1).await;
    let data = broker.kill().await;

    provider.fail_with(None);
    let broker = Broker::start_on(PROGRAM, &data).await;
    let counts = broker.settled("payer").await.counts;
    assert_eq!((counts.done, counts.dead_lettered), (2, 1));
    assert_eq!(provider.charges().len(), 3, "{:?}", provider.charges());
}

#[tokio::test]
async fn a_key_that_the_module_sets_is_sent_and_no_version_changes_it() {
    let provider = Provider::start("idempotency-key").await;
    provider.fail_with(Some(Reply::status(500)));
    let flags = "--config key=old --http-max-attempts 1 --max-attempts 1";
    let broker = start(&provider.receiver, flags).await;
    pay_one(&broker, "1 100").await;
    assert_eq!(broker.settled("payer").await.counts.dead_lettered, 1);

    provider.fail_with(None);
    deploy(&broker, provider.receiver.address, "--config key=new").await;
    broker.run("dlq redrive payer").await.ok();
    broker.described("payer", |found| found.counts.done == 1).await;
    let requests = provider.receiver.received(2).await;
    assert_eq!([requests[0].key(), requests[1].key()], ["old-1"; 2]);
}

#[tokio::test]
async fn a_body_that_has_no_place_for_the_key_is_not_sent() {
    let receiver = Receiver::start(|request, _| booked(&request.body)).await;
    let broker = start_with_rule(&receiver, "json:idempotency_key,1h", "").await;
    pay_one(&broker, "1 100").await;
    assert_eq!(broker.settled("payer").await.counts.dead_lettered, 1);
    let shown = broker.run("dlq show payer").await.ok().stdout;
    assert!(shown.contains("its body is no JSON object"), "{shown}");
    assert!(receiver.ledger.borrow().is_empty());
}

#[tokio::test]
async fn a_call_that_has_outlived_its_token_gets_the_current_one_and_keeps_its_body() {
    for status in [401, 403] {
        let provider = Provider::start("idempotency-key").await;
        provider.require_token("1", status);
        provider.fail_with(Some(Reply::status(503)));
        let broker = Broker::start(PROGRAM).await;
        broker.run("topic create tokens --compact").await.ok();
        produce(&broker, "tokens", "token", &["1"]).await;
        let flags = "--table tokens --config tokens=yes --config stamps=yes";
        deploy(&broker, provider.receiver.address, flags).await;
        pay_one(&broker, "1 100").await;
        wait_for_a_failed_try(&broker).await;

        produce(&broker, "tokens", "token", &["2"]).await;
        provider.require_token("2", status);
        provider.fail_with(None);
        let counts = broker.settled("payer").await.counts;
        assert_eq!((counts.done, counts.errors, counts.dead_lettered), (1, 0, 0), "{status}");
        assert_eq!(provider.charges().len(), 1);
        let replayed: Value = broker.json("replay payer --from earliest").await;
        assert_eq!(replayed["differences"], 0);
    }
}

#[tokio::test]
async fn a_fixed_version_withdraws_a_wrong_call_that_has_not_arrived() {
    // Like a refused connection, a status of 429 has no effect.
    let provider = Provider::start("idempotency-key").await;
    provider.require_token("open", 429);
    let broker = start(&provider.receiver, "--config token=closed --config fee=89100").await;
    pay_one(&broker, "1 900").await;
    wait_for_a_failed_try(&broker).await;

    deploy(&broker, provider.receiver.address, "--config fee=0").await;
    provider.require_token("closed", 429);
    broker.described("payer", |found| found.counts.done == 1).await;
    assert_eq!(provider.charges(), ["1 900"]);
    let replayed: Value = broker.json("replay payer --from earliest").await;
    assert_eq!(replayed["differences"], 0);
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_a_repair_withdraws_a_call_that_was_computed_from_wrong_state() {
    let provider = Provider::start("idempotency-key").await;
    let broker = start(&provider.receiver, "--config token=closed --config bonus=89100").await;
    pay_one(&broker, "1 900").await;
    broker.settled("payer").await;
    deploy(&broker, provider.receiver.address, "--config bonus=0").await;
    provider.require_token("open", 429);
    pay_one(&broker, "2 balance").await;
    wait_for_a_failed_try(&broker).await;

    let repair = broker.run("replay payer --from earliest --apply --yes").await;
    assert!(repair.stdout.contains("1 changed"), "{repair}");
    provider.require_token("closed", 429);
    broker.described("payer", |found| found.counts.done == 2).await;
    assert_eq!(provider.charges(), ["1 900", "2 900"]);
}
