//! The HTTP API: plain records, CloudEvents, signed webhooks, and invalid or hostile requests.

use logmill_tests::golden::hmac_sha256;
use logmill_tests::{Broker, DataDir, HttpResponse, Setup, example, get, http, until, within};
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;

use crate::PROGRAM;

/// Sends a request with the broker's own token.
async fn send(
    broker: &Broker,
    request: &str,
    headers: &[(&str, &str)],
    body: &str,
) -> HttpResponse {
    let token = format!("Bearer {}", broker.token());
    let headers = [&[("authorization", token.as_str())], headers].concat();
    http(broker, request, &headers, body.as_bytes()).await
}

#[tokio::test]
async fn records_round_trip_in_the_same_format_as_the_cli() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 2).await;
    let post = "POST /topics/t/records";
    let one = send(&broker, &format!("{post}?key=k&header=a=b"), &[], "hello").await;
    let one: Value = one.json(200).remove(0);
    assert_eq!(
        (&one["topic"], &one["offset"], &one["duplicate"]),
        (&json!("t"), &json!(0), &json!(false))
    );
    let partition = &one["partition"];
    let read = format!("GET /topics/t/records?partition={partition}");
    let found = send(&broker, &read, &[], "").await;
    assert!(found.head.contains("logmill-next-offset: 1"), "{found:?}");
    let found: Vec<Value> = found.json(200);
    let printed = broker.run("consume t -o json").await.ok().json::<Value>();
    assert_eq!(found, printed);
    assert_eq!(found[0]["headers"], json!([["a", "b"]]));
    // Consumed records can be produced again as they are.
    let lines = format!("{}\n{{\"value\":null,\"key\":\"k\"}}", found[0]);
    let ndjson = ("content-type", "application/x-ndjson");
    let summary = send(&broker, post, &[ndjson], &lines).await.json::<Value>(200).remove(0);
    assert_eq!(summary, json!({"topic": "t", "records": 2, "duplicates": 0}));
    let rest = send(&broker, &format!("{read}&from=1&max=1"), &[], "").await.json::<Value>(200);
    assert_eq!((rest.len(), &rest[0]["value"], &rest[0]["key"]), (1, &json!("hello"), &json!("k")));
    let event = r#"{"specversion":"1.0","id":"1","source":"/s","type":"t","data":{"x":1}}"#;
    let structured = ("content-type", "application/cloudevents+json");
    let placed = send(&broker, &format!("{post}?partition=1"), &[structured], event).await;
    assert_eq!(placed.json::<Value>(200)[0]["partition"], 1);
    let last = send(&broker, "GET /topics/t/records?partition=1&from=-1m", &[], "").await;
    let last = last.json::<Value>(200).pop().unwrap();
    assert_eq!(last["value"], r#"{"x":1}"#);
    assert!(last["headers"].as_array().unwrap().contains(&json!(["ce_type", "t"])), "{last}");
}

#[tokio::test]
async fn a_request_needs_a_token_with_the_permission() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("orders", 1).await;
    broker.create_topic("bills", 1).await;
    let created: Value = broker.json("token create shop --allow produce --topic orders").await;
    let token = format!("Bearer {}", created["token"].as_str().unwrap());
    let with = |token| vec![("authorization", token)];
    let post = |topic: &str| format!("POST /topics/{topic}/records");
    for (token, request, status, message) in [
        (with(token.as_str()), post("orders"), 200, "offset"),
        (with(token.as_str()), post("bills"), 403, "produce"),
        (with(token.as_str()), "GET /topics/orders/records".to_owned(), 403, "consume"),
        (with("Bearer wrong"), post("orders"), 401, "unknown token"),
        (with("Basic eDp4"), post("orders"), 401, "Bearer TOKEN"),
        (Vec::new(), post("orders"), 401, "requires a token"),
        (Vec::new(), "GET /topics/orders/records".to_owned(), 401, "requires a token"),
        // An unauthenticated client cannot learn which topics exist.
        (Vec::new(), post("none"), 401, "requires a token"),
    ] {
        http(&broker, &request, &token, b"v").await.rejected(status, message);
    }
    broker.run("token revoke shop --yes").await.ok();
    let revoked = http(&broker, &post("orders"), &with(&token), b"v").await;
    revoked.rejected(401, "unknown token");
}

#[tokio::test]
async fn foreign_origins_and_hosts_are_rejected() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let address = broker.connection().http.clone().unwrap();
    let own = format!("http://{address}");
    let post = "POST /topics/t/records";
    send(&broker, post, &[("origin", &own)], "v").await.rejected(200, "offset");
    send(&broker, post, &[("origin", "http://evil.example")], "v").await.rejected(403, "web page");
    send(&broker, post, &[("origin", "null")], "v").await.rejected(403, "web page");
    let rebound = send(&broker, post, &[("host", "evil.example:7461")], "v").await;
    rebound.rejected(403, "evil.example");
    // Monitors may use any name.
    let health = http(&broker, "GET /healthz", &[("host", "broker.example")], b"").await;
    assert_eq!(health.status, 200);
    assert_eq!(broker.values("t").await.len(), 1);
}

#[tokio::test]
async fn bad_requests_get_actionable_errors() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 2).await;
    let post = "POST /topics/t/records";
    for (request, body, status, message) in [
        ("POST /topics/none/records", "v", 404, "logmill topic create none"),
        ("POST /topics/_catalog/records", "v", 400, "_catalog"),
        ("POST /topics/t/records?partition=9", "v", 404, "partitions 0 to 1"),
        ("POST /topics/t/records?header=logmill-x=1", "v", 400, "reserved"),
        ("GET /topics/t/records", "", 400, "partition=0"),
        ("GET /topics/t/records?partition=0&from=7", "", 416, "out of range"),
        ("GET /topics/t/records?partition=0&from=x", "", 400, "position"),
        ("GET /nothing", "", 404, "/healthz"),
    ] {
        send(&broker, request, &[], body).await.rejected(status, message);
    }
    let ndjson = ("content-type", "application/x-ndjson");
    let lines = "{\"value\":\"1\"}\n{\"valve\":\"2\"}";
    send(&broker, post, &[ndjson], lines).await.rejected(400, "line 2");
    let huge = "x".repeat(1024 * 1024 + 1);
    send(&broker, post, &[], &huge).await.rejected(413, "the limit is");
    let oversized = send(&broker, post, &[("content-length", "99999999999")], "v").await;
    oversized.rejected(413, "the limit is");
    assert!(broker.values("t").await.is_empty(), "nothing was stored");
}

#[tokio::test]
async fn endless_bodies_and_stalled_clients_do_not_block_others() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    let address = broker.connection().http.clone().unwrap();
    let mut endless = TcpStream::connect(&address).await.unwrap();
    let token = broker.token();
    let head = format!(
        "POST /topics/t/records HTTP/1.1\r\nhost: {address}\r\nauthorization: Bearer {token}\r\ntransfer-encoding: chunked\r\n\r\n"
    );
    endless.write_all(head.as_bytes()).await.unwrap();
    let chunk = format!("10000\r\n{}\r\n", "x".repeat(0x10000));
    let (mut reader, mut writer) = endless.split();
    let mut response = [0; 12];
    let forever = async { while writer.write_all(chunk.as_bytes()).await.is_ok() {} };
    let rejected = async {
        tokio::select! {
            read = reader.read_exact(&mut response) => drop(read.unwrap()),
            () = async { forever.await; std::future::pending().await } => {}
        }
    };
    within("the endless body is rejected", rejected).await;
    assert_eq!(&response, b"HTTP/1.1 413");
    let mut silent = Vec::new();
    for _ in 0..100 {
        let mut stream = TcpStream::connect(&address).await.unwrap();
        let begin =
            format!("{}content-length: 1000\r\n\r\nx", "POST /topics/t/records HTTP/1.1\r\n");
        // This fails if the connection was evicted for newer ones.
        let _ = stream.write_all(begin.as_bytes()).await;
        silent.push(stream);
    }
    assert_eq!(get(&broker, "/readyz").await.0, 200);
    send(&broker, "POST /topics/t/records", &[], "v").await.rejected(200, "offset");
}

async fn deliver(broker: &Broker, line: &Value, key: &str) -> HttpResponse {
    let body = line["payload"].to_string();
    let signature = format!("sha256={:x}", hmac_sha256(key.as_bytes(), &body));
    let headers = [
        ("content-type", "application/json"),
        ("x-github-event", line["event"].as_str().unwrap()),
        ("x-github-delivery", line["delivery"].as_str().unwrap()),
        ("x-hub-signature-256", signature.as_str()),
    ];
    let post = "POST /topics/github.events/records?key-from=/repository/full_name";
    http(broker, post, &headers, body.as_bytes()).await
}

#[tokio::test]
async fn github_deliveries_need_only_a_signature_and_are_deduplicated() {
    let file = std::fs::read_to_string(example("data/github-webhooks.jsonl")).unwrap();
    let lines: Vec<Value> =
        file.lines().take(20).map(|line| serde_json::from_str(line).unwrap()).collect();
    let data = DataDir::new();
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.run("topic create github.events --dedupe-window 1h").await.ok();
    for advice in ["--webhook-secret", "project file"] {
        deliver(&broker, &lines[0], "s3cret").await.rejected(401, advice);
    }
    let secret = format!("github:file:{}", data.write_secret("secret", "s3cret\n").display());
    broker.run(&format!("topic alter github.events --webhook-secret {secret}")).await.ok();
    for line in &lines {
        assert_eq!(
            deliver(&broker, line, "s3cret").await.json::<Value>(200)[0]["duplicate"],
            false
        );
    }
    deliver(&broker, &lines[0], "guessed").await.rejected(401, "invalid signature");
    let broker = Broker::start_on(PROGRAM, &broker.kill().await).await;
    assert_eq!(
        deliver(&broker, &lines[0], "s3cret").await.json::<Value>(200)[0]["duplicate"],
        true
    );
    let stored = broker.run("consume github.events -o json").await.ok().json::<Value>();
    assert_eq!(stored.len(), lines.len());
    for (stored, line) in stored.iter().zip(&lines) {
        assert_eq!(stored["key"], line["payload"]["repository"]["full_name"]);
        assert_eq!(stored["headers"][0], json!(["event", line["event"]]));
        assert_eq!(stored["headers"][1], json!(["idempotency-key", line["delivery"]]));
    }
    let log = broker.run("topic describe github.events").await.ok();
    assert!(log.stdout.contains("github") && !log.stdout.contains("s3cret"), "{log}");
    // With another secrets key, signatures cannot be verified. The sender gets an error, and the
    // log has the cause.
    let data = broker.kill().await;
    std::fs::write(data.path().join("other.key"), "ab".repeat(32)).unwrap();
    let other = data.path().join("other.key");
    std::process::Command::new("chmod").arg("600").arg(&other).status().unwrap();
    let flags = vec!["--secrets-key".to_owned(), other.display().to_string()];
    let broker = Broker::start_with(PROGRAM, Setup { flags, ..Setup::on(&data) }).await;
    deliver(&broker, &lines[0], "s3cret").await.rejected(500, "see the broker's log");
    let is_logged = async || broker.stderr().contains("--secrets-key").then_some(());
    until("the cause is logged", is_logged).await;
}

#[tokio::test]
async fn an_idempotency_key_that_is_reused_for_another_record_is_rejected() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("topic create t --partitions 4 --dedupe-window 1h").await.ok();
    let key = [("idempotency-key", "payment-1")];
    for (query, is_duplicate) in [("key=ada", false), ("key=ada&header=attempt=2", true)] {
        let sent = send(&broker, &format!("POST /topics/t/records?{query}"), &key, "10").await;
        assert_eq!(sent.json::<Value>(200)[0]["duplicate"], is_duplicate);
    }
    for (query, value) in [("key=ada", "9999"), ("key=bob", "10"), ("key=ada&tombstone", "")] {
        let sent = send(&broker, &format!("POST /topics/t/records?{query}"), &key, value).await;
        sent.rejected(422, "was used for a record with another key or value");
    }
    let own_header = "POST /topics/t/records?header=idempotency-key=payment-1";
    assert_eq!(
        send(&broker, own_header, &[], "9999").await.json::<Value>(200)[0]["duplicate"],
        true
    );
    assert_eq!(broker.values("t").await, ["10"]);
}
