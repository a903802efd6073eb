//! Preallocates journal files, so that a full disk is noticed before anything is lost.
//!
//! A thread keeps [`READY_FILES`] fully allocated, zeroed files ready. When the active file is
//! full, the writer takes the oldest one, writes its header and renames it. The number of ready
//! files also determines the disk level:
//!
//! | ready | level |
//! |---|---|
//! | 2, or fewer while more are being created | `Normal` |
//! | 1, and there is no space for more | `Full`: the active file and this one are for cursors and housekeeping |
//! | 0, and there is no space for more | `Critical`: the rest of the active file is for housekeeping |
//!
//! The thread leaves `reserve_bytes` of the disk free, which the cleaner needs to reclaim more. The
//! writer also uses them for entries that were sequenced before the level changed.
//!
//! After a crash, these files may not be zeroed, so startup removes them.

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

pub(crate) const READY_FILES: usize = 2;
/// The names of these files begin with this; a number follows.
pub(crate) const AHEAD_PREFIX: &str = "ahead-";
/// How long to wait before checking a full disk again.
const RETRY_WAIT: Duration = Duration::from_millis(500);

/// Called with each new disk level, immediately and in order. It must not block or call into the
/// journal.
pub type OnDiskLevel = Box<dyn Fn(DiskLevel) + Send + Sync>;

/// A fully allocated, zeroed file.
#[derive(Debug, Clone)]
pub(crate) struct PreallocatedFile {
    pub(crate) path: String,
    pub(crate) file: Arc<dyn StorageFile>,
    pub(crate) bytes: u64,
}

impl PreallocatedFile {
    /// Creates a file and allocates all its space. Leaves nothing behind when that fails.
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

    /// Creates the first file at startup: at full size, or from a spare file if the disk is too
    /// full. Without a spare file, it calls `free_space` and falls back to the minimum size if
    /// necessary.
    pub(crate) fn create_first(
        storage: &dyn Storage,
        settings: &Settings,
        least: u64,
        free_space: impl FnOnce() -> Result<(), Error>,
    ) -> Result<Self, Error> {
        let create = || match Self::create(storage, 0, settings.file_bytes().max(least)) {
            Err(error) if error.is_disk_full() => Ok(None),
            created => created.map(Some),
        };
        if let Some(created) = create()? {
            return Ok(created);
        }
        if let Some(spare) = spare::take(storage, least)? {
            return Ok(spare);
        }
        free_space()?;
        create()?.map_or_else(|| Self::create(storage, 0, least), Ok)
    }
}

/// Removes the preallocated files of an earlier run, except for spare files.
pub(crate) fn clear(storage: &dyn Storage) -> Result<(), Error> {
    let names = storage.names(FOLDER)?;
    let left = names.iter().filter(|name| name.starts_with(AHEAD_PREFIX));
    for path in left.map(|name| format!("{FOLDER}/{name}")).filter(|path| !spare::is_spare(path)) {
        storage.remove(&path).context("remove", &path)?;
    }
    Ok(())
}

/// Why there are fewer files than there should be.
enum Shortage {
    Full,
    Failed(Error),
}

#[derive(Default)]
struct State {
    ready: VecDeque<PreallocatedFile>,
    shortage: Option<Shortage>,
    /// The thread waits before it tries again.
    pausing: bool,
    /// The thread must exit.
    stopped: bool,
    /// The thread has exited.
    exited: bool,
    /// The journal is closing, so the writer must not wait for space.
    closing: bool,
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
    changed: Condvar,
    /// Changed only with the state locked; read without.
    level: AtomicU8,
}

const LEVELS: [DiskLevel; 3] = [DiskLevel::Normal, DiskLevel::Full, DiskLevel::Critical];

impl FilePool {
    pub(crate) fn level(&self) -> DiskLevel {
        LEVELS[usize::from(self.level.load(Ordering::Acquire))]
    }

    /// Calls `on_space` with the current level and with each new one.
    pub(crate) fn watch(&self, on_space: OnDiskLevel) {
        let mut state = self.state.lock();
        on_space(state.level());
        state.on_space = Some(on_space);
    }

    /// Wakes all waiters, and reports the level if it has changed.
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

    /// The next file; `None` while the disk has no space for one.
    ///
    /// Waits until it is known whether there is space for another file, so that the last one is
    /// never in use before the level reports it.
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

    /// Waits until there may be space; returns `false` when the journal is being closed.
    pub(crate) fn wait_for_space(&self) -> bool {
        let mut state = self.state.lock();
        if state.closing {
            return false;
        }
        self.changed.wait_for(&mut state, RETRY_WAIT);
        !state.closing
    }

    pub(crate) fn close(&self) {
        self.state.lock().closing = true;
        self.changed.notify_all();
    }

    fn create_files(&self) {
        let mut number = 1;
        while self.wait_for_demand() {
            let created = self.create(number);
            number += 1;
            self.put(created);
        }
    }

    /// Waits until a file is needed; returns `false` when the thread must exit.
    fn wait_for_demand(&self) -> bool {
        let mut state = self.state.lock();
        loop {
            if state.stopped {
                return false;
            }
            let enough = state.ready.len() >= READY_FILES;
            if state.pausing {
                let timeout = self.changed.wait_for(&mut state, RETRY_WAIT);
                state.pausing = !timeout.timed_out();
            } else if !enough {
                return true;
            } else if state.shortage.take().is_some() {
                // A file was returned; the next attempt shows whether it can be renamed now.
                self.notify(&state);
            } else {
                self.changed.wait(&mut state);
            }
        }
    }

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

    fn put(&self, created: Result<PreallocatedFile, Shortage>) {
        let mut state = self.state.lock();
        match created {
            Ok(file) => {
                state.ready.push_back(file);
                // With one of two files, the level stays until there is certainly space.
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
        let shared = ExitGuard(Arc::clone(&pool));
        let thread = std::thread::Builder::new()
            .name("logmill-ahead".to_owned())
            .spawn(move || shared.0.create_files())
            .context("spawn a thread for", FOLDER)?;
        Ok(Self { pool, thread: Some(thread) })
    }

    pub(crate) fn pool(&self) -> &Arc<FilePool> {
        &self.pool
    }

    /// Stops the thread, and removes unused files.
    pub(crate) fn finish(&mut self) {
        self.stop();
        self.pool.remove_ready();
        spare::refill(&*self.pool.storage, &self.pool.settings);
    }

    fn stop(&mut self) {
        self.pool.state.lock().stopped = true;
        self.pool.changed.notify_all();
        if let Some(thread) = self.thread.take() {
            // `take` reports a panic.
            let _ = thread.join();
        }
    }
}

impl Drop for Preallocator {
    fn drop(&mut self) {
        self.stop();
    }
}

/// Records that the thread has exited, even after a panic.
struct ExitGuard(Arc<FilePool>);

impl Drop for ExitGuard {
    fn drop(&mut self) {
        self.0.state.lock().exited = true;
        self.0.changed.notify_all();
    }
}
