//! Briefly stops a queue's lane from leasing records after an error in the broker, such as a failed
//! read, a rejected commit or a full disk. This is unrelated to an operator's pause of the queue.

use std::time::Duration;

use logmill_model::Offset;
use tokio::time::Instant;

use crate::Error;
use crate::lanes::driver::LaneDriver;
use crate::lanes::source::{corruption, dead_letter_corruption};
use crate::lanes::status::SharedStatus;
use crate::limits::LANE_RETRY_WAIT;
use crate::rules::wait::WaitReason;

/// The pause in leasing that follows an error in the broker. The lane's status shows the error
/// meanwhile.
#[derive(Default)]
pub(super) struct ErrorPause {
    /// When the pause ends; `None` if the lane is not paused.
    until: Option<Instant>,
    /// Whether the last error was corruption, which stays in the status until a receive succeeds.
    is_corrupt: bool,
}

impl ErrorPause {
    /// Whether the lane is paused. Only [`update`](Self::update) ends a pause.
    pub(super) fn is_active(&self) -> bool {
        self.until.is_some()
    }

    /// Pauses the lane for [`LANE_RETRY_WAIT`], and reports the reason in its status.
    pub(super) fn begin(&mut self, status: &SharedStatus, why: WaitReason) {
        self.until = Some(Instant::now() + LANE_RETRY_WAIT);
        self.is_corrupt = false;
        status.report(Some(why));
    }

    /// Pauses the lane because reading the record at `offset` failed. Reports the lane as halted if
    /// the record is corrupt.
    pub(super) fn begin_after_read(&mut self, driver: &LaneDriver, offset: Offset, error: &Error) {
        let corrupt = match driver.dead_letter_of(offset) {
            Some(_) => dead_letter_corruption(error, offset),
            None => corruption(error, offset),
        };
        let Some((why, lost)) = corrupt else {
            return self.begin(&driver.status, error.into());
        };
        self.until = Some(Instant::now() + LANE_RETRY_WAIT);
        self.is_corrupt = true;
        driver.status.report_corrupt(why, Some(lost));
    }

    /// Ends the pause if its time is up. Returns the remaining time, which is zero if this call
    /// ended the pause, and `None` if the lane was not paused.
    pub(super) fn update(&mut self, status: &SharedStatus) -> Option<Duration> {
        let remaining = self.until?.saturating_duration_since(Instant::now());
        if remaining.is_zero() {
            self.until = None;
            if !self.is_corrupt {
                status.report(None);
            }
        }
        Some(remaining)
    }

    /// Removes a report of corruption from the status after a receive, unless a read has just
    /// failed again.
    pub(super) fn clear_corruption(&mut self, status: &SharedStatus) {
        if self.is_corrupt && !self.is_active() {
            self.is_corrupt = false;
            status.report(None);
        }
    }
}
