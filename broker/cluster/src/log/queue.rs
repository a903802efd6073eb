//! The entries that wait to be written. The sequencer limits their bytes.

use std::collections::VecDeque;

use logmill_log::{Completion, Durability, NewEntry, StoredBatch};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;

/// The size of the entries in one write. Memory holds three times as much.
const GROUP_BYTES_MAX: usize = 32 << 20;
/// How many entries become one write.
const GROUP_ENTRIES_MAX: usize = 16 * 1024;

/// An entry that waits. Whatever happens, its completion runs once.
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

    fn bytes(&self) -> usize {
        let appends = self.entry.iter().flat_map(|entry| &entry.appends);
        appends.map(StoredBatch::bytes).sum()
    }
}

impl Drop for Waiting {
    fn drop(&mut self) {
        self.complete(Durability::Unknown);
    }
}

/// From the writing end to the task that writes.
#[derive(Default)]
pub(super) struct Queue {
    state: Mutex<State>,
    changed: Notify,
}

#[derive(Default)]
struct State {
    waiting: VecDeque<Waiting>,
    /// No more entries come, or none can be written.
    is_closed: bool,
}

impl Queue {
    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock()
    }

    /// Adds an entry. Returns false if the queue is closed.
    pub(super) fn push(&self, waiting: Waiting) -> bool {
        let mut state = self.lock();
        if state.is_closed {
            // Its completion may look at the log.
            drop(state);
            return false;
        }
        state.waiting.push_back(waiting);
        drop(state);
        self.changed.notify_one();
        true
    }

    /// Takes no more entries.
    pub(super) fn close(&self) {
        self.lock().is_closed = true;
        self.changed.notify_one();
    }

    /// Closes the queue, and ends what waits in it.
    pub(super) fn abort(&self) {
        let waiting = {
            let mut state = self.lock();
            state.is_closed = true;
            std::mem::take(&mut state.waiting)
        };
        drop(waiting);
    }

    /// Waits for entries, and takes as many as fit one write. Empty when the queue is closed and has none.
    pub(super) async fn next_group(&self) -> Vec<Waiting> {
        loop {
            let changed = self.changed.notified();
            {
                let mut state = self.lock();
                let mut bytes = 0;
                let fits = |waiting: &&Waiting| {
                    let is_first = bytes == 0;
                    bytes += waiting.bytes().max(1);
                    is_first || bytes <= GROUP_BYTES_MAX
                };
                let count = state.waiting.iter().take(GROUP_ENTRIES_MAX).take_while(fits).count();
                if count > 0 || state.is_closed {
                    return state.waiting.drain(..count).collect();
                }
            }
            changed.await;
        }
    }
}
