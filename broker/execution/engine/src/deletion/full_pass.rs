//! The steps of a *full pass*, which removes all deleted, expired, superseded and erased data from
//! a shard's storage.
//!
//! Most of that data is in the log, which [purges](logmill_log::Purge) itself. But the log can only
//! remove what is already marked as deleted, and other files have copies. So a pass first lets all
//! that has expired become deleted, and cleans the caches and checkpoints of module state.
//!
//! **A pass is recorded as finished only if every step has succeeded.** After a failure, the
//! remaining steps still run, so that one broken module does not keep all other data on disk.

use std::collections::{BTreeMap, BTreeSet};
use std::pin::pin;
use std::sync::Arc;

use logmill_log::{Purge, PurgeScope};
use logmill_model::{CommitClass, Offset, PartitionId, RecordBatch, ShardId, World};
use logmill_state::erasure::{self, Removal};
use logmill_state::internal::{FinishedPass, PassRecord, SegmentsRecord, UnfinishedPass};
use logmill_state::maintenance::{closed_letters, retention};
use logmill_state::{Append, Commit};
use logmill_wire::{ErasureId, ErasurePhase};
use tokio::time::{sleep, timeout};

use super::Deletion;
use super::passes::Running;
use crate::limits::{PASS_POLL, PASS_PROGRESS_EVERY, PASS_WAIT_MAX};
use crate::{Error, PeerRequest, StateError};

impl Deletion {
    /// Runs a new pass, or resumes the one that the shard has recorded as unfinished.
    pub(super) async fn run_pass(&self, pass: UnfinishedPass) -> Result<(), Error> {
        self.require_trusted_clock()?;
        self.db.quarantine.require_erasures()?;
        // A pass that resumes at a later position skips files, so it must not take on further erasures.
        let mut prepared = Ok(());
        if pass.position == 0 {
            // This first replaces the position of an earlier pass, which a restart would resume.
            self.record_progress(pass).await?;
            prepared = self.begin_removal().await;
        }
        prepared = prepared.and(self.delete_expired().await);
        let removal = Removal::current(&self.db);
        prepared = prepared.and(self.remove_old_state().await);

        let purge = Purge::resume(PurgeScope::Everything(removal.clone()), pass.position);
        self.report(|running| running.purge = Some(Arc::clone(&purge)));
        let purged = match prepared {
            Ok(()) => self.purge_resumably(pass, purge).await,
            // The files that this purge finishes may still have data that the failed step missed.
            Err(_) => self.purge(purge).await,
        };
        let snapshot = self.snapshot_task.replace().await;
        prepared.and(purged)?;
        snapshot?;

        erasure::finish_removal(&self.db, &removal).await?;
        let UnfinishedPass { number, began_ts, .. } = pass;
        let finished = FinishedPass { number, began_ts, ended_ts: self.db.clock.now() };
        self.commit_passes(PassRecord { finished: Some(finished), unfinished: None }).await
    }

    /// Lets this pass remove the records of the erasures that no repair needs any more. A repair
    /// in any shard may read the outputs that it has forwarded to this one.
    async fn begin_removal(&self) -> Result<(), Error> {
        let mut removable = self.reconciler.replays.end_erased_histories().await?;
        let directory = &self.db.directory;
        for shard in
            (0..directory.shard_count()).map(ShardId).filter(|shard| *shard != directory.shard)
        {
            if removable.is_empty() {
                break;
            }
            let needed = self.db.peers.call(shard, PeerRequest::end_histories()).await?;
            removable.retain(|erasure| needed.binary_search(&erasure.id).is_err());
        }
        Ok(erasure::begin_removal(&self.db, &removable).await?)
    }

    /// Ends the histories in this shard at the erasures that none of its repairs needs any more, which
    /// fails the replays that would read them. Returns the IDs of the erasures that are **still
    /// needed**, in ascending order.
    pub(crate) async fn end_histories(&self) -> Result<Vec<ErasureId>, Error> {
        let removable = self.reconciler.replays.end_erased_histories().await?;
        let removable = BTreeSet::from_iter(removable.iter().map(|erasure| erasure.id));
        let erasures = self.db.views.erasures();
        let kept = erasures.all().filter(|erasure| erasure.phase() <= ErasurePhase::Hidden);
        Ok(kept.map(|erasure| erasure.id).filter(|id| !removable.contains(id)).collect())
    }

    /// Fails while the broker does not know the time, since retention then removes nothing.
    fn require_trusted_clock(&self) -> Result<(), Error> {
        let clock = &self.db.clock;
        if clock.jump().is_some() || clock.unconfirmed().is_some() {
            let why =
                "the clock is not confirmed, so nothing expires; `logmill status` has the remedy";
            return Err(Error::PassBlocked(why.to_owned()));
        }
        Ok(())
    }

    /// Marks everything that has expired by now as deleted in the log.
    async fn delete_expired(&self) -> Result<(), Error> {
        // Neither retention nor compaction passes the first record of an open transaction.
        let views = &self.db.views;
        let first_open = |partition| Some((partition, views.first_open(partition)?));
        let open: BTreeMap<PartitionId, Offset> =
            views.catalog().partitions().filter_map(first_open).collect();
        let have_ended =
            || open.iter().all(|(partition, first)| views.first_open(*partition) != Some(*first));
        let transactions = self.wait_for("an open transaction", have_ended).await;

        let has_no_orphaned_records = || {
            let catalog = views.catalog();
            views.schedules().topics().all(|topic| catalog.topic_name(topic).is_some())
        };
        let delayed = self
            .wait_for("the removal of deleted topics' delayed records", has_no_orphaned_records)
            .await;

        retention::apply_now(&self.db).await?;
        closed_letters::apply_now(&self.db).await?;
        self.reconciler.replays.remove_expired_examples().await?;
        // The indexes may have copies of deleted corrections in temporary files.
        self.reconciler.replays.correction_indexes().clear();
        transactions.and(delayed)
    }

    /// Removes the overwritten and deleted values from the caches and checkpoints of module state.
    /// That also lets the log compact `_state`, which it keeps from the last flush of a cache on.
    async fn remove_old_state(&self) -> Result<(), Error> {
        let supervisor = &self.reconciler.supervisor;
        let catalog = self.db.views.catalog();
        let mut result = Ok(());
        for (name, record) in catalog.deployments() {
            if record.world != World::Consumer || !supervisor.has_lanes_of(record) {
                continue;
            }
            // A state that is not recovered, as that of a paused module, may still have files.
            let is_deleted = || self.db.views.catalog().deployment_name(record.id).is_none();
            let is_known = || supervisor.get(name).is_some() || is_deleted();
            let mut recovered = self.wait_for("the start of a module", is_known).await;
            if recovered.is_ok() {
                recovered = self.reconciler.deployment_store(name, record.id).await.map(drop);
            }
            if !is_deleted() {
                result = result.and(recovered);
            }
        }

        self.state_task.remove_old_values().await?;
        result
    }

    async fn purge(&self, purge: Arc<Purge>) -> Result<(), Error> {
        Ok(self.db.log.purge(purge).await.map_err(StateError::from)?)
    }

    /// Has the log remove its deleted data, and records the progress from time to time.
    async fn purge_resumably(&self, pass: UnfinishedPass, purge: Arc<Purge>) -> Result<(), Error> {
        let mut purging = pin!(self.purge(Arc::clone(&purge)));
        let mut recorded = pass.position;
        loop {
            let recording = async {
                sleep(PASS_PROGRESS_EVERY).await;
                let position = purge.progress().position;
                if position != recorded {
                    self.record_progress(UnfinishedPass { position, ..pass }).await?;
                }
                Ok::<_, Error>(position)
            };
            tokio::select! {
                biased;
                purged = &mut purging => return purged,
                position = recording => recorded = position?,
            }
        }
    }

    /// Waits until `is_ready` holds, and meanwhile reports that the pass waits for `what`.
    async fn wait_for(&self, what: &'static str, is_ready: impl Fn() -> bool) -> Result<(), Error> {
        self.report(|running| running.waiting = Some(what));
        let polling = async {
            while !is_ready() {
                sleep(PASS_POLL).await;
            }
        };
        let waited = timeout(PASS_WAIT_MAX, polling).await;
        self.report(|running| running.waiting = None);
        waited.map_err(|_| Error::PassBlocked(format!("it has waited too long for {what}")))
    }

    /// Changes the reported progress of the running pass.
    fn report(&self, change: impl FnOnce(&mut Running)) {
        self.activity.send_modify(|activity| {
            if let Some(running) = &mut activity.running {
                change(running);
            }
        });
    }

    /// Commits how far a pass has come, so that a restart resumes it there.
    async fn record_progress(&self, pass: UnfinishedPass) -> Result<(), Error> {
        self.commit_passes(PassRecord { unfinished: Some(pass), ..self.db.views.passes() }).await
    }

    async fn commit_passes(&self, passes: PassRecord) -> Result<(), Error> {
        let batch = RecordBatch::from_records([&SegmentsRecord::Pass(Some(passes)).encode()])?;
        let appends = vec![Append::new(PartitionId::SEGMENTS, batch)];
        let commit = Commit { appends, class: CommitClass::Housekeeping, ..Commit::default() };
        self.db.committer.commit(commit).await?;
        Ok(())
    }
}
