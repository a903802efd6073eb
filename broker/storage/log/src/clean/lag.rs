//! Tracks which partitions must be compacted to meet the maximum lag of their topic.

use std::collections::HashMap;
use std::ops::Range;
use std::time::Duration;

use logmill_model::{Offset, PartitionId, Timestamp, as_ms};

use crate::CompactionRules;

/// The last complete compaction of a partition.
#[derive(Debug, Clone, Copy)]
pub(super) struct Checked {
    /// When it began.
    pub(super) time: Timestamp,
    /// Records before this offset have been compared with all earlier ones.
    pub(super) end: Offset,
    /// The time of the oldest tombstone that had not expired.
    pub(super) tombstone: Option<Timestamp>,
}

/// The last complete compaction of each partition since startup.
#[derive(Debug, Default)]
pub struct LagTracker(pub(super) HashMap<PartitionId, Checked>);

impl LagTracker {
    /// Whether a compacted partition with these offsets must be compacted now. `tombstones_kept`
    /// is the log's default.
    #[must_use]
    pub fn is_overdue(
        &self,
        partition: PartitionId,
        ends: &Range<Offset>,
        rules: &CompactionRules,
        now: Timestamp,
        tombstones_kept: Duration,
    ) -> bool {
        let Some(topic) = rules.topics.get(&partition.topic) else { return false };
        let Some(max_lag_ms) = topic.max_lag_ms.filter(|_| !ends.is_empty()) else { return false };
        let Some(checked) = self.0.get(&partition) else { return true };
        // A record can be compacted only after the minimum lag.
        let interval_ms = max_lag_ms.saturating_sub(topic.min_lag_ms).max(max_lag_ms / 4);
        let kept_ms = topic.tombstones_kept_ms.unwrap_or_else(|| as_ms(tombstones_kept));
        let has_expired = |time: Timestamp| time.0.saturating_add(kept_ms) <= now.0;
        // The time may have been corrected.
        now.0.abs_diff(checked.time.0) >= interval_ms
            && (ends.end > checked.end || checked.tombstone.is_some_and(has_expired))
    }
}
