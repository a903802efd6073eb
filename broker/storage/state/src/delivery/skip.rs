//! Moves a lane's cursor without handling records: past records that no longer exist, or to a
//! position that an operator sets.
//!
//! A record is *new* if it is at or after the cursor, and *lost* if it was removed or damaged
//! before it had an outcome. A *redriven* record is read from its dead letter, so removing it from
//! the source partition does not affect it.
//!
//! A cursor's *generation* grows when an operator moves it, which invalidates the commits that its
//! lane has in flight.

use logmill_model::{Offset, Timestamp};
use logmill_wire::LostOffsets;

use super::leases::LeaseQueue;
use super::parked::ParkedQueue;
use super::{Delivery, DeliveryChanges, DeliveryPolicy};
use crate::internal::{CorrectionsProgress, HistoryStart, RecordPosition, StreamProgress};
use crate::limits::OPEN_CHANGES_MAX;
use crate::views::cursors::{LaneCursor, ParkedRecords};

impl Delivery {
    /// Advances the cursor to `next`, if that is later. The records in between are not counted as
    /// lost: call this for a gap that compaction has left.
    #[inline]
    pub fn skip_to(&mut self, next: Offset) {
        if next > self.cursor.next {
            self.note_skipped_range(self.cursor.next..next);
            self.cursor.next = next;
        }
    }

    /// Skips the lost offsets of the source, and counts those without an outcome as lost. Removes
    /// only as many parked and leased records as fit one commit; call it again for the rest.
    pub fn skip_lost(&mut self, lost: LostOffsets) {
        let parked = self.parked.in_source(lost.from..lost.to).take(OPEN_CHANGES_MAX);
        let parked: Vec<Offset> = parked.collect();
        let leased =
            self.leases.in_source(lost.from..lost.to).take(OPEN_CHANGES_MAX - parked.len());
        let leased: Vec<Offset> = leased.collect();

        let new = self.cursor.next.max(lost.from).distance_to(lost.to);
        self.cursor.counts.lost += new + (parked.len() + leased.len()) as u64;
        self.skip_to(lost.to);
        for offset in parked {
            self.unpark(offset);
            self.note_skipped(offset);
        }
        for offset in leased {
            self.take_leased(offset);
            self.note_skipped(offset);
        }
    }

    /// Like [`skip_lost`](Self::skip_lost), for a loss that an operator accepts. Also stores the
    /// range of the skipped new records in the cursor, as its last loss.
    pub fn accept_loss(&mut self, lost: LostOffsets) {
        let unfetched = self.cursor.next.max(lost.from)..lost.to;
        if !unfetched.is_empty() {
            self.cursor.last_lost = Some(Box::new(unfetched));
        }
        self.skip_lost(lost);
    }

    /// Skips the records before `start`, which retention has removed: all new ones, and up to `max`
    /// parked ones. Counts them as lost, and returns their number.
    ///
    /// Leased records stay: their workers have a copy, and their keys must remain blocked.
    pub fn skip_removed(&mut self, start: Offset, max: usize, now: Timestamp) -> u64 {
        let removed = self.skip_waiting(start, max);
        if removed > 0 {
            self.cursor.counts.lost += removed;
            self.cursor.removed_ts = Some(now);
        }
        removed
    }

    /// Skips up to `max` leased records before `start`, which retention has removed. Counts them as
    /// lost, and returns their number.
    pub fn skip_removed_leases(&mut self, start: Offset, max: usize, now: Timestamp) -> u64 {
        let leased: Vec<Offset> = self.leases.in_source(..start).take(max).collect();
        for &offset in &leased {
            self.skip_removed_record(offset, now);
        }
        leased.len() as u64
    }

    /// Skips the records before `end` that wait for delivery: all new ones, and up to `max` parked
    /// ones that are read from the source. Returns their number, and does not count them as lost.
    pub fn skip_waiting(&mut self, end: Offset, max: usize) -> u64 {
        let parked: Vec<Offset> = self.parked.in_source(..end).take(max).collect();
        let skipped = self.cursor.next.distance_to(end) + parked.len() as u64;
        self.skip_to(end);
        for offset in parked {
            self.unpark(offset);
            self.note_skipped(offset);
        }
        skipped
    }

    /// Skips one parked or leased record that retention has removed, and counts it as lost.
    pub fn skip_removed_record(&mut self, offset: Offset, now: Timestamp) {
        self.skip_lost(LostOffsets { from: offset, to: offset.next() });
        self.cursor.removed_ts = Some(now);
    }

    /// Drops a record if it is parked or leased, so that it no longer holds back the later records of its key.
    pub fn withdraw(&mut self, offset: Offset) {
        let was_open = self.unpark(offset).is_some() || self.take_leased(offset).is_some();
        self.cursor.counts.dropped += u64::from(was_open);
    }

    /// Resets the cursor to `next`, which may be before or after it, and abandons all parked and
    /// leased records. Later commits delete their stored records.
    pub fn reset_to(&mut self, next: Offset) {
        let empty = ParkedQueue::new(self.policy.order, ParkedRecords::default());
        let parked = std::mem::replace(&mut self.parked, empty);
        let leases: LeaseQueue = std::mem::take(&mut self.leases);
        // After a backward reset, the cursor tracks which records were not handled again.
        if self.cursor.passes.is_some() {
            for (offset, record) in parked.range(..) {
                if record.place.is_none() {
                    self.note_skipped(offset);
                }
            }
            for offset in leases.in_source(..) {
                self.note_skipped(offset);
            }
        }

        self.skip_to(next);
        self.cursor.resets = self.cursor.resets.wrapping_add(1);
        self.cursor.next = next;
    }

    /// Notes in the cursor that the lane's module state was deleted, so that its replayable history
    /// begins at `start`. The stored time is later than that of any previous start.
    pub fn restart_history(&mut self, start: HistoryStart) {
        let time = start.time.max(self.cursor.history_ts().plus_ms(1));
        self.cursor.history_start = Some(Box::new(HistoryStart { time, ..start }));
    }

    /// Removes a parked record that can no longer be read.
    ///
    /// If it was redriven, its dead letter is gone: the record counts as lost, and this returns the
    /// dead letter's position. Otherwise compaction has replaced it with a newer record of its key,
    /// and this returns `None`.
    pub fn remove_missing(&mut self, offset: Offset) -> Option<RecordPosition> {
        let Some(dead_letter) = self.unpark(offset)?.place else {
            self.note_skipped(offset);
            return None;
        };
        self.cursor.counts.lost += 1;
        Some(*dead_letter)
    }

    /// Returns the changes that apply `update` to the clocks and counters that a stopped lane of a
    /// stream module stores in its cursor. The cursor stays where it is, and keeps its generation.
    pub fn change_progress(
        durable: &LaneCursor,
        update: impl FnOnce(&mut StreamProgress),
    ) -> DeliveryChanges {
        let mut delivery = Self::stopped(DeliveryPolicy::default(), durable);
        update(delivery.cursor.stream.get_or_insert_default());
        delivery.commit()
    }

    /// Returns the changes that store how far a repair has applied the corrections of a stopped
    /// lane's source. The cursor keeps its generation.
    pub fn apply_corrections(
        durable: &LaneCursor,
        progress: CorrectionsProgress,
    ) -> DeliveryChanges {
        let mut delivery = Self::stopped(DeliveryPolicy::default(), durable);
        delivery.cursor.corrections = Some(Box::new(progress));
        delivery.commit()
    }

    /// Returns the changes that remove these parked or leased records from a stopped lane, because
    /// their keys are erased. They do not count as lost, and the cursor keeps its generation.
    pub fn skip_erased(durable: &LaneCursor, offsets: &[Offset]) -> DeliveryChanges {
        let mut delivery = Self::stopped(DeliveryPolicy::default(), durable);
        for &offset in offsets {
            let removed =
                delivery.unpark(offset).or_else(|| Some(delivery.take_leased(offset)?.record));
            if removed.is_some_and(|record| record.is_in_source()) {
                delivery.note_skipped(offset);
            }
        }
        delivery.commit()
    }

    /// Returns the changes with which `update` moves the cursor of a stopped lane for an operator.
    /// The cursor gets a new generation, so that commits which the lane may still have in flight
    /// are rejected.
    pub fn move_cursor(durable: &LaneCursor, update: impl FnOnce(&mut Self)) -> DeliveryChanges {
        let mut delivery = Self::stopped(DeliveryPolicy::default(), durable);
        update(&mut delivery);
        delivery.cursor.generation += 1;
        delivery.commit()
    }
}
