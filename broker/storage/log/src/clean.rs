//! The *cleaner*, which reclaims the space of records that are no longer needed.
//!
//! Records are *dead* once retention has trimmed them, their topic is deleted, or a newer record
//! with the same key has *superseded* them in a compacted topic. The cleaner works on sealed
//! (finished) files, in three kinds of [`Job`]:
//!
//! - It *drops* files without live data.
//! - It *rewrites* files that are more than half dead into one *segment*, which has only their live
//!   batches (`rewrite.rs`).
//! - It *scans* compacted partitions to collect their keys and find the superseded records
//!   (`dirty_scan.rs`).
//!
//! `plan.rs` selects the job that frees the most space for its cost. `pass.rs` and `deleted.rs` add
//! the jobs that a deadline or a [purge](crate::Purge) requires, whatever they free.
//!
//! **Running a job has no visible effect.** It leaves existing files unchanged, and adds at most
//! one segment. Its result takes effect once the records that it returns are durable in the
//! internal topic `_segments`. Only then may [`Cleaner::install`] switch readers to the segment and
//! release the old files, which are removed after their last reader. Recovery relies on the same
//! records.

mod compact;
mod deleted;
mod dirty_scan;
mod job;
mod key_compaction;
mod keys;
mod lag;
mod maintenance;
mod obsolete;
mod part;
mod pass;
mod plan;
mod requests;
mod rewrite;
mod search;
mod segment;
mod stats;
mod throttle;
mod walk;

use std::collections::{HashMap, HashSet};
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use logmill_model::internal::{CsnRange, RemovedRecord, SegmentRecord, SegmentsRecord};
use logmill_model::{Csn, Offset, PartitionId, Timestamp};

use crate::files::LogFile;
use crate::format::{FileKind, SegmentName, StartIdentity, file_name};
use crate::journal::Queue;
use crate::read::{Span, VisibleLog};
use crate::{CompactionRules, Error, OnFatal, Settings};
use compact::Horizon;
use deleted::DeletedPurge;
use dirty_scan::{DirtyScan, DirtyScanResult};
use job::{Done, Dropping, Rewriting, Task};
use keys::KeyMap;
use obsolete::ObsoleteFiles;
use pass::Pass;
use plan::{Bounds, Planned, backlog_bytes, plan};
use requests::PurgeRequest;
use rewrite::{Rewrite, Rewritten};
use segment::Origin;
use stats::CleanerView;

pub use job::{Cleaned, Job, Report};
pub use key_compaction::KeyCompaction;
pub use keys::KeyRange;
pub use lag::LagTracker;
pub(crate) use maintenance::JournalMaintenance;
pub(crate) use requests::PurgeRequests;
pub use throttle::Throttle;

/// The maximum number of files in one job, whose record in `_segments` lists them all.
const FILES_MAX: usize = 1024;
/// A rewrite must reclaim at least the size of a journal file divided by this.
const GAIN_PART: u64 = 128;
/// The most rolls of the journal in one pass or purge. One seals the batches, and another lets their
/// file be cleaned, since the newest sealed file never is. The others are for an active file that
/// had no commit yet, or that was sealed after the producers' last checkpoint.
const ROLLS_MAX: u8 = 4;

/// The state of the engine that determines which records the cleaner must retain.
pub struct CleanerInputs<'a> {
    /// The current time, from which the ages of records are computed. It is the Unix epoch while
    /// the broker does not trust the wall clock, so that nothing expires.
    pub now: Timestamp,
    /// The sequence number of the commit up to which the engine has durably saved the state of
    /// producers. The cleaner does not touch later commits, from which recovery derives the rest.
    pub views_csn: Csn,
    /// Returns whether a partition is compacted by key.
    pub is_compacted: &'a dyn Fn(PartitionId) -> bool,
    /// When the records of compacted partitions may be removed, and when they must be.
    pub rules: CompactionRules,
}

/// Plans cleaning jobs and installs their results, one job at a time.
#[derive(derive_more::Debug)]
#[debug("Cleaner")]
pub struct Cleaner {
    visible: Arc<VisibleLog>,
    /// The queue of the journal's writer, through which the cleaner can ask for a new journal file.
    queue: Arc<Queue>,
    identity: StartIdentity,
    bounds: Bounds,
    /// The size of a journal file, in bytes.
    file_bytes: u64,
    /// The current limit on the size of a segment. It is reduced after a job has found the disk
    /// full, and grows back with each rewrite.
    segment_bytes: u64,
    on_fatal: OnFatal,
    /// The memory in bytes for one map of keys.
    keys_bytes_max: usize,
    tombstones_kept: Duration,
    /// The number of segments that were started since startup, which makes their names unique.
    segments: u64,
    /// The ranges of commits whose files were dropped.
    removed: RemovedRecord,
    /// The IDs of the files in which a job has found corruption. They are not cleaned again.
    avoided: HashSet<u64>,
    /// The offset up to which each compacted partition was scanned.
    scanned: HashMap<PartitionId, Offset>,
    /// The bytes of superseded records that scans have found, by file ID and partition.
    superseded: HashMap<(u64, PartitionId), u64>,
    /// The keys that the last scan has collected. They are dropped once the cleaner is idle.
    keys: Option<Arc<KeyMap>>,
    /// The partitions that the last scan covered. The cleaner has their keys until it is idle.
    keyed: HashSet<PartitionId>,
    /// The partitions whose last scan could hold only a sample of their keys.
    partial: Vec<PartitionId>,
    /// Whether a rewrite was done since the cleaner was last idle.
    has_rewritten: bool,
    /// Whether any topic had a maximum compaction lag when the last job was planned.
    has_max_lags: bool,
    lags: LagTracker,
    /// The running lag pass or full pass.
    pass: Option<Pass>,
    /// The time of the latest step of a pass.
    pass_time: Option<Timestamp>,
    deleted_purge: Option<DeletedPurge>,
    obsolete: ObsoleteFiles,
    /// The request of a full pass that has finished its jobs, and the files that must be gone
    /// before it is complete.
    awaiting_removal: Option<(PurgeRequest, ObsoleteFiles)>,
    backlog_bytes: u64,
    /// The log's count of changes that may create work (trims, deleted partitions and sealed files)
    /// when the last job was planned.
    planned_at: u64,
}

impl Cleaner {
    pub(crate) fn new(
        visible: Arc<VisibleLog>,
        queue: Arc<Queue>,
        identity: StartIdentity,
        settings: &Settings,
        removed: RemovedRecord,
    ) -> Self {
        let bounds = Bounds {
            segment_bytes: settings.segment_bytes.min(Settings::JOURNAL_FILE_BYTES_MAX),
            gain_bytes_min: settings.journal_file_bytes / GAIN_PART,
            files_max: FILES_MAX,
        };
        Self {
            visible,
            queue,
            identity,
            bounds,
            file_bytes: settings.file_bytes(),
            segment_bytes: bounds.segment_bytes,
            on_fatal: Arc::clone(&settings.on_fatal),
            // Two maps can exist at once: the last scan's, and the running job's.
            keys_bytes_max: settings.compaction_bytes / 2,
            tombstones_kept: settings.tombstones_kept,
            segments: 0,
            removed,
            avoided: HashSet::new(),
            scanned: HashMap::new(),
            superseded: HashMap::new(),
            keys: None,
            keyed: HashSet::new(),
            partial: Vec::new(),
            has_rewritten: false,
            has_max_lags: false,
            lags: LagTracker::default(),
            pass: None,
            pass_time: None,
            deleted_purge: None,
            obsolete: ObsoleteFiles::default(),
            awaiting_removal: None,
            backlog_bytes: 0,
            planned_at: 0,
        }
    }

    /// Returns the next job, if one is worthwhile.
    pub fn plan(&mut self, inputs: &CleanerInputs<'_>) -> Option<Job> {
        self.planned_at = self.visible.changes();
        self.has_max_lags = inputs.rules.topics.values().any(|topic| topic.max_lag_ms.is_some());
        let mut task = self.next_task(inputs);
        if task.is_none() && self.needs_another_scan() {
            task = self.next_task(inputs);
        }
        if task.is_none() {
            self.keys = None;
            self.keyed.clear();
        }
        self.check_removals();
        task.map(Job)
    }

    /// Chooses the next task, in this order of priority: dropping files, purging deleted
    /// partitions, a step of a pass, and then a scan or a rewrite.
    fn next_task(&mut self, inputs: &CleanerInputs<'_>) -> Option<Task> {
        let view = self.view(inputs);
        self.backlog_bytes = backlog_bytes(&view.stats);
        let bounds = Bounds { segment_bytes: self.segment_bytes, ..self.bounds };
        let planned = match plan(&view.stats, bounds) {
            Some(Planned::Drop(files)) => return Some(Task::Drop(self.dropping(&view, &files))),
            Some(Planned::Rewrite(run)) => Some(run),
            None => None,
        };
        if let Some(task) = self.deleted_task(&view, inputs, bounds) {
            return Some(task);
        }

        // A pass may take hours, in which the files that are written meanwhile must not pile up.
        if let (Some(pass), Some(run)) = (&self.pass, &planned)
            && view.files[run.start].file.header.first > pass.last_commit
        {
            return Some(self.rewrite_or_drop(&view, run.clone(), inputs));
        }
        // A new lag pass must not interrupt the rewrites that use the keys of the last scan.
        let uses_last_keys = planned.is_some() && self.keys.is_some();
        if (self.pass.is_some() || !self.visible.purges.is_empty() || !uses_last_keys)
            && let Some(task) = self.pass_task(&view, inputs, bounds)
        {
            return Some(task);
        }

        // A rewrite omits only the records whose keys a scan has collected, so a scan precedes it.
        // But the keys of the last scan are used up before the next one runs.
        let is_scan_due = !view.due.is_empty();
        let scans_first = if planned.is_some() && (self.keys.is_some() || !is_scan_due) {
            view.wasteful.iter().any(|id| !self.keyed.contains(id))
        } else {
            is_scan_due
        };
        if scans_first {
            let ids = [&view.due[..], &view.wasteful].concat();
            return Some(Task::Scan(self.scan(&view, &ids, KeyRange::all(), inputs)));
        }
        planned.map(|run| self.rewrite_or_drop(&view, run, inputs))
    }

    /// Prepares the rewrite of the files at these positions in `view`'s list, or drops them if all
    /// their data has died since the view was taken.
    fn rewrite_or_drop(
        &mut self,
        view: &CleanerView,
        run: Range<usize>,
        inputs: &CleanerInputs<'_>,
    ) -> Task {
        let files = view.files[run.clone()].iter().map(|sealed| Arc::clone(&sealed.file));
        match self.rewriting(files.collect(), inputs) {
            Some(rewriting) => Task::Rewrite(rewriting),
            None => Task::Drop(self.dropping(view, &Vec::from_iter(run))),
        }
    }

    /// Prepares a task that seals the active file, and counts it in `rolls`. The task's record
    /// changes nothing, but gives the next file a commit, so that it can be sealed too.
    ///
    /// # Errors
    /// [`Error::PurgeBlocked`] after [`ROLLS_MAX`] rolls.
    fn roll(&self, rolls: &mut u8) -> Result<Task, Error> {
        if *rolls == ROLLS_MAX {
            let why = "the journal cannot begin a new file, because the disk is full";
            return Err(Error::PurgeBlocked(why.to_owned()));
        }
        *rolls += 1;
        let records = vec![SegmentsRecord::Removed(Some(self.removed.clone()))];
        Ok(Task::Roll(Arc::clone(&self.queue), records))
    }

    /// Ends the running pass and purge after one of the cleaner's jobs has failed, since each of
    /// their steps relies on the earlier ones.
    fn abandon_passes(&mut self, error: &Error) {
        if let Some(pass) = self.pass.take() {
            pass.abandon(error);
        }
        if let Some(purge) = self.deleted_purge.take() {
            purge.abandon(error);
        }
    }

    /// Decides whether to scan again with another sample of keys, and if so, makes those partitions
    /// due. That is worthwhile if the last scan could not hold all keys, and its results led to a
    /// rewrite.
    fn needs_another_scan(&mut self) -> bool {
        let partial = std::mem::take(&mut self.partial);
        let again = std::mem::take(&mut self.has_rewritten) && !partial.is_empty();
        if again {
            self.scanned.extend(partial.into_iter().map(|partition| (partition, Offset::ZERO)));
        }
        again
    }

    /// The sequence number of the newest commit in the sealed files; 0 if there is none.
    #[must_use]
    pub fn newest(&self) -> Csn {
        let files = self.visible.sealed.all();
        let seal = files.last().and_then(|last| last.file.seal());
        seal.map_or(Csn::ZERO, |seal| seal.newest.csn)
    }

    /// Whether the log has changed since the last [`plan`](Self::plan): a file was sealed, a start
    /// offset moved, a topic was deleted, or a purge can begin or complete. Elapsed time does not
    /// count as a change.
    #[must_use]
    pub fn has_changes(&self) -> bool {
        let can_complete = self.awaiting_removal.as_ref().is_some_and(|(_, old)| !old.are_in_use());
        self.visible.changes() != self.planned_at || !self.visible.purges.is_empty() || can_complete
    }

    /// The bytes that cleaning would reclaim, as of the last [`plan`](Self::plan).
    #[must_use]
    pub fn backlog_bytes(&self) -> u64 {
        self.backlog_bytes
    }

    /// Prepares the job that drops the files at these positions in `view`'s list, with the
    /// `_segments` records that commit it.
    fn dropping(&self, view: &CleanerView, files: &[usize]) -> Dropping {
        let files: Vec<_> = files.iter().map(|at| Arc::clone(&view.files[*at].file)).collect();
        let mut removed = self.removed.clone();
        for range in files.iter().filter_map(|file| range_of(file)) {
            removed.add(range);
        }
        let mut records = vec![SegmentsRecord::Removed(Some(removed.clone()))];
        records.extend(files.iter().filter_map(segment_tombstone));
        Dropping { files, removed, records }
    }

    /// Prepares a scan for a `range` of the keys of the `due` partitions, in all sealed files without
    /// corruption.
    fn scan(
        &self,
        view: &CleanerView,
        due: &[PartitionId],
        range: KeyRange,
        inputs: &CleanerInputs<'_>,
    ) -> DirtyScan {
        let files = view.files.iter().map(|sealed| Arc::clone(&sealed.file));
        let (avoided, files): (Vec<_>, Vec<_>) = files.partition(|file| self.is_avoided(file));
        let due: HashSet<PartitionId> = due.iter().copied().collect();
        let parts_in = |files: &[Arc<LogFile>]| {
            let ids = files.iter().map(|file| file.id).collect();
            let mut parts = self.parts(&ids, &|id| due.contains(&id));
            parts.retain(|part| part.compacted);
            parts
        };
        DirtyScan {
            visible: Arc::clone(&self.visible),
            parts: parts_in(&files),
            avoided: parts_in(&avoided),
            files,
            horizon: self.horizon(inputs),
            range,
            keys_bytes_max: self.keys_bytes_max,
        }
    }

    /// Prepares the rewrite of adjacent `files` into one segment, with the records that commit it.
    /// Returns `None` if they have no live data any more.
    fn rewriting(
        &mut self,
        files: Vec<Arc<LogFile>>,
        inputs: &CleanerInputs<'_>,
    ) -> Option<Rewriting> {
        let ids = files.iter().map(|file| file.id).collect();
        let parts = self.parts(&ids, inputs.is_compacted);
        let first = files.first()?;
        let last = files.last()?.seal()?;
        if parts.is_empty() {
            return None;
        }

        let prev_crc = first.seal()?.prev_crc;
        self.segments += 1;
        let epoch = self.identity.epoch;
        let number = self.segments;
        let name = SegmentName { first: first.header.first, epoch, number };
        let range = CsnRange { first: first.header.first, last: last.newest.csn };
        let origin = Origin { identity: self.identity, name, prev_crc, newest: last.newest };
        let mut removed = self.removed.clone();
        let records = records_of(name, range, &files, &mut removed);
        let rewrite = Rewrite {
            visible: Arc::clone(&self.visible),
            origin,
            files,
            parts,
            horizon: self.horizon(inputs),
            keys_bytes_max: self.keys_bytes_max,
            scanned: self.keys.clone(),
            erased: None,
        };
        Some(Rewriting { rewrite, removed, records })
    }

    /// Computes which records compaction may remove now.
    fn horizon(&self, inputs: &CleanerInputs<'_>) -> Horizon {
        let CleanerInputs { now, views_csn, .. } = *inputs;
        let rules = inputs.rules.clone();
        Horizon::new(now, rules, views_csn, self.tombstones_kept, &self.visible.times)
    }

    /// Applies the result of a job, once its records are durable. Readers switch to the new
    /// segment, and the old files are removed after their last reader.
    pub fn install(&mut self, cleaned: Cleaned) {
        let Report { files, bytes, segment_bytes } = cleaned.report();
        self.visible.count(|stats| {
            let files = files.saturating_sub(u64::from(segment_bytes > 0));
            stats.journal_files = stats.journal_files.saturating_sub(files);
            let bytes = bytes.saturating_sub(segment_bytes);
            stats.journal_bytes = stats.journal_bytes.saturating_sub(bytes);
        });
        match cleaned.result {
            Done::Rolled => {}
            Done::Scanned(scanned) => self.apply_scan(scanned),
            Done::Searched { file, is_found } => {
                if let Some(pass) = &mut self.pass {
                    pass.apply_search(file, is_found);
                }
            }
            Done::Dropped(files, removed) => {
                self.removed = removed;
                self.visible.sealed.remove(&files);
                self.mark_obsolete(&files);
            }
            Done::Rewritten(rewritten, removed) => {
                self.removed = removed;
                self.replace_files(&rewritten);
            }
        }
    }

    /// Discards the result of a job whose records were rejected, and removes its segment.
    ///
    /// If the outcome of the commit is unknown, call neither this nor [`install`](Self::install):
    /// recovery resolves it.
    pub fn discard(&mut self, cleaned: Cleaned) {
        let why = "the result of a job could not be committed; the broker's log has the reason";
        self.abandon_passes(&Error::PurgeBlocked(why.to_owned()));
        if let Done::Rewritten(rewritten, _) = cleaned.result {
            self.visible.sealed.remove_pending(&rewritten.new);
            rewritten.new.mark_obsolete(self.visible.files.shared_storage());
        }
    }

    /// Handles a failed job. A corrupt file is skipped from now on, a full disk makes the next job
    /// smaller, and a failed sync stops the broker.
    pub fn failed(&mut self, error: &Error) {
        self.abandon_passes(error);
        match error {
            Error::Corrupt { path, .. } => {
                let all = self.visible.sealed.all();
                let bad = all.iter().map(|sealed| &sealed.file).filter(|file| file.path == *path);
                self.avoided.extend(bad.map(|file| file.id));
            }
            Error::Sync { .. } => (self.on_fatal)(error),
            _ if error.is_disk_full() => self.segment_bytes /= 4,
            _ => {}
        }
    }

    /// Replaces what is known about the scanned partitions with the result of a new scan.
    fn apply_scan(&mut self, scanned: DirtyScanResult) {
        if let Some(pass) = &mut self.pass {
            let files = self.visible.sealed.all();
            pass.apply_scan(&scanned, files.iter().map(|sealed| &*sealed.file));
        }
        let DirtyScanResult { ends, superseded, keys, .. } = scanned;
        let partitions: HashSet<PartitionId> =
            ends.iter().map(|(partition, _)| *partition).collect();
        self.superseded.retain(|(_, partition), _| !partitions.contains(partition));
        self.superseded.extend(superseded);
        self.scanned.extend(ends);
        self.partial.retain(|partition| !partitions.contains(partition));
        // A pass covers the other keys in its later rounds.
        if keys.sample_interval() > 1 && self.pass.is_none() {
            self.partial.extend(&partitions);
        }
        self.keyed = partitions;
        self.keys = Some(keys);
    }

    /// Switches readers from the rewritten files to their new segment, and releases the old files.
    fn replace_files(&mut self, rewritten: &Rewritten) {
        let Rewritten { old, new, summary, partitions } = rewritten;
        let ids: HashSet<u64> = old.iter().map(|file| file.id).collect();
        for id in partitions {
            if let Some(partition) = self.visible.partition(*id) {
                let row = summary.partitions.iter().find(|row| row.partition == *id);
                partition.replace(&ids, row.map(|row| Span::new(row, new)));
            }
        }
        self.has_rewritten = true;
        self.segment_bytes = self.bounds.segment_bytes.min(2 * self.segment_bytes.max(1));
        self.visible.sealed.replace(old, new, summary);
        self.mark_obsolete(old);
    }

    /// Has these files removed after their last reader, and forgets the scan results for them.
    fn mark_obsolete(&mut self, files: &[Arc<LogFile>]) {
        for file in files {
            file.mark_obsolete(self.visible.files.shared_storage());
            self.obsolete.add(file);
            self.superseded.retain(|(id, _), _| *id != file.id);
        }
    }
}

/// The range of commits that a sealed file holds, or that a segment replaces. Returns `None` if the
/// file is not sealed.
fn range_of(file: &LogFile) -> Option<CsnRange> {
    Some(CsnRange { first: file.header.first, last: file.seal()?.newest.csn })
}

/// The tombstone that deletes a segment's record from `_segments`. Returns `None` for a journal
/// file, which has no record.
fn segment_tombstone(file: &Arc<LogFile>) -> Option<SegmentsRecord> {
    let is_segment = file.header.kind == FileKind::Segment;
    is_segment.then(|| SegmentsRecord::Segment(file_name(&file.path).to_owned(), None))
}

/// Builds the records of `_segments` that replace `files` with the segment `name`. The segment
/// covers all commits in `range`, so any of them that were dropped earlier are taken out of
/// `removed`.
fn records_of(
    name: SegmentName,
    range: CsnRange,
    files: &[Arc<LogFile>],
    removed: &mut RemovedRecord,
) -> Vec<SegmentsRecord> {
    let replaces = files.iter().map(|file| file_name(&file.path).to_owned()).collect();
    let segment = SegmentRecord { first: range.first, last: range.last, replaces };
    let mut records = vec![SegmentsRecord::Segment(name.to_string(), Some(segment))];
    records.extend(files.iter().filter_map(segment_tombstone));
    if removed.remove_within(range) {
        records.push(SegmentsRecord::Removed(Some(removed.clone())));
    }
    records
}
