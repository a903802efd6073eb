//! Reads the key-value state of modules for clients, and waits until a record is processed, so that
//! a client can read the effect of its own write.
//!
//! A repair replaces a module's state in one step, called a *swap*. A read that overlaps a swap
//! could mix old and new values, so it is repeated.

mod outcome;
mod page;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use logmill_catalog::Catalog;
use logmill_history::state_value::lane_label;
use logmill_model::{DeploymentId, DeploymentName, DeploymentSpec, LaneId, PartitionId, TopicName};
use logmill_runtime::lanes::deployment_store::DeploymentStore;
use logmill_runtime::supervisor::deployment::Deployment;
use logmill_state::internal::CursorRecord;
use logmill_wire::limits::STATE_WAIT_MS_MAX;
use logmill_wire::{SourceOffset, StateLane, StatePage, StateRequest};
use tokio::time::timeout;

use crate::deployments::Reports;
use crate::limits::STATE_READY_WAIT;
use crate::{CatalogError, Error, MissingGrants, Principal, StateError};
use outcome::{Failure, OutcomeLookup};
use page::{PageQuery, QueriedLane};

impl Reports {
    /// Returns the grants that `principal` lacks to read the module state of an existing
    /// deployment.
    #[must_use]
    pub fn missing_state_grants(
        &self,
        principal: &Principal,
        name: &DeploymentName,
    ) -> MissingGrants {
        principal.missing_state_grants(&self.db.views.catalog(), name)
    }

    /// Returns a page of a module's state, which reflects every commit that was durable when the
    /// call began.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`Error::InvalidParameter`];
    /// [`StateError::Quarantined`] while some of the state may be lost;
    /// [`StateError::StateNotReady`], or another retryable error, while the state is being loaded
    /// or rebuilt.
    pub async fn read_state(&self, request: &StateRequest) -> Result<StatePage, Error> {
        // A repair swaps only once, so a second try does not overlap it.
        for _ in 0..2 {
            if let Some(page) = self.read_state_between_swaps(request).await? {
                return Ok(page);
            }
        }
        Err(StateError::StateNotReady(request.name.clone()).into())
    }

    /// Tries once to read a page of a module's state. Returns `None` if a repair began to swap the
    /// state during the read.
    async fn read_state_between_swaps(
        &self,
        request: &StateRequest,
    ) -> Result<Option<StatePage>, Error> {
        let name = &request.name;
        let (id, running) = self.running_deployment(name)?;
        let catalog = self.db.views.catalog();
        let settings = active_settings(&catalog, name, id)?;
        let query = PageQuery::new(request, settings.stream().is_some())?;
        if let Some(topic) = &request.topic
            && !settings.on.contains(topic)
        {
            return Err(no_lanes(name, topic));
        }
        if settings.consumer().is_none() {
            return Ok(Some(StatePage::default()));
        }

        let selected = selected_lanes(&catalog, settings, request);
        let store = running.deployment_store(id);
        let swaps = store.swaps.begun();
        let current_lanes = async {
            self.recover_state(&running, &store).await?;
            // A lane applies a commit only after it is visible. The waits run at once, because
            // each may take a while for a lane that is not running.
            let mut lanes = Vec::new();
            for (source, label) in selected {
                let lane = LaneId { deployment: id, source };
                let Some(cursor) = self.db.views.cursor(lane) else { continue };
                let revision = cursor.record.revision;
                let state = store.lane(source);
                lanes.push(async move {
                    state.wait_for_revision(revision).await?;
                    Ok::<_, Error>(QueriedLane { label, source, state })
                });
            }
            try_join_all(lanes).await
        };
        let lanes = timeout(STATE_READY_WAIT, current_lanes).await;
        let lanes = lanes.map_err(|_| StateError::StateNotReady(name.clone()))??;

        let page = self.read_page(query, lanes).await;
        if page.is_err() {
            // The read may have found damage, and a paused deployment has no lane that repairs it. The
            // recovery logs its own failure.
            let _ = timeout(STATE_READY_WAIT, self.recover_state(&running, &store)).await;
        }

        if store.swaps.begun() != swaps {
            return Ok(None);
        }
        // A deployment that was deleted meanwhile may have seemed empty.
        active_settings(&self.db.views.catalog(), name, id)?;
        page.map(Some)
    }

    /// Waits until a deployment has given a source record its final outcome, or its lane has
    /// started or been reset after that record. Later reads of the module's state include the
    /// record's changes, since they wait until the state has caught up with the lane's cursor.
    ///
    /// # Errors
    /// - [`Error::NotProcessed`] after `wait_ms` milliseconds.
    /// - [`Error::RecordFailed`] if the record was dead-lettered, was dropped without invoking the
    ///   module, or is known to be lost or skipped.
    /// - [`Error::InvalidParameter`] if the topic is not a source, or the offset does not exist
    ///   yet.
    /// - [`CatalogError::UnknownDeployment`], also if the deployment is deleted during the wait.
    /// - [`StateError::UnknownPartition`]; [`Error::TooManyWaiters`].
    pub async fn wait_until_processed(
        &self,
        name: &DeploymentName,
        record: &SourceOffset,
        wait_ms: u64,
    ) -> Result<(), Error> {
        if wait_ms > STATE_WAIT_MS_MAX {
            let max = STATE_WAIT_MS_MAX / 1000;
            return Err(Error::InvalidParameter(format!(
                "wait must be at most {max}s, got {wait_ms}ms"
            )));
        }

        let (id, running) = self.running_deployment(name)?;
        // Subscribe first, so that no commit is missed. A deletion also writes to this partition.
        let mut commits = self.db.views.watch(PartitionId::CURSORS);
        let processed = async {
            let mut permit = None;
            loop {
                if let Some(found) = self.processed_by(name, id, record)? {
                    return Ok::<_, Error>(found);
                }
                if permit.is_none() {
                    let full = |_| Error::TooManyWaiters(name.clone());
                    permit = Some(running.waiters.try_acquire().map_err(full)?);
                }
                commits.changed().await.map_err(|_| StateError::ShuttingDown)?;
            }
        };
        let late = |_| Error::NotProcessed { deployment: name.clone(), record: record.clone() };
        let (lane, cursor) =
            timeout(Duration::from_millis(wait_ms), processed).await.map_err(late)??;

        let lookup = OutcomeLookup::new(&self.db.reader, name, lane, cursor, record.offset)?;
        if lookup.is_known_done() {
            return Ok(());
        }
        let _permit = self.state_queries.acquire().await;
        let Some(Failure { outcome, reason }) = lookup.failure(&self.db.reader).await? else {
            return Ok(());
        };
        Err(Error::RecordFailed {
            deployment: name.clone(),
            record: record.clone(),
            outcome,
            reason,
        })
    }

    /// Returns the lane that reads `record`, and that lane's cursor, if the lane has finished with
    /// the record. Returns `None` while the record is still waiting.
    fn processed_by(
        &self,
        name: &DeploymentName,
        deployment: DeploymentId,
        record: &SourceOffset,
    ) -> Result<Option<(LaneId, CursorRecord)>, Error> {
        let SourceOffset { topic, partition, offset } = record;
        let catalog = self.db.views.catalog();
        let settings = active_settings(&catalog, name, deployment)?;
        // Checked before the lookup, which would reveal whether another tenant's topic exists.
        if !settings.on.contains(topic) {
            return Err(Error::InvalidParameter(format!(
                "topic {topic} is not a source of {name}"
            )));
        }
        if !settings.world().has_lanes() {
            return Err(no_lanes(name, topic));
        }
        let source = self.db.topics.partition(topic, *partition)?;
        if *offset >= self.db.log.end_offset(source) {
            return Err(Error::InvalidParameter(format!(
                "{record} is beyond the end of the partition; use the offset of a produced record"
            )));
        }

        let lane = LaneId { deployment, source };
        match self.db.views.cursor(lane) {
            Some(cursor) if cursor.waiting(name, *offset).is_none() => {
                Ok(Some((lane, cursor.record)))
            }
            _ => Ok(None),
        }
    }

    /// Returns a deployment's ID and its state in the supervisor. Fails with the retryable
    /// [`StateError::StateNotReady`] if the supervisor does not know it yet.
    fn running_deployment(
        &self,
        name: &DeploymentName,
    ) -> Result<(DeploymentId, Arc<Deployment>), Error> {
        let id = self.deployment_id(name)?;
        // The supervisor learns of a new deployment after the catalog.
        let running =
            self.supervisor.get(name).ok_or_else(|| StateError::StateNotReady(name.clone()))?;
        Ok((id, running))
    }

    /// Recovers a deployment's module state unless it is ready. The recovery runs in a task of its
    /// own, and continues if the query is dropped.
    async fn recover_state(
        &self,
        running: &Deployment,
        store: &Arc<DeploymentStore>,
    ) -> Result<(), Error> {
        if store.is_ready() {
            return Ok(());
        }
        let permit = Arc::clone(&running.state_recovery).acquire_owned().await;
        let db = Arc::clone(&self.db);
        let store = Arc::clone(store);
        let name = running.name.clone();
        let recovery = logmill_task::spawn_awaited("recovery of module state", async move {
            let _permit = permit;
            store.recover(&db).await.inspect_err(|error| {
                tracing::warn!(deployment = %name, %error, "failed to load the module state for a query");
            })
        });

        Ok(recovery.await.map_err(StateError::from)??)
    }

    /// Reads a page from the state of `lanes` on a blocking thread, once the limit on concurrent
    /// queries allows it.
    async fn read_page(
        &self,
        query: PageQuery,
        lanes: Vec<QueriedLane>,
    ) -> Result<StatePage, Error> {
        let permit = Arc::clone(&self.state_queries).acquire_owned().await;
        let read = logmill_task::blocking(move || {
            let _permit = permit;
            query.read(&lanes)
        });
        read.await.map_err(StateError::from)?
    }
}

/// Returns the settings of a deployment's active version. Fails if `name` no longer refers to the
/// deployment with this `id`.
fn active_settings<'a>(
    catalog: &'a Catalog,
    name: &DeploymentName,
    id: DeploymentId,
) -> Result<&'a DeploymentSpec, Error> {
    let is_same = catalog.deployment(name).is_some_and(|record| record.id == id);
    match catalog.active_version(name) {
        Some(version) if is_same => Ok(&version.settings),
        _ => Err(CatalogError::UnknownDeployment(name.clone()).into()),
    }
}

/// Returns the local lanes that read the partitions which `request` selects. The key is the
/// partition that identifies a lane's state: its source partition or, for a stream module, its
/// partition of the timers topic. The value is the label that clients see.
fn selected_lanes(
    catalog: &Catalog,
    settings: &DeploymentSpec,
    request: &StateRequest,
) -> BTreeMap<PartitionId, StateLane> {
    let timers = settings.timers().and_then(|timers| catalog.topic(timers));
    let mut lanes = BTreeMap::new();
    for name in request.topic.as_ref().map_or(&settings.on[..], std::slice::from_ref) {
        let Some(topic) = catalog.topic(name) else { continue };
        for source in topic.local_partitions() {
            if request.partition.is_none_or(|only| only == source.index) {
                let home = match timers {
                    Some(timers) => PartitionId::new(timers.id, source.index % timers.partitions),
                    None => source,
                };
                lanes.insert(home, lane_label(settings.stream(), name, source.index));
            }
        }
    }
    lanes
}

/// Returns the error for a topic in which a deployment has no lanes. Its text does not reveal
/// whether the topic exists.
fn no_lanes(name: &DeploymentName, topic: &TopicName) -> Error {
    Error::InvalidParameter(format!("{name} has no lanes of topic {topic}"))
}
