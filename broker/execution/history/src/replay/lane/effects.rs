//! Commits a replay's writes together with its progress.

use std::sync::Arc;
use std::time::Instant;

use logmill_model::{CommitClass, Offset, PartitionId, RecordBatch};
use logmill_runtime::lanes::claims::Claims;
use logmill_runtime::lanes::run::Blocker;
use logmill_runtime::limits::{RUN_BYTES_MAX, RUN_RECORDS_MAX};
use logmill_runtime::modules::outputs::OutputsHash;
use logmill_runtime::rules::{OnFailure, count_duplicates, to_rejection};
use logmill_state::delivery::RecordWrite;
use logmill_state::internal::{
    DecisionsRecord, RecordPosition, ReplayProgressRecord, ReplaysRecord,
};
use logmill_state::views::replays::revision_precondition;
use logmill_state::{Append, Commit, Rejection};
use logmill_wire::{DeadLetterStatus, Decision, ReplayCounts, ReplayMode};
use tokio::sync::RwLockReadGuard;

use super::LaneReplay;
use crate::limits::REPLAY_COMMIT_EVERY;
use crate::replay::runner::Handled;
use crate::replay::{Job, shadow_topic};
use crate::{Error, RuntimeError, StateError};

impl LaneReplay<'_> {
    /// Adds the effects of a record to the next commit.
    pub(super) fn write(
        &mut self,
        offset: Offset,
        handled: Handled,
        open: Vec<RecordPosition>,
    ) -> Result<(), Error> {
        let Handled { decision, outputs, call_ts, dead_letter, failures, .. } = handled;
        let is_live = self.is_live();
        let job = self.job;
        match decision {
            Decision::Done | Decision::Dropped => self.unsent.dead_letters.extend(open),
            // Its dead letter is still there.
            Decision::DeadLettered(_) if !open.is_empty() => return Ok(()),
            _ => {}
        }
        let catalog = job.db.views.catalog();
        let is_delay_full = job.db.views.schedules().is_full();
        let mut partitions = Vec::new();
        let mut hash = OutputsHash::default();
        for mut write in outputs.into_iter().chain(dead_letter) {
            // A due time that has passed was kept only for the comparison.
            write.deliver_at.take_if(|due| *due <= call_ts);
            hash.add(&write);
            self.unsent.bytes += write.record.value.as_ref().map_or(0, |value| value.len());
            // Only a live replay sends HTTP requests.
            if !is_live && write.is_request() {
                continue;
            }
            let write = match is_live {
                true => write,
                // No delay: shadow outputs exist only for comparison.
                false => RecordWrite {
                    topic: shadow_topic(&write.topic, job.id)?,
                    deliver_at: None,
                    ..write
                },
            };
            if let Some(blocker) = Blocker::for_output(&write, &catalog, is_delay_full) {
                return Err(Rejection::Blocked(blocker.to_string()).into());
            }
            let deployment = job.record.deployment;
            let outputs = &mut self.unsent.outputs;
            let added = outputs.add_output(deployment, &catalog, &write, offset.0);
            partitions.push(added.expect("the topic is in this catalog"));
        }
        if is_live {
            let source = self.id.source;
            let now = job.db.clock.now();
            let version = job.record.version.number;
            let decisions = self.unsent.decisions.get_or_insert_with(|| DecisionsRecord {
                replay: Some(job.id.0),
                ..DecisionsRecord::new(source, version, now)
            });
            let hash = hash.take().filter(|_| decision == Decision::Done);
            let attempts = u32::try_from(failures.len()).unwrap_or(u32::MAX);
            let attempt = attempts + u32::from(!matches!(decision, Decision::DeadLettered(_)));
            decisions.push(offset, attempt, decision, &partitions, hash);
        }
        Ok(())
    }

    /// Returns the dead letter that a decision created for a record, or `None` if it was removed.
    pub(super) async fn dead_letter(
        &self,
        offset: Offset,
        decision: Offset,
    ) -> Result<Option<(RecordPosition, DeadLetterStatus)>, Error> {
        let record = RecordPosition { partition: self.id.source, offset };
        let written = self.outputs_of(record, decision).await?;
        let dead_letters = self.job.db.views.dead_letters();
        let position = written
            .into_iter()
            .find_map(|(_, partition, offset)| Some(RecordPosition { partition, offset: offset? }));
        Ok(position.map(|position| (position, dead_letters.status(position))))
    }

    pub(super) fn commit_if_due(&mut self) -> Result<(), Error> {
        self.unsent.records += 1;
        let is_full = match self.job.record.mode {
            ReplayMode::DryRun => self.unsent.differences.len() >= RUN_RECORDS_MAX,
            _ => {
                let outputs = &self.unsent.outputs;
                self.unsent.records >= RUN_RECORDS_MAX
                    || self.unsent.bytes >= RUN_BYTES_MAX
                    || self.fan_out.fills(outputs, RUN_BYTES_MAX)
                    || (self.isolated.get() > 0 && outputs.records() > 0)
            }
        };
        // Lanes wait for these keys.
        let is_full = is_full || self.runner.store.holds_keys();
        // Avoid reading the clock for every record.
        let checks_clock = self.job.record.rate.is_some()
            || self.is_live()
            || self.unsent.records.is_multiple_of(RUN_RECORDS_MAX);
        let is_due = is_full || (checks_clock && self.committed.elapsed() >= REPLAY_COMMIT_EVERY);
        if is_due { self.commit() } else { Ok(()) }
    }

    pub(super) fn commit(&mut self) -> Result<(), Error> {
        let job = self.job;
        let source = self.id.source;
        job.check()?;
        self.note_state();
        let progress = ReplayProgressRecord {
            revision: self.durable.as_ref().map_or(0, |progress| progress.revision) + 1,
            next: self.next,
            position: self.position.clone(),
            has_state: self.has_state,
            counts: self.counts.clone(),
        };
        let unsent = std::mem::take(&mut self.unsent);
        let record = ReplaysRecord::Progress(job.id, source, Some(progress.clone()));
        let records = unsent.differences.iter().chain([&record]).map(ReplaysRecord::encode);
        let mut appends: Vec<Append> = unsent.outputs.into_appends(&job.db.schedule_ids).collect();
        // A shadow replay gets the rules of its shadow topics, not those of the topics that they stand for.
        let table = job.rules.table();
        let applying = job.rules.apply(&table, &mut appends, OnFailure::Reject);
        let (_copying, reach) = match job.wait(applying) {
            Ok(applied) => applied,
            Err(RuntimeError::State(StateError::ShuttingDown)) => {
                return Err(StateError::ShuttingDown.into());
            }
            Err(error) => return Err(to_rejection(error).into()),
        };
        self.fan_out = table.fan_out_of(&job.record.version.version.settings);
        let has_outputs = !appends.is_empty();
        let class = if has_outputs { CommitClass::Produce } else { CommitClass::Progress };
        let append = |partition: PartitionId| move |batch| Append::new(partition, batch);
        appends.extend(RecordBatch::pack(records)?.into_iter().map(append(PartitionId::REPLAYS)));
        let mut preconditions =
            vec![revision_precondition(job.id, source, self.durable.as_deref())];
        let deployment = job.record.deployment;
        if let Some((decisions, partition)) =
            unsent.decisions.zip(PartitionId::decisions_of(deployment))
        {
            appends.push(Append::new(partition, RecordBatch::from_records([&decisions.encode()])?));
        }
        if !unsent.dead_letters.is_empty() {
            let dead_letters = job.db.views.dead_letters();
            let is_open = |position: &RecordPosition| {
                dead_letters.status(*position) == DeadLetterStatus::Open
            };
            if !unsent.dead_letters.iter().all(is_open) {
                // The deployment is handling one of them, so resume from the durable state.
                let partition = PartitionId::DEAD_LETTERS;
                let end = dead_letters.end();
                return Err(Rejection::EndMoved { partition, end }.into());
            }
            let marking = dead_letters.mark(unsent.dead_letters, DeadLetterStatus::Redriven)?;
            appends.extend(marking.appends);
            preconditions.push(marking.precondition);
        }
        let claims_partition = PartitionId::claims_of(deployment);
        let live = self.runner.store.live_claims().zip(claims_partition);
        let _pin = live.as_ref().map(|(claims, id)| pin_claims(job, claims, *id)).transpose()?;
        let claims = self.runner.store.take_claims().zip(claims_partition);
        let claims_at = appends.len();
        if let Some((claims, partition)) = &claims {
            appends
                .extend(RecordBatch::pack(claims.records())?.into_iter().map(append(*partition)));
        }
        let committed = job.wait(job.db.commit(Commit { appends, preconditions, class }))?;
        count_duplicates(&committed.duplicates);
        reach.count_unrouted(&committed);
        self.isolated.set(self.isolated.get().saturating_sub(usize::from(has_outputs)));
        if let Some(((claims, _), base)) = claims.zip(committed.base_offsets.get(claims_at)) {
            claims.mark_durable(*base, committed.time);
        }
        // A commit that only rebuilds state does not end a wait.
        let passed = |counts: &ReplayCounts| counts.records + counts.skipped;
        if passed(&self.counts) > self.durable.as_ref().map_or(0, |old| passed(&old.counts)) {
            job.report(source, None);
        }
        self.uncommitted_differences = 0;
        self.uncommitted_difference_bytes = 0;
        (self.durable, self.committed) = (Some(Arc::new(progress)), Instant::now());
        Ok(())
    }
}

/// Pins the deployment's claims for a commit. If they were replaced, they lack the lanes' latest keys, and the
/// conflict makes the replay resume from its durable progress with the current ones.
fn pin_claims<'a>(
    job: &Job,
    claims: &'a Claims,
    partition: PartitionId,
) -> Result<RwLockReadGuard<'a, ()>, Error> {
    let conflict = || Rejection::EndMoved { partition, end: job.db.log.end_offset(partition) };
    job.wait(claims.pin()).ok_or_else(|| conflict().into())
}
