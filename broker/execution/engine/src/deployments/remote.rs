//! Asks other shards about their parts of a deployment.

use logmill_model::internal::{ResourceName, TopicRecord};
use logmill_model::{DeploymentName, DeploymentSpec, ShardId, TopicName};
use logmill_wasm::Module;
use logmill_wire::Deployed;

use super::Deployments;
use crate::Error;
use crate::settings::placement;

impl Deployments {
    /// Checks that a module can run in the shards of its sources.
    pub(super) fn check_spread_module(
        &self,
        settings: &DeploymentSpec,
        module: &Module,
    ) -> Result<(), Error> {
        let catalog = self.db.views.catalog();
        let is_spread =
            placement::widest_source(&catalog, settings).is_some_and(TopicRecord::is_spread);
        if is_spread && placement::calls_claim_key(&module.description().imports) {
            return Err(placement::spread_claims());
        }
        Ok(())
    }

    /// Whether another shard has records for a topic that have not arrived yet.
    pub(super) async fn has_records_in_transit(&self, topic: &TopicName) -> Result<bool, Error> {
        let shards =
            self.db.views.catalog().shards_affected_by(&ResourceName::Topic(topic.clone()));
        for shard in shards {
            if shard != self.db.shard() && self.db.peers.is_forwarding(shard, topic.clone()).await?
            {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// The other shards of a deployment that this one defines.
    pub(super) fn replica_shards(&self, name: &DeploymentName) -> Vec<ShardId> {
        let catalog = self.db.views.catalog();
        let shards = catalog.shards_of(&ResourceName::Deployment(name.clone()));
        shards
            .into_iter()
            .filter(|shard| self.db.is_controller() && *shard != self.db.shard())
            .collect()
    }

    /// Describes what the replicas lose with other settings or another state limit.
    pub(super) async fn replica_losses(
        &self,
        name: &DeploymentName,
        settings: Option<&DeploymentSpec>,
        max_state_bytes: Option<u64>,
    ) -> Result<Vec<String>, Error> {
        let mut all = Vec::new();
        for shard in self.replica_shards(name) {
            let losses = self
                .db
                .peers
                .version_losses(
                    shard,
                    name.clone(),
                    settings.cloned().map(Box::new),
                    max_state_bytes,
                )
                .await?;
            all.extend(losses.into_iter().map(|loss| format!("{loss} (in shard {shard})")));
        }
        Ok(all)
    }

    /// Describes what this shard's lanes lose with other settings or another state limit.
    pub(crate) async fn local_losses(
        &self,
        name: &DeploymentName,
        settings: Option<&DeploymentSpec>,
        max_state_bytes: Option<u64>,
    ) -> Result<Vec<String>, Error> {
        match settings {
            _ if self.db.views.catalog().deployment(name).is_none() => Ok(Vec::new()),
            Some(settings) => self.version_losses(name, settings, max_state_bytes).await,
            None => Ok(Vec::from_iter(self.state_excess(name, max_state_bytes).await?)),
        }
    }

    /// Adds the lanes of the other shards to the result of a deploy that they have applied.
    ///
    /// # Errors
    /// [`Error::ShardUnavailable`].
    pub async fn add_replica_starts(&self, deployed: &mut Deployed) -> Result<(), Error> {
        let shards = self.replica_shards(&deployed.name);
        for shard in &shards {
            deployed.start.extend(
                self.db
                    .peers
                    .starts(*shard, deployed.name.clone(), deployed.previous_version.is_none())
                    .await?,
            );
        }
        if !shards.is_empty() {
            deployed.start.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
        }
        Ok(())
    }
}
