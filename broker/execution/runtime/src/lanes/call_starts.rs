//! Stores which of a lane's unsafe calls may have been started, so that a restarted broker can tell
//! them from those that were only stored.
//!
//! **A call is sent only while its parked record says that it may have started.** Usually the commit
//! that stores a call says so too, which costs no further sync. If the call then has to wait, the lane
//! takes that back, and the sender must request it again just before the first try. A call that may
//! never be repeated is always stored as unstarted.

use std::time::Duration;

use tokio::time::Instant;

use super::Lane;
use crate::calls::pending::StartChange;
use crate::limits::CALL_START_CHECK_INTERVAL;

impl Lane {
    /// Makes the lane look for calls that were stored as started, but wait.
    pub(super) fn watch_call_starts(&mut self) {
        self.http_calls
            .check_starts_at
            .get_or_insert_with(|| Instant::now() + CALL_START_CHECK_INTERVAL);
    }

    /// Returns the time until the lane looks for such calls; `None` if it has none.
    pub(super) fn next_start_check(&self) -> Option<Duration> {
        self.http_calls.check_starts_at.map(|at| at.saturating_duration_since(Instant::now()))
    }

    /// Applies to the parked records the starts that the sender has requested, and takes back those
    /// that it has not used. A lane that stops takes back all of these. Returns the changes, which the
    /// caller must commit.
    pub(super) fn change_call_starts(&mut self) -> Vec<StartChange> {
        let mut changes = std::mem::take(&mut self.http_calls.requested_starts);
        if changes.is_empty() && self.http_calls.check_starts_at.is_none() {
            return changes;
        }
        let is_stopping = self.home().stop.is_cancelled();
        if is_stopping {
            changes.clear();
        }
        if is_stopping || self.next_start_check() == Some(Duration::ZERO) {
            let inputs = self.drivers.iter().map(|driver| driver.id.source);
            let calls = &self.context.deployment_store.calls;
            let has_more = calls.take_unused_starts(inputs, is_stopping, &mut changes);
            self.http_calls.check_starts_at = None;
            if has_more && !is_stopping {
                self.watch_call_starts();
            }
        }

        changes.retain(|StartChange { record, ticket, start }| {
            let driver =
                self.drivers.iter_mut().find(|driver| driver.id.source == record.partition);
            driver.is_some_and(|driver| {
                driver.delivery.set_call_start(record.offset, *ticket, *start)
            })
        });
        changes
    }

    /// Lets the sender make the first tries whose starts have become durable.
    pub(super) fn confirm_call_starts(&mut self, changes: &[StartChange]) {
        if !changes.is_empty() {
            self.context.deployment_store.calls.confirm_starts(changes);
            self.watch_call_starts();
        }
    }
}
