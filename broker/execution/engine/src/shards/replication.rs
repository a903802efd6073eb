//! Keeps the catalog of each shard in step with that of the controller shard.
//!
//! A shard polls the controller for changes, applies those that concern it, and reports that with its next poll.
//! It is not [current](logmill_state::database::peers::Peers::is_current) before its first response, while it fails
//! to apply one, or while the store shows a newer revision that it cannot fetch.

use std::collections::{BTreeMap, BTreeSet};

use logmill_model::{Offset, PartitionId, ShardId};
use logmill_state::database::peers::{Definitions, Replication};
use tokio::time::{sleep, timeout};

use super::Shards;
use crate::limits::{FORWARD_RETRY_WAIT, REPLICATION_POLL, REPLICATION_WAIT};
use crate::{Error, StateError};

impl Shards {
    /// In the controller shard: notes another one's progress, and waits for changes that it has not applied.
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
            self.replication.send_modify(|all| drop(all.insert(report.shard, report)));
            let mut end = self.db.views.watch(PartitionId::CATALOG);
            // After the timeout, the response has no changes.
            let _ = timeout(REPLICATION_POLL, end.wait_for(|end| Some(*end) != applied))
                .await
                .map(drop);
        }
        Ok(self.db.definitions.changes_since(since).await)
    }

    /// In the controller shard: waits until these shards have applied all changes of its catalog so far.
    ///
    /// # Errors
    /// [`Error::NotReplicated`] after 20 seconds.
    pub async fn wait_for_replicas(&self, shards: &[ShardId]) -> Result<(), Error> {
        if !self.db.directory.is_controller() {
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

    /// Why this shard accepts no records, if it fails to fetch or apply the catalog.
    pub(crate) fn stall(&self) -> Option<(ShardId, String)> {
        let reason = self.stall.lock().clone().filter(|_| !self.db.peers.is_current())?;
        Some((self.db.directory.shard, reason))
    }

    /// In any other shard: follows the controller.
    pub(crate) async fn replicate(self) {
        let db = &self.db;
        if db.directory.is_controller() {
            return;
        }
        let mut progress = Replication { shard: db.directory.shard, applied: None, failure: None };
        // After a panic, any name may have been taken without being applied.
        let mut changed: BTreeSet<_> =
            db.views.catalog().records().map(|record| record.resource()).collect();
        db.definitions
            .with_catalog(|all| changed.extend(all.records().map(|record| record.resource())));
        loop {
            if let Err(error) = db.definitions.fetch(Some(progress.clone())).await {
                tracing::debug!(%error, "failed to fetch the catalog");
                *self.stall.lock() = Some(error.redacted());
                let published =
                    db.directory.contents().get(&ShardId::CONTROLLER).map(|its| its.revision);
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
