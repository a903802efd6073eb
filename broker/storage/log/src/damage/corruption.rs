//! *Corruption*: durable bytes of a log file that have changed, and the offsets that are *lost* as
//! a result.
//!
//! An *entry* is the log's record of one commit, and is numbered by its commit sequence number
//! (CSN). **A file with corruption is quarantined**: the cleaner never touches it, not even after
//! an operator has accepted the loss.

use std::fmt::Display;
use std::sync::OnceLock;

use logmill_model::internal::CsnRange;
use logmill_model::{PartitionId, limits};
use parking_lot::Mutex;

use super::accepted::AcceptedLosses;
use crate::format::{ENTRY_HEADER_BYTES, ROW_BYTES_MIN};
use crate::{Error, OffsetRange};

/// The maximum number of corruptions that are recorded. A failing disk would add them without
/// bound.
const CORRUPTIONS_MAX: usize = 1000;
/// The maximum number of lost offset ranges that are recorded for one corruption.
const LOST_MAX: usize = 16 * 1024;
/// The largest encoded size of a lost range in the record that accepts it, in bytes.
const RANGE_BYTES_MAX: usize = 53;
// One record must hold both the new and the previously accepted ranges.
const _: () = assert!(2 * LOST_MAX * RANGE_BYTES_MAX < limits::SHARED_BATCH_BYTES_MAX * 9 / 10);
/// The assumed upper bound for the size of files that are missing, in bytes.
pub(crate) const MISSING_BYTES_MAX: u64 = 1 << 40;
/// The most offsets that one corruption is assumed to hide in a partition: two years of a million records per second. Offsets
/// must stay far below 2^52 even after many losses, since producer IDs derive from them, and JavaScript's numbers end at 2^53.
const HIDDEN_OFFSETS_MAX: u64 = 1 << 46;
/// The size of the smallest entry with a record.
const ENTRY_BYTES_MIN: u64 = (ENTRY_HEADER_BYTES + ROW_BYTES_MIN + BATCH_BYTES_MIN) as u64;
/// The size in bytes of the smallest stored batch. It has only its header, which is stored without
/// its zero bytes: two bytes that mark where those were, and the version.
const BATCH_BYTES_MIN: usize = 3;

/// A corrupt region of a file.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Corruption {
    pub path: String,
    pub position: u64,
    /// The number of unreadable bytes.
    pub bytes: u64,
    /// The entries that were lost completely; `None` if there are none, or if that is unknown.
    pub csns: Option<CsnRange>,
    /// A description of the problem.
    pub what: String,
    /// The offsets that are lost, or that the lost records may have had.
    pub lost: Vec<OffsetRange>,
    /// Whether partitions that have no other batch in the log may also have lost records.
    pub may_hide_partitions: bool,
    /// Whether the file is truncated or missing, so that the number of lost bytes is unknown.
    pub(crate) is_cut: bool,
}

impl Corruption {
    /// Creates a corruption of `bytes` bytes at `position` in the file at `path`, with no known
    /// losses yet.
    pub(crate) fn at(path: &str, position: u64, bytes: u64, what: impl Display) -> Self {
        Self {
            path: path.to_owned(),
            position,
            bytes,
            csns: None,
            what: what.to_string(),
            lost: Vec::new(),
            may_hide_partitions: false,
            is_cut: false,
        }
    }

    /// The error for a backup that encounters this corruption.
    pub(crate) fn not_accepted(self) -> Error {
        let Self { path, position, what, .. } = self;
        Error::NotAccepted { path, position, what }
    }

    /// Logs the corruption as an error, with advice for the operator.
    pub(crate) fn report(&self) {
        let Self { path, position, bytes, what, .. } = self;
        tracing::error!(
            path,
            position,
            bytes,
            what,
            "the log is corrupt; the rest is still served; accept the loss with `logmill inspect repair`"
        );
    }

    /// An upper bound for the number of entries that were lost completely; 0 if none are known to
    /// be.
    pub(crate) fn entries_max(&self) -> u64 {
        match self.csns {
            Some(CsnRange { first, last }) => last.0 - first.0 + 1,
            None => 0,
        }
    }

    /// Upper bound of the offsets that the lost entries used in one partition. Unless a later batch
    /// proves the partition's end, the end advances by this much so that no offset is reused.
    ///
    /// Each append takes at least an envelope and a batch header in the file, and has at most
    /// `BATCH_RECORDS_MAX` records. The size of the corruption is a limit only if no bytes are
    /// missing.
    pub(crate) fn offsets_max(&self) -> u64 {
        let by_entries = self.entries_max().saturating_mul(limits::APPENDS_MAX as u64);
        let bytes = if self.is_cut { MISSING_BYTES_MAX } else { self.bytes };
        let by_bytes = bytes / (ROW_BYTES_MIN + BATCH_BYTES_MIN) as u64;
        let batches = by_entries.min(by_bytes);
        batches.saturating_mul(limits::BATCH_RECORDS_MAX as u64).min(HIDDEN_OFFSETS_MAX)
    }
}

/// An upper bound for the number of entries in this many bytes. Unless a later entry shows the
/// newest CSN, it advances by this much, so that none is reused.
pub(crate) fn entries_in(bytes: u64) -> u64 {
    bytes / ENTRY_BYTES_MIN + 1
}

/// All known corruption, and the accepted losses.
#[derive(Debug, Default)]
pub(crate) struct Corruptions {
    known: Mutex<Vec<Corruption>>,
    /// The losses that were accepted when the log was opened; unset until recovery has finished.
    accepted: OnceLock<AcceptedLosses>,
}

impl Corruptions {
    /// Records a corruption, or extends the known one at the same position. Returns whether it was
    /// recorded as a new one.
    pub(crate) fn add(&self, corruption: Corruption) -> bool {
        let mut corruptions = self.known.lock();
        if let Some(known) =
            corruptions.iter_mut().find(|known| known.is_at(&corruption.path, corruption.position))
        {
            known.bytes = known.bytes.max(corruption.bytes);
            corruption.lost.into_iter().for_each(|lost| known.add_lost(lost));
            return false;
        }
        if corruptions.len() >= CORRUPTIONS_MAX {
            return false;
        }
        corruptions.push(corruption);
        true
    }

    /// Adds a lost range to the known corruption at `position` in the file at `path`.
    pub(crate) fn add_lost(&self, path: &str, position: u64, lost: OffsetRange) {
        if let Some(known) = self.known.lock().iter_mut().find(|known| known.is_at(path, position))
        {
            known.add_lost(lost);
        }
    }

    /// Removes the lost ranges of a partition whose topic was deleted.
    pub(crate) fn forget(&self, partition: PartitionId) {
        for corruption in self.known.lock().iter_mut() {
            corruption.lost.retain(|lost| lost.partition != partition);
        }
    }

    /// The offsets that this partition has lost across all corruptions.
    pub(crate) fn lost_of(&self, partition: PartitionId) -> Vec<OffsetRange> {
        let corruptions = self.known.lock();
        let lost = corruptions.iter().flat_map(|corruption| &corruption.lost);
        lost.filter(|lost| lost.partition == partition).copied().collect()
    }

    pub(crate) fn all(&self) -> Vec<Corruption> {
        self.known.lock().clone()
    }

    /// Whether the file at `path` has known corruption, and so is quarantined.
    pub(crate) fn is_in(&self, path: &str) -> bool {
        self.known.lock().iter().any(|known| known.path == path)
    }

    pub(crate) fn accept(&self, accepted: AcceptedLosses) {
        let is_first = self.accepted.set(accepted).is_ok();
        debug_assert!(is_first, "a log is opened once");
    }

    pub(crate) fn accepted(&self) -> Option<&AcceptedLosses> {
        self.accepted.get()
    }
}

impl Corruption {
    pub(crate) fn is_at(&self, path: &str, position: u64) -> bool {
        self.path == path && self.position == position
    }

    fn add_lost(&mut self, lost: OffsetRange) {
        if !self.lost.contains(&lost) && self.lost.len() < LOST_MAX {
            self.lost.push(lost);
        }
    }
}
