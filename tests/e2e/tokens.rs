//! Clients may do what their token allows, and nothing else.

use logmill_client::{
    Client, ConnectOptions, ConnectionFile, Error, ErrorCode, SubscribeOptions, Trust, World,
};
use logmill_tests::{Broker, guest, record, within};
use serde_json::{Value, json};

use crate::PROGRAM;

async fn connect(broker: &Broker, token: &str) -> Result<Client, Error> {
    let ConnectionFile { address, fingerprint, .. } = broker.connection();
    let trust = Trust::Fingerprint(*fingerprint);
    Client::connect(ConnectOptions::new(address, trust, token)).await
}

fn is_forbidden<T>(result: Result<T, Error>, right: &str) -> bool {
    let Err(error) = result else { return false };
    error.code() == Some(ErrorCode::Forbidden) && error.to_string().contains(right)
}

#[tokio::test]
async fn a_token_allows_only_its_rights_on_its_topics() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders.eu", 1).await;
    broker.create_topic("payments", 1).await;
    let line = "token create shop --allow produce --topic orders.*";
    let created: Value = broker.json(line).await;
    let client = connect(&broker, created["token"].as_str().unwrap()).await.unwrap();
    let producer = client.producer("orders.eu".parse().unwrap()).await.unwrap();
    producer.send(record("k", "v")).await.unwrap().wait().await.unwrap();
    assert!(is_forbidden(client.producer("payments".parse().unwrap()).await, "produce"));
    let read = SubscribeOptions::new("orders.eu".parse().unwrap()).partition(0);
    assert!(is_forbidden(client.subscribe(read).await, "consume"));
    let admin = client.admin();
    assert!(is_forbidden(admin.delete_topic("orders.eu".parse().unwrap()).await, "admin"));
    assert!(is_forbidden(admin.revoke_token("shop".parse().unwrap()).await, "admin"));
    assert!(is_forbidden(admin.pause("m".parse().unwrap()).await, "deploy"));
    let topics = admin.topics().await.unwrap();
    assert_eq!(topics.iter().map(|topic| topic.name.as_str()).collect::<Vec<_>>(), ["orders.eu"]);
}

#[tokio::test]
async fn a_replay_needs_rights_on_its_topics_even_after_its_deployment_is_deleted() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("secret", 1).await;
    broker.create_topic("public", 1).await;
    let flags = "--on secret --from earliest";
    broker.deploy("m", World::Consumer, &guest("scripted").await, flags).await;
    broker.run("produce secret 0").await.ok();
    broker.described("m", |status| status.counts.dead_lettered == 1).await;
    broker.run("replay m --from earliest").await.ok();
    let id = broker.admin().await.replays().await.unwrap()[0].replay;
    let created: Value = broker.json("token create team --allow deploy --topic public").await;
    let client = connect(&broker, created["token"].as_str().unwrap()).await.unwrap();
    assert!(is_forbidden(client.admin().describe_replay(id, true).await, "deploy"));
    broker.run("module delete m --yes").await.ok();
    assert!(is_forbidden(client.admin().describe_replay(id, true).await, "deploy"));
    assert!(client.admin().replays().await.unwrap().is_empty());
}

#[tokio::test]
async fn revoking_a_token_closes_its_connections_and_survives_a_restart() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let created: Value = broker.json("token create shop --allow consume --topic *").await;
    let token = created["token"].as_str().unwrap();
    let client = connect(&broker, token).await.unwrap();
    let mut reading = client.subscribe(SubscribeOptions::new("t".parse().unwrap())).await.unwrap();
    assert_eq!(broker.json::<Value>("token ls").await["allow"], json!(["consume"]));
    broker.run("token revoke shop --yes").await.ok();
    let closed = within("the subscription is closed", reading.next()).await.unwrap();
    assert_eq!(closed.unwrap_err().code(), Some(ErrorCode::Unauthenticated));
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    assert_eq!(connect(&broker, token).await.unwrap_err().code(), Some(ErrorCode::Unauthenticated));
    broker.run("token revoke shop --yes").await.rejected(1, "token shop does not exist");
}

#[tokio::test]
async fn clients_without_a_token_have_the_rights_of_anonymous() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("public", 1).await;
    assert_eq!(connect(&broker, "").await.unwrap_err().code(), Some(ErrorCode::Unauthenticated));
    broker.run("token create anonymous --allow produce --topic public --expires 1h").await.ok();
    let client = connect(&broker, "").await.unwrap();
    client.producer("public".parse().unwrap()).await.unwrap();
    broker
        .run("token create anonymous --allow produce --topic * --expires 1ms --replace")
        .await
        .ok();
    assert_eq!(connect(&broker, "").await.unwrap_err().code(), Some(ErrorCode::Unauthenticated));
}

#[tokio::test]
async fn a_restricted_token_lists_only_itself() {
    let broker = Broker::start(PROGRAM).await;
    let root = broker.with_token("root", "--allow admin").await;
    let shop = broker.with_token("shop", "--allow admin --max-deployments 1").await;
    for (client, expected) in [(&root, vec!["root", "shop"]), (&shop, vec!["shop"])] {
        let tokens: Vec<Value> = client.run("token ls -o json").await.ok().json();
        let names: Vec<_> = tokens.iter().map(|token| token["name"].as_str().unwrap()).collect();
        assert_eq!(names, expected);
    }
}

#[tokio::test]
async fn a_replacement_reports_what_the_new_token_lacks() {
    let broker = Broker::start(PROGRAM).await;
    let plain = "token create app --allow produce --topic * --replace";
    let full = format!("{plain} --max-deployments 3 --expires 30d --aws");
    for _ in 0..2 {
        let created = broker.run(&full).await.ok();
        assert!(!created.stderr.contains("warning"), "{created}");
    }
    let replaced = broker.run(plain).await.ok();
    for dropped in ["3 deployments", "--expires", "--aws"] {
        assert!(replaced.stderr.contains(dropped), "{replaced}");
    }
}

#[tokio::test]
async fn a_pattern_without_its_escapes_gets_a_warning() {
    let broker = Broker::start(PROGRAM).await;
    for line in [
        "token create app --allow produce --topic topic..order_events",
        "token alter app --grant consume:topic:topic..order_events --yes",
    ] {
        let result = broker.run(line).await.ok();
        assert!(result.stderr.contains("use topic..order_5fevents"), "{result}");
    }
}
