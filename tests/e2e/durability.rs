//! Acks wait for the disk, and one sync serves many acks.

use std::path::Path;
use std::time::{Duration, Instant};

use futures_util::future::try_join_all;
use logmill_client::ProducerOptions;
use logmill_tests::amqp::{BasicProperties, Connection, binding, durable, persistent, route};
use logmill_tests::{Broker, Setup, get, read_all, record, require, text};

use crate::PROGRAM;

/// Runs the broker under strace, which injects the fault `inject` into `fdatasync` and logs the
/// calls to `trace`.
fn faulty_disk(inject: &str, trace: &Path) -> Setup {
    require("strace");
    let strace = "strace -f --seccomp-bpf -qq -e trace=fdatasync -e";
    let mut wrapper: Vec<String> = strace.split_whitespace().map(str::to_owned).collect();
    wrapper.extend([format!("inject=fdatasync:{inject}"), "-o".to_owned()]);
    wrapper.push(trace.to_str().expect("test paths are UTF-8").to_owned());
    Setup { wrapper, ..Setup::default() }
}

#[tokio::test]
#[ignore = "needs strace"]
async fn no_ack_is_sent_before_its_sync_returns() {
    const SYNC: Duration = Duration::from_millis(500);
    let slow = faulty_disk("delay_enter=500000", Path::new("/dev/null"));
    for (setup, is_slow) in [(slow, true), (Setup::default(), false)] {
        let broker = Broker::start_with(PROGRAM, setup).await;
        broker.create_topic("t", 1).await;
        let mut fastest = Duration::MAX;
        for _ in 0..3 {
            fastest = fastest.min(broker.run("produce t v").await.ok().took);
        }
        assert_eq!(fastest >= SYNC, is_slow, "acknowledged after {fastest:?}");
    }
}

#[tokio::test]
#[ignore = "needs strace"]
async fn no_amqp_confirm_is_sent_before_its_sync_returns() {
    const SYNC: Duration = Duration::from_millis(500);
    let slow = faulty_disk("delay_enter=500000", Path::new("/dev/null"));
    let broker = Broker::start_with(PROGRAM, slow.with_amqp()).await;
    let mut client = Connection::open(&broker).await;
    client.call(durable("q", &[])).await;
    client.call(binding("q", "amq.direct", "q")).await;
    for exchange in ["", "amq.direct"] {
        for properties in [persistent(), BasicProperties::default()] {
            let started = Instant::now();
            client.publish_with(route(exchange, "q"), properties, "m").await;
            assert!(started.elapsed() >= SYNC, "confirmed after {:?}", started.elapsed());
        }
    }
}

/// One sync fails with `EIO`; all others would succeed.
#[tokio::test]
#[ignore = "needs strace"]
async fn after_a_failed_sync_nothing_is_acknowledged_or_synced_again() {
    let dir = tempfile::tempdir().unwrap();
    let trace = dir.path().join("trace");
    let failing = faulty_disk("error=EIO:when=20", &trace);
    let broker = Broker::start_with(PROGRAM, failing).await;
    broker.create_topic("t", 1).await;
    let client = broker.client().await;
    let options = ProducerOptions { retry_for: Duration::ZERO, ..ProducerOptions::default() };
    let producer = client.producer_with("t".parse().unwrap(), options).await.unwrap();
    let mut acked = Vec::new();
    let error = loop {
        let value = acked.len().to_string();
        match producer.send(record("k", value.as_str())).await.unwrap().wait().await {
            Ok(_) => acked.push(value),
            Err(error) => break error,
        }
    };
    assert!(!error.has_no_side_effects(), "{error}");
    assert!(acked.len() < 20, "{} acks", acked.len());
    if let Ok(sent) = producer.send(record("k", "more")).await {
        sent.wait().await.unwrap_err();
    }
    let (exit, data) = broker.exit().await;
    assert_eq!(exit.status.code(), Some(1), "{}", exit.stderr);
    for fragment in ["failed to sync", "Input/output error", "and restart"] {
        assert!(exit.stderr.contains(fragment), "{}", exit.stderr);
    }
    let trace = std::fs::read_to_string(&trace).unwrap();
    let after: Vec<&str> = trace.lines().skip_while(|line| !line.contains("EIO")).skip(1).collect();
    assert!(!after.iter().any(|line| line.contains("fdatasync")), "{after:?}");

    let broker = Broker::start_on(PROGRAM, &data).await;
    let records = read_all(&broker.client().await, "t").await;
    let values: Vec<&str> = records.iter().map(|stored| text(&stored.record)).collect();
    assert!(values.len() <= acked.len() + 1 && values[..acked.len()] == acked, "{values:?}");
}

async fn counter(broker: &Broker, name: &str) -> u64 {
    let (_, metrics) = get(broker, "/metrics").await;
    let line = metrics.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    line.unwrap_or_else(|| panic!("no {name} in {metrics}")).parse().unwrap()
}

const SYNCS: &str = "logmill_journal_syncs_total";

#[tokio::test]
#[ignore = "needs strace"]
async fn two_hundred_producers_get_at_least_ten_acks_per_sync() {
    const PRODUCERS: u64 = 200;
    const EACH: u64 = 5;
    // A sync serves the records that arrive during the previous one. It takes half a second, so that even a machine
    // that other tests keep busy can send ten records meanwhile.
    let slow = faulty_disk("delay_enter=500000", Path::new("/dev/null"));
    let broker = Broker::start_with(PROGRAM, slow).await;
    broker.create_topic("t", 4).await;
    let mut clients = Vec::new();
    for _ in 0..PRODUCERS {
        clients.push(broker.client().await);
    }
    // Opening a producer waits for a sync too.
    let opening = clients.iter().map(|client| client.producer("t".parse().unwrap()));
    let producers = try_join_all(opening).await.unwrap();
    let before = counter(&broker, SYNCS).await;
    let started = Instant::now();
    let mut tasks = Vec::new();
    for (number, producer) in producers.into_iter().enumerate() {
        tasks.push(tokio::spawn(async move {
            for index in 0..EACH {
                // Each producer waits for its ack before sending the next record.
                let sent = producer.send(record(&format!("{number}"), format!("{index}"))).await;
                sent.unwrap().wait().await.unwrap();
            }
        }));
    }
    for task in tasks {
        task.await.unwrap();
    }
    let syncs = counter(&broker, SYNCS).await - before;
    let acks = PRODUCERS * EACH;
    eprintln!("{acks} acks, {syncs} syncs, {:?}", started.elapsed());
    assert!(syncs > 0 && acks >= 10 * syncs, "{acks} acks for {syncs} syncs");
}
