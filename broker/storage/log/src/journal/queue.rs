//! The queue of entries for the writer.
//!
//! Callers acquire permits for their bytes before they append. This bounds the queue, which never
//! blocks them.

use std::sync::mpsc::{SyncSender, sync_channel};
use std::time::Duration;

use logmill_model::{Csn, Timestamp};
use parking_lot::{Condvar, Mutex};

use super::pacing::ExpectedGroup;
use crate::format::{EntryBody, EntryStamp};
use crate::{Completion, Durability, StoredBatch};

/// How long [`Queue::roll`] waits for a writer that may itself be waiting for space.
const ROLL_WAIT: Duration = Duration::from_secs(10);

/// An entry in flight. Its completion always runs once: an entry that is dropped before it is
/// durable is [`Durability::Unknown`].
pub(crate) struct Pending {
    pub(crate) csn: Csn,
    pub(crate) time: Timestamp,
    pub(crate) appends: Vec<StoredBatch>,
    pub(crate) body: EntryBody,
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

    /// Reports that the entry is durable and visible.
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
    Entries,
    /// Nothing was appended for a while.
    Idle,
    /// Begin a new file, and then drop the sender.
    Roll(SyncSender<()>),
    /// Seal the journal.
    Close,
    /// Stop immediately: the handle was dropped.
    Abandon,
}

#[derive(PartialEq, Eq)]
enum Phase {
    Open,
    Closing,
    Abandoned,
    Stopped,
}

/// What the writer is sleeping for.
enum Awaited {
    /// It is awake.
    Nothing,
    AnyEntry,
    Group(ExpectedGroup),
}

struct State {
    entries: Vec<Pending>,
    /// The size of `entries` in the journal.
    bytes: usize,
    /// A request for a new file.
    roll: Option<SyncSender<()>>,
    phase: Phase,
    awaited: Awaited,
}

impl State {
    /// Whether the writer sleeps although what it awaits is queued.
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

    /// Queues an entry; returns it when the writer has stopped.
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

    /// Asks the writer to seal the active file, and waits for it. Nothing happens if the file has
    /// no commit or the disk is full.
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

    /// Waits until the group is complete, its deadline has passed, or there is other work.
    pub(crate) fn wait_for_group(&self, group: ExpectedGroup) {
        let mut state = self.state.lock();
        state.awaited = Awaited::Group(group);
        if !state.must_wake() && state.phase == Phase::Open && state.roll.is_none() {
            self.wake.wait_until(&mut state, group.deadline);
        }
        state.awaited = Awaited::Nothing;
    }

    /// Waits for work and adds all of it to `taken`. Reports being idle after `idle_after`.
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

    /// Closes the queue; queued entries must still be written.
    pub(crate) fn close(&self) {
        self.end(Phase::Closing);
    }

    /// Closes the queue; queued entries need not be written.
    pub(crate) fn abandon(&self) {
        self.end(Phase::Abandoned);
    }

    fn end(&self, phase: Phase) {
        let mut state = self.state.lock();
        if state.phase == Phase::Open {
            state.phase = phase;
        }
        drop(state);
        self.wake.notify_one();
    }

    /// Marks the writer as stopped; queued entries complete with an unknown outcome. Returns
    /// whether the journal was being closed gracefully.
    pub(crate) fn stop(&self) -> bool {
        let mut state = self.state.lock();
        let closing = state.phase == Phase::Closing;
        state.phase = Phase::Stopped;
        state.roll = None;
        let entries = std::mem::take(&mut state.entries);
        drop(state);
        drop(entries);
        closing
    }
}
