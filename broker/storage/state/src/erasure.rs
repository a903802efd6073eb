//! The durable steps of erasing record keys in one shard.
//!
//! **Problem.** A user wants a key's records and state gone at once. But removing them at once would
//! make it impossible to repair any other key, since a module may have shared state among keys.
//!
//! **Approach.** An *erasure* first hides the records, and removes their bytes once no repair can
//! reach back to them:
//!
//! | Step | Commit | Phase afterward |
//! |---|---|---|
//! | [`hide`] | The erasure with its keys. The reader omits all their records | `hiding` |
//! | [`close`] | The *cutoff*. Later records with the keys are not affected | `hidden` |
//! | [`end_histories`], [`begin_removal`] | The start of each affected history, and hashes in place of the keys | `removing` |
//! | [`finish_removal`] | No keys at all, after a full pass has rewritten the log | `removed` |
//!
//! **Invariant.** Each step is idempotent, and its caller repeats it after a crash. From the first
//! commit on, the shared reader omits the erased records.
//!
//! `broker/internals/erasure.md` describes all parts of an erasure.

mod search;
mod survey;

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, RandomState};
use std::sync::Arc;

use logmill_log::{ErasedRecords, StoredBatch};
use logmill_model::{
    CommitClass, Csn, DeploymentId, Offset, PartitionId, RecordBatch, Timestamp, World,
};
use logmill_wire::{ErasureId, ErasurePhase};

use crate::database::Database;
use crate::internal::{ErasedKeys, ErasureRecord, ErasuresRecord};
use crate::limits::{ERASURES_PER_COMMIT, REMOVED_ERASURE_KEPT_MS, REMOVED_ERASURES_KEPT};
use crate::maintenance::retention::remove_repairs;
use crate::views::erasures::{Cutoff, Erasure, Erasures};
use crate::{Append, Commit, Error};

pub use crate::database::peers::erasure::{
    Drained, ModuleSurvey, Survey, SurveyQuery, TopicSurvey, Work,
};
pub use search::ErasedSearch;

/// Commits an open erasure, or a wider scope for one that is still open. The lanes of its
/// deployments must be stopped, since they may have read records ahead.
///
/// # Errors
/// Any error of a commit.
pub async fn hide(db: &Database, id: ErasureId, record: ErasureRecord) -> Result<(), Error> {
    commit(db, &[ErasuresRecord::Erasure(id, Some(Box::new(record)))]).await
}

/// Commits the cutoff of an open erasure. Everything that the shard keeps under the erasure's keys
/// must have been deleted, and the lanes of its deployments must still be stopped.
///
/// # Errors
/// Any error of a commit.
pub async fn close(db: &Database, id: ErasureId) -> Result<(), Error> {
    commit(db, &[ErasuresRecord::Cutoff { id, is_set: true }]).await
}

/// Lists the consumer modules in the scope of an erasure.
pub fn affected_modules(db: &Database, record: &ErasureRecord) -> Vec<DeploymentId> {
    let catalog = db.views.catalog();
    let is_module = |id: &DeploymentId| {
        let deployment = catalog.deployment_name(*id).and_then(|name| catalog.deployment(name));
        deployment.is_some_and(|deployment| deployment.world == World::Consumer)
    };
    record.scope.deployments().filter(is_module).collect()
}

/// Lists the hidden erasures whose records no repair can need any more: their cutoff is older than
/// the state history of each affected module, and than the start of each unfinished repair.
pub fn removable(db: &Database) -> Vec<Arc<Erasure>> {
    let hidden = Vec::from_iter(db.views.lock_erasures().in_phase(ErasurePhase::Hidden).cloned());
    let mut needed_since = BTreeMap::new();
    let mut is_removable = |erasure: &Arc<Erasure>| {
        affected_modules(db, &erasure.record).into_iter().all(|module| {
            let since =
                needed_since.entry(module).or_insert_with(|| db.state_history.needed_since(module));
            erasure.cutoff.is_some_and(|cutoff| cutoff.time < *since)
        })
    };
    hidden.into_iter().filter(|erasure| is_removable(erasure)).collect()
}

/// Makes the history of each module that these [`removable`] erasures affect start after their
/// cutoffs, and removes the pages that its earlier repairs have logged. No replay may start
/// meanwhile.
///
/// # Errors
/// Any error of a read or a commit.
pub async fn end_histories(db: &Database, erasures: &[Arc<Erasure>]) -> Result<(), Error> {
    let mut last_cutoffs = BTreeMap::<DeploymentId, Cutoff>::new();
    for erasure in erasures {
        let Some(cutoff) = erasure.cutoff else { continue };
        for module in affected_modules(db, &erasure.record) {
            let last = last_cutoffs.entry(module).or_insert(cutoff);
            if last.csn < cutoff.csn {
                *last = cutoff;
            }
        }
    }

    let mut starts = Vec::new();
    for (module, cutoff) in &last_cutoffs {
        if db.views.lock_erasures().erased_until(*module) < Some(cutoff.time) {
            starts.push(ErasuresRecord::ErasedUntil(*module, Some(cutoff.time)));
        }
    }
    commit(db, &starts).await?;

    for (module, cutoff) in last_cutoffs {
        let Some(pages) = PartitionId::repairs_of(module) else { continue };
        remove_repairs(db, pages, first_offset_after(db, pages, cutoff).await?).await?;
    }
    Ok(())
}

/// Returns the offset of a partition's first batch after a cutoff, or its end if there is none.
async fn first_offset_after(
    db: &Database,
    partition: PartitionId,
    cutoff: Cutoff,
) -> Result<Offset, Error> {
    let mut next = db.log.offset_at(partition, cutoff.time).await?;
    // Commits of the same millisecond may precede the cutoff.
    while next < db.log.end_offset(partition) {
        match db.reader.read(partition, next, 1).await?.first() {
            Some(stored) if stored.envelope.csn < cutoff.csn => next = stored.envelope.end_offset(),
            _ => break,
        }
    }
    Ok(next)
}

/// Replaces the keys of these erasures with their hashes, after [`end_histories`]. The next full
/// pass then removes both their records and the keys themselves.
///
/// # Errors
/// Any error of a commit.
pub async fn begin_removal(db: &Database, erasures: &[Arc<Erasure>]) -> Result<(), Error> {
    // With one salt for all, a reader computes one hash per record.
    let salt = RandomState::new().hash_one(());
    let hashed = |erasure: &Arc<Erasure>| {
        let keys = erasure.record.keys.plain().iter();
        let hashes = keys.map(|key| ErasedKeys::hash(salt, key)).collect();
        with_keys(erasure, ErasedKeys::Hashed { salt, hashes })
    };
    commit(db, &Vec::from_iter(erasures.iter().map(hashed))).await
}

/// The hidden records that one full pass removes: those of all erasures in the phase `removing`,
/// and the [removed dead letters](crate::maintenance::closed_letters).
#[derive(Debug)]
pub struct Removal {
    erasures: Erasures,
    dead_letters: crate::views::dead_letters::DeadLetterIndex,
}

impl Removal {
    /// Takes the erasures that are in the phase `removing` now, and the dead letters that are removed.
    pub fn current(db: &Database) -> Arc<Self> {
        let catalog = db.views.catalog();
        let dead_letters =
            db.views.dead_letters().only_in(|partition| catalog.forwarded_to(partition).is_none());
        let erasures = db.views.erasures().only_in(ErasurePhase::Removing);
        Arc::new(Self { erasures, dead_letters })
    }
}

impl ErasedRecords for Removal {
    fn may_be_in(&self, partition: PartitionId, since: Csn) -> bool {
        self.erasures.may_be_in(partition, since)
            || self.dead_letters.may_have_removed(partition, Offset::ZERO, Offset(u64::MAX))
    }

    fn remove_from(
        &self,
        stored: &StoredBatch,
    ) -> Result<Option<StoredBatch>, logmill_model::Error> {
        let rest = self.erasures.remove_from(stored, |_| true)?;
        Ok(self.dead_letters.without_removed(rest.as_ref().unwrap_or(stored))?.or(rest))
    }
}

/// Commits that a full pass has removed the records of these erasures, which deletes the hashes of
/// their keys. Also forgets the erasures that were removed long ago.
///
/// # Errors
/// Any error of a commit.
pub async fn finish_removal(db: &Database, removal: &Removal) -> Result<(), Error> {
    let now = db.clock.now();
    let mut records = Vec::new();
    for erasure in removal.erasures.all() {
        // In this order, since an erasure with keys but without a cutoff would hide new records.
        records.push(with_keys(erasure, ErasedKeys::Removed(now)));
        records.push(ErasuresRecord::Cutoff { id: erasure.id, is_set: false });
    }
    commit(db, &records).await?;

    let forgotten = too_old_to_report(&db.views.erasures(), now);
    commit(db, &Vec::from_iter(forgotten.into_iter().map(|id| ErasuresRecord::Erasure(id, None))))
        .await
}

/// Lists the removed erasures that need not be remembered any longer. The newest erasure is never
/// among them, since the next ID is derived from it.
fn too_old_to_report(erasures: &Erasures, now: Timestamp) -> Vec<ErasureId> {
    let mut forgotten = Vec::new();
    for (newer, erasure) in erasures.all().rev().enumerate().skip(1) {
        if let ErasedKeys::Removed(removed_ts) = erasure.record.keys
            && (newer >= REMOVED_ERASURES_KEPT
                || removed_ts.ms_until(now) > REMOVED_ERASURE_KEPT_MS)
        {
            forgotten.push(erasure.id);
        }
    }
    forgotten
}

/// Returns the record that gives an erasure another form of its keys.
fn with_keys(erasure: &Erasure, keys: ErasedKeys) -> ErasuresRecord {
    let ErasureRecord { created_ts, ref scope, key_count, .. } = *erasure.record;
    let record = ErasureRecord { created_ts, scope: scope.clone(), key_count, keys };
    ErasuresRecord::Erasure(erasure.id, Some(Box::new(record)))
}

/// Appends records to `_erasures`, in as many commits as they need. They are accepted on a full
/// disk, since they lead to free space.
async fn commit(db: &Database, records: &[ErasuresRecord]) -> Result<(), Error> {
    db.quarantine.require_erasures()?;
    for records in records.chunks(ERASURES_PER_COMMIT) {
        let batches = RecordBatch::pack(records.iter().map(ErasuresRecord::encode))?;
        let appends = batches.into_iter().map(|batch| Append::new(PartitionId::ERASURES, batch));
        let commit = Commit {
            appends: appends.collect(),
            class: CommitClass::Housekeeping,
            ..Commit::default()
        };
        // A backup of the cluster must not have a later step in one shard without the earlier steps
        // in the others.
        let _gate = db.peers.gate.read().await;
        db.committer.commit(commit).await?;
    }
    Ok(())
}
