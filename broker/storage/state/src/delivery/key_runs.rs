//! *Key runs*: several consecutive records with the same key that a queue leases to one worker at
//! once, so that the worker can process them in order.
//!
//! As in an SQS FIFO queue, each record of a run is still settled separately. A record that returns
//! to the queue is delivered again once no earlier record of its key is leased, and new records of
//! the key wait until none is.
//!
//! Below, `id` is the ID of a lease.

use logmill_model::{Offset, Order, Timestamp};

use super::{Delivery, RecordInfo};
use crate::internal::ParkedRecord;

/// The record that can be added to a key run next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NextOfKey {
    /// The parked record at this offset.
    Parked(Offset),
    /// The next record with the key that has not been fetched yet, if there is one.
    New,
    /// No record can be added: the next one is not due, another lease has a record of the key, or
    /// no more records may be leased.
    Unavailable,
}

impl Delivery {
    /// Finds the next record with the key of the leased record `first`, which may be added to the
    /// same lease `id`.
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

    /// Whether the new record at `offset` has the same ordering key as the record `first` of the
    /// lease `id`. It is false if the queue preserves no order.
    pub fn has_key_of(&self, id: u64, first: Offset, offset: Offset, info: RecordInfo) -> bool {
        self.ordered_key(id, first) == Some(self.parked.key_of(offset, &ParkedRecord::from(info)))
    }

    /// Whether the record at `offset` of the lease `id` follows a parked or leased record with the
    /// same key.
    pub fn follows_unsettled(&self, id: u64, offset: Offset) -> bool {
        self.ordered_key(id, offset).is_some_and(|key| {
            let parked = self.parked.offsets_with_key(key, Offset::ZERO).next();
            let leased = self.parked.leased_with_key(key, Offset::ZERO).next();
            parked.into_iter().chain(leased).any(|earlier| earlier < offset)
        })
    }

    /// Returns the key by which a record of the lease `id` is ordered; `None` if the queue
    /// preserves no order, or the lease does not have the record.
    fn ordered_key(&self, id: u64, offset: Offset) -> Option<u64> {
        if self.policy.order == Order::None {
            return None;
        }
        Some(self.parked.key_of(offset, self.leased_record(id, offset)?))
    }
}
