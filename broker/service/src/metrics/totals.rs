//! Keeps readable totals of histograms, and of the counters that the console charts.
//!
//! The exporter can only render or aggregate all series at once, which takes too long to repeat with thousands of
//! deployments.

use std::collections::HashMap;
use std::fmt::Write as _;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use metrics::{
    Counter, CounterFn, Gauge, Histogram, HistogramFn, Key, KeyName, Metadata, Recorder,
    SharedString, Unit,
};
use metrics_exporter_prometheus::PrometheusRecorder;
use parking_lot::RwLock;

use super::SECONDS_BUCKETS;
use super::catalog::{ACK_SECONDS, LANE_CALL_SECONDS, LANE_RECORDS, RECEIVED_RECORDS};

/// A recorder that passes everything on to the exporter.
pub(super) struct Totals {
    exporter: PrometheusRecorder,
    counters: Series<CounterTotal>,
    histograms: Series<HistogramTotal>,
}

type Series<T> = RwLock<HashMap<Key, Arc<T>>>;

struct CounterTotal {
    exported: Counter,
    count: AtomicU64,
}

struct HistogramTotal {
    exported: Histogram,
    count: AtomicU64,
    /// The bits of an `f64`.
    sum: AtomicU64,
    /// Not cumulative. The last has no bound.
    buckets: [AtomicU64; SECONDS_BUCKETS.len() + 1],
}

impl Totals {
    pub(super) fn new(exporter: PrometheusRecorder) -> Self {
        Self { exporter, counters: Series::default(), histograms: Series::default() }
    }

    /// The number of values that all histograms have recorded.
    pub(super) fn samples(&self) -> u64 {
        self.histograms.read().values().map(|total| total.count.load(Relaxed)).sum()
    }

    /// Writes the charted series in the Prometheus text format. Only the labels `deployment` and `le` are kept.
    pub(super) fn render(&self, text: &mut String) -> std::fmt::Result {
        for (key, total) in self.counters.read().iter() {
            let (name, deployment, count) =
                (key.name(), deployment(key), total.count.load(Relaxed));
            writeln!(text, r#"{name}{{deployment="{deployment}"}} {count}"#)?;
        }
        for (key, total) in self.histograms.read().iter() {
            let name = key.name();
            if name == LANE_CALL_SECONDS {
                let (deployment, count) = (deployment(key), total.count.load(Relaxed));
                let sum = f64::from_bits(total.sum.load(Relaxed));
                writeln!(text, r#"{name}_sum{{deployment="{deployment}"}} {sum}"#)?;
                writeln!(text, r#"{name}_count{{deployment="{deployment}"}} {count}"#)?;
            } else if name == ACK_SECONDS {
                let mut count = 0;
                for (bound, bucket) in
                    SECONDS_BUCKETS.into_iter().chain([f64::INFINITY]).zip(&total.buckets)
                {
                    count += bucket.load(Relaxed);
                    writeln!(text, r#"{name}_bucket{{le="{bound}"}} {count}"#)?;
                }
            }
        }
        Ok(())
    }
}

fn deployment(key: &Key) -> &str {
    key.labels().find(|label| label.key() == "deployment").map_or("", |label| label.value())
}

fn get_or_insert<T>(series: &Series<T>, key: &Key, new: impl FnOnce() -> T) -> Arc<T> {
    let known = series.read().get(key).cloned();
    known.unwrap_or_else(|| {
        Arc::clone(series.write().entry(key.clone()).or_insert_with(|| Arc::new(new())))
    })
}

impl Recorder for Totals {
    fn describe_counter(&self, key: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_counter(key, unit, help);
    }

    fn describe_gauge(&self, key: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_gauge(key, unit, help);
    }

    fn describe_histogram(&self, key: KeyName, unit: Option<Unit>, help: SharedString) {
        self.exporter.describe_histogram(key, unit, help);
    }

    fn register_counter(&self, key: &Key, metadata: &Metadata<'_>) -> Counter {
        let exported = || self.exporter.register_counter(key, metadata);
        if ![LANE_RECORDS, RECEIVED_RECORDS].contains(&key.name()) {
            return exported();
        }
        let new = || CounterTotal { exported: exported(), count: AtomicU64::new(0) };
        Counter::from_arc(get_or_insert(&self.counters, key, new))
    }

    fn register_gauge(&self, key: &Key, metadata: &Metadata<'_>) -> Gauge {
        self.exporter.register_gauge(key, metadata)
    }

    fn register_histogram(&self, key: &Key, metadata: &Metadata<'_>) -> Histogram {
        Histogram::from_arc(get_or_insert(&self.histograms, key, || {
            let (count, sum, buckets) = Default::default();
            HistogramTotal {
                exported: self.exporter.register_histogram(key, metadata),
                count,
                sum,
                buckets,
            }
        }))
    }
}

impl CounterFn for CounterTotal {
    fn increment(&self, value: u64) {
        self.exported.increment(value);
        self.count.fetch_add(value, Relaxed);
    }

    fn absolute(&self, value: u64) {
        self.exported.absolute(value);
        self.count.fetch_max(value, Relaxed);
    }
}

impl HistogramFn for HistogramTotal {
    fn record(&self, value: f64) {
        self.record_many(value, 1);
    }

    fn record_many(&self, value: f64, count: usize) {
        self.exported.record_many(value, count);
        self.count.fetch_add(count as u64, Relaxed);
        metrics::GaugeFn::increment(&self.sum, value * count as f64);
        let bucket = SECONDS_BUCKETS.partition_point(|bound| *bound < value);
        self.buckets[bucket].fetch_add(count as u64, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use metrics::{counter, histogram};
    use metrics_exporter_prometheus::PrometheusBuilder;

    use super::*;

    #[test]
    fn the_totals_agree_with_the_exporter() {
        let totals = Totals::new(
            PrometheusBuilder::new().set_buckets(&SECONDS_BUCKETS).unwrap().build_recorder(),
        );
        metrics::with_local_recorder(&totals, || {
            for seconds in [0.25, 0.375, 16.0] {
                counter!(LANE_RECORDS, "deployment" => "m").increment(2);
                histogram!(LANE_CALL_SECONDS, "deployment" => "m").record(seconds);
                histogram!(ACK_SECONDS).record(seconds);
            }
        });
        let mut text = String::new();
        totals.render(&mut text).unwrap();
        assert_eq!((text.lines().count(), totals.samples()), (SECONDS_BUCKETS.len() + 4, 6));
        let exported = totals.exporter.handle().render().replace("+Inf", "inf");
        for line in text.lines() {
            assert!(exported.lines().any(|other| other == line), "{line}\n{exported}");
        }
    }
}
