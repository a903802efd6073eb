//! Redrives the dead letters of a binding.
//!
//! A binding has no lane to hand a record to. So the request evaluates the current conditions itself,
//! and one commit has both the copies and the new statuses. A dead letter that still cannot be
//! decided stays open.

use std::collections::BTreeSet;
use std::sync::Arc;

use logmill_model::{BatchBuilder, Offset};
use logmill_runtime::rules::{RedriveLetter, RedriveResult};
use logmill_state::Commit;
use logmill_state::corrupt::without_location;
use logmill_state::limits::DEAD_LETTERS_TRIES_MAX;
use logmill_wire::{DeadLetterStatus, DeadLettersMarked, RepairImpact, SkippedDeadLetters};

use super::find::{DeadLetterEntry, Dlq, Lookup};
use super::purge::NOT_A_DEAD_LETTER;
use crate::dead_letters::{DeadLetters, RedriveOptions};
use crate::{Error, StateError};

/// The size of the dead letters beyond which a commit takes no further one, in bytes.
const COMMIT_BYTES: usize = 1 << 20;

/// The reason that is reported for skipping a dead letter if the request is about HTTP calls.
const NO_CALLS: &str = "--calls applies only to the dead letters of modules";

impl DeadLetters {
    /// Redrives those of a binding's dead letters at the `wanted` offsets that are open, in the order
    /// of their records.
    pub(super) async fn redrive_to_binding(
        &self,
        dlq: &Dlq,
        wanted: BTreeSet<Offset>,
        options: &RedriveOptions,
    ) -> Result<DeadLettersMarked, Error> {
        let summarize = |entry: DeadLetterEntry| {
            (entry.provenance.source.offset, BatchBuilder::encoded_bytes(&entry.record))
        };
        let mut report = DeadLettersMarked::default();
        let mut letters = Vec::new();
        for (offset, found) in dlq.find(&self.db.reader, wanted, summarize).await? {
            let why = match found {
                Lookup::Letter(_) if options.changed_calls.is_some() => NO_CALLS.to_owned(),
                Lookup::Letter((source, bytes)) => {
                    letters.push((source, offset, bytes));
                    continue;
                }
                Lookup::Unreadable(why) => without_location(&why),
                Lookup::Other => NOT_A_DEAD_LETTER.to_owned(),
            };
            SkippedDeadLetters::add(&mut report.skipped, &why, offset);
        }
        letters.sort_unstable();

        let mut letters = letters.into_iter().peekable();
        while letters.peek().is_some() {
            let (mut part, mut part_bytes) = (Vec::new(), 0);
            while let Some((_, offset, bytes)) = letters.next_if(|_| part_bytes < COMMIT_BYTES) {
                part.push(offset);
                part_bytes += bytes;
            }
            match self.redrive_part(dlq, &part, options).await {
                Ok(results) => add_results(&mut report, part.len(), results),
                // A rejection would claim that nothing has changed. The client retries these, and
                // then gets the error if it persists.
                Err(error)
                    if report.marked > 0 && !matches!(error, Error::State(StateError::Unknown)) =>
                {
                    tracing::debug!(%error, "a redrive was applied in part");
                    part.extend(letters.by_ref().map(|(_, offset, _)| offset));
                    let results =
                        Vec::from_iter(part.iter().map(|at| (*at, RedriveResult::NoRoom)));
                    add_results(&mut report, part.len(), results);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(report)
    }

    /// Redrives the dead letters at `offsets` in one commit, and returns the result for each that was
    /// open. Retries after a conflict with another status change.
    async fn redrive_part(
        &self,
        dlq: &Dlq,
        offsets: &[Offset],
        options: &RedriveOptions,
    ) -> Result<Vec<(Offset, RedriveResult)>, Error> {
        // This is only a placeholder: each try either returns or replaces it.
        let mut conflict = Error::State(StateError::ShuttingDown);
        for _ in 0..DEAD_LETTERS_TRIES_MAX {
            // The commit fails if any status changes after this, as when an erasure purges one.
            let statuses = Arc::clone(&self.db.views.dead_letters());
            let is_open =
                |offset: &Offset| statuses.status(dlq.position(*offset)) == DeadLetterStatus::Open;
            let open = offsets.iter().copied().filter(is_open).collect();
            let (open, letters) = self.read_letters(dlq, open, options).await?;
            let (mut appends, results) =
                self.supervisor.rules.redrive(&dlq.name, letters.into()).await?;
            let results = Vec::from_iter(open.into_iter().zip(results));

            let decided = results.iter().filter(|(_, result)| *result == RedriveResult::Decided);
            let decided = Vec::from_iter(decided.map(|(offset, _)| dlq.position(*offset)));
            if options.dry_run || decided.is_empty() {
                return Ok(results);
            }
            let change = statuses.change_status(decided, DeadLetterStatus::Redriven)?;
            appends.extend(change.appends);
            let commit =
                Commit { appends, preconditions: vec![change.precondition], ..Commit::default() };
            match self.db.committer.commit(commit).await {
                Ok(_) => return Ok(results),
                Err(error) if error.is_conflict() => conflict = error.into(),
                Err(error) => return Err(error.into()),
            }
        }
        Err(conflict)
    }

    /// Reads the dead letters at `offsets` that still exist, and returns their offsets and contents
    /// in that order.
    async fn read_letters(
        &self,
        dlq: &Dlq,
        offsets: Vec<Offset>,
        options: &RedriveOptions,
    ) -> Result<(Vec<Offset>, Vec<RedriveLetter>), Error> {
        let accepts_duplicates = options.accepted.contains(&RepairImpact::ProbableDuplicates);
        let wanted = offsets.iter().copied().collect();
        let mut found = dlq.find(&self.db.reader, wanted, |entry| entry).await?;
        let letters = offsets.into_iter().filter_map(|offset| {
            let Lookup::Letter(DeadLetterEntry { record, provenance, hops }) =
                found.remove(&offset)?
            else {
                return None;
            };
            let source = provenance.source.topic.parse().ok()?;
            Some((offset, RedriveLetter { source, record, hops, accepts_duplicates }))
        });
        Ok(letters.unzip())
    }
}

/// Adds the `results` for some of `requested` dead letters to `report`. The others were not open.
fn add_results(
    report: &mut DeadLettersMarked,
    requested: usize,
    results: Vec<(Offset, RedriveResult)>,
) {
    report.not_open += (requested - results.len()) as u64;
    for (offset, result) in results {
        match result {
            RedriveResult::Decided => report.marked += 1,
            RedriveResult::Refused(why) => {
                SkippedDeadLetters::add(&mut report.skipped, &why, offset)
            }
            RedriveResult::NoRoom => {
                let why = "its copies could not be written; try again";
                SkippedDeadLetters::add(&mut report.no_room, why, offset);
            }
        }
    }
}
