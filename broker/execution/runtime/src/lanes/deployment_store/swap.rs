//! Applies a repair to a deployment's stopped lanes atomically, although that takes many commits.
//!
//! The repair first logs its [`SwapStep`]s in `_repairs`, and then commits them with one record. Applying them is part
//! of every recovery, which lanes and readers wait for, so a swap continues after a crash.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use bytes::Bytes;
use logmill_model::{PartitionId, RecordBatch, Timestamp};
use logmill_state::database::Database;
use logmill_state::fingerprints::Fingerprint;
use logmill_state::internal::{
    KeyPage, RecordPosition, RepairPhase, RepairRecord, ReplaysRecord, StoredKey, SwapStep,
};
use logmill_state::{Append, Commit};
use logmill_wire::DeadLetterStatus;
use tokio::sync::Mutex;

use super::DeploymentStore;
use crate::{Error, StateError};

/// The swaps of one deployment.
#[derive(Debug, Default)]
pub struct Swaps {
    /// Held to commit or apply one.
    lock: Mutex<()>,
    /// Whether none is known to be committed and not applied.
    is_settled: AtomicBool,
    begun: AtomicU64,
}

impl Swaps {
    pub(super) fn is_settled(&self) -> bool {
        self.is_settled.load(SeqCst)
    }

    /// The number of swaps that have begun. A reader that finds it unchanged after recovering and reading the state
    /// has not seen a part of a swap.
    pub fn begun(&self) -> u64 {
        self.begun.load(SeqCst)
    }

    /// Commits the records of a repair. The lanes must be stopped.
    pub async fn commit(&self, db: &Database, records: &[ReplaysRecord]) -> Result<(), Error> {
        let _lock = self.lock.lock().await;
        self.is_settled.store(false, SeqCst);
        self.begun.fetch_add(1, SeqCst);
        commit(db, records).await
    }
}

impl DeploymentStore {
    /// Applies the swap that is committed, if any. Once begun, this continues even if the future is dropped.
    pub(super) async fn settle(self: &Arc<Self>, db: &Arc<Database>) -> Result<(), Error> {
        if self.swaps.is_settled() {
            return Ok(());
        }
        let (store, db) = (Arc::clone(self), Arc::clone(db));
        let settled = tokio::spawn(async move { store.swap(&db).await });
        settled.await.map_err(|_| StateError::Panicked("a swap of module state panicked"))?
    }

    async fn swap(&self, db: &Database) -> Result<(), Error> {
        let _lock = self.swaps.lock.lock().await;
        let last = db
            .views
            .replays()
            .repairs_of(self.deployment())
            .next_back()
            .map(|(id, repair)| (id, repair.clone()));
        if let Some((id, repair)) = last.filter(|(_, repair)| repair.phase == RepairPhase::Swapping)
        {
            let mut next = repair.swap.start;
            while next < repair.swap.end {
                let (mut claims, mut closed) = (Vec::new(), Vec::new());
                for step in db.read_page(self.deployment(), &mut next).await? {
                    match step {
                        SwapStep::State(lane, changes) => self.write(db, lane, changes).await?,
                        SwapStep::Claim(key, record, time) => claims.push((key, record, time)),
                        SwapStep::Close(dead_letter) => closed.push(dead_letter),
                    }
                }
                self.claim(db, &claims).await?;
                close(db, &closed).await?;
            }
            let phase = RepairPhase::Publishing(repair.amendments.start, 0);
            commit(
                db,
                &[ReplaysRecord::Repair(
                    id,
                    Some(RepairRecord { phase, swapped_ts: Some(db.entry_time()), ..repair }),
                )],
            )
            .await?;
        }
        self.swaps.is_settled.store(true, SeqCst);
        Ok(())
    }

    async fn claim(
        &self,
        db: &Database,
        keys: &[(Bytes, RecordPosition, Timestamp)],
    ) -> Result<(), Error> {
        let partition = PartitionId::claims_of(self.deployment()).filter(|_| !keys.is_empty());
        let Some(partition) = partition else { return Ok(()) };
        let records = KeyPage::encode(keys.iter().map(|(key, record, time)| StoredKey {
            fingerprint: Fingerprint::from_key(key),
            record: *record,
            time: *time,
        }));
        let appends = RecordBatch::pack(records)?
            .into_iter()
            .map(|batch| Append::new(partition, batch))
            .collect();
        db.commit(Commit { appends, ..Commit::default() }).await?;
        Ok(())
    }
}

async fn close(db: &Database, dead_letters: &[RecordPosition]) -> Result<(), Error> {
    if dead_letters.is_empty() {
        return Ok(());
    }
    loop {
        let marking = db
            .views
            .dead_letters()
            .mark(dead_letters.iter().copied(), DeadLetterStatus::Redriven)?;
        let preconditions = vec![marking.precondition];
        match db
            .commit(Commit { appends: marking.appends, preconditions, ..Commit::default() })
            .await
        {
            // Dead letters of another deployment were marked first.
            Err(error) if error.is_conflict() => {}
            result => return Ok(result.map(drop)?),
        }
    }
}

async fn commit(db: &Database, records: &[ReplaysRecord]) -> Result<(), Error> {
    db.commit(Commit { appends: ReplaysRecord::appends(records)?, ..Commit::default() }).await?;
    Ok(())
}
