//! The texts of a deployment's most recent failed attempts, for the timeline of a record.
//!
//! The stored decision of an attempt has only the reason of its failure, and a dead letter has only
//! the text of the last failure. These texts are kept in memory, so a restart loses them. They are
//! separate from the module's log, so that the module's own lines do not displace them.

use std::collections::VecDeque;
use std::sync::Arc;

use logmill_model::{Failure, FailureReason, Timestamp};
use logmill_state::internal::RecordPosition;
use parking_lot::Mutex;

use crate::limits::RECENT_FAILURES_BYTES_MAX;

/// The approximate memory of a failure in addition to its text, in bytes.
const OVERHEAD_BYTES: usize = 128;

/// A failed attempt.
#[derive(Debug)]
pub struct RecentFailure {
    /// When the attempt was made, which is at or before the time of its commit.
    pub ts: Timestamp,
    /// The position of the record.
    pub position: RecordPosition,
    /// The number of the attempt, from 1.
    pub attempt: u32,
    pub reason: FailureReason,
    pub detail: String,
}

/// The newest failures of one deployment, bounded in bytes.
#[derive(Debug, Default)]
pub struct RecentFailures(Mutex<Kept>);

#[derive(Debug, Default)]
struct Kept {
    failures: VecDeque<Arc<RecentFailure>>,
    bytes: usize,
}

impl RecentFailures {
    /// Removes all failures.
    pub(crate) fn clear(&self) {
        *self.0.lock() = Kept::default();
    }

    /// Adds a failure, and removes the oldest ones if there are too many.
    pub(crate) fn add(
        &self,
        ts: Timestamp,
        position: RecordPosition,
        attempt: u32,
        failure: &Failure,
    ) {
        let detail = failure.detail.clone();
        let mut kept = self.0.lock();
        kept.bytes += OVERHEAD_BYTES + detail.len();
        let reason = failure.reason;
        kept.failures.push_back(Arc::new(RecentFailure { ts, position, attempt, reason, detail }));
        while kept.bytes > RECENT_FAILURES_BYTES_MAX {
            let Some(oldest) = kept.failures.pop_front() else { break };
            kept.bytes -= OVERHEAD_BYTES + oldest.detail.len();
        }
    }

    /// All failures, oldest first.
    pub fn all(&self) -> Vec<Arc<RecentFailure>> {
        self.0.lock().failures.iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::{Offset, PartitionId};

    use super::*;

    #[test]
    fn the_oldest_failures_are_removed_at_the_size_limit() {
        let failures = RecentFailures::default();
        let position = RecordPosition { partition: PartitionId::CATALOG, offset: Offset::ZERO };
        let detail = "x".repeat(1024 - OVERHEAD_BYTES);
        let failure = Failure { reason: FailureReason::Error, detail, instance_lost: false };
        for attempt in 1..=1000 {
            failures.add(Timestamp::ZERO, position, attempt, &failure);
        }
        let kept = failures.all();
        assert_eq!(kept.len(), RECENT_FAILURES_BYTES_MAX / 1024);
        assert_eq!(kept.last().unwrap().attempt, 1000);
    }
}
