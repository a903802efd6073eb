//! Edits a dead letter, so that it can be redriven with another value. The log is append-only, so
//! this appends a changed copy and purges the original.
//!
//! A dead letter is *superseded*, and cannot be edited, if its record was processed again after a
//! reset.

use bytes::Bytes;
use logmill_model::limits::VALUE_BYTES_MAX;
use logmill_model::{DeadLetter, Offset, Record, RecordBatch};
use logmill_runtime::rules::OnFailure;
use logmill_state::internal::RecordPosition;
use logmill_state::limits::DEAD_LETTERS_TRIES_MAX;
use logmill_state::{Append, Commit};
use logmill_wire::{DeadLetterEdit, DeadLetterStatus};

use super::find::{Dlq, Lookup};
use super::purge::NOT_A_DEAD_LETTER;
#[cfg(doc)]
use crate::CatalogError;
use crate::dead_letters::DeadLetters;
use crate::{Error, StateError};

/// The reason that is reported for not editing a dead letter which a redrive would purge, because
/// its record was processed again after a reset.
const SUPERSEDED: &str = "it is superseded, because its record was processed again after a reset; if the record failed again, edit its newest dead letter";

impl DeadLetters {
    /// Appends a copy of an open dead letter with another value, and purges the original, in one
    /// commit. Returns the offset of the copy in the same partition.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`], [`StateError::UnknownPartition`], [`Error::LettersRejected`] if the offset has
    /// no open dead letter or a superseded one, [`StateError::Invalid`] if the value is too large,
    /// [`StateError::Quarantined`].
    pub async fn edit(&self, edit: &DeadLetterEdit, value: Bytes) -> Result<Offset, Error> {
        if value.len() > VALUE_BYTES_MAX {
            let error = logmill_model::Error::RecordTooLarge {
                index: 0,
                bytes: value.len(),
                max: VALUE_BYTES_MAX,
            };
            return Err(error.into());
        }

        let dlq = self.dlq_to_change(&edit.name, edit.partition)?;
        let mut found =
            dlq.find(&self.db.reader, [edit.offset].into(), |dead_letter| dead_letter).await?;
        let dead_letter = match found.remove(&edit.offset) {
            Some(Lookup::Letter(dead_letter)) => dead_letter,
            Some(Lookup::Unreadable(why)) => return Err(dlq.not_editable(edit.offset, &why)),
            Some(Lookup::Other) | None => {
                return Err(dlq.not_editable(edit.offset, NOT_A_DEAD_LETTER));
            }
        };

        let record =
            DeadLetter::edited(&dead_letter.record, value, edit.offset, self.db.clock.now());
        let hops = dead_letter.hops;
        if self.is_superseded(&dlq, edit.offset, dead_letter) {
            return Err(dlq.not_editable(edit.offset, SUPERSEDED));
        }
        let _control = self.lock(&dlq).await?;
        self.replace(&dlq, edit.offset, hops, &record).await
    }

    /// Appends `record` to the dead-letter partition and purges the dead letter at `offset`, in one
    /// commit. Returns the new record's offset. `hops` is the original's number of hops, which the
    /// new record keeps. Fails unless the original is still open.
    async fn replace(
        &self,
        dlq: &Dlq,
        offset: Offset,
        hops: u8,
        record: &Record,
    ) -> Result<Offset, Error> {
        let position = dlq.position(offset);
        // This is only a placeholder: each try either returns or replaces it.
        let mut conflict = Error::State(StateError::ShuttingDown);
        let batch = RecordBatch::from_records([record])?;
        let mut written = vec![Append { hops, ..Append::new(dlq.partition, batch) }];
        let rules = &self.supervisor.rules;
        // A dead-letter topic is never route-only, so nothing is unrouted.
        let (_copying, _) = rules.apply(&rules.table(), &mut written, OnFailure::Store).await?;

        for _ in 0..DEAD_LETTERS_TRIES_MAX {
            let status_change = {
                let statuses = self.db.views.dead_letters();
                match statuses.status(position) {
                    DeadLetterStatus::Open => {
                        statuses.change_status([position], DeadLetterStatus::Purged)?
                    }
                    status => return Err(dlq.not_editable(offset, &not_open_reason(status))),
                }
            };
            let appends = written.iter().cloned().chain(status_change.appends).collect();
            let preconditions = vec![status_change.precondition];
            let commit = Commit { appends, preconditions, ..Commit::default() };
            match self.db.committer.commit(commit).await {
                Ok(committed) => return Ok(committed.base_offsets[0]),
                Err(error) if error.is_conflict() => conflict = error.into(),
                Err(error) => return Err(error.into()),
            }
        }
        Err(conflict)
    }
}

/// Formats the reason for leaving a dead letter unchanged that already has a `status` other than
/// open.
pub(super) fn not_open_reason(status: DeadLetterStatus) -> String {
    format!("it is already {}", status.as_str())
}

impl Dlq {
    /// Returns the position of the record at `offset` in this dead-letter partition.
    pub(super) fn position(&self, offset: Offset) -> RecordPosition {
        RecordPosition { partition: self.partition, offset }
    }

    /// Returns the error that rejects an edit of the dead letter at `offset` for the reason `why`.
    fn not_editable(&self, offset: Offset, why: &str) -> Error {
        let topic = &self.topic;
        let partition = self.partition.index;
        Error::LettersRejected(format!("cannot edit offset {offset} of {topic}/{partition}: {why}"))
    }
}
