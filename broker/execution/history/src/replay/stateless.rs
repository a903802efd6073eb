//! Replays routers and filters, which are the *stateless* deployments.
//!
//! They have no lanes and record no outcomes, so there is no history to follow and nothing recorded
//! to compare with. Instead, each stored record of the range is passed once to the replayed
//! version, and to the *baseline* version that it is compared with, if there is one. A *shadow*
//! replay writes the outputs to topics named `TOPIC.replay-ID`.
//!
//! The next offset of a partition is committed together with the counts, example differences and
//! shadow outputs of the records before it. Each commit is conditional on the previous one, so
//! **every record is counted and written exactly once**.

pub(super) mod checks;
mod module;

use std::time::Instant;

use logmill_model::{Offset, PartitionId, RecordSource, TopicName, World};
use logmill_runtime::rules::OnFailure;
use logmill_state::internal::{
    RecordPosition, RecordWrite, ReplayProgressRecord, ReplayRange, ReplaysRecord,
};
use logmill_state::views::replays::revision_precondition;
use logmill_wire::{DifferenceKind, ReplayDifference, ReplayMode};

use super::compare::{Outcome, ReplayedOutcome, compare, count, count_difference};
use super::history::{HistoryReader, StoredRecord};
use super::job::Job;
use super::lane::examples;
use super::pending_commit::PendingCommit;
use super::{Result, rejected, shadow_topic};
use crate::limits::REPLAY_COMMIT_EVERY;
use module::StatelessModule;

/// Whether a deployment of this kind is a router or a filter.
pub(super) fn is_stateless(world: World) -> bool {
    matches!(world, World::Router | World::Filter)
}

/// Continues the replay of a router or filter from its durable progress.
pub(super) fn run(job: &Job) -> Result<()> {
    job.load_example_counts();

    let mut ranges = job.record.ranges.clone();
    job.in_parallel(&mut ranges, |range| {
        let progress = job.progress(range.source).as_deref().cloned().unwrap_or_default();
        if progress.is_complete {
            return Ok(());
        }
        PartitionReplay::new(job, *range, progress)?.run()
    })
}

/// The replay of a router or filter on one partition.
struct PartitionReplay<'a> {
    job: &'a Job,
    topic: TopicName,
    range: ReplayRange,
    replayed: StatelessModule,
    /// The version to compare with. `None` without `--compare`, or if that version does not read
    /// the topic.
    baseline: Option<StatelessModule>,
    /// The position that the replay has reached in the partition, and its counts. Both include the
    /// records whose results are not committed yet.
    progress: ReplayProgressRecord,
    pending: PendingCommit,
    last_commit_at: Instant,
}

impl<'a> PartitionReplay<'a> {
    fn new(job: &'a Job, range: ReplayRange, progress: ReplayProgressRecord) -> Result<Self> {
        let topic = topic_name(job, range.source)?;
        let replayed = StatelessModule::new(job, &job.record.version, &topic, range.source)?;
        let baseline = match &job.record.baseline {
            Some(baseline) if baseline.version.settings.on.contains(&topic) => {
                Some(StatelessModule::new(job, baseline, &topic, range.source)?)
            }
            _ => None,
        };
        Ok(Self {
            job,
            topic,
            range,
            replayed,
            baseline,
            progress,
            pending: PendingCommit::default(),
            last_commit_at: Instant::now(),
        })
    }

    fn run(mut self) -> Result<()> {
        let job = self.job;
        let mut reader = HistoryReader::from_start(job);
        while let Some((offset, stored)) = self.read_next(&mut reader)? {
            job.throttle()?;
            self.replay_record(offset, &stored)?;
            self.progress.next = vec![(self.range.source, offset.next())];

            if self.pending.is_full(job) || self.last_commit_at.elapsed() >= REPLAY_COMMIT_EVERY {
                self.commit()?;
            }
        }

        self.progress.is_complete = true;
        self.commit()
    }

    /// Reads the next record of the range with its offset, or returns `None` at the end of the
    /// range.
    fn read_next(&self, reader: &mut HistoryReader) -> Result<Option<(Offset, StoredRecord)>> {
        let ReplayRange { source, from, to } = self.range;
        let next = self.progress.next.first().map_or(from, |(_, next)| *next);
        if next >= to {
            return Ok(None);
        }

        let position = RecordPosition { partition: source, offset: next };
        let found = reader.first_from(position)?;
        let is_gap = found.as_ref().is_none_or(|(offset, _)| *offset > next);
        if is_gap {
            // Compaction and transactions leave gaps. A deleted topic or retention must not pass for one.
            topic_name(self.job, source)?;
            self.job.check_retained(source, position)?;
        }
        Ok(found.filter(|(offset, _)| *offset < to))
    }

    /// Passes a record to the versions, and adds its results to the next commit.
    fn replay_record(&mut self, offset: Offset, stored: &StoredRecord) -> Result<()> {
        if !self.replayed.sees(&stored.envelope) {
            self.progress.counts.skipped += 1;
            return self.job.check_running();
        }

        let after = self.replayed.call(offset, stored)?;
        let before = match &mut self.baseline {
            Some(baseline) => Some(baseline.call(offset, stored)?),
            None => None,
        };
        // Stopping the replay cancels a running call, which then looks like a trap of the module.
        self.job.check_running()?;

        count(&mut self.progress.counts, after.decision, 0);
        match before {
            Some(before) => self.report_if_different(offset, &before, &after),
            None => self.progress.counts.not_compared += 1,
        }
        if self.job.record.mode == ReplayMode::Shadow {
            self.write_shadow_outputs(offset, after.outputs)?;
        }
        self.pending.end_outcome();
        Ok(())
    }

    /// Counts a record if its outcomes in the two versions differ, and stores the difference as an
    /// example for the user unless enough of them are stored.
    fn report_if_different(
        &mut self,
        offset: Offset,
        before: &ReplayedOutcome,
        after: &ReplayedOutcome,
    ) {
        let old = Outcome::from(before);
        let new = Outcome::from(after);
        let Some(change) = compare(&old, &new) else { return };

        let source = self.range.source;
        let record =
            RecordSource { topic: self.topic.to_string(), partition: source.index, offset };
        let counts = &mut self.progress.counts;
        count_difference(
            counts,
            before.decision.into(),
            after.decision.into(),
            change,
            Some(record),
        );
        if !self.job.examples.admit(DifferenceKind::new(old.decision, new.decision, change)) {
            return;
        }

        let mut example = ReplayDifference {
            topic: self.topic.clone(),
            partition: source.index,
            offset: Some(offset),
            timer: None,
            on_current_state: false,
            before: examples::from_replayed(Some(before)),
            after: examples::from_replayed(Some(after)),
        };
        examples::hide_equal_times(&mut example.before.outputs, &mut example.after.outputs);
        self.job.examples.charge(&example);
        let example = Some(Box::new(example));
        self.pending.records.push(ReplaysRecord::Difference(self.job.id, source, offset, example));
    }

    /// Adds a record's outputs to the next commit, redirected to their shadow topics. They exist
    /// only for comparison, so delays are removed.
    fn write_shadow_outputs(&mut self, offset: Offset, outputs: Vec<RecordWrite>) -> Result<()> {
        let partition_seed = self.replayed.partition_seed(offset);
        for write in outputs {
            let topic = shadow_topic(&write.topic, self.job.id)?;
            self.pending.push(RecordWrite { topic, deliver_at: None, ..write }, partition_seed);
        }
        Ok(())
    }

    /// Commits the progress with the pending writes and examples.
    fn commit(&mut self) -> Result<()> {
        let job = self.job;
        let source = self.range.source;
        let has_committed = self.progress.revision > 0;
        let previous = has_committed.then_some(&self.progress);
        let precondition = revision_precondition(job.id, source, previous);

        self.progress.revision += 1;
        let mut pending = std::mem::take(&mut self.pending);
        pending.records.push(ReplaysRecord::Progress(job.id, source, Some(self.progress.clone())));
        pending.commit(job, Some(precondition), OnFailure::Reject)?;

        self.last_commit_at = Instant::now();
        Ok(())
    }
}

/// Returns the name of a source partition's topic. Fails if that topic was deleted.
fn topic_name(job: &Job, source: PartitionId) -> Result<TopicName> {
    let name = job.db.views.catalog().topic_name(source.topic).cloned();
    name.ok_or_else(|| rejected("its source topic was deleted"))
}
