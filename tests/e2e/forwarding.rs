//! Any broker of a cluster serves any request, and only brokers can use the links between them.

use std::collections::BTreeSet;
use std::path::Path;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use bytes::Buf as _;
use logmill_quic::QuicLinks;
use logmill_service::{BrokerAddress, BrokerView, Links as _, Traffic};
use logmill_tests::golden::hmac_sha256;
use logmill_tests::kafka::{self, Api, Connection, fields};
use logmill_tests::{
    Broker, Cluster, Connector, DataDir, HttpResponse, ObjectStore, http, metric, sqs, until,
    within,
};
use logmill_wire::AuditEntry;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use super::cluster::post_to_queue;
use super::console::sign_in;
use crate::PROGRAM;

const FORWARDED: &str = r#"logmill_forwarded_requests_total{protocol="http",result="ok"}"#;

/// Sends a request to `broker` with the token of `client`.
async fn request(broker: &Broker, client: &Connector, line: &str, body: &[u8]) -> HttpResponse {
    let bearer = format!("Bearer {}", client.token());
    http(broker, line, &[("authorization", &bearer)], body).await
}

/// Sends bytes to the HTTP port, and closes the sending side if `is_truncated`. Returns the client's address
/// and the response.
async fn send_raw(broker: &Broker, request: &str, is_truncated: bool) -> (String, String) {
    let mut stream = TcpStream::connect(broker.connection().http.as_ref().unwrap()).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    if is_truncated {
        stream.shutdown().await.unwrap();
    }
    let mut response = String::new();
    // A reset also ends the response.
    let _ = within("a response", stream.read_to_string(&mut response)).await;
    (stream.local_addr().unwrap().to_string(), response)
}

fn post_head(topic: &str, token: &str) -> String {
    format!(
        "POST /topics/{topic}/records HTTP/1.1\r\nhost: localhost\r\nconnection: close\r\nauthorization: Bearer {token}\r\n"
    )
}

async fn call_sqs(broker: &Broker, operation: &str, body: Value) -> Value {
    sqs(broker, operation, &body).await.json(200).remove(0)
}

/// Three brokers: the owners of `t0` in shard 0 and of `t1` in shard 1, and one without a shard.
async fn start_with_standby() -> (Cluster, [usize; 3]) {
    let cluster = Cluster::spread(PROGRAM, ObjectStore::directory(), 3, 2).await;
    for shard in 0..2 {
        cluster.brokers[&0]
            .run(&format!("topic create t{shard} --shard-offset {shard}"))
            .await
            .ok();
    }
    let first = cluster.owner().await;
    let second = cluster.owner_of(1).await;
    assert_ne!(first, second);
    (cluster, [first, second, 3 - first - second])
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_broker_serves_the_requests_of_every_protocol() {
    let (cluster, numbers) = start_with_standby().await;
    let brokers = numbers.map(|number| &cluster.brokers[&number]);
    check_records(brokers).await;
    check_bodies(brokers).await;
    check_queues(brokers).await;
    check_sqs(brokers).await;
    check_authorization(brokers).await;
    check_console_session(brokers).await;
    check_kafka(brokers).await;
}

async fn check_records(brokers: [&Broker; 3]) {
    for topic in ["t0", "t1"] {
        for (offset, broker) in brokers.into_iter().enumerate() {
            let line = format!("POST /topics/{topic}/records");
            let response = request(broker, broker, &line, offset.to_string().as_bytes()).await;
            assert_eq!(response.json::<Value>(200)[0]["offset"], offset);
        }
        for broker in brokers {
            let read = request(broker, broker, &format!("GET /topics/{topic}/records"), b"").await;
            assert_eq!(read.json::<Value>(200).len(), 3);
            assert!(read.head.contains("logmill-next-offset: 3"), "{read:?}");
        }
    }
    for broker in brokers {
        let missing = request(broker, broker, "POST /queues/missing/receive", b"").await;
        missing.rejected(404, "missing");
    }
}

/// Bodies that are larger than the windows of a link, chunked, truncated or rejected early.
async fn check_bodies([first, owner, standby]: [&Broker; 3]) {
    owner.run("topic create bodies --shard-offset 1").await.ok();
    let value = "x".repeat(900_000);
    for broker in [first, standby] {
        let response =
            request(broker, broker, "POST /topics/bodies/records", value.as_bytes()).await;
        assert_eq!(response.status, 200, "{response:?}");
    }
    let read = request(first, first, "GET /topics/bodies/records?max=1", b"").await;
    assert!(read.json::<Value>(200)[0]["value"] == value);

    let head = post_head("bodies", first.token());
    let chunked = format!("{head}transfer-encoding: chunked\r\n\r\n2\r\nab\r\n");
    for truncated in [chunked.clone(), format!("{head}content-length: 3\r\n\r\nab")] {
        let (_, response) = send_raw(first, &truncated, true).await;
        assert!(!response.contains(" 200 "), "{response}");
    }
    let (_, response) = send_raw(first, &format!("{chunked}zz\r\n"), false).await;
    assert!(
        response.contains(" 400 ") && response.contains("incomplete request body"),
        "{response}"
    );
    let (_, response) = send_raw(first, &format!("{chunked}1\r\nc\r\n0\r\n\r\n"), false).await;
    assert!(response.contains(r#""offset":2"#), "{response}");
    assert_eq!(owner.values("bodies").await[2..], ["abc"]);

    let headers = [("authorization", "Basic abc")];
    let denied = http(first, "POST /topics/bodies/records", &headers, value.as_bytes()).await;
    denied.rejected(401, "unsupported authorization scheme");
}

async fn check_queues([first, owner, standby]: [&Broker; 3]) {
    owner.run("queue create q --on t1 --lease 1h").await.ok();
    for (receiver, settler) in [(first, standby), (standby, first)] {
        let leased = post_to_queue(receiver, "q/receive?wait=20s").await;
        let id = leased.json::<Value>(200)[0]["lease"]["id"].clone();
        let ack = format!("q/leases/{}/ack", id.as_str().unwrap());
        assert_eq!(post_to_queue(settler, &ack).await.status, 200);
        post_to_queue(owner, &ack).await.rejected(409, "already settled");
    }
}

async fn check_sqs(brokers @ [first, second, standby]: [&Broker; 3]) {
    let create = json!({"QueueName": "s.fifo", "Attributes": {"FifoQueue": "true"}});
    let url = call_sqs(second, "CreateQueue", create).await["QueueUrl"].clone();
    let address = second.connection().http.as_ref().unwrap();
    assert!(url.as_str().unwrap().contains(address), "the client keeps its address: {url}");
    let message = json!({"QueueUrl": url, "MessageBody": "m", "MessageGroupId": "g", "MessageDeduplicationId": "1"});
    call_sqs(standby, "SendMessage", message).await;
    let receive = json!({"QueueUrl": url, "ReceiveRequestAttemptId": "a", "WaitTimeSeconds": 20});
    let received = call_sqs(second, "ReceiveMessage", receive.clone()).await;
    assert_eq!(received["Messages"][0]["Body"], "m");
    assert_eq!(
        call_sqs(standby, "ReceiveMessage", receive).await,
        received,
        "a retry at another broker"
    );
    let handle = &received["Messages"][0]["ReceiptHandle"];
    call_sqs(second, "DeleteMessage", json!({"QueueUrl": url, "ReceiptHandle": handle})).await;

    call_sqs(first, "SendMessage", json!({"QueueUrl": "q", "MessageBody": "m"})).await;
    for broker in brokers {
        let listed = call_sqs(broker, "ListQueues", json!({})).await;
        let urls = listed["QueueUrls"].as_array().unwrap().iter();
        let names: Vec<_> =
            urls.map(|url| url.as_str().unwrap().rsplit('/').next().unwrap()).collect();
        assert_eq!(names, ["q", "s.fifo"]);
        let missing = sqs(broker, "GetQueueUrl", &json!({"QueueName": "missing"})).await;
        missing.rejected(400, "QueueDoesNotExist");
    }
}

/// The owner checks tokens and signatures, and audits the address of the client.
async fn check_authorization([first, owner, standby]: [&Broker; 3]) {
    let reader = first.with_token("reader", "--allow consume --topic t1").await;
    for broker in [first, standby] {
        let read = until("the owner knows the token", async || {
            let response = request(broker, &reader, "GET /topics/t1/records", b"").await;
            (response.status != 401).then_some(response)
        });
        assert_eq!(read.await.status, 200);
        let (address, response) =
            send_raw(broker, &(post_head("t1", reader.token()) + "\r\n"), false).await;
        assert!(response.starts_with("HTTP/1.1 403"), "{response}");
        until("the denial is audited with the client's address", async || {
            let entries: Vec<AuditEntry> = owner.run("audit -o json").await.ok().json();
            let is_denial =
                |entry: &AuditEntry| entry.principal == "reader" && entry.address == address;
            entries.iter().any(is_denial).then_some(())
        })
        .await;
    }
    let listed = json!({});
    assert!(!sqs(&reader, "ListQueues", &listed).await.body.contains("s.fifo"));
}

/// Only the broker that has started a session knows it.
async fn check_console_session(brokers @ [_, issuer, _]: [&Broker; 3]) {
    let cookie = sign_in(issuer).await;
    // A load balancer has one host name.
    let host = issuer.connection().http.clone().unwrap();
    for broker in brokers {
        let page = http(broker, "GET /topics", &[("host", &host), ("cookie", &cookie)], b"").await;
        assert_eq!(page.status, 200, "{page:?}");
        assert!(["t0", "t1"].iter().all(|topic| page.body.contains(&format!("/topics/{topic}"))));
    }
    let overview = http(issuer, "GET /", &[("host", &host), ("cookie", &cookie)], b"").await;
    assert!(overview.body.contains("Log, in the cluster"), "{overview:?}");
}

async fn check_kafka([first, owner, standby]: [&Broker; 3]) {
    let mut relayed = Connection::authenticated(standby, "").await;
    assert_eq!(relayed.produce("t0", &kafka::record("v", &[])).await, 0);
    let topics = fields().i32(1).string("bodies");
    let mut controller = Connection::authenticated(first, "").await;
    let response = controller.call(Api::DeleteTopics, 1, &topics.clone().i32(0)).await;
    assert_eq!(response.slice(4 + topics.0.len()..).get_i16(), 0);
    owner.run("topic describe bodies").await.rejected(1, "does not exist");

    let response = relayed.call(Api::DeleteTopics, 1, &fields().i32(1).string("t0").i32(0)).await;
    assert_eq!(response.slice(4 + 4 + 2 + "t0".len()..).get_i16(), 0);
    let entries: Vec<AuditEntry> = first.run("audit -o json").await.ok().json();
    let address_of = |resource: &str| {
        let is_deletion =
            |entry: &&AuditEntry| entry.operation == "topic.delete" && entry.resource == resource;
        entries.iter().find(is_deletion).map(|entry| entry.address.clone())
    };
    for (resource, connection) in [("topic bodies", controller), ("topic t0", relayed)] {
        assert_eq!(address_of(resource), Some(connection.0.local_addr().unwrap().to_string()));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_owner_verifies_signatures_and_the_transport_of_the_client() {
    let secrets = DataDir::new();
    let key = secrets.write_secret("key", "0123456789abcdef".repeat(4));
    let key = ["--secrets-key", key.to_str().unwrap()];
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    cluster.add(0, &DataDir::new(), &key).await;
    let secret = secrets.write_secret("webhook", "secret");
    cluster.brokers[&0].run("topic create hooks").await.ok();
    let alter = format!("topic alter hooks --webhook-secret shopify:file:{}", secret.display());
    cluster.brokers[&0].run(&alter).await.ok();
    cluster.add(1, &DataDir::new(), &[key[0], key[1], "--http-behind-proxy"]).await;
    let standby = &cluster.brokers[&1];

    let signature = BASE64_STANDARD.encode(hmac_sha256(b"secret", "{}"));
    let deliver = async |host: &str, body: &[u8]| {
        let headers = [
            ("host", host),
            ("x-shopify-hmac-sha256", signature.as_str()),
            ("x-shopify-webhook-id", "1"),
            ("x-shopify-topic", "orders/create"),
        ];
        http(standby, "POST /topics/hooks/records", &headers, body).await
    };
    assert_eq!(deliver("localhost", b"{}").await.status, 200);
    deliver("localhost", b"[]").await.rejected(401, "invalid signature");
    // Only the standby trusts a proxy, and the link's own encryption does not count as the client's.
    deliver("example.com", b"{}").await.rejected(403, "is not allowed on a loopback address");
    assert_eq!(cluster.brokers[&0].values("hooks").await, ["{}"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_broker_without_a_shard_applies_its_own_console_mode() {
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 1).await;
    cluster.brokers[&0].run("topic create t").await.ok();
    cluster.add(1, &DataDir::new(), &["--console", "read-only"]).await;
    cluster.add(2, &DataDir::new(), &["--console", "off"]).await;
    let bearer = format!("Bearer {}", cluster.brokers[&0].token());
    let headers =
        [("authorization", bearer.as_str()), ("content-type", "application/x-www-form-urlencoded")];
    let produce = async |number| {
        http(&cluster.brokers[&number], "POST /topics/t", &headers, b"key=&value=1").await
    };
    produce(1).await.rejected(403, "read-only");
    produce(2).await.rejected(404, "path not found");
    assert_eq!(produce(0).await.status, 303);
    assert_eq!(cluster.brokers[&0].values("t").await, ["1"]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_waits_for_a_failover_unless_the_failed_owner_had_accepted_it() {
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 2).await;
    cluster.brokers[&0].run("topic create t").await.ok();
    cluster.brokers[&0].run("queue create q --on t").await.ok();
    let owner = cluster.brokers.remove(&cluster.owner().await).unwrap();
    let standby = cluster.brokers.values().next().unwrap();

    let accepted = post_to_queue(standby, "q/receive?wait=30s");
    let later = async {
        until("the owner has accepted the poll", async || {
            // A broker without a shard needs no token for this.
            (metric(standby, FORWARDED).await == 1).then_some(())
        })
        .await;
        owner.kill().await;
        // On a busy machine, the failover can take longer than a request waits.
        until("the next owner stores the record", async || {
            let response = request(standby, standby, "POST /topics/t/records", b"once").await;
            assert!([200, 503].contains(&response.status), "{response:?}");
            (response.status == 200).then_some(())
        })
        .await;
    };
    let (accepted, ()) = tokio::join!(accepted, later);
    // A retry would have leased the record.
    accepted.rejected(500, "may or may not have taken effect");
    assert_eq!(standby.values("t").await, ["once"]);
}

#[tokio::test]
async fn a_request_for_an_unreachable_owner_fails_without_an_effect() {
    let mut cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 0).await;
    // It listens on another address.
    cluster.add(0, &DataDir::new(), &["--advertise", "127.0.0.9"]).await;
    cluster.brokers[&0].run("topic create t").await.ok();
    cluster.add(1, &DataDir::new(), &[]).await;
    let standby = &cluster.brokers[&1];
    let send = json!({"QueueUrl": "q", "MessageBody": "m"});
    let (produced, sent) = tokio::join!(
        request(standby, standby, "POST /topics/t/records", b"x"),
        sqs(standby, "SendMessage", &send)
    );
    produced.rejected(503, "cannot reach broker");
    sent.rejected(503, "cannot reach broker");
    assert!(sent.head.contains("x-amzn-query-error"), "{sent:?}");
    assert!(cluster.brokers[&0].values("t").await.is_empty());
}

/// The address that the only broker of a cluster has published in its heartbeat.
async fn published_address(store: &ObjectStore) -> BrokerAddress {
    let directory = Path::new(store.url().strip_prefix("file://").unwrap()).join("brokers");
    until("the heartbeat can be read", async || {
        let path = std::fs::read_dir(&directory).ok()?.next()?.ok()?.path();
        let heartbeat: Value = serde_json::from_slice(&std::fs::read(path).ok()?).ok()?;
        let address: BrokerAddress =
            serde_json::from_value(heartbeat["member"]["address"].clone()).ok()?;
        address.link.is_some().then_some(address)
    })
    .await
}

#[tokio::test]
async fn neither_a_token_nor_the_content_of_the_store_opens_a_link() {
    let cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 1).await;
    let address = published_address(&cluster.store).await;
    let open = async |secret: &str, address: BrokerAddress| {
        let endpoint = quinn::Endpoint::client("127.0.0.1:0".parse().unwrap()).unwrap();
        let broker = BrokerView {
            id: 1,
            address,
            shards: BTreeSet::new(),
            is_leaving: false,
            is_drained: false,
            is_suspect: false,
            is_self: false,
        };
        let links = QuicLinks::new(endpoint, secret.to_owned());
        within("the link is closed", links.open(&broker, Traffic::Clients))
            .await
            .err()
            .unwrap()
            .to_string()
    };
    let link = address.link.clone().unwrap();
    for secret in [cluster.brokers[&0].token(), &link.secret_hash, ""] {
        let error = open(secret, address.clone()).await;
        assert!(error.contains("unknown link secret"), "{error}");
    }
    // The secret is not sent to a server with another certificate, not even the one for clients.
    let mut other = address.clone();
    other.link.as_mut().unwrap().fingerprint = address.fingerprint;
    let error = open("", other).await;
    assert!(error.contains("certificate"), "{error}");
}
