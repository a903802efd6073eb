//! Works out which records a change of a topic's limits deletes.
//!
//! A topic that waits for its deployments keeps their unprocessed records beyond its limits. But
//! retention is also a privacy limit, and a way to free a full disk. So **shortening a limit of such
//! a topic deletes what is beyond it then, processed or not.** Later records wait again.

use logmill_model::internal::TopicRecord;
use logmill_model::{Offset, TopicName, TopicPolicy};
use logmill_wire::ImpactKind::DeletesRecords;

use crate::TopicMeasure;
use crate::planner::Planner;

/// The limits of a policy that remove records sooner than those of the previous policy.
#[derive(Clone, Copy, PartialEq, Eq, Default)]
struct Shortened {
    time_ms: Option<u64>,
    bytes: Option<u64>,
}

impl Shortened {
    fn new(before: &TopicPolicy, after: &TopicPolicy) -> Self {
        let if_lower = |after: Option<u64>, before: Option<u64>| {
            after.filter(|after| before.is_none_or(|before| *after < before))
        };
        Self {
            time_ms: if_lower(after.retention_time_ms, before.retention_time_ms),
            bytes: if_lower(after.removed_beyond_bytes(), before.removed_beyond_bytes()),
        }
    }

    fn is_any(self) -> bool {
        self != Self::default()
    }
}

impl Planner<'_> {
    /// Reports the impacts of changing a topic's limits of age and size, or whether they wait for
    /// deployments.
    pub(in crate::planner) fn assess_retention(
        &mut self,
        name: &TopicName,
        before: &TopicPolicy,
        after: &TopicPolicy,
    ) {
        let shortened = Shortened::new(before, after);
        let (waited, waits) = (before.waits_for_deployments(), after.waits_for_deployments());
        let stops_waiting = waited && !waits && after.removes_oldest();
        for (applies, text) in [
            (shortened.time_ms.is_some(), format!("shorten the retention time of topic {name}")),
            (shortened.bytes.is_some(), format!("retain fewer bytes of topic {name}")),
            (stops_waiting, format!("let the limits of topic {name} delete unprocessed records")),
        ] {
            if applies {
                self.impact(DeletesRecords, name, text);
            }
        }

        let Shortened { time_ms, bytes } = if stops_waiting {
            Shortened::new(&TopicPolicy::default(), after)
        } else if shortened.is_any() {
            shortened
        } else {
            return;
        };
        // A request that chooses to wait gets that for the records that exist already.
        let beyond = TopicMeasure::Beyond { time_ms, bytes, waits: waits && !waited };
        if let records @ 1.. = self.measure_topic(name, beyond) {
            let which = if waited { ", processed or not" } else { "" };
            let text = format!("delete the oldest records of topic {name} ({records}){which}");
            self.impact(DeletesRecords, name, text);
        }
    }

    /// Returns the [`confirmed_starts`](TopicRecord::confirmed_starts) of a topic whose policy
    /// changes to `after`.
    pub(super) fn confirmed_starts(
        &self,
        name: &TopicName,
        before: &TopicRecord,
        after: &TopicPolicy,
    ) -> Vec<Offset> {
        if !before.policy.waits_for_deployments() || !after.waits_for_deployments() {
            return Vec::new();
        }
        let shortened @ Shortened { time_ms, bytes } = Shortened::new(&before.policy, after);
        if !shortened.is_any() {
            return before.confirmed_starts.clone();
        }
        let start = |partition: u32| {
            let kept = TopicMeasure::FirstKept { partition, time_ms, bytes };
            let earlier = before.confirmed_starts.get(partition as usize).copied();
            Offset(self.measure_topic(name, kept)).max(earlier.unwrap_or_default())
        };
        (0..before.partitions).map(start).collect()
    }
}
