//! Purges dead letters: changes their status from open to purged, so that they no longer count and
//! cannot be redriven.

use logmill_model::{CommitClass, DeploymentName, Offset, PartitionId};
use logmill_state::Commit;
use logmill_state::database::Database;
use logmill_state::internal::RecordPosition;
use logmill_state::limits::DEAD_LETTERS_TRIES_MAX;
use logmill_wire::{DeadLetterStatus, DeadLettersMarked, SkippedDeadLetters};

use super::find::{Lookup, requested_offsets};
#[cfg(doc)]
use crate::CatalogError;
use crate::dead_letters::DeadLetters;
use crate::{Error, StateError};

/// The reason that is reported for skipping an offset which has no dead letter of the deployment.
pub(super) const NOT_A_DEAD_LETTER: &str =
    "it is not a dead letter of this deployment, or no longer exists";

impl DeadLetters {
    /// Purges those of a deployment's dead letters at `offsets`, in one partition of its
    /// dead-letter topic, that are open. They stay readable while their sources retain the originals.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`Error::LettersRejected`];
    /// [`StateError::UnknownPartition`]; [`StateError::Quarantined`].
    pub async fn purge(
        &self,
        name: &DeploymentName,
        partition: u32,
        offsets: &[Offset],
    ) -> Result<DeadLettersMarked, Error> {
        let wanted = requested_offsets(offsets)?;
        let dlq = self.dlq_to_change(name, partition)?;
        let found = dlq.find(&self.db.reader, wanted, |_| ()).await?;

        let mut report = DeadLettersMarked::default();
        let mut dead_letters = Vec::new();
        for (offset, found) in found {
            match found {
                // A dead letter that cannot be read can still be purged.
                Lookup::Letter(()) | Lookup::Unreadable(_) => dead_letters.push(offset),
                Lookup::Other => {
                    SkippedDeadLetters::add(&mut report.skipped, NOT_A_DEAD_LETTER, offset)
                }
            }
        }

        let _control = self.lock(&dlq).await?;
        report.marked = purge_open(&self.db, dlq.partition, &dead_letters).await?;
        report.not_open = dead_letters.len() as u64 - report.marked;
        Ok(report)
    }
}

/// Commits the status purged for those of `dead_letters` that are open, and returns their number.
/// Retries after a conflict with another status change.
pub(crate) async fn purge_open(
    db: &Database,
    partition: PartitionId,
    dead_letters: &[Offset],
) -> Result<u64, Error> {
    // This is only a placeholder: each try either returns or replaces it.
    let mut conflict = Error::State(StateError::ShuttingDown);
    for _ in 0..DEAD_LETTERS_TRIES_MAX {
        let positions =
            dead_letters.iter().map(|offset| RecordPosition { partition, offset: *offset });
        let (count, status_change) = {
            let statuses = db.views.dead_letters();
            let is_open =
                |position: &RecordPosition| statuses.status(*position) == DeadLetterStatus::Open;
            let open: Vec<RecordPosition> = positions.filter(is_open).collect();
            if open.is_empty() {
                return Ok(0);
            }
            (open.len() as u64, statuses.change_status(open, DeadLetterStatus::Purged)?)
        };
        let commit = Commit {
            appends: status_change.appends,
            preconditions: vec![status_change.precondition],
            class: CommitClass::Progress,
        };
        match db.committer.commit(commit).await {
            Ok(_) => return Ok(count),
            Err(error) if error.is_conflict() => conflict = error.into(),
            Err(error) => return Err(error.into()),
        }
    }
    Err(conflict)
}
