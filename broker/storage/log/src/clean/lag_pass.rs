//! Compacts the partitions that have reached the maximum lag of their topic.
//!
//! A pass seals the active file if it has batches of them, scans all their keys, and rewrites every
//! file with a record to remove, oldest first. That order lets it remove an expired tombstone
//! without rewriting all earlier files at once. It also rewrites journal files that were sealed
//! less than half full, since they occupy their full size.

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

/// The minimum pause between passes, which bounds their cost.
const PAUSE_MS: u64 = 60_000;
/// One roll seals the batches, and another lets their file be cleaned. The third is for an active
/// file that had no commit yet.
const ROLLS_MAX: u8 = 3;

#[derive(Debug)]
pub(super) struct LagPass {
    time: Timestamp,
    /// The partitions, each with its settings when the pass began.
    partitions: HashMap<PartitionId, CompactionTimes>,
    rolls: u8,
    /// The result of the scan, which applies once all files are rewritten.
    scanned: Option<HashMap<PartitionId, Checked>>,
}

impl LagPass {
    fn mark(&self, parts: &mut [Part]) {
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
    /// The next step of a pass, if one is running or due.
    pub(super) fn lag_task(
        &mut self,
        view: &CleanerView,
        inputs: &CleanerInputs<'_>,
        bounds: Bounds,
    ) -> Option<Task> {
        // With an earlier time or other settings, a step may retain what later ones assume is gone.
        let running = self.lag_pass.take().filter(|_| self.lag_pass_time <= Some(inputs.now));
        let mut pass = running.or_else(|| self.begin_pass(inputs))?;
        self.lag_pass_time = Some(inputs.now);
        pass.partitions.retain(|id, times| {
            (inputs.is_compacted)(*id) && inputs.rules.topics.get(&id.topic) == Some(&*times)
        });
        let task = self.next_step(&mut pass, view, inputs, bounds);
        self.lag_pass = task.is_some().then_some(pass);
        task
    }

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
            pass.mark(&mut scan.parts);
            return Some(Task::Scan(scan));
        }
        let needs_rewrite = |at: &usize| {
            let (file, stats) = (view.files[*at].file.id, &view.stats[*at]);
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
        pass.mark(&mut rewriting.rewrite.parts);
        Some(Task::Rewrite(rewriting))
    }

    /// Seals the active file. The job's record changes nothing, but gives the next file a commit,
    /// so that it can be sealed too.
    fn roll(&self, pass: &mut LagPass) -> Option<Task> {
        pass.rolls += 1;
        let records = vec![SegmentsRecord::Removed(Some(self.removed.clone()))];
        (pass.rolls <= ROLLS_MAX).then(|| Task::Roll(Arc::clone(&self.queue), records))
    }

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
