//! Remembers which of a module's unfinished HTTP requests may have reached their receiver.
//!
//! A *try* is one transmission of a request. A repair withdraws wrong requests, and must tell the
//! user whether one may have arrived anyway. Logging each try before it is sent would add a sync to
//! every request, so this is only in memory. **It errs on one side:** a request that was unfinished
//! when this broker took over the shard may have arrived, since its earlier tries are unknown.

use std::collections::BTreeSet;
use std::ops::Range;

use logmill_model::Offset;
use logmill_state::views::cursors::LaneCursor;
use parking_lot::Mutex;

/// The number of remembered requests from which on the finished ones are pruned.
const FORGET_FROM: usize = 4096;

/// Tracks which of one deployment's HTTP requests may have arrived, by their offsets in
/// `_requests`. It outlives the restarts of the lanes.
#[derive(Debug, Default)]
pub struct RequestTries {
    /// The requests that may have arrived; `None` until the first sender starts, when all count as
    /// such.
    known: Mutex<Option<Known>>,
}

#[derive(Debug)]
struct Known {
    /// The requests that the lane had not fetched, according to its cursor, when the first sender
    /// started. An earlier process may have sent them.
    inherited: Range<Offset>,
    /// The requests that may have arrived because they were parked or leased when the first sender
    /// started, or because a try of theirs has begun since.
    uncertain: BTreeSet<Offset>,
    /// The number of individually remembered requests at which the finished ones are next removed.
    forget_at: usize,
}

impl RequestTries {
    /// Notes that a sender starts with this durable `cursor`, while `_requests` ends at `end`. For
    /// the first sender, all unfinished requests count as possibly arrived.
    pub(crate) fn start_sender(&self, cursor: &LaneCursor, end: Offset) {
        self.known.lock().get_or_insert_with(|| {
            let parked = cursor.parked_records.range(..).map(|(offset, _)| offset);
            let leased = cursor.leases.range(..).map(|(offset, _)| offset);
            let uncertain = parked.chain(leased).collect();
            Known { inherited: cursor.record.next..end, uncertain, forget_at: FORGET_FROM }
        });
    }

    /// Whether the unfinished request at `offset` may have reached its receiver.
    pub fn may_have_arrived(&self, offset: Offset) -> bool {
        match &*self.known.lock() {
            Some(known) => known.inherited.contains(&offset) || known.uncertain.contains(&offset),
            None => true,
        }
    }

    /// Notes that a try of the request at `offset` begins. Unless [`undo`](Self::undo) follows, the
    /// request may have arrived. `cursor` returns the lane's durable cursor, and is called only to
    /// prune finished requests.
    pub(crate) fn begin(&self, offset: Offset, cursor: impl FnOnce() -> Option<LaneCursor>) {
        let Some(known) = &mut *self.known.lock() else { return };
        if known.uncertain.len() >= known.forget_at
            && let Some(cursor) = cursor()
        {
            known.uncertain.retain(|offset| is_unfinished(&cursor, *offset));
            known.forget_at = FORGET_FROM.max(2 * known.uncertain.len());
        }
        known.uncertain.insert(offset);
    }

    /// Notes that the request at `offset` has not arrived. Call this only if its try has had no
    /// effect, and no earlier try may have had any.
    pub(crate) fn undo(&self, offset: Offset) {
        if let Some(known) = &mut *self.known.lock() {
            known.uncertain.remove(&offset);
        }
    }
}

/// Whether the request at an offset has no final outcome yet.
pub fn is_unfinished(cursor: &LaneCursor, offset: Offset) -> bool {
    offset >= cursor.record.next
        || cursor.parked_records.get(offset).is_some()
        || cursor.leases.get(offset).is_some()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_may_have_arrived_if_it_was_inherited_or_a_try_was_not_undone() {
        let tries = RequestTries::default();
        assert!(tries.may_have_arrived(Offset(7)), "nothing is known before a sender starts");

        tries.start_sender(&LaneCursor::new(1, Offset(3)), Offset(5));
        for offset in [5, 6].map(Offset) {
            tries.begin(offset, || None);
        }
        tries.undo(Offset(5));
        // A restart of the lanes loses nothing, and inherits nothing.
        tries.start_sender(&LaneCursor::new(1, Offset(3)), Offset(8));

        let arrived = [4, 5, 6, 7].map(|offset| tries.may_have_arrived(Offset(offset)));
        assert_eq!(arrived, [true, false, true, false]);
    }

    #[test]
    fn finished_requests_are_forgotten() {
        let tries = RequestTries::default();
        tries.start_sender(&LaneCursor::new(1, Offset::ZERO), Offset::ZERO);
        for offset in 0..=FORGET_FROM as u64 {
            tries.begin(Offset(offset), || Some(LaneCursor::new(1, Offset(100))));
        }
        assert!(!tries.may_have_arrived(Offset(99)) && tries.may_have_arrived(Offset(100)));
    }
}
