//! Indexes the records of a queue's lane by the time at which they expire.
//!
//! Records can have their own time to live, so they do not expire in the order of their offsets.
//! The lane's periodic *sweep* settles those that have expired. Each sweep extends the index by
//! reading a bounded part of the source, so that no sweep scans a whole backlog. A record is
//! *unsettled* while it has no outcome: it is new, parked or leased.

use logmill_model::{BatchBuilder, ChunkSet, Offset, Timestamp};
use logmill_state::delivery::{Delivery, ExpiryPolicy};

use super::batches::DecodedBatch;
use crate::lanes::driver::LaneDriver;
use crate::limits::{QUEUE_SCAN_MAX, QUEUE_STEP_MAX, QUEUE_SWEEP_BYTES};

/// The expiry times of the parked and leased records, and of the next [`QUEUE_SCAN_MAX`] new ones.
///
/// Each indexed record is in exactly one of three sets: not expired yet, expired and ready to be
/// settled, or expired but leased or redriven. It may stay there for a while after it is settled.
#[derive(Default)]
pub(super) struct ExpiryIndex {
    /// The policy from which the expiry times were computed.
    policy: ExpiryPolicy,
    /// The records that have yet to expire, by expiry time.
    pending: ChunkSet<(Timestamp, Offset)>,
    /// The records that have expired, and that a sweep should settle.
    due: ChunkSet<Offset>,
    /// The records that have expired, but are leased or redriven. They are reconsidered when they
    /// are parked again.
    held: ChunkSet<Offset>,
    /// The first offset that has not been indexed.
    end: Offset,
    /// Whether the last sweep stopped before it had indexed all the records that belong in the
    /// index.
    is_partial: bool,
}

impl ExpiryIndex {
    /// Keeps sweeps from settling an expired record before `until`.
    pub(super) fn postpone(&mut self, offset: Offset, until: Timestamp) {
        if self.due.remove(&offset).is_some() || self.held.remove(&offset).is_some() {
            self.pending.insert((until, offset), ());
        }
    }

    /// Notes that a record was parked, for example because its lease has ended. If it has expired,
    /// the next sweep considers it again.
    pub(super) fn note_parked(&mut self, offset: Offset) {
        if self.held.remove(&offset).is_some() {
            self.due.insert(offset, ());
        }
    }

    /// Whether the index is complete, and has no record that a sweep should have settled by `now`.
    pub(super) fn is_settled(&self, now: Timestamp) -> bool {
        !self.is_partial
            && self.due.is_empty()
            && self.pending.first_key().is_none_or(|(time, _)| *time > now)
    }

    /// Returns the first expiry time after `now`, if there is one.
    pub(super) fn next_after(&self, now: Timestamp) -> Option<Timestamp> {
        self.pending.keys((now.plus_ms(1), Offset::ZERO)..).next().map(|(time, _)| time)
    }

    /// Returns the lowest offsets that have expired by `now` and can be settled, as many as fit in
    /// one commit.
    pub(super) fn first_due(&mut self, delivery: &Delivery, now: Timestamp) -> Vec<Offset> {
        while let Some(&(time, offset)) = self.pending.first_key()
            && (time <= now || !is_unsettled(delivery, offset))
        {
            self.pending.remove(&(time, offset));
            self.due.insert(offset, ());
        }

        let mut due = Vec::new();
        let mut from = Offset::ZERO;
        while due.len() < QUEUE_STEP_MAX {
            let Some(offset) = self.due.keys(from..).next() else { break };
            from = offset.next();
            if can_expire(delivery, offset) {
                due.push(offset);
                continue;
            }
            self.due.remove(&offset);
            if is_unsettled(delivery, offset) {
                self.held.insert(offset, ());
            }
        }
        due
    }

    /// Reads a bounded part of the source, and adds its records to the index. Starts over if the
    /// `policy` has changed.
    pub(super) async fn extend(&mut self, driver: &LaneDriver, policy: ExpiryPolicy) {
        let LaneDriver { delivery, source, .. } = driver;
        if self.policy != policy {
            *self = Self { policy, ..Self::default() };
        }
        self.prune(delivery);

        let horizon = Offset(delivery.cursor().next.0.saturating_add(QUEUE_SCAN_MAX as u64));
        let horizon = horizon.min(source.end());
        let mut bytes = 0;
        for _ in 0..QUEUE_SCAN_MAX {
            let from = delivery.first_unsettled(self.end.max(source.start()));
            self.is_partial = from < horizon;
            if from >= horizon || bytes >= QUEUE_SWEEP_BYTES {
                return;
            }
            if let Some(lost) = source.accepted_loss(from) {
                self.end = lost.to;
                continue;
            }

            match DecodedBatch::read(source, source.position(from)).await {
                Ok(Some(batch)) => bytes += self.add_batch(&batch, from, horizon),
                Ok(None) => return,
                Err(error) => {
                    // The lane reports the error when it needs the record.
                    tracing::debug!(%error, offset = %from, "cannot read when a record expires");
                    return;
                }
            }
        }
    }

    /// Indexes the records of a batch whose offsets are in `from..horizon`. Returns their size in
    /// bytes.
    fn add_batch(&mut self, batch: &DecodedBatch, from: Offset, horizon: Offset) -> usize {
        let envelope = &batch.envelope;
        let mut bytes = 0;
        self.end = envelope.end_offset();
        for (offset, record) in batch.records.iter().filter(|(offset, _)| *offset >= from) {
            if *offset >= horizon {
                self.end = *offset;
                break;
            }
            bytes += BatchBuilder::encoded_bytes(record);
            if let Some(time) = self.policy.expires_at(envelope.append_ts, envelope.hops, record) {
                self.pending.insert((time, *offset), ());
            }
        }
        bytes
    }

    /// Removes the settled records from the index, once they are the majority.
    fn prune(&mut self, delivery: &Delivery) {
        let unsettled_max = delivery.open_records() + QUEUE_SCAN_MAX as u64;
        if (self.pending.len() + self.held.len()) as u64 > 2 * unsettled_max {
            let is_kept = |offset: Offset| is_unsettled(delivery, offset);
            self.pending = self.pending.keys(..).filter(|(_, offset)| is_kept(*offset)).collect();
            self.held = self.held.keys(..).filter(|offset| is_kept(*offset)).collect();
        }
    }
}

/// Whether the record at `offset` has no outcome yet.
pub(super) fn is_unsettled(delivery: &Delivery, offset: Offset) -> bool {
    delivery.first_unsettled(offset) == offset
}

/// Whether a sweep may settle a record as expired: the record is new or parked, and thus not
/// leased, and was not redriven.
pub(super) fn can_expire(delivery: &Delivery, offset: Offset) -> bool {
    offset >= delivery.cursor().next
        || delivery.parked_record(offset).is_some_and(|parked| parked.place.is_none())
}
