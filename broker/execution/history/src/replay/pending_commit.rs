//! Commits the writes of a replay together with its progress, so that each is written exactly once,
//! also across a crash.
//!
//! Writes are added one *outcome* at a time: all that the replay writes for one record or timer. A
//! commit may end only between two outcomes.

use logmill_model::{BatchBuilder, CommitClass, PartitionId, Record, RecordBatch};
use logmill_runtime::lanes::blocker::Blocker;
use logmill_runtime::limits::RUN_BYTES_MAX;
use logmill_runtime::modules::outputs::BatchAccumulator;
use logmill_runtime::rules::wait::is_permanent;
use logmill_runtime::rules::{OnFailure, count_duplicates, to_rejection};
use logmill_state::internal::{DecisionsRecord, RecordWrite, ReplaysRecord};
use logmill_state::schedule_ids::Lock;
use logmill_state::{Append, Commit, Precondition, Rejection};

use super::Result;
use super::job::Job;
use crate::{Error, RuntimeError, StateError};

/// The contents of a replay's next commit.
#[derive(Default)]
pub(super) struct PendingCommit {
    writes: Vec<PendingWrite>,
    /// Records for `_schedules`, which add or cancel delayed outputs.
    schedules: Vec<Record>,
    /// Locks that keep the canceled delayed outputs from being delivered until the commit is
    /// visible.
    schedule_locks: Vec<Lock>,
    /// The encoded size in bytes of the records to write, including those that add or cancel
    /// delayed outputs.
    bytes: usize,
    /// The number of complete outcomes in the commit, without those that precede its first write.
    outcomes: usize,
    /// Records for `_replays`, such as the replay's progress.
    pub(super) records: Vec<ReplaysRecord>,
    /// Records for `_decisions` with the verdicts that a repair has changed, so that traces show
    /// them.
    pub(super) decisions: Vec<DecisionsRecord>,
}

/// A record to write: a shadow output, a correction, a dead letter, or an HTTP request that awaits
/// an operator's decision.
struct PendingWrite {
    write: RecordWrite,
    partition: PartitionChoice,
}

/// How the partition of a write is chosen.
#[derive(Clone, Copy)]
enum PartitionChoice {
    /// By the record's key, or by this seed if it has no key.
    ByKey(u64),
    /// The partition with this index, regardless of the key.
    Exact(u32),
}

impl PendingCommit {
    /// Adds a write to the current outcome. `partition_seed` chooses its partition if it has no key.
    pub(super) fn push(&mut self, write: RecordWrite, partition_seed: u64) {
        self.bytes += BatchBuilder::encoded_bytes(&write.record);
        self.writes.push(PendingWrite { write, partition: PartitionChoice::ByKey(partition_seed) });
    }

    /// Adds a write to the current outcome that goes to `partition`, regardless of its key.
    pub(super) fn push_to(&mut self, write: RecordWrite, partition: u32) {
        self.bytes += BatchBuilder::encoded_bytes(&write.record);
        self.writes.push(PendingWrite { write, partition: PartitionChoice::Exact(partition) });
    }

    /// Adds a record for `_schedules` to the current outcome. A cancellation needs the lock of its delayed record.
    pub(super) fn push_schedule(&mut self, record: Record, lock: Option<Lock>) {
        self.bytes += BatchBuilder::encoded_bytes(&record);
        self.schedules.push(record);
        self.schedule_locks.extend(lock);
    }

    /// Ends the current outcome, after which the commit may end.
    pub(super) fn end_outcome(&mut self) {
        if !self.writes.is_empty() || !self.schedules.is_empty() {
            self.outcomes += 1;
        }
    }

    /// Whether the contents should be committed before another outcome is added.
    pub(super) fn is_full(&self, job: &Job) -> bool {
        self.outcomes >= job.commit_limit.outcomes_max() || self.bytes >= RUN_BYTES_MAX
    }

    /// Commits everything. Like a lane, it waits and retries while a destination is full or
    /// unavailable. `on_failure` decides what happens to a record that a binding fails on.
    ///
    /// # Errors
    ///
    /// [`Error::Outdated`] if the commit can never be accepted, but a smaller one might. The job
    /// then starts over with a lower [limit](super::job::CommitLimit).
    pub(super) fn commit(
        self,
        job: &Job,
        precondition: Option<Precondition>,
        on_failure: OnFailure,
    ) -> Result<()> {
        let mut has_waited = false;
        let result = loop {
            job.check_running()?;
            match self.try_commit(job, precondition.clone(), on_failure) {
                Err(StateError::Rejected(rejection))
                    if is_permanent(&rejection) && self.outcomes > 1 =>
                {
                    job.commit_limit.rejected(self.outcomes);
                    return Err(Error::Outdated);
                }
                Err(error) if is_transient(&error) && !error.is_conflict() => {
                    job.wait_to_retry(error.into())?;
                    has_waited = true;
                }
                result => break result,
            }
        };

        if has_waited {
            job.set_wait_reason(None);
        }
        result?;
        job.commit_limit.accepted(self.outcomes);
        Ok(())
    }

    /// Builds the commit, applies the bindings to its writes, and proposes it once.
    fn try_commit(
        &self,
        job: &Job,
        precondition: Option<Precondition>,
        on_failure: OnFailure,
    ) -> Result<(), StateError> {
        let mut appends = self.appends_of_writes(job)?;

        // Bindings apply to the writes of a replay as to any other.
        let rules = &job.supervisor.rules;
        let table = rules.table();
        let applied = job.block_on(rules.apply(&table, &mut appends, on_failure));
        let (_copying, reach) = applied.map_err(|error| match error {
            RuntimeError::State(StateError::ShuttingDown) => StateError::ShuttingDown,
            error => to_rejection(error).into(),
        })?;
        for batch in RecordBatch::pack(self.schedules.iter().cloned())? {
            appends.push(Append::new(PartitionId::SCHEDULES, batch));
        }
        let class = if appends.is_empty() { CommitClass::Progress } else { CommitClass::Produce };

        appends.extend(ReplaysRecord::appends(&self.records)?);
        if let Some(partition) = PartitionId::decisions_of(job.record.deployment) {
            for batch in RecordBatch::pack(self.decisions.iter().map(DecisionsRecord::encode))? {
                appends.push(Append::new(partition, batch));
            }
        }

        let preconditions = Vec::from_iter(precondition);
        let committed =
            job.block_on(job.db.committer.commit(Commit { appends, preconditions, class }))?;
        count_duplicates(&committed.duplicates);
        reach.count_unrouted(&committed);
        Ok(())
    }

    /// Packs the writes into one append for each batch. Fails if a destination cannot take records
    /// now.
    fn appends_of_writes(&self, job: &Job) -> Result<Vec<Append>, StateError> {
        let catalog = job.db.views.catalog();
        let mut batches = BatchAccumulator::default();
        for PendingWrite { write, partition } in &self.writes {
            if let Some(blocker) = Blocker::for_output(write, &catalog, &job.db) {
                return Err(Rejection::Blocked(blocker.to_string()).into());
            }
            match *partition {
                PartitionChoice::ByKey(seed) => {
                    let added = batches.add_output(job.record.deployment, &catalog, write, seed);
                    added.expect("the topic is in this catalog");
                }
                PartitionChoice::Exact(index) => {
                    let topic = catalog.topic(&write.topic).expect("the topic is in this catalog");
                    batches.add_to(PartitionId::new(topic.id, index), &write.record, write.hops);
                }
            }
        }
        Ok(batches.into_appends(&job.db.schedule_ids).collect())
    }
}

/// Whether an operation that has failed with this error may succeed later.
pub(super) fn is_transient(error: &StateError) -> bool {
    match error {
        StateError::Rejected(rejection) => !is_permanent(rejection),
        StateError::ShuttingDown => false,
        error => error.is_retryable(),
    }
}
