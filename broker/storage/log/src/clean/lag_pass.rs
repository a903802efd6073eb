//! The cleaner's *lag pass*, which compacts the partitions that have reached their topic's maximum
//! compaction lag.
//!
//! A pass first *rolls* the journal, which seals the active file, if that has batches of those
//! partitions. It then scans all their keys, and rewrites every file with a record to remove,
//! oldest first. That order lets it remove an expired tombstone without rewriting all earlier files
//! at once. It also rewrites journal files that were sealed less than half full, since they occupy
//! their full size.

use std::collections::HashMap;
use std::sync::Arc;

use logmill_model::internal::SegmentsRecord;
use logmill_model::{Offset, PartitionId, Timestamp};

use super::dirty_scan::DirtyScanResult;
use super::job::Task;
use super::lag::Checked;
use super::part::Part;
use super::plan::{Bounds, joined};
use super::stats::CleanerView;
use super::{Cleaner, CleanerInputs};
use crate::CompactionTimes;

/// The minimum pause between two passes in milliseconds, which bounds their cost.
const PAUSE_MS: u64 = 60_000;
/// The most rolls of the journal in one pass. One seals the batches, and another lets their file be
/// cleaned, since the newest sealed file never is. The third is for an active file that had no
/// commit yet.
const ROLLS_MAX: u8 = 3;

/// The state of a running lag pass.
#[derive(Debug)]
pub(super) struct LagPass {
    /// When the pass began.
    time: Timestamp,
    /// The partitions that the pass compacts, each with its topic's settings when the pass began.
    partitions: HashMap<PartitionId, CompactionTimes>,
    /// The number of rolls so far.
    rolls: u8,
    /// The result of the pass's scan for each partition; `None` until the scan has run. It takes
    /// effect once all files are rewritten.
    scanned: Option<HashMap<PartitionId, Checked>>,
}

impl LagPass {
    /// Marks those of a job's partitions, `parts`, that this pass compacts: their files are cleaned
    /// oldest first, so no superseded record remains in an earlier file.
    fn flag_cleaned_in_order(&self, parts: &mut [Part]) {
        for part in parts {
            part.is_cleaned_in_order = self.partitions.contains_key(&part.partition);
        }
    }

    pub(super) fn apply_scan(&mut self, scan: &DirtyScanResult) {
        let has_all_keys = scan.keys.sample_interval() == 1;
        let checked = |(partition, end): &(PartitionId, Offset)| {
            let end = if has_all_keys { *end } else { Offset::ZERO };
            let tombstone = scan.tombstones.get(partition).copied();
            (*partition, Checked { time: self.time, end, tombstone })
        };
        self.scanned = Some(scan.ends.iter().map(checked).collect());
    }
}

impl Cleaner {
    /// Returns the next step of the running lag pass, or the first step of one that is due. Returns
    /// `None` if there is neither.
    pub(super) fn lag_task(
        &mut self,
        view: &CleanerView,
        inputs: &CleanerInputs<'_>,
        bounds: Bounds,
    ) -> Option<Task> {
        // With an earlier time or other settings, a step may retain what later steps assume is
        // gone. So the pass is abandoned if the time went back, and partitions with new settings
        // leave it.
        let mut running = self.lag_pass.take();
        if self.lag_pass_time > Some(inputs.now) {
            running = None;
        }
        let mut pass = running.or_else(|| self.begin_pass(inputs))?;
        self.lag_pass_time = Some(inputs.now);
        pass.partitions.retain(|id, times| {
            (inputs.is_compacted)(*id) && inputs.rules.topics.get(&id.topic) == Some(&*times)
        });

        let task = self.next_step(&mut pass, view, inputs, bounds);
        self.lag_pass = task.is_some().then_some(pass);
        task
    }

    /// Starts a pass over all overdue partitions. Returns `None` if there are none, or if the last
    /// pass was too recent.
    fn begin_pass(&mut self, inputs: &CleanerInputs<'_>) -> Option<LagPass> {
        let CleanerInputs { now, rules, .. } = inputs;
        let is_paused = self.lag_pass_time.is_some_and(|last| now.0.abs_diff(last.0) < PAUSE_MS);
        if !self.has_max_lags || is_paused {
            return None;
        }
        self.lags.0.retain(|id, _| rules.topics.contains_key(&id.topic));
        let mut partitions = HashMap::new();
        for (id, ends) in self.visible.partitions() {
            if self.lags.is_overdue(id, &ends, rules, *now, self.tombstones_kept)
                && (inputs.is_compacted)(id)
            {
                partitions.extend(rules.topics.get(&id.topic).map(|times| (id, *times)));
            }
        }
        let pass = LagPass { time: *now, partitions, rolls: 0, scanned: None };
        (!pass.partitions.is_empty()).then_some(pass)
    }

    /// Returns the next task of `pass`: a roll, its scan, or the rewrite of the oldest file that
    /// needs one. Returns `None` when the pass is over.
    fn next_step(
        &mut self,
        pass: &mut LagPass,
        view: &CleanerView,
        inputs: &CleanerInputs<'_>,
        bounds: Bounds,
    ) -> Option<Task> {
        let ids: Vec<PartitionId> = pass.partitions.keys().copied().collect();
        if pass.scanned.is_none() {
            let mut partitions = ids.iter().filter_map(|id| self.visible.partition(*id));
            if pass.rolls == 0 && partitions.any(|partition| partition.has_active_batches()) {
                return self.roll(pass);
            }
            let mut scan = self.scan(view, &ids, inputs);
            pass.flag_cleaned_in_order(&mut scan.parts);
            return Some(Task::Scan(scan));
        }

        let needs_rewrite = |at: &usize| {
            let file = view.files[*at].file.id;
            let stats = &view.stats[*at];
            let has_garbage =
                |id: &PartitionId| self.superseded.get(&(file, *id)).is_some_and(|size| *size > 0);
            ids.iter().any(has_garbage)
                || (stats.cleanable && !stats.is_segment && stats.bytes < self.file_bytes / 2)
        };
        let Some(at) = (0..view.files.len()).find(needs_rewrite) else {
            self.finish_pass(pass);
            return None;
        };
        if !view.stats[at].cleanable {
            return self.roll(pass);
        }
        let run = joined(&view.stats, at..at + 1, bounds);
        let files = view.files[run].iter().map(|sealed| Arc::clone(&sealed.file)).collect();
        let mut rewriting = self.rewriting(files, inputs)?;
        pass.flag_cleaned_in_order(&mut rewriting.rewrite.parts);
        Some(Task::Rewrite(rewriting))
    }

    /// Returns a task that seals the active file, or `None` after [`ROLLS_MAX`] rolls. The task's
    /// record changes nothing, but gives the next file a commit, so that it can be sealed too.
    fn roll(&self, pass: &mut LagPass) -> Option<Task> {
        pass.rolls += 1;
        let records = vec![SegmentsRecord::Removed(Some(self.removed.clone()))];
        (pass.rolls <= ROLLS_MAX).then(|| Task::Roll(Arc::clone(&self.queue), records))
    }

    /// Records that the partitions of `pass` are compacted, and stops serving their removed records
    /// from the cache.
    fn finish_pass(&mut self, pass: &LagPass) {
        for id in pass.partitions.keys() {
            let unscanned = Checked { time: pass.time, end: Offset::ZERO, tombstone: None };
            let checked = pass.scanned.as_ref().and_then(|scanned| scanned.get(id));
            self.lags.0.insert(*id, checked.copied().unwrap_or(unscanned));
            if let Some(partition) = self.visible.partition(*id) {
                partition.bypass_tail();
            }
        }
    }
}
