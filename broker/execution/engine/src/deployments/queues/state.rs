//! Describes a queue to the clients that declare it.

use std::sync::Arc;

use logmill_model::internal::TopicRecord;
use logmill_model::{DeploymentId, DeploymentName, DeploymentSpec, TopicName};
use logmill_state::views::catalog::Catalog;

use crate::deployments::queues::Queues;
use crate::planner::declarations::require_declarable;
use crate::{Error, OwnerConnection};

/// A queue as it is now.
#[derive(Debug, Clone)]
pub struct QueueState {
    /// Distinguishes it from earlier and later queues of its name.
    pub id: DeploymentId,
    /// Whether this request has created it.
    pub is_created: bool,
    /// Its settings, which include its [lifetime](DeploymentSpec::queue_lifetime).
    pub settings: DeploymentSpec,
    /// Its first source.
    pub topic: TopicName,
    /// The policy and labels of that topic.
    pub topic_record: Arc<TopicRecord>,
    /// The number of records that have no outcome and are not leased.
    pub ready: u64,
    /// The number of its sessions that are not passive.
    pub consumers: u64,
}

impl Queues {
    /// Describes a queue without reading the log, and restarts its idle time. One whose lifetime has ended
    /// counts as missing.
    ///
    /// # Errors
    /// [`Error::UnknownDeployment`], [`Error::NotAQueue`], [`Error::QueueLocked`]; [`Error::QueueRejected`]
    /// if it is spread over shards.
    pub fn state(
        &self,
        name: &DeploymentName,
        connection: Option<&OwnerConnection>,
    ) -> Result<QueueState, Error> {
        // Before the catalog, since the supervisor forgets a queue right after its deletion.
        let running = self.supervisor.get(name);
        let catalog = self.db.views.catalog();
        if self.executor.has_ended(&catalog, name) {
            return Err(Error::UnknownDeployment(name.clone()));
        }
        let state = self.use_queue(&catalog, name, connection.map(OwnerConnection::id))?;
        // A queue no longer counts as idle once its deletion has stopped its lanes. This follows the restart of
        // the idle time, so an expiry either sees that restart or is seen here.
        if state.settings.queue_lifetime().expires_ms.is_some()
            && running.is_some_and(|running| running.sessions.is_ending())
        {
            return Err(Error::UnknownDeployment(name.clone()));
        }
        Ok(state)
    }

    fn use_queue(
        &self,
        catalog: &Catalog,
        name: &DeploymentName,
        connection: Option<u64>,
    ) -> Result<QueueState, Error> {
        let unknown = || self.db.quarantine.no_deployment(name);
        let record = catalog.deployment(name).ok_or_else(unknown)?;
        require_declarable(catalog, name, connection)?;
        let settings = catalog.active_version(name).ok_or_else(unknown)?.settings.clone();
        let topic = settings.on.first().ok_or_else(unknown)?.clone();
        let topic_record =
            Arc::clone(catalog.topic(&topic).ok_or_else(|| Error::UnknownTopic(topic.clone()))?);
        let mut consumers = 0;
        if let Some(running) = self.supervisor.get(name) {
            running.sessions.touch(self.db.clock.now());
            consumers = running.sessions.consumer_count();
        }
        let id = record.id;
        let ready = self.executor.count_ready(name, id);
        Ok(QueueState { id, is_created: false, settings, topic, topic_record, ready, consumers })
    }
}
