//! Key runs: consecutive records of one key in one lease, for a worker that processes them in order.
//!
//! As in an SQS FIFO queue, each record keeps its own lease. One that returns is delivered again once no earlier
//! record of its key is leased, and new records wait until none is.

use logmill_model::{Offset, Order, Timestamp};

use super::{Delivery, RecordInfo};
use crate::internal::ParkedRecord;

/// The record that may continue a key run.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextOfKey {
    /// This parked record.
    Parked(Offset),
    /// The next new record with the key, if there is one.
    New,
    /// No record: the next one is not due, or no more may be leased.
    Unavailable,
}

impl Delivery {
    /// Finds the record that may join `first` in its lease.
    pub fn next_of_key(&self, id: u64, first: Offset, now: Timestamp) -> NextOfKey {
        let Some(key) = self.ordered_key(id, first) else { return NextOfKey::Unavailable };
        let is_own = |leased: Offset| self.leased_record(id, leased).is_some();
        match self.parked.first_parked(key) {
            Some((due, offset))
                if due <= now && self.parked.blocking_leases(key, offset).all(is_own) =>
            {
                NextOfKey::Parked(offset)
            }
            None if (self.policy.order == Order::Partition || self.has_room())
                && self.parked.leased_with_key(key, Offset::ZERO).all(is_own) =>
            {
                NextOfKey::New
            }
            _ => NextOfKey::Unavailable,
        }
    }

    /// Whether a new record is ordered after the leased record `first`.
    pub fn has_key_of(&self, id: u64, first: Offset, offset: Offset, info: RecordInfo) -> bool {
        self.ordered_key(id, first) == Some(self.parked.key_of(offset, &ParkedRecord::from(info)))
    }

    /// Whether a leased record follows one of its key that has no outcome.
    pub fn follows_unsettled(&self, id: u64, offset: Offset) -> bool {
        self.ordered_key(id, offset).is_some_and(|key| {
            let parked = self.parked.offsets_with_key(key, Offset::ZERO).next();
            let leased = self.parked.leased_with_key(key, Offset::ZERO).next();
            parked.into_iter().chain(leased).any(|earlier| earlier < offset)
        })
    }

    /// The key that orders a leased record; `None` without an order.
    fn ordered_key(&self, id: u64, offset: Offset) -> Option<u64> {
        if self.policy.order == Order::None {
            return None;
        }
        Some(self.parked.key_of(offset, self.leased_record(id, offset)?))
    }
}
