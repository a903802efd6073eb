//! The status of a lane, as reported to operators: whether it waits or is halted, and why.

use std::sync::Arc;
use std::time::{Duration, Instant};

use logmill_model::{PartitionId, ShardId, Timestamp};
use logmill_state::database::watermarks::IdleWatermark;
use logmill_wire::LostOffsets;
use parking_lot::Mutex;

use crate::rules::wait::WaitReason;

/// A wait reason that returns within this time is not logged again, since the lane has only
/// retried.
const SAME_WAIT: Duration = Duration::from_secs(5);

/// The condition of a lane on one partition, as far as its cursor does not show it.
#[derive(Debug, Clone, Default)]
pub struct LaneStatus {
    /// The number of records that the lane's current run has read.
    pub in_flight: u64,
    /// Why the lane is waiting or halted; `None` if it is making progress.
    pub waiting: Option<WaitReason>,
    /// Whether corrupt data keeps the lane from continuing.
    pub is_corrupt: bool,
    /// Whether the lane has stopped until an operator changes its deployment, for example by
    /// raising a limit.
    pub is_halted: bool,
    /// The offsets that corruption has made unreadable, if they are known.
    pub lost: Option<LostOffsets>,
    /// The limit of parked records, if it keeps a queue's or webhook's lane from reading new ones.
    /// Unlike most fields, it stays when the lane reports a new reason to wait.
    pub limit: Option<ReachedLimit>,
    /// Describes the rate limit that the lane last had to wait for, which explains a lag. Unlike
    /// most fields, it stays when the lane reports a new reason to wait.
    pub throttled: Option<String>,
    /// The clocks and timers of a stream module's lane, which only the status of its timers
    /// partition has. Unlike most fields, it stays when the lane reports a new reason to wait.
    pub stream: Option<StreamStatus>,
}

/// The state of a stream module's lane that its cursors do not show.
#[derive(Debug, Clone, Default)]
pub struct StreamStatus {
    /// The source partition with the lowest watermark, which holds back the lane's. `None` if all
    /// are idle or there is no event time.
    pub watermark_straggler: Option<PartitionId>,
    /// When the lane last read a record of that partition that can advance the watermark, or when it
    /// started.
    pub straggler_active_ts: Option<Timestamp>,
    /// The watermark that advances with the wall clock while all lanes of the deployment, or all
    /// modules that write its sources, receive no records; `None` otherwise. It is committed only
    /// when the lane has work.
    pub idle_watermark: Option<IdleWatermark>,
    /// The earliest due time of a timer or entry on each clock, indexed by `TimeDomain as usize`.
    /// If it is before that clock's time, timers have a backlog.
    pub next_due: [Option<Timestamp>; 2],
    /// The shard whose records in transit have kept due timers from firing for several seconds, if
    /// there is one.
    pub timers_held_by: Option<ShardId>,
    /// The number of table records that are not copied yet.
    pub table_lag: u64,
}

/// Describes the limit of parked records that keeps a queue's or webhook's lane from reading new
/// ones.
#[derive(Debug, Clone)]
pub struct ReachedLimit {
    /// The number of parked and leased records, including those that no commit has stored yet.
    pub records: u64,
    pub reason: String,
}

/// A lane's status, and the wait reason that was last logged for it.
#[derive(Default)]
struct Tracked {
    status: LaneStatus,
    /// The wait reason that was logged last, and the last time at which it was known to apply.
    logged: Option<(WaitReason, Instant)>,
}

impl Tracked {
    /// Replaces the status, except for its `limit`, `throttled` and `stream`.
    fn set(&mut self, status: LaneStatus, now: Instant) {
        if let Some((why, applied)) = &mut self.logged
            && self.status.waiting.as_ref() == Some(&*why)
        {
            *applied = now;
        }
        let limit = self.status.limit.take();
        let throttled = self.status.throttled.take();
        self.status = LaneStatus { limit, throttled, stream: self.status.stream.take(), ..status };
    }

    /// Resets the status to a wait reason. Returns the reason if it begins a new wait, and so
    /// should be logged.
    fn report(&mut self, waiting: Option<WaitReason>, now: Instant) -> Option<&WaitReason> {
        self.set(LaneStatus { waiting, ..LaneStatus::default() }, now);
        let why = self.status.waiting.as_ref()?;
        let is_same = self.logged.as_ref().is_some_and(|(logged, applied)| {
            logged == why && now.saturating_duration_since(*applied) < SAME_WAIT
        });
        if is_same {
            return None;
        }
        self.logged = Some((why.clone(), now));
        Some(why)
    }
}

/// The status of a lane, which the lane updates and its supervisor reads.
#[derive(Clone, Default)]
pub struct SharedStatus(Arc<Mutex<Tracked>>);

impl SharedStatus {
    pub fn get(&self) -> LaneStatus {
        self.0.lock().status.clone()
    }

    /// Sets or clears the limit that keeps a queue's or webhook's lane from reading new records.
    pub(crate) fn set_limit(&self, limit: Option<ReachedLimit>) {
        self.0.lock().status.limit = limit;
    }

    /// Sets or clears the rate limit that keeps a queue's or webhook's lane from delivering its
    /// records faster.
    pub(crate) fn set_throttled(&self, reason: Option<String>) {
        self.0.lock().status.throttled = reason;
    }

    pub(super) fn set_stream(&self, stream: StreamStatus) {
        self.0.lock().status.stream = Some(stream);
    }

    pub(super) fn set_in_flight(&self, in_flight: u64) {
        self.0.lock().status.in_flight = in_flight;
    }

    /// Sets the wait reason without logging it.
    pub(crate) fn set_waiting(&self, waiting: Option<WaitReason>) {
        let mut tracked = self.0.lock();
        let status = LaneStatus { waiting, ..tracked.status.clone() };
        tracked.set(status, Instant::now());
    }

    /// Clears the wait reason and any report of a halt or corruption, because a commit has
    /// succeeded.
    pub(super) fn report_progress(&self) {
        let mut tracked = self.0.lock();
        let status = LaneStatus { in_flight: tracked.status.in_flight, ..LaneStatus::default() };
        tracked.set(status, Instant::now());
    }

    /// Resets the status to a wait reason, or to normal for `None`. Logs the reason once per wait.
    pub fn report(&self, waiting: Option<WaitReason>) {
        let mut tracked = self.0.lock();
        if let Some(why) = tracked.report(waiting, Instant::now()) {
            tracing::warn!(why = why.to_string(), "the lane is waiting");
        }
    }

    /// Reports and logs that the lane has stopped until an operator changes its deployment.
    pub(super) fn report_halted(&self, why: String) {
        tracing::error!(why, "the lane is halted");
        let status =
            LaneStatus { waiting: Some(why.into()), is_halted: true, ..LaneStatus::default() };
        self.0.lock().set(status, Instant::now());
    }

    /// Reports that corrupt data halts the lane. `lost` has the unreadable offsets, if they are
    /// known.
    pub(crate) fn report_corrupt(&self, why: String, lost: Option<LostOffsets>) {
        let mut tracked = self.0.lock();
        if !tracked.status.is_corrupt {
            tracing::error!(why, "the lane is halted");
        }
        let status = LaneStatus {
            waiting: Some(why.into()),
            is_corrupt: true,
            lost,
            ..LaneStatus::default()
        };
        tracked.set(status, Instant::now());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_wait_is_logged_once_even_if_retries_clear_its_reason() {
        let start = Instant::now();
        let mut tracked = Tracked::default();
        for (seconds, why, is_logged) in [
            (0, Some("full"), true),
            (60, Some("full"), false),
            (120, None, false),
            (121, Some("full"), false),
            (122, Some("paused"), true),
            (123, None, false),
            (130, Some("paused"), true),
        ] {
            let waiting = why.map(|text| WaitReason::from(text.to_owned()));
            let now = start + Duration::from_secs(seconds);
            assert_eq!(tracked.report(waiting, now).is_some(), is_logged, "after {seconds} s");
        }
    }
}
