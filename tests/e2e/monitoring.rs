//! Health checks, metrics, signals and file permissions, for monitoring and supervisors.

use std::collections::BTreeSet;
use std::time::Duration;

use logmill_client::{ProducerOptions, SubscribeOptions, World};
use logmill_service::metrics::catalog;
use logmill_tests::kafka::Connection;
use logmill_tests::{
    Broker, Receiver, Reply, Setup, Terminal, get, guest, metric, scrape, sqs, until,
};
use serde_json::json;
use tokio::io::AsyncWriteExt as _;
use tokio::net::TcpStream;

use crate::PROGRAM;

#[tokio::test]
async fn health_readiness_and_metrics_are_served_over_http() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    broker.run("produce t v").await.ok();
    assert_eq!(get(&broker, "/healthz").await.0, 200);
    assert_eq!(get(&broker, "/readyz").await.0, 200);
    let (status, metrics) = get(&broker, "/metrics").await;
    assert_eq!(status, 200);
    assert!(metrics.contains(r#"logmill_received_records_total{protocol="quic"} 1"#), "{metrics}");
    assert!(metrics.contains("logmill_journal_syncs_total"), "{metrics}");
    assert_eq!(get(&broker, "/nothing").await.0, 404);
}

#[tokio::test]
async fn the_series_of_each_protocol_start_at_zero() {
    let broker = Broker::start(PROGRAM).await;
    let metrics = scrape(&broker).await;
    for protocol in ["quic", "http", "kafka", "sqs"] {
        for name in ["received_records_total", "sent_records_total", "ack_seconds_count"] {
            let series = format!("logmill_{name}{{protocol=\"{protocol}\"}} 0");
            assert!(metrics.lines().any(|line| line == series), "no {series} in {metrics}");
        }
    }
}

#[tokio::test]
async fn the_exposed_metrics_are_those_of_the_catalog() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.run("binding create big --on raw --out big --where value.price>800").await.ok();
    broker.produce("raw", &["{}"]).await;
    broker.run("consume raw --group g").await.ok();
    broker.create_topic("in", 1).await;
    let flags = "--on in --out out --from earliest --max-attempts 2 --backoff fixed:1h --order key";
    broker.deploy("m", World::Consumer, &component, flags).await;
    broker.produce("in", &["0 done 2", "1 fail"]).await;
    broker.described("m", |status| status.lanes[0].parked == 1).await;
    let flags = "--on in --from earliest --event-time create-time --grace 0s";
    broker.deploy("s", World::Consumer, &guest("stream").await, flags).await;
    let receiver = Receiver::start(|_, _| Reply::status(500)).await;
    let flags = format!(
        "--on payments --out results --allow-private --allow-http {0} --http-repeat {0}=harmless --config url=http://{0} --http-max-attempts 1",
        receiver.address
    );
    broker.deploy("payer", World::Consumer, &guest("payer").await, &flags).await;
    broker.run("produce payments pages --key k").await.ok();
    assert_eq!(get(&broker, "/nothing").await.0, 404);

    let never_recorded = [
        "logmill_connections_refused_total",
        "logmill_skipped_copies_total",
        // Only in a cluster.
        "logmill_forwarded_requests_total",
        "logmill_store_requests_total",
        "logmill_store_bytes_total",
        "logmill_store_errors_total",
        "logmill_store_request_seconds",
    ];
    let text = until("every metric is exposed", async || {
        let text = scrape(&broker).await;
        let is_exposed = |name: &str| text.contains(&format!("# TYPE {name} "));
        let mut names = catalog::all().map(|metric| metric.name);
        let is_complete = names.all(|name| is_exposed(name) || never_recorded.contains(&name));
        is_complete.then_some(text)
    })
    .await;
    for series in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        check_against_catalog(series, &text);
    }
}

/// Checks the labels of a series, and the help and type that `text` has for its metric.
fn check_against_catalog(series: &str, text: &str) {
    let mut parts = series.split(['{', ',']);
    let name = parts.next().unwrap().split(' ').next().unwrap();
    let mut suffixes = ["", "_bucket", "_sum", "_count"].into_iter();
    let metric = suffixes.find_map(|suffix| catalog::find(name.strip_suffix(suffix)?));
    let metric = metric.unwrap_or_else(|| panic!("{name} is not in the catalog"));
    for header in [
        format!("# HELP {} {}", metric.name, metric.help),
        format!("# TYPE {} {}", metric.name, metric.kind.as_str()),
    ] {
        assert!(text.lines().any(|line| line == header), "no {header} in {text}");
    }
    let labels = parts.map(|label| label.split_once('=').unwrap().0);
    let labels: BTreeSet<_> = labels.filter(|label| *label != "le").collect();
    let listed = metric.labels.iter();
    let listed = listed.filter(|label| !label.is_optional || labels.contains(label.name));
    assert_eq!(labels, listed.map(|label| label.name).collect::<BTreeSet<_>>(), "{series}");
}

#[tokio::test]
async fn series_with_names_need_the_right_to_consume_all_topics() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create hidden.q --on hidden.in").await.ok();
    broker.produce("hidden.in", &["v"]).await;
    broker.run("consume hidden.in --group hidden.g").await.ok();
    let (status, public) = get(&broker, "/metrics").await;
    assert!(status == 200 && !public.contains("hidden."), "{public}");
    for series in
        ["logmill_ready 1", "logmill_ack_seconds_bucket{", "logmill_deployment_lag_seconds "]
    {
        assert!(public.lines().any(|line| line.starts_with(series)), "no {series} in {public}");
    }

    let all = scrape(&broker.with_token("all", "--allow consume").await).await;
    assert!(all.contains("hidden.q") && all.contains("hidden.g"), "{all}");
    let flags = "--allow consume --grant consume:group:own.*";
    let some = scrape(&broker.with_token("some", flags).await).await;
    assert!(some.contains("hidden.q") && !some.contains("hidden.g"), "{some}");

    broker.run("token create anonymous --allow consume --topic public").await.ok();
    assert!(!get(&broker, "/metrics").await.1.contains("hidden."));
    broker.run("token alter anonymous --allow consume --topic * --yes").await.ok();
    assert!(get(&broker, "/metrics").await.1.contains("hidden.q"));
}

#[tokio::test]
async fn metrics_count_each_consumers_calls_outcomes_and_lag() {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    let flags = "--on in --out out --from earliest --max-attempts 2 --backoff fixed:1h --order key";
    broker.deploy("m", World::Consumer, &component, flags).await;
    for value in ["0 done 2", "1 drop", "2 reject", "3 fail"] {
        broker.logmill(&["produce", "in", value]).await.ok();
    }
    broker.described("m", |status| status.lanes[0].parked == 1).await;
    let metrics = scrape(&broker).await;
    for line in [
        "logmill_lane_records_total{deployment=\"m\",outcome=\"done\"} 1",
        "logmill_lane_records_total{deployment=\"m\",outcome=\"dropped\"} 1",
        "logmill_lane_records_total{deployment=\"m\",outcome=\"dead_lettered\"} 1",
        "logmill_lane_records_total{deployment=\"m\",outcome=\"retried\"} 1",
        "logmill_lane_failed_attempts_total{deployment=\"m\",cause=\"error\"} 1",
        "logmill_lane_outputs_total{deployment=\"m\"} 2",
        "logmill_lane_calls_total{deployment=\"m\"} 4",
        "logmill_deployment_runs{deployment=\"m\"} 1",
        "logmill_deployment_lag_records{deployment=\"m\"} 1",
        "logmill_deployment_parked_records{deployment=\"m\"} 1",
        "logmill_open_dead_letters 1",
        "logmill_ready 1",
    ] {
        assert!(metrics.contains(line), "{line} is not in {metrics}");
    }
    for histogram in ["call", "run", "commit"] {
        let line = format!("logmill_lane_{histogram}_seconds_bucket{{deployment=\"m\",le=");
        assert!(metrics.contains(&line), "{line} is not in {metrics}");
    }
    let seconds = "logmill_deployment_lag_seconds{deployment=\"m\"} ";
    let age = metrics.lines().find_map(|line| line.strip_prefix(seconds)).unwrap();
    assert!(age.parse::<f64>().unwrap() > 0.0, "the parked record waits for an hour");
}

#[tokio::test]
async fn a_trace_starts_at_the_producer_and_propagates_through_modules() {
    let component = guest("scripted").await;
    let collector = Receiver::start(|_, _| Reply::status(200)).await;
    let flags = vec!["--otlp".to_owned(), collector.url("/")];
    let broker = Broker::start_with(PROGRAM, Setup { flags, ..Setup::default() }).await;
    broker.create_topic("in", 1).await;
    broker.deploy("m", World::Consumer, &component, "--on in --out out --from earliest").await;
    let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
    let mut requests = 1;
    let parent = format!("traceparent=00-{trace}-00f067aa0ba902b7-01");
    broker.logmill(&["produce", "in", "0 done", "--header", &parent]).await.ok();
    let mut spans = Vec::new();
    while spans.len() < 2 {
        let body = collector.received(requests).await.remove(requests - 1).body;
        let body: serde_json::Value = serde_json::from_str(&body).unwrap();
        let sent = &body["resourceSpans"][0]["scopeSpans"][0]["spans"];
        spans.extend(sent.as_array().unwrap().iter().cloned());
        requests += 1;
    }
    for span in &spans {
        assert_eq!(span["traceId"], trace);
        assert_eq!(span["parentSpanId"], "00f067aa0ba902b7");
    }
    let named = |name| spans.iter().find(|span| span["name"] == name).unwrap();
    let span = named("m process in");
    let _ = named("produce in");
    broker.settled("m").await;
    let output: serde_json::Value = broker.json("consume out").await;
    let id = span["spanId"].as_str().unwrap();
    let continued = serde_json::json!([["traceparent", format!("00-{trace}-{id}-01")]]);
    assert_eq!(output["headers"], continued);
}

#[tokio::test]
async fn sigterm_stops_a_broker_under_load_cleanly_within_ten_seconds() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 1).await;
    // Don't wait for the next broker.
    let options = ProducerOptions { retry_for: Duration::ZERO, ..ProducerOptions::default() };
    let client = broker.client().await;
    let producer = client.producer_with("t".parse().unwrap(), options).await.unwrap();
    let load = tokio::spawn(async move {
        let mut acked = 0_u64;
        loop {
            let record = logmill_tests::record("k", acked.to_string());
            match producer.send(record).await {
                Ok(ticket) if ticket.wait().await.is_ok() => acked += 1,
                _ => return acked,
            }
        }
    });
    until("some records are acked", async || {
        let status = broker.admin().await.status().await.unwrap();
        (status.durable_csn > 20).then_some(())
    })
    .await;
    let (status, took, data) = broker.terminate().await;
    assert!(status.success(), "{status}");
    assert!(took < Duration::from_secs(10), "{took:?}");
    let acked = load.await.unwrap();

    let broker = Broker::start_on(PROGRAM, &data).await;
    assert!(!broker.stderr().to_lowercase().contains("unclean"), "{}", broker.stderr());
    let records = logmill_tests::read_all(&broker.client().await, "t").await;
    assert!(records.len() as u64 >= acked, "{} records, {acked} acked", records.len());
}

/// The fastest stop counts, because the machine may be busy with other tests.
#[tokio::test]
async fn an_idle_broker_stops_promptly_regardless_of_open_connections() {
    let mut broker = Broker::start(PROGRAM).await;
    let mut stops = Vec::new();
    broker.create_topic("t", 1).await;
    for _ in 0..3 {
        let client = broker.client().await;
        let producer = client.producer("t".parse().unwrap()).await.unwrap();
        let record = logmill_tests::record("k", "v");
        producer.send(record).await.unwrap().wait().await.unwrap();
        let options = SubscribeOptions::new("t".parse().unwrap());
        let mut subscriber = client.subscribe(options).await.unwrap();
        subscriber.next().await.unwrap().unwrap();
        let line = format!("logmill consume t -f --connect {}", broker.connection().path);
        let mut killed = Terminal::start(PROGRAM, broker.data().path(), &line);
        killed.wait_for_line(&["v"]).await;
        killed.kill().await;
        let http = broker.connection().http.clone().unwrap();
        let mut idle = TcpStream::connect(&http).await.unwrap();
        idle.write_all(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await.unwrap();
        idle.readable().await.unwrap();
        let mut unfinished = TcpStream::connect(&http).await.unwrap();
        unfinished.write_all(b"GET /hea").await.unwrap();
        let (status, took, data) = broker.terminate().await;
        assert!(status.success(), "{status}");
        stops.push(took);
        broker = Broker::start_on(PROGRAM, &data).await;
    }
    eprintln!("it stopped in {stops:?}");
    assert!(stops.iter().min() < Some(&Duration::from_millis(500)), "{stops:?}");
}

#[tokio::test]
async fn only_the_owner_can_read_the_connection_file_and_the_keys() {
    use std::os::unix::fs::PermissionsExt as _;
    let broker = Broker::start(PROGRAM).await;
    let mut files = 0;
    for entry in std::fs::read_dir(broker.data().path()).unwrap() {
        let entry = entry.unwrap();
        let name = entry.file_name();
        let meta = entry.metadata().unwrap();
        if meta.is_file() && meta.len() > 0 {
            assert_eq!(
                meta.permissions().mode() & 0o077,
                0,
                "{name:?} must be accessible only to its owner"
            );
            files += 1;
        }
    }
    assert!(files >= 1);
    assert!(!broker.stderr().contains(broker.token()), "the token must not be logged");
}

#[tokio::test]
async fn status_reports_topics_lag_and_free_space() {
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("t", 2).await;
    broker.run("produce t v").await.ok();
    let status: serde_json::Value = broker.json("status").await;
    assert_eq!(status["topics"][0]["name"], "t");
    assert_eq!(status["epoch"], 1);
    assert!(status["disk_free_bytes"].as_u64() > Some(0));
    assert_eq!((&status["lag"], &status["open_dead_letters"]), (&0.into(), &0.into()));
    let status = broker.run("status").await.ok().stdout;
    assert!(status.contains("preallocated") && status.contains("free"), "{status}");
}

#[tokio::test]
async fn queues_and_webhooks_have_outcome_metrics_spans_and_traces() {
    let collector = Receiver::start(|_, _| Reply::status(200)).await;
    let receiver = Receiver::start(|_, _| Reply::status(200)).await;
    let flags = vec!["--otlp".to_owned(), collector.url("/")];
    let broker = Broker::start_with(PROGRAM, Setup { flags, ..Setup::default() }).await;
    broker.run("queue create q --on in --max-attempts 2").await.ok();
    broker
        .run(&format!("webhook create w --on in --allow-private --url {}", receiver.url("/")))
        .await
        .ok();
    broker.run("produce in v --header traceparent=00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01").await.ok();
    for _ in 0..2 {
        sqs(
            &broker,
            "ReceiveMessage",
            &json!({"QueueUrl": "q", "VisibilityTimeout": 0, "WaitTimeSeconds": 20}),
        )
        .await;
    }
    broker.settled("w").await;
    let trace = broker.run("trace in/0@0").await.ok().stdout;
    for line in [
        "q v1 attempt 1: retry",
        "q v1 attempt 2: dead-letter",
        "wrote q.dlq/0@0",
        "w v1 attempt 1: done",
    ] {
        assert!(trace.contains(line), "{trace}");
    }
    assert!(broker.run("trace q.dlq/0@0").await.ok().stdout.contains("made from in/0@0 by q"));
    for (name, outcome) in [("q", "retried"), ("q", "dead_lettered"), ("w", "done")] {
        let series =
            format!(r#"logmill_lane_records_total{{deployment="{name}",outcome="{outcome}"}}"#);
        assert_eq!(metric(&broker, &series).await, 1, "{series}");
        let span = format!("{name} process in");
        until(&span, async || {
            collector
                .received(1)
                .await
                .iter()
                .any(|request| request.body.contains(&span))
                .then_some(())
        })
        .await;
    }
}

#[tokio::test]
async fn records_are_counted_by_protocol_and_groups_have_a_lag() {
    let broker = Broker::start(PROGRAM).await;
    broker.run("queue create q --on t").await.ok();
    broker.produce("t", &["a"]).await;
    broker.run("consume t --group g").await.ok();
    let mut kafka = Connection::authenticated(&broker, "").await;
    kafka.produce("t", &logmill_tests::kafka::record("b", &[])).await;
    kafka.fetch("t").await;
    sqs(&broker, "SendMessage", &json!({"QueueUrl": "q", "MessageBody": "c"})).await;
    sqs(&broker, "ReceiveMessage", &json!({"QueueUrl": "q", "MaxNumberOfMessages": 10})).await;
    for (protocol, sent) in [("quic", 1), ("kafka", 2), ("sqs", 3)] {
        for (name, expected) in
            [("received_records_total", 1), ("ack_seconds_count", 1), ("sent_records_total", sent)]
        {
            let series = format!(r#"logmill_{name}{{protocol="{protocol}"}}"#);
            assert_eq!(metric(&broker, &series).await, expected, "{series}");
        }
    }
    assert_eq!(metric(&broker, r#"logmill_group_lag_records{group="g",topic="t"}"#).await, 2);
}
