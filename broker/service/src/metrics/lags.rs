//! Measures the lag of deployments and consumer groups for a *scrape*, a request for all metrics.
//!
//! The age of a backlog may need a read from the disk or the cluster's store, which can hang. Such
//! reads therefore run in one background task that all scrapes share. A scrape uses that task's
//! result only if it comes quickly, and otherwise measures from memory. Ages that are unknown then
//! keep their last values.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use logmill_engine::{Lag, Lookup};
use logmill_model::DeploymentName;
use logmill_task::{offload, spawn_expendable};
use metrics::gauge;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::catalog::{
    FULL_PARTITIONS, HELD_RECORDS, LAG_RECORDS, LAG_SECONDS, LOST_PARTITIONS, PARKED, RUNS,
    STALLED_LANES, TIMER_LAG, WAITING_REQUESTS, WATERMARK_LAG,
};
use super::groups::GroupLags;
use crate::shard::Shard;

/// How long after the start of a background measurement a scrape still waits for it.
const GRACE: Duration = Duration::from_millis(250);

/// Measures lag for scrapes. It remembers the latest background measurement, so that concurrent
/// scrapes share it.
#[derive(Default)]
pub(crate) struct LagMeter(Mutex<Option<Measurement>>);

#[derive(Clone)]
struct Measurement {
    started: Instant,
    /// The channel that gets the lag of the groups, and is closed, when the measurement ends.
    result: watch::Receiver<Arc<GroupLags>>,
}

impl LagMeter {
    /// Sets the lag gauges of the deployments in these shards, and returns the lag of the consumer
    /// groups.
    pub(super) async fn update(&self, shards: Vec<Arc<Shard>>) -> Arc<GroupLags> {
        let Measurement { started, mut result } = self.join_or_start(&shards);
        match timeout_at(started + GRACE, result.changed()).await {
            Ok(Ok(())) => Arc::clone(&result.borrow()),
            _ => Arc::new(measure(&shards, Lookup::Memory).await),
        }
    }

    fn join_or_start(&self, shards: &[Arc<Shard>]) -> Measurement {
        let mut latest = self.0.lock();
        if let Some(running) =
            latest.as_ref().filter(|latest| matches!(latest.result.has_changed(), Ok(false)))
        {
            return running.clone();
        }
        let (sender, result) = watch::channel(Arc::default());
        let shards = shards.to_vec();
        spawn_expendable("measurement of lag", async move {
            let measuring = async move { measure(&shards, Lookup::Storage).await };
            if let Ok(group_lags) = offload(Box::pin(measuring)).await {
                sender.send_replace(Arc::new(group_lags));
            }
        });
        latest.insert(Measurement { started: Instant::now(), result }).clone()
    }
}

/// Sets the lag gauges of the deployments in these shards, and returns the lag of the consumer
/// groups. `lookup` decides whether it may read from storage. Shards that stop meanwhile are
/// omitted.
async fn measure(shards: &[Arc<Shard>], lookup: Lookup) -> GroupLags {
    let mut lags = BTreeMap::<DeploymentName, Lag>::new();
    for shard in shards {
        let parts = shard.unless_stopping(shard.engine.reports().lags(lookup)).await;
        for part in parts.unwrap_or_default() {
            lags.entry(part.name.clone()).and_modify(|lag| lag.merge(&part)).or_insert(part);
        }
    }
    set_gauges(lags);
    GroupLags::measure(shards, lookup).await
}

fn set_gauges(lags: BTreeMap<DeploymentName, Lag>) {
    static KNOWN: Mutex<BTreeSet<(&str, DeploymentName)>> = Mutex::new(BTreeSet::new());
    let mut known = KNOWN.lock();
    // The gauges that no longer apply are reset.
    let mut outdated = std::mem::take(&mut *known);
    let seconds = |ms: Option<u64>| ms.map(|ms| ms as f64 / 1000.0);
    for (name, lag) in lags {
        for (metric, value) in [
            (RUNS, Some(f64::from(u8::from(lag.runs)))),
            (LAG_RECORDS, Some(lag.records as f64)),
            (PARKED, Some(lag.parked as f64)),
            (WAITING_REQUESTS, Some(lag.requests as f64)),
            (STALLED_LANES, Some(lag.stalled_lanes as f64)),
            (LOST_PARTITIONS, Some(lag.lost_partitions as f64)),
            (HELD_RECORDS, Some(lag.held_records as f64)),
            (FULL_PARTITIONS, Some(lag.full_partitions as f64)),
            (LAG_SECONDS, seconds(lag.age_ms)),
            (WATERMARK_LAG, seconds(lag.watermark_ms)),
            (TIMER_LAG, seconds(lag.timers_ms)),
        ] {
            let series = (metric, name.clone());
            // An age that cannot be read now keeps its last value.
            if value.is_some() || metric == LAG_SECONDS {
                outdated.remove(&series);
                known.insert(series);
            }
            if let Some(value) = value {
                gauge!(metric, "deployment" => name.to_string()).set(value);
            }
        }
    }
    for (metric, name) in outdated {
        gauge!(metric, "deployment" => name.to_string()).set(0.0);
    }
}
