//! The queue of entries (commits) that wait to be written to a shard's log. The sequencer bounds
//! their total size.
//!
//! Small writes are delayed so that they can share a request (`pacer.rs`). The queue is *urgent*,
//! and is written at once, if it is large, holds an administrative change, or was *hurried* for a
//! caller with a backlog.

use std::collections::VecDeque;

use logmill_log::{Completion, Durability, NewEntry, StoredBatch};
use logmill_model::TopicId;
use parking_lot::Mutex;
use tokio::sync::Notify;

/// The maximum size in bytes of the entries in one write. The write takes three times as much
/// memory.
const GROUP_BYTES_MAX: usize = 32 << 20;
/// The maximum number of entries in one write.
const GROUP_ENTRIES_MAX: usize = 16 * 1024;
/// The size in bytes at which the queued entries are worth a request of their own. The task that
/// forwards records from another shard sends at least that much at once, or [`LARGE_BATCHES`]
/// batches, if it has a backlog.
const LARGE_BYTES: usize = 1 << 20;
/// The number of queued batches for user topics at which the entries are worth a request of their
/// own.
const LARGE_BATCHES: usize = 1000;

/// An entry that is queued or being written. Its completion callback runs exactly once: if the
/// entry is dropped first, with [`Durability::Unknown`].
pub(super) struct PendingEntry {
    /// The entry; `None` once the writer has taken it.
    pub(super) entry: Option<NewEntry>,
    done: Option<Completion>,
}

impl PendingEntry {
    pub(super) fn new(entry: NewEntry, done: Completion) -> Self {
        Self { entry: Some(entry), done: Some(done) }
    }

    pub(super) fn complete(&mut self, durability: Durability) {
        if let Some(done) = self.done.take() {
            done(durability);
        }
    }

    /// The topic of each batch in the entry.
    fn topics(&self) -> impl Iterator<Item = TopicId> {
        self.entry.iter().flat_map(|entry| &entry.appends).map(|stored| stored.partition.topic)
    }

    /// Whether the entry moves a cursor or the start of a partition, as the commits of lanes do,
    /// and those of the tasks that forward records between shards.
    pub(super) fn is_background(&self) -> bool {
        self.topics().any(|topic| [TopicId::CURSORS, TopicId::SEGMENTS].contains(&topic))
    }

    /// Whether the entry is a step of an administrative change, such as creating a topic, which
    /// takes several commits in a row.
    fn is_administrative(&self) -> bool {
        self.topics()
            .any(|topic| [TopicId::CATALOG, TopicId::TOKENS, TopicId::AUDIT].contains(&topic))
    }

    fn user_batches(&self) -> usize {
        self.topics().filter(|topic| !topic.is_internal()).count()
    }

    /// The total size of the entry's batches in bytes, but at least 1.
    fn bytes(&self) -> usize {
        let appends = self.entry.iter().flat_map(|entry| &entry.appends);
        appends.map(StoredBatch::bytes).sum::<usize>().max(1)
    }
}

impl Drop for PendingEntry {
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
    waiting: VecDeque<PendingEntry>,
    /// The total size of the queued entries, in bytes.
    bytes: usize,
    /// The number of queued batches for user topics.
    batches: usize,
    /// Whether the queued entries must be written at once, whatever their size.
    is_hurried: bool,
    /// Whether the queue accepts no more entries, after a shutdown or a failed write.
    is_closed: bool,
}

impl Queue {
    /// Queues an entry. Returns `false` if the queue is closed; the entry then completes with an
    /// unknown outcome.
    pub(super) fn push(&self, waiting: PendingEntry) -> bool {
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

    /// Stops accepting entries. Those that are already queued are still written.
    pub(super) fn close(&self) {
        self.state.lock().is_closed = true;
        self.changed.notify_one();
    }

    /// Closes the queue, and completes the queued entries with an unknown outcome.
    pub(super) fn abort(&self) {
        let waiting = {
            let mut state = self.state.lock();
            std::mem::replace(&mut *state, State { is_closed: true, ..State::default() }).waiting
        };
        // This runs the completion callbacks, so it happens outside the lock.
        drop(waiting);
    }

    /// Makes the queued entries urgent, so that they are written without delay.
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

    /// Waits until the queue is urgent or closed.
    pub(super) async fn wait_until_urgent(&self) {
        self.wait_until(|state| {
            state.is_hurried || state.bytes >= LARGE_BYTES || state.batches >= LARGE_BATCHES
        })
        .await;
    }

    /// Waits until `is_met` holds for the queue's state, or the queue is closed.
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

    /// Takes the oldest entries, as many as fit in one write. The first one is taken whatever its
    /// size.
    pub(super) fn take_group(&self) -> Vec<PendingEntry> {
        let mut state = self.state.lock();
        let mut bytes = 0;
        let fits = |waiting: &&PendingEntry| {
            let is_first = bytes == 0;
            bytes += waiting.bytes();
            is_first || bytes <= GROUP_BYTES_MAX
        };
        let count = state.waiting.iter().take(GROUP_ENTRIES_MAX).take_while(fits).count();
        let group: Vec<_> = state.waiting.drain(..count).collect();
        state.bytes -= group.iter().map(PendingEntry::bytes).sum::<usize>();
        state.batches -= group.iter().map(PendingEntry::user_batches).sum::<usize>();
        state.is_hurried &= !state.waiting.is_empty();
        group
    }
}
