//! Collects metrics from the engines of this broker's shards, for Prometheus and the console.
//!
//! Most metrics are updated when their event happens. The ones here are read from the engines on
//! demand. A *scrape* is a request for all metrics.

use std::sync::Arc;
use std::time::Duration;

use logmill_engine::{Budgets, Engine, Principal, Transactions};
use logmill_model::{BudgetKind, TopicName};
use logmill_task::{Canceled, offload};
use logmill_wire::{BudgetUsage, Fault};
use metrics::{counter, gauge};

use super::catalog::{
    ABORTED_RANGES, ACK_SECONDS, BACKUP_AGE, BACKUP_FAILING, BACKUP_INTERVAL, BUDGET_BYTES,
    BUDGET_USAGE, BUDGET_USED_BYTES, CLEANER_BACKLOG, CLEANER_BYTES, CLEANER_FAILED, CLEANER_FILES,
    CLEANER_JOBS, CLEANER_RECLAIMED, CLEANER_SEGMENTS, CORRUPTIONS, DEAD_BROKERS, DELETION_AT_RISK,
    DELETION_DUE, DISK_FREE_BYTES, DISK_LEVEL, ENTRIES, ENTRY_BYTES, FORWARDING_FAILURES,
    FORWARDING_LAG, JOURNAL_BYTES, LANE_CALL_SECONDS, LANE_RECORDS, LIVE_BROKERS,
    OPEN_DEAD_LETTERS, PENDING_ERASURES, RECEIVED_RECORDS, SYNCS, TRANSACTION_AGE,
    TRANSACTIONAL_ID_BYTES, UNOWNED_SHARDS,
};
use super::groups::GroupLags;
use super::{REGISTRY, render, without_names};
use crate::caller::Caller;
use crate::service::Service;

/// Updates and renders all metrics in the Prometheus text format. It responds even if the disk or
/// the cluster's store does not.
///
/// `service` is `None` while the broker is starting. Series that name a resource are included only
/// with a `caller`, which must already be authorized to monitor the broker.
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
            group_lags = service.lag_meter.update(service.local_shards()).await;
        }
        let text = render();
        match caller {
            Some(caller) => text + &group_lags.render(caller.identity().principal()),
            None => without_names(&(text + &group_lags.render(&Principal::Operator))),
        }
    };
    offload(Box::pin(scraping)).await.map_err(|Canceled| Fault::shutting_down())
}

/// Removes the series of deleted deployments.
pub fn remove_deleted(service: &Service) {
    let engines = service.engines();
    REGISTRY.series.retain_deployments(|name| {
        let name = name.parse();
        name.is_ok_and(|name| engines.iter().any(|engine| engine.reports().exists(&name)))
    });
}

/// Renders only the metrics that the console charts, in the Prometheus text format.
pub fn charted(service: &Service) -> String {
    let bytes: u64 = service.engines().iter().map(|engine| engine.log_stats().journal_bytes).sum();
    let charted = [ACK_SECONDS, LANE_CALL_SECONDS, LANE_RECORDS, RECEIVED_RECORDS];
    format!("{JOURNAL_BYTES} {bytes}\n") + &REGISTRY.series.render(|name| charted.contains(&name))
}

/// Returns each topic of this broker with the sum of its partitions' end offsets, from which the
/// console derives the topic's rate.
pub fn topic_ends(service: &Service) -> Vec<(TopicName, u64)> {
    let mut ends =
        Vec::from_iter(service.engines().iter().flat_map(|engine| engine.topics().ends()));
    ends.sort();
    let topics = ends.chunk_by(|one, other| one.0 == other.0);
    topics.map(|parts| (parts[0].0.clone(), parts.iter().map(|(_, end)| end).sum())).collect()
}

/// Copies the statistics of the cluster and of all local engines into the registry, before the
/// metrics are rendered.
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

    poll_deletion(&engines);
    poll_backups(&engines);
    if let Some(engine) = engines.first() {
        poll_budgets(&engine.options().budgets);
    }
    for engine in engines {
        // The free space of a cluster's object store is unknown.
        if let Some(free) = engine.disk_free_bytes() {
            gauge!(DISK_FREE_BYTES).set(free as f64);
        }
        gauge!(DISK_LEVEL).set(f64::from(engine.space_level() as u8));
    }
}

fn poll_deletion(engines: &[Engine]) {
    let shards = Vec::from_iter(engines.iter().map(|engine| engine.deletion().status()));
    gauge!(DELETION_AT_RISK).set(shards.iter().filter(|shard| shard.is_at_risk).count() as f64);
    gauge!(PENDING_ERASURES)
        .set(shards.iter().map(|shard| shard.pending_erasures).max().unwrap_or(0) as f64);

    let left_ms = engines
        .iter()
        .zip(&shards)
        .map(|(engine, shard)| shard.due_ts.0 as f64 - engine.now().0 as f64);
    // A broker without shards has no deadline to miss.
    gauge!(DELETION_DUE).set(left_ms.fold(f64::INFINITY, f64::min) / 1000.0);
}

fn poll_backups(engines: &[Engine]) {
    let (mut age, mut interval, mut is_failing) = (Duration::ZERO, Duration::ZERO, false);
    // Only the controller shard has a status.
    for engine in engines {
        if let Some(status) = engine.backups().status() {
            age = engine.backups().age().unwrap_or_default();
            interval = engine.options().backups.every;
            is_failing = status.failure.is_some();
        }
    }
    gauge!(BACKUP_AGE).set(age.as_secs_f64());
    gauge!(BACKUP_INTERVAL).set(interval.as_secs_f64());
    gauge!(BACKUP_FAILING).set(f64::from(u8::from(is_failing)));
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
