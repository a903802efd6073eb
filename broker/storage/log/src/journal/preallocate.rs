//! Preallocates journal files, so that a full disk is noticed before anything is lost.
//!
//! The *preallocator thread* keeps [`READY_FILES`] fully allocated, zeroed files ready. When the
//! active journal file is full, the writer takes the oldest ready file, writes its header and
//! renames it. The number of ready files also determines the *disk level*, by which the broker
//! rejects writes:
//!
//! | ready | level |
//! |---|---|
//! | 2, or fewer while more are being created | `Normal` |
//! | 1, and there is no space for more | `Full`: the active file and this one are for cursors and housekeeping |
//! | 0, and there is no space for more | `Critical`: the rest of the active file is for housekeeping |
//!
//! The thread leaves `reserve_bytes` of the disk free, which the cleaner needs in order to reclaim
//! more. The writer also uses that reserve for entries that were sequenced before the level
//! changed.
//!
//! After a crash, the ready files may not be zeroed, so startup removes them. It keeps the small
//! *spare files*, which let a broker start on a full disk (`spare.rs`).

pub(crate) mod spare;

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, Ordering};
use std::thread::JoinHandle;
use std::time::Duration;

use logmill_model::DiskLevel;
use parking_lot::{Condvar, Mutex};

use crate::error::IoContext as _;
use crate::format::FOLDER;
use crate::storage::{Storage, StorageFile};
use crate::{Error, Settings};

/// The number of preallocated files that are kept ready for the writer.
pub(crate) const READY_FILES: usize = 2;
/// The prefix of the names of ready files and spare files.
pub(crate) const AHEAD_PREFIX: &str = "ahead-";
/// How long to wait before checking a full disk again.
const RETRY_WAIT: Duration = Duration::from_millis(500);

/// A callback that receives each new disk level, immediately and in order. It must not block or
/// call into the log.
pub type OnDiskLevel = Box<dyn Fn(DiskLevel) + Send + Sync>;

/// A fully allocated, zeroed file.
#[derive(Debug, Clone)]
pub(crate) struct PreallocatedFile {
    pub(crate) path: String,
    pub(crate) file: Arc<dyn StorageFile>,
    /// The allocated size.
    pub(crate) bytes: u64,
}

impl PreallocatedFile {
    /// Creates the ready file with this `number`, and allocates `bytes` for it. Removes the file
    /// again if the allocation fails.
    pub(crate) fn create(storage: &dyn Storage, number: u64, bytes: u64) -> Result<Self, Error> {
        let path = format!("{FOLDER}/{AHEAD_PREFIX}{number}");
        let file = storage.create(&path).context("create", &path)?;
        if let Err(error) = file.preallocate(bytes) {
            // Best effort: startup removes leftovers.
            let _ = storage.remove(&path);
            return Err(Error::io("allocate space for", &path, error));
        }
        Ok(Self { path, file, bytes })
    }

    /// Creates the first file at startup, which needs at least `bytes_min` bytes. On a full disk,
    /// it tries these steps in order:
    ///
    /// 1. Create a file of the full size.
    /// 2. Take a spare file.
    /// 3. Call `free_space`, and try the full size again.
    /// 4. Create a file of only `bytes_min`.
    pub(crate) fn create_first(
        storage: &dyn Storage,
        settings: &Settings,
        bytes_min: u64,
        free_space: impl FnOnce() -> Result<(), Error>,
    ) -> Result<Self, Error> {
        let full_bytes = settings.file_bytes().max(bytes_min);
        match Self::create(storage, 0, full_bytes) {
            Err(error) if error.is_disk_full() => {}
            created => return created,
        }
        if let Some(spare) = spare::take(storage, bytes_min)? {
            return Ok(spare);
        }

        free_space()?;
        match Self::create(storage, 0, full_bytes) {
            Err(error) if error.is_disk_full() => Self::create(storage, 0, bytes_min),
            created => created,
        }
    }
}

/// Removes the preallocated files that an earlier broker process has left, except for spare files.
pub(crate) fn clear(storage: &dyn Storage) -> Result<(), Error> {
    for name in storage.names(FOLDER)? {
        let path = format!("{FOLDER}/{name}");
        if name.starts_with(AHEAD_PREFIX) && !spare::is_spare(&path) {
            storage.remove(&path).context("remove", &path)?;
        }
    }
    Ok(())
}

/// The reason why fewer than [`READY_FILES`] files are ready.
enum Shortage {
    /// The disk has no space for another file.
    Full,
    /// Creating a file failed for another reason than a full disk.
    Failed(Error),
}

/// The mutable state of a [`FilePool`].
#[derive(Default)]
struct State {
    /// The preallocated files, oldest first.
    ready: VecDeque<PreallocatedFile>,
    /// The reason for the last failure to provide a file; `None` once enough files are ready again.
    shortage: Option<Shortage>,
    /// Whether the preallocator thread waits for [`RETRY_WAIT`] before it tries to create a file
    /// again.
    pausing: bool,
    /// Whether the preallocator thread was asked to exit.
    stopped: bool,
    /// Whether the preallocator thread has exited, normally or by a panic.
    exited: bool,
    /// Whether the journal is closing, in which case the writer must not wait for space.
    closing: bool,
    /// The callback that receives each new disk level.
    on_space: Option<OnDiskLevel>,
}

impl State {
    fn level(&self) -> DiskLevel {
        match (&self.shortage, self.ready.len()) {
            (Some(Shortage::Full), 0) => DiskLevel::Critical,
            (Some(Shortage::Full), _) => DiskLevel::Full,
            _ => DiskLevel::Normal,
        }
    }
}

/// The pool of ready files, shared by the preallocator thread, the writer and disk level readers.
#[derive(derive_more::Debug)]
#[debug("FilePool({:?})", self.level())]
pub(crate) struct FilePool {
    storage: Arc<dyn Storage>,
    settings: Settings,
    state: Mutex<State>,
    /// Notified whenever `state` changes.
    changed: Condvar,
    /// The current disk level, as an index into [`LEVELS`]. It is written only while `state` is
    /// locked, and read without the lock.
    level: AtomicU8,
}

/// All disk levels, in the order of their discriminants.
const LEVELS: [DiskLevel; 3] = [DiskLevel::Normal, DiskLevel::Full, DiskLevel::Critical];

impl FilePool {
    pub(crate) fn level(&self) -> DiskLevel {
        LEVELS[usize::from(self.level.load(Ordering::Acquire))]
    }

    /// Calls `on_space` with the current disk level, and later with each new one. Replaces any
    /// previous callback.
    pub(crate) fn watch(&self, on_space: OnDiskLevel) {
        let mut state = self.state.lock();
        on_space(state.level());
        state.on_space = Some(on_space);
    }

    /// Wakes all threads that wait for a change of `state`. If the disk level has changed, also
    /// logs it and calls the watcher.
    fn notify(&self, state: &State) {
        self.changed.notify_all();
        let level = state.level();
        if level == self.level() {
            return;
        }

        self.level.store(level as u8, Ordering::Release);
        if level == DiskLevel::Normal {
            tracing::info!("disk space is available again");
        } else {
            let rejected = match level {
                DiskLevel::Critical => "all writes that do not free space",
                _ => "records, outputs and dead letters",
            };
            tracing::warn!(
                rejected,
                "the disk is full; free some space, and writes resume automatically"
            );
        }
        if let Some(on_space) = &state.on_space {
            on_space(level);
        }
    }

    /// Takes the oldest ready file. Returns `None` if there is none because the disk is full.
    ///
    /// First waits until it is known whether there is space for another file, so that the last file
    /// is never in use before the disk level reports the shortage.
    pub(crate) fn take(&self) -> Result<Option<PreallocatedFile>, Error> {
        let mut state = self.state.lock();
        while state.ready.len() < READY_FILES && state.shortage.is_none() && !state.exited {
            self.changed.wait(&mut state);
        }

        if let Some(file) = state.ready.pop_front() {
            self.notify(&state);
            return Ok(Some(file));
        }
        match &state.shortage {
            Some(Shortage::Full) => Ok(None),
            Some(Shortage::Failed(error)) => Err(error.clone()),
            None => {
                let error = io::Error::other("the preallocator thread has exited");
                Err(Error::io("create a file in", FOLDER, error))
            }
        }
    }

    /// Puts back a file that could not be renamed because the disk has no space for a directory
    /// entry.
    pub(crate) fn put_back(&self, file: PreallocatedFile) {
        let mut state = self.state.lock();
        state.ready.push_front(file);
        state.shortage = Some(Shortage::Full);
        state.pausing = true;
        self.notify(&state);
    }

    /// Waits for a change of the pool or for [`RETRY_WAIT`], after which the disk may have space
    /// again. Returns `false` if the journal is closing.
    pub(crate) fn wait_for_space(&self) -> bool {
        let mut state = self.state.lock();
        if state.closing {
            return false;
        }
        self.changed.wait_for(&mut state, RETRY_WAIT);
        !state.closing
    }

    /// Makes current and future calls of [`wait_for_space`](Self::wait_for_space) return `false`.
    pub(crate) fn close(&self) {
        self.state.lock().closing = true;
        self.changed.notify_all();
    }

    /// The main loop of the preallocator thread: creates a file whenever one is needed, until the
    /// thread must exit.
    fn create_files(&self) {
        let mut number = 1;
        while self.wait_for_demand() {
            let created = self.create(number);
            number += 1;
            self.put(created);
        }
    }

    /// Waits until another file should be created. Returns `false` if the preallocator thread must
    /// exit instead.
    fn wait_for_demand(&self) -> bool {
        let mut state = self.state.lock();
        loop {
            if state.stopped {
                return false;
            }
            if state.pausing {
                let timeout = self.changed.wait_for(&mut state, RETRY_WAIT);
                state.pausing = !timeout.timed_out();
            } else if state.ready.len() < READY_FILES {
                return true;
            } else if state.shortage.take().is_some() {
                // The writer has put a file back. Its next attempt shows whether it can rename it
                // now.
                self.notify(&state);
            } else {
                self.changed.wait(&mut state);
            }
        }
    }

    /// Refills the spare files, and then creates a ready file if that leaves the cleaner's reserve
    /// free.
    fn create(&self, number: u64) -> Result<PreallocatedFile, Shortage> {
        spare::refill(&*self.storage, &self.settings);
        let bytes = self.settings.file_bytes();
        let available = self.storage.available().map_err(|error| {
            Shortage::Failed(Error::io("get the free space of", &self.storage.place(), error))
        })?;
        if available < bytes.saturating_add(self.settings.reserve_bytes) {
            return Err(Shortage::Full);
        }
        PreallocatedFile::create(&*self.storage, number, bytes).map_err(|error| {
            if error.is_disk_full() { Shortage::Full } else { Shortage::Failed(error) }
        })
    }

    /// Adds a new file to the pool, or records why none could be created.
    fn put(&self, created: Result<PreallocatedFile, Shortage>) {
        let mut state = self.state.lock();
        match created {
            Ok(file) => {
                state.ready.push_back(file);
                // The level returns to normal only with all files ready, when there is certainly
                // space.
                if state.ready.len() >= READY_FILES {
                    state.shortage = None;
                }
            }
            Err(shortage) => {
                state.pausing = true;
                state.shortage = Some(shortage);
            }
        }
        self.notify(&state);
    }

    /// Removes the files that are ready, so that a stopped broker only keeps its journal and the
    /// spare files.
    fn remove_ready(&self) {
        for file in self.state.lock().ready.drain(..) {
            // Best effort: startup removes leftovers.
            let _ = self.storage.remove(&file.path);
        }
    }
}

/// Owns the preallocator thread, and stops it when dropped.
#[derive(Debug)]
pub(crate) struct Preallocator {
    pool: Arc<FilePool>,
    thread: Option<JoinHandle<()>>,
}

impl Preallocator {
    pub(crate) fn start(storage: Arc<dyn Storage>, settings: Settings) -> Result<Self, Error> {
        let pool = Arc::new(FilePool {
            storage,
            settings,
            state: Mutex::default(),
            changed: Condvar::new(),
            level: AtomicU8::new(0),
        });
        let guard = ExitGuard(Arc::clone(&pool));
        let thread = std::thread::Builder::new()
            .name("logmill-ahead".to_owned())
            .spawn(move || guard.0.create_files())
            .context("spawn a thread for", FOLDER)?;
        Ok(Self { pool, thread: Some(thread) })
    }

    pub(crate) fn pool(&self) -> &Arc<FilePool> {
        &self.pool
    }

    /// Shuts down gracefully: stops the preallocator thread, removes the ready files, and refills
    /// the spare files.
    pub(crate) fn finish(&mut self) {
        self.stop();
        self.pool.remove_ready();
        spare::refill(&*self.pool.storage, &self.pool.settings);
    }

    /// Asks the preallocator thread to exit, and waits for it.
    fn stop(&mut self) {
        self.pool.state.lock().stopped = true;
        self.pool.changed.notify_all();
        if let Some(thread) = self.thread.take() {
            // If the thread panicked, `FilePool::take` reports that it has exited.
            let _ = thread.join();
        }
    }
}

impl Drop for Preallocator {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Records in the pool that the preallocator thread has exited, even after a panic.
struct ExitGuard(Arc<FilePool>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.0.state.lock().exited = true;
        self.0.changed.notify_all();
    }
}
