//! Tracks the size of a lease while a queue's lane adds records to it.

use crate::queues::{Leased, Receive};

/// A lease that is being filled for a worker's request.
pub(super) struct LeaseDraft {
    pub(super) leased: Leased,
    /// The encoded size of the records in `leased`, in bytes.
    pub(super) bytes: usize,
}

impl LeaseDraft {
    /// Begins to fill a lease that has no records yet.
    pub(super) fn new(leased: Leased) -> Self {
        Self { leased, bytes: 0 }
    }

    pub(super) fn is_empty(&self) -> bool {
        self.leased.records.is_empty()
    }

    /// Whether the lease has reached a limit of the request, so that no further record needs to be
    /// read.
    pub(super) fn is_full(&self, wanted: &Receive) -> bool {
        self.leased.records.len() >= wanted.records_max || self.bytes > wanted.bytes_max
    }

    /// Whether a record of this many `bytes` stays within the request's byte limit. The first
    /// record always fits.
    pub(super) fn fits(&self, wanted: &Receive, bytes: usize) -> bool {
        self.is_empty() || self.bytes + bytes <= wanted.bytes_max
    }
}
