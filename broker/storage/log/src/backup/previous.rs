//! Checks that an existing backup in the target directory is a prefix of the log, before a new
//! backup replaces it.
//!
//! A restored copy has the cluster ID of its original, and reuses its commit sequence numbers
//! (CSNs), so only their entries distinguish the two. A commit's checksum, its *entry CRC*, also
//! covers all earlier commits. The log therefore continues a backup if it has had the backup's last
//! commit. **Without proof of that, the backup is kept:**
//!
//! 1. The backup and its manifest must be readable to the end, and it must not end after the log.
//! 2. If the journal still has a commit with that CSN, its entry CRC decides.
//! 3. Otherwise, the commit must be in the log's backup history (`history.rs`).
//!
//! An incomplete backup cannot be restored. It is checked only by its manifest, so that it can be
//! resumed.

use logmill_model::Csn;

use super::directory::rejected;
use super::history::BackupHistory;
use super::manifest::Manifest;
use super::{PinnedLog, Target};
use crate::format::{CommitInfo, FILE_HEADER_BYTES, FileKind, Kind};
use crate::recover::{MissingFiles, open_read_only};
use crate::{Error, ExpectedState};

/// The reason why an existing backup must not be replaced.
#[derive(Debug, derive_more::Display)]
pub(super) enum Objection {
    #[display("is newer than this log (it ends with commit {backup}, the log with commit {log})")]
    Newer { backup: Csn, log: Csn },
    #[display("has diverged from this log (its last commit, {last}, is not in the log's history)")]
    Diverged { last: Csn },
    #[display(
        "may have diverged from this log (its last commit, {last}, is neither in the journal nor in the log's backup history)"
    )]
    Unproven { last: Csn },
    #[display("is damaged (its last commit, {last}, is unreadable)")]
    DamagedEnd { last: Csn },
    #[display("has a damaged manifest ({what}) that cannot prove where it ends")]
    DamagedManifest { what: String },
    #[display("is damaged (it has {found}, but no journal file)")]
    JournalMissing { found: String },
    #[display("cannot be opened ({error})")]
    Unreadable { error: Error },
    #[display("cannot be compared with this log ({error})")]
    Incomparable { error: Error },
    #[display("cannot be compared with this log ({path} is corrupt at or before commit {last})")]
    CorruptJournal { path: String, last: Csn },
}

/// The result of looking for a commit in the journal.
enum Lookup {
    Found {
        entry_crc: u32,
    },
    /// The cleaner has removed or rewritten the commit's file.
    Cleaned,
    Corrupt {
        path: String,
    },
}

/// Fails if the target holds a backup that may have commits which `log` has not had. Changes
/// nothing.
pub(super) fn require_prefix(log: &PinnedLog, target: &Target) -> Result<(), Error> {
    match find_objection(log, target) {
        Ok(None) => Ok(()),
        Ok(Some(objection)) => Err(reject(target, &objection)),
        Err(error) => Err(reject(target, &Objection::Incomparable { error })),
    }
}

/// The error for a target whose backup must not be replaced.
pub(super) fn reject(target: &Target, objection: &Objection) -> Error {
    rejected(format!(
        "the backup in {} {objection}, so replacing it could lose data. Choose another directory, or empty this one if its backup is no longer needed",
        target.storage().place()
    ))
}

/// Returns the reason why the target's backup must not be replaced with one of `log`, or `None` if
/// it may be.
fn find_objection(log: &PinnedLog, target: &Target) -> Result<Option<Objection>, Error> {
    let listed = match Manifest::read_csn(target.storage()) {
        Err(Error::DamagedManifest { what }) => {
            return Ok(Some(Objection::DamagedManifest { what }));
        }
        listed => listed?,
    };
    if let Some(backup) = listed
        && backup > log.csn
    {
        return Ok(Some(Objection::Newer { backup, log: log.csn }));
    }

    let Some(storage) = target.previous() else { return Ok(None) };
    let newest = match open_read_only(storage, &ExpectedState::default(), MissingFiles::Rejected) {
        Ok((_, newest)) => newest,
        Err(error) => return Ok(Some(Objection::Unreadable { error })),
    };
    let last = newest.csn.max(listed.unwrap_or(Csn::ZERO));
    if last > newest.csn || !newest.is_chained() {
        return Ok(Some(Objection::DamagedEnd { last }));
    }
    if last > log.csn {
        return Ok(Some(Objection::Newer { backup: last, log: log.csn }));
    }
    if last == Csn::ZERO {
        return Ok(None);
    }
    compare(log, newest)
}

/// Checks that `log` has had the commit `newest`, the last one of the existing backup. Returns
/// `None` if so, and otherwise the reason to keep that backup.
fn compare(log: &PinnedLog, newest: CommitInfo) -> Result<Option<Objection>, Error> {
    let last = newest.csn;
    let objection = match look_up(log, last)? {
        Lookup::Found { entry_crc } => {
            return Ok((entry_crc != newest.entry_crc).then_some(Objection::Diverged { last }));
        }
        Lookup::Cleaned => Objection::Unproven { last },
        Lookup::Corrupt { path } => Objection::CorruptJournal { path, last },
    };
    let history = BackupHistory::read(log.visible.files.storage())?;
    Ok((!history.contains(newest)).then_some(objection))
}

/// Looks for the commit `csn` in the log's journal files.
fn look_up(log: &PinnedLog, csn: Csn) -> Result<Lookup, Error> {
    let mut files = log.files.sealed.iter().chain([&log.files.active]);
    let file = files.rfind(|file| file.header.first <= csn);
    let Some(file) = file.filter(|file| file.header.kind == FileKind::Journal) else {
        return Ok(Lookup::Cleaned);
    };
    let mut buffer = file.buffer(log.visible.files.open(file)?);
    let end = file.seal().map_or(u64::MAX, |seal| seal.end);
    let mut entries = buffer.entries(file.header.salt, FILE_HEADER_BYTES as u64..end);
    while let Some(head) = entries.next_head()? {
        let Ok(head) = head else { return Ok(Lookup::Corrupt { path: file.path.clone() }) };
        if head.header.kind == Kind::Commit && head.header.csn == csn {
            return Ok(Lookup::Found { entry_crc: head.entry_crc });
        }
    }
    Ok(Lookup::Cleaned)
}
