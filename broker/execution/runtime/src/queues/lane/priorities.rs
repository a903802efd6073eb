//! Priorities. The lane parks each new record with its priority, and leases the parked ones in that order.
//!
//! So the memory budget for parked records limits how far a record can overtake others.

use std::ops::ControlFlow::{self, Continue};

use super::QueueLane;

impl QueueLane {
    /// Parks the new records, in as many commits as that takes. Breaks at shutdown.
    pub(super) async fn rank_new(&mut self) -> ControlFlow<()> {
        if self.leasing.max_priority == 0 || !self.driver.has_new() || !self.prepare_lease() {
            return Continue(());
        }
        let now = self.driver.db.clock.now();
        let end = self.driver.source.end();
        while self.driver.delivery.cursor().next < end && !self.driver.stop.is_cancelled() {
            self.commit_if_changes_fill().await?;
            let Some(record) = self.read_new().await else { break };
            let (info, due) = (self.info(&record), self.due_at(&record));
            if !self.driver.delivery.pass_over(record.offset, info, now, due) {
                break;
            }
        }
        Continue(())
    }
}
