//! Commits the writes of a replay together with its progress.

use std::sync::atomic::Ordering::Relaxed;

use logmill_model::{BatchBuilder, CommitClass, PartitionId, RecordBatch};
use logmill_runtime::lanes::blocker::Blocker;
use logmill_runtime::limits::{RUN_BYTES_MAX, RUN_RECORDS_MAX};
use logmill_runtime::modules::outputs::BatchAccumulator;
use logmill_runtime::rules::wait::is_permanent;
use logmill_runtime::rules::{OnFailure, count_duplicates, to_rejection};
use logmill_state::delivery::RecordWrite;
use logmill_state::internal::{DecisionsRecord, ReplaysRecord};
use logmill_state::{Append, Commit, Precondition, Rejection};

use super::Result;
use super::job::Job;
use crate::{Error, RuntimeError, StateError};

/// The contents of the next commit.
#[derive(Default)]
pub(super) struct PendingCommit {
    /// Each with the number that chooses its partition if it has no key.
    writes: Vec<(RecordWrite, u64)>,
    bytes: usize,
    /// The number of outcomes that must be committed as a whole, from the first one with writes.
    outcomes: usize,
    pub(super) records: Vec<ReplaysRecord>,
    pub(super) decisions: Vec<DecisionsRecord>,
}

impl PendingCommit {
    pub(super) fn push(&mut self, write: RecordWrite, keyless: u64) {
        self.bytes += BatchBuilder::encoded_bytes(&write.record);
        self.writes.push((write, keyless));
    }

    /// Returns whether it is to be committed now.
    pub(super) fn end_outcome(&mut self, job: &Job) -> bool {
        self.outcomes += usize::from(!self.writes.is_empty());
        self.outcomes >= job.outcomes_max.load(Relaxed) || self.bytes >= RUN_BYTES_MAX
    }

    /// Commits it, and waits as a lane does while that is not accepted.
    ///
    /// # Errors
    ///
    /// [`Error::Outdated`] if fewer outcomes might be accepted: the job then continues with smaller commits.
    pub(super) fn commit(
        self,
        job: &Job,
        precondition: Option<Precondition>,
        on_failure: OnFailure,
    ) -> Result<()> {
        let mut has_waited = false;
        loop {
            job.check()?;
            match self.try_commit(job, precondition.clone(), on_failure) {
                Err(StateError::Rejected(rejection))
                    if is_permanent(&rejection) && self.outcomes > 1 =>
                {
                    job.outcomes_max.store(self.outcomes.div_ceil(8), Relaxed);
                    return Err(Error::Outdated);
                }
                Err(error) if must_wait(&error) && !error.is_conflict() => {
                    job.wait_to_retry(error.into())?
                }
                result => {
                    if has_waited {
                        job.report(None);
                    }
                    job.outcomes_max.fetch_max(
                        (self.outcomes + 1).min(RUN_RECORDS_MAX) * usize::from(result.is_ok()),
                        Relaxed,
                    );
                    return Ok(result?);
                }
            }
            has_waited = true;
        }
    }

    fn try_commit(
        &self,
        job: &Job,
        precondition: Option<Precondition>,
        on_failure: OnFailure,
    ) -> Result<(), StateError> {
        let (db, rules, deployment) = (&job.db, &job.supervisor.rules, job.record.deployment);
        let catalog = db.views.catalog();
        let mut outputs = BatchAccumulator::default();
        for (write, keyless) in &self.writes {
            if let Some(blocker) = Blocker::for_output(write, &catalog, db) {
                return Err(Rejection::Blocked(blocker.to_string()).into());
            }
            outputs
                .add_output(deployment, &catalog, write, *keyless)
                .expect("the topic is in this catalog");
        }
        let mut appends: Vec<Append> = outputs.into_appends(&db.schedule_ids).collect();
        let table = rules.table();
        let (_copying, reach) = job.wait(rules.apply(&table, &mut appends, on_failure)).map_err(
            |error| match error {
                RuntimeError::State(StateError::ShuttingDown) => StateError::ShuttingDown,
                error => to_rejection(error).into(),
            },
        )?;
        let class = if appends.is_empty() { CommitClass::Progress } else { CommitClass::Produce };
        appends.extend(ReplaysRecord::appends(&self.records)?);
        for batch in RecordBatch::pack(self.decisions.iter().map(DecisionsRecord::encode))? {
            appends.extend(
                PartitionId::decisions_of(deployment)
                    .map(|partition| Append::new(partition, batch)),
            );
        }
        let committed = job.wait(db.commit(Commit {
            appends,
            preconditions: Vec::from_iter(precondition),
            class,
        }))?;
        count_duplicates(&committed.duplicates);
        reach.count_unrouted(&committed);
        Ok(())
    }
}

/// Whether a replay tries again after this error.
pub(super) fn must_wait(error: &StateError) -> bool {
    match error {
        StateError::Rejected(rejection) => !is_permanent(rejection),
        StateError::ShuttingDown => false,
        error => error.is_retryable(),
    }
}
