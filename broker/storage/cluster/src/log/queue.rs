//! Queue of entries waiting to be written. The sequencer bounds their total size.

use std::collections::VecDeque;

use logmill_log::{Completion, Durability, NewEntry, StoredBatch};
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum size of one write. Memory use is three times this.
const GROUP_BYTES_MAX: usize = 32 << 20;
/// Maximum number of entries in one write.
const GROUP_ENTRIES_MAX: usize = 16 * 1024;

/// A pending entry. Its completion runs exactly once.
pub(super) struct Waiting {
    pub(super) entry: Option<NewEntry>,
    done: Option<Completion>,
}

impl Waiting {
    pub(super) fn new(entry: NewEntry, done: Completion) -> Self {
        Self { entry: Some(entry), done: Some(done) }
    }

    pub(super) fn complete(&mut self, durability: Durability) {
        if let Some(done) = self.done.take() {
            done(durability);
        }
    }

    /// At least 1.
    fn bytes(&self) -> usize {
        let appends = self.entry.iter().flat_map(|entry| &entry.appends);
        appends.map(StoredBatch::bytes).sum::<usize>().max(1)
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.complete(Durability::Unknown);
    }
}

/// Passes entries from the writer handle to the write task.
#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Waiting>,
    /// The size of `waiting`.
    bytes: usize,
    /// Set on shutdown or after a write failure.
    is_closed: bool,
}

impl Queue {
    /// Adds an entry. Returns false if the queue is closed.
    pub(super) fn push(&self, waiting: Waiting) -> bool {
        let mut state = self.state.lock();
        if state.is_closed {
            // Unlock first: the completion may access the log.
            drop(state);
            return false;
        }
        state.bytes += waiting.bytes();
        state.waiting.push_back(waiting);
        drop(state);
        self.changed.notify_one();
        true
    }

    /// Stops accepting entries.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_one();
    }

    /// Closes the queue and fails the pending entries.
    pub(super) fn abort(&self) {
        let waiting = {
            let mut state = self.state.lock();
            state.is_closed = true;
            state.bytes = 0;
            std::mem::take(&mut state.waiting)
        };
        drop(waiting);
    }

    /// The number of pending entries.
    pub(super) fn len(&self) -> usize {
        self.state.lock().waiting.len()
    }

    /// Waits until entries of at least this size are pending, or the queue is closed.
    pub(super) async fn wait_for_bytes(&self, bytes: usize) {
        loop {
            let changed = self.changed.notified();
            {
                let state = self.state.lock();
                if state.bytes >= bytes || state.is_closed {
                    return;
                }
            }
            changed.await;
        }
    }

    /// Takes as many entries as fit in one write.
    pub(super) fn take_group(&self) -> Vec<Waiting> {
        let mut state = self.state.lock();
        let mut bytes = 0;
        let fits = |waiting: &&Waiting| {
            let is_first = bytes == 0;
            bytes += waiting.bytes();
            is_first || bytes <= GROUP_BYTES_MAX
        };
        let count = state.waiting.iter().take(GROUP_ENTRIES_MAX).take_while(fits).count();
        let group: Vec<_> = state.waiting.drain(..count).collect();
        state.bytes -= group.iter().map(Waiting::bytes).sum::<usize>();
        group
    }
}
