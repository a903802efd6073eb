//! The cleaner reclaims the space of records that are no longer needed.
//!
//! It works on sealed files, in three kinds of [`Job`]: it drops files without live data, rewrites
//! files that are more than half dead into one segment (`rewrite.rs`), and scans compacted
//! partitions for superseded records (`dirty_scan.rs`). `plan.rs` selects the next job, and
//! `lag_pass.rs` adds the jobs that a topic's maximum compaction lag requires.
//!
//! **Running a job has no visible effect.** It leaves existing files unchanged and adds at most one
//! segment. Its result takes effect once the records that it returns are durable in `_segments`;
//! only then may [`Cleaner::install`] switch readers to the segment and release the old files,
//! which are removed after their last reader. Recovery relies on the same records.

mod compact;
mod dirty_scan;
mod job;
mod key_compaction;
mod keys;
mod lag;
mod lag_pass;
mod maintenance;
mod part;
mod plan;
mod rewrite;
mod segment;
mod stats;
mod throttle;
mod walk;

use std::collections::{HashMap, HashSet};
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
use dirty_scan::{DirtyScan, DirtyScanResult};
use job::{Done, Dropping, Rewriting, Task};
use keys::KeyMap;
use lag_pass::LagPass;
use plan::{Bounds, Planned, backlog_bytes, plan};
use rewrite::{Rewrite, Rewritten};
use segment::Origin;
use stats::CleanerView;

pub use job::{Cleaned, Job, Report};
pub use key_compaction::KeyCompaction;
pub use lag::LagTracker;
pub(crate) use maintenance::JournalMaintenance;
pub use throttle::Throttle;

/// Maximum files per job, since its record lists them all.
const FILES_MAX: usize = 1024;
/// A rewrite must reclaim at least this fraction of a journal file.
const GAIN_PART: u64 = 128;

/// Engine state that determines which records are still needed.
pub struct CleanerInputs<'a> {
    /// The time of the newest entry, or a little earlier.
    pub now: Timestamp,
    /// All views durably include the entries up to this one. Later ones are not touched.
    pub views_csn: Csn,
    /// Whether a partition needs only the last value of each key.
    pub is_compacted: &'a dyn Fn(PartitionId) -> bool,
    /// When the records of compacted partitions may be removed, and when they must be.
    pub rules: CompactionRules,
}

/// Plans cleaning jobs and installs their results, one job at a time.
#[derive(derive_more::Debug)]
#[debug("Cleaner")]
pub struct Cleaner {
    visible: Arc<VisibleLog>,
    /// The queue of the journal's writer.
    queue: Arc<Queue>,
    identity: StartIdentity,
    bounds: Bounds,
    /// The size of a journal file.
    file_bytes: u64,
    /// The segment size limit; reduced after the disk was full.
    segment_bytes: u64,
    on_fatal: OnFatal,
    keys_bytes_max: usize,
    tombstones_kept: Duration,
    /// The number of segments written since startup.
    segments: u64,
    /// The entries whose files were dropped.
    removed: RemovedRecord,
    /// Files on which a job failed, by id.
    avoided: HashSet<u64>,
    /// The offset up to which each compacted partition was scanned.
    scanned: HashMap<PartitionId, Offset>,
    /// Superseded bytes found by scans, by file and partition.
    superseded: HashMap<(u64, PartitionId), u64>,
    /// The keys that the last scan has collected.
    keys: Option<Arc<KeyMap>>,
    /// The partitions of those keys.
    keyed: HashSet<PartitionId>,
    /// Partitions with more keys than fit into the last scan.
    partial: Vec<PartitionId>,
    /// Whether a rewrite was done since the cleaner was last idle.
    has_rewritten: bool,
    /// Whether a topic had a maximum lag at the last plan.
    has_max_lags: bool,
    lags: LagTracker,
    /// The running pass over partitions that have reached their maximum lag.
    lag_pass: Option<LagPass>,
    /// The time of the last step of such a pass.
    lag_pass_time: Option<Timestamp>,
    backlog_bytes: u64,
    /// The change counter at the last plan.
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
            // One map is kept from the last scan; each job makes another.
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
            lag_pass: None,
            lag_pass_time: None,
            backlog_bytes: 0,
            planned_at: 0,
        }
    }

    /// Returns the next job, if one is worthwhile.
    pub fn plan(&mut self, inputs: &CleanerInputs<'_>) -> Option<Job> {
        self.planned_at = self.visible.changes();
        self.has_max_lags = inputs.rules.topics.values().any(|topic| topic.max_lag_ms.is_some());
        let task = self.next_task(inputs);
        let task =
            if task.is_none() && self.needs_another_scan() { self.next_task(inputs) } else { task };
        if task.is_none() {
            self.keys = None;
            self.keyed.clear();
        }
        task.map(Job)
    }

    fn next_task(&mut self, inputs: &CleanerInputs<'_>) -> Option<Task> {
        let view = self.view(inputs);
        self.backlog_bytes = backlog_bytes(&view.stats);
        let bounds = Bounds { segment_bytes: self.segment_bytes, ..self.bounds };
        let planned = plan(&view.stats, bounds);
        // A pass must not interrupt the rewrites that use the keys of the last scan.
        let may_compact_overdue = match planned {
            Some(Planned::Drop(_)) => false,
            Some(Planned::Rewrite(_)) => self.lag_pass.is_some() || self.keys.is_none(),
            None => true,
        };
        if may_compact_overdue && let Some(task) = self.lag_task(&view, inputs, bounds) {
            return Some(task);
        }
        // A rewrite omits only what it has the keys for, so a scan precedes it. The keys of the last
        // scan are used before the next one runs.
        let scans_first = match planned {
            Some(_) if self.keys.is_some() || view.due.is_empty() => {
                view.wasteful.iter().any(|id| !self.keyed.contains(id))
            }
            _ => !view.due.is_empty(),
        };
        match planned {
            Some(Planned::Drop(files)) => Some(Task::Drop(self.dropping(&view, &files))),
            _ if scans_first => {
                let ids = [&view.due[..], &view.wasteful].concat();
                Some(Task::Scan(self.scan(&view, &ids, inputs)))
            }
            Some(Planned::Rewrite(run)) => {
                let files = view.files[run].iter().map(|sealed| Arc::clone(&sealed.file)).collect();
                self.rewriting(files, inputs).map(Task::Rewrite)
            }
            None => None,
        }
    }

    /// Whether to scan another subset of keys: the last scan could not hold all keys, and its
    /// results led to a rewrite.
    fn needs_another_scan(&mut self) -> bool {
        let partial = std::mem::take(&mut self.partial);
        let again = std::mem::take(&mut self.has_rewritten) && !partial.is_empty();
        if again {
            self.scanned.extend(partial.into_iter().map(|partition| (partition, Offset::ZERO)));
        }
        again
    }

    /// The newest entry in the sealed files.
    #[must_use]
    pub fn newest(&self) -> Csn {
        let files = self.visible.sealed.all();
        let seal = files.last().and_then(|last| last.file.seal());
        seal.map_or(Csn::ZERO, |seal| seal.newest.csn)
    }

    /// Whether the log has changed since the last [`plan`](Self::plan): a file was sealed, a start
    /// offset moved, or a topic was deleted. Elapsed time does not count as a change.
    #[must_use]
    pub fn has_changes(&self) -> bool {
        self.visible.changes() != self.planned_at
    }

    /// The bytes that cleaning would reclaim, as of the last [`plan`](Self::plan).
    #[must_use]
    pub fn backlog_bytes(&self) -> u64 {
        self.backlog_bytes
    }

    fn dropping(&self, view: &CleanerView, files: &[usize]) -> Dropping {
        let files: Vec<_> = files.iter().map(|at| Arc::clone(&view.files[*at].file)).collect();
        let mut removed = self.removed.clone();
        files.iter().filter_map(|file| range_of(file)).for_each(|range| removed.add(range));
        let mut records = vec![SegmentsRecord::Removed(Some(removed.clone()))];
        records.extend(files.iter().filter_map(segment_tombstone));
        Dropping { files, removed, records }
    }

    fn scan(
        &self,
        view: &CleanerView,
        due: &[PartitionId],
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
            keys_bytes_max: self.keys_bytes_max,
        }
    }

    fn rewriting(
        &mut self,
        files: Vec<Arc<LogFile>>,
        inputs: &CleanerInputs<'_>,
    ) -> Option<Rewriting> {
        let ids = files.iter().map(|file| file.id).collect();
        let parts = self.parts(&ids, inputs.is_compacted);
        let first = files.first()?;
        let last = files.last()?.seal()?;
        // Files that died since the plan are dropped by the next job.
        parts.first()?;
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
        };
        Some(Rewriting { rewrite, removed, records })
    }

    fn horizon(&self, inputs: &CleanerInputs<'_>) -> Horizon {
        let CleanerInputs { now, views_csn, .. } = *inputs;
        let rules = inputs.rules.clone();
        Horizon::new(now, rules, views_csn, self.tombstones_kept, &self.visible.times)
    }

    /// Installs a job's result once its records are durable. Readers switch to the new file, and
    /// the old files are removed after their last reader.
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

    /// Discards a job's result and removes its segment after its records were rejected.
    ///
    /// If the outcome is unknown, call neither this nor [`install`](Self::install): recovery
    /// resolves it.
    pub fn discard(&mut self, cleaned: Cleaned) {
        self.lag_pass = None;
        if let Done::Rewritten(rewritten, _) = cleaned.result {
            self.visible.sealed.remove_pending(&rewritten.new);
            rewritten.new.mark_obsolete(self.visible.files.shared_storage());
        }
    }

    /// Handles a failed job. A corrupt file is skipped from now on, a full disk makes the next job
    /// smaller, and a failed sync stops the broker.
    pub fn failed(&mut self, error: &Error) {
        self.lag_pass = None;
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

    fn apply_scan(&mut self, scanned: DirtyScanResult) {
        if let Some(pass) = &mut self.lag_pass {
            pass.apply_scan(&scanned);
        }
        let DirtyScanResult { ends, superseded, keys, .. } = scanned;
        let partitions: HashSet<PartitionId> =
            ends.iter().map(|(partition, _)| *partition).collect();
        self.superseded.retain(|(_, partition), _| !partitions.contains(partition));
        self.superseded.extend(superseded);
        self.scanned.extend(ends);
        self.partial.retain(|partition| !partitions.contains(partition));
        if keys.sample_interval() > 1 {
            self.partial.extend(&partitions);
        }
        self.keyed = partitions;
        self.keys = Some(keys);
    }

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

    /// Marks files for removal after their last reader.
    fn mark_obsolete(&mut self, files: &[Arc<LogFile>]) {
        for file in files {
            file.mark_obsolete(self.visible.files.shared_storage());
            self.superseded.retain(|(id, _), _| *id != file.id);
        }
    }
}

/// The entries that a sealed file replaces or holds.
fn range_of(file: &LogFile) -> Option<CsnRange> {
    Some(CsnRange { first: file.header.first, last: file.seal()?.newest.csn })
}

/// The tombstone for a file's segment record, if the file is a segment.
fn segment_tombstone(file: &Arc<LogFile>) -> Option<SegmentsRecord> {
    let is_segment = file.header.kind == FileKind::Segment;
    is_segment.then(|| SegmentsRecord::Segment(file_name(&file.path).to_owned(), None))
}

/// The records that replace these files with a segment.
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
