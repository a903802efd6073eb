//! The reference of the metrics, from their catalog.

use logmill_service::metrics::SECONDS_BUCKETS;
use logmill_service::metrics::catalog::{Label, Metric, PUBLIC_LABELS, SECTIONS};

use super::markdown::{Page, prose};

const INTRODUCTION: &str = "
# Metrics

A broker serves its metrics at `/metrics` on its HTTP address, in the text format of Prometheus. In a cluster, scrape
every broker. [Running in production](../operations/production.md) describes alerts and a dashboard. The glossary defines
terms such as [lane](glossary.md#lane), [run](glossary.md#run) and [parked](glossary.md#parked).

Counters and histograms restart at zero with the broker. A series with labels may be absent until its first event.

Series that name a deployment, group or topic are returned only for a bearer token that may
[monitor](../operations/access-control.md#monitoring) the broker. Without one, each of those that an alert uses is a
single series with the maximum over all deployments or groups.
";

#[test]
fn the_metrics_reference_is_up_to_date() {
    let mut page = Page::new("the catalog of metrics in logmill-service", INTRODUCTION);
    let buckets = SECONDS_BUCKETS.map(|bound| bound.to_string()).join(", ");
    page.add(format!("The buckets of every histogram end at {buckets} seconds."));
    for (title, metrics) in SECTIONS {
        page.add(format!("## {title}"));
        page.table(["Metric", "Type", "Unit", "Labels", "Description"], metrics.iter().map(row));
        let mut labels: Vec<_> = metrics.iter().flat_map(|metric| metric.labels).collect();
        labels.sort_by_key(|label| (label.name, label.values));
        labels.dedup();
        if !labels.is_empty() {
            page.table(["Label", "Values", "Needs a token"], labels.into_iter().map(label_row));
        }
    }
    page.check("metrics.md");
}

fn row(metric: &Metric) -> [String; 5] {
    let labels = metric.labels.iter().map(|label| {
        let note = if label.is_optional { " (optional)" } else { "" };
        format!("`{}`{note}", label.name)
    });
    [
        format!("`{}`", metric.name),
        metric.kind.as_str().to_owned(),
        metric.unit.to_owned(),
        labels.collect::<Vec<_>>().join(", "),
        prose(metric.help),
    ]
}

fn label_row(label: &Label) -> [String; 3] {
    let needs_token = if PUBLIC_LABELS.contains(&label.name) { "no" } else { "yes" };
    [format!("`{}`", label.name), label.values.to_owned(), needs_token.to_owned()]
}
