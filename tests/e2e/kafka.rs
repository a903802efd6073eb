//! Unmodified Kafka clients produce, consume and join groups.

pub(crate) mod admin;
mod fetch;
mod groups;
mod producers;
mod settings;
mod transactions;

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::process::Stdio;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use logmill_client::Header;
use logmill_tests::{
    Broker, CommandResult, Setup, guest, read_all, require, require_python, text, until,
};
use rustix::process::{Pid, Signal};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::PROGRAM;

fn kcat(broker: &Broker, args: &[&str]) -> Command {
    let mut command = Command::new(require("kcat"));
    command.args(["-b", &address(broker)]).args(args).kill_on_drop(true);
    command
}

fn address(broker: &Broker) -> String {
    broker.connection().kafka.clone().unwrap()
}

/// A member of a group, and the values that it has printed.
struct Member {
    process: Child,
    seen: Arc<Mutex<Vec<u32>>>,
}

impl Member {
    fn start(python: &PathBuf, broker: &str) -> Self {
        let mut process = client(python, &["consume", broker, "orders", "g"]);
        let mut lines = BufReader::new(process.stdout.take().unwrap()).lines();
        let seen = Arc::new(Mutex::new(Vec::new()));
        let into = Arc::clone(&seen);
        tokio::spawn(async move {
            while let Ok(Some(line)) = lines.next_line().await {
                into.lock().unwrap().push(line.parse().unwrap());
            }
        });
        Self { process, seen }
    }

    fn seen(&self) -> usize {
        self.seen.lock().unwrap().len()
    }
}

fn client(python: &PathBuf, args: &[&str]) -> Child {
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/kafka/client.py");
    let mut command = Command::new(python);
    command.arg(script).args(args).stdout(Stdio::piped()).kill_on_drop(true);
    command.spawn().unwrap()
}

async fn produce(python: &PathBuf, broker: &str, first: u32, end: u32) {
    let numbers = [first.to_string(), end.to_string()];
    let mut produced = client(python, &["produce", broker, "orders", &numbers[0], &numbers[1]]);
    assert!(produced.wait().await.unwrap().success());
}

// On one thread, counting the records would starve the tasks that read the members' output.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs confluent-kafka"]
async fn nothing_is_lost_when_the_broker_and_members_are_killed() {
    const RECORDS: u32 = 100_000;
    let python = require_python("confluent_kafka");
    let setup = Setup::at_one_address();
    let broker = Broker::start_with(PROGRAM, setup.clone()).await;
    broker.run("token create anonymous --allow produce --allow consume --topic *").await.ok();
    broker.create_topic("orders", 8).await;
    let address = address(&broker);
    let mut members = vec![Member::start(&python, &address), Member::start(&python, &address)];
    let producing = async { produce(&python, &address, 0, RECORDS / 2).await };
    let killing = async {
        until("records arrive", async || {
            (members[0].seen() + members[1].seen() > 1000).then_some(())
        })
        .await;
        let data = broker.kill().await;
        Broker::start_with(PROGRAM, Setup { data, ..setup }).await
    };
    let ((), broker) = tokio::join!(producing, killing);

    // The first member may have read everything before the second has joined. So once both have
    // partitions, produce one more record for each of the client's 1,000 keys.
    until("both have partitions", async || {
        let group: Value = broker.json("group describe g").await;
        let has_partitions = |member: &&Value| member["partitions"] != json!([]);
        let owners = group["members"].as_array().unwrap().iter().filter(has_partitions).count();
        (group["state"] == "stable" && owners == 2).then_some(())
    })
    .await;
    let produced = RECORDS / 2 + 1000;
    produce(&python, &address, RECORDS / 2, produced).await;
    until("both have read records", async || {
        members.iter().all(|member| member.seen() > 0).then_some(())
    })
    .await;

    members[0].process.kill().await.unwrap();
    let killed = Instant::now();
    let before = members[1].seen();
    members.push(Member::start(&python, &address));
    produce(&python, &address, produced, RECORDS).await;
    let all = || {
        members
            .iter()
            .flat_map(|member| member.seen.lock().unwrap().clone())
            .collect::<BTreeSet<u32>>()
    };
    until("all records are read", async || (all().len() == RECORDS as usize).then_some(())).await;
    eprintln!(
        "{} records were read {:?} after a kill",
        members[1].seen() - before,
        killed.elapsed()
    );
    for member in &mut members[1..] {
        let id = member.process.id().and_then(|id| i32::try_from(id).ok()).and_then(Pid::from_raw);
        rustix::process::kill_process(id.unwrap(), Signal::TERM).unwrap();
        member.process.wait().await.unwrap();
    }
    let group: Value = broker.json("group describe g").await;
    let lag = group["partitions"]
        .as_array()
        .unwrap()
        .iter()
        .map(|partition| partition["lag"].as_u64().unwrap());
    assert_eq!((lag.sum::<u64>(), &group["state"]), (0, &json!("empty")));
    let stored: BTreeSet<String> = broker.values("orders").await.into_iter().collect();
    assert_eq!(stored.len(), RECORDS as usize);
}

#[tokio::test]
#[ignore = "needs kcat"]
async fn a_record_keeps_its_key_value_and_headers() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("token create anonymous --allow admin --topic *").await.ok();
    let mut kcat_in = kcat(&broker, &["-P", "-t", "_in", "-K:", "-H", "a=1", "-H", "a=2"]);
    let produced = CommandResult::run(&mut kcat_in, b"k:k done\n").await;
    assert_eq!(produced.code, Some(0), "{produced}");
    let record = &read_all(&broker.client().await, "_in").await[0].record;
    assert_eq!(record.headers, [Header::new("a", &b"1"[..]), Header::new("a", &b"2"[..])]);
    assert_eq!((record.key.as_deref(), text(record)), (Some(&b"k"[..]), "k done"));
    let flags = "--on _in --out out --from earliest";
    broker.deploy("m", logmill_client::World::Consumer, &guest("hostile").await, flags).await;
    broker.settled("m").await;
    let format = ["-C", "-t", "_in", "-o", "beginning", "-e", "-q", "-f", "%k|%s|%h|%o\\n"];
    let consumed = CommandResult::run(&mut kcat(&broker, &format), b"").await;
    assert_eq!(consumed.stdout, "k|k done|a=1,a=2|0\n", "{consumed}");
}

#[tokio::test]
#[ignore = "needs kcat"]
async fn an_unauthorized_client_gets_a_kafka_authorization_error() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders", 1).await;
    let mut denied = kcat(&broker, &["-L", "-t", "orders"]);
    let denied = CommandResult::run(&mut denied, b"").await;
    assert!(denied.stdout.contains("Topic authorization failed"), "{denied}");
    let created: Value = broker.json("token create shop --allow consume --topic *").await;
    let password = format!("sasl.password={}", created["token"].as_str().unwrap());
    let mut sasl = vec!["-X", "security.protocol=sasl_plaintext", "-X", "sasl.mechanism=PLAIN"];
    sasl.extend(["-X", "sasl.username=shop", "-X", &password, "-L", "-t", "orders"]);
    let allowed = CommandResult::run(&mut kcat(&broker, &sasl), b"").await;
    assert!(allowed.stdout.contains("topic \"orders\" with 1 partitions"), "{allowed}");
    // kcat does not trust the broker's self-signed certificate.
    sasl[1] = "security.protocol=sasl_ssl";
    sasl.extend(["-X", "enable.ssl.certificate.verification=false"]);
    let over_tls = CommandResult::run(&mut kcat(&broker, &sasl), b"").await;
    assert!(over_tls.stdout.contains("topic \"orders\" with 1 partitions"), "{over_tls}");
}

#[tokio::test]
#[ignore = "needs confluent-kafka"]
async fn a_producer_continues_when_its_topic_is_recreated() {
    let python = require_python("confluent_kafka");
    let broker = Broker::start(PROGRAM).await;
    broker.run("token create anonymous --allow produce --topic *").await.ok();
    broker.create_topic("orders", 1).await;
    let script = concat!(env!("CARGO_MANIFEST_DIR"), "/e2e/kafka/client.py");
    let mut command = Command::new(&python);
    command.args([script, "until-told", &address(&broker), "orders"]);
    let mut producer = command.stdin(Stdio::piped()).kill_on_drop(true).spawn().unwrap();
    let has_records = async || (!broker.values("orders").await.is_empty()).then_some(());
    until("records arrive", has_records).await;
    broker.run("topic delete orders --yes").await.ok();
    // The producer may have auto-created the topic already.
    broker.run("topic create orders").await;
    until("records arrive again", has_records).await;
    drop(producer.stdin.take());
    assert!(producer.wait().await.unwrap().success());
}

/// librdkafka assumes that a parsed response is at most four times its wire size.
#[tokio::test]
#[ignore = "needs confluent-kafka"]
async fn a_client_lists_many_topics_with_short_names() {
    let python = require_python("confluent_kafka");
    let broker = Broker::start(PROGRAM).await;
    broker.run("token create anonymous --allow consume --topic *").await.ok();
    let admin = broker.admin().await;
    for number in 0..200 {
        admin.create_topic(format!("t{number}").parse().unwrap(), 1).await.unwrap();
    }
    let mut listed = client(&python, &["list", &address(&broker)]);
    let mut stdout = String::new();
    listed.stdout.take().unwrap().read_to_string(&mut stdout).await.unwrap();
    assert_eq!(stdout.trim(), "200");
}

#[tokio::test]
#[ignore = "needs confluent-kafka"]
async fn a_token_cannot_delete_groups_of_other_topics() {
    let python = require_python("confluent_kafka");
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders", 1).await;
    broker.run("consume orders --group g").await.ok();
    let created: Value = broker.json("token create other --allow consume --topic payments").await;
    let token = created["token"].as_str().unwrap();
    let mut tried = client(&python, &["delete-group", &address(&broker), "other", token, "g"]);
    let mut stdout = String::new();
    tried.stdout.take().unwrap().read_to_string(&mut stdout).await.unwrap();
    assert_eq!(stdout.trim(), "GROUP_AUTHORIZATION_FAILED");
    broker.run("group describe g").await.ok();
}

#[tokio::test]
#[ignore = "needs kcat"]
async fn a_batch_over_the_size_limit_is_split() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("token create anonymous --allow produce --topic *").await.ok();
    broker.create_topic("orders", 1).await;
    let mut flags = vec!["-P", "-t", "orders", "-z", "gzip", "-X", "message.max.bytes=8000000"];
    flags.extend([
        "-X",
        "batch.size=8000000",
        "-X",
        "linger.ms=500",
        "-X",
        "enable.idempotence=true",
    ]);
    let mut kcat = kcat(&broker, &flags);
    let values: Vec<String> = (0..14).map(|nth| nth.to_string().repeat(450_000)).collect();
    for _ in 0..2 {
        let produced = CommandResult::run(&mut kcat, values.join("\n").as_bytes()).await;
        assert_eq!((produced.code, &produced.stderr[..]), (Some(0), ""), "{}", produced.stderr);
    }
    assert_eq!(broker.values("orders").await, [&values[..], &values].concat());
}

/// Sends raw bytes and returns the first part of the response, or nothing if the connection is
/// closed.
async fn send_raw(broker: &Broker, request: &[u8]) -> Vec<u8> {
    let mut stream = TcpStream::connect(address(broker)).await.unwrap();
    stream.write_all(request).await.unwrap();
    let mut response = vec![0; 1000];
    let read = tokio::time::timeout(Duration::from_secs(10), stream.read(&mut response)).await;
    response.truncate(read.expect("a response or EOF").unwrap_or(0));
    response
}

#[tokio::test]
async fn bad_requests_close_only_their_connection() {
    let broker = Broker::start(PROGRAM).await;
    let framed = |body: &[u8]| [&u32::try_from(body.len()).unwrap().to_be_bytes(), body].concat();
    // An unknown version of ApiVersions: error 35, in version 0.
    let versions = send_raw(&broker, &framed(b"\0\x12\0\x63\0\0\0\x07\xff\xff")).await;
    assert_eq!(versions[4..10], [0, 0, 0, 7, 0, 35]);
    for bad in [
        // An unknown API, an unknown version, a wrong count, an oversized frame, and an empty
        // frame.
        framed(b"\x03\xe7\0\0\0\0\0\x07\xff\xff"),
        framed(b"\0\x03\0\x63\0\0\0\x07\xff\xff"),
        framed(b"\0\x03\0\x01\0\0\0\x07\xff\xff\x7f\xff\xff\xff"),
        b"\x7f\xff\xff\xff".to_vec(),
        framed(b""),
        b"GET / HTTP/1.1\r\n\r\n".to_vec(),
        b"\x16\x03\x01\0\x05hello".to_vec(),
    ] {
        let response = send_raw(&broker, &bad).await;
        // The TLS layer responds with an alert.
        assert!(response.is_empty() || response[0] == 0x15, "{bad:?}: {response:?}");
    }
    broker.run("status").await.ok();
}
