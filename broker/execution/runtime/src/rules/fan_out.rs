//! An upper bound for the size of records together with the copies that bindings make of them.
//! Performs no IO.
//!
//! A writer that collects records uses this *fan-out* to close a commit while the copies still fit,
//! so that they need not be deferred to later commits. The exact size is known only when the
//! bindings have run.

use logmill_matching::bindings::TopicBindings;

use crate::limits::RUN_BATCHES_MAX;
use crate::modules::outputs::BatchAccumulator;

/// The most that one record can grow to when bindings copy it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FanOut {
    /// The maximum number of records that result, counting the original.
    records: usize,
    /// The maximum number of bytes that the headers of bindings add to each of those records.
    header_bytes: usize,
}

impl FanOut {
    /// The fan-out of a topic without bindings.
    pub const NONE: Self = Self { records: 1, header_bytes: 0 };

    /// Extends the fan-out by the copies that the `bindings` of one more topic make, and by one for
    /// each of that topic's `alternates`, which get its unmatched records.
    pub(super) fn through(self, bindings: &TopicBindings, alternates: usize) -> Self {
        Self {
            records: self.records + bindings.copies_max() + alternates,
            header_bytes: self.header_bytes + bindings.header_bytes_max(),
        }
    }

    /// Returns a bound for a record that is written to either of two topics, which have these
    /// fan-outs.
    pub(super) fn or(self, other: Self) -> Self {
        Self {
            records: self.records.max(other.records),
            header_bytes: self.header_bytes.max(other.header_bytes),
        }
    }

    /// Returns the maximum size of this many `records` together with their copies, given that they
    /// total `bytes` without them.
    pub fn bytes(self, records: usize, bytes: usize) -> usize {
        bytes.saturating_add(records.saturating_mul(self.header_bytes)).saturating_mul(self.records)
    }

    /// Whether the records in `writes` and their copies may use up `room` bytes, or as many batches
    /// as a lane may collect for one commit.
    pub fn fills(self, writes: &BatchAccumulator, room: usize) -> bool {
        self.bytes(writes.records(), writes.bytes()) >= room
            || writes.batches() * self.records >= RUN_BATCHES_MAX
    }
}
