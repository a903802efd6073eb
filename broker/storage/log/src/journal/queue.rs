//! The queue through which entries and requests reach the journal's *writer* thread, which writes
//! and syncs them.
//!
//! The queue has no limit of its own and never blocks an append. It stays bounded because callers
//! acquire permits for their bytes before they append. To *roll* is to seal the active journal file
//! and begin a new one.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use logmill_model::{Csn, Timestamp};
use parking_lot::{Condvar, Mutex};

use super::pacing::ExpectedGroup;
use crate::format::{EntryBody, EntryStamp};
use crate::{Completion, Durability, StoredBatch};

/// How long [`Queue::roll`] waits for a writer that may itself be waiting for space.
const ROLL_WAIT: Duration = Duration::from_secs(10);

/// An entry that was appended but is not yet acknowledged. Its completion callback runs exactly
/// once: if the entry is dropped before it is durable, the callback receives
/// [`Durability::Unknown`].
pub(crate) struct Pending {
    pub(crate) csn: Csn,
    pub(crate) time: Timestamp,
    /// The entry's batches, which the writer hands to readers once they are durable.
    pub(crate) appends: Vec<StoredBatch>,
    /// The encoded part of the entry that follows its header.
    pub(crate) body: EntryBody,
    /// The completion callback; `None` once it has run.
    done: Option<Completion>,
}

impl Pending {
    pub(crate) fn new(
        csn: Csn,
        time: Timestamp,
        appends: Vec<StoredBatch>,
        done: Completion,
    ) -> Self {
        let body = EntryBody::new(EntryStamp { csn, time }, &appends);
        Self { csn, time, body, appends, done: Some(done) }
    }

    /// Runs the completion callback, to report that the entry is durable and visible.
    pub(crate) fn complete(mut self) {
        if let Some(done) = self.done.take() {
            done(Durability::Durable);
        }
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        if let Some(done) = self.done.take() {
            done(Durability::Unknown);
        }
    }
}

/// The writer's next action.
pub(crate) enum Work {
    /// Write the entries that were just taken from the queue.
    Entries,
    /// Nothing was appended for the requested time, so the writer can write a checkpoint: an empty
    /// entry that proves the last commits durable.
    Idle,
    /// Begin a new journal file, and then drop the sender, which wakes the thread that requested
    /// it.
    Roll(SyncSender<()>),
    /// Seal the journal and exit: the queue is closed and empty.
    Close,
    /// Exit immediately, because the journal's handle was dropped.
    Abandon,
}

/// The life cycle of the queue. Only an open queue accepts entries.
#[derive(PartialEq, Eq)]
enum Phase {
    Open,
    /// The journal is closing gracefully: the writer still writes the queued entries.
    Closing,
    /// The journal's handle was dropped: the writer exits without writing the queued entries.
    Abandoned,
    /// The writer takes nothing from the queue any more.
    Stopped,
}

/// The event that the sleeping writer waits for, so that an append wakes it only when necessary.
enum Awaited {
    /// The writer is awake.
    Nothing,
    AnyEntry,
    /// The writer waits until enough entries are queued to share a sync.
    Group(ExpectedGroup),
}

struct State {
    entries: Vec<Pending>,
    /// The total encoded size of the queued entries, in bytes.
    bytes: usize,
    /// A pending request to roll. Dropping the sender wakes the thread that made it.
    roll: Option<SyncSender<()>>,
    phase: Phase,
    awaited: Awaited,
}

impl State {
    /// Whether the writer is asleep although the entries that it waits for are queued.
    fn must_wake(&self) -> bool {
        match self.awaited {
            Awaited::Nothing => false,
            Awaited::AnyEntry => !self.entries.is_empty(),
            Awaited::Group(group) => group.is_complete(self.entries.len(), self.bytes),
        }
    }
}

#[derive(derive_more::Debug)]
#[debug("Queue")]
pub(crate) struct Queue {
    state: Mutex<State>,
    /// Wakes the writer.
    wake: Condvar,
}

impl Queue {
    pub(crate) fn new() -> Self {
        let state = State {
            entries: Vec::new(),
            bytes: 0,
            roll: None,
            phase: Phase::Open,
            awaited: Awaited::Nothing,
        };
        Self { state: Mutex::new(state), wake: Condvar::new() }
    }

    /// Queues an entry. Returns the entry as the error if the queue is no longer open.
    pub(crate) fn push(&self, entry: Pending) -> Result<(), Pending> {
        let mut state = self.state.lock();
        if state.phase != Phase::Open {
            return Err(entry);
        }
        state.bytes += entry.body.entry_bytes();
        state.entries.push(entry);
        let wake = state.must_wake();
        drop(state);
        if wake {
            self.wake.notify_one();
        }
        Ok(())
    }

    /// Asks the writer to roll to a new file, and waits up to [`ROLL_WAIT`] for it. The writer does
    /// not roll if the active file has no commit or the disk is full.
    pub(crate) fn roll(&self) {
        let (sender, dropped) = sync_channel(0);
        let mut state = self.state.lock();
        state.roll = (state.phase == Phase::Open).then_some(sender);
        drop(state);
        self.wake.notify_one();
        // The caller finds the outcome in the sealed files.
        let _ = dropped.recv_timeout(ROLL_WAIT);
    }

    /// The number of entries that the writer has not taken yet.
    pub(crate) fn entry_count(&self) -> usize {
        self.state.lock().entries.len()
    }

    /// Blocks the writer until the expected `group` of entries is queued, its deadline has passed,
    /// or there is other work.
    pub(crate) fn wait_for_group(&self, group: ExpectedGroup) {
        let mut state = self.state.lock();
        state.awaited = Awaited::Group(group);
        if !state.must_wake() && state.phase == Phase::Open && state.roll.is_none() {
            self.wake.wait_until(&mut state, group.deadline);
        }
        state.awaited = Awaited::Nothing;
    }

    /// Blocks the writer until there is work, and returns it. For [`Work::Entries`], all queued
    /// entries are moved to `taken`. Returns [`Work::Idle`] if nothing happens for `idle_after`;
    /// with `None`, waits indefinitely.
    pub(crate) fn take(
        &self,
        taken: &mut impl Extend<Pending>,
        idle_after: Option<Duration>,
    ) -> Work {
        let mut state = self.state.lock();
        loop {
            if state.phase == Phase::Abandoned {
                return Work::Abandon;
            }
            if let Some(done) = state.roll.take() {
                return Work::Roll(done);
            }
            if !state.entries.is_empty() {
                taken.extend(state.entries.drain(..));
                state.bytes = 0;
                return Work::Entries;
            }
            if state.phase != Phase::Open {
                return Work::Close;
            }

            state.awaited = Awaited::AnyEntry;
            let timed_out = match idle_after {
                None => {
                    self.wake.wait(&mut state);
                    false
                }
                Some(duration) => self.wake.wait_for(&mut state, duration).timed_out(),
            };
            state.awaited = Awaited::Nothing;
            if timed_out && state.entries.is_empty() && state.phase == Phase::Open {
                return Work::Idle;
            }
        }
    }

    /// Closes the queue gracefully: the writer still writes the queued entries.
    pub(crate) fn close(&self) {
        self.end(Phase::Closing);
    }

    /// Closes the queue, and lets the writer exit without writing the queued entries.
    pub(crate) fn abandon(&self) {
        self.end(Phase::Abandoned);
    }

    /// Moves an open queue to the given `phase`, and wakes the writer.
    fn end(&self, phase: Phase) {
        let mut state = self.state.lock();
        if state.phase == Phase::Open {
            state.phase = phase;
        }
        drop(state);
        self.wake.notify_one();
    }

    /// Records that the writer has stopped, and completes the queued entries with an unknown
    /// outcome. Returns whether the journal was being closed gracefully.
    pub(crate) fn stop(&self) -> bool {
        let mut state = self.state.lock();
        let closing = state.phase == Phase::Closing;
        state.phase = Phase::Stopped;
        state.roll = None;
        let entries = std::mem::take(&mut state.entries);
        drop(state);
        // This runs the completion callbacks, so it happens outside the lock.
        drop(entries);
        closing
    }
}
