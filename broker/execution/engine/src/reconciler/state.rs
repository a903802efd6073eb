//! Deletes the module state of removed lanes, so that a recreated lane starts without state.

use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use logmill_model::{DeploymentId, DeploymentName, LaneId, PartitionId, World};
use logmill_runtime::lanes::deployment_store::DeploymentStore;
use logmill_state::store::DiskReads;

use crate::reconciler::Reconciler;
use crate::{Error, StateError};

/// The maximum number of state keys that are read and deleted at once.
const DELETED_KEYS_MAX: usize = 4096;
/// The maximum total size of the keys and values that are read for one deletion, in bytes.
const DELETED_BYTES_MAX: usize = 4 << 20;

impl Reconciler {
    /// Deletes the state of a deployment's removed lanes. Must run before lanes are created: a new lane of the
    /// same source would find the old state.
    pub(crate) async fn clear_state(&self, name: &DeploymentName) -> Result<(), Error> {
        let deployment = match self.db.views.catalog().deployment(name) {
            Some(record) if record.world == World::Consumer => record.id,
            _ => return Ok(()),
        };
        // A new deployment has no removed lanes.
        if self.supervisor.get(name).is_none() {
            return Ok(());
        }

        let deployment_store = self.deployment_store(name, deployment).await?;
        for (source, _) in deployment_store.all() {
            if self.db.views.cursor(LaneId { deployment, source }).is_some() {
                continue;
            }
            self.delete_state(&deployment_store, source).await?;
        }
        Ok(())
    }

    /// Calls [`clear_state`](Self::clear_state), and only logs a failure. For use after a change
    /// that has already taken effect.
    pub(crate) async fn clear_state_or_warn(&self, name: &DeploymentName) {
        if let Err(error) = self.clear_state(name).await {
            tracing::warn!(deployment = %name, %error, "failed to delete the state of removed lanes; the next deploy will retry");
        }
    }

    /// Deletes the module state of `lanes`. None of them may be running.
    pub(crate) async fn forget_state(
        &self,
        name: &DeploymentName,
        lanes: &[LaneId],
    ) -> Result<(), Error> {
        for LaneId { deployment, source } in lanes {
            let deployment_store = self.deployment_store(name, *deployment).await?;
            self.delete_state(&deployment_store, *source).await?;
        }
        Ok(())
    }

    /// Deletes the state of a lane that is not running, a page at a time.
    async fn delete_state(
        &self,
        store: &DeploymentStore,
        source: PartitionId,
    ) -> Result<(), Error> {
        let mut after = None::<Bytes>;
        loop {
            let state = store.lane(source);
            let page = logmill_task::blocking(move || {
                let start = after.as_deref().map_or(Bound::Unbounded, Bound::Excluded);
                let range = (start, Bound::Unbounded);
                state.scan(range, DELETED_KEYS_MAX, DELETED_BYTES_MAX, &mut DiskReads::default())
            });
            let page = page.await.map_err(StateError::from)??;
            let Some((last, _)) = page.last() else { break };
            after = Some(last.clone());
            // The index of entries by due time sorts after all other keys, and is deleted together
            // with its entries.
            let deletions = page.into_iter().map(|(key, _)| (key, None)).collect();
            store.write(&self.db, source, deletions).await?;
        }
        store.forget(source);
        Ok(())
    }

    /// Returns the store with a deployment's module state, once that state is recovered.
    pub(crate) async fn deployment_store(
        &self,
        name: &DeploymentName,
        id: DeploymentId,
    ) -> Result<Arc<DeploymentStore>, Error> {
        let deployment = self.supervisor.get(name);
        let deployment = deployment.ok_or_else(|| self.db.quarantine.no_deployment(name))?;
        let deployment_store = deployment.deployment_store(id);
        deployment_store.recover(&self.db).await?;
        Ok(deployment_store)
    }
}
