//! Describes a queue to the clients that declare it, as AMQP clients do: its settings, ready
//! records and consumers.

use std::sync::Arc;

use logmill_catalog::Catalog;
use logmill_catalog::planner::declarations::{QueueState, require_declarable};
use logmill_model::DeploymentName;

use crate::deployments::queues::Queues;
use crate::{CatalogError, Error, OwnerConnection};

impl Queues {
    /// Describes a queue without reading the log, and restarts the idle time after which the queue
    /// expires. A queue whose lifetime has ended counts as missing. `connection` is the client's,
    /// and must match if a connection owns the queue.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`CatalogError::NotAQueue`];
    /// [`CatalogError::QueueLocked`]; [`Error::QueueRejected`] if the queue is spread over shards.
    pub fn state(
        &self,
        name: &DeploymentName,
        connection: Option<&OwnerConnection>,
    ) -> Result<QueueState, Error> {
        // Look this up before the catalog, since the supervisor forgets a queue right after its
        // deletion.
        let running = self.supervisor.get(name);
        let catalog = self.db.views.catalog();
        if self.executor.has_ended(&catalog, name) {
            return Err(CatalogError::UnknownDeployment(name.clone()).into());
        }

        let state = self.use_queue(&catalog, name, connection.map(OwnerConnection::id))?;
        // A queue no longer counts as idle once its deletion has stopped its lanes. This check
        // follows the restart of the idle time, so an expiry either sees that restart or is seen
        // here.
        if state.settings.queue_lifetime().expires_ms.is_some()
            && running.is_some_and(|running| running.sessions.is_ending())
        {
            return Err(CatalogError::UnknownDeployment(name.clone()).into());
        }
        Ok(state)
    }

    /// Checks that the connection with the ID `connection` may declare a queue, restarts the
    /// queue's idle time, and returns its description.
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
        let topic_record = Arc::clone(
            catalog.topic(&topic).ok_or_else(|| CatalogError::UnknownTopic(topic.clone()))?,
        );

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
