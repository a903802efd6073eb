//! The alerts and the dashboard in `broker/deploy` match the metrics of a real broker.

mod firing;

use std::fs;
use std::process::Command;

use logmill_client::World;
use logmill_tests::{Broker, Cluster, ObjectStore, guest, repository, require, scrape, until};
use serde_json::{Value, json};

use crate::PROGRAM;

const ALERTS: &str = "broker/deploy/alerts.yml";
/// Labels that Prometheus adds.
const PROMETHEUS_LABELS: [&str; 2] = ["instance", "job"];

/// The PromQL expression of an alert or panel series, and the labels used in its text.
struct Query {
    expression: String,
    shown: Vec<String>,
}

fn read(path: &str) -> String {
    fs::read_to_string(repository().join(path)).unwrap()
}

/// All substrings between `begin` and `end`.
fn between(text: &str, begin: &str, end: &str) -> Vec<String> {
    let ends = text.split(begin).skip(1).filter_map(|rest| rest.split_once(end));
    ends.map(|(found, _)| found.to_owned()).collect()
}

/// The value of a key of an alert.
fn value<'a>(alert: &'a str, key: &str) -> &'a str {
    let mut lines = alert.lines().map(str::trim);
    lines.find_map(|line| line.strip_prefix(key)?.strip_prefix(": ")).unwrap()
}

/// Splits the file into one section per alert, each starting with the alert's name.
fn alerts(rules: &str) -> impl Iterator<Item = &str> {
    rules.split("- alert: ").skip(1)
}

fn alert_queries() -> Vec<Query> {
    let query = |alert: &str| Query {
        expression: value(alert, "expr").to_owned(),
        shown: between(alert, "$labels.", " "),
    };
    alerts(&read(ALERTS)).map(query).collect()
}

fn panel_queries() -> Vec<Query> {
    let dashboard: Value = serde_json::from_str(&read("broker/deploy/dashboard.json")).unwrap();
    let panels = dashboard["panels"].as_array().unwrap().iter();
    let targets = panels.flat_map(|panel| panel["targets"].as_array().unwrap());
    let query = |target: &Value| Query {
        expression: target["expr"].as_str().unwrap().to_owned(),
        shown: between(target["legendFormat"].as_str().unwrap_or_default(), "{{", "}}"),
    };
    targets.map(query).collect()
}

impl Query {
    /// The metrics in the expression, each with its required labels: `name="value"`, or `name=` for
    /// any value.
    fn metrics(&self) -> Vec<(&str, Vec<String>)> {
        let grouped = between(&self.expression, "by (", ")");
        let grouped = grouped.iter().flat_map(|labels| labels.split(", ").map(str::to_owned));
        let named: Vec<String> =
            grouped.chain(self.shown.clone()).map(|label| label + "=").collect();
        let begins =
            self.expression.match_indices("logmill_").map(|(at, _)| &self.expression[at..]);
        let metrics = begins.map(|text| {
            let is_end = |c: char| !c.is_ascii_alphanumeric() && c != '_';
            let (name, rest) = text.split_at(text.find(is_end).unwrap_or(text.len()));
            let selected = rest.strip_prefix('{').and_then(|rest| rest.split_once('}'));
            let selected = selected.map_or("", |(selected, _)| selected).split(',');
            let selected = selected.map(|matcher| match matcher.split_once("=~") {
                Some((label, _)) => format!("{label}="),
                None => matcher.to_owned(),
            });
            let labels = selected.chain(named.iter().cloned());
            let is_own =
                |label: &String| !PROMETHEUS_LABELS.iter().any(|added| label.starts_with(added));
            (name, labels.filter(is_own).collect())
        });
        metrics.collect()
    }

    /// The metrics of this query that are not in `found`.
    fn missing(&self, found: &str) -> Vec<String> {
        let is_missing = |(name, labels): &(&str, Vec<String>)| {
            let lines = found.lines().filter_map(|line| line.strip_prefix(name));
            let mut lines = lines.filter(|rest| rest.starts_with(['{', ' ']));
            !lines.any(|rest| labels.iter().all(|label| rest.contains(label)))
        };
        let missing = self.metrics().into_iter().filter(is_missing);
        missing.map(|(name, labels)| format!("{name} {labels:?}")).collect()
    }
}

/// Scrapes a broker that has exercised every metric that the queries use.
async fn metrics() -> String {
    let component = guest("scripted").await;
    let broker = Broker::start(PROGRAM).await;
    broker.create_topic("in", 1).await;
    broker.deploy("m", World::Consumer, &component, "--on in --out out --from earliest").await;
    for value in ["0 done", "1 reject", "2 fail"] {
        broker.logmill(&["produce", "in", value]).await.ok();
    }
    broker.run("consume in --group g").await.ok();
    broker.run("topic describe nowhere").await.rejected(1, "nowhere");
    until("a failed attempt is counted", async || {
        let found = scrape(&broker).await;
        found.contains("logmill_lane_failed_attempts_total{").then_some(found)
    })
    .await
}

#[tokio::test]
async fn alerts_and_panels_name_only_metrics_and_labels_that_exist() {
    let cluster = Cluster::start(PROGRAM, ObjectStore::directory(), 1).await;
    let found = metrics().await + &scrape(&cluster.brokers[&cluster.owner().await]).await;
    for query in alert_queries().iter().chain(&panel_queries()) {
        let missing = query.missing(&found);
        assert!(missing.is_empty(), "{missing:?} of {} is not in\n{found}", query.expression);
    }
    for (wrong, shown) in [
        ("logmill_no_such_metric > 0", None),
        ("rate(logmill_lane_records_total{outcome=\"no such outcome\"}[5m])", None),
        ("sum by (no_such_label) (logmill_deployment_lag_seconds)", None),
        ("logmill_deployment_lag_seconds", Some("no_such_label".to_owned())),
    ] {
        let query = Query { expression: wrong.to_owned(), shown: shown.into_iter().collect() };
        assert_eq!(query.missing(&found).len(), 1, "{wrong}");
    }
}

#[test]
fn each_alert_has_a_runbook_section() {
    let rules = read(ALERTS);
    let page = read("broker/docs/operations/troubleshooting.md");
    let names = alerts(&rules).map(|alert| alert.lines().next().unwrap());
    let (_, runbook) = page.split_once("\n## Alerts\n").unwrap();
    assert_eq!(between(runbook, "\n### ", "\n"), names.collect::<Vec<_>>());
    for alert in alerts(&rules) {
        let section = alert.lines().next().unwrap().to_lowercase();
        let link = format!("broker/docs/operations/troubleshooting.md#{section}");
        assert_eq!(value(alert, "runbook_url"), link);
    }
}

/// Wraps the panel queries in rules, since `promtool` only checks rules. JSON is valid YAML.
#[test]
#[ignore = "needs promtool"]
fn prometheus_accepts_the_alerts_and_panel_queries() {
    let rule = |query: Query| {
        let expression = query.expression.replace("$__rate_interval", "5m");
        json!({"record": "panel", "expr": expression, "labels": {"of": expression}})
    };
    let rules: Vec<Value> = panel_queries().into_iter().map(rule).collect();
    let dir = tempfile::tempdir().unwrap();
    let panels = dir.path().join("panels.yml");
    let groups = json!({"groups": [{"name": "panels", "rules": rules}]});
    fs::write(&panels, groups.to_string()).unwrap();
    let mut promtool = Command::new(require("promtool"));
    let promtool = promtool.args(["check", "rules"]).arg(repository().join(ALERTS)).arg(panels);
    let output = promtool.output().unwrap();
    assert!(output.status.success(), "{output:?}");
}
