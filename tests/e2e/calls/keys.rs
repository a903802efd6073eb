//! The idempotency key of a request comes from its cause, so that it survives a restore and an
//! erasure. The provider's ledger judges each case.

use std::collections::BTreeSet;

use logmill_client::World;
use logmill_tests::golden::produce;
use logmill_tests::{Broker, Received, Receiver, Reply, guest};

use super::provider::Provider;
use super::restores::{back_up, restore};
use super::{deploy, pay, pay_one, start};
use crate::PROGRAM;

#[tokio::test]
async fn an_order_that_is_sent_again_after_a_restore_keeps_its_key_although_its_body_differs() {
    let provider = Provider::start("idempotency-key").await;
    let flags = "--config stamps=yes --max-attempts 3 --backoff fixed:1ms";
    let broker = start(&provider.receiver, flags).await;
    let backup = back_up(&broker).await;
    pay_one(&broker, "1 100").await;
    assert_eq!(broker.settled("payer").await.counts.done, 1);

    let broker = restore(broker, &backup).await;
    pay_one(&broker, "1 100").await;
    assert_eq!(broker.settled("payer").await.counts.dead_lettered, 1);
    let requests = provider.receiver.received(4).await;
    assert_eq!(BTreeSet::from_iter(requests.iter().map(Received::key)).len(), 1);
    assert_eq!(provider.charges().len(), 1);
}

#[tokio::test]
async fn a_charge_of_a_redrive_is_not_repeated_after_a_restore() {
    let provider = Provider::start("idempotency-key").await;
    provider.require_token("other", 401);
    // A window this short makes the keys derive from the records.
    let flags = "--config token=own --idempotency-window 1h --max-attempts 2 --backoff fixed:1ms";
    let broker = start(&provider.receiver, flags).await;
    broker.run("module pause payer").await.ok();
    pay_one(&broker, "1 100").await;
    let backup = back_up(&broker).await;
    broker.run("module resume payer").await.ok();
    assert_eq!(broker.settled("payer").await.counts.dead_lettered, 1);
    provider.require_token("own", 401);
    broker.run("dlq redrive payer").await.ok();
    broker.described("payer", |found| found.counts.done == 1).await;

    let broker = restore(broker, &backup).await;
    broker.run("module resume payer").await.ok();
    assert_eq!(broker.settled("payer").await.counts.done, 1);
    assert_eq!(provider.charges(), ["1 100"]);
}

#[tokio::test]
async fn the_outputs_of_an_earlier_stage_reach_a_webhook_under_the_same_keys_after_a_restore() {
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let broker = Broker::start(PROGRAM).await;
    let module = guest("scripted").await;
    broker.deploy("first", World::Consumer, &module, "--on in --out mid").await;
    broker.deploy("second", World::Consumer, &module, "--on mid --out out").await;
    let url = receiver.url("/");
    broker.run(&format!("webhook create hook --on out --url {url} --allow-private")).await.ok();
    broker.run("module pause first").await.ok();
    produce(&broker, "in", "k", &["1 done"; 10]).await;
    let backup = back_up(&broker).await;
    broker.run("module resume first").await.ok();
    broker.described("hook", |hook| hook.counts.done == 10).await;

    let broker = restore(broker, &backup).await;
    // The outputs get other offsets than before.
    produce(&broker, "mid", "k", &["2 done"]).await;
    broker.described("hook", |hook| hook.counts.done == 1).await;
    broker.run("module resume first").await.ok();
    let requests = receiver.received(21).await;
    let keys = Vec::from_iter(requests.iter().map(Received::key));
    assert_eq!(keys[..10], keys[11..]);
    assert_eq!(BTreeSet::from_iter(&keys).len(), 11);
    assert!(keys.iter().all(|key| key.split('-').map(str::len).eq([8, 4, 4, 4, 12])), "{keys:?}");

    let read = broker.run("consume out -o json").await.ok().stdout;
    assert!(!read.contains("lineage"), "{read}");
}

#[tokio::test]
async fn equal_orders_of_two_customers_and_an_order_with_another_card_are_each_charged() {
    let provider = Provider::start("idempotency-key").await;
    let broker = start(&provider.receiver, "--idempotency-scope key").await;
    pay(&broker, ["ada", "bob"].map(|customer| (customer.to_owned(), "17 100".to_owned()))).await;
    broker.settled("payer").await;
    assert_eq!(provider.charges(), ["17 100"; 2]);

    // A record that fails after its refusal gives up its claim.
    deploy(&broker, provider.receiver.address, "--config faulty=yes --max-attempts 1").await;
    pay_one(&broker, "18 0 throws").await;
    pay_one(&broker, "18 200").await;
    assert_eq!(broker.settled("payer").await.counts.done, 3);
    assert_eq!(provider.charges()[2..], ["18 200"]);
}

#[tokio::test]
async fn an_order_that_is_repeated_after_the_erasure_of_its_customer_is_charged_once() {
    let provider = Provider::start("idempotency-key").await;
    provider.fail_with(Some(Reply::Hang));
    let broker = start(&provider.receiver, "--idempotency-scope key").await;
    pay_one(&broker, "1 100").await;
    provider.receiver.received(1).await;
    broker.run("erase ada --topic payments --drop-unprocessed --yes").await.ok();

    provider.fail_with(None);
    pay_one(&broker, "1 100").await;
    broker.described("payer", |found| found.counts.done == 1).await;
    assert_eq!(provider.charges(), ["1 100"]);
}
