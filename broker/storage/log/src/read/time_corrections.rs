//! Corrects the times of log entries that were written while the clock was wrongly ahead.
//!
//! Entry times never go backward, except at an entry that *corrects* the time. Earlier entries with
//! a later time are then treated as written at the corrected time. Files keep the original times,
//! but readers get the corrected ones. Entries are identified by their commit sequence number
//! (CSN).
//!
//! **An entry whose time goes backward starts a new file**, and no segment spans it. Times are
//! therefore monotonic within a file, and can be corrected together.

use std::sync::Arc;

use logmill_model::{Csn, Envelope, Timestamp};
use parking_lot::RwLock;

use crate::StoredBatch;
use crate::files::LogFile;

/// The time corrections of a log: the CSN of each correcting entry, and the time that it set. There
/// are few, since only an operator can request one. Clones share them.
#[derive(Debug, Clone, Default)]
pub struct TimeCorrections(Arc<RwLock<Vec<(Csn, Timestamp)>>>);

/// Returns the corrected time of the entry `csn`, which was `written` with that time: the minimum
/// of it and of all later corrections.
fn corrected(corrections: &[(Csn, Timestamp)], csn: Csn, written: Timestamp) -> Timestamp {
    let later = corrections.iter().filter(|(at, _)| *at > csn).map(|(_, time)| *time);
    later.fold(written, Timestamp::min)
}

impl TimeCorrections {
    /// Adds a correction: entries before `csn` with a later time are treated as written at `time`.
    pub fn add(&self, csn: Csn, time: Timestamp) {
        self.0.write().push((csn, time));
    }

    /// Returns all corrections, in the order in which they were added.
    #[must_use]
    pub fn to_vec(&self) -> Vec<(Csn, Timestamp)> {
        self.0.read().clone()
    }

    /// Returns the corrected time of the entry `csn`, given the time that it was `written` with.
    #[must_use]
    pub fn time_of(&self, csn: Csn, written: Timestamp) -> Timestamp {
        corrected(&self.0.read(), csn, written)
    }

    /// Returns the corrected time of any entry in `file`, given the time that it was `written`
    /// with.
    pub(crate) fn time_in(&self, file: &LogFile, written: Timestamp) -> Timestamp {
        // The active file needs no correction: only its first entry can correct the time.
        file.seal().map_or(written, |seal| self.time_of(seal.newest.csn, written))
    }

    /// Returns the CSN before which corrections make all entries count as written at or before
    /// `time`; 0 if no correction does.
    pub(crate) fn all_before(&self, time: Timestamp) -> Csn {
        let corrections = self.0.read();
        let older = corrections.iter().filter(|(_, at)| *at <= time).map(|(csn, _)| *csn);
        older.max().unwrap_or_default()
    }

    /// Whether an entry after `csn` has made a time correction.
    pub(crate) fn is_made_after(&self, csn: Csn) -> bool {
        self.0.read().iter().any(|(at, _)| *at > csn)
    }

    /// Whether the entry `csn` made a time correction.
    pub(crate) fn is_made_by(&self, csn: Csn) -> bool {
        self.0.read().iter().any(|(at, _)| *at == csn)
    }

    /// Replaces the append time in a batch's envelope with the corrected one.
    pub(crate) fn correct(&self, envelope: &mut Envelope) {
        envelope.append_ts = self.time_of(envelope.csn, envelope.append_ts);
    }

    /// Replaces the append times of these batches with the corrected ones.
    #[must_use]
    pub fn correct_all(&self, mut batches: Vec<StoredBatch>) -> Vec<StoredBatch> {
        let corrections = self.0.read();
        // Fast path: every read calls this, and there are usually no corrections.
        if !corrections.is_empty() {
            for StoredBatch { envelope, .. } in &mut batches {
                envelope.append_ts = corrected(&corrections, envelope.csn, envelope.append_ts);
            }
        }
        batches
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn earlier_entries_with_a_later_time_count_as_written_at_the_correction() {
        let corrections = TimeCorrections::default();
        corrections.add(Csn(20), Timestamp(500));
        corrections.add(Csn(10), Timestamp(100));
        for (csn, written, counts) in [
            (5, 90, 90),
            (9, 900, 100),
            (10, 100, 100),
            (15, 499, 499),
            (15, 900, 500),
            (20, 900, 900),
        ] {
            let time = corrections.time_of(Csn(csn), Timestamp(written));
            assert_eq!(time, Timestamp(counts), "entry {csn}, written at {written}");
        }
        for (time, before) in [(99, 0), (100, 10), (499, 10), (500, 20)] {
            assert_eq!(corrections.all_before(Timestamp(time)), Csn(before), "at {time}");
        }
        assert!(corrections.is_made_by(Csn(10)) && !corrections.is_made_by(Csn(11)));
    }
}
