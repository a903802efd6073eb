//! Moves the cursor past records that no longer exist, or to a position set by an operator.

use logmill_model::{Offset, Timestamp};
use logmill_wire::LostOffsets;

use super::leases::LeaseQueue;
use super::parked::ParkedQueue;
use super::{Delivery, DeliveryChanges, DeliveryPolicy};
use crate::internal::{CorrectionsProgress, HistoryStart, RecordPosition, StreamProgress};
use crate::limits::OPEN_CHANGES_MAX;
use crate::views::cursors::{LaneCursor, ParkedRecords};

impl Delivery {
    /// Continues at `next` if that is later: compaction removed the records before it.
    #[inline]
    pub fn skip_to(&mut self, next: Offset) {
        if next > self.cursor.next {
            self.note_skipped_range(self.cursor.next..next);
            self.cursor.next = next;
        }
    }

    /// Skips records of the source that are lost, and counts those without an outcome. Parked and leased ones
    /// that do not fit one commit stay, for another call.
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

    /// As [`skip_lost`](Self::skip_lost), and keeps the offsets of the unfetched records in the cursor.
    pub fn accept_loss(&mut self, lost: LostOffsets) {
        let unfetched = self.cursor.next.max(lost.from)..lost.to;
        if !unfetched.is_empty() {
            self.cursor.last_lost = Some(Box::new(unfetched));
        }
        self.skip_lost(lost);
    }

    /// Skips the new records before `start`, which retention has removed, and up to `max` parked ones.
    /// Counts them as lost, and returns their number.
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

    /// Like [`skip_removed`](Self::skip_removed), for up to `max` leased records.
    pub fn skip_removed_leases(&mut self, start: Offset, max: usize, now: Timestamp) -> u64 {
        let leased: Vec<Offset> = self.leases.in_source(..start).take(max).collect();
        leased.iter().for_each(|offset| self.skip_removed_record(*offset, now));
        leased.len() as u64
    }

    /// Skips the new records before `end`, and up to `max` parked ones that were not redriven. Returns their number.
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

    /// Continues at `next`, before or after the cursor. All parked records and leases become orphans.
    pub fn reset_to(&mut self, next: Offset) {
        let empty = ParkedQueue::new(self.policy.order, ParkedRecords::default());
        let parked = std::mem::replace(&mut self.parked, empty);
        let leases: LeaseQueue = std::mem::take(&mut self.leases);
        if self.cursor.passes.is_some() {
            let unredriven = parked.range(..).filter(|(_, record)| record.place.is_none());
            for offset in unredriven.map(|(offset, _)| offset).chain(leases.in_source(..)) {
                self.note_skipped(offset);
            }
        }
        self.skip_to(next);
        self.cursor.resets = self.cursor.resets.wrapping_add(1);
        self.cursor.next = next;
    }

    /// Records that the lane's state was deleted.
    pub fn restart_history(&mut self, start: HistoryStart) {
        let time = start.time.max(self.cursor.history_ts().plus_ms(1));
        self.cursor.history_start = Some(Box::new(HistoryStart { time, ..start }));
    }

    /// Removes a parked record that no longer exists. Compaction removes a record for a newer one of its
    /// key, but nothing replaces a dead letter: then the record is lost, and this returns where it was.
    pub fn remove_missing(&mut self, offset: Offset) -> Option<RecordPosition> {
        let Some(dead_letter) = self.unpark(offset)?.place else {
            self.note_skipped(offset);
            return None;
        };
        self.cursor.counts.lost += 1;
        Some(*dead_letter)
    }

    /// Changes the progress of a stopped lane of a stream module. The cursor stays where it is and keeps its generation.
    pub fn change_progress(
        durable: &LaneCursor,
        update: impl FnOnce(&mut StreamProgress),
    ) -> DeliveryChanges {
        let mut delivery = Self::stopped(DeliveryPolicy::default(), durable);
        update(delivery.cursor.stream.get_or_insert_default());
        delivery.commit()
    }

    /// Notes how far a repair has applied the corrections of a stopped lane's source. The cursor keeps its generation.
    pub fn apply_corrections(
        durable: &LaneCursor,
        progress: CorrectionsProgress,
    ) -> DeliveryChanges {
        let mut delivery = Self::stopped(DeliveryPolicy::default(), durable);
        delivery.cursor.corrections = Some(Box::new(progress));
        delivery.commit()
    }

    /// Moves the cursor of a stopped lane for an operator. It gets a new generation, so that commits which
    /// the lane may still have in flight are rejected.
    pub fn move_cursor(durable: &LaneCursor, update: impl FnOnce(&mut Self)) -> DeliveryChanges {
        let mut delivery = Self::stopped(DeliveryPolicy::default(), durable);
        update(&mut delivery);
        delivery.cursor.generation += 1;
        delivery.commit()
    }
}
