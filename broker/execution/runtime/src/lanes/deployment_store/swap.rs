//! Applies a repair to a deployment's stopped lanes atomically, although that takes many commits.
//! This is called a *swap*.
//!
//! The repair first logs its [`SwapStep`]s in `_repairs`, and then commits them with one record.
//! Applying them is part of every recovery of the state, which lanes and readers wait for, so a
//! swap continues after a crash.

use std::sync::Arc;
use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicBool, AtomicU64};

use logmill_model::{LaneId, Offset, PartitionId, RecordBatch};
use logmill_state::database::Database;
use logmill_state::database::Discard;
use logmill_state::delivery::{Delivery, DeliveryChanges, DeliveryPolicy};
use logmill_state::internal::{
    CorrectionsProgress, KeyPage, RecordPosition, RecordWrite, RepairPhase, RepairRecord,
    ReplaysRecord, StoredKey, SwapStep,
};
use logmill_state::{Append, Commit};
use logmill_wire::DeadLetterStatus;
use tokio::sync::Mutex;

use super::DeploymentStore;
use crate::modules::outputs::BatchAccumulator;
use crate::{Error, StateError};

/// The maximum number of withdrawn HTTP requests that one commit removes from the sender's lane.
const WITHDRAWN_PER_COMMIT: usize = 1000;

/// Serializes the swaps of one deployment, and tracks whether one is in progress.
#[derive(Debug, Default)]
pub struct Swaps {
    /// Held while a swap is committed or applied.
    lock: Mutex<()>,
    /// Whether every committed swap is known to be applied.
    is_settled: AtomicBool,
    /// The number of swaps that have begun.
    begun: AtomicU64,
}

impl Swaps {
    pub(super) fn is_settled(&self) -> bool {
        self.is_settled.load(SeqCst)
    }

    /// Returns the number of swaps that have begun. A reader that finds it unchanged after
    /// recovering and reading the state has not seen a part of a swap.
    pub fn begun(&self) -> u64 {
        self.begun.load(SeqCst)
    }

    /// Begins a swap by committing the records of a repair. The next recovery of the state applies
    /// it. The lanes must be stopped.
    ///
    /// # Errors
    /// Fails if the commit does.
    pub async fn commit(&self, db: &Database, records: &[ReplaysRecord]) -> Result<(), Error> {
        let _lock = self.lock.lock().await;
        self.is_settled.store(false, SeqCst);
        self.begun.fetch_add(1, SeqCst);
        commit(db, records).await
    }
}

impl DeploymentStore {
    /// Applies the swap that is committed, if there is one. Once begun, this continues even if the
    /// future is dropped.
    pub(super) async fn settle(self: &Arc<Self>, db: &Arc<Database>) -> Result<(), Error> {
        if self.swaps.is_settled() {
            return Ok(());
        }
        let store = Arc::clone(self);
        let db = Arc::clone(db);
        let settled =
            logmill_task::spawn_awaited(
                "swap of module state",
                async move { store.swap(&db).await },
            );
        settled.await.map_err(StateError::from)?
    }

    /// Applies all steps of the deployment's last repair if it is being swapped in, and then moves
    /// the repair to its next phase.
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
                let steps = db.repair_pages.read_page(self.deployment(), &mut next).await?;
                self.apply_steps(db, steps).await?;
            }

            let phase = RepairPhase::Publishing(repair.amendments.start, 0);
            let swapped = RepairRecord { phase, swapped_ts: Some(db.entry_time()), ..repair };
            commit(db, &[ReplaysRecord::Repair(id, Some(swapped))]).await?;
        }
        self.swaps.is_settled.store(true, SeqCst);
        Ok(())
    }

    /// Applies the swap steps of one page, which is the group of them that is read from `_repairs`
    /// at once. Most kinds of step take one commit for the whole page.
    async fn apply_steps(&self, db: &Database, steps: Vec<SwapStep>) -> Result<(), Error> {
        let mut claims = Vec::new();
        let mut letters = Vec::new();
        let mut withdrawn = Vec::new();
        let mut outputs = Vec::new();
        let mut change_letter = |position, status, replacement| {
            letters.push(LetterChange { position, status, replacement });
        };
        for step in steps {
            match step {
                SwapStep::State(lane, changes) => self.write(db, lane, changes).await?,
                SwapStep::Claim(fingerprint, record, time) => {
                    claims.push(StoredKey { fingerprint, record, time });
                }
                SwapStep::Release(fingerprint) => claims.push(StoredKey::release(fingerprint)),
                SwapStep::Close(letter) => change_letter(letter, DeadLetterStatus::Redriven, None),
                SwapStep::ReplaceLetter(letter, replacement) => {
                    change_letter(letter, DeadLetterStatus::Purged, Some(replacement));
                }
                SwapStep::Withdraw(request, letter) => {
                    withdrawn.push(request);
                    if let Some(letter) = letter {
                        change_letter(letter, DeadLetterStatus::Purged, None);
                    }
                }
                SwapStep::Output(output) => outputs.push(output),
                SwapStep::Corrections(source, progress) => {
                    self.apply_corrections(db, source, progress).await?;
                }
            }
        }

        self.claim(db, &claims).await?;
        self.withdraw(db, withdrawn).await?;
        change_letters(db, &letters).await?;
        write_outputs(db, &outputs).await
    }

    /// Records in the cursor of a source partition how far the corrections of that partition are
    /// applied. The lanes must be stopped.
    ///
    /// # Errors
    /// Fails if the commit does.
    pub async fn apply_corrections(
        &self,
        db: &Database,
        source: PartitionId,
        progress: CorrectionsProgress,
    ) -> Result<(), Error> {
        let lane = LaneId { deployment: self.deployment(), source };
        match db.views.cursor(lane) {
            Some(cursor) => {
                commit_cursor(db, lane, &Delivery::apply_corrections(&cursor, progress)).await
            }
            None => Ok(()),
        }
    }

    /// Marks the HTTP requests at these offsets of the deployment's partition of `_requests` as
    /// discarded, so that the sender drops them. Those that await a retry leave the sender's lane
    /// at once, since they would hold back the later requests of their keys until then.
    async fn withdraw(&self, db: &Database, requests: Vec<Offset>) -> Result<(), Error> {
        let Some(partition) = PartitionId::requests_of(self.deployment()) else { return Ok(()) };
        if requests.is_empty() {
            return Ok(());
        }
        db.discards.discard(partition, vec![Discard::Offsets(requests.clone())]).await?;

        for offsets in requests.chunks(WITHDRAWN_PER_COMMIT) {
            let Some((lane, cursor)) = db.views.requests_lane(self.deployment()) else { break };
            let mut delivery = Delivery::stopped(DeliveryPolicy::default(), &cursor);
            offsets.iter().for_each(|offset| delivery.withdraw(*offset));
            if !delivery.has_changes() {
                continue;
            }
            commit_cursor(db, lane, &delivery.commit()).await?;
        }
        Ok(())
    }

    /// Commits claims of idempotency keys, and releases of such claims.
    async fn claim(&self, db: &Database, keys: &[StoredKey]) -> Result<(), Error> {
        let Some(partition) = PartitionId::claims_of(self.deployment()) else { return Ok(()) };
        if keys.is_empty() {
            return Ok(());
        }
        let records = KeyPage::encode(keys.iter().copied());
        let appends = RecordBatch::pack(records)?
            .into_iter()
            .map(|batch| Append::new(partition, batch))
            .collect();
        db.committer.commit(Commit { appends, ..Commit::default() }).await?;
        Ok(())
    }
}

/// Commits the outputs of a repair that give keys of compacted topics their correct latest values.
/// Omits those for topics that were deleted since.
async fn write_outputs(db: &Database, outputs: &[RecordWrite]) -> Result<(), Error> {
    let mut batches = BatchAccumulator::default();
    let catalog = db.views.catalog();
    for output in outputs.iter().filter(|output| catalog.topic(&output.topic).is_some()) {
        batches.add(&catalog, output, 0).expect("the topic is in this catalog");
    }
    let appends = Vec::from_iter(batches.into_appends(&db.schedule_ids));
    if !appends.is_empty() {
        db.committer.commit(Commit { appends, ..Commit::default() }).await?;
    }
    Ok(())
}

/// A change of the status of an open dead letter.
struct LetterChange {
    position: RecordPosition,
    status: DeadLetterStatus,
    /// The dead letter to append in place of this one, if any.
    replacement: Option<RecordWrite>,
}

/// Makes these changes in one commit, except to the dead letters that are no longer open.
async fn change_letters(db: &Database, changes: &[LetterChange]) -> Result<(), Error> {
    loop {
        let (status_change, mut appends) = {
            let letters = db.views.dead_letters();
            let is_open =
                |change: &&LetterChange| letters.status(change.position) == DeadLetterStatus::Open;
            let open = Vec::from_iter(changes.iter().filter(is_open));
            if open.is_empty() {
                return Ok(());
            }
            let status_change = letters
                .change_statuses(open.iter().map(|change| (change.position, change.status)))?;

            let catalog = db.views.catalog();
            let mut replacements = BatchAccumulator::default();
            for LetterChange { position, replacement, .. } in open {
                if let Some(letter) = replacement
                    && catalog.topic_name(position.partition.topic).is_some()
                {
                    replacements.add_to(position.partition, &letter.record, letter.hops);
                }
            }
            (status_change, Vec::from_iter(replacements.into_appends(&db.schedule_ids)))
        };

        appends.extend(status_change.appends);
        let preconditions = vec![status_change.precondition];
        match db.committer.commit(Commit { appends, preconditions, ..Commit::default() }).await {
            // The statuses of another deployment's dead letters changed first.
            Err(error) if error.is_conflict() => {}
            result => return Ok(result.map(drop)?),
        }
    }
}

async fn commit_cursor(
    db: &Database,
    lane: LaneId,
    changes: &DeliveryChanges,
) -> Result<(), Error> {
    let batches = RecordBatch::pack(changes.records(lane).map(|record| record.encode()))?;
    let appends = batches.into_iter().map(|batch| Append::new(PartitionId::CURSORS, batch));
    let preconditions = vec![changes.precondition(lane)];
    db.committer
        .commit(Commit { appends: appends.collect(), preconditions, ..Commit::default() })
        .await?;
    Ok(())
}

async fn commit(db: &Database, records: &[ReplaysRecord]) -> Result<(), Error> {
    db.committer
        .commit(Commit { appends: ReplaysRecord::appends(records)?, ..Commit::default() })
        .await?;
    Ok(())
}
