//! Brings a shard's catalog, cursors and lanes to wanted definitions.
//!
//! The controller shard wants the result of a plan, and every other shard [follows](follower) the controller.
//! **Nothing else writes the catalog.** Each step commits a difference, so repeating it does no harm.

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

/// Where the new lanes of each deployment begin. Any others begin at offset 0.
pub(crate) type Starts = BTreeMap<DeploymentName, BTreeMap<PartitionId, Offset>>;

#[derive(Clone)]
pub(crate) struct Reconciler {
    pub(crate) db: Arc<Database>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) replays: Arc<Replays>,
}

impl Reconciler {
    /// Locks deployments in the order of their names, so that changes cannot deadlock. The caller has begun a change.
    pub(crate) async fn lock(&self, names: &BTreeSet<DeploymentName>) -> Vec<OwnedMutexGuard<()>> {
        let mut locks = Vec::with_capacity(names.len());
        for name in names {
            locks.push(self.supervisor.control.lock_begun(name).await);
        }
        locks
    }

    /// Resolves a position in the partitions that this shard has of some sources, if a deployment lacks a lane there.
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

    /// Stops these locked deployments and runs `change`. Whatever its result, they then run as the catalog says.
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
        result
            .unwrap_or(Err(Error::State(StateError::Panicked("a change of a deployment panicked"))))
    }

    /// Locks each of these deployments, and has it run as the catalog says. The caller has begun a change.
    pub(crate) async fn refresh(&self, names: BTreeSet<DeploymentName>) {
        for name in names {
            let _lock = self.supervisor.control.lock_begun(&name).await;
            self.start_or_forget(&name).await;
        }
    }

    async fn start_or_forget(&self, name: &DeploymentName) {
        if self.db.views.catalog().deployment(name).is_none() {
            self.supervisor.remove(name);
        } else if !self.supervisor.stopping.is_canceled() {
            match self.db.directory.is_controller() {
                true => Box::pin(self.supervisor.activate(name)).await,
                // All later changes would wait for the compiler too.
                false => Box::pin(self.supervisor.activate_when_compiled(name)).await,
            }
        }
    }

    /// The positions of a deployment's lanes in its sources.
    pub(crate) fn lane_starts(&self, name: &DeploymentName) -> Vec<StartOffset> {
        let catalog = self.db.views.catalog();
        let lanes = catalog
            .deployment(name)
            .zip(catalog.settings(name))
            .map(|(record, settings)| catalog.lanes(record.id, &settings.on));
        let start = |lane: LaneId| {
            Some(start_of(
                catalog.topic_name(lane.source.topic)?.clone(),
                lane,
                &self.db.views.cursor(lane)?,
            ))
        };
        lanes.into_iter().flatten().filter_map(start).collect()
    }

    /// Pauses a stopped deployment while this shard resets it, or ends that pause.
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

/// Completes a change even if its caller is canceled, because lanes that were stopped for the
/// change must be restarted.
pub(crate) async fn run_to_completion<T: Send + 'static, E: From<StateError> + Send + 'static>(
    change: impl Future<Output = Result<T, E>> + Send + 'static,
) -> Result<T, E> {
    let done = tokio::spawn(change).await;
    done.map_err(|_| StateError::Panicked("a change of a deployment panicked"))?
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
        assert_eq!(executor.db.tasks.recent_panics()[0].deployment, Some(name));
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
