//! An upper bound for the size of records with the copies that bindings make of them. Pure.
//!
//! A writer that collects records uses it to close a commit while the copies still fit, so that they need not
//! be deferred. The exact size is known only when the bindings have run.

use logmill_matching::bindings::TopicBindings;

use crate::limits::RUN_BATCHES_MAX;
use crate::modules::outputs::BatchAccumulator;

/// The most that one record can become.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FanOut {
    /// The record and its copies.
    records: usize,
    /// The bytes that the headers and marks of bindings add to each of them.
    header_bytes: usize,
}

impl FanOut {
    /// The fan-out of a topic without bindings.
    pub const NONE: Self = Self { records: 1, header_bytes: 0 };

    /// Adds the copies that the bindings of one more topic make.
    pub(super) fn through(self, bindings: &TopicBindings, alternates: usize) -> Self {
        Self {
            records: self.records + bindings.copies_max() + alternates,
            header_bytes: self.header_bytes + bindings.header_bytes_max(),
        }
    }

    /// A bound for a record that is written to either of two topics.
    pub(super) fn or(self, other: Self) -> Self {
        Self {
            records: self.records.max(other.records),
            header_bytes: self.header_bytes.max(other.header_bytes),
        }
    }

    /// The size with their copies of this many records, which total `bytes` without them.
    pub fn bytes(self, records: usize, bytes: usize) -> usize {
        bytes.saturating_add(records.saturating_mul(self.header_bytes)).saturating_mul(self.records)
    }

    /// Whether these records and their copies may use up `room` bytes, or a lane's batches for one commit.
    pub fn fills(self, writes: &BatchAccumulator, room: usize) -> bool {
        self.bytes(writes.records(), writes.bytes()) >= room
            || writes.batches() * self.records >= RUN_BATCHES_MAX
    }
}
