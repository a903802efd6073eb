//! The errors of the log.

use std::fmt::Display;
use std::io;
use std::sync::Arc;

use logmill_model::{Csn, Offset, PartitionId};

use crate::StoredBatch;
use crate::format::FormatMismatch;
use crate::storage::SyncSite;

/// An error from opening, writing or reading the log. Cheap to clone, so that one failure can be
/// delivered to every affected caller.
#[derive(Debug, Clone, thiserror::Error)]
pub enum Error {
    /// Another process has locked the data directory.
    #[error("another broker is using {place}; stop it, or choose another data directory")]
    Locked { place: String },
    /// Another broker has taken over the log. Entries in flight have an unknown outcome, so their
    /// writers retry on the new owner.
    #[error("another broker has taken over {place}")]
    Fenced { place: String },
    /// The object store has lost entries that a broker had already committed. Nothing was changed.
    #[error(
        "{place} ends with entry {newest}, but a broker had entry {expected}: objects were deleted there, perhaps by a lifecycle rule; restore them from the bucket's versions, or stop all brokers, delete the objects below `brokers/`, and restart them to continue without the lost entries"
    )]
    StoreLost { place: String, newest: Csn, expected: Csn },
    /// A storage operation failed. If it was a write to the journal, the broker must stop: only
    /// recovery can determine what is on disk.
    #[error("cannot {action} {path}: {source}{}", advice(.source))]
    Io { action: &'static str, path: String, source: Arc<io::Error> },
    /// A sync failed. The broker must stop, and the sync must not be retried: the page cache may
    /// have marked pages clean that never reached the disk.
    #[error(
        "failed to sync the {site} in {path}: {source}{}; stop the broker, check the disk, and restart", advice(.source)
    )]
    Sync { site: SyncSite, path: String, source: Arc<io::Error> },
    /// A file is corrupt: bytes that were durable have changed. Nothing was changed on disk.
    #[error(
        "journal file {path} is corrupt at byte {position}: {what}; keep a copy of the data directory and restore it from a backup"
    )]
    Corrupt { path: String, position: u64, what: String },
    /// The requested offsets are lost: the bytes that held them have changed.
    #[error(
        "{partition} is corrupt from offset {from} to {to} (exclusive), at byte {position} of {path}; continue at {to}, or restore from a backup"
    )]
    CorruptRange {
        partition: PartitionId,
        /// The first lost offset.
        from: Offset,
        /// The first offset after the loss.
        to: Offset,
        path: String,
        position: u64,
    },
    /// A backup found corruption whose loss has not been accepted.
    #[error(
        "{path} is corrupt at byte {position}: {what}; a backup cannot include unaccepted losses: restore the data directory from an older backup, or stop the broker, run `logmill inspect repair --accept-loss` on the data directory, and back up again"
    )]
    NotAccepted { path: String, position: u64, what: String },
    /// A file has a storage format that this version does not support. Nothing was changed on disk.
    #[error("cannot open {path}: {mismatch}")]
    Format { path: String, mismatch: FormatMismatch },
    /// The log has an earlier format, and may not be upgraded. Nothing was changed on disk.
    #[error("cannot use {place}: {required}")]
    UpgradeRequired { place: String, required: crate::UpgradeRequired },
    /// A file does not belong to this journal: it is from another cluster or a backup, or was
    /// renamed. Nothing was changed on disk.
    #[error("journal file {path} does not belong to this journal: {what}; move it elsewhere")]
    Foreign { path: String, what: String },
    /// Entries are missing between two files, or at the end. Nothing was changed on disk.
    #[error(
        "{} are missing {place} {path}{}: a journal file is missing or truncated; put it back, or restore the data directory from a backup; `logmill inspect verify` shows what is lost, and `logmill inspect repair --accept-loss` accepts the loss", missing(.first, .last), though(.evidence)
    )]
    Missing {
        first: Csn,
        /// The last missing entry; `None` if it is unknown.
        last: Option<Csn>,
        /// Where the entries are missing relative to the file at `path`: `before` or `after`.
        place: &'static str,
        path: String,
        /// The evidence that the entries existed, which the message prints after the word "though".
        /// It is empty if the evidence is the next file.
        evidence: String,
    },
    /// The requested offset is before the partition's start.
    #[error("offset {asked} is out of range: {partition} has {start} to {end}")]
    OutOfRange { partition: PartitionId, asked: Offset, start: Offset, end: Offset },
    /// A segment is missing. Nothing was changed on disk.
    #[error(
        "segment {file} is missing, which holds entries {first} to {last}; put it back, or restore the data directory from a backup; `logmill inspect verify` shows what is lost, and `logmill inspect repair --accept-loss` accepts the loss"
    )]
    SegmentMissing {
        file: String,
        /// The first entry whose batches the segment holds.
        first: Csn,
        last: Csn,
    },
    /// There is no journal, but another file proves that one existed. Nothing was changed on disk.
    #[error(
        "the data directory is incomplete: it has {found}, but no journal file; restore it from a backup"
    )]
    JournalMissing { found: String },
    /// The restore of a backup into the directory was interrupted. Nothing was changed on disk.
    #[error("the restore into {place} is incomplete; run `logmill restore` again")]
    IncompleteBackup { place: String },
    /// The directory is a backup, but a file's size differs from when the backup was made. Nothing
    /// was changed on disk.
    #[error(
        "this copy of the backup is incomplete: {path} has {bytes} bytes, but {expected} according to backup.json; copy it again, or use another backup; `logmill inspect verify` shows what is lost, and `logmill inspect repair --accept-loss` accepts the loss"
    )]
    ChangedBackup {
        path: String,
        /// The file's actual size; 0 if it is missing.
        bytes: u64,
        expected: u64,
    },
    /// The directory is a backup, but its manifest is damaged. Nothing was changed on disk.
    #[error(
        "this copy of the backup may be incomplete: backup.json is damaged ({what}); copy it again, or use another backup; `logmill inspect repair --accept-loss` accepts that the newest records may be missing"
    )]
    DamagedManifest { what: String },
    /// The backup request was rejected. Nothing was changed.
    #[error("backup failed: {0}")]
    BackupRejected(String),
    /// The content of an object, such as a module, is corrupt.
    #[error("{name} is damaged; upload it again")]
    ObjectDamaged { name: String },
    /// A purge cannot complete, for the given reason. No data was lost.
    #[error("{0}")]
    PurgeBlocked(String),
    /// The operation ended early: it was canceled, the runtime is shutting down, or its blocking
    /// task panicked. The log's contents are unchanged, but a backup keeps the files that it has
    /// copied.
    #[error("interrupted; finished parts are kept or redone")]
    Interrupted,
    /// A task has panicked, and only recovery can restore the log's state.
    #[error("the log's {task} panicked; this is a bug in Logmill")]
    Panicked { task: &'static str },
}

fn missing(first: &Csn, last: &Option<Csn>) -> String {
    match last {
        Some(last) => format!("entries {first} to {last}"),
        None => format!("entries from {first} on"),
    }
}

fn though(evidence: &str) -> String {
    if evidence.is_empty() { String::new() } else { format!(", though {evidence}") }
}

impl From<logmill_task::Canceled> for Error {
    fn from(_: logmill_task::Canceled) -> Self {
        Self::Interrupted
    }
}

impl Error {
    pub(crate) fn io(action: &'static str, path: &str, source: io::Error) -> Self {
        Self::Io { action, path: path.to_owned(), source: Arc::new(source) }
    }

    pub(crate) fn sync(site: SyncSite, path: &str, source: io::Error) -> Self {
        Self::Sync { site, path: path.to_owned(), source: Arc::new(source) }
    }

    pub(crate) fn corrupt(path: &str, position: u64, what: impl Display) -> Self {
        Self::Corrupt { path: path.to_owned(), position, what: what.to_string() }
    }

    pub(crate) fn foreign(path: &str, what: impl Into<String>) -> Self {
        Self::Foreign { path: path.to_owned(), what: what.into() }
    }

    /// The error of a purge that had to skip the corrupt file at `path`.
    pub(crate) fn blocked_by_corruption(path: &str) -> Self {
        Self::PurgeBlocked(format!("{path} has corruption, so it cannot be rewritten"))
    }

    /// The error of a purge that cannot tell whether a batch has data to remove.
    #[must_use]
    pub fn undecodable(stored: &StoredBatch, cause: &logmill_model::Error) -> Self {
        let StoredBatch { partition, envelope, .. } = stored;
        let offset = envelope.base_offset;
        Self::PurgeBlocked(format!(
            "the batch at offset {offset} of {partition} cannot be decoded ({cause})"
        ))
    }

    /// Whether durable data has become unreadable.
    #[must_use]
    pub fn is_corrupt(&self) -> bool {
        matches!(self, Self::Corrupt { .. } | Self::CorruptRange { .. } | Self::NotAccepted { .. })
    }

    /// Whether the error is about a missing or truncated file of the log, whose loss an operator
    /// can accept.
    pub(crate) fn is_missing(&self) -> bool {
        matches!(
            self,
            Self::Missing { .. } | Self::SegmentMissing { .. } | Self::ChangedBackup { .. }
        )
    }

    /// Whether the disk is full. Space must be freed before restarting.
    #[must_use]
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } | Self::Sync { source, .. } if is_full(source))
    }
}

/// Adds the operation and the path to the error of a storage call.
pub(crate) trait IoContext<T> {
    fn context(self, action: &'static str, path: &str) -> Result<T, Error>;
}

impl<T> IoContext<T> for io::Result<T> {
    fn context(self, action: &'static str, path: &str) -> Result<T, Error> {
        self.map_err(|error| Error::io(action, path, error))
    }
}

/// Whether a disk, or this user's quota, is full.
fn is_full(source: &io::Error) -> bool {
    matches!(source.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Returns a suggestion to append to the message of an I/O error, or an empty string if there is
/// none.
fn advice(source: &io::Error) -> &'static str {
    match source.kind() {
        _ if is_full(source) => "; free some space and restart",
        io::ErrorKind::PermissionDenied => "; grant the broker's user access to it",
        io::ErrorKind::ReadOnlyFilesystem => "; mount it writable or use another data directory",
        io::ErrorKind::NotADirectory => {
            "; expected a directory but found a file: move it elsewhere"
        }
        io::ErrorKind::IsADirectory => "; expected a file but found a directory: move it elsewhere",
        _ => "",
    }
}

/// The journal no longer accepts entries: it has failed or was closed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("the journal has stopped")]
pub struct Stopped;
