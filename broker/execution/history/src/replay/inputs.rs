//! The corrections of a deployment's sources, as one replay sees them.
//!
//! A lane reads its sources as they were written. A replay reads their [corrected
//! view](crate::corrected) instead, which is how a repair passes from one stage of a pipeline to
//! the next.
//!
//! The cursor of each source partition stores a [`CorrectionsProgress`], which shows which
//! corrections repairs of this deployment have *applied*. A repair without an end position reads
//! all corrections. Any other replay reads only the applied ones, so that a difference comes from
//! the module, and not from its input.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use logmill_model::{
    Correction, DeploymentId, DesiredState, LaneId, Offset, PartitionId, Place, StartPosition,
    Timestamp, Unplaceable,
};
use logmill_state::database::Database;
use logmill_state::internal::{CorrectionsProgress, RecordPosition};
use logmill_state::views::erasures::ShowErased;

use super::job::{Job, POLL_INTERVAL};
use super::{Result, rejected};
use crate::StateError;
use crate::corrected::{CorrectedRecord, CorrectionIndex, for_each_correction};
use crate::limits::{CORRECTION_SKEW_MS, REPAIR_BACKLOG_WAIT};

/// Which corrections a replay reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CorrectionScope {
    /// Only the corrections that earlier repairs have applied.
    Applied,
    /// Also the corrections that no repair has applied yet.
    All,
}

/// The corrections of a deployment's source partitions in this shard. Partitions that have never
/// had any are absent.
#[derive(Default)]
pub(super) struct CorrectedInputs(BTreeMap<PartitionId, CorrectedInput>);

/// The corrections of one source partition.
pub(super) struct CorrectedInput {
    pub(super) index: Arc<CorrectionIndex>,
    /// The progress that the partition's cursor stored when the replay began.
    pub(super) progress: CorrectionsProgress,
    /// The offset in `TOPIC.corrections` after the last correction that the replay reads.
    pub(super) end: Offset,
    /// Whether an operator has ever reset the partition's cursor.
    pub(super) was_reset: bool,
    pub(super) unapplied: UnappliedCorrections,
}

/// A summary of the corrections of a partition that its lane still needs.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct UnappliedCorrections {
    /// The time from which a repair must start in order to apply all these corrections. `None` if
    /// none concerns the lane, and zero if retention or an erasure may have removed some.
    pub(super) since: Option<Timestamp>,
    /// The offset after the last record that these corrections concern. The lane must have read
    /// that far before a repair, since it would otherwise read those records uncorrected afterward.
    read_end: Offset,
    /// The time of the latest record whose correction has no known position in the topic, and the
    /// reason.
    pub(super) last_unplaceable: Option<(Timestamp, Unplaceable)>,
}

impl UnappliedCorrections {
    /// Summarizes the corrections of a lane's source partition that `progress` does not show as
    /// applied, up to the offset `end` of `TOPIC.corrections`.
    ///
    /// The corrections of erased records count too. The lane may have derived results under other keys
    /// from those records, and only a repair that covers them finds out whether those results are wrong.
    pub(super) async fn read(
        db: &Database,
        LaneId { deployment, source }: LaneId,
        progress: CorrectionsProgress,
        end: Offset,
    ) -> Result<Self> {
        let mut unapplied = Self { since: progress.lacks_since, ..Self::default() };
        let Some(corrections) = db.views.catalog().corrections_partition(source) else {
            return Ok(unapplied);
        };
        if progress.applied < complete_from(db, deployment, corrections).await?.min(end) {
            unapplied.since = Some(Timestamp::ZERO);
        }

        let reader = db.reader.showing(ShowErased::ToReplayOf(deployment));
        let add = |correction: Correction| unapplied.add(progress, &correction);
        for_each_correction(&reader, corrections, progress.applied..end, add).await?;
        Ok(unapplied)
    }

    /// Adds a correction to the summary, unless its record precedes the offset at which the lane
    /// began.
    fn add(&mut self, progress: CorrectionsProgress, correction: &Correction) {
        let read_end = match correction.place {
            _ if !Correction::is_added_id(correction.id) => Some(correction.id.next()),
            Place::Inserted { before, .. } => Some(before),
            Place::Original | Place::Unknown(_) => None,
        };
        let is_added_at_start = Correction::is_added_id(correction.id)
            && read_end == Some(progress.start)
            && correction.time >= progress.reads_since;
        // The lane began after this record, and so has never needed it.
        let began_later = !progress.is_start_of_reset
            && correction.since < progress.start_ts
            && read_end.is_some_and(|end| end <= progress.start)
            && !is_added_at_start;
        if began_later {
            return;
        }

        let mut since = correction.since;
        if !progress.is_start_of_reset {
            since = since.max(progress.start_ts);
        }
        self.since = Some(self.since.map_or(since, |known| known.min(since)));
        self.read_end = self.read_end.max(read_end.unwrap_or_default());
        if let Place::Unknown(why) = correction.place
            && self.last_unplaceable.is_none_or(|(last, _)| last < correction.time)
        {
            self.last_unplaceable = Some((correction.time, why));
        }
    }
}

/// Returns the offset in a partition of `TOPIC.corrections` from which a deployment's replays can still
/// read every correction. Retention removes the oldest ones. The removal of an erased key leaves gaps
/// anywhere before the cutoff of its erasure.
async fn complete_from(
    db: &Database,
    deployment: DeploymentId,
    corrections: PartitionId,
) -> Result<Offset> {
    let start = db.log.start_offset(corrections);
    let erased_until = db.views.lock_erasures().erased_until(deployment);
    let Some(cutoff_ts) = erased_until else { return Ok(start) };
    let after_cutoff = StartPosition::Time(cutoff_ts.plus_ms(1));
    Ok(start.max(db.reader.position(corrections, after_cutoff).await?))
}

/// Lists the source partitions of a deployment in this shard that have ever had a correction, each
/// with the progress that its cursor stores.
pub(super) fn corrected_sources(
    db: &Database,
    deployment: DeploymentId,
) -> Vec<(PartitionId, CorrectionsProgress)> {
    let lanes = db.views.lanes_of(deployment).into_iter();
    let corrected = lanes.filter(|(lane, _)| db.corrections.end_offset(lane.source) > Offset::ZERO);
    corrected.map(|(lane, cursor)| (lane.source, cursor.record.corrections_progress())).collect()
}

impl CorrectedInputs {
    /// Indexes the corrections of a replay's sources.
    ///
    /// For [`CorrectionScope::All`], it first waits until the lanes have read the corrected
    /// records.
    ///
    /// # Errors
    ///
    /// [`StateError::CorrectionsPending`] while another repair is writing corrections. A rejection
    /// if a lane that must catch up is paused, or makes no progress.
    pub(super) fn load(job: &Job, wanted: CorrectionScope) -> Result<Self> {
        let db = &job.db;
        let deployment = job.record.deployment;
        let ends = || {
            let sources = corrected_sources(db, deployment).into_iter();
            Vec::from_iter(sources.map(|(source, _)| (source, db.corrections.end_offset(source))))
        };
        let all_ends = ends();
        if wanted == CorrectionScope::All {
            for topic in &job.settings().on {
                job.block_on(db.corrections.require_delivered(topic, Some(job.id)))?;
                // Corrections that have arrived meanwhile may be only a part of another repair.
                if ends() != all_ends {
                    return Err(StateError::CorrectionsPending(topic.clone()).into());
                }
            }
        }

        let mut inputs = BTreeMap::new();
        for (source, all_end) in all_ends {
            let Some(cursor) = db.views.cursor(job.lane(source)) else { continue };
            let progress = cursor.record.corrections_progress();
            let mut end = progress.applied.min(all_end);
            let mut unapplied = UnappliedCorrections::default();
            if wanted == CorrectionScope::All {
                end = all_end;
                let reading = UnappliedCorrections::read(db, job.lane(source), progress, end);
                unapplied = job.block_on_unless_stopped(reading)??;
                wait_until_read(job, source, unapplied.read_end)?;
            }
            let index = job.block_on_unless_stopped(job.indexes.get(
                db,
                source,
                end,
                ShowErased::ToReplayOf(job.record.deployment),
            ))??;
            let was_reset = cursor.record.resets > 0;
            inputs.insert(source, CorrectedInput { index, progress, end, was_reset, unapplied });
        }
        Ok(Self(inputs))
    }

    /// Whether no record has a correction.
    pub(super) fn is_empty(&self) -> bool {
        self.0.values().all(|input| input.index.is_empty())
    }

    /// Returns the corrections of a source partition, or `None` if it has never had any.
    pub(super) fn partition(&self, source: PartitionId) -> Option<&CorrectedInput> {
        self.0.get(&source)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (PartitionId, &CorrectedInput)> {
        self.0.iter().map(|(source, input)| (*source, input))
    }

    /// Returns the corrected form of a record, or `None` if it has no correction.
    pub(super) fn get(&self, record: RecordPosition) -> Result<Option<CorrectedRecord>> {
        match self.partition(record.partition) {
            Some(input) => input.index.get(record.offset),
            None => Ok(None),
        }
    }
}

/// Returns how far the clock of the shard that wrote a record may be ahead of this shard's, in
/// milliseconds. It is 0 on a standalone broker.
pub(super) fn skew_ms(db: &Database) -> u64 {
    if db.directory.cluster.is_some() { CORRECTION_SKEW_MS } else { 0 }
}

/// Blocks until the lane has read the partition `source` up to the offset `end`. Fails if the
/// deployment is paused, or makes no progress for [`REPAIR_BACKLOG_WAIT`].
fn wait_until_read(job: &Job, source: PartitionId, end: Offset) -> Result<()> {
    let name = &job.record.name;
    let mut furthest = Offset::ZERO;
    let mut last_progress_at = Instant::now();
    loop {
        let Some(cursor) = job.db.views.cursor(job.lane(source)) else { return Ok(()) };
        let next = cursor.record.next;
        if next >= end {
            job.set_wait_reason(None);
            return Ok(());
        }

        let catalog = job.db.views.catalog();
        let topic = catalog.display_topic(source.topic);
        if catalog.existing(name)?.state != DesiredState::Running {
            return Err(rejected(format!(
                "it is paused, and has yet to read corrected records of {topic}; resuming it processes them uncorrected, so repair it afterward"
            )));
        }
        if next > furthest {
            furthest = next;
            last_progress_at = Instant::now();
        } else if last_progress_at.elapsed() > REPAIR_BACKLOG_WAIT {
            return Err(rejected(format!(
                "it has yet to read corrected records of {topic}/{}, and makes no progress; `logmill module describe {name}` shows why",
                source.index
            )));
        }

        job.set_wait_reason(Some(
            format!("the module has yet to read corrected records of {topic}").into(),
        ));
        job.sleep_until(Instant::now() + POLL_INTERVAL)?;
    }
}

/// Looks up the corrections of records whose offsets mostly ascend. Most records have no
/// correction, and cost only a comparison with a cached range.
pub(super) struct CorrectionLookup {
    inputs: Arc<CorrectedInputs>,
    /// For each partition, a range of offsets that are known to have no correction.
    uncorrected: BTreeMap<PartitionId, Range<Offset>>,
}

impl CorrectionLookup {
    pub(super) fn new(inputs: Arc<CorrectedInputs>) -> Self {
        Self { inputs, uncorrected: BTreeMap::new() }
    }

    /// Returns the corrected form of a record, or `None` if it has no correction.
    #[inline]
    pub(super) fn get(&mut self, record: RecordPosition) -> Result<Option<CorrectedRecord>> {
        let RecordPosition { partition, offset } = record;
        let Some(input) = self.inputs.partition(partition) else { return Ok(None) };
        let uncorrected = self.uncorrected.entry(partition).or_default();
        if uncorrected.contains(&offset) {
            return Ok(None);
        }
        if offset < uncorrected.start {
            return input.index.get(offset);
        }

        match input.index.first_from(offset)? {
            Some(next) if next.id == offset => Ok(Some(next)),
            next => {
                *uncorrected = offset..next.map_or(Offset(u64::MAX), |next| next.id);
                Ok(None)
            }
        }
    }
}

/// Formats the `--from` flag that starts a replay at `time`, for an error message.
pub(super) fn from_option(time: Timestamp) -> String {
    format!("--from {}", StartPosition::Time(time))
}
