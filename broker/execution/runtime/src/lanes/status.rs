//! Lane status, as reported to operators.

use std::sync::Arc;
use std::time::{Duration, Instant};

use logmill_model::{PartitionId, ShardId, Timestamp};
use logmill_state::database::watermarks::IdleWatermark;
use logmill_wire::LostOffsets;
use parking_lot::Mutex;

use crate::rules::wait::WaitReason;

/// A reason that returns sooner than this continues the same wait: the lane has only retried.
const SAME_WAIT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Default)]
pub struct LaneStatus {
    pub in_flight: u64,
    pub waiting: Option<WaitReason>,
    pub is_corrupt: bool,
    /// Whether the lane has reached a limit of its deployment.
    pub is_halted: bool,
    /// The unreadable offsets.
    pub lost: Option<LostOffsets>,
    /// Only `SharedStatus::set_limit` changes it, so retries do not reset it.
    pub limit: Option<ReachedLimit>,
    /// The rate limit that the lane last had to wait for. It explains a lag. Only `SharedStatus::set_throttled` changes it.
    pub throttled: Option<String>,
    /// In the timers partition of a stream module's lane. Only `SharedStatus::set_stream` changes it.
    pub stream: Option<StreamStatus>,
}

/// The state of a stream module's lane that its cursors do not show.
#[derive(Debug, Clone, Default)]
pub struct StreamStatus {
    /// The source partition that holds the watermark; `None` if all are idle or there is no event time.
    pub watermark_straggler: Option<PartitionId>,
    /// The watermark that advances with the clock while all lanes, or all upstream, are idle. Only work commits it.
    pub idle_watermark: Option<IdleWatermark>,
    /// The earliest due time, by `TimeDomain as usize`. If it is before its clock, timers have a backlog.
    pub next_due: [Option<Timestamp>; 2],
    /// The shard for whose records due timers have been waiting.
    pub timers_held_by: Option<ShardId>,
    /// The number of table records that are not copied yet.
    pub table_lag: u64,
}

/// The limit of parked records, when it keeps a leased lane from reading new ones.
#[derive(Debug, Clone)]
pub struct ReachedLimit {
    /// Parked and leased records, including those that no commit has stored yet.
    pub records: u64,
    pub reason: String,
}

/// A status, and what has been logged about it.
#[derive(Default)]
struct Tracked {
    status: LaneStatus,
    /// The wait reason that was logged last, and the last time at which it was known to apply.
    logged: Option<(WaitReason, Instant)>,
}

impl Tracked {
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

    /// Resets the status to a wait reason. Returns the reason if it begins a new wait.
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

    /// Sets or clears the limit that keeps a leased lane from reading new records.
    pub(crate) fn set_limit(&self, limit: Option<ReachedLimit>) {
        self.0.lock().status.limit = limit;
    }

    /// Sets or clears the rate limit that keeps a leased lane from delivering its records faster.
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

    /// Clears whatever kept the lane from making progress.
    pub(super) fn report_progress(&self) {
        let mut tracked = self.0.lock();
        let status = LaneStatus { in_flight: tracked.status.in_flight, ..LaneStatus::default() };
        tracked.set(status, Instant::now());
    }

    /// Resets the status to a wait reason, and logs the reason once per wait.
    pub fn report(&self, waiting: Option<WaitReason>) {
        let mut tracked = self.0.lock();
        if let Some(why) = tracked.report(waiting, Instant::now()) {
            tracing::warn!(why = why.to_string(), "the lane is waiting");
        }
    }

    pub(super) fn report_halted(&self, why: String) {
        tracing::error!(why, "the lane is halted");
        let status =
            LaneStatus { waiting: Some(why.into()), is_halted: true, ..LaneStatus::default() };
        self.0.lock().set(status, Instant::now());
    }

    /// Reports that unreadable data halts the lane.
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
