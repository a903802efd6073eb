//! Operations on existing deployments: describes them ([`Reports`]), leases the records of queues
//! ([`queues`]), and moves cursors ([`reset`]).
//!
//! A *deployment* is a module, a queue, a binding or a webhook. Its definition is changed by the
//! executor, not here. A *binding* copies the matching records of its source topics to other
//! topics.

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

/// The handle for describing modules, queues, bindings and webhooks, and for reading their state
/// and logs. It changes nothing.
#[derive(Clone)]
pub struct Reports {
    pub(crate) db: Arc<Database>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) secrets: Secrets,
    pub(crate) dead_letters: DeadLetters,
    /// Limits the blocking threads that read module state for queries.
    pub(crate) state_queries: Arc<tokio::sync::Semaphore>,
    /// When a failure to read a queue's oldest records was last logged, to rate-limit that warning.
    pub(crate) lag_warned_at: Arc<parking_lot::Mutex<Option<std::time::Instant>>>,
}

impl Reports {
    /// Returns the ID of the deployment `name`. Fails if there is no such deployment.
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

    /// Returns whether `binding` exists, even if with other conditions. `connection` is the
    /// client's connection, which must match if a connection owns the binding's queue.
    ///
    /// # Errors
    /// [`CatalogError::QueueLocked`] if another connection owns the queue;
    /// [`CatalogError::DeploymentRejected`] if the binding's name belongs to something else.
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

    /// Returns the settings of a deployment's active version without its secrets, or `None` if the
    /// deployment does not exist.
    #[must_use]
    pub fn displayed_settings(&self, name: &DeploymentName) -> Option<DeploymentSpec> {
        let catalog = self.db.views.catalog();
        catalog.active_version(name).map(|version| version.settings.without_secrets())
    }

    /// Returns the queues and webhooks that read the topic `source`, or all of them if it is
    /// `None`, sorted by name. Their settings omit secrets.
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

    /// Returns the deployment `name` if it is a binding with one source and one destination.
    #[must_use]
    pub fn binding(&self, name: &DeploymentName) -> Option<Binding> {
        Binding::find(&self.db.views.catalog(), name)
    }

    /// Returns the bindings that have one source and one destination, sorted by name. If `source`
    /// is set, returns only the bindings from that topic.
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

    /// Completes the result of a deploy with the start offsets of the deployment's lanes in other
    /// shards. Those shards must already have applied the deploy.
    ///
    /// # Errors
    /// [`StateError::ShardUnavailable`].
    pub async fn add_replica_starts(&self, deployed: &mut Deployed) -> Result<(), Error> {
        let mut shards =
            self.db.views.catalog().shards_of(&ResourceName::Deployment(deployed.name.clone()));
        shards.retain(|shard| *shard != self.db.directory.shard);
        let is_new = deployed.previous_version.is_none();
        for shard in &shards {
            let request = PeerRequest::starts(deployed.name.clone(), is_new);
            deployed.start.extend(self.db.peers.call(*shard, request).await?);
        }
        if !shards.is_empty() {
            deployed.start.sort_by(|a, b| (&a.topic, a.partition).cmp(&(&b.topic, b.partition)));
        }
        Ok(())
    }

    /// Returns whether a message for `principal` may name the deployment `name`. That needs
    /// `produce`, `consume` or `deploy` on the name, and on each of its sources and outputs. An
    /// administrator sees every deployment.
    #[must_use]
    pub fn is_visible(&self, principal: &Principal, name: &DeploymentName) -> bool {
        principal.sees_deployment(&self.db.views.catalog(), name)
    }

    /// Returns the resource limits, such as memory and time, of the instances of a deployment's
    /// module.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`].
    pub fn limits(&self, name: &DeploymentName) -> Result<ModuleLimits, Error> {
        Ok(self.db.views.catalog().existing(name)?.limits)
    }
}
