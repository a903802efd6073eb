//! Adds the dead-letter topics that bindings ask for when they cannot decide a record. That is a
//! change to the catalog, which only the controller shard can commit.

use std::sync::Arc;

use logmill_catalog::planner::Maintenance;
use logmill_model::{DeploymentName, ShardId};
use logmill_runtime::rules::Rules;
use logmill_state::database::peers::PeerRequest;

use crate::Error;
use crate::executor::Executor;

/// Handles the requests of `rules` forever. One that fails is repeated by the writer that has made
/// it. Cancel safe.
pub(crate) async fn run(executor: Executor, rules: Arc<Rules>) {
    loop {
        let binding = rules.next_missing_dlq().await;
        if let Err(error) = executor.add_binding_dlq(binding.clone()).await {
            tracing::error!(%binding, %error, "failed to add the dead-letter topic of a binding");
        }
    }
}

impl Executor {
    /// Gives a binding the dead-letter topic that it lacks, directly or through the controller shard.
    pub(crate) async fn add_binding_dlq(&self, name: DeploymentName) -> Result<(), Error> {
        if !self.db.directory.is_controller() {
            let request = PeerRequest::add_dead_letter_topic(name);
            return Ok(self.db.peers.call(ShardId::CONTROLLER, request).await?);
        }
        self.maintain(&name, Maintenance::AddDeadLetterTopic).await.map(drop)
    }
}
