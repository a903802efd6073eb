//! Tracks which partitions must be compacted to meet their topic's *maximum compaction lag*: the
//! time within which superseded records and expired tombstones must be removed.

use std::collections::HashMap;
use std::ops::Range;
use std::time::Duration;

use logmill_model::{Offset, PartitionId, Timestamp, as_ms};

use crate::CompactionRules;

/// The last complete compaction of a partition.
#[derive(Debug, Clone, Copy)]
pub(super) struct Checked {
    /// When the compaction began.
    pub(super) time: Timestamp,
    /// The offset before which all records have been compared with all earlier ones; 0 if not all
    /// keys fit in memory.
    pub(super) end: Offset,
    /// The time of the oldest tombstone that was retained because it had not expired, if there was
    /// one.
    pub(super) tombstone: Option<Timestamp>,
}

/// The last complete compaction of each partition since startup.
#[derive(Debug, Default)]
pub struct LagTracker(pub(super) HashMap<PartitionId, Checked>);

impl LagTracker {
    /// Whether a compacted partition with the offsets `ends` must be compacted now to meet its
    /// topic's maximum lag. `tombstones_kept` is the log's default retention of tombstones.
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
        let Some(max_lag_ms) = topic.max_lag_ms else { return false };
        if ends.is_empty() {
            return false;
        }
        let Some(checked) = self.0.get(&partition) else { return true };

        // A record can be compacted only after the minimum lag.
        let interval_ms = max_lag_ms.saturating_sub(topic.min_lag_ms).max(max_lag_ms / 4);
        let kept_ms = topic.tombstones_kept_ms.unwrap_or_else(|| as_ms(tombstones_kept));
        let has_expired = |time: Timestamp| {
            time.0.saturating_add(kept_ms) <= now.0 && rules.is_processed(partition, checked.end)
        };
        let has_work = ends.end > checked.end || checked.tombstone.is_some_and(has_expired);
        // The time may have been set back since the last compaction.
        let elapsed_ms = now.0.abs_diff(checked.time.0);
        has_work && elapsed_ms >= interval_ms
    }
}
