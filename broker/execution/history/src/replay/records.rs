//! Commits the [`ReplayRecord`] of a replay, which holds its definition and its status, to the
//! internal topic `_replays`.
//!
//! A replay is *spread* if its deployment runs in several shards. It then has one *part*, with its
//! own record, in each of them.

use std::sync::Arc;

use logmill_model::CommitClass;
use logmill_state::Commit;
use logmill_state::database::Database;
use logmill_state::internal::{ReplayRecord, ReplaysRecord};
use logmill_wire::{ReplayId, ReplayState};
use tokio::sync::Mutex;

use super::Result;
use crate::limits::REPLAYS_KEPT;
use crate::{CatalogError, Error};

/// The reason of a replay that has failed because its deployment was deleted.
const DELETED: &str = "its deployment was deleted";

/// Serializes the changes of replay records, which come from both requests and the replays' own threads. Clones
/// share their lock.
#[derive(Clone)]
pub(super) struct ReplayRecords {
    db: Arc<Database>,
    /// Locked from reading a record until its change is in the views.
    updating: Arc<Mutex<()>>,
}

impl ReplayRecords {
    pub(super) fn new(db: &Arc<Database>) -> Self {
        Self { db: Arc::clone(db), updating: Arc::default() }
    }

    /// Commits the record of a replay, together with the `tombstones` of other records. Also
    /// deletes the oldest finished replays, so that [`REPLAYS_KEPT`] remain. Spread replays are
    /// neither counted nor deleted here.
    pub(super) async fn commit(
        &self,
        id: ReplayId,
        record: ReplayRecord,
        tombstones: Vec<ReplaysRecord>,
    ) -> Result<()> {
        let takes_a_kept_slot = record.state.has_ended() && record.shards.is_empty();
        let others_kept = REPLAYS_KEPT - usize::from(takes_a_kept_slot);
        let mut records = tombstones;
        records.extend(self.db.views.replays().forget(others_kept));
        records.push(ReplaysRecord::Replay(id, Some(Box::new(record))));

        let appends = ReplaysRecord::appends(&records)?;
        let class = CommitClass::Housekeeping;
        self.db.committer.commit(Commit { appends, class, ..Commit::default() }).await?;
        Ok(())
    }

    /// Applies `change` to the record of a replay, and commits the result. Does nothing if the
    /// replay is unknown or has ended, except that a finished part can still be canceled.
    pub(super) async fn update(
        &self,
        id: ReplayId,
        change: impl FnOnce(&mut ReplayRecord),
    ) -> Result<()> {
        let _updating = self.updating.lock().await;
        let Some(before) = self.db.views.replays().record(id) else { return Ok(()) };
        let mut record = ReplayRecord::clone(&before);
        change(&mut record);
        record.ended_ts = record.state.has_ended().then(|| self.db.clock.now());

        // One part of a spread replay may be done when the others are canceled.
        let cancels_finished_part =
            before.state.has_finished() && record.state == ReplayState::Canceled;
        if before.state.has_ended() && !cancels_finished_part {
            return Ok(());
        }
        self.commit(id, record, Vec::new()).await
    }

    /// Deletes the stored differences of a replay, and everything else in its record that may quote
    /// records or state. Does nothing if there is none of that.
    pub(super) async fn remove_examples(&self, id: ReplayId) -> Result<()> {
        let _updating = self.updating.lock().await;
        let replays = self.db.views.replays();
        let Some((before, replay)) = replays.get(id) else { return Ok(()) };

        let mut record = ReplayRecord::clone(before);
        if let Some(summary) = &mut record.repair {
            summary.remove_examples();
        }
        // These two reasons are the broker's own, whereas others may have a module's error message.
        if record.earliest_start.is_none()
            && record.reason.as_ref().is_some_and(|reason| reason != DELETED)
        {
            record.reason = Some("the reason was removed together with the examples".to_owned());
        }
        let mut records = Vec::from_iter(replay.without_differences(id));
        if records.is_empty() && record == **before {
            return Ok(());
        }

        record.are_examples_removed = true;
        records.push(ReplaysRecord::Replay(id, Some(Box::new(record))));
        drop(replays);
        let appends = ReplaysRecord::appends(&records)?;
        let class = CommitClass::Housekeeping;
        self.db.committer.commit(Commit { appends, class, ..Commit::default() }).await?;
        Ok(())
    }

    /// Commits the final status of a replay: failed if there is a `failure`, incomplete if it is a
    /// repair that leaves work for the user, and otherwise done.
    pub(super) async fn end(&self, id: ReplayId, failure: Option<&Error>) -> Result<()> {
        let end = |record: &mut ReplayRecord| {
            let is_incomplete = record.repair.as_ref().is_some_and(|summary| {
                !summary.incomplete_reasons(record.name.as_str()).is_empty()
            });
            record.state = if failure.is_some() {
                ReplayState::Failed
            } else if is_incomplete {
                ReplayState::Incomplete
            } else {
                ReplayState::Done
            };
            record.earliest_start = failure.and_then(Error::earliest_start);
            record.reason = failure.map(|error| match error {
                Error::Catalog(CatalogError::UnknownDeployment(_)) => DELETED.into(),
                Error::ReplayRejected(why) => why.clone(),
                error => error.log_and_redact(),
            });
        };
        self.update(id, end).await
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use logmill_log::MemoryStore;
    use logmill_state::clock::Clock;
    use logmill_state::testing::{Disk as _, replay};
    use logmill_wire::ReplayMode;

    use super::*;
    use crate::replay::rejected;

    #[tokio::test]
    async fn a_confirmation_does_not_revive_a_repair_that_is_failing() {
        let store = MemoryStore::default();
        let (log, state) = store.open_log().unwrap();
        let db = Database::start(log, state, Clock::machine(), Duration::MAX, None).db;
        let (records, id) = (ReplayRecords::new(&db), ReplayId(1));
        let ready = replay(ReplayState::Ready, ReplayMode::Repair);
        records.commit(id, ready, Vec::new()).await.unwrap();

        store.log.hold();
        let failure = rejected("outdated");
        let (ended, confirmed, ()) = tokio::join!(
            biased;
            records.end(id, Some(&failure)),
            records.update(id, |record| record.state = ReplayState::Applying),
            async { store.log.release() },
        );
        ended.and(confirmed).unwrap();
        assert_eq!(db.views.replays().record(id).unwrap().state, ReplayState::Failed);
    }
}
