//! The state of the log that is visible to readers: all durable entries, and nothing else.
//!
//! Readers share this state with the writer. Each partition has its own lock, which is never held
//! while reading from disk.
//!
//! A *corruption* is a damaged region of a file, and a *loss* is a range of offsets that it has
//! made unreadable. An operator can *accept* a loss, after which reads skip it. A corruption that
//! destroyed whole entries may *hide* partitions: their only batches may have been in those
//! entries. CSN stands for commit sequence number.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};

use logmill_model::{Csn, Offset, PartitionId};
use parking_lot::{Mutex, RwLock};

use super::partition::{CorruptRange, Partition};
use super::span::Span;
use super::time_corrections::TimeCorrections;
use crate::clean::PurgeRequests;
use crate::damage::{AcceptedLosses, Corruptions};
use crate::files::{Files, LogFile, SealedFiles, Summary};
use crate::{Corruption, Error, OffsetRange, Stats};

type Partitions = HashMap<PartitionId, Arc<Partition>>;

/// The partitions, files and known corruption of an open log.
#[derive(Debug)]
pub(crate) struct VisibleLog {
    partitions: RwLock<Partitions>,
    /// The CSN of the newest entry whose batches are visible.
    durable_csn: AtomicU64,
    pub(crate) files: Files,
    pub(crate) sealed: SealedFiles,
    pub(crate) corruptions: Corruptions,
    pub(crate) times: TimeCorrections,
    /// The unaccepted corruptions that destroyed whole entries, and so may have held all batches of
    /// some partitions.
    hiding: Mutex<Vec<Corruption>>,
    /// The start offsets of the partitions when the log was opened.
    starts: OnceLock<HashMap<PartitionId, Offset>>,
    /// A counter of the changes that may create work for the log cleaner: trims, deleted partitions
    /// and sealed files.
    changes: AtomicU64,
    /// The newest commit that can have a batch of a partition that was deleted while the active
    /// file had batches of it.
    last_deleted_commit: AtomicU64,
    /// The purges that wait for the log cleaner.
    pub(crate) purges: PurgeRequests,
    stats: Mutex<Stats>,
}

impl VisibleLog {
    pub(crate) fn new(files: Files) -> Self {
        Self {
            partitions: RwLock::default(),
            durable_csn: AtomicU64::new(0),
            files,
            sealed: SealedFiles::default(),
            corruptions: Corruptions::default(),
            times: TimeCorrections::default(),
            hiding: Mutex::default(),
            starts: OnceLock::new(),
            changes: AtomicU64::new(0),
            last_deleted_commit: AtomicU64::new(0),
            purges: PurgeRequests::default(),
            stats: Mutex::default(),
        }
    }

    pub(crate) fn partition(&self, id: PartitionId) -> Option<Arc<Partition>> {
        self.partitions.read().get(&id).cloned()
    }

    pub(crate) fn partition_or_new(&self, id: PartitionId) -> Arc<Partition> {
        if let Some(partition) = self.partition(id) {
            return partition;
        }
        let mut partitions = self.partitions.write();
        Arc::clone(partitions.entry(id).or_default())
    }

    /// All partitions with the offsets they serve, in order.
    pub(crate) fn partitions(&self) -> Vec<(PartitionId, Range<Offset>)> {
        let mut partitions: Vec<_> =
            self.partitions.read().iter().map(|(id, state)| (*id, state.ends())).collect();
        partitions.sort_unstable_by_key(|(id, _)| *id);
        partitions
    }

    /// All partitions, in arbitrary order.
    pub(crate) fn all_partitions(&self) -> Vec<(PartitionId, Arc<Partition>)> {
        self.partitions.read().iter().map(|(id, partition)| (*id, Arc::clone(partition))).collect()
    }

    /// Sets the start offsets that recovery found for the partitions. Losses before them are
    /// irrelevant. Must be called only once.
    pub(crate) fn set_starts(&self, starts: HashMap<PartitionId, Offset>) {
        let is_first = self.starts.set(starts).is_ok();
        debug_assert!(is_first, "a log is opened once");
    }

    /// The offset that a partition was trimmed to, before or since the log was opened.
    pub(crate) fn start_of(&self, id: PartitionId) -> Offset {
        let start = self.starts.get().and_then(|starts| starts.get(&id)).copied();
        let trimmed = self.partition(id).map(|partition| partition.trimmed_to());
        start.max(trimmed).unwrap_or_default()
    }

    /// Clips a `lost` range to the offsets from its partition's start on. Returns `None` if
    /// retention had removed all of them anyway.
    pub(crate) fn missed(&self, lost: OffsetRange) -> Option<OffsetRange> {
        let from = lost.from.max(self.start_of(lost.partition));
        (from < lost.to).then_some(OffsetRange { from, ..lost })
    }

    /// Whether any corruption may have held all batches of a partition that the log therefore does
    /// not know.
    pub(crate) fn is_hiding(&self) -> bool {
        !self.hiding.lock().is_empty()
    }

    /// Sets the corruptions that destroyed whole entries, which may hide partitions.
    pub(crate) fn set_hiding(&self, corruptions: Vec<Corruption>) {
        *self.hiding.lock() = corruptions;
    }

    /// Declares that a partition has existed since the commit `since`. If the log has no batch of
    /// it, entries that were lost from then on may have had some. Each such corruption then becomes
    /// a loss in the partition, so that no offset is reused.
    pub(crate) fn ensure_partition(&self, id: PartitionId, since: Csn) {
        if self.partition(id).is_some_and(|partition| partition.last_file().is_some()) {
            return;
        }

        for corruption in self.hiding.lock().iter() {
            let predates_partition = corruption.csns.is_some_and(|lost| lost.last < since);
            if predates_partition {
                continue;
            }
            let partition = self.partition_or_new(id);
            if partition.has_lost_in(corruption) {
                continue;
            }
            let from = partition.end().max(self.start_of(id));
            let to = Offset(from.0.saturating_add(corruption.offsets_max()));
            let lost = OffsetRange { partition: id, from, to };
            partition.lose(CorruptRange::new(corruption, lost));
            self.corruptions.add_lost(&corruption.path, corruption.position, lost);
        }
    }

    /// Applies the `accepted` losses, after recovery has found all corruption. An accepted
    /// corruption no longer hides partitions, since its acceptance records which offsets it cost.
    pub(crate) fn accept(&self, accepted: AcceptedLosses) {
        for OffsetRange { partition, from, to } in accepted.ranges() {
            self.partition_or_new(partition).accept(from, to);
        }
        self.corruptions.accept(accepted);

        let known = self.corruptions.all();
        self.hiding.lock().retain(|hiding| {
            // The known copy has all losses that were attributed to the corruption.
            let same = known.iter().find(|other| other.is_at(&hiding.path, hiding.position));
            same.is_none_or(|corruption| !self.is_accepted(corruption))
        });
    }

    /// Whether all losses caused by a corruption were accepted.
    pub(crate) fn is_accepted(&self, corruption: &Corruption) -> bool {
        if !self.corruptions.accepted().is_some_and(|accepted| accepted.has(corruption)) {
            return false;
        }
        corruption.lost.iter().filter_map(|lost| self.missed(*lost)).all(|lost| {
            let partition = self.partition(lost.partition);
            partition.is_some_and(|partition| partition.is_accepted(lost.from, lost.to))
        })
    }

    /// Returns the corruptions whose losses have not all been accepted. Their lost ranges omit
    /// offsets that have been trimmed.
    pub(crate) fn unaccepted_corruptions(&self) -> Vec<Corruption> {
        let mut open = self.corruptions.all();
        open.retain(|corruption| !self.is_accepted(corruption));
        for corruption in &mut open {
            corruption.lost =
                corruption.lost.iter().filter_map(|lost| self.missed(*lost)).collect();
        }
        open
    }

    /// Records corruption that was found after startup, and logs it if it is new and not accepted.
    pub(crate) fn found(&self, corruption: Corruption) {
        if self.corruptions.add(corruption.clone()) && !self.is_accepted(&corruption) {
            corruption.report();
        }
    }

    /// Removes a partition whose topic was deleted, together with its losses.
    pub(crate) fn forget(&self, id: PartitionId) {
        let partition = self.partitions.write().remove(&id);
        if let Some(partition) = partition {
            if partition.has_active_batches() {
                self.last_deleted_commit.fetch_max(self.durable_csn().0, Ordering::Relaxed);
            }
            partition.clear();
        }
        self.corruptions.forget(id);
        self.count_change();
    }

    /// Returns the commit up to which the journal must be sealed, so that the active file has no
    /// batch of a deleted partition.
    pub(crate) fn last_deleted_commit(&self) -> Csn {
        Csn(self.last_deleted_commit.load(Ordering::Relaxed))
    }

    /// Changes the log's statistics with `update`, under their lock.
    pub(crate) fn count(&self, update: impl FnOnce(&mut Stats)) {
        update(&mut self.stats.lock());
    }

    pub(crate) fn stats(&self) -> Stats {
        *self.stats.lock()
    }

    /// Records a change that may create work for the log cleaner.
    pub(crate) fn count_change(&self) {
        self.changes.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of changes so far that may have created work for the log cleaner.
    pub(crate) fn changes(&self) -> u64 {
        self.changes.load(Ordering::Relaxed)
    }

    /// Makes the batches of a sealed file visible during recovery. Files must be added in the order
    /// of their entries. Fails if the file's offsets overlap those of an earlier file.
    pub(crate) fn publish_file(&self, file: &Arc<LogFile>, summary: &Summary) -> Result<(), Error> {
        for row in &summary.partitions {
            let partition = row.partition;
            let base = row.base;
            if let Err(end) = self.partition_or_new(partition).push_span(Span::new(row, file)) {
                let what =
                    format!("{partition} ends at offset {end}, but a batch begins at {base}");
                return Err(Error::corrupt(&file.path, 0, what));
            }
        }
        self.sealed.add(file, summary);
        Ok(())
    }

    /// Switches readers to the stored index of the active file, which was just sealed. `summary`
    /// lists the file's partitions.
    pub(crate) fn seal_file(&self, file: &Arc<LogFile>, summary: &Summary) {
        for row in &summary.partitions {
            if let Some(partition) = self.partition(row.partition) {
                partition.seal(row, file);
            }
        }
        self.sealed.add(file, summary);
        self.count_change();
    }

    pub(crate) fn durable_csn(&self) -> Csn {
        Csn(self.durable_csn.load(Ordering::Acquire))
    }

    /// Publishes the CSN of the newest entry whose batches are visible.
    pub(crate) fn set_durable_csn(&self, csn: Csn) {
        self.durable_csn.store(csn.0, Ordering::Release);
    }
}
