//! The broker's metrics, named after the steps of a record: *received* from a producer, *acked*
//! when durable (or *rejected*), and *sent* to subscribers. Engine and log record theirs in the same
//! registry. [`catalog`] lists them all.

pub mod catalog;
mod groups;
mod lags;
mod series;

use std::sync::{Arc, LazyLock};
use std::time::Duration;

use logmill_engine::{Budgets, Engine, Transactions, offload};
use logmill_model::{BudgetKind, TopicName};
use logmill_wire::{BudgetUsage, ErrorCode, Fault, Protocol, StreamKind};
use metrics::{Counter, Histogram, counter, gauge, histogram};

use crate::caller::Caller;
use crate::service::Service;
use catalog::{
    ABORTED_RANGES, ACK_SECONDS, ACKED_FRAMES, BUDGET_BYTES, BUDGET_USAGE, BUDGET_USED_BYTES,
    CLEANER_BACKLOG, CLEANER_BYTES, CLEANER_FAILED, CLEANER_FILES, CLEANER_JOBS, CLEANER_RECLAIMED,
    CLEANER_SEGMENTS, CONNECTIONS, CONNECTIONS_REFUSED, CONNECTIONS_TOTAL, CORRUPTIONS,
    DEAD_BROKERS, DELAYED_DELIVERED, DISK_FREE_BYTES, DISK_LEVEL, DROPPED_SPANS, DUPLICATE_BATCHES,
    DUPLICATE_RECORDS, ENTRIES, ENTRY_BYTES, FAULTS, FORWARDED, FORWARDED_RECORDS,
    FORWARDING_FAILURES, FORWARDING_LAG, JOURNAL_BYTES, LAG_SECONDS, LANE_CALL_SECONDS,
    LANE_RECORDS, LIVE_BROKERS, OPEN_DEAD_LETTERS, PUBLIC_LABELS, READY, RECEIVED_BYTES,
    RECEIVED_FRAMES, RECEIVED_RECORDS, REQUESTS, SENT_BYTES, SENT_FRAMES, SENT_RECORDS, STREAMS,
    SYNCS, TASK_PANICS, TRANSACTION_AGE, TRANSACTIONAL_ID_BYTES, TRANSACTIONS, UNOWNED_SHARDS,
    UNROUTED_RECORDS,
};
use groups::GroupLags;
use series::Series;

pub(crate) use lags::LagMeter;

/// The buckets of all histograms. From 10 µs to 10 s: from a module's call to a slow disk.
pub const SECONDS_BUCKETS: [f64; 18] = [
    1e-5, 2.5e-5, 5e-5, 1e-4, 2.5e-4, 5e-4, 1e-3, 2.5e-3, 5e-3, 1e-2, 2.5e-2, 5e-2, 0.1, 0.25, 0.5,
    1.0, 2.5, 10.0,
];

static REGISTRY: LazyLock<Registry> = LazyLock::new(new_registry);

struct Registry {
    series: Arc<Series>,
    batches: [BatchMetrics; Protocol::ALL.len()],
}

/// Installs the process's registry, unless that is done. All servers of a process share it, since `metrics` has
/// only one.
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
        FORWARDED_RECORDS,
        TASK_PANICS,
    ] {
        counter!(name).increment(0);
    }
    for outcome in ["committed", "aborted", "fenced", "expired"] {
        counter!(TRANSACTIONS, "outcome" => outcome).increment(0);
    }
    Registry { series, batches: Protocol::ALL.map(BatchMetrics::register) }
}

/// Updates and renders all metrics in the Prometheus text format. Series with names need a `caller`
/// that may monitor the broker. It responds even if the disk or the store does not.
///
/// # Errors
/// Shutting down.
pub async fn scrape(
    service: Option<Arc<Service>>,
    caller: Option<Caller>,
) -> crate::Result<String> {
    let scraping = async move {
        let mut group_lags = Arc::<GroupLags>::default();
        if let Some(service) = &service {
            poll(service);
            group_lags = service.lag_meter.update(service).await;
        }
        let text = render();
        match caller {
            Some(caller) => text + &group_lags.render(&caller),
            None => without_names(&text),
        }
    };
    offload(Box::pin(scraping)).await.ok_or_else(Fault::shutting_down)
}

/// Removes the series of deleted deployments.
pub fn remove_deleted(service: &Service) {
    let engines = service.engines();
    REGISTRY.series.retain_deployments(|name| {
        let name = name.parse();
        name.is_ok_and(|name| engines.iter().any(|engine| engine.reports().exists(&name)))
    });
}

/// Sets the readiness gauge.
pub fn ready(is_ready: bool) {
    gauge!(READY).set(f64::from(u8::from(is_ready)));
}

/// Renders only the metrics that the console charts, in the Prometheus text format.
pub fn charted(service: &Service) -> String {
    let bytes: u64 = service.engines().iter().map(|engine| engine.log_stats().journal_bytes).sum();
    let charted = [ACK_SECONDS, LANE_CALL_SECONDS, LANE_RECORDS, RECEIVED_RECORDS];
    format!("{JOURNAL_BYTES} {bytes}\n") + &REGISTRY.series.render(|name| charted.contains(&name))
}

/// Returns each local topic with the sum of its end offsets, from which the console derives its rate.
pub fn topic_ends(service: &Service) -> Vec<(TopicName, u64)> {
    let mut ends =
        Vec::from_iter(service.engines().iter().flat_map(|engine| engine.topics().ends()));
    ends.sort();
    let topics = ends.chunk_by(|one, other| one.0 == other.0);
    topics.map(|parts| (parts[0].0.clone(), parts.iter().map(|(_, end)| end).sum())).collect()
}

/// Copies the logs' own counters, for all engines together, before the metrics are read.
fn poll(service: &Service) {
    let health = service.cluster.as_ref().map(|cluster| cluster.health()).unwrap_or_default();
    gauge!(LIVE_BROKERS).set(service.brokers().len() as f64);
    gauge!(DEAD_BROKERS).set(health.dead.len() as f64);
    gauge!(UNOWNED_SHARDS).set(health.unowned.len() as f64);
    let engines = service.engines();
    let queues: Vec<_> = engines.iter().flat_map(|engine| engine.shards().queues()).collect();
    gauge!(FORWARDING_LAG).set(queues.iter().map(|queue| queue.lag).sum::<u64>() as f64);
    gauge!(FORWARDING_FAILURES)
        .set(queues.iter().filter(|queue| queue.reason.is_some()).count() as f64);
    let transactions = || engines.iter().map(Engine::transactions);
    let ages =
        transactions().filter_map(|shard| shard.oldest_open().first().map(|open| open.age_ms));
    gauge!(TRANSACTION_AGE).set(ages.max().unwrap_or(0) as f64 / 1000.0);
    gauge!(ABORTED_RANGES)
        .set(transactions().map(Transactions::aborted_ranges).max().unwrap_or(0) as f64);
    gauge!(TRANSACTIONAL_ID_BYTES)
        .set(transactions().map(Transactions::id_bytes).sum::<usize>() as f64);
    let stats: Vec<_> = engines.iter().map(Engine::log_stats).collect();
    let cleaners: Vec<_> = engines.iter().map(|engine| *engine.watch_cleaner().borrow()).collect();
    counter!(SYNCS).absolute(stats.iter().map(|log| log.syncs).sum());
    counter!(ENTRIES).absolute(stats.iter().map(|log| log.entries).sum());
    counter!(ENTRY_BYTES).absolute(stats.iter().map(|log| log.bytes).sum());
    gauge!(JOURNAL_BYTES).set(stats.iter().map(|log| log.journal_bytes).sum::<u64>() as f64);
    gauge!(CORRUPTIONS)
        .set(engines.iter().map(|engine| engine.corrupt().len()).sum::<usize>() as f64);
    counter!(CLEANER_JOBS).absolute(cleaners.iter().map(|cleaner| cleaner.jobs).sum());
    counter!(CLEANER_FAILED).absolute(cleaners.iter().map(|cleaner| cleaner.failed_jobs).sum());
    counter!(CLEANER_BYTES).absolute(cleaners.iter().map(|cleaner| cleaner.bytes).sum());
    counter!(CLEANER_FILES).absolute(cleaners.iter().map(|cleaner| cleaner.files_removed).sum());
    counter!(CLEANER_SEGMENTS).absolute(cleaners.iter().map(|cleaner| cleaner.segments).sum());
    counter!(CLEANER_RECLAIMED)
        .absolute(cleaners.iter().map(|cleaner| cleaner.reclaimed_bytes).sum());
    gauge!(OPEN_DEAD_LETTERS)
        .set(engines.iter().map(|engine| engine.dead_letters().count_open()).sum::<u64>() as f64);
    gauge!(CLEANER_BACKLOG)
        .set(cleaners.iter().map(|cleaner| cleaner.backlog_bytes).sum::<u64>() as f64);
    if let Some(engine) = engines.first() {
        poll_budgets(&engine.options().budgets);
    }
    for engine in engines {
        // Unknown for a cluster's object store.
        if let Some(free) = engine.disk_free_bytes() {
            gauge!(DISK_FREE_BYTES).set(free as f64);
        }
        gauge!(DISK_LEVEL).set(f64::from(engine.space_level() as u8));
    }
}

fn poll_budgets(budgets: &Budgets) {
    for kind in BudgetKind::ALL {
        let gauge = |name: &'static str| gauge!(name, "budget" => kind.as_str());
        let (used_bytes, max_bytes) = budgets.total(kind);
        gauge(BUDGET_BYTES).set(max_bytes as f64);
        gauge(BUDGET_USED_BYTES).set(used_bytes as f64);
        gauge(BUDGET_USAGE)
            .set(budgets.usage(kind).iter().map(BudgetUsage::ratio).fold(0.0, f64::max));
    }
}

/// Increments a gauge until dropped.
pub struct Open {
    gauge: metrics::Gauge,
}

impl Open {
    fn new(gauge: metrics::Gauge) -> Self {
        gauge.increment(1.0);
        Self { gauge }
    }

    /// A client whose hello was accepted.
    pub fn connection() -> Self {
        counter!(CONNECTIONS_TOTAL).increment(1);
        Self::new(gauge!(CONNECTIONS))
    }

    /// A stream of a client.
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

/// Counts a valid batch.
pub(crate) fn received(protocol: Protocol, records: u32, bytes: usize) {
    let metrics = batch_metrics(protocol);
    metrics.received_frames.increment(1);
    metrics.received_records.increment(records.into());
    metrics.received_bytes.increment(bytes as u64);
}

/// Counts the batches of a durable commit.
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

/// Counts a request for a shard of another broker. `result` is `ok` or the name of an error code.
pub(crate) fn forwarded(protocol: Protocol, result: &'static str) {
    counter!(FORWARDED, "protocol" => protocol.as_str(), "result" => result).increment(1);
}

/// Counts an error sent to a client.
pub fn fault(code: ErrorCode) {
    counter!(FAULTS, "code" => code.name()).increment(1);
}

/// Removes the series that name a resource from rendered metrics. The time lags of the deployments
/// become one series with their maximum, so that alerts on them still fire.
pub fn without_names(text: &str) -> String {
    let lags = text.lines().filter(|line| line.starts_with(LAG_SECONDS));
    let lags = lags.filter_map(|line| line.rsplit(' ').next()?.parse::<f64>().ok());
    let lag_max = lags.fold(0.0, f64::max);
    let is_public =
        |label: &str| label.split_once('=').is_some_and(|(name, _)| PUBLIC_LABELS.contains(&name));
    let is_kept =
        |line: &&str| line.starts_with('#') || line.split(['{', ',']).skip(1).all(is_public);
    let mut public =
        "# Series with names are omitted: they need a token that may monitor the broker.\n"
            .to_owned();
    public.extend(text.lines().filter(is_kept).flat_map(|line| [line, "\n"]));
    let header = format!("# TYPE {LAG_SECONDS} gauge\n");
    public.replace(&header, &format!("{header}{LAG_SECONDS} {lag_max}\n"))
}
