//! Describes deployments, leases the records of queues, and moves cursors.

mod advance;
mod credentials;
mod describe;
mod lag;
pub(crate) mod lost;
pub(crate) mod queues;
pub(crate) mod reset;
pub(crate) mod state;
mod stream_lanes;
mod versions;

use std::sync::Arc;

use logmill_catalog::Role;
use logmill_catalog::planner::declarations::Binding;
use logmill_model::internal::ResourceName;
use logmill_model::{DeploymentId, DeploymentName, DeploymentSpec, ModuleLimits, TopicName};
use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::Database;
use logmill_state::database::peers::PeerRequest;
use logmill_state::secrets_key::Secrets;
use logmill_wire::Deployed;

use crate::dead_letters::DeadLetters;
#[cfg(doc)]
use crate::{CatalogError, StateError};
use crate::{Error, OwnerConnection, Principal};

pub use lag::Lag;

/// Describes modules, queues, bindings and webhooks, and reads their state and logs. It changes nothing.
#[derive(Clone)]
pub struct Reports {
    pub(crate) db: Arc<Database>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) secrets: Secrets,
    pub(crate) dead_letters: DeadLetters,
    /// Limits the blocking threads that read module state for queries.
    pub(crate) state_queries: Arc<tokio::sync::Semaphore>,
    /// When a failed read for the lag of a queue was last logged.
    pub(crate) lag_warned_at: Arc<parking_lot::Mutex<Option<std::time::Instant>>>,
}

impl Reports {
    pub(crate) fn deployment_id(&self, name: &DeploymentName) -> Result<DeploymentId, Error> {
        let catalog = self.db.views.catalog();
        let record =
            catalog.deployment(name).ok_or_else(|| self.db.quarantine.no_deployment(name))?;
        Ok(record.id)
    }

    /// Whether a deployment exists.
    #[must_use]
    pub fn exists(&self, name: &DeploymentName) -> bool {
        self.db.views.catalog().deployment(name).is_some()
    }

    /// Whether a binding exists, perhaps with other conditions.
    ///
    /// # Errors
    /// [`CatalogError::QueueLocked`]; [`CatalogError::DeploymentRejected`] if its name belongs to something else.
    pub fn is_bound(
        &self,
        binding: &Binding,
        connection: Option<&OwnerConnection>,
    ) -> Result<bool, Error> {
        let catalog = self.db.views.catalog();
        let exists = binding.exists(&catalog)?;
        if exists {
            binding.check_connection(&catalog, connection.map(OwnerConnection::id))?;
        }
        Ok(exists)
    }

    /// The settings of a deployment's active version, without its secrets.
    #[must_use]
    pub fn displayed_settings(&self, name: &DeploymentName) -> Option<DeploymentSpec> {
        let catalog = self.db.views.catalog();
        catalog.active_version(name).map(|version| version.settings.without_secrets())
    }

    /// The same for the queues and webhooks that read a topic, or for all, by name.
    #[must_use]
    pub fn subscribers(&self, source: Option<&TopicName>) -> Vec<(DeploymentName, DeploymentSpec)> {
        let catalog = self.db.views.catalog();
        let mut all = match source {
            Some(topic) => Vec::from_iter(catalog.readers_of(topic)),
            None => Vec::from_iter(catalog.active_settings()),
        };
        all.retain(|(_, settings)| settings.queue().is_some() || settings.webhook().is_some());
        all.sort_unstable_by_key(|(name, _)| *name);
        all.into_iter().map(|(name, settings)| (name.clone(), settings.without_secrets())).collect()
    }

    /// A binding that has one source and one destination.
    #[must_use]
    pub fn binding(&self, name: &DeploymentName) -> Option<Binding> {
        Binding::find(&self.db.views.catalog(), name)
    }

    /// The bindings that have one source and one destination, by name: those from a topic, or all.
    #[must_use]
    pub fn bindings(&self, source: Option<&TopicName>) -> Vec<Binding> {
        let catalog = self.db.views.catalog();
        let find = |name| Binding::find(&catalog, name);
        match source {
            Some(source) => {
                catalog.users(source, Role::Binding).filter_map(|(name, _)| find(name)).collect()
            }
            None => catalog.deployments().filter_map(|(name, _)| find(name)).collect(),
        }
    }

    /// Adds the lanes of the other shards to the result of a deploy that they have applied.
    ///
    /// # Errors
    /// [`StateError::ShardUnavailable`].
    pub async fn add_replica_starts(&self, deployed: &mut Deployed) -> Result<(), Error> {
        let mut shards =
            self.db.views.catalog().shards_of(&ResourceName::Deployment(deployed.name.clone()));
        shards.retain(|shard| *shard != self.db.directory.shard);
        for shard in &shards {
            deployed.start.extend(
                self.db
                    .peers
                    .call(
                        *shard,
                        PeerRequest::starts(
                            deployed.name.clone(),
                            deployed.previous_version.is_none(),
                        ),
                    )
                    .await?,
            );
        }
        if !shards.is_empty() {
            deployed.start.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
        }
        Ok(())
    }

    /// See [`Principal::sees_deployment`].
    #[must_use]
    pub fn is_visible(&self, principal: &Principal, name: &DeploymentName) -> bool {
        principal.sees_deployment(&self.db.views.catalog(), name)
    }

    /// The limits of a deployment's instances.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`].
    pub fn limits(&self, name: &DeploymentName) -> Result<ModuleLimits, Error> {
        Ok(self.db.views.catalog().existing(name)?.limits)
    }
}
