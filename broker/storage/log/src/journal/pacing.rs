//! Decides whether the writer waits for more entries before its next sync.
//!
//! **Problem.** Group commit lets entries share a sync only if they arrive during the previous one. On a fast disk, few do.
//! Each small group then pays for a sync, and for waking up every thread between a client and a module.
//!
//! **Approach.** The writer estimates how many entries are in progress at once, and waits until that many are queued. It
//! waits only for what remains of [`SYNC_INTERVAL`] since the previous sync began, so a slow disk never waits. PostgreSQL's
//! `commit_delay` and `commit_siblings` work similarly.
//!
//! **Invariant.** The writer does not wait after a sync of one entry with none queued behind it, so a lone caller is never delayed.
//! The estimate settles at or below the number of callers, so those that each await their ack do not wait for an entry that
//! cannot come.

use std::time::{Duration, Instant};

/// The longest time from the start of one sync to the start of the next that waiting may cause.
const SYNC_INTERVAL: Duration = Duration::from_micros(400);
/// The size in bytes at which a group of entries is worth a sync, however few entries it has.
const FULL_GROUP_BYTES: usize = 4096;
/// The weight of the latest sync in the exponential moving average of the number of entries in
/// progress.
const LATEST_WEIGHT: f64 = 1.0 / 32.0;

/// The group of entries that the writer waits for before its next sync.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ExpectedGroup {
    /// The number of queued entries at which the writer stops waiting.
    entries: usize,
    /// When the writer stops waiting, and writes what it has.
    pub(crate) deadline: Instant,
}

impl ExpectedGroup {
    /// Whether the writer can stop waiting, given the number and total size of the queued entries.
    pub(crate) fn is_complete(&self, entries: usize, bytes: usize) -> bool {
        entries >= self.entries || bytes >= FULL_GROUP_BYTES
    }
}

/// Estimates from past syncs how many entries the writer should wait for before the next one.
#[derive(Debug, Default)]
pub(crate) struct Pacer {
    /// The moving average of the number of entries that were in progress at the end of a sync.
    concurrency: f64,
    /// The group to wait for before the next sync; `None` if the writer should not wait.
    expected: Option<ExpectedGroup>,
}

impl Pacer {
    /// Updates the estimate after a sync that started at `began`. `in_progress` counts the entries
    /// of that sync, plus those that were queued before any of them was acknowledged.
    pub(crate) fn note_sync(&mut self, began: Instant, in_progress: usize) {
        self.concurrency += (in_progress as f64 - self.concurrency) * LATEST_WEIGHT;

        // A burst in the past must not delay a caller that is alone now.
        let is_alone = in_progress <= 1;
        let entries = self.concurrency as usize;
        self.expected = if entries > 1 && !is_alone {
            Some(ExpectedGroup { entries, deadline: began + SYNC_INTERVAL })
        } else {
            None
        };
    }

    /// Takes the group to wait for before the next sync. Returns `None` if the writer should not
    /// wait.
    pub(crate) fn take_expected(&mut self) -> Option<ExpectedGroup> {
        self.expected.take()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after_syncs(pacer: &mut Pacer, in_progress: usize, syncs: usize) -> Option<ExpectedGroup> {
        let now = Instant::now();
        (0..syncs).for_each(|_| pacer.note_sync(now, in_progress));
        pacer.take_expected()
    }

    #[test]
    fn a_lone_caller_never_waits() {
        let mut pacer = Pacer::default();
        assert_eq!(after_syncs(&mut pacer, 1, 1000), None);
        assert!(after_syncs(&mut pacer, 50, 1000).is_some());
        assert_eq!(after_syncs(&mut pacer, 1, 1), None, "the others have left");
    }

    #[test]
    fn the_writer_waits_for_no_more_entries_than_there_are_callers() {
        for callers in [3, 10, 200] {
            let expected = after_syncs(&mut Pacer::default(), callers, 1000).unwrap();
            assert!(!expected.is_complete(1, 100));
            assert!(expected.is_complete(callers, 100));
        }
    }

    #[test]
    fn a_large_entry_does_not_wait() {
        let expected = after_syncs(&mut Pacer::default(), 50, 1000).unwrap();
        assert!(expected.is_complete(1, FULL_GROUP_BYTES));
    }
}
