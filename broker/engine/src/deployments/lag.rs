//! Measures the lag of consumers, for the metrics.

use logmill_model::{DeploymentName, DesiredState, LaneId, Offset, PartitionId, Timestamp};

use crate::Engine;
use crate::services::Services;
use crate::views::cursors::LaneCursor;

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
    pub age_ms: Option<u64>,
}

impl Engine {
    /// The lag of each consumer. May read from disk for each lane.
    pub async fn lags(&self) -> Vec<Lag> {
        let services = self.services();
        let mut lags = Vec::new();
        let catalog = services.views.catalog();
        let now = services.clock.now();
        for (name, record) in catalog.deployments().filter(|(_, record)| record.world.has_lanes()) {
            let runs = record.state == DesiredState::Running;
            let records = 0;
            let parked = 0;
            let age_ms = Some(0);
            let mut lag = Lag { name: name.clone(), runs, records, parked, age_ms };
            for (lane, cursor) in services.views.lanes_of(record.id) {
                lag.records += services.lag(lane, &cursor);
                lag.parked += cursor.parked();
                // Exclude redriven records, whose age does not indicate lag.
                let from = cursor.low_watermark();
                if from < services.log.end_offset(lane.source) {
                    let since = services.append_time(lane.source, from).await;
                    let age_ms = since.map(|since| since.ms_until(now));
                    lag.age_ms = lag.age_ms.zip(age_ms).map(|(a, b)| a.max(b));
                }
            }
            lags.push(lag);
        }
        lags
    }
}

impl Services {
    /// How many records of a lane's source have no outcome, without lost ones.
    pub(crate) fn lag(&self, lane: LaneId, cursor: &LaneCursor) -> u64 {
        let untouched = cursor.record.next..self.log.end_offset(lane.source);
        cursor.lag(self.log.count_outside_losses(lane.source, untouched))
    }

    /// The append time of the first record at or after this offset.
    pub(crate) async fn append_time(
        &self,
        partition: PartitionId,
        from: Offset,
    ) -> Option<Timestamp> {
        let batches = self.read(partition, from, 1).await.ok()?;
        Some(batches.first()?.envelope.append_ts)
    }
}
