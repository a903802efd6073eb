//! Queue of entries waiting to be written. The sequencer bounds their total size.

use std::collections::VecDeque;

use logmill_log::{Completion, Durability, NewEntry, StoredBatch};
use logmill_model::TopicId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// Maximum size of one write. Memory use is three times this.
const GROUP_BYTES_MAX: usize = 32 << 20;
/// Maximum number of entries in one write.
const GROUP_ENTRIES_MAX: usize = 16 * 1024;
/// A write with this many bytes, or batches of users' topics, is worth its request. A forwarder with
/// a backlog sends at least that much at once.
const LARGE_BYTES: usize = 1 << 20;
const LARGE_BATCHES: usize = 1000;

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

    fn topics(&self) -> impl Iterator<Item = TopicId> {
        self.entry.iter().flat_map(|entry| &entry.appends).map(|stored| stored.partition.topic)
    }

    /// Whether it moves a cursor or the start of a partition, as lanes and forwarders do.
    pub(super) fn is_background(&self) -> bool {
        self.topics().any(|topic| [TopicId::CURSORS, TopicId::SEGMENTS].contains(&topic))
    }

    /// Whether it is a step of an administrative change, which takes several commits in a row.
    fn is_administrative(&self) -> bool {
        self.topics()
            .any(|topic| [TopicId::CATALOG, TopicId::TOKENS, TopicId::AUDIT].contains(&topic))
    }

    fn user_batches(&self) -> usize {
        self.topics().filter(|topic| !topic.is_internal()).count()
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
    /// Its batches of users' topics.
    batches: usize,
    /// Whether it is to be written at once, whatever its size.
    is_hurried: bool,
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
        state.batches += waiting.user_batches();
        state.is_hurried |= waiting.is_administrative();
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
            std::mem::replace(&mut *state, State { is_closed: true, ..State::default() }).waiting
        };
        drop(waiting);
    }

    /// Makes the pending entries urgent.
    pub(super) fn hurry(&self) {
        let mut state = self.state.lock();
        state.is_hurried = !state.waiting.is_empty();
        drop(state);
        self.changed.notify_one();
    }

    /// Waits until an entry is pending, or the queue is closed.
    pub(super) async fn wait_for_entry(&self) {
        self.wait_until(|state| !state.waiting.is_empty()).await;
    }

    /// Waits until the pending entries are large, administrative or hurried, or the queue is closed.
    pub(super) async fn wait_until_urgent(&self) {
        self.wait_until(|state| {
            state.is_hurried || state.bytes >= LARGE_BYTES || state.batches >= LARGE_BATCHES
        })
        .await;
    }

    async fn wait_until(&self, is_met: fn(&State) -> bool) {
        loop {
            let changed = self.changed.notified();
            {
                let state = self.state.lock();
                if is_met(&state) || state.is_closed {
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
        state.batches -= group.iter().map(Waiting::user_batches).sum::<usize>();
        state.is_hurried &= !state.waiting.is_empty();
        group
    }
}
