//! Measures the lag of consumers, for the metrics and for descriptions.

use logmill_model::{Counts, DeploymentName, DeploymentSpec, DesiredState};
use logmill_state::database::backlog::Backlog;
use logmill_wire::{DeploymentDescription, DeploymentStatus};

use crate::deployments::Deployments;
use crate::deployments::lifetimes::is_temporary;
use crate::rules::wait::WaitReason;

/// The lag of a consumer, over all its lanes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Lag {
    /// The deployment.
    pub name: DeploymentName,
    /// Whether its desired state is running.
    pub runs: bool,
    /// Records without an outcome.
    pub records: u64,
    /// The parked records among them, which await a retry or are blocked by one with the same key.
    pub parked: u64,
    /// The age of the oldest of them, without redriven ones, in milliseconds; None if it cannot be read.
    /// In a queue that only delays records, it counts from the end of the queue's TTL.
    pub age_ms: Option<u64>,
    /// How far the lowest watermark of a stream module with event time is behind the broker's clock, in
    /// milliseconds. A watermark that has never moved counts from the first deploy.
    pub watermark_ms: Option<u64>,
    /// The highest timer lag of a stream module's lanes, in milliseconds.
    pub timers_ms: Option<u64>,
}

impl Lag {
    /// Adds the lanes that another shard has of the same deployment.
    pub fn merge(&mut self, part: &Self) {
        self.runs &= part.runs;
        self.records += part.records;
        self.parked += part.parked;
        self.age_ms = self.age_ms.zip(part.age_ms).map(|(own, other)| own.max(other));
        self.watermark_ms = self.watermark_ms.max(part.watermark_ms);
        self.timers_ms = self.timers_ms.max(part.timers_ms);
    }
}

/// How long a lane with these counts holds its records on purpose, in milliseconds. That applies to a queue
/// that routes its records after a TTL, unless a worker has ever acknowledged one.
pub(super) fn intended_delay_ms(settings: &DeploymentSpec, counts: &Counts) -> Option<u64> {
    settings.queue_ttl_ms().filter(|_| counts.done == 0 && settings.dead_letter_route().is_some())
}

impl Deployments {
    /// The lag of each consumer, except temporary queues. May read from disk for each lane.
    pub async fn lags(&self) -> Vec<Lag> {
        let db = &self.db;
        let mut lags = Vec::new();
        let catalog = db.views.catalog();
        let now = db.clock.now();
        for (name, record) in catalog.deployments().filter(|(_, record)| record.world.has_lanes()) {
            if is_temporary(&catalog, name) {
                continue;
            }
            let runs = record.state == DesiredState::Running;
            let records = 0;
            let parked = 0;
            let age_ms = Some(0);
            let stream_lanes = self.stream_lanes(&catalog, name, &WaitReason::to_string);
            let timers_ms = stream_lanes.iter().map(|lane| lane.timer_lag_ms).max();
            let stream = catalog.active_version(name).and_then(|version| version.settings.stream());
            let watermark_ms =
                stream.filter(|stream| !stream.event_time.is_none()).and_then(|stream| {
                    let created_ts = catalog.topic(&stream.timers)?.created_ts;
                    let watermarks =
                        stream_lanes.iter().map(|lane| lane.watermark.unwrap_or(created_ts));
                    Some(watermarks.min()?.ms_until(now))
                });
            let mut lag =
                Lag { name: name.clone(), runs, records, parked, age_ms, watermark_ms, timers_ms };
            for (lane, cursor) in db.views.lanes_of(record.id) {
                lag.parked += cursor.parked();
                // Exclude redriven records, whose age does not indicate lag.
                let backlog = db.backlog(lane.source, cursor.low_watermark()).await;
                if backlog == Backlog::Empty {
                    lag.records += cursor.lag(0);
                } else {
                    lag.records += db.lag(lane, &cursor);
                    let delay_ms = catalog.active_version(name).and_then(|version| {
                        intended_delay_ms(&version.settings, &cursor.record.counts)
                    });
                    let age_ms =
                        backlog.age_ms(now).map(|ms| ms.saturating_sub(delay_ms.unwrap_or(0)));
                    lag.age_ms = lag.age_ms.zip(age_ms).map(|(a, b)| a.max(b));
                }
            }
            lags.push(lag);
        }
        lags
    }

    /// Clears the lag of lanes that have only aborted records and markers left. It reads the log only for
    /// a deployment that does not run, since running lanes pass those by themselves.
    pub(super) async fn clear_aborted_lag(&self, deployment: &mut DeploymentDescription) {
        if deployment.state == DeploymentStatus::Running {
            return;
        }
        let db = &self.db;
        for lane in &mut deployment.lanes {
            let Ok(source) = db.partition(&lane.topic, lane.partition) else { continue };
            let has_aborted = db.views.transactions().index.has_aborted(source);
            if has_aborted
                && lane.parked + lane.in_flight == 0
                && db.backlog(source, lane.cursor).await == Backlog::Empty
            {
                lane.lag = 0;
            }
        }
    }
}
