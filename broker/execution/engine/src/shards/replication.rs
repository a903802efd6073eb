//! Passes the definitions of spread topics and deployments from the controller shard to the others.
//!
//! Each of them polls the controller shard, applies the response, and reports that with its next poll. A shard runs
//! no replica before its first response, or while the store shows newer definitions that it cannot fetch.

use logmill_model::internal::{DeploymentRecord, PlacedName, TopicRecord, VersionRecord};
use logmill_model::{PartitionId, ShardId};
use logmill_state::database::peers::{Definitions, PeerRequest, Replication};
use logmill_state::response;
use logmill_state::views::catalog::CatalogCopy;
use std::collections::BTreeMap;
use tokio::time::{sleep, timeout};

use super::Shards;
use crate::Error;
use crate::limits::{FORWARD_RETRY_WAIT, REPLICATION_POLL, REPLICATION_WAIT};

/// What a shard needs of the controller shard's catalog.
fn definitions(catalog: &CatalogCopy, shard: ShardId) -> Definitions {
    let mut all = Definitions { revision: catalog.end(), ..Definitions::default() };
    for (name, topic) in catalog.topics().filter(|(_, topic)| topic.shards().contains(&shard)) {
        all.topics.insert(name.clone(), TopicRecord::clone(topic));
    }
    for (name, record) in catalog.deployments() {
        if !catalog.shards_of(&PlacedName::Deployment(name.clone())).contains(&shard) {
            continue;
        }
        let versions: Vec<_> = catalog
            .stored_versions(name)
            .map(|(number, version)| (number, VersionRecord::clone(version)))
            .collect();
        let active = catalog.active_version(name).into_iter();
        for topic in active.flat_map(|version| version.settings.topics()) {
            if let Some(record) =
                catalog.reachable_topic(topic).filter(|record| !record.shards().contains(&shard))
            {
                all.proxies.insert(topic.clone(), record.to_proxy(ShardId::CONTROLLER));
            }
        }
        all.deployments.insert(name.clone(), (DeploymentRecord::clone(record), versions));
    }
    all
}

impl Shards {
    /// In the controller shard: notes another one's progress, and waits for definitions that it has not applied.
    pub(super) async fn next_definitions(
        &self,
        shard: ShardId,
        progress: Replication,
    ) -> Result<Option<Definitions>, Error> {
        self.db.require_controller()?;
        if let Some(why) = self.db.quarantine.everything() {
            return Err(Error::Quarantined(why.to_owned()));
        }
        let applied = progress.applied;
        self.replication.send_modify(|all| drop(all.insert(shard, progress)));
        let mut end = self.db.views.watch(PartitionId::CATALOG);
        let has_changed =
            timeout(REPLICATION_POLL, end.wait_for(|end| Some(*end) != applied)).await.is_ok();
        Ok(has_changed.then(|| definitions(&self.db.views.catalog(), shard)))
    }

    /// In the controller shard: waits until these shards have applied all changes of its catalog so far.
    ///
    /// # Errors
    /// [`Error::NotReplicated`] after 20 seconds.
    pub async fn wait_for_replicas(&self, shards: &[ShardId]) -> Result<(), Error> {
        if self.db.shard() != ShardId::CONTROLLER {
            return Ok(());
        }
        let revision = Some(self.db.views.catalog().end());
        let pending = |all: &BTreeMap<ShardId, Replication>| -> Vec<String> {
            let others = shards.iter().filter(|shard| **shard != ShardId::CONTROLLER);
            let describe = |shard: &ShardId| match all.get(shard).cloned().unwrap_or_default() {
                Replication { applied, .. } if applied >= revision => None,
                Replication { failure: Some(why), .. } => Some(format!("{shard} ({why})")),
                Replication { .. } => Some(shard.to_string()),
            };
            others.filter_map(describe).collect()
        };
        let mut reports = self.replication.subscribe();
        let is_applied = timeout(REPLICATION_WAIT, reports.wait_for(|all| pending(all).is_empty()))
            .await
            .is_ok();
        match is_applied {
            true => Ok(()),
            false => Err(Error::NotReplicated(pending(&self.replication.borrow()).join(", "))),
        }
    }

    /// In another shard: follows the first one.
    pub(crate) async fn replicate(self) {
        let directory = &self.db.directory;
        if !directory.needs_claims() || directory.shard.0 >= directory.shard_count() {
            return;
        }
        let mut progress = Replication::default();
        let mut known = None::<Box<Definitions>>;
        let mut cut_off = Some(self.db.now());
        loop {
            let asked = self.db.now();
            let request = PeerRequest::Definitions(directory.shard, progress.clone());
            let polling =
                self.db.peers.call(ShardId::CONTROLLER, request, response!(Definitions(all)));
            match polling.await {
                Ok(newer) => known = newer.or(known),
                Err(error) => {
                    cut_off.get_or_insert(asked);
                    tracing::debug!(%error, "failed to fetch the definitions of spread topics and deployments");
                    let published =
                        directory.contents().get(&ShardId::CONTROLLER).map(|first| first.revision);
                    if published > progress.applied {
                        self.deployments.set_replicas_current(false).await;
                    }
                    sleep(FORWARD_RETRY_WAIT).await;
                    continue;
                }
            }
            // Also if they are unchanged, which reverts a pause that an interrupted reset has left here.
            let Some(definitions) = &known else { continue };
            let applying = Box::pin(self.deployments.replicate(
                definitions,
                &self.first_starts,
                cut_off.take(),
            ));
            match applying.await {
                Err(Error::ShuttingDown) => return,
                Ok(()) => {
                    progress = Replication { applied: Some(definitions.revision), failure: None }
                }
                Err(error) => {
                    if progress.failure.replace(error.redacted()).is_none() {
                        tracing::warn!(%error, "failed to apply the definitions of spread topics and deployments; retrying");
                    }
                    sleep(FORWARD_RETRY_WAIT).await;
                }
            }
        }
    }
}
