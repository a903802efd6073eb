//! Lane status, as reported to operators.

use logmill_wire::LostOffsets;

use super::Lane;

#[derive(Debug, Clone, Default)]
pub(crate) struct LaneStatus {
    pub(crate) in_flight: u64,
    pub(crate) waiting: Option<String>,
    pub(crate) is_corrupt: bool,
    /// Whether the lane has reached a limit of its deployment.
    pub(crate) is_halted: bool,
    /// The unreadable offsets.
    pub(crate) lost: Option<LostOffsets>,
}

impl LaneStatus {
    /// The status of a lane that is halted by unreadable data.
    pub(crate) fn corrupt(why: String, lost: Option<LostOffsets>) -> Self {
        Self { in_flight: 0, waiting: Some(why), is_corrupt: true, is_halted: false, lost }
    }
}

impl Lane {
    pub(super) fn report_in_flight(&self, in_flight: u64) {
        self.status.lock().in_flight = in_flight;
    }

    /// Updates the lane's status, and logs the wait reason if it has changed.
    pub(super) fn report(&self, in_flight: u64, waiting: Option<String>) {
        let mut status = self.status.lock();
        if let Some(why) = &waiting
            && status.waiting != waiting
        {
            tracing::warn!(why, "the lane is waiting");
        }
        *status = LaneStatus { in_flight, waiting, ..LaneStatus::default() };
    }

    pub(super) fn report_halted(&self, why: String) {
        tracing::error!(why, "the lane is halted");
        *self.status.lock() =
            LaneStatus { waiting: Some(why), is_halted: true, ..LaneStatus::default() };
    }

    pub(super) fn report_corrupt(&self, why: String, lost: Option<LostOffsets>) {
        let mut status = self.status.lock();
        if !status.is_corrupt {
            tracing::error!(why, "the lane is halted");
        }
        *status = LaneStatus::corrupt(why, lost);
    }
}
