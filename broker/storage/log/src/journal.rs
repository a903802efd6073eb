//! [`LogWriter`] on journal files.

mod active_file;
mod pacing;
pub(crate) mod preallocate;
mod queue;
mod tail;
mod writer;

pub(crate) use active_file::{ActiveFile, Beginning, seal_superseded};
pub(crate) use preallocate::{AHEAD_PREFIX, PreallocatedFile, Preallocator};
pub(crate) use queue::Queue;
pub(crate) use writer::{Current, Start, Writer};

use std::sync::Arc;
use std::thread::JoinHandle;

use logmill_model::{Csn, DiskLevel, limits};

use crate::error::IoContext as _;
use crate::{Completion, Error, LogWriter, NewEntry, Stopped};
use preallocate::{FilePool, OnDiskLevel};
use queue::Pending;

/// Handle to the writer thread.
#[derive(Debug)]
pub(crate) struct Journal {
    queue: Arc<Queue>,
    pool: Arc<FilePool>,
    last_csn: Csn,
    thread: Option<JoinHandle<Result<(), Error>>>,
}

impl Journal {
    pub(crate) fn start(writer: Writer, last_csn: Csn) -> Result<Self, Error> {
        let queue = writer.queue();
        let pool = writer.pool();
        let thread = std::thread::Builder::new()
            .name("logmill-journal".to_owned())
            .spawn(move || writer.run())
            .context("spawn a thread for", "journal")?;
        Ok(Self { queue, pool, last_csn, thread: Some(thread) })
    }

    fn join(&mut self) -> Result<(), Error> {
        match self.thread.take().map(JoinHandle::join) {
            None => Ok(()),
            Some(Ok(result)) => result,
            Some(Err(panic)) => std::panic::resume_unwind(panic),
        }
    }
}

impl LogWriter for Journal {
    /// An entry beyond the limits would make the journal unreadable.
    fn append(&mut self, entry: NewEntry, done: Completion) -> Result<(), Stopped> {
        let NewEntry { csn, time, appends } = entry;
        assert_eq!(csn, self.last_csn.next(), "entries are numbered without gaps");
        assert!(appends.len() <= limits::APPENDS_MAX, "an entry has too many appends");
        let pending = Pending::new(csn, time, appends, done);
        assert!(pending.body.entry_bytes() <= limits::COMMIT_BYTES_MAX, "an entry is too large");
        self.last_csn = csn;
        self.queue.push(pending).map_err(|pending| {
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
