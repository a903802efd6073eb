//! The current value of each series, and Prometheus's [text format] for them.
//!
//! The exporter of the `metrics` project cannot remove a series, or render only some. Both are needed where
//! deployments come and go by the thousand.
//!
//! [text format]: https://prometheus.io/docs/instrumenting/exposition_formats/#text-based-format

use std::collections::{BTreeMap, HashMap};
use std::fmt::{self, Write as _};
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use metrics::{
    Counter, Gauge, GaugeFn, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder,
    SharedString, Unit,
};
use parking_lot::RwLock;

use super::{SECONDS_BUCKETS, catalog};

/// The recorder that stores the current value of every series. It takes its help texts from the
/// [`catalog`].
#[derive(Default)]
pub(super) struct Series {
    counters: Table<AtomicU64>,
    /// The gauges, each as the bits of an `f64`.
    gauges: Table<AtomicU64>,
    histograms: Table<Buckets>,
}

/// The series of one type of metric, by name and labels.
#[derive(Default)]
struct Table<T>(RwLock<HashMap<Key, Arc<T>>>);

/// The state of one histogram series.
#[derive(Default)]
struct Buckets {
    /// The number of samples in each bucket, which is not cumulative. The last bucket has no upper
    /// bound.
    counts: [AtomicU64; SECONDS_BUCKETS.len() + 1],
    /// The sum of all samples, as the bits of an `f64`.
    sum: AtomicU64,
}

impl Series {
    /// Removes the series of deployments that no longer exist. A gauge stays until it is zero,
    /// because its owner may still subtract from it.
    pub(super) fn retain_deployments(&self, exists: impl Fn(&str) -> bool) {
        let is_kept = |key: &Key| {
            key.labels().all(|label| label.key() != "deployment" || exists(label.value()))
        };
        self.counters.0.write().retain(|key, _| is_kept(key));
        self.gauges.0.write().retain(|key, value| is_kept(key) || float(value) != 0.0);
        self.histograms.0.write().retain(|key, _| is_kept(key));
    }

    /// Renders the metrics whose names `is_chosen` accepts, in Prometheus's text format.
    pub(super) fn render(&self, is_chosen: impl Fn(&str) -> bool) -> String {
        let mut text = String::new();
        let counter = |text: &mut String, key: &Key, count: &AtomicU64| {
            sample(text, key, "", None, count.load(Relaxed))
        };
        let gauge = |text: &mut String, key: &Key, bits: &AtomicU64| {
            sample(text, key, "", None, float(bits))
        };
        (self.counters.render(&mut text, "counter", &is_chosen, counter))
            .and_then(|()| self.gauges.render(&mut text, "gauge", &is_chosen, gauge))
            .and_then(|()| self.histograms.render(&mut text, "histogram", &is_chosen, histogram))
            .expect("writing to a string cannot fail");
        text
    }
}

impl<T: Default> Table<T> {
    fn get(&self, key: &Key) -> Arc<T> {
        let known = self.0.read().get(key).cloned();
        known.unwrap_or_else(|| Arc::clone(self.0.write().entry(key.clone()).or_default()))
    }

    fn render(
        &self,
        text: &mut String,
        kind: &str,
        is_chosen: impl Fn(&str) -> bool,
        samples: impl Fn(&mut String, &Key, &T) -> fmt::Result,
    ) -> fmt::Result {
        let mut by_name = BTreeMap::<_, Vec<_>>::new();
        for (key, value) in self.0.read().iter().filter(|(key, _)| is_chosen(key.name())) {
            by_name
                .entry(key.name().to_owned())
                .or_default()
                .push((key.clone(), Arc::clone(value)));
        }
        for (name, series) in by_name {
            if let Some(metric) = catalog::find(&name) {
                writeln!(text, "# HELP {name} {}", metric.help)?;
            }
            writeln!(text, "# TYPE {name} {kind}")?;
            series.iter().try_for_each(|(key, value)| samples(text, key, value))?;
            writeln!(text)?;
        }
        Ok(())
    }
}

fn float(bits: &AtomicU64) -> f64 {
    f64::from_bits(bits.load(Relaxed))
}

fn histogram(text: &mut String, key: &Key, buckets: &Buckets) -> fmt::Result {
    let bounds = SECONDS_BUCKETS.iter().map(f64::to_string).chain(["+Inf".to_owned()]);
    let mut count = 0;
    for (bound, bucket) in bounds.zip(&buckets.counts) {
        count += bucket.load(Relaxed);
        sample(text, key, "_bucket", Some(&bound), count)?;
    }
    sample(text, key, "_sum", None, float(&buckets.sum))?;
    sample(text, key, "_count", None, count)
}

/// Writes one line of the text format. `suffix` is appended to the metric's name, and `bound` is
/// the `le` label of a histogram's bucket.
fn sample(
    text: &mut String,
    key: &Key,
    suffix: &str,
    bound: Option<&str>,
    value: impl fmt::Display,
) -> fmt::Result {
    write!(text, "{}{suffix}", key.name())?;
    let labels = key.labels().map(|label| (label.key(), label.value()));
    let mut separator = '{';
    for (name, value) in labels.chain(bound.map(|bound| ("le", bound))) {
        write!(text, "{separator}{name}=\"{}\"", escape(value))?;
        separator = ',';
    }
    writeln!(text, "{} {value}", if separator == ',' { "}" } else { "" })
}

/// Escapes the value of a label.
pub(super) fn escape(value: &str) -> String {
    value.replace('\\', r"\\").replace('"', "\\\"").replace('\n', r"\n")
}

impl Recorder for Series {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        Counter::from_arc(self.counters.get(key))
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(self.gauges.get(key))
    }

    fn register_histogram(&self, key: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(self.histograms.get(key))
    }
}

impl HistogramFn for Buckets {
    fn record(&self, value: f64) {
        self.record_many(value, 1);
    }

    fn record_many(&self, value: f64, count: usize) {
        self.sum.increment(value * count as f64);
        let bucket = SECONDS_BUCKETS.partition_point(|bound| *bound < value);
        self.counts[bucket].fetch_add(count as u64, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use metrics::{counter, gauge};

    use super::*;

    #[test]
    fn series_are_rendered_until_their_deployment_is_gone() {
        let series = Series::default();
        metrics::with_local_recorder(&series, || {
            let [total, calls, lag, durations, bytes] =
                ["total", "calls", "lag", "seconds", "bytes"];
            counter!(total).increment(1);
            for name in ["a\"", "gone"] {
                counter!(calls, "deployment" => name, "outcome" => "done").increment(2);
                gauge!(lag, "deployment" => name).set(0.0);
                for seconds in [0.25, 16.0] {
                    metrics::histogram!(durations, "deployment" => name).record(seconds);
                }
            }
            gauge!(bytes, "deployment" => "leaving").set(1.5);
        });
        series.retain_deployments(|name| name == "a\"");
        let text = series.render(|_| true);
        for line in [
            "# TYPE total counter\ntotal 1",
            r#"calls{deployment="a\"",outcome="done"} 2"#,
            r#"lag{deployment="a\""} 0"#,
            r#"bytes{deployment="leaving"} 1.5"#,
            r#"seconds_bucket{deployment="a\"",le="0.1"} 0"#,
            r#"seconds_bucket{deployment="a\"",le="0.25"} 1"#,
            r#"seconds_bucket{deployment="a\"",le="+Inf"} 2"#,
            r#"seconds_sum{deployment="a\""} 16.25"#,
            r#"seconds_count{deployment="a\""} 2"#,
        ] {
            assert!(text.contains(&format!("{line}\n")), "{line}\n{text}");
        }
        assert!(!text.contains("gone"), "{text}");
    }
}
