//! Outbound HTTP: webhooks and module requests.

use std::io::Read as _;
use std::time::Duration;

use flate2::Compression;
use flate2::read::GzEncoder;
use logmill_client::World;
use logmill_tests::{Broker, Received, Receiver, Reply, Setup, guest, http, read_all, text};
use serde_json::{Value, json};

use crate::PROGRAM;

async fn webhook(broker: &Broker, receiver: &Receiver, flags: &str) -> Value {
    let url = receiver.url("/hook");
    let line = format!("webhook create w --on in --url {url} --allow-private -o json {flags}");
    broker.run(&line).await.ok().json_line()
}

fn bodies(received: &[Received]) -> Vec<&str> {
    received.iter().map(|request| request.body.as_str()).collect()
}

#[tokio::test]
async fn a_webhook_sends_each_record_signed_until_it_is_accepted() {
    let receiver = Receiver::start(|request, before| match (request.body.as_str(), before) {
        ("busy", 0) => Reply::Status(429, "retry-after: 1\r\n", String::new()),
        ("gone", 0) => Reply::Status(410, "", "no such hook".to_owned()),
        ("reset", 0) => Reply::Reset,
        ("moved", 0) => Reply::Status(307, "location: http://169.254.169.254/\r\n", String::new()),
        ("broken", 0) => Reply::status(500),
        _ => Reply::status(200),
    })
    .await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let created = webhook(&broker, &receiver, "--backoff fixed:10ms").await;
    assert!(created["secret"].as_str().unwrap().starts_with("whsec_"), "{created}");
    let values = ["busy", "gone", "reset", "moved", "broken", "fine"];
    for value in values {
        broker.run(&format!("produce in {value} --key {value}")).await.ok();
    }
    let described =
        broker.described("w", |status| status.counts.done + status.counts.dead_lettered == 6).await;
    assert_eq!((described.counts.done, described.counts.dead_lettered), (5, 1));
    let received = receiver.received(10).await;
    for value in values {
        let own: Vec<&Received> = received.iter().filter(|request| request.body == value).collect();
        let expected = if matches!(value, "gone" | "fine") { 1 } else { 2 };
        assert_eq!(own.len(), expected, "{value}");
        assert!(own.iter().all(|request| request.key() == own[0].key()), "one key: {own:?}");
        assert!(own[0].headers["webhook-signature"].starts_with("v1,"), "{own:?}");
        assert_eq!(own[0].target, "POST /hook");
        if value == "busy" {
            assert!(own[1].at - own[0].at >= Duration::from_secs(1));
        }
    }

    // The dead letter has the reason, and can be redriven.
    let dead: Value = broker.run("dlq show w -o json").await.ok().json_line();
    assert_eq!((&dead["value"], &dead["dlq"]["reason"]), (&json!("gone"), &json!("rejected")));
    assert_eq!(dead["dlq"]["detail"], "the receiver responded with 410: no such hook");
    broker.run("dlq redrive w").await.ok();
    assert_eq!(receiver.received(11).await[10].body, "gone");

    let listed: Value = broker.run("webhook ls -o json").await.ok().json_line();
    assert!(!listed.to_string().contains("secret"), "{listed}");
    let rotated: Value = broker.run("webhook rotate w -o json").await.ok().json_line();
    assert_ne!(rotated["secret"], created["secret"]);
    broker.run("produce in after").await.ok();
    let signatures = &receiver.received(12).await[11].headers["webhook-signature"];
    assert_eq!(signatures.split(' ').count(), 2, "both secrets: {signatures}");
    broker.run("webhook delete w --yes").await.ok();
    assert_eq!(broker.run("webhook ls -o json").await.ok().stdout, "");
}

#[tokio::test]
async fn a_webhook_applies_its_filter_and_rejects_private_addresses_by_default() {
    let receiver = Receiver::start(|_, _| Reply::status(204)).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    for (line, code, message) in [
        ("create x --on in --url ftp://example.com/", 1, "scheme must be http or https"),
        ("create x --on in --url http://u:pw@example.com/", 1, "user name or password"),
        ("create x --on in --url http://127.0.0.1:1/", 1, "--allow-private"),
        ("create x --on in --url http://localhost/", 1, "is not a public address"),
        ("create x --on in --url http://example.com/ --filter f", 1, "f does not exist"),
        ("create x --on in --url http://example.com/ --order none", 2, "partition or key"),
        ("create x --url http://example.com/", 2, "--on"),
        ("rotate x", 1, "x does not exist"),
    ] {
        broker.run(&format!("webhook {line}")).await.rejected(code, message);
    }
    let component = guest("scripted").await;
    broker.deploy("f", World::Filter, &component, "--on in --config keep=keep").await;
    webhook(&broker, &receiver, "--filter f").await;
    for value in ["1 keep", "2 drop", "3 keep", "4 fail", "5 keep"] {
        broker.logmill(&["produce", "in", value]).await.ok();
    }
    let received = receiver.received(3).await;
    assert_eq!(bodies(&received), ["1 keep", "3 keep", "5 keep"]);
    broker.described("w", |status| (status.counts.done, status.counts.dropped) == (3, 1)).await;
    broker.run("module delete w --yes").await.ok();
}

#[tokio::test]
async fn a_webhook_sends_the_records_for_which_its_expression_is_true() {
    let receiver = Receiver::start(|_, _| Reply::status(204)).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let bad = "webhook create x --on in --url http://example.com/ --where value.";
    broker.run(bad).await.rejected(1, "expression");
    webhook(&broker, &receiver, "--where value.total>10").await;
    for total in [5, 20, 7, 30] {
        broker.run(&format!("produce in {{\"total\":{total}}}")).await.ok();
    }
    assert_eq!(bodies(&receiver.received(2).await), ["{\"total\":20}", "{\"total\":30}"]);
    broker.described("w", |status| (status.counts.done, status.counts.dropped) == (2, 2)).await;
}

#[tokio::test]
async fn a_full_dead_letter_topic_causes_no_duplicate_requests() {
    let status_for = |body: &str| if body == "bad" { 410 } else { 200 };
    let receiver =
        Receiver::start(move |request, _| Reply::status(status_for(&request.body))).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.run("topic create w.dlq --retention-bytes 300 --on-full reject").await.ok();
    broker.logmill(&["produce", "w.dlq", &"x".repeat(400)]).await.ok();
    webhook(&broker, &receiver, "--order key").await;
    for value in ["bad", "a", "b", "c"] {
        broker.run(&format!("produce in {value} --key {value}")).await.ok();
    }
    let described = broker.described("w", |status| status.counts.done == 3).await;
    let waiting = described.lanes[0].waiting.clone().unwrap_or_default();
    assert!(waiting.contains("topic w.dlq is full"), "{waiting}");
    broker.run("topic alter w.dlq --retention-bytes 1MiB").await.ok();
    broker.described("w", |status| status.counts.dead_lettered == 1).await;
    let received = receiver.received(4).await;
    let accepted: Vec<_> = bodies(&received).into_iter().filter(|body| *body != "bad").collect();
    assert_eq!(accepted, ["a", "b", "c"]);
}

#[tokio::test]
async fn retry_after_cannot_shorten_the_backoff() {
    let receiver = Receiver::start(|_, before| match before {
        0 => Reply::Status(429, "retry-after: 0\r\n", String::new()),
        _ => Reply::status(200),
    })
    .await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    webhook(&broker, &receiver, "--backoff fixed:500ms").await;
    broker.run("produce in a").await.ok();
    let received = receiver.received(2).await;
    assert!(received[1].at - received[0].at > Duration::from_millis(400));
}

/// A broker with the consumer `c`, which may send to the receiver.
async fn consumer(receiver: &Receiver) -> Broker {
    let variables = vec![("SHOP_TOKEN".to_owned(), "hunter2".to_owned())];
    let broker = Broker::start_with(PROGRAM, Setup { variables, ..Setup::default() }).await;
    broker.create_topic("in", 1).await;
    let host = receiver.address;
    let flags = format!(
        "--on in --out out --max-attempts 1 --allow-private --allow-http {host} --http-repeat {host}=header:Idempotency-Key,24h --secret token=env:SHOP_TOKEN"
    );
    broker.deploy("c", World::Consumer, &guest("stateful").await, &flags).await;
    broker
}

#[tokio::test]
async fn a_module_sends_requests_to_granted_hosts_and_gets_the_responses_of_its_calls() {
    let receiver = Receiver::start(|request, before| match request.body.split(' ').next() {
        Some("2") if before == 0 => Reply::Status(422, "", "bad order".to_owned()),
        _ => Reply::Status(200, "content-type: text/plain\r\n", format!("got {}", request.body)),
    })
    .await;
    let broker = consumer(&receiver).await;
    let url = receiver.url("/orders");
    for value in
        [format!("1 http {url} out"), format!("2 http {url}"), "3 http http://a.com/".into()]
    {
        broker.logmill(&["produce", "in", &value, "--key", "k"]).await.ok();
    }
    let described = broker
        .described("c", |status| {
            let requests = status.requests.clone().unwrap_or_default();
            (requests.calls.made, requests.dead_lettered, status.counts.dead_lettered) == (1, 1, 1)
        })
        .await;
    let shown = format!("{described:?} {}", broker.run("module describe c").await.ok().stdout);
    assert!(!shown.contains("hunter2") && shown.contains("env:SHOP_TOKEN"), "{shown}");
    let received = receiver.received(2).await;
    assert_eq!(received[0].headers["authorization"], "Bearer hunter2");
    assert_eq!(received[0].target, "POST /orders");
    let responses = read_all(&broker.client().await, "out").await;
    assert_eq!(responses.len(), 1);
    let record = &responses[0].record;
    assert_eq!(text(record), format!("got 1 http {url} out"));
    assert_eq!(record.header("status").unwrap(), "200");

    // Both failures are dead letters of the deployment; only the request is sent again.
    let dead: Vec<Value> = broker.run("dlq show c -o json").await.ok().json();
    let with_reason =
        |reason: &str| dead.iter().find(|entry| entry["dlq"]["reason"] == reason).unwrap();
    let detail = with_reason("not-granted")["dlq"]["detail"].as_str().unwrap();
    assert!(detail.contains("a.com:80 is not granted; deploy with --allow-http"), "{detail}");
    let rejected = with_reason("rejected");
    assert_eq!(rejected["dlq"]["detail"], "the receiver responded with 422: bad order");
    assert_eq!(rejected["dlq"]["source"]["topic"], "_requests");
    assert!(rejected["headers"].to_string().contains(&url), "{rejected}");
    broker.run("dlq redrive c --reason rejected").await.ok();
    let received = receiver.received(3).await;
    assert_eq!((&received[2].body, received[2].key()), (&received[1].body, received[1].key()));

    // A replay sends nothing.
    broker.run("replay c --from earliest --to 1").await.ok();
    broker.run("replay c --from earliest --to 1 --shadow").await.ok();
    broker
        .described("c", |status| status.requests.as_ref().is_some_and(|counts| counts.sent == 1))
        .await;
    assert_eq!(receiver.received(3).await.len(), 3);
}

#[tokio::test]
async fn a_handler_gets_a_compressed_response_decompressed_and_masked() {
    let mut body = Vec::new();
    let mut encoder = GzEncoder::new(&b"got hunter%32"[..], Compression::fast());
    encoder.read_to_end(&mut body).unwrap();
    let reply = Reply::Binary("content-encoding: gzip\r\n", body);
    let receiver = Receiver::start(move |_, _| reply.clone()).await;
    let broker = consumer(&receiver).await;
    broker.produce("in", &[format!("1 http {} out", receiver.url("/"))]).await;
    broker.settled("c").await;
    assert_eq!(broker.values("out").await, ["got *********"]);
}

#[tokio::test]
async fn a_shutdown_finishes_the_running_requests() {
    let receiver = Receiver::start(|request, _| match request.body.as_str() {
        "slow" => Reply::Late(Duration::from_secs(2), String::new()),
        _ => Reply::status(200),
    })
    .await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    webhook(&broker, &receiver, "--order partition").await;
    broker.produce("in", &["slow", "next"]).await;
    receiver.received(1).await;
    let (status, _, data) = broker.terminate().await;
    assert!(status.success(), "{status}");

    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.described("w", |status| status.counts.done == 2).await;
    assert_eq!(bodies(&receiver.received(2).await), ["slow", "next"]);
}

#[tokio::test]
async fn failing_requests_of_a_module_do_not_block_other_keys() {
    let status_for = |body: &str| if body.starts_with("bad") { 500 } else { 200 };
    let receiver =
        Receiver::start(move |request, _| Reply::status(status_for(&request.body))).await;
    let broker = consumer(&receiver).await;
    let url = receiver.url("/");
    for key in ["a", "b", "c", "d", "e"] {
        broker.logmill(&["produce", "in", &format!("bad http {url}"), "--key", key]).await.ok();
    }
    receiver.received(5).await;
    broker.logmill(&["produce", "in", &format!("good http {url}"), "--key", "f"]).await.ok();
    broker
        .described("c", |status| status.requests.as_ref().is_some_and(|counts| counts.sent == 1))
        .await;
}

#[tokio::test]
async fn failing_records_of_one_partition_do_not_block_another() {
    let status_for = |body: &str| if body == "bad" { 500 } else { 200 };
    let receiver =
        Receiver::start(move |request, _| Reply::status(status_for(&request.body))).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 2).await;
    webhook(&broker, &receiver, "--backoff fixed:10ms --max-attempts 1000").await;
    broker.run("produce in bad --partition 0").await.ok();
    broker.described("w", |status| status.counts.retried >= 5).await;
    broker.run("produce in good --partition 1").await.ok();
    broker.described("w", |status| status.counts.done == 1).await;
}

#[tokio::test]
async fn grants_are_checked_at_deploy() {
    let broker = Broker::start(PROGRAM).await;
    let component = guest("stateful").await;
    for (flags, message) in [
        ("--allow-http a.com --secret t=env:NO_SUCH", "the broker has no variable NO_SUCH"),
        ("--allow-http a.com --secret t=file:/no/such", "file /no/such does not exist"),
        ("--allow-http a.com --secret t=hunter2", "use env:VARIABLE or file:PATH"),
    ] {
        let flags = format!("--on in {flags}");
        broker.try_deploy("c", World::Consumer, &component, &flags).await.rejected(1, message);
    }
}

#[tokio::test]
async fn traces_and_replays_show_the_requests_of_a_module() {
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let broker = super::identity::sender(World::Consumer, &receiver).await;
    let url = receiver.url("/charge");
    broker.produce("in", &[format!("1 http {url}")]).await;
    broker
        .described("m", |deployment| {
            deployment.requests.as_ref().is_some_and(|requests| requests.sent == 1)
        })
        .await;
    let trace = broker.run("trace in/0@0").await.ok().stdout;
    assert!(trace.contains(&format!("POST {url}")), "{trace}");
    let reader = broker.with_token("reader", "--allow consume").await;
    assert!(reader.run("trace in/0@0").await.ok().stdout.contains("made an HTTP request"));
    assert_eq!(broker.json::<Value>("replay m --from earliest").await["differences"], 0);

    let flags = "--config query=?v2 --check-last 1h --yes";
    broker.deploy("m", World::Consumer, &guest("stateful").await, flags).await;
    for flags in ["", "--shadow", "--apply --yes"] {
        let shown = broker.run(&format!("replay m --from earliest {flags}")).await;
        for line in [format!("- POST {url} "), format!("+ POST {url}?v2 ")] {
            assert!(shown.stdout.contains(&line), "{shown}");
        }
    }
    // A changed request is not sent.
    assert_eq!(
        broker.request_corrections("m").await,
        ["retract", "add"].map(|kind| format!("{kind} 1 http {url}"))
    );
    broker.produce("in", &[format!("2 http {url}")]).await;
    assert_eq!(receiver.received(2).await[1].body, format!("2 http {url}"));
}

#[tokio::test]
async fn rotating_repairs_a_webhook_whose_secrets_key_is_lost() {
    let receiver = Receiver::start(|_, _| Reply::Status(200, "", String::new())).await;
    let broker = Broker::start(PROGRAM).await;
    webhook(&broker, &receiver, "").await;
    let data = broker.kill().await;
    std::fs::remove_file(data.path().join("server/secrets.key")).unwrap();
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.run("webhook rotate w").await.ok();
    broker
        .run("module rollback w --yes")
        .await
        .rejected(1, "cannot read the secrets of that version");
    broker.produce("in", &["sent"]).await;
    broker.described("w", |webhook| webhook.counts.done == 1).await;
}

#[tokio::test]
async fn the_filter_of_a_webhook_cannot_leave_its_topic() {
    let receiver = Receiver::start(|_, _| Reply::status(204)).await;
    let broker = Broker::start(PROGRAM).await;
    let module = guest("scripted").await;
    broker.deploy("f", World::Filter, &module, "--on other --config keep=keep").await;
    broker.deploy("f", World::Filter, &module, "--on other in").await;
    webhook(&broker, &receiver, "--filter f").await;
    let in_use = "a webhook uses filter f on topic in;";
    broker.run("module delete f --yes").await.rejected(1, in_use);
    broker.deploy("f", World::Filter, &module, "--on in --yes").await;
    broker.produce("in", &["1 keep"]).await;
    assert_eq!(bodies(&receiver.received(1).await), ["1 keep"]);
    broker.run("webhook delete w --yes").await.ok();
    broker.run("module delete f --yes").await.ok();
}

#[tokio::test]
async fn a_webhook_reports_that_it_waits_for_its_filter() {
    let receiver = Receiver::start(|_, _| Reply::status(204)).await;
    let broker = Broker::start(PROGRAM).await;
    broker.deploy("f", World::Filter, &guest("scripted").await, "--on in --config keep=keep").await;
    webhook(&broker, &receiver, "--filter f").await;
    broker.run("module pause f").await.ok();
    broker.produce("in", &["1 keep"]).await;
    let waiting = broker.describe("w").await.lanes.remove(0).waiting;
    assert_eq!(waiting.as_deref(), Some("filter not ready: deployment f is paused"));
    broker.run("module resume f").await.ok();
    assert_eq!(broker.settled("w").await.lanes[0].waiting, None);
}

const TRACE_PARENT: &str = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";

#[tokio::test]
async fn a_webhook_forwards_cloud_events_attributes_and_the_trace_context() {
    let receiver = Receiver::start(|_, _| Reply::status(204)).await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    webhook(&broker, &receiver, "").await;
    let headers = [
        ("ce-specversion", "1.0"),
        ("ce-id", "1"),
        ("ce-source", "/shop"),
        ("ce-type", "paid%20%E2%82%AC"),
        ("ce-partitionkey", "k"),
        ("content-type", "text/xml"),
        ("traceparent", TRACE_PARENT),
        ("tracestate", "a=1,b=2"),
    ];
    let bearer = format!("Bearer {}", broker.token());
    let posted = [&[("authorization", bearer.as_str())][..], &headers[..]].concat();
    assert_eq!(http(&broker, "POST /topics/in/records", &posted, b"<a/>").await.status, 200);
    let received = receiver.received(1).await;
    for (name, value) in headers {
        assert_eq!(received[0].headers[name], value, "{name}");
    }
}

#[tokio::test]
async fn requests_and_calls_continue_the_trace_of_their_record() {
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let broker = consumer(&receiver).await;
    let url = receiver.url("/orders");
    let parent = format!("traceparent={TRACE_PARENT}");
    for value in [format!("1 http {url}"), format!("2 http {url} out")] {
        let headers = ["--header", parent.as_str(), "--header", "tracestate=a=1"];
        broker.logmill(&[&["produce", "in", value.as_str()][..], &headers[..]].concat()).await.ok();
    }
    for request in receiver.received(2).await {
        assert_eq!(request.headers["traceparent"], TRACE_PARENT, "{}", request.body);
        assert_eq!(request.headers["tracestate"], "a=1", "{}", request.body);
    }
}

/// The flag for the secret header `x-key`, with the value in a file.
fn secret_header(broker: &Broker, value: &str) -> String {
    let file = broker.data().write_secret("header", format!("{value}\n"));
    format!("--header x-key=file:{}", file.display())
}

#[tokio::test]
async fn a_webhook_sends_its_headers_and_never_reveals_the_secret_ones() {
    let echo = |request: &Received, _: usize| {
        let token = request.headers["authorization"].trim_start_matches("Bearer ");
        Reply::Status(401, "", format!("bad token {token}"))
    };
    let receiver = Receiver::start(echo).await;
    let broker = Broker::start(PROGRAM).await;
    let file = broker.data().write_secret("token", "hunter2\n");
    let secret = format!("Authorization: Bearer file:{}", file.display());
    let url = receiver.url("/");
    let line = format!("webhook create w --on in --url {url} --allow-private --header X-Tenant=eu");
    let arguments: Vec<_> = line.split(' ').chain(["--header", secret.as_str()]).collect();
    broker.logmill(&arguments).await.ok();
    broker.run("webhook rotate w").await.ok();
    broker.produce("in", &["a"]).await;
    let received = receiver.received(1).await;
    assert_eq!(received[0].headers["x-tenant"], "eu");
    assert_eq!(received[0].headers["authorization"], "Bearer hunter2");
    broker.described("w", |status| status.counts.dead_lettered == 1).await;
    let mut shown = broker.stderr();
    for line in ["webhook ls", "module versions w", "module logs w", "dlq show w", "audit"] {
        shown += &broker.run(&format!("{line} -o json")).await.ok().stdout;
    }
    assert!(!shown.contains("hunter2") && !shown.contains("sealed"), "{shown}");
    assert!(shown.contains("bad token *******") && shown.contains("x-tenant"), "{shown}");
}

#[tokio::test]
async fn invalid_webhook_headers_are_rejected() {
    let broker = Broker::start(PROGRAM).await;
    for (flags, code, message) in [
        ("--header host=a", 1, "header host is set by the broker"),
        ("--header a=1 --header A=2", 1, "header a is specified twice"),
        ("--header a=env:NO_SUCH", 1, "the variable NO_SUCH is not set"),
        ("--header a", 2, "must be NAME=VALUE"),
    ] {
        let line = format!("webhook create w --on in --url https://example.com/ {flags}");
        broker.run(&line).await.rejected(code, message);
    }
}

#[tokio::test]
async fn only_an_admin_gives_a_host_a_secret_header() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let header = secret_header(&broker, "hunter2");
    let deployer = broker.with_token("deployer", "--allow deploy").await;
    let create = format!("webhook create w --on in --url https://example.com/ {header}");
    deployer.run(&create).await.rejected(1, "lacks the admin right");
    broker.run(&create).await.ok();
    for (command, yes) in [("rotate", ""), ("alter", " --yes")] {
        broker.run(&format!("webhook alter w {header}")).await.ok();
        deployer.run(&format!("webhook {command} w --header x-tenant={command}")).await.ok();
        let set_secret = format!("webhook {command} w {header}");
        deployer.run(&set_secret).await.rejected(1, "lacks the admin right");
        deployer.run(&format!("webhook {command} w --remove-header x-key{yes}")).await.ok();
    }
    deployer.run("webhook alter w").await.rejected(2, "--header or --remove-header");
    deployer.run("module rollback w --yes").await.rejected(1, "lacks the admin right");
}

#[tokio::test]
async fn a_waiting_record_is_sent_to_the_new_url_of_a_webhook() {
    let old = Receiver::start(|_, _| Reply::status(500)).await;
    let new = Receiver::start(|_, _| Reply::status(200)).await;
    let broker = Broker::start(PROGRAM).await;
    let flags = "--allow-private --backoff fixed:100ms --max-attempts 10000";
    broker.run(&format!("webhook create w --on in --url {} {flags}", old.url("/"))).await.ok();
    broker.produce("in", &["a"]).await;
    old.received(1).await;
    let alter = format!("webhook alter w --url {}", new.url("/"));
    broker.run(&alter).await.rejected(1, "not a public address");
    broker.run(&format!("{alter} --allow-private")).await.ok();
    assert_eq!(new.received(1).await[0].body, "a");
}

#[tokio::test]
async fn a_new_host_inherits_neither_secret_headers_nor_private_access() {
    let broker = Broker::start(PROGRAM).await;
    let header = secret_header(&broker, "hunter2");
    let flags = format!("--url https://example.com/ --allow-private {header}");
    broker.run(&format!("webhook create w --on in {flags}")).await.ok();
    let deployer = broker.with_token("deployer", "--allow deploy").await;
    let alter = "webhook alter w --url https://other.example/";
    broker.run(alter).await.rejected(1, "(x-key) are bound to");
    let private = format!("{alter} --remove-header x-key --allow-private");
    deployer.run(&private).await.rejected(1, "lacks the admin right");
    deployer.run(&format!("{alter} --remove-header x-key --yes")).await.ok();
    let described = broker.admin().await.deployment("w".parse().unwrap()).await.unwrap();
    let settings = described.settings.webhook().unwrap();
    assert_eq!(settings.url, "https://other.example/");
    assert!(!settings.allow_private && settings.secret_headers.is_empty(), "{settings:?}");
    broker.run("module rollback w").await.rejected(2, "to the URL of version 1");
}

#[tokio::test]
async fn the_selection_and_retries_of_a_webhook_can_be_changed() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("webhook create w --on in --url https://example.com/").await.ok();
    let alter = "webhook alter w --where value.n>1 --max-attempts 3 --backoff fixed:1s";
    broker.run(alter).await.rejected(2, "drop the waiting records");
    let altered = broker.run(&format!("{alter} --yes -o json")).await.ok();
    for setting in ["where", "max_attempts", "backoff"] {
        assert!(altered.stdout.contains(setting), "{altered}");
    }
    broker
        .run("webhook alter w --remove-filter --header x-key=1 --url https://example.com/v2")
        .await
        .ok();
    broker.run("module rollback w").await.rejected(2, "version 2, and replace the selection");
}

#[tokio::test]
async fn one_rotation_restores_the_secret_headers_after_the_secrets_key_is_lost() {
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let broker = Broker::start(PROGRAM).await;
    let flags = format!("--header x-tenant=eu {}", secret_header(&broker, "old"));
    webhook(&broker, &receiver, &flags).await;
    broker.run("webhook rotate w").await.ok();
    let data = broker.kill().await;
    std::fs::remove_file(data.path().join("server/secrets.key")).unwrap();
    let broker = Broker::start_on(PROGRAM, &data).await;
    broker.produce("in", &["sent"]).await;
    let names_repair = |reason: &String| reason.contains("logmill webhook rotate w");
    broker.described("w", |webhook| webhook.reason.as_ref().is_some_and(names_repair)).await;
    let alter = format!("webhook alter w {}", secret_header(&broker, "new"));
    broker.run(&alter).await.rejected(1, "cannot decrypt the signing secret of w");
    broker.run("webhook rotate w").await.rejected(1, "--header x-key=env:VARIABLE");
    broker.run(&format!("webhook rotate w {}", secret_header(&broker, "new"))).await.ok();
    let received = receiver.received(1).await;
    assert_eq!(received[0].headers["x-key"], "new");
    assert_eq!(received[0].headers["x-tenant"], "eu");
}

#[tokio::test]
async fn a_webhook_sends_through_the_egress_proxy() {
    // It accepts the tunnel, and then responds as the target.
    let proxy = Receiver::start(|_, _| Reply::status(200)).await;
    let flags = vec!["--egress-proxy".to_owned(), proxy.url("")];
    let broker = Broker::start_with(PROGRAM, Setup { flags, ..Setup::default() }).await;
    broker.run("webhook create w --on in --url http://1.1.1.1:8080/hook").await.ok();
    broker.produce("in", &["a"]).await;
    broker.described("w", |status| status.counts.done == 1).await;
    let received = proxy.received(2).await;
    assert_eq!(received[0].target, "CONNECT 1.1.1.1:8080");
    assert_eq!((received[1].target.as_str(), received[1].body.as_str()), ("POST /hook", "a"));
}
