//! Exchanges what the lanes of a spread stream module share in memory, through the shard of lane 0.

use std::sync::Arc;

use logmill_model::internal::shard_of_partition;
use logmill_model::{DeploymentName, ShardId};
use logmill_state::database::Database;
use logmill_state::database::peers::{LaneReport, PeerRequest};

use super::partitioners::Partitioners;
use super::watermarks::LaneActivities;
use crate::limits::LANE_REPORT_EVERY;

/// The activity of all lanes of a deployment, and the partitioners that their keys have ruled out.
#[derive(Clone)]
pub struct SharedByLanes {
    pub(crate) activities: Option<Arc<LaneActivities>>,
    pub(crate) partitioners: Option<Arc<Partitioners>>,
}

impl SharedByLanes {
    fn report(&self) -> LaneReport {
        LaneReport {
            activities: self.activities.as_ref().map(|all| all.all()).unwrap_or_default(),
            excluded_partitioners: self.partitioners.as_ref().map_or(0, |all| all.excluded()),
        }
    }

    fn merge(&self, report: LaneReport, is_from_first: bool) {
        if let Some(activities) = &self.activities {
            activities.update(report.activities.into_iter());
        }
        if let Some(partitioners) = &self.partitioners {
            partitioners.merge(report.excluded_partitioners, is_from_first);
        }
    }

    /// In the shard of lane 0: merges the report of another one, and returns that of all lanes.
    pub fn exchange(&self, report: LaneReport) -> LaneReport {
        self.merge(report, false);
        self.report()
    }

    /// In another shard: reports the local lanes and learns about the others, forever.
    pub(crate) async fn follow(
        self,
        db: Arc<Database>,
        name: DeploymentName,
        shards: Vec<ShardId>,
    ) {
        let is_local = |lane: u32| shard_of_partition(&shards, lane) == db.directory.shard;
        loop {
            let mut report = self.report();
            report.activities.retain(|(lane, _)| is_local(*lane));
            match db.peers.call(shards[0], PeerRequest::lanes(name.clone(), report)).await {
                Ok(mut all) => {
                    all.activities.retain(|(lane, _)| !is_local(*lane));
                    self.merge(all, true);
                }
                Err(error) => tracing::debug!(%error, "failed to exchange the activity of lanes"),
            }
            tokio::time::sleep(LANE_REPORT_EVERY).await;
        }
    }
}
