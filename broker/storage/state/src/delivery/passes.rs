//! Tracks which records a lane has handled again after an operator has reset its cursor. The dead
//! letter of such a record is *superseded*, and must not be redriven.
//!
//! Each backward reset begins a [`Pass`] over the offsets that the lane repeats. The cursor holds
//! the last few passes, so they change in the same commit as the outcomes, and do not depend on the
//! retention of any other topic. A pass notes only the span and the number of the records that it
//! skips, so the answer for a record within that span may be unknown.

use std::ops::Range;

use logmill_model::{Offset, Timestamp};

use super::Delivery;
use crate::internal::Pass;
use crate::limits::PASSES_MAX;

/// Whether a record was handled again after a reset. The variants are ordered so that the maximum
/// over several passes is their combined result.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Repeated {
    No,
    Unknown,
    Yes,
}

impl Pass {
    /// Returns the initial passes for a new cursor that may replace a deleted one, whose passes are
    /// lost. They state that any record before `end` may have been handled again since an existing
    /// dead letter was written.
    pub(crate) fn forgotten(end: Offset, now: Timestamp) -> Box<[Self]> {
        // The time precedes that of the new cursor's own dead letters. The second, empty pass is
        // the current one, so that skips and resets do not change the first.
        let time = now.minus_ms(1);
        Box::new([Self::unknown(time, Offset::ZERO..end), Self::unknown(time, end..end)])
    }

    /// Returns the initial passes for the cursor of a new deployment that begins by handling
    /// `offsets`. A deleted deployment of the same name may have left dead letters of those records,
    /// which the new outcomes supersede.
    pub(crate) fn inherited(offsets: Range<Offset>, now: Timestamp) -> Box<[Self]> {
        // The time precedes that of the new cursor's own dead letters.
        let none_skipped = Self::unknown(now.minus_ms(1), Offset::ZERO..Offset::ZERO);
        Box::new([Self { offsets, ..none_skipped }])
    }

    /// Creates a pass that may or may not have handled each record in `offsets`.
    fn unknown(reset_ts: Timestamp, offsets: Range<Offset>) -> Self {
        Self { reset_ts, skipped_span: offsets.clone(), offsets, skipped: 0 }
    }

    /// Whether this pass has handled the record at `offset`. The caller must ensure that the record
    /// is not still pending in this pass.
    fn repeated(&self, offset: Offset) -> Repeated {
        let span = &self.skipped_span;
        if !self.offsets.contains(&offset) {
            Repeated::No
        } else if !span.contains(&offset) {
            Repeated::Yes
        } else if self.skipped == span.start.distance_to(span.end) {
            Repeated::No
        } else {
            Repeated::Unknown
        }
    }
}

impl Delivery {
    /// Notes that a reset has moved the cursor from the end of `offsets` back to their start. This
    /// also changes the cursor's reset time, and with it the idempotency keys of the lane's HTTP
    /// requests.
    pub fn begin_pass(&mut self, offsets: Range<Offset>, now: Timestamp) {
        let corrections = self.cursor.corrections_progress().after_reset(offsets.start, now);
        self.cursor.corrections = Some(Box::new(corrections));

        let mut end = offsets.end;
        if let Some(last) = self.current_pass() {
            end = end.max(last.offsets.end);
            last.offsets.end = last.offsets.end.min(offsets.end);
        }
        self.push_pass(now, |reset_ts| Pass {
            offsets: offsets.start..end,
            ..Pass::unknown(reset_ts, Offset::ZERO..Offset::ZERO)
        });
    }

    /// Notes that a reset may repeat any of the records so far under other offsets, as happens with
    /// the timers of a stream module.
    pub fn begin_unknown_pass(&mut self, now: Timestamp) {
        let offsets = Offset::ZERO..self.cursor.next;
        self.push_pass(now, |reset_ts| Pass::unknown(reset_ts, offsets));
    }

    /// Notes in the current pass, if there is one, that a record of the source has left the lane
    /// without being handled. Call this only once per record.
    pub fn note_skipped(&mut self, offset: Offset) {
        self.note_skipped_range(offset..offset.next());
    }

    /// Notes in the current pass, if there is one, that the records at these offsets were not
    /// handled.
    pub(super) fn note_skipped_range(&mut self, offsets: Range<Offset>) {
        let Some(pass) = self.current_pass() else { return };
        let offsets = offsets.start.max(pass.offsets.start)..offsets.end.min(pass.offsets.end);
        if !offsets.is_empty() {
            pass.skipped += offsets.start.distance_to(offsets.end);
            pass.skipped_span = span(&pass.skipped_span, &offsets);
        }
    }

    /// Whether the record at `offset` was handled in a pass that began at `since` or later.
    pub(super) fn repeated(&self, offset: Offset, since: Timestamp) -> Repeated {
        let mut passes = self.passes();
        let leased = || self.leases.get(offset).map(|leased| &leased.record);
        let open = self.parked.get(offset).or_else(leased);
        if offset >= self.cursor.next || open.is_some_and(|record| record.place.is_none()) {
            // The record has no outcome in the current pass yet, so only earlier passes count.
            passes.pop();
        }
        let later = passes.iter().filter(|pass| pass.reset_ts >= since);
        later.map(|pass| pass.repeated(offset)).max().unwrap_or(Repeated::No)
    }

    fn current_pass(&mut self) -> Option<&mut Pass> {
        self.cursor.passes.as_mut()?.last_mut()
    }

    fn passes(&self) -> Vec<Pass> {
        self.cursor.passes.as_deref().unwrap_or_default().to_vec()
    }

    /// Adds the pass that `new` creates from its reset time, which is `now` or just after the
    /// previous reset. At the limit of passes, first merges the oldest two into one with unknown
    /// outcomes.
    fn push_pass(&mut self, now: Timestamp, new: impl FnOnce(Timestamp) -> Pass) {
        let mut passes = self.passes();
        passes.retain(|pass| !pass.offsets.is_empty());
        if passes.len() >= PASSES_MAX {
            let oldest = passes.remove(0);
            let offsets = span(&oldest.offsets, &passes[0].offsets);
            passes[0] = Pass::unknown(passes[0].reset_ts, offsets);
        }
        let reset_ts = self.cursor.reset_ts.map_or(now, |last| now.max(last.plus_ms(1)));
        passes.push(new(reset_ts));
        self.cursor.reset_ts = Some(reset_ts);
        self.cursor.passes = Some(passes.into_boxed_slice());
    }
}

/// Returns the smallest range that contains both ranges. Only `one` may be empty.
fn span(one: &Range<Offset>, other: &Range<Offset>) -> Range<Offset> {
    if one.is_empty() { other.clone() } else { one.start.min(other.start)..one.end.max(other.end) }
}

#[cfg(test)]
mod tests {
    use logmill_wire::LostOffsets;

    use super::Repeated::{No, Unknown, Yes};
    use super::*;
    use crate::delivery::{AttemptResult, DeliveryPolicy, RecordInfo};
    use crate::internal::Lease;
    use crate::views::cursors::LaneCursor;

    const DONE: AttemptResult = AttemptResult::Done { outputs: 0 };

    fn info() -> RecordInfo {
        RecordInfo::new(1)
    }

    /// A lane that has passed four records.
    fn lane() -> Delivery {
        Delivery::load(DeliveryPolicy::default(), &LaneCursor::new(1, Offset(4)), Timestamp::ZERO)
    }

    fn reset(delivery: &mut Delivery, to: u64) {
        let offsets = Offset(to)..delivery.cursor().next;
        delivery.reset_to(offsets.start);
        if !offsets.is_empty() {
            delivery.begin_pass(offsets, Timestamp(10));
        }
    }

    fn settle(delivery: &mut Delivery, offsets: &[u64], result: AttemptResult) {
        for offset in offsets {
            delivery.settle(Offset(*offset), result, info);
        }
    }

    fn repeated(delivery: &Delivery, since: u64) -> [Repeated; 4] {
        [0, 1, 2, 3].map(|offset| delivery.repeated(Offset(offset), Timestamp(since)))
    }

    #[test]
    fn only_an_outcome_after_a_later_reset_repeats_a_record() {
        let mut delivery = lane();
        reset(&mut delivery, 1);
        settle(&mut delivery, &[1], DONE);
        settle(&mut delivery, &[2], AttemptResult::Released);
        assert_eq!(repeated(&delivery, 10), [No, Yes, No, No]);
        assert_eq!(repeated(&delivery, 11), [No; 4]);

        // The next reset discards the parked record, and continues the numbering in the same millisecond.
        reset(&mut delivery, 0);
        settle(&mut delivery, &[0], DONE);
        reset(&mut delivery, 3);
        settle(&mut delivery, &[3], DONE);
        assert_eq!(repeated(&delivery, 10), [Yes, Yes, No, Yes]);
        assert_eq!(repeated(&delivery, 11), [Yes, No, No, Yes]);
    }

    #[test]
    fn records_that_were_skipped_are_not_repeated() {
        let skips: [fn(&mut Delivery); 6] = [
            |delivery| settle(delivery, &[1, 2], AttemptResult::Expired),
            |delivery| delivery.skip_lost(LostOffsets { from: Offset(1), to: Offset(3) }),
            |delivery| reset(delivery, 3),
            // Compaction leaves a gap.
            |_| {},
            |delivery| {
                settle(delivery, &[1], AttemptResult::Released);
                delivery.skip_removed(Offset(3), 9, Timestamp::ZERO);
            },
            |delivery| {
                delivery.lease(Lease::own(7, Timestamp::ZERO), Offset(2), info);
                delivery.settle_leased(7, Offset(2), AttemptResult::Dropped);
            },
        ];
        for (index, skip) in skips.into_iter().enumerate() {
            let mut delivery = lane();
            reset(&mut delivery, 0);
            settle(&mut delivery, &[0], DONE);
            skip(&mut delivery);
            settle(&mut delivery, &[3], DONE);
            assert_eq!(repeated(&delivery, 0), [Yes, No, No, Yes], "{index}");
        }
    }

    #[test]
    fn records_between_separate_skips_are_unknown() {
        let mut delivery = lane();
        reset(&mut delivery, 0);
        settle(&mut delivery, &[1, 3], DONE);
        assert_eq!(repeated(&delivery, 0), [Unknown, Unknown, Unknown, Yes]);
    }

    #[test]
    fn the_oldest_passes_are_merged() {
        let mut delivery = lane();
        reset(&mut delivery, 1);
        settle(&mut delivery, &[1, 2, 3], DONE);
        for _ in 0..PASSES_MAX {
            reset(&mut delivery, 3);
            settle(&mut delivery, &[3], DONE);
        }
        assert_eq!(delivery.passes().len(), PASSES_MAX);
        assert_eq!(repeated(&delivery, 0), [No, Unknown, Unknown, Yes]);
    }

    #[test]
    fn the_passes_of_a_deleted_cursor_stay_unknown() {
        let mut delivery = lane();
        delivery.cursor.next = Offset::ZERO;
        delivery.cursor.passes = Some(Pass::forgotten(Offset(4), Timestamp(5)));
        settle(&mut delivery, &[0, 1, 2, 3], AttemptResult::Expired);
        assert_eq!(repeated(&delivery, 4), [Unknown; 4]);
        assert_eq!(repeated(&delivery, 5), [No; 4]);
        reset(&mut delivery, 3);
        settle(&mut delivery, &[3], DONE);
        assert_eq!(repeated(&delivery, 4), [Unknown, Unknown, Unknown, Yes]);
    }
}
