//! Each alert fires for the series of a failure, and stays silent for similar ones that need nobody.

use std::fs;
use std::process::Command;

use logmill_tests::{repository, require};
use serde_json::{Value, json};

use super::{ALERTS, alerts, read};

/// The series of one situation, each with its values in the notation of `promtool`: `1+2x90` begins at 1
/// and grows by 2 in each of 90 minutes. A metric's name lacks its prefix.
type Series = &'static [(&'static str, &'static str)];

/// An alert, a situation in which it fires after 90 minutes, and one in which it does not.
const CASES: [(&str, Series, Series); 23] = [
    ("Down", &[("ready", "0x90")], &[("ready", "1x88 0 0")]),
    ("DiskFull", &[("disk_level", "1x90")], &[("disk_level", "0x90")]),
    ("DiskFilling", &[("disk_free_bytes", "1000-1x90")], &[("disk_free_bytes", "100000-1x90")]),
    ("MemoryBudget", &[("budget_usage_ratio", "0.8x90")], &[("budget_usage_ratio", "0.7x90")]),
    ("Corruption", &[("corruptions", "1x90")], &[("corruptions", "0x90")]),
    (
        "ConsumerBehind",
        &[("deployment_lag_seconds", "0+60x90")],
        &[("deployment_lag_seconds", "600x90")],
    ),
    (
        "RecordsLost",
        &[("deployment_lost_partitions", "0x89 1")],
        &[("deployment_lost_partitions", "1x80 0x9")],
    ),
    (
        "RetentionHeld",
        &[("deployment_held_records", "0x60 20x29")],
        &[("deployment_held_records", "0x85 20x4")],
    ),
    (
        "TopicFull",
        &[("deployment_full_partitions", "0x80 1 1 1 0 1 1 1 0 1 1")],
        &[("deployment_full_partitions", "0x86 1 0 0 0")],
    ),
    (
        "WatermarkHeld",
        &[("deployment_stalled_lanes", "0x60 1x29")],
        &[("deployment_stalled_lanes", "0x85 1x4")],
    ),
    ("DeadLetters", &[("open_dead_letters", "3x90")], &[("open_dead_letters", "3x80 0x9")]),
    (
        "DeletionDeadline",
        &[("deletion_deadline_at_risk", "1x90")],
        &[("deletion_deadline_at_risk", "0x60 1x29")],
    ),
    (
        "ForwardingFails",
        &[("forwarding_failing_queues", "1x90")],
        &[("forwarding_failing_queues", "0x88 1 1")],
    ),
    (
        "SlowAcks",
        &[
            ("ack_seconds_bucket{le='1'}", "0+90x90"),
            ("ack_seconds_bucket{le='5'}", "0+100x90"),
            ("ack_seconds_bucket{le='+Inf'}", "0+100x90"),
        ],
        &[
            ("ack_seconds_bucket{le='1'}", "0+100x90"),
            ("ack_seconds_bucket{le='+Inf'}", "0+100x90"),
        ],
    ),
    (
        "CertificateExpires",
        &[("certificate_expiry_timestamp_seconds", "500000x90")],
        &[("certificate_expiry_timestamp_seconds", "500000x80 7000000x9")],
    ),
    (
        "BackupOld",
        &[("backup_age_seconds", "180000+60x90"), ("backup_interval_seconds", "86400x90")],
        &[("backup_age_seconds", "0x90"), ("backup_interval_seconds", "0x90")],
    ),
    ("BackupFails", &[("backup_failing", "1x90")], &[("backup_failing", "0x80 1x9")]),
    (
        "StoreErrors",
        &[("store_errors_total{op='put'}", "0x70 1+1x19")],
        &[("store_errors_total{op='put'}", "0x87 1 1 1")],
    ),
    (
        "StoreSlow",
        &[
            ("store_request_seconds_bucket{le='1'}", "0+50x90"),
            ("store_request_seconds_bucket{le='5'}", "0+100x90"),
            ("store_request_seconds_bucket{le='+Inf'}", "0+100x90"),
        ],
        &[
            ("store_request_seconds_bucket{le='1'}", "0+95x90"),
            ("store_request_seconds_bucket{le='+Inf'}", "0+100x90"),
        ],
    ),
    (
        "UnownedShards",
        &[("cluster_unowned_shards", "0x80 1x9")],
        &[("cluster_unowned_shards", "0x89 1")],
    ),
    (
        "GroupBehind",
        &[("group_lag_records", "20000x90")],
        &[("group_lag_records", "900000-1000x90")],
    ),
    (
        "RequestsWaiting",
        &[("deployment_waiting_requests", "0+10x90")],
        &[("deployment_waiting_requests", "9000-10x90")],
    ),
    ("Panics", &[("task_panics_total", "0x80 1x9")], &[("task_panics_total", "1x90")]),
];

/// Returns a test for `promtool` that expects the alert to fire for these series, or not.
fn rule_test(alert: &str, series: Series, fires: bool) -> Value {
    let input = |(name, values): &(&str, &str)| json!({"series": format!("logmill_{name}"), "values": values});
    let firing = format!("count(ALERTS{{alertname='Logmill{alert}', alertstate='firing'}})");
    let expected = Vec::from_iter(fires.then(|| json!({"labels": "{}", "value": 1})));
    json!({
        "name": format!("{alert} fires: {fires}"),
        "interval": "1m",
        "input_series": Vec::from_iter(series.iter().map(input)),
        "promql_expr_test": [{"expr": firing, "eval_time": "90m", "exp_samples": expected}],
    })
}

#[test]
fn each_alert_has_a_case() {
    let rules = read(ALERTS);
    let names = alerts(&rules).map(|alert| alert.lines().next().unwrap());
    assert_eq!(Vec::from_iter(names), CASES.map(|(alert, ..)| format!("Logmill{alert}")));
}

#[test]
#[ignore = "needs promtool"]
fn each_alert_fires_only_in_its_situation() {
    let both =
        |(alert, firing, silent)| [rule_test(alert, firing, true), rule_test(alert, silent, false)];
    let tests = Vec::from_iter(CASES.into_iter().flat_map(both));
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("tests.yml");
    // JSON is valid YAML.
    fs::write(
        &path,
        json!({"rule_files": [repository().join(ALERTS)], "tests": tests}).to_string(),
    )
    .unwrap();

    let output =
        Command::new(require("promtool")).args(["test", "rules"]).arg(path).output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
