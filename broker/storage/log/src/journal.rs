//! The write path of a file-backed log: the [`LogWriter`] that appends entries to journal files.
//!
//! [`Journal`] only encodes each entry and queues it. A dedicated *writer thread* takes entries
//! from the queue, writes and syncs them.

mod active_file;
mod pacing;
pub(crate) mod preallocate;
mod queue;
mod tail;
mod writer;

pub(crate) use active_file::{ActiveFile, FileStart, seal_superseded};
pub(crate) use preallocate::{AHEAD_PREFIX, PreallocatedFile, Preallocator};
pub(crate) use queue::Queue;
pub(crate) use writer::{CurrentFile, Writer, WriterStart};

use std::sync::Arc;
use std::thread::JoinHandle;

use logmill_model::{Csn, DiskLevel, limits};

use crate::error::IoContext as _;
use crate::{Completion, Error, LogWriter, NewEntry, Stopped};
use preallocate::{FilePool, OnDiskLevel};
use queue::Pending;

/// The handle through which entries reach the writer thread. Dropping it stops the thread without
/// writing the queued entries.
#[derive(Debug)]
pub(crate) struct Journal {
    queue: Arc<Queue>,
    /// The preallocated journal files. Their number shows how full the disk is.
    pool: Arc<FilePool>,
    /// The commit sequence number of the last entry that was appended, durable or not.
    last_csn: Csn,
    /// The writer thread; `None` once it has been joined.
    thread: Option<JoinHandle<Result<(), Error>>>,
}

impl Journal {
    /// Spawns the writer thread. `last_csn` is the commit sequence number of the newest entry in
    /// the log.
    pub(crate) fn start(writer: Writer, last_csn: Csn) -> Result<Self, Error> {
        let queue = writer.queue();
        let pool = writer.pool();
        let thread = std::thread::Builder::new()
            .name("logmill-journal".to_owned())
            .spawn(move || writer.run())
            .context("spawn a thread for", "journal")?;
        Ok(Self { queue, pool, last_csn, thread: Some(thread) })
    }

    /// Waits for the writer thread to exit, and returns its result. If the thread panicked, the
    /// panic is resumed.
    fn join(&mut self) -> Result<(), Error> {
        match self.thread.take().map(JoinHandle::join) {
            None => Ok(()),
            Some(Ok(result)) => result,
            Some(Err(panic)) => std::panic::resume_unwind(panic),
        }
    }
}

impl LogWriter for Journal {
    fn append(&mut self, entry: NewEntry, done: Completion) -> Result<(), Stopped> {
        let NewEntry { csn, time, appends } = entry;
        // An entry that breaks these rules would make the journal unreadable.
        assert_eq!(csn, self.last_csn.next(), "entries are numbered without gaps");
        assert!(appends.len() <= limits::APPENDS_MAX, "an entry has too many appends");
        let pending = Pending::new(csn, time, appends, done);
        assert!(pending.body.entry_bytes() <= limits::COMMIT_BYTES_MAX, "an entry is too large");

        self.last_csn = csn;
        self.queue.push(pending).map_err(|pending| {
            // Dropping the entry completes it with an unknown outcome.
            drop(pending);
            Stopped
        })
    }

    fn disk_level(&self) -> DiskLevel {
        self.pool.level()
    }

    fn watch_disk_level(&self, watcher: OnDiskLevel) {
        self.pool.watch(watcher);
    }

    fn close(mut self: Box<Self>) -> Result<(), Error> {
        self.queue.close();
        self.pool.close();
        self.join()
    }
}

impl Drop for Journal {
    fn drop(&mut self) {
        self.queue.abandon();
        self.pool.close();
        if let Some(thread) = self.thread.take() {
            // `on_fatal` has received the failure; a panic here could only hide another one.
            let _ = thread.join();
        }
    }
}
