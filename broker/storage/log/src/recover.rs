//! Recovers the log when a broker starts.
//!
//! Recovery first reads everything without changing anything: a foreign, incompatible or corrupt file
//! fails startup with an error that names it. Sealed files are loaded from their indexes; the last
//! file and those without an index are scanned. It then makes the journal's tail durable, in the
//! steps described in `successor.rs`. Only then can the log be read.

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
mod placed;
mod scan;
mod segment_read;
mod segments_records;
mod successor;

use std::sync::Arc;

use logmill_model::{ClusterId, Epoch};

use crate::error::IoContext as _;
use crate::files::{Access, Files};
use crate::format::{
    FOLDER, INCOMPLETE, MANIFEST, Newest, PART_SUFFIX, SEGMENT_FOLDER, StartIdentity,
};
use crate::journal::preallocate::FilePool;
use crate::journal::{Journal, Preallocator, Queue, Start, Writer, preallocate};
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
    pub repairs: Repairs,
    pub(crate) pool: Arc<FilePool>,
}

/// Statistics about the work that recovery did.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Repairs {
    /// Intact entries that were not proven durable and were rewritten.
    pub superseded_entries: u64,
    /// Bytes that were truncated and kept in a `.torn` file.
    pub torn_bytes: u64,
    /// Journal files that were scanned: those without an index, and the last one unless it was
    /// closed cleanly.
    pub scanned_files: u64,
    /// Their size.
    pub scanned_bytes: u64,
}

/// Opens the log in a data directory, which this process owns until the writer exits.
///
/// # Errors
/// [`Error::Locked`] when another broker has the directory; [`Error::Corrupt`], [`Error::Missing`],
/// [`Error::Format`] and [`Error::Foreign`] for files that can't be served, with nothing
/// changed on disk; [`Error::Io`], [`Error::Sync`].
pub fn open(storage: Arc<dyn Storage>, settings: Settings) -> Result<Opened, Error> {
    open_expecting(storage, settings, &ExpectedState::default())
}

/// Opens a log with an expected state, from a snapshot or a backup.
///
/// # Errors
/// As [`open`]; also [`Error::Missing`] when the log ends before an expected entry, and
/// [`Error::ChangedBackup`] or [`Error::DamagedManifest`] for a changed copy of a backup.
pub fn open_expecting(
    storage: Arc<dyn Storage>,
    settings: Settings,
    known: &ExpectedState,
) -> Result<Opened, Error> {
    require_journal(&*storage, known)?;
    let known = known.clone().with_backup(&*storage)?;
    open_as(storage, settings, &known, MissingFiles::Rejected)
}

/// Rejects a directory that has no journal but evidence that one existed.
///
/// # Errors
/// [`Error::JournalMissing`]; [`Error::Foreign`] and [`Error::Io`] as [`open`].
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

/// How to handle missing files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MissingFiles {
    /// Fail startup, unless their loss was accepted.
    Rejected,
    /// Treat their entries as lost.
    Accepted,
}

/// As [`open_expecting`].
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
    let FoundLog { visible, history, gaps, dead, blank, stray_indexes, cluster, epoch } = found;

    // Validation is complete: from here on, the directory is modified.
    create_dirs(&*storage)?;
    let is_restored = end_backup(&*storage)?;
    preallocate::clear(&*storage)?;
    objects::clear(&*storage);
    let torn_bytes = match &history.tail {
        Some(tail) => successor::save_torn(&*storage, tail)?,
        None => 0,
    };
    successor::save_headerless(&*storage, &blank)?;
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
    let proven = history.tail.map_or(newest.csn, |tail| tail.proven.csn);
    let preallocator = Preallocator::start(Arc::clone(&storage), settings.clone())?;
    let pool = Arc::clone(preallocator.pool());
    let queue = Arc::new(Queue::new());
    let cleaner =
        Cleaner::new(Arc::clone(&visible), Arc::clone(&queue), identity, &settings, gaps.removed);
    let start =
        Start { storage, settings, visible, identity, current, newest, proven, preallocator, lock };
    let journal = Box::new(Journal::start(Writer::new(start, queue), newest.csn)?);
    Ok(Opened { log, journal, cleaner, recovered, repairs, pool })
}

/// The log as [`open_as`] would find it, and its newest commit. Changes nothing.
pub(crate) fn open_read_only(
    storage: &Arc<dyn Storage>,
    expected: &ExpectedState,
    missing: MissingFiles,
) -> Result<(JournalLog, Newest), Error> {
    reject_incomplete_backup(&**storage)?;
    let files = Files::new(Arc::clone(storage), Access::ReadOnly, 0);
    let FoundLog { visible, history, gaps, .. } = FoundLog::read(files, expected, missing)?;
    history.losses.move_ends(&visible);
    visible.accept(gaps.accepted);
    Ok((JournalLog::new(visible), history.newest))
}

/// The contents of a directory before recovery modifies it.
struct FoundLog {
    visible: Arc<VisibleLog>,
    history: History,
    gaps: MissingEntries,
    /// Paths of files that don't belong to the log any more.
    dead: Vec<String>,
    /// Paths of files without a header.
    blank: Vec<String>,
    stray_indexes: Vec<String>,
    cluster: Option<ClusterId>,
    /// The newest epoch that created a file.
    epoch: Epoch,
}

impl FoundLog {
    fn read(
        log_files: Files,
        expected: &ExpectedState,
        missing: MissingFiles,
    ) -> Result<Self, Error> {
        let storage = &log_files.shared_storage();
        let directory = Directory::read(storage)?;
        let last_expected = directory.last_expected(&**storage, expected);
        let cluster = directory.cluster();
        let Directory { files, headerless, segments, blank, stray_indexes, epoch } = directory;
        let LiveFiles { live, headerless, dead } =
            LiveFiles::select(files, headerless, blank.clone())?;
        let visible = VisibleLog::new(log_files);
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
        visible.set_starts(starts);
        corrections.iter().for_each(|(csn, time)| visible.times.add(*csn, *time));
        let unreadable = headerless.iter().map(|file| file.path.clone());
        visible.sealed.set_headerless(unreadable.chain(gaps.headerless_segments()).collect());
        let history = History::read(live, headerless, &gaps, &visible)?;
        let dead = dead.into_iter().filter(|path| !gaps.is_of_missing(path)).chain(replaced);
        let visible = Arc::new(visible);
        let dead = dead.collect();
        Ok(Self { visible, history, gaps, dead, blank, stray_indexes, cluster, epoch })
    }
}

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

fn reject_incomplete_backup(storage: &dyn Storage) -> Result<(), Error> {
    if storage.exists(INCOMPLETE)? {
        return Err(Error::IncompleteBackup { place: storage.place() });
    }
    Ok(())
}

/// Turns a backup into a regular data directory and removes its partial files. Otherwise, a later
/// backup could overwrite the data that the broker adds. Returns whether it was a backup.
fn end_backup(storage: &dyn Storage) -> Result<bool, Error> {
    let is_backup = storage.exists(MANIFEST)?;
    if is_backup {
        storage.remove(MANIFEST).context("remove", MANIFEST)?;
        // If a power cut brought it back, it would list files that have changed since.
        storage.sync_names("", SyncSite::ROOT_FOLDER)?;
    }
    for dir in [FOLDER, SEGMENT_FOLDER] {
        for name in storage.names(dir)?.iter().filter(|name| name.ends_with(PART_SUFFIX)) {
            let path = format!("{dir}/{name}");
            storage.remove(&path).context("remove", &path)?;
        }
    }
    Ok(is_backup)
}

/// The cluster of a directory's files and the path of one of them; `None` when it has none.
pub(crate) fn cluster_of(storage: &Arc<dyn Storage>) -> Result<Option<(String, ClusterId)>, Error> {
    let Directory { files, .. } = Directory::read(storage)?;
    Ok(files.into_iter().next().map(|file| (file.path, file.header.cluster)))
}

fn create_dirs(storage: &dyn Storage) -> Result<(), Error> {
    for dir in [FOLDER, SEGMENT_FOLDER] {
        storage.create_dir(dir).context("create", dir)?;
    }
    let site = SyncSite::ROOT_FOLDER;
    storage.sync_dir("", site).map_err(|error| Error::sync(site, &storage.place(), error))
}
