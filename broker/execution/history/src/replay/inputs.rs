//! The corrections of a deployment's sources, as one replay sees them.
//!
//! A lane reads its sources as they were written. A replay reads their [corrected view](crate::corrected) instead, which is how
//! a repair passes from one stage of a pipeline to the next. Each source's cursor notes how far repairs have applied its
//! corrections. A repair without an end reads all of them. Any other replay reads only the applied ones, so that a difference
//! comes from the module, and not from its input.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;
use std::time::Instant;

use logmill_model::{
    Correction, DeploymentId, DesiredState, Offset, PartitionId, Place, StartPosition, Timestamp,
    Unplaceable,
};
use logmill_state::database::Database;
use logmill_state::internal::{CorrectionsProgress, RecordPosition};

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

/// The local source partitions of a deployment that have corrections.
#[derive(Default)]
pub(super) struct CorrectedInputs(BTreeMap<PartitionId, CorrectedInput>);

/// One source partition with corrections.
pub(super) struct CorrectedInput {
    pub(super) index: Arc<CorrectionIndex>,
    /// What its cursor had when the replay began.
    pub(super) progress: CorrectionsProgress,
    /// The end of the corrections in `index`.
    pub(super) end: Offset,
    /// Whether an operator has ever moved its cursor.
    pub(super) was_reset: bool,
    pub(super) unapplied: UnappliedCorrections,
}

/// What a lane lacks of a partition's corrections.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct UnappliedCorrections {
    /// The start that a repair needs to apply them; `None` if none concerns the lane. Zero if retention has removed some.
    pub(super) since: Option<Timestamp>,
    /// The lane must have read the records before this offset, since it would otherwise read them uncorrected afterward.
    read_end: Offset,
    /// The time of the latest record whose correction has no known place, and the reason.
    pub(super) last_unplaceable: Option<(Timestamp, Unplaceable)>,
}

impl UnappliedCorrections {
    /// Reads the corrections of a source partition that are not applied, up to the offset `end`.
    pub(super) async fn read(
        db: &Database,
        source: PartitionId,
        progress: CorrectionsProgress,
        end: Offset,
    ) -> Result<Self> {
        let mut unapplied = Self { since: progress.lacks_since, ..Self::default() };
        let Some(corrections) = db.views.catalog().corrections_partition(source) else {
            return Ok(unapplied);
        };
        if progress.applied < db.log.start_offset(corrections).min(end) {
            unapplied.since = Some(Timestamp::ZERO);
        }
        let offsets = progress.applied..end;
        for_each_correction(&db.reader, corrections, offsets, |it| unapplied.add(progress, &it))
            .await?;
        Ok(unapplied)
    }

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

/// The local source partitions of a deployment that have ever had a correction, each with its progress.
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
    /// For [`CorrectionScope::All`], it first waits until the lanes have read the corrected records.
    ///
    /// # Errors
    /// [`StateError::CorrectionsPending`] while a repair writes corrections; a rejection if a lane is paused, or makes no progress.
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
                job.wait(db.corrections.require_delivered(topic, Some(job.id)))?;
                // Corrections that have arrived meanwhile may be a part of a repair.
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
                unapplied = job
                    .wait_unless_stopped(UnappliedCorrections::read(db, source, progress, end))??;
                wait_until_read(job, source, unapplied.read_end)?;
            }
            let index = job.wait_unless_stopped(job.indexes.get(db, source, end))??;
            let was_reset = cursor.record.resets > 0;
            inputs.insert(source, CorrectedInput { index, progress, end, was_reset, unapplied });
        }
        Ok(Self(inputs))
    }

    /// Whether no record has a correction.
    pub(super) fn is_empty(&self) -> bool {
        self.0.values().all(|input| input.index.is_empty())
    }

    pub(super) fn partition(&self, source: PartitionId) -> Option<&CorrectedInput> {
        self.0.get(&source)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (PartitionId, &CorrectedInput)> {
        self.0.iter().map(|(source, input)| (*source, input))
    }

    /// The corrected form of a record, if it has a correction.
    pub(super) fn get(&self, record: RecordPosition) -> Result<Option<CorrectedRecord>> {
        match self.partition(record.partition) {
            Some(input) => input.index.get(record.offset),
            None => Ok(None),
        }
    }
}

/// How far the clock of the shard that has written a record may be ahead of this shard's, in milliseconds.
pub(super) fn skew_ms(db: &Database) -> u64 {
    if db.directory.cluster.is_some() { CORRECTION_SKEW_MS } else { 0 }
}

/// Waits until a lane has read a partition up to an offset.
fn wait_until_read(job: &Job, source: PartitionId, end: Offset) -> Result<()> {
    let name = &job.record.name;
    let mut last_progress = (Offset::ZERO, Instant::now());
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
        if next > last_progress.0 {
            last_progress = (next, Instant::now());
        } else if last_progress.1.elapsed() > REPAIR_BACKLOG_WAIT {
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

/// Looks up the corrections of a lane's attempts. Most records have none, and cost only a comparison.
pub(super) struct CorrectionLookup {
    inputs: Arc<CorrectedInputs>,
    /// For each partition, a range of offsets that are known to have no correction.
    uncorrected: BTreeMap<PartitionId, Range<Offset>>,
}

impl CorrectionLookup {
    pub(super) fn new(inputs: Arc<CorrectedInputs>) -> Self {
        Self { inputs, uncorrected: BTreeMap::new() }
    }

    /// See [`CorrectedInputs::get`].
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

/// The text of the option that starts a replay at a time.
pub(super) fn from_option(time: Timestamp) -> String {
    format!("--from {}", StartPosition::Time(time))
}
