//! Checks and reports how a repair handles the corrections and the late records of its sources.
//!
//! The cursor of each source partition stores a [`CorrectionsProgress`], which shows how far
//! repairs have applied that partition's corrections. This module rejects a repair that cannot
//! apply them, reports the ones that precede the repair's start, and computes the new progress.
//!
//! A *later stage* is a deployment that is repaired only to apply such corrections. An *insertion*
//! is a record that a correction has added or moved. A *reset* moves a cursor, which can make a
//! lane read the same records twice.

use logmill_model::{Correction, Offset, PartitionId, Timestamp};
use logmill_state::internal::{CorrectionsProgress, RecordPosition};
use logmill_wire::RepairSummary;

use crate::Error;
use crate::replay::analysis::Analysis;
use crate::replay::history::HistoryReader;
use crate::replay::inputs::{CorrectedInput, corrected_sources, from_option};
use crate::replay::job::Job;
use crate::replay::{Result, rejected};

/// Returns the time from which the repair replays the lane that reads the partition `source`.
/// `None` if it does not replay that lane, or if the lane's start is not a time.
fn replayed_since(job: &Job, source: PartitionId) -> Option<Timestamp> {
    let mut lanes = job.record.order.lanes.iter();
    let lane = lanes.find(|lane| lane.inputs.iter().any(|input| input.source == source));
    lane.and_then(|lane| lane.begins_at)
}

/// Rejects a repair whose range has corrections that it cannot apply: one whose position in its
/// topic is unknown, or an insertion among records that a reset made the lane read twice.
pub(super) fn check(job: &Job, analysis: &Analysis) -> Result<()> {
    for (source, input) in analysis.inputs.iter() {
        let topic = job.db.views.catalog().display_topic(source.topic);
        let Some(start) = replayed_since(job, source) else { continue };
        if let Some((time, why)) = input.unapplied.last_unplaceable
            && time >= start
        {
            return Err(rejected(format!(
                "{topic} has a correction that cannot be applied, because {}; to go without the corrections up to that one, run `logmill replay {} {} --apply --accept skipped-corrections`",
                why.explanation(),
                job.record.name,
                from_option(time.plus_ms(1)),
            )));
        }

        let CorrectionsProgress { is_start_of_reset, start_ts, .. } = input.progress;
        if is_start_of_reset && start < start_ts && has_insertion_before_reset(input, start)? {
            let why = format!(
                "a reset has made it read {topic} again, and records that were added to that topic cannot be inserted into both passes"
            );
            return Err(Error::StartTooEarly { why, earliest: start_ts });
        }
    }
    Ok(())
}

/// Rejects the repair of a later stage if a record that a new correction has added belongs to the
/// time of an earlier version of the deployment. Call this only if the repair's range has no
/// attempt of such a version, so that nothing shows whether the active version would decide the
/// same.
pub(super) fn check_no_addition_precedes_version(job: &Job, analysis: &Analysis) -> Result<()> {
    let active = &job.record.version;
    let catalog = job.db.views.catalog();
    let Some((_, first)) = catalog.stored_versions(&job.record.name).next() else { return Ok(()) };

    for (_, input) in analysis.inputs.iter() {
        for insertion in input.index.insertions() {
            let (_, record) = insertion?;
            let is_new =
                Correction::is_added_id(record.id) && record.corrected_at >= input.progress.applied;
            if is_new && (first.created_ts..active.version.created_ts).contains(&record.time) {
                let why =
                    "an added record belongs to the time before its active version was deployed";
                return Err(needs_repair_by_name(job, why));
            }
        }
    }
    Ok(())
}

/// Creates the error for a later stage whose repair would apply its active version to the past. The
/// message names the command that does so deliberately.
pub(super) fn needs_repair_by_name(job: &Job, why: &str) -> Error {
    let start = job.record.order.lanes.iter().filter_map(|lane| lane.begins_at).min();
    rejected(format!(
        "{why}; to apply that version to the past too, run `logmill replay {} {} --apply`",
        job.record.name,
        from_option(start.unwrap_or_default()),
    ))
}

/// Whether a repair that starts at the time `start` would insert a record into the part of a source
/// that the lane read before its last reset.
fn has_insertion_before_reset(input: &CorrectedInput, start: Timestamp) -> Result<bool> {
    for insertion in input.index.insertions() {
        let (key, record) = insertion?;
        let is_read = record.time >= start || key.before() >= input.progress.start;
        if is_read && record.time < input.progress.start_ts {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Adds to a repair's summary the corrections that the repair does not apply, and the late records
/// that it does not admit.
pub(super) fn summarize(job: &Job, analysis: &Analysis, summary: &mut RepairSummary) {
    for (source, input) in analysis.inputs.iter() {
        if let Some(since) = input.unapplied.since
            && replayed_since(job, source).is_none_or(|start| since < start)
        {
            let earliest = summary.start_for_corrections.get_or_insert(since);
            *earliest = since.min(*earliest);
        }
    }

    // Corrections remain if another repair has corrected a source meanwhile, or if this repair has
    // an end position.
    for (source, _) in corrected_sources(&job.db, job.record.deployment) {
        let read_end = analysis.inputs.partition(source).map_or(Offset::ZERO, |input| input.end);
        if read_end < job.db.corrections.end_offset(source) {
            summary
                .corrected_sources
                .extend(job.db.views.catalog().topic_name(source.topic).cloned());
        }
    }

    let late = analysis.lanes.values().filter_map(|lane| lane.late.before_start);
    summary.remaining.late_before_start = late.map(|late| late.count).sum();
    summary.remaining.behind_wrong_watermark =
        analysis.lanes.values().map(|lane| lane.late.behind_wrong_watermark).sum();
}

/// Returns the latest start from which a repair would also admit the late records that belong
/// before this repair's start. `None` if there are no such records, or if that start precedes the
/// retained history.
pub(super) fn start_for_late(job: &Job, analysis: &Analysis) -> Result<Option<Timestamp>> {
    let Some(decisions) = PartitionId::decisions_of(job.record.deployment) else { return Ok(None) };
    let mut start = Timestamp(u64::MAX);
    for (source, lane) in &analysis.lanes {
        let Some(before_start) = lane.late.before_start else { continue };
        let event_ts = before_start.lowest_event_ts;
        let mut history = HistoryReader::new(job, job.db.log.start_offset(decisions), Offset::ZERO);
        let mut last_in_time = None;
        // Reading the commits of a single lane would make the shared scan copy this whole history,
        // of which the replay needs only the end.
        while let Some(commit) = history.next_commit(None, |_| true)? {
            job.check_running()?;
            if commit.decisions.source != *source
                || commit.decisions.history_ts != lane.late.history_ts
            {
                continue;
            }
            if commit.decisions.stream.is_none_or(|stream| stream.start.watermark > event_ts) {
                break;
            }
            last_in_time = Some(commit.append_ts);
        }
        let Some(time) = last_in_time else { return Ok(None) };
        start = start.min(time);
    }
    Ok((start < Timestamp(u64::MAX)).then_some(start))
}

/// Returns the parked records of a source partition whose next attempt in the lane would use
/// content that a correction has superseded.
pub(super) fn parked_uncorrected(
    job: &Job,
    source: PartitionId,
    input: &CorrectedInput,
) -> Result<Vec<RecordPosition>> {
    let mut found = Vec::new();
    let Some(cursor) = job.db.views.cursor(job.lane(source)) else { return Ok(found) };

    for (offset, parked) in cursor.parked_records.range(..) {
        // A redrive reads the dead letter, to which an earlier repair has applied its corrections.
        if let Some(corrected) = input.index.get(offset)?
            && (parked.is_in_source() || corrected.corrected_at >= input.progress.applied)
        {
            found.push(RecordPosition { partition: source, offset });
        }
    }
    Ok(found)
}

/// Returns the progress that the cursor of each source partition must store once the repair is
/// applied. Omits the cursors that do not change.
pub(super) fn new_progress(
    job: &Job,
    analysis: &Analysis,
    summary: &RepairSummary,
) -> Vec<(PartitionId, CorrectionsProgress)> {
    if !job.record.order.is_open_ended {
        return Vec::new();
    }

    let is_incomplete = !summary.incomplete_reasons(job.record.name.as_str()).is_empty();
    let left = summary.remaining;
    let has_withheld = left.withheld_additions + left.unmoved_records + left.awaiting_retry > 0;

    let mut changed = Vec::new();
    for (source, CorrectedInput { progress, end, .. }) in analysis.inputs.iter() {
        let start = replayed_since(job, source);
        // An earlier repair that was incomplete before this one's start stays incomplete, unless
        // the user has accepted to skip that part.
        let left_earlier = progress.incomplete_since.filter(|since| {
            start.is_none_or(|start| *since < start) && summary.start_for_corrections.is_none()
        });
        let after = CorrectionsProgress {
            applied: *end,
            // Zero would stand for corrections that retention has removed.
            lacks_since: if has_withheld {
                start.map(|start| start.max(Timestamp(1)))
            } else {
                None
            },
            incomplete_since: left_earlier.or(if is_incomplete { start } else { None }),
            ..*progress
        };
        if after != *progress {
            changed.push((source, after));
        }
    }
    changed
}
