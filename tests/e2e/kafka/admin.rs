//! SCRAM, and the requests of administration tools.

use std::collections::BTreeSet;
use std::num::NonZeroU32;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use bytes::{Buf as _, Bytes};
use logmill_tests::kafka::{Api, Connection, Fields, fields, string};
use logmill_tests::{
    Broker, Cluster, CommandResult, Connector, ObjectStore, require_python, until,
};
use ring::{digest, hmac, pbkdf2};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::process::Command;

use crate::PROGRAM;

const UNKNOWN_TOPIC_ID: i16 = 100;

/// Sends a SASL message as required after this version of SaslHandshake. Returns the reply or the error.
async fn exchange(kafka: &mut Connection, version: i16, message: &str) -> Result<String, String> {
    let message = fields().bytes(message.as_bytes());
    if version == 0 {
        kafka.0.write_all(&message.0).await.unwrap();
        let length = kafka.0.read_u32().await.map_err(|_| "closed".to_owned())?;
        let mut reply = vec![0; length as usize];
        kafka.0.read_exact(&mut reply).await.unwrap();
        return Ok(String::from_utf8(reply).unwrap());
    }
    let mut response = kafka.call(Api::SaslAuthenticate, 0, &message).await;
    match response.get_i16() {
        0 => Ok(String::from_utf8(response[6..].to_vec()).unwrap()),
        _ => Err(string(&mut response)),
    }
}

/// Authenticates with SCRAM-SHA-256. Returns the salt, and the connection or the error.
pub(crate) async fn scram(
    broker: &Connector,
    version: i16,
    name: &str,
    secret: &str,
) -> (Vec<u8>, Result<Connection, String>) {
    let mut kafka = Connection::open(broker).await;
    let mechanism = fields().string("SCRAM-SHA-256");
    assert_eq!(kafka.call(Api::SaslHandshake, version, &mechanism).await.get_i16(), 0);
    let first = format!("n={name},r=nonce");
    let challenge = exchange(&mut kafka, version, &format!("n,,{first}")).await.unwrap();
    let parts: Vec<&str> = challenge.split(',').collect();
    let salt = BASE64.decode(&parts[1][2..]).unwrap();
    let iterations: NonZeroU32 = parts[2][2..].parse().unwrap();
    let mut salted = [0; 32];
    pbkdf2::derive(pbkdf2::PBKDF2_HMAC_SHA256, iterations, &salt, secret.as_bytes(), &mut salted);
    let sign = |key: &[u8], text: &str| {
        hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, key), text.as_bytes()).as_ref().to_vec()
    };
    let key = sign(&salted, "Client Key");
    let last = format!("c=biws,{}", parts[0]);
    let stored = digest::digest(&digest::SHA256, &key);
    let signature = sign(stored.as_ref(), &format!("{first},{challenge},{last}"));
    let proof: Vec<u8> = key.iter().zip(signature).map(|(left, right)| left ^ right).collect();
    let last = format!("{last},p={}", BASE64.encode(proof));
    let reply = exchange(&mut kafka, version, &last).await;
    (salt, reply.map(|_| kafka))
}

#[tokio::test]
async fn reauthentication_cannot_change_the_principal() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("token create anonymous --allow consume --topic *").await.ok();
    let mut kafka = Connection::open(&broker).await;
    let anonymous = "\0anonymous\0";
    let operator = format!("\0\0{}", broker.token());
    for message in [anonymous, operator.as_str(), operator.as_str()] {
        assert_eq!(exchange(&mut kafka, 1, message).await, Ok(String::new()));
    }
    let error = exchange(&mut kafka, 1, anonymous).await.unwrap_err();
    assert!(error.contains("from operator to anonymous"), "{error}");
}

#[tokio::test]
async fn scram_accepts_only_valid_tokens_and_does_not_reveal_their_names() {
    let broker = Broker::start(PROGRAM).await;
    let (unknown_salt, unknown) = scram(&broker, 1, "app", "secret").await;
    let error = unknown.unwrap_err();
    assert!(error.contains("PLAIN"), "{error}");
    let app = broker.with_token("app", "--allow produce").await;
    let (salt, wrong) = scram(&broker, 1, "app", "secret").await;
    assert_eq!((salt, wrong.unwrap_err()), (unknown_salt, error.clone()));
    assert_eq!(scram(&broker, 1, "other", app.token()).await.1.unwrap_err(), error);
    assert_eq!(scram(&broker, 1, "operator", broker.token()).await.1.unwrap_err(), error);
    assert_eq!(scram(&broker, 0, "app", "secret").await.1.unwrap_err(), "closed");

    broker.run("token alter app --allow consume --topic * --yes").await.ok();
    let mut connections = Vec::new();
    for version in [0, 1] {
        let mut kafka = scram(&broker, version, "app", app.token()).await.1.unwrap();
        assert_eq!(kafka.call(Api::ListGroups, 0, &fields()).await.get_i16(), 0);
        connections.push(kafka);
    }
    broker.run("token revoke app --yes").await.ok();
    for mut kafka in connections {
        assert!(kafka.receive().await.is_none());
    }
    assert_eq!(scram(&broker, 1, "app", app.token()).await.1.unwrap_err(), error);
}

/// Reads a short, nullable string of a flexible version.
fn compact(response: &mut Bytes) -> Option<String> {
    let length = response.get_u8().checked_sub(1)?;
    Some(String::from_utf8(response.split_to(length.into()).into()).unwrap())
}

/// The header's tags, and the start of an array with one element.
fn one_element() -> Fields {
    fields().raw(&[0, 2])
}

/// Looks up the topic with this ID, or `t` for zero. Returns the error code, name and ID.
async fn metadata(kafka: &mut Connection, id: u128) -> (i16, Option<String>, u128) {
    let name: &[u8] = if id == 0 { b"\x02t" } else { b"\0" };
    let request = one_element().raw(&id.to_be_bytes()).raw(name).raw(&[0; 4]);
    let mut response = kafka.call(Api::Metadata, 12, &request).await.slice(5..);
    for _ in 1..response.get_u8() {
        response.advance(4);
        compact(&mut response);
        response.advance(6);
    }
    compact(&mut response);
    response.advance(5);
    (response.get_i16(), compact(&mut response), response.get_u128())
}

async fn delete(kafka: &mut Connection, id: u128) -> i16 {
    let request = one_element().raw(&[0]).raw(&id.to_be_bytes()).raw(&[0]).i32(0).raw(&[0]);
    let mut response = kafka.call(Api::DeleteTopics, 6, &request).await.slice(6..);
    compact(&mut response);
    assert_eq!(response.get_u128(), id);
    response.get_i16()
}

#[tokio::test]
async fn a_topic_id_names_one_incarnation_of_a_visible_topic() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    let (_, _, id) = metadata(&mut kafka, 0).await;
    let unknown = (UNKNOWN_TOPIC_ID, None, id);
    assert_eq!(metadata(&mut kafka, id).await, (0, Some("t".to_owned()), id));
    let tenant = broker.with_token("tenant", "--allow admin --topic other").await;
    let mut foreign = Connection::authenticated(&tenant, "tenant").await;
    assert_eq!(metadata(&mut foreign, id).await, unknown);
    assert_eq!(delete(&mut foreign, id).await, UNKNOWN_TOPIC_ID);
    assert_eq!(delete(&mut kafka, id).await, 0);
    broker.create_topic("t", 1).await;
    assert_eq!(metadata(&mut kafka, id).await, unknown);
    assert_eq!(delete(&mut kafka, id).await, UNKNOWN_TOPIC_ID);
    assert_eq!(metadata(&mut kafka, 0).await.0, 0);
}

/// The log directory, number and size of the selected partitions of the only topic.
async fn log_dirs(kafka: &mut Connection, selection: &Fields) -> Vec<(String, i32, i64)> {
    let mut response = kafka.call(Api::DescribeLogDirs, 1, selection).await.slice(4..);
    let mut found = Vec::new();
    for _ in 0..response.get_i32() {
        assert_eq!(response.get_i16(), 0);
        let path = string(&mut response);
        for _ in 0..response.get_i32() {
            string(&mut response);
            for _ in 0..response.get_i32() {
                found.push((path.clone(), response.get_i32(), response.get_i64()));
                response.advance(9);
            }
        }
    }
    found
}

#[tokio::test]
async fn log_dirs_have_the_sizes_of_the_selected_partitions() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.produce("t", &["a"]).await;
    let mut kafka = Connection::authenticated(&broker, "").await;
    let found = log_dirs(&mut kafka, &fields().partition("t")).await;
    assert!(matches!(found[..], [(_, 0, 1..)]), "{found:?}");
    for selection in [fields().partition("other"), fields().i32(1).string("t").i32(1).i32(1)] {
        assert!(log_dirs(&mut kafka, &selection).await.is_empty());
    }
}

#[tokio::test]
async fn all_brokers_agree_on_scram_topic_ids_and_log_dirs() {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 2, 2).await;
    let first = &cluster.brokers[&0];
    first.create_topic("t", 2).await;
    let app = first.with_token("app", "--allow consume").await;
    // A shard may move to the second broker at any time, which closes connections.
    until("each broker has a shard", async || {
        (cluster.owner_of(0).await != cluster.owner_of(1).await).then_some(())
    })
    .await;
    let mut ids = BTreeSet::new();
    let mut partitions = BTreeSet::new();
    for broker in cluster.brokers.values() {
        let mut kafka = until("the token is accepted", async || {
            scram(broker, 1, "app", app.token()).await.1.ok()
        })
        .await;
        let (error, _, id) = metadata(&mut kafka, 0).await;
        assert_eq!(error, 0);
        ids.insert(id);
        let found = log_dirs(&mut kafka, &fields().i32(-1)).await;
        assert_eq!(found.len(), 1, "{found:?}");
        partitions.extend(found.into_iter().map(|(path, number, _)| format!("{path} {number}")));
    }
    assert_eq!(ids.len(), 1);
    assert_eq!(Vec::from_iter(partitions), ["/shard-0 0", "/shard-1 1"]);
}

#[tokio::test]
#[ignore = "needs confluent-kafka"]
async fn an_admin_client_uses_scram_sees_acls_and_falls_back_to_classic_groups() {
    let python = require_python("confluent_kafka");
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders.eu", 1).await;
    let root = broker.with_token("root", "--allow admin").await;
    let grants = "--grant consume:topic:orders.* --grant consume:group:g";
    let shop = broker.with_token("shop", grants).await;
    let mut command = Command::new(python);
    command.arg(concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/kafka/admin.py"));
    command.arg(super::address(&broker)).args([root.token(), shop.token()]).kill_on_drop(true);
    CommandResult::run(&mut command, b"").await.ok();
}
