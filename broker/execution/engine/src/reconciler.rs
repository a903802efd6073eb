//! Brings a shard's catalog, cursors and lanes in line with a *wanted* catalog.
//!
//! In the controller shard, the wanted catalog is the result of a plan. Every other shard
//! [follows](follower) the controller's catalog. The reconciler stops the affected lanes, commits
//! the difference, and starts the lanes again, so repeating a step does no harm. **Nothing else
//! writes the catalog.**
//!
//! To *begin a change* is to call `supervisor.control.begin()`, which keeps modules from being
//! removed. A task must do so before it locks deployments.

pub(crate) mod follower;
mod state;
pub(crate) mod transition;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use logmill_catalog::Catalog;
use logmill_history::replay::Replays;
use logmill_model::{
    CommitClass, DeploymentName, DesiredState, LaneId, Offset, PartitionId, StartPosition,
    TopicName,
};
use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::lanes::start_of;
use logmill_state::database::{CatalogChange, Database};
use logmill_state::internal::{CatalogRecord, DeploymentRecord};
use logmill_wire::StartOffset;
use tokio::sync::OwnedMutexGuard;

use crate::{Error, StateError};

/// The offset at which each new lane starts, by deployment and source partition. A new lane that is
/// not listed starts at offset 0.
pub(crate) type Starts = BTreeMap<DeploymentName, BTreeMap<PartitionId, Offset>>;

/// Applies changed definitions to this shard's catalog, cursors and lanes.
#[derive(Clone)]
pub(crate) struct Reconciler {
    pub(crate) db: Arc<Database>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) replays: Arc<Replays>,
}

impl Reconciler {
    /// Locks deployments in the order of their names, so that concurrent changes cannot deadlock.
    /// The caller must have begun a change.
    pub(crate) async fn lock(&self, names: &BTreeSet<DeploymentName>) -> Vec<OwnedMutexGuard<()>> {
        let mut locks = Vec::with_capacity(names.len());
        for name in names {
            locks.push(self.supervisor.control.lock_begun(name).await);
        }
        locks
    }

    /// Resolves the position `from` to an offset in each local partition of `sources` for which the
    /// deployment `name` has no lane yet, and adds those offsets to `starts`.
    pub(crate) async fn find_starts(
        &self,
        wanted: &Catalog,
        name: &DeploymentName,
        sources: &[TopicName],
        from: StartPosition,
        starts: &mut Starts,
    ) -> Result<(), Error> {
        let Some(record) = wanted.deployment(name) else { return Ok(()) };
        let own = self.db.views.catalog();
        // Another deployment may have taken the ID that a plan has given a new one.
        let is_new = own.deployment_name(record.id) != Some(name);
        for lane in own.lanes(record.id, sources) {
            if is_new || self.db.views.cursor(lane).is_none() {
                let offset = self.db.reader.position(lane.source, from).await?;
                starts.entry(name.clone()).or_default().entry(lane.source).or_insert(offset);
            }
        }
        Ok(())
    }

    /// Stops the lanes of the deployments in `names`, runs `change`, and returns its result.
    /// Afterward, each deployment is started or removed as the catalog says, even if `change` has
    /// failed or panicked.
    ///
    /// The caller holds the locks of the deployments. For those that get new lanes according to
    /// `starts`, the leftover state of removed lanes is deleted first.
    pub(crate) async fn while_stopped<T>(
        &self,
        names: &BTreeSet<DeploymentName>,
        starts: &Starts,
        change: BoxFuture<'_, Result<T, Error>>,
    ) -> Result<T, Error> {
        if self.supervisor.stopping.is_canceled() {
            return Err(StateError::ShuttingDown.into());
        }

        let before = self.db.views.catalog();
        let stopping = Vec::from_iter(names.iter().map(|name| self.supervisor.stop_lanes(name)));
        join_all(stopping).await;

        let change = async {
            for name in starts.keys() {
                self.clear_state(name).await?;
            }
            change.await
        };
        let result = self.db.tasks.catch_panic("change", names.first(), change).await;

        for name in names {
            let after = self.db.views.catalog().deployment(name).cloned();
            match (before.deployment(name), after) {
                (Some(old), new) if new.as_ref().is_none_or(|new| new.id != old.id) => {
                    self.supervisor.remove(name);
                    self.replays.end_all_of(old.id).await;
                }
                (Some(old), Some(new)) if old.active_version != new.active_version => {
                    self.clear_state_or_warn(name).await
                }
                _ => {}
            }
            self.start_or_forget(name).await;
        }

        match result {
            Ok(result) => result,
            Err(_) => Err(StateError::Panicked("change").into()),
        }
    }

    /// Stops all lanes, replays and expiries, [accepts the wall clock](Database::accept_clock), and
    /// starts them again.
    ///
    /// Each of them keeps a time that it has read for a while. If the time were set back meanwhile,
    /// a lane would take all idempotency keys for expired, and process duplicates.
    pub(crate) async fn accept_clock(&self) -> Result<(), Error> {
        let _holders = self.db.clock.exclude_holders().await;
        let _change = self.supervisor.control.begin().await;
        let names: BTreeSet<_> =
            self.db.views.catalog().deployments().map(|(name, _)| name.clone()).collect();
        let _locks = self.lock(&names).await;
        let accept = self.replays.while_stopped(async {
            let accepted = self.db.accept_clock().await;
            // The jump is no time in which a client could have used a queue.
            for deployment in names.iter().filter_map(|name| self.supervisor.get(name)) {
                deployment.sessions.restart_idle_time(self.db.clock.now());
            }
            Ok(accepted?)
        });
        self.while_stopped(&names, &Starts::new(), Box::pin(accept)).await
    }

    /// Locks each of the deployments in turn, and starts or removes it as the catalog says. The
    /// caller must have begun a change.
    pub(crate) async fn refresh(&self, names: BTreeSet<DeploymentName>) {
        for name in names {
            let _lock = self.supervisor.control.lock_begun(&name).await;
            self.start_or_forget(&name).await;
        }
    }

    /// Activates a deployment's current version, or removes the deployment from the supervisor if
    /// it is no longer in the catalog. Activates nothing during a shutdown.
    async fn start_or_forget(&self, name: &DeploymentName) {
        if self.db.views.catalog().deployment(name).is_none() {
            self.supervisor.remove(name);
        } else if !self.supervisor.stopping.is_canceled() {
            if self.db.directory.is_controller() {
                Box::pin(self.supervisor.activate(name)).await;
            } else {
                // A follower must not wait for the compiler: all later changes would wait too.
                Box::pin(self.supervisor.activate_when_compiled(name)).await;
            }
        }
    }

    /// Returns the current position of each of a deployment's lanes in its source partition.
    pub(crate) fn lane_starts(&self, name: &DeploymentName) -> Vec<StartOffset> {
        let catalog = self.db.views.catalog();
        let (Some(record), Some(settings)) = (catalog.deployment(name), catalog.settings(name))
        else {
            return Vec::new();
        };
        let start = |lane: LaneId| {
            let topic = catalog.topic_name(lane.source.topic)?.clone();
            Some(start_of(topic, lane, &self.db.views.cursor(lane)?))
        };
        catalog.lanes(record.id, &settings.on).into_iter().filter_map(start).collect()
    }

    /// Commits the desired state of a stopped deployment to this shard's catalog. A reset uses this
    /// to enter and leave [`DesiredState::Resetting`].
    pub(crate) async fn commit_state(
        &self,
        name: &DeploymentName,
        state: DesiredState,
    ) -> Result<(), Error> {
        self.db
            .catalog_writer
            .change(|catalog| {
                let record = catalog.existing(name)?;
                let class = match state {
                    DesiredState::Paused { .. } | DesiredState::Resetting => {
                        CommitClass::Housekeeping
                    }
                    DesiredState::Running => CommitClass::Progress,
                };
                let mut change = CatalogChange { class, ..CatalogChange::default() };
                if record.state != state {
                    let record = DeploymentRecord { state: state.clone(), ..(**record).clone() };
                    change.catalog.push(CatalogRecord::Deployment(name.clone(), Some(record)));
                }
                Ok((change, ()))
            })
            .await
    }
}

/// Runs `change` in a task of its own, so that it completes even if the caller is canceled: lanes
/// that were stopped for the change must be restarted.
pub(crate) async fn run_to_completion<T: Send + 'static, E: From<StateError> + Send + 'static>(
    change: impl Future<Output = Result<T, E>> + Send + 'static,
) -> Result<T, E> {
    logmill_task::spawn_awaited("change", change).await.map_err(StateError::from)?
}

#[cfg(test)]
mod tests {
    use logmill_log::MemoryStore;
    use logmill_model::DeploymentPatch;
    use tokio::sync::oneshot;

    use super::*;
    use crate::{Engine, Options};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_change_that_panics_is_reported_and_the_lanes_restart() {
        let dir = tempfile::tempdir().unwrap();
        let options = Options::new(Arc::new(MemoryStore::default()), dir.path().to_owned());
        let engine = Engine::open(options).await.unwrap();
        let executor = engine.executor();
        let name: DeploymentName = "q".parse().unwrap();
        let on = Some(vec!["t".parse().unwrap()]);
        let patch = DeploymentPatch { on, ..DeploymentPatch::default() };
        let request = logmill_wire::DeployRequest::queue(name.clone(), Some(30_000), patch);
        let deploy = logmill_wire::ops::ModuleDeploy(Box::new(request));
        executor
            .apply_one(&crate::Principal::Operator, deploy, logmill_wire::Mode::Force)
            .await
            .unwrap();

        let panics = async {
            assert!(std::hint::black_box(false), "scripted");
            Ok(())
        };
        let result = executor
            .reconciler
            .while_stopped(&[name.clone()].into(), &Starts::new(), Box::pin(panics))
            .await;
        assert!(matches!(result, Err(Error::State(StateError::Panicked(_)))));
        assert!(executor.supervisor.get(&name).unwrap().queue().is_some());
        assert_eq!(executor.db.tasks.recent_failures()[0].deployment, Some(name));
        engine.shutdown().await.unwrap();
    }

    #[tokio::test]
    async fn a_change_is_completed_after_its_caller_was_canceled() {
        let (begin, begun) = oneshot::channel::<()>();
        let (end, ended) = oneshot::channel();
        let change = run_to_completion(async move {
            begun.await.unwrap();
            end.send(()).unwrap();
            Ok::<_, Error>(())
        });
        tokio::select! {
            biased;
            _ = change => unreachable!("it has not begun"),
            () = tokio::task::yield_now() => {}
        }
        begin.send(()).unwrap();
        ended.await.unwrap();
    }
}
