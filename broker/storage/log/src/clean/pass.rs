//! The cleaner's *passes*, which remove data by a deadline, however little space that frees.
//!
//! | Pass | Begins when | Removes |
//! |---|---|---|
//! | Lag pass | Partitions reach their topic's maximum compaction lag | Their superseded records and expired tombstones |
//! | Full pass | A [purge](crate::Purge) of everything is requested | Those of all partitions, and all deleted, trimmed and erased records |
//!
//! A pass first *rolls* the journal, which seals the active file. It then scans the keys of its
//! compacted partitions, and rewrites every file with something to remove, oldest first. That order
//! lets it remove an expired tombstone without rewriting all earlier files at once. If the keys do
//! not fit in memory, the pass makes one such *round* for each range of their hashes.
//!
//! A pass also rewrites journal files that were sealed less than half full, since they occupy their
//! full size. **Other files without anything to remove are never written.**

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use logmill_model::{Csn, Offset, PartitionId, Timestamp};

use super::dirty_scan::DirtyScanResult;
use super::job::Task;
use super::keys::KeyRange;
use super::lag::Checked;
use super::part::Part;
use super::plan::{Bounds, joined};
use super::requests::PurgeRequest;
use super::search::Search;
use super::stats::CleanerView;
use super::{Cleaner, CleanerInputs, range_of};
use crate::files::LogFile;
use crate::{CompactionTimes, ErasedRecords, Error, PurgeScope};

/// The minimum pause between two lag passes in milliseconds, which bounds their cost.
const PAUSE_MS: u64 = 60_000;

/// The state of a running pass.
#[derive(Debug)]
pub(super) struct Pass {
    /// When the pass began.
    time: Timestamp,
    /// The newest commit that the pass covers. Files that begin later are not its concern.
    pub(super) last_commit: Csn,
    /// The partitions that the pass compacts, each with the settings of its topic.
    partitions: HashMap<PartitionId, CompactionTimes>,
    /// The number of rolls so far.
    rolls: u8,
    /// The keys of the next round; `None` once the last round has begun.
    next_keys: Option<KeyRange>,
    /// The first commit of each file in which the scan of this round has found records to remove,
    /// and that is not rewritten yet. Another job may replace the file meanwhile, so it is not
    /// identified by its ID.
    with_superseded: BTreeSet<Csn>,
    /// What the scans have found in each partition; `None` until the first scan has run. It takes
    /// effect once all files are rewritten.
    scanned: Option<HashMap<PartitionId, Checked>>,
    /// The additional state of a full pass; `None` in a lag pass.
    full: Option<Purging>,
}

/// The part of a full pass that removes deleted, trimmed and erased records.
#[derive(Debug)]
struct Purging {
    request: PurgeRequest,
    erased: Arc<dyn ErasedRecords>,
    /// The commit up to which the files have no such records, once the running job has succeeded.
    finished: Csn,
    /// The ID of the file that was searched last, and whether it has erased records.
    searched: Option<(u64, bool)>,
}

/// The work that a file needs in a pass.
enum FileWork {
    Nothing,
    Search(Search),
    Rewrite,
}

impl Pass {
    fn new(time: Timestamp, last_commit: Csn) -> Self {
        Self {
            time,
            last_commit,
            partitions: HashMap::new(),
            rolls: 0,
            next_keys: Some(KeyRange::all()),
            with_superseded: BTreeSet::new(),
            scanned: None,
            full: None,
        }
    }

    /// Adapts the pass to the current settings of its partitions. With other settings, a step may
    /// retain what later steps assume is gone. So a lag pass gives up such a partition, and a full
    /// pass, which must cover all, begins its rounds again.
    fn follow_settings(&mut self, inputs: &CleanerInputs<'_>) {
        self.partitions.retain(|id, _| (inputs.is_compacted)(*id));
        let current = |id: &PartitionId| inputs.rules.times_of(id.topic);
        if self.full.is_none() {
            self.partitions.retain(|id, times| current(id) == *times);
        } else if self.partitions.iter().any(|(id, times)| current(id) != *times) {
            self.partitions.iter_mut().for_each(|(id, times)| *times = current(id));
            self.next_keys = Some(KeyRange::all());
            self.scanned = None;
        }
    }

    /// Marks those of a job's partitions, `parts`, that this pass compacts: their files are cleaned
    /// oldest first, so no superseded record remains in an earlier file.
    fn flag_cleaned_in_order(&self, parts: &mut [Part]) {
        for part in parts {
            part.is_cleaned_in_order = self.partitions.contains_key(&part.partition);
        }
    }

    /// Begins a round with the result of its scan. `files` are the log's sealed files.
    pub(super) fn apply_scan<'a>(
        &mut self,
        scan: &DirtyScanResult,
        files: impl Iterator<Item = &'a LogFile>,
    ) {
        self.next_keys = scan.keys.next_range();

        let found = scan.superseded.iter().filter(|(_, bytes)| **bytes > 0);
        let ids: BTreeSet<u64> = found.map(|((file, _), _)| *file).collect();
        let files = files.filter(|file| ids.contains(&file.id));
        self.with_superseded = files.map(|file| file.header.first).collect();

        // The first round counts, since later records were not compared with its keys.
        self.scanned.get_or_insert_with(|| {
            let checked = |(partition, end): &(PartitionId, Offset)| {
                let tombstone = scan.tombstones.get(partition).copied();
                (*partition, Checked { time: self.time, end: *end, tombstone })
            };
            scan.ends.iter().map(checked).collect()
        });
    }

    /// Notes whether a search has found erased records in the file with this ID.
    pub(super) fn apply_search(&mut self, file: u64, is_found: bool) {
        if let Some(full) = &mut self.full {
            full.searched = Some((file, is_found));
        }
    }

    /// Notes that a file needs no more work in this round.
    fn finish_file(&mut self, file: &LogFile) {
        let Some(range) = range_of(file) else { return };
        self.with_superseded.retain(|first| *first > range.last);
        if let Some(full) = &mut self.full {
            full.finished = full.finished.max(range.last);
        }
    }

    /// Ends the pass without a result. The caller of a full pass gets `error`.
    pub(super) fn abandon(self, error: &Error) {
        if let Some(full) = self.full {
            full.request.finish(Err(error.clone()));
        }
    }
}

impl Cleaner {
    /// Returns the next step of the running pass, or the first step of one that is due. Returns
    /// `None` if there is neither.
    pub(super) fn pass_task(
        &mut self,
        view: &CleanerView,
        inputs: &CleanerInputs<'_>,
        bounds: Bounds,
    ) -> Option<Task> {
        let mut pass = match self.running_pass(inputs.now) {
            Some(pass) => pass,
            None => self.begin_full_pass(inputs).or_else(|| self.begin_lag_pass(inputs))?,
        };
        self.pass_time = Some(inputs.now);
        pass.follow_settings(inputs);

        match self.next_step(&mut pass, view, inputs, bounds) {
            Ok(Some(task)) => {
                self.pass = Some(pass);
                return Some(task);
            }
            Ok(None) => self.finish_pass(pass, view),
            Err(error) => pass.abandon(&error),
        }
        None
    }

    /// Takes the running pass, unless it cannot or need not continue.
    fn running_pass(&mut self, now: Timestamp) -> Option<Pass> {
        let pass = self.pass.take()?;
        // With an earlier time, a step may retain what later steps assume is gone.
        if self.pass_time > Some(now) {
            pass.abandon(&Error::PurgeBlocked("the clock was set back".to_owned()));
            return None;
        }
        let is_canceled = pass.full.as_ref().is_some_and(|full| full.request.is_canceled());
        if is_canceled { None } else { Some(pass) }
    }

    /// Starts a full pass, if one was requested.
    fn begin_full_pass(&self, inputs: &CleanerInputs<'_>) -> Option<Pass> {
        let request = self.visible.purges.take(PurgeScope::is_everything)?;
        let PurgeScope::Everything(erased) = request.purge.scope.clone() else { return None };

        let mut pass = Pass::new(inputs.now, self.visible.durable_csn());
        for (id, _) in self.visible.partitions() {
            pass.partitions.insert(id, inputs.rules.times_of(id.topic));
        }
        let finished = Csn(request.purge.progress().position);
        pass.full = Some(Purging { request, erased, finished, searched: None });
        Some(pass)
    }

    /// Starts a pass over all overdue partitions. Returns `None` if there are none, or if the last
    /// pass was too recent.
    fn begin_lag_pass(&mut self, inputs: &CleanerInputs<'_>) -> Option<Pass> {
        let CleanerInputs { now, rules, .. } = inputs;
        let is_paused = self.pass_time.is_some_and(|last| now.0.abs_diff(last.0) < PAUSE_MS);
        if !self.has_max_lags || is_paused {
            return None;
        }

        self.lags.0.retain(|id, _| rules.topics.contains_key(&id.topic));
        let mut pass = Pass::new(*now, self.visible.durable_csn());
        for (id, ends) in self.visible.partitions() {
            if self.lags.is_overdue(id, &ends, rules, *now, self.tombstones_kept)
                && (inputs.is_compacted)(id)
            {
                pass.partitions.insert(id, rules.times_of(id.topic));
            }
        }
        (!pass.partitions.is_empty()).then_some(pass)
    }

    /// Returns the next task of `pass`: a roll, the scan of a round, or the search or rewrite of
    /// the oldest file that needs one. Returns `None` when the pass is over.
    fn next_step(
        &mut self,
        pass: &mut Pass,
        view: &CleanerView,
        inputs: &CleanerInputs<'_>,
        bounds: Bounds,
    ) -> Result<Option<Task>, Error> {
        if pass.scanned.is_none() {
            if self.must_seal_first(pass, view) {
                return self.roll(&mut pass.rolls).map(Some);
            }
            pass.last_commit = pass.last_commit.max(view.newest());
            return Ok(self.scan_next_keys(pass, view, inputs));
        }

        // Every earlier job of the pass has succeeded, or the pass would have been abandoned.
        self.report_progress(pass, view);
        for at in 0..view.files.len() {
            match self.work_for(pass, view, at) {
                FileWork::Nothing => pass.finish_file(&view.files[at].file),
                FileWork::Search(search) => return Ok(Some(Task::Search(search))),
                FileWork::Rewrite if !view.stats[at].cleanable => {
                    return self.roll(&mut pass.rolls).map(Some);
                }
                FileWork::Rewrite => {
                    let run = joined(&view.stats, at..at + 1, bounds);
                    // The pass leaves the files after the run to its later steps.
                    pass.finish_file(&view.files[run.end - 1].file);
                    let mut task = self.rewrite_or_drop(view, run, inputs);
                    if let Task::Rewrite(rewriting) = &mut task {
                        pass.flag_cleaned_in_order(&mut rewriting.rewrite.parts);
                        rewriting.rewrite.erased =
                            pass.full.as_ref().map(|full| Arc::clone(&full.erased));
                    }
                    return Ok(Some(task));
                }
            }
        }
        Ok(self.scan_next_keys(pass, view, inputs))
    }

    /// Whether the active file has batches that `pass` must cover.
    fn must_seal_first(&self, pass: &Pass, view: &CleanerView) -> bool {
        if pass.full.is_some() {
            return view.newest() < pass.last_commit;
        }
        let mut partitions = pass.partitions.keys().filter_map(|id| self.visible.partition(*id));
        pass.rolls == 0 && partitions.any(|partition| partition.has_active_batches())
    }

    /// Returns the scan that begins the next round of `pass`, or `None` after its last round.
    fn scan_next_keys(
        &self,
        pass: &mut Pass,
        view: &CleanerView,
        inputs: &CleanerInputs<'_>,
    ) -> Option<Task> {
        let range = pass.next_keys.take()?;
        let ids: Vec<PartitionId> = pass.partitions.keys().copied().collect();
        let mut scan = self.scan(view, &ids, range, inputs);
        pass.flag_cleaned_in_order(&mut scan.parts);
        Some(Task::Scan(scan))
    }

    /// Decides what `pass` must do with the file at this position in `view`.
    fn work_for(&self, pass: &Pass, view: &CleanerView, at: usize) -> FileWork {
        let file = &view.files[at].file;
        let stats = &view.stats[at];
        let Some(range) = range_of(file) else { return FileWork::Nothing };
        if range.first > pass.last_commit || self.is_avoided(file) {
            return FileWork::Nothing;
        }

        let is_small = stats.cleanable && !stats.is_segment && stats.bytes < self.file_bytes / 2;
        if is_small || pass.with_superseded.range(range.first..=range.last).next().is_some() {
            return FileWork::Rewrite;
        }

        let Some(full) = &pass.full else { return FileWork::Nothing };
        if range.last <= full.finished {
            return FileWork::Nothing;
        }
        if view.with_trimmed.contains(&file.id) || full.searched == Some((file.id, true)) {
            return FileWork::Rewrite;
        }
        let mut parts = self.parts(&[file.id].into(), &|_| false);
        parts.retain(|part| full.erased.may_be_in(part.partition, range.first));
        if parts.is_empty() || full.searched == Some((file.id, false)) {
            return FileWork::Nothing;
        }
        FileWork::Search(Search {
            visible: Arc::clone(&self.visible),
            file: Arc::clone(file),
            parts,
            erased: Arc::clone(&full.erased),
        })
    }

    /// Returns the oldest file that `pass` covers, but must skip because of corruption.
    fn first_skipped<'a>(&self, pass: &Pass, view: &'a CleanerView) -> Option<&'a LogFile> {
        let mut files = view.files.iter().map(|sealed| &*sealed.file);
        files.find(|file| file.header.first <= pass.last_commit && self.is_avoided(file))
    }

    /// Tells the caller of a full pass how far it has come.
    fn report_progress(&self, pass: &Pass, view: &CleanerView) {
        let Some(full) = &pass.full else { return };
        let bytes_through = |csn: Csn| {
            let files = view.files.iter().filter(|sealed| sealed.file.header.first <= csn);
            files.map(|sealed| sealed.file.sealed_bytes()).sum()
        };
        // A resumed pass must not take a skipped file for finished.
        let position = match self.first_skipped(pass, view) {
            Some(skipped) => full.finished.0.min(skipped.header.first.0 - 1),
            None => full.finished.0,
        };
        full.request.purge.report(|progress| {
            progress.position = position;
            progress.done_bytes = bytes_through(full.finished.min(pass.last_commit));
            progress.total_bytes = bytes_through(pass.last_commit);
        });
    }

    /// Records that the partitions of `pass` are compacted, and stops serving removed records from
    /// the cache. A full pass then only has to wait until the old files are gone.
    fn finish_pass(&mut self, pass: Pass, view: &CleanerView) {
        for id in pass.partitions.keys() {
            let unscanned = Checked { time: pass.time, end: Offset::ZERO, tombstone: None };
            let checked = pass.scanned.as_ref().and_then(|scanned| scanned.get(id));
            self.lags.0.insert(*id, checked.copied().unwrap_or(unscanned));
        }
        for (id, partition) in self.visible.all_partitions() {
            let was_searched =
                pass.full.as_ref().is_some_and(|full| full.erased.may_be_in(id, Csn::ZERO));
            if was_searched || pass.partitions.contains_key(&id) {
                partition.bypass_tail();
            }
        }

        self.report_progress(&pass, view);
        let corrupt = self.first_skipped(&pass, view);
        let Some(full) = pass.full else { return };
        match corrupt {
            Some(corrupt) => full.request.finish(Err(Error::blocked_by_corruption(&corrupt.path))),
            None => {
                full.request.purge.report(|progress| progress.awaits_deletion = true);
                self.awaiting_removal = Some((full.request, self.obsolete.clone()));
            }
        }
    }
}
