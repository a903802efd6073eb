//! Recovers the log in a data directory when a broker starts.
//!
//! Recovery must tell a *torn write* from *corruption*. A torn write is an entry that a power
//! failure interrupted; it was never acknowledged, and is cut off. Corruption is damage to bytes
//! that were durable, and is reported as a loss. So a commit counts as *proven* only if something
//! written later shows that it was durable (`evidence.rs`).
//!
//! Recovery has two phases. **The first changes nothing on disk**, so a foreign, incompatible or
//! corrupt file can fail startup with an error that names it:
//!
//! 1. List the files, and read their headers (`directory.rs`).
//! 2. Discard the journal files that an earlier recovery replaced (`live_files.rs`).
//! 3. Discard the files that the cleaner replaced with segments (`file_set.rs`). The remaining
//!    files are *live*.
//! 4. Load the live files in order (`history.rs`). A sealed file is loaded from its index; the last
//!    file and those without an index are scanned.
//!
//! The second phase creates a new journal file, copies the unproven commits to it, and seals the
//! previous one (`successor.rs`). Only then can the log be read.

mod continuity;
mod directory;
mod evidence;
pub(crate) mod expected;
mod file_read;
mod file_set;
mod history;
mod live_files;
mod losses;
mod new_indexes;
mod scan;
mod scanned_commit;
mod segment_read;
mod segments_records;
mod successor;

use std::sync::Arc;

use logmill_model::{ClusterId, Epoch};

use crate::error::IoContext as _;
use crate::files::{Access, Files};
use crate::format::{
    FOLDER, FORMAT_VERSION, INCOMPLETE, MANIFEST, SEGMENT_FOLDER, StartIdentity, UpgradeRequired,
};
use crate::journal::preallocate::FilePool;
use crate::journal::{Journal, Preallocator, Queue, Writer, WriterStart, preallocate};
use crate::read::VisibleLog;
use crate::storage::{Storage, SyncSite};
use crate::{Cleaner, Corruption, Error, JournalLog, LogWriter, Recovered, Settings, objects};
use continuity::MissingEntries;
use directory::Directory;
use expected::ExpectedState;
use file_set::{Candidates, FileSet};
use history::History;
use live_files::LiveFiles;

/// An open file-backed log.
#[derive(Debug)]
pub struct Opened {
    /// The read half.
    pub log: JournalLog,
    /// The write half.
    pub journal: Box<dyn LogWriter>,
    pub cleaner: Cleaner,
    pub recovered: Recovered,
    /// The work that recovery had to do.
    pub repairs: Repairs,
    /// The preallocated journal files. Their number shows how full the disk is.
    pub(crate) pool: Arc<FilePool>,
}

/// Statistics about the work that recovery did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Repairs {
    /// The number of intact entries that nothing proved durable, and that were therefore copied to
    /// the new journal file.
    pub superseded_entries: u64,
    /// The bytes of a torn write that were cut off the journal and saved in a `.torn` file.
    pub torn_bytes: u64,
    /// The number of files that were scanned instead of loaded from an index: those without a
    /// usable index, and the last one unless it was closed cleanly.
    pub scanned_files: u64,
    /// The total size of the scanned files, in bytes.
    pub scanned_bytes: u64,
}

/// Recovers and opens the log in a data directory. This process owns the directory until the log's
/// writer exits.
///
/// # Errors
/// [`Error::Locked`] if another broker owns the directory. [`Error::Corrupt`], [`Error::Missing`],
/// [`Error::Format`] or [`Error::Foreign`] for files that cannot be served; nothing has then
/// changed on disk. [`Error::Io`] or [`Error::Sync`] if the disk fails.
pub fn open(storage: Arc<dyn Storage>, settings: Settings) -> Result<Opened, Error> {
    open_expecting(storage, settings, &ExpectedState::default())
}

/// Like [`open`], but also verifies the log against what it must contain according to a backup's
/// manifest, or to a snapshot, the engine's saved copy of its views.
///
/// # Errors
/// As [`open`]. Also [`Error::Missing`] if the log ends before an expected entry, and
/// [`Error::ChangedBackup`] or [`Error::DamagedManifest`] for a modified copy of a backup.
pub fn open_expecting(
    storage: Arc<dyn Storage>,
    settings: Settings,
    known: &ExpectedState,
) -> Result<Opened, Error> {
    require_journal(&*storage, known)?;
    let known = known.clone().with_backup(&*storage)?;
    open_as(storage, settings, &known, MissingFiles::Rejected)
}

/// Rejects a directory without journal files if the expected state `known` proves that it once had
/// some. Otherwise, the broker would start with an empty log.
///
/// # Errors
/// [`Error::JournalMissing`]; [`Error::Foreign`] and [`Error::Io`] as for [`open`].
pub fn require_journal(storage: &dyn Storage, known: &ExpectedState) -> Result<(), Error> {
    match &known.journal_proof {
        Some(found) if !directory::has_journal(storage)? => {
            Err(Error::JournalMissing { found: found.clone() })
        }
        _ => Ok(()),
    }
}

/// Whether a data directory has a log. Returns `false` if the directory is unreadable.
pub fn has_journal(storage: &dyn Storage) -> bool {
    directory::has_journal(storage).unwrap_or(false)
}

/// How recovery handles entries whose files are missing.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MissingFiles {
    /// Fail startup, unless their loss was accepted.
    Rejected,
    /// Treat the entries of missing files as lost, and continue.
    Accepted,
}

/// Like [`open_expecting`], with a choice of how to handle missing files. The caller has already
/// added a backup's manifest to `expected`.
pub(crate) fn open_as(
    storage: Arc<dyn Storage>,
    settings: Settings,
    expected: &ExpectedState,
    missing: MissingFiles,
) -> Result<Opened, Error> {
    let lock = storage.own()?;
    reject_incomplete_backup(&*storage)?;
    if missing == MissingFiles::Rejected {
        expected.reject_changed_files(&*storage)?;
    }

    let files = Files::new(Arc::clone(&storage), Access::ReadWrite, settings.points_cache_bytes);
    let found = FoundLog::read(files, expected, missing)?;
    let FoundLog { visible, history, gaps, dead, blank, stray_indexes, cluster, epoch, format } =
        found;
    // The new journal file, which is synced before any commit, completes the upgrade.
    if format < FORMAT_VERSION && !settings.upgrades_format {
        return Err(Error::UpgradeRequired {
            place: storage.place(),
            required: UpgradeRequired { found: format },
        });
    }

    // Validation is complete: from here on, the directory is modified.
    if format < FORMAT_VERSION {
        tracing::info!(from = format, to = FORMAT_VERSION, "upgrading the format of the log");
    }
    create_dirs(&*storage)?;
    let is_restored = end_backup(&*storage)?;
    preallocate::clear(&*storage)?;
    objects::clear(&*storage);
    let torn_bytes = match &history.tail {
        Some(tail) => successor::save_torn(&*storage, tail)?,
        None => 0,
    };
    successor::save_headerless(&*storage, &blank)?;

    // Continue the journal in a new file, and only then seal or remove the old ones.
    let identity = successor::identity(cluster, epoch)?;
    let current = successor::create_file(&*storage, &settings, identity, &history, &visible)?;
    history.losses.move_ends(&visible);
    successor::end_old_files(&*storage, &settings, &history, &dead, &stray_indexes)?;

    visible.accept(gaps.accepted);
    visible.unaccepted_corruptions().iter().for_each(Corruption::report);
    visible.set_durable_csn(history.newest.csn);
    visible.count(|stats| {
        stats.journal_files = history.files + 1;
        stats.journal_bytes = history.bytes + current.file.position();
    });

    let recovered = recovered(identity, &history, is_restored);
    let repairs = Repairs::new(&history, torn_bytes);
    repairs.report(&recovered);

    let log = JournalLog::new(Arc::clone(&visible));
    let newest = history.newest;
    let proven = history.proven().csn;
    let preallocator = Preallocator::start(Arc::clone(&storage), settings.clone())?;
    let pool = Arc::clone(preallocator.pool());
    let queue = Arc::new(Queue::new());
    let cleaner =
        Cleaner::new(Arc::clone(&visible), Arc::clone(&queue), identity, &settings, gaps.removed);
    let start = WriterStart {
        storage,
        settings,
        visible,
        identity,
        current,
        newest,
        proven,
        preallocator,
        lock,
    };
    let journal = Box::new(Journal::start(Writer::new(start, queue), newest.csn)?);
    Ok(Opened { log, journal, cleaner, recovered, repairs, pool })
}

/// Reads the log as [`open_as`] would find it, without changing or locking the directory.
pub(crate) fn open_read_only(
    storage: &Arc<dyn Storage>,
    expected: &ExpectedState,
    missing: MissingFiles,
) -> Result<JournalLog, Error> {
    reject_incomplete_backup(&**storage)?;
    let files = Files::new(Arc::clone(storage), Access::ReadOnly, 0);
    let FoundLog { visible, history, gaps, .. } = FoundLog::read(files, expected, missing)?;
    history.losses.move_ends(&visible);
    visible.accept(gaps.accepted);
    Ok(JournalLog::new(visible))
}

/// The result of recovery's first phase: the contents of a directory before anything in it is
/// modified.
struct FoundLog {
    /// The readers' view, with the proven commits of all live files.
    visible: Arc<VisibleLog>,
    history: History,
    gaps: MissingEntries,
    /// The paths of the files that are no longer part of the log, and are to be removed.
    dead: Vec<String>,
    /// The paths of the files whose creation a power failure may have interrupted: journal files
    /// with neither a valid header nor entries, and all segments without a valid header.
    blank: Vec<String>,
    /// The paths of the indexes whose log file is missing.
    stray_indexes: Vec<String>,
    /// The cluster ID in the files' headers; `None` for a new log.
    cluster: Option<ClusterId>,
    /// The newest epoch (broker run) that created a journal file.
    epoch: Epoch,
    /// The highest format of any file; the current one for a new log.
    format: u8,
}

impl FoundLog {
    /// Runs the first phase of recovery: selects the live files and loads them. Changes nothing on
    /// disk.
    fn read(
        log_files: Files,
        expected: &ExpectedState,
        missing: MissingFiles,
    ) -> Result<Self, Error> {
        let storage = &log_files.shared_storage();
        let directory = Directory::read(storage)?;
        let last_expected = directory.last_expected(&**storage, expected);
        let cluster = directory.cluster();
        let format = directory.format();
        let Directory { files, headerless, segments, blank, stray_indexes, epoch } = directory;

        // Select the files that neither a recovery nor the cleaner has replaced.
        let LiveFiles { live, headerless, dead } =
            LiveFiles::select(files, headerless, blank.clone())?;
        let candidates = Candidates {
            journal: &live,
            segments: &segments,
            headerless: &headerless,
            blank: &dead,
        };
        let mut set = FileSet::select(&candidates, &segments_records::read)?;
        set.gaps.last_expected = last_expected;
        set.gaps.accept_all = missing == MissingFiles::Accepted;
        let FileSet { live, dead: replaced, gaps, starts, corrections, .. } = set;

        // Load them.
        let visible = VisibleLog::new(log_files);
        visible.set_starts(starts);
        for (csn, time) in corrections {
            visible.times.add(csn, time);
        }
        let unreadable = headerless.iter().map(|file| file.path.clone());
        visible.sealed.set_headerless(unreadable.chain(gaps.headerless_segments()).collect());
        let history = History::read(live, headerless, &gaps, &visible)?;

        let dead =
            dead.into_iter().filter(|path| !gaps.is_of_missing(path)).chain(replaced).collect();
        let visible = Arc::new(visible);
        Ok(Self { visible, history, gaps, dead, blank, stray_indexes, cluster, epoch, format })
    }
}

/// Summarizes the result of recovery for the engine.
fn recovered(identity: StartIdentity, history: &History, is_restored: bool) -> Recovered {
    let StartIdentity { cluster, shard, epoch } = identity;
    Recovered {
        cluster,
        shard,
        epoch,
        last_csn: history.newest.csn,
        last_time: history.newest.time,
        unclean: history.lost_tail || history.tail.as_ref().is_some_and(|tail| !tail.stopped),
        is_restored,
    }
}

impl Repairs {
    fn new(history: &History, torn_bytes: u64) -> Self {
        Self {
            superseded_entries: history.tail.as_ref().map_or(0, |tail| tail.unproven.len() as u64),
            torn_bytes,
            scanned_files: history.scanned_files,
            scanned_bytes: history.scanned_bytes,
        }
    }

    /// Logs warnings about a torn write and about an unclean shutdown, if there were any.
    fn report(&self, recovered: &Recovered) {
        let Self { torn_bytes, superseded_entries, scanned_files, .. } = *self;
        if torn_bytes > 0 {
            tracing::warn!(
                torn_bytes,
                "the journal ended with an incomplete entry that was never acknowledged; it was truncated and kept in a .torn file"
            );
        }
        if recovered.unclean {
            tracing::warn!(
                last_csn = recovered.last_csn.0,
                superseded_entries,
                torn_bytes,
                scanned_files,
                "recovered from an unclean shutdown; entries not proven durable were rewritten"
            );
        }
    }
}

/// Fails if the restore of a backup into the directory was interrupted.
fn reject_incomplete_backup(storage: &dyn Storage) -> Result<(), Error> {
    if storage.exists(INCOMPLETE)? {
        return Err(Error::IncompleteBackup { place: storage.place() });
    }
    Ok(())
}

/// Turns a restored backup into a regular data directory by removing its manifest, which lists the
/// files as they are now. Returns whether the directory was a backup.
fn end_backup(storage: &dyn Storage) -> Result<bool, Error> {
    let is_backup = storage.exists(MANIFEST)?;
    if is_backup {
        storage.remove(MANIFEST).context("remove", MANIFEST)?;
        // If a power failure brought the manifest back, it would list files that have changed
        // since.
        storage.sync_names("", SyncSite::ROOT_FOLDER)?;
    }
    Ok(is_backup)
}

/// Durably creates the directories for journal files and segments, unless they exist.
fn create_dirs(storage: &dyn Storage) -> Result<(), Error> {
    for dir in [FOLDER, SEGMENT_FOLDER] {
        storage.create_dir(dir).context("create", dir)?;
    }
    let site = SyncSite::ROOT_FOLDER;
    storage.sync_dir("", site).map_err(|error| Error::sync(site, &storage.place(), error))
}
