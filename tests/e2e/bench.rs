//! `logmill bench` reports all its documented figures.

use logmill_tests::{Broker, get};
use serde_json::Value;

use crate::PROGRAM;

const SMALL: [&str; 9] =
    ["bench", "produce", "--records", "2000", "--size", "100", "--batch", "50", "-o"];

fn small(more: &[&'static str]) -> Vec<&'static str> {
    [&SMALL[..], &["json"], more].concat()
}

/// Checks that a report is complete and plausible.
#[track_caller]
fn check(report: &Value) {
    assert_eq!(report["work"], "produce", "{report}");
    for (name, value) in [("records", 2000), ("size", 100), ("batch", 50)] {
        assert_eq!(report[name], value, "{report}");
    }
    let positive = |path: &str| {
        let value = report.pointer(path).and_then(Value::as_f64);
        value.filter(|number| *number > 0.0).unwrap_or_else(|| panic!("no {path} in {report}"))
    };
    for path in ["/connections", "/records_per_s", "/mb_per_s", "/raw/quic_mb_s"] {
        positive(path);
    }
    let [p50, p90, p99, p999, max] =
        ["p50", "p90", "p99", "p999", "max"].map(|name| positive(&format!("/latency_us/{name}")));
    assert!(p50 <= p90 && p90 <= p99 && p99 <= p999 && p999 <= max, "{report}");
    positive("/raw/quic_echo_us/p50");
    positive("/raw/quic_echo_us/p99");
    positive("/ratio/of_quic");
    positive("/machine/cores");
    assert!(report["machine"]["cpu"].is_string() || report["machine"]["cpu"].is_null());
    let command = report["command"].as_str().unwrap();
    assert!(command.contains("bench produce --records 2000"), "{command}");
}

#[track_caller]
fn check_disk(report: &Value) {
    for path in ["/raw/disk_mb_s", "/raw/fdatasync_us/p50", "/raw/fdatasync_us/p99"] {
        assert!(report.pointer(path).and_then(Value::as_f64) >= Some(0.0), "{path}: {report}");
    }
    let ratio = report["ratio"]["of_disk"].as_f64().unwrap();
    let chunks_per_s = report["records_per_s"].as_f64().unwrap() / 50.0;
    let chunk_mb = report["raw"]["chunk_bytes"].as_f64().unwrap() / 1e6;
    let parts = chunks_per_s * chunk_mb / report["raw"]["disk_mb_s"].as_f64().unwrap();
    assert!((ratio - parts).abs() < 0.02 * parts + 0.01, "{report}");
    assert!(report["machine"]["fs"].is_string(), "{report}");
}

#[tokio::test]
async fn serve_and_bench_warn_only_if_they_are_unoptimized() {
    let broker = Broker::start(PROGRAM).await;
    let bench = broker.logmill(&small(&[])).await.ok();
    broker.send_sigterm();
    let (serve, _) = broker.exit().await;
    for stderr in [bench.stderr, serve.stderr] {
        assert_eq!(stderr.contains("unoptimized"), cfg!(debug_assertions), "{stderr}");
    }
}

#[tokio::test]
async fn a_bench_of_a_running_broker_measures_its_disk_and_leaves_no_topic() {
    let broker = Broker::start(PROGRAM).await;
    let result = broker.logmill(&small(&["--connections", "2", "--in-flight", "4"])).await.ok();
    let report: Value = result.json_line();
    check(&report);
    check_disk(&report);
    assert_eq!(report["broker"], broker.connection().address);
    assert_eq!(report["connections"], 2);
    let status = broker.admin().await.status().await.unwrap();
    assert!(status.topics.is_empty(), "{status:?}");
    let (_, metrics) = get(&broker, "/metrics").await;
    let received = "logmill_received_records_total{protocol=\"quic\"} 2000\n";
    assert!(metrics.contains(received), "the benchmark must use this broker: {metrics}");
}

#[tokio::test]
async fn the_disk_is_not_measured_if_it_may_not_be_the_brokers() {
    let broker = Broker::start(PROGRAM).await;
    let text = std::fs::read_to_string(&broker.connection().path).unwrap();
    let mut connection: Value = serde_json::from_str(&text).unwrap();
    connection["data"] = "/nowhere".into();
    let elsewhere = tempfile::tempdir().unwrap();
    let file = elsewhere.path().join("connection.json");
    std::fs::write(&file, connection.to_string()).unwrap();
    let small = small(&["--connect"]);
    let args = [&small[..], &[file.to_str().unwrap()]].concat();
    let report: Value = PROGRAM.run(&args).await.ok().json_line();
    check(&report);
    for path in ["/raw/disk_mb_s", "/raw/fdatasync_us", "/ratio/of_disk", "/machine/fs"] {
        assert_eq!(report.pointer(path), Some(&Value::Null), "{path}: {report}");
    }
}

#[tokio::test]
async fn without_a_broker_the_bench_starts_one() {
    let dir = tempfile::tempdir().unwrap();
    let report: Value = PROGRAM.run_in(dir.path(), &small(&[])).await.ok().json_line();
    check(&report);
    check_disk(&report);
    assert_eq!(report["broker"], "in-process");
    assert!(report["raw"]["sync_bytes"].as_u64() > Some(5000), "{report}");
    assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0);

    let data = dir.path().join("data");
    let args = ["bench", "produce", "--records", "100", "--data", data.to_str().unwrap()];
    let result = PROGRAM.run_in(dir.path(), &args).await.ok();
    for shown in ["in this process, on", "produce", "raw disk", "raw QUIC", "limit", "command"] {
        assert!(result.stdout.contains(shown), "{shown}: {result}");
    }
    assert!(data.join("journal").exists());
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_compressed_batches_are_compared_with_chunks_of_their_size() {
    let dir = tempfile::tempdir().unwrap();
    let mut sizes = Vec::new();
    for codec in ["none", "lz4", "zstd"] {
        let result = PROGRAM.run_in(dir.path(), &small(&["--compression", codec])).await.ok();
        let report: Value = result.json_line();
        check(&report);
        check_disk(&report);
        assert_eq!(report["compression"], codec);
        sizes.push(report["raw"]["chunk_bytes"].as_u64().unwrap());
    }
    assert!(sizes.is_sorted_by(|larger, smaller| larger > smaller), "{sizes:?}");
}

/// 2000 records in batches of 50 at 8000/s: 40 batches, the last of which is due after 244 ms.
#[tokio::test]
async fn the_rate_is_limited() {
    let dir = tempfile::tempdir().unwrap();
    let result = PROGRAM.run_in(dir.path(), &small(&["--rate", "8000/s"])).await.ok();
    let report: Value = result.json_line();
    check(&report);
    assert_eq!(report["rate"], 8000);
    assert!(report["elapsed_ms"].as_u64() >= Some(243), "{report}");
}

#[tokio::test]
async fn invalid_bench_options_are_rejected() {
    for (args, message) in [
        (&["--size", "2MiB"][..], "--size 2097152 is too large"),
        (&["--batch", "70000", "--size", "1"], "--batch 70000 is too large"),
        (&["--rate", "0/s"], "as in 20000/s"),
        (&["--records", "0"], "--records"),
        (&["--connections", "257"], "--connections"),
        (&["--data", "d", "--connect", "quic://localhost:1"], "--data starts a broker"),
    ] {
        PROGRAM.run(&[&["bench", "produce"], args].concat()).await.rejected(2, message);
    }
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_subscribers_are_measured_with_existing_and_new_records() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let more = ["--records", "2000", "--connections", "2", "-o", "json", "--data"];
    let args = |work| [&["bench", work], &more[..], &[data.to_str().unwrap()]].concat();
    let consumed: Vec<Value> = PROGRAM.run(&args("consume")).await.ok().json();
    let [existing, new] = consumed.as_slice() else { panic!("{consumed:?}") };
    assert_eq!((&existing["from"], &existing["latency_us"]), (&"earliest".into(), &Value::Null));
    let roundtrip: Value = PROGRAM.run(&args("roundtrip")).await.ok().json_line();
    assert_eq!((&roundtrip["work"], &roundtrip["batch"]), (&"roundtrip".into(), &1.into()));
    for report in [new, &roundtrip] {
        assert_eq!(report["from"], "latest");
        assert!(report["latency_us"]["p50"].as_u64() > Some(0), "{report}");
    }
}

#[tokio::test]
#[ignore = "long"]
async fn long_running_a_module_is_compared_with_native_code() {
    let args = ["bench", "module", "--records", "1000", "--size", "300", "-o", "json"];
    let reports: Vec<Value> = PROGRAM.run(&args).await.ok().json();
    let handlers: Vec<_> = reports
        .iter()
        .map(|report| {
            assert!(report["records_per_s"].as_f64() > Some(0.0), "{report}");
            assert!(report["raw"]["calls_per_s"].as_f64() > Some(0.0), "{report}");
            assert!(report["raw"]["batched_per_s"].as_f64() > Some(0.0), "{report}");
            (report["task"].as_str().unwrap(), report["handler"].as_str().unwrap())
        })
        .collect();
    let both = |task| [(task, "wasm"), (task, "native")];
    let expected = [&both("copy")[..], &[("remember", "wasm")], &both("parse")].concat();
    assert_eq!(handlers, expected);
}
