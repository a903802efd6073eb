//! Lane status, as reported to operators.

use std::sync::Arc;

use logmill_wire::LostOffsets;
use parking_lot::Mutex;

use crate::rules::wait::WaitReason;

#[derive(Debug, Clone, Default)]
pub(crate) struct LaneStatus {
    pub(crate) in_flight: u64,
    pub(crate) waiting: Option<WaitReason>,
    pub(crate) is_corrupt: bool,
    /// Whether the lane has reached a limit of its deployment.
    pub(crate) is_halted: bool,
    /// The unreadable offsets.
    pub(crate) lost: Option<LostOffsets>,
}

/// The status of a lane, which the lane updates and its supervisor reads.
#[derive(Clone, Default)]
pub(crate) struct SharedStatus(Arc<Mutex<LaneStatus>>);

impl SharedStatus {
    pub(crate) fn get(&self) -> LaneStatus {
        self.0.lock().clone()
    }

    pub(super) fn set_in_flight(&self, in_flight: u64) {
        self.0.lock().in_flight = in_flight;
    }

    /// Sets the wait reason without logging it.
    pub(crate) fn set_waiting(&self, waiting: Option<WaitReason>) {
        self.0.lock().waiting = waiting;
    }

    /// Resets the status to a wait reason, and logs the reason if it has changed.
    pub(crate) fn report(&self, waiting: Option<WaitReason>) {
        let mut status = self.0.lock();
        if let Some(why) = &waiting
            && status.waiting != waiting
        {
            tracing::warn!(why = why.to_string(), "the lane is waiting");
        }
        *status = LaneStatus { waiting, ..LaneStatus::default() };
    }

    pub(super) fn report_halted(&self, why: String) {
        tracing::error!(why, "the lane is halted");
        *self.0.lock() =
            LaneStatus { waiting: Some(why.into()), is_halted: true, ..LaneStatus::default() };
    }

    /// Reports that unreadable data halts the lane.
    pub(crate) fn report_corrupt(&self, why: String, lost: Option<LostOffsets>) {
        let mut status = self.0.lock();
        if !status.is_corrupt {
            tracing::error!(why, "the lane is halted");
        }
        *status = LaneStatus {
            waiting: Some(why.into()),
            is_corrupt: true,
            lost,
            ..LaneStatus::default()
        };
    }
}
