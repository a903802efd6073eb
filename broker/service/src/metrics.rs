//! The registry of the broker's metrics, and the functions that record them.
//!
//! The metrics are named after the steps of a record: *received* from a producer, *acked* when
//! durable (or *rejected*), and *sent* to consumers. The engine and the log record their metrics in
//! the same registry. [`catalog`] lists them all.

pub mod catalog;
pub mod collect;
mod groups;
pub(crate) mod lags;
mod series;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use logmill_wire::{ErrorCode, Protocol, StreamKind};
use metrics::{Counter, Histogram, counter, gauge, histogram};

use catalog::{
    ACK_SECONDS, ACKED_FRAMES, CONNECTIONS, CONNECTIONS_REFUSED, CONNECTIONS_TOTAL, CRON_SKIPS,
    DELAYED_DELIVERED, DROPPED_SPANS, DUPLICATE_BATCHES, DUPLICATE_RECORDS, FAULTS, FORWARDED,
    FORWARDED_RECORDS, FULL_PARTITIONS, GROUP_LAG, HELD_RECORDS, LAG_SECONDS, LOST_PARTITIONS,
    PUBLIC_LABELS, READY, RECEIVED_BYTES, RECEIVED_FRAMES, RECEIVED_RECORDS, REQUESTS, SENT_BYTES,
    SENT_FRAMES, SENT_RECORDS, STALLED_LANES, STREAMS, TASK_PANICS, TRANSACTIONS, TUNNELS,
    UNROUTED_RECORDS, WAITING_REQUESTS,
};
use series::Series;

/// The upper bounds of the buckets of all histograms, in seconds. They range from 10 µs, for a
/// module's call, to 10 s, for a slow disk.
pub const SECONDS_BUCKETS: [f64; 18] = [
    1e-5, 2.5e-5, 5e-5, 1e-4, 2.5e-4, 5e-4, 1e-3, 2.5e-3, 5e-3, 1e-2, 2.5e-2, 5e-2, 0.1, 0.25, 0.5,
    1.0, 2.5, 10.0,
];

static REGISTRY: LazyLock<Registry> = LazyLock::new(new_registry);

struct Registry {
    series: Arc<Series>,
    batches: [BatchMetrics; Protocol::ALL.len()],
}

/// Installs the process's registry of metrics, unless it is installed already. All servers of a
/// process share it, since the `metrics` crate has only one global recorder.
pub fn install() {
    LazyLock::force(&REGISTRY);
}

/// Renders all metrics in the Prometheus text format.
pub fn render() -> String {
    REGISTRY.series.render(|_| true)
}

fn new_registry() -> Registry {
    let series = Arc::new(Series::default());
    if metrics::set_global_recorder(Arc::clone(&series)).is_err() {
        tracing::warn!("another metrics recorder is installed; /metrics stays empty");
    }
    // Series start at zero, because `rate()` misses the increase up to their first sample.
    for name in [
        CONNECTIONS_TOTAL,
        DROPPED_SPANS,
        DUPLICATE_BATCHES,
        DUPLICATE_RECORDS,
        UNROUTED_RECORDS,
        DELAYED_DELIVERED,
        CRON_SKIPS,
        FORWARDED_RECORDS,
        TASK_PANICS,
    ] {
        counter!(name).increment(0);
    }
    gauge!(TUNNELS).increment(0);
    for outcome in ["committed", "aborted", "fenced", "expired"] {
        counter!(TRANSACTIONS, "outcome" => outcome).increment(0);
    }
    Registry { series, batches: Protocol::ALL.map(BatchMetrics::register) }
}

/// Sets the readiness gauge.
pub fn ready(is_ready: bool) {
    gauge!(READY).set(f64::from(u8::from(is_ready)));
}

/// A guard that counts an open connection or stream in its gauge, until it is dropped.
pub struct Open {
    gauge: metrics::Gauge,
}

impl Open {
    fn new(gauge: metrics::Gauge) -> Self {
        gauge.increment(1.0);
        Self { gauge }
    }

    /// Counts a QUIC connection whose client has authenticated.
    pub fn connection() -> Self {
        counter!(CONNECTIONS_TOTAL).increment(1);
        Self::new(gauge!(CONNECTIONS))
    }

    /// Counts a tunnel that this broker relays.
    pub fn tunnel() -> Self {
        Self::new(gauge!(TUNNELS))
    }

    /// Counts a QUIC stream of this kind.
    pub fn stream(kind: StreamKind) -> Self {
        let kind = match kind {
            StreamKind::Hello => "hello",
            StreamKind::Control => "control",
            StreamKind::Produce => "produce",
            StreamKind::Subscribe => "subscribe",
            StreamKind::Upload => "upload",
        };
        Self::new(gauge!(STREAMS, "kind" => kind))
    }
}

impl Drop for Open {
    fn drop(&mut self) {
        self.gauge.decrement(1.0);
    }
}

/// Counts a rejected connection attempt.
pub fn connection_refused(reason: &'static str) {
    counter!(CONNECTIONS_REFUSED, "reason" => reason).increment(1);
}

/// Per-batch metric handles, cached because a lookup costs more than an update.
struct BatchMetrics {
    received_frames: Counter,
    received_bytes: Counter,
    received_records: Counter,
    acked_frames: Counter,
    ack_seconds: Histogram,
    sent_frames: Counter,
    sent_records: Counter,
    sent_bytes: Counter,
}

impl BatchMetrics {
    fn register(protocol: Protocol) -> Self {
        let counter = |name: &'static str| counter!(name, "protocol" => protocol.as_str());
        Self {
            received_frames: counter(RECEIVED_FRAMES),
            received_bytes: counter(RECEIVED_BYTES),
            received_records: counter(RECEIVED_RECORDS),
            acked_frames: counter(ACKED_FRAMES),
            ack_seconds: histogram!(ACK_SECONDS, "protocol" => protocol.as_str()),
            sent_frames: counter(SENT_FRAMES),
            sent_records: counter(SENT_RECORDS),
            sent_bytes: counter(SENT_BYTES),
        }
    }
}

fn batch_metrics(protocol: Protocol) -> &'static BatchMetrics {
    &REGISTRY.batches[protocol as usize]
}

/// Counts a valid batch that was received from a producer.
pub(crate) fn received(protocol: Protocol, records: u32, bytes: usize) {
    let metrics = batch_metrics(protocol);
    metrics.received_frames.increment(1);
    metrics.received_records.increment(records.into());
    metrics.received_bytes.increment(bytes as u64);
}

/// Counts the batches of a durable commit as acked, each with the `latency` since it was received.
pub(crate) fn acked(protocol: Protocol, batches: usize, latency: Duration) {
    let metrics = batch_metrics(protocol);
    metrics.acked_frames.increment(batches as u64);
    metrics.ack_seconds.record_many(latency, batches);
}

/// Counts records sent to a consumer.
pub(crate) fn sent(protocol: Protocol, records: usize, bytes: usize) {
    let metrics = batch_metrics(protocol);
    metrics.sent_frames.increment((records > 0).into());
    metrics.sent_records.increment(records as u64);
    metrics.sent_bytes.increment(bytes as u64);
}

/// Counts a request. `result` is `ok` or the name of an error code.
pub(crate) fn request(operation: &'static str, protocol: Protocol, result: &'static str) {
    counter!(REQUESTS, "op" => operation, "protocol" => protocol.as_str(), "result" => result)
        .increment(1);
}

/// Counts an attempt to forward a request to another broker. `result` is `ok` or the name of an
/// error code.
pub(crate) fn forwarded(protocol: Protocol, result: &'static str) {
    counter!(FORWARDED, "protocol" => protocol.as_str(), "result" => result).increment(1);
}

/// Counts an error sent to a client.
pub fn fault(code: ErrorCode) {
    counter!(FAULTS, "code" => code.name()).increment(1);
}

/// Removes the series that name a resource from rendered metrics. Those of a gauge that has an alert
/// become one series with their maximum, so that the alert still fires.
pub fn without_names(text: &str) -> String {
    let is_public =
        |label: &str| label.split_once('=').is_some_and(|(name, _)| PUBLIC_LABELS.contains(&name));
    let is_kept =
        |line: &&str| line.starts_with('#') || line.split(['{', ',']).skip(1).all(is_public);
    let mut public =
        "# Series with names are omitted: they need a token that may monitor the broker.\n"
            .to_owned();
    public.extend(text.lines().filter(is_kept).flat_map(|line| [line, "\n"]));

    for name in [
        LAG_SECONDS,
        WAITING_REQUESTS,
        GROUP_LAG,
        STALLED_LANES,
        LOST_PARTITIONS,
        HELD_RECORDS,
        FULL_PARTITIONS,
    ] {
        let series = text.lines().filter(|line| line.starts_with(name));
        let values = series.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
        let max = values.fold(0.0, f64::max);
        let header = format!("# TYPE {name} gauge\n");
        public = public.replace(&header, &format!("{header}{name} {max}\n"));
    }
    public
}
