//! Keeps the catalog of each shard in step with the catalog of the controller shard.
//!
//! A shard polls the controller for changes, applies those that concern it, and reports its
//! progress with the next poll. A *revision* is the end offset of the controller's catalog.
//!
//! A shard accepts records only while it is
//! [current](logmill_state::database::peers::Peers::is_current). It is not current before its first
//! response, while it fails to apply a response, or while the object store shows a newer revision
//! that it cannot fetch.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{Offset, PartitionId, ShardId};
use logmill_state::database::peers::{Definitions, Replication};
use tokio::time::{sleep, timeout};

use super::Shards;
use crate::limits::{FORWARD_RETRY_WAIT, REPLICATION_POLL, REPLICATION_WAIT};
use crate::{Error, StateError};

impl Shards {
    /// Serves another shard's request for the catalog changes after the revision `since`. If the
    /// request has a `report` of that shard's progress, stores it and waits up to
    /// [`REPLICATION_POLL`] for a change that the shard has not applied. Works only in the
    /// controller shard.
    pub(super) async fn next_definitions(
        &self,
        since: Option<Offset>,
        report: Option<Replication>,
    ) -> Result<Definitions, Error> {
        self.db.directory.require_controller()?;
        if let Some(why) = self.db.quarantine.everything() {
            return Err(StateError::Quarantined(why.to_owned()).into());
        }
        if let Some(report) = report {
            let applied = report.applied;
            self.replication.send_modify(|all| {
                all.insert(report.shard, report);
            });
            let mut end = self.db.views.watch(PartitionId::CATALOG);
            // After the timeout, the response has no changes.
            let _ = timeout(REPLICATION_POLL, end.wait_for(|end| Some(*end) != applied))
                .await
                .map(drop);
        }
        Ok(self.db.definitions.changes_since(since).await)
    }

    /// Waits until `shards` have applied all changes that the controller's catalog has now. Returns
    /// at once in any shard but the controller.
    ///
    /// # Errors
    /// [`Error::NotReplicated`] after 20 seconds.
    pub async fn wait_for_replicas(&self, shards: &[ShardId]) -> Result<(), Error> {
        if !self.db.directory.is_controller() {
            return Ok(());
        }
        let revision = Some(self.db.views.catalog().end());
        // Lists the shards that have not applied `revision`, each with its error if it has one.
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
        if !is_applied {
            return Err(Error::NotReplicated(pending(&self.replication.borrow()).join(", ")));
        }
        Ok(())
    }

    /// Returns this shard's ID and the reason, if the shard accepts no records because it fails to
    /// fetch or apply the controller's catalog.
    pub(crate) fn stall(&self) -> Option<(ShardId, String)> {
        if self.db.peers.is_current() {
            return None;
        }
        let reason = self.stall.lock().clone()?;
        Some((self.db.directory.shard, reason))
    }

    /// Fetches and applies the changes of the controller's catalog until a shutdown, retrying after
    /// failures. The controller shard must not run this.
    pub(crate) async fn replicate(self) {
        let db = &self.db;
        let mut progress = Replication { shard: db.directory.shard, applied: None, failure: None };
        // Begin by checking every resource: if this task has restarted after a panic, a change may
        // have been taken without being applied.
        let mut changed: BTreeSet<_> =
            db.views.catalog().records().map(|record| record.resource()).collect();
        db.definitions
            .with_catalog(|all| changed.extend(all.records().map(|record| record.resource())));

        loop {
            if let Err(error) = db.definitions.fetch(Some(progress.clone())).await {
                tracing::debug!(%error, "failed to fetch the catalog");
                *self.stall.lock() = Some(error.redacted());
                let published = db
                    .directory
                    .contents()
                    .get(&ShardId::CONTROLLER)
                    .map(|contents| contents.revision);
                if published > progress.applied {
                    self.topics.executor.reconciler.set_current(false).await;
                }
                sleep(FORWARD_RETRY_WAIT).await;
                continue;
            }

            self.stall.lock().clone_from(&progress.failure);
            let followed = db.definitions.take_followed();
            changed.extend(followed.changed);
            let applying = self.topics.executor.reconciler.replicate(
                &followed.catalog,
                &changed,
                &self.first_starts,
            );
            let applied = Box::pin(applying).await;
            self.topics.executor.reconciler.set_current(applied.is_ok()).await;
            match applied {
                Err(Error::State(StateError::ShuttingDown)) => return,
                Ok(()) => {
                    changed.clear();
                    progress =
                        Replication { applied: followed.revision, failure: None, ..progress };
                }
                Err(error) => {
                    if progress.failure.replace(error.redacted()).is_none() {
                        tracing::warn!(%error, "failed to apply changes of the catalog; retrying");
                    }
                    sleep(FORWARD_RETRY_WAIT).await;
                }
            }
        }
    }
}
