//! Random numbers and IDs are tied to a record, not to an offset that another record can reuse.

use std::collections::BTreeSet;

use logmill_client::World;
use logmill_tests::kafka::{Api, Connection, fields};
use logmill_tests::{Broker, DataDir, Receiver, Reply, Setup, guest, sqs};
use serde_json::{Value, json};

use crate::PROGRAM;

async fn back_up(broker: &Broker) -> DataDir {
    let backup = broker.back_up().await;
    // A backup does not include the secrets key.
    let key = |data: &DataDir| data.path().join("server/secrets.key");
    std::fs::create_dir_all(backup.path().join("server")).unwrap();
    std::fs::copy(key(broker.data()), key(&backup)).unwrap();
    backup
}

#[tokio::test]
async fn random_numbers_depend_on_a_stored_secret_and_the_append_time() {
    let module = guest("scripted").await;
    let deploy = async |broker: &Broker| {
        broker
            .deploy("m", World::Consumer, &module, "--on in --out out --from earliest --paused")
            .await;
    };
    let numbers = async |broker: &Broker| {
        broker.produce("in", &["2 random"]).await;
        broker.run("module resume m").await.ok();
        broker.settled("m").await;
        broker.values("out").await
    };
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.produce("in", &["1 random"]).await;
    let without_secret = back_up(&broker).await;
    deploy(&broker).await;
    let with_secret = back_up(&broker).await;
    let original = numbers(&broker).await;
    let replay: Value = broker.json("replay m --from earliest").await;
    assert_eq!(replay["differences"], 0, "{replay}");

    let restored = numbers(&Broker::start_on(PROGRAM, &with_secret).await).await;
    assert_eq!(restored[0], original[0], "the same record");
    assert_ne!(restored[1], original[1], "another record at the same offset");
    let other = Broker::start_on(PROGRAM, &without_secret).await;
    deploy(&other).await;
    assert_ne!(numbers(&other).await[0], original[0], "another secret");
}

/// A broker with the secret that the stateful guest sends.
async fn start_on(data: &DataDir) -> Broker {
    let variables = vec![("API_KEY".to_owned(), "hunter2".to_owned())];
    Broker::start_with(PROGRAM, Setup { variables, ..Setup::on(data) }).await
}

/// Deploys `m`, which sends the records of `in` to the receiver.
pub(super) async fn sender(world: World, receiver: &Receiver) -> Broker {
    let broker = start_on(&DataDir::new()).await;
    if world == World::Webhook {
        broker
            .run(&format!("webhook create m --on in --allow-private --url {}", receiver.url("/")))
            .await
            .ok();
    } else {
        let flags = format!("--on in {} --secret token=env:API_KEY", receiver.grants());
        broker.deploy("m", world, &guest("stateful").await, &flags).await;
    }
    broker
}

#[tokio::test]
async fn after_a_restore_only_the_same_request_has_the_same_key() {
    for world in [World::Webhook, World::Consumer] {
        let receiver = Receiver::start(|_, _| Reply::status(200)).await;
        let value = |id| [format!("{id} http {}", receiver.url("/"))];
        let broker = sender(world, &receiver).await;
        broker.run("module pause m").await.ok();
        broker.produce("in", &value("pending")).await;
        let restored = start_on(&back_up(&broker).await).await;
        for (broker, id, sent) in [(&broker, "a", 1), (&restored, "b", 3)] {
            broker.run("module resume m").await.ok();
            receiver.received(sent).await;
            broker.produce("in", &value(id)).await;
            receiver.received(sent + 1).await;
        }
        let received = receiver.received(4).await;
        assert_eq!(received[0].key(), received[2].key(), "{world}");
        assert_ne!(received[1].key(), received[3].key(), "{world}");
        assert!(!received[0].headers.contains_key("logmill-origin"));
    }
}

#[tokio::test]
async fn a_redrive_keeps_the_key_and_an_edit_or_a_reset_changes_it() {
    for world in [World::Webhook, World::Consumer] {
        let receiver = Receiver::start(|_, _| Reply::status(410)).await;
        let broker = sender(world, &receiver).await;
        broker.produce("in", &[format!("1 http {}", receiver.url("/"))]).await;
        let failed =
            async || broker.described("m", |deployment| deployment.open_dead_letters == 1).await;
        failed().await;
        broker.run("dlq redrive m").await.ok();
        let edit = broker.data().path().join("edit");
        std::fs::write(&edit, "edited").unwrap();
        for offset in ["1", "3"] {
            failed().await;
            broker.run(&format!("dlq edit m {offset} --value-file {}", edit.display())).await.ok();
            broker.run("dlq redrive m").await.ok();
        }
        failed().await;
        broker.run("module reset m --to earliest --yes").await.ok();
        let received = receiver.received(5).await;
        assert_eq!(received[0].key(), received[1].key(), "{world}");
        assert_eq!(
            received.iter().map(|request| request.key()).collect::<BTreeSet<_>>().len(),
            4,
            "{world}"
        );
    }
}

#[tokio::test]
async fn an_sqs_message_id_does_not_recur_after_a_restore() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create q --on q").await.ok();
    let restored = Broker::start_on(PROGRAM, &back_up(&broker).await).await;
    let message = json!({"QueueUrl": "q", "MessageBody": "b"});
    let id = async |broker: &Broker| {
        let sent: Vec<Value> = sqs(broker, "SendMessage", &message).await.json(200);
        let received: Vec<Value> =
            sqs(broker, "ReceiveMessage", &json!({"QueueUrl": "q"})).await.json(200);
        assert_eq!(sent[0]["MessageId"], received[0]["Messages"][0]["MessageId"]);
        sent[0]["MessageId"].clone()
    };
    assert_ne!(id(&broker).await, id(&restored).await);
}

#[tokio::test]
async fn receipt_handles_and_producer_ids_do_not_recur_after_a_restore() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create q --on q").await.ok();
    broker.produce("q", &["a"]).await;
    let backup = back_up(&broker).await;
    let ids = async || {
        let restored = Broker::start_on(PROGRAM, &DataDir::copy_of(backup.path())).await;
        let receive = json!({"QueueUrl": "q", "WaitTimeSeconds": 20});
        let received: Vec<Value> = sqs(&restored, "ReceiveMessage", &receive).await.json(200);
        let mut kafka = Connection::authenticated(&restored, "").await;
        let producer = kafka.call(Api::InitProducerId, 0, &fields().i16(-1).i32(0)).await;
        (received[0]["Messages"][0]["ReceiptHandle"].clone(), producer)
    };
    let first = ids().await;
    let second = ids().await;
    assert_ne!(first.0, second.0);
    assert_ne!(first.1, second.1);
}
