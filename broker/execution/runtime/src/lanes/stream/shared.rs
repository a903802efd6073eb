//! Synchronizes the in-memory state that the lanes of a stream module share, when they run in
//! several shards.
//!
//! The shard of lane 0 is the *first* shard. Every other shard periodically sends it a report about
//! its own lanes, and receives a report about all lanes in return. A report says which lanes are
//! idle, and which [partitioners](super::partitioners) their keys have ruled out.

use std::sync::Arc;

use logmill_model::internal::shard_of_partition;
use logmill_model::{DeploymentName, ShardId};
use logmill_state::database::Database;
use logmill_state::database::peers::{LaneReport, PeerRequest};

use super::partitioners::{Partitioners, Precedence};
use super::watermarks::LaneActivities;
use crate::limits::LANE_REPORT_EVERY;

/// The state that all lanes of a stream module share: which of them are idle, and which
/// partitioners their keys have ruled out.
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

    /// Adds another shard's report to this state. `precedence` decides whose partitioners win if
    /// they contradict each other.
    fn merge(&self, report: LaneReport, precedence: Precedence) {
        if let Some(activities) = &self.activities {
            activities.update(report.activities.into_iter());
        }
        if let Some(partitioners) = &self.partitioners {
            partitioners.merge(report.excluded_partitioners, precedence);
        }
    }

    /// Merges the report of another shard, and returns the report about all lanes. Called in the
    /// first shard.
    pub fn exchange(&self, report: LaneReport) -> LaneReport {
        self.merge(report, Precedence::Own);
        self.report()
    }

    /// Periodically exchanges reports with the first shard, which is `shards[0]`. Runs in every
    /// other shard, and never returns.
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
                    self.merge(all, Precedence::Other);
                }
                Err(error) => tracing::debug!(%error, "failed to exchange the activity of lanes"),
            }
            tokio::time::sleep(LANE_REPORT_EVERY).await;
        }
    }
}
