//! Recovers the state and the claims of a lane before it starts.

use std::ops::ControlFlow::{self, Break, Continue};

use logmill_state::views::keyed_state::StateChanges;

use super::Lane;
use crate::Error;

impl Lane {
    /// Breaks if the lane is stopped first.
    pub(super) async fn recover(&mut self) -> ControlFlow<()> {
        loop {
            let recovery = async {
                self.context.deployment_store.recover(&self.driver.db).await?;
                self.store.claims.recover(&self.driver.db).await
            };
            match self.driver.stop.run_until_cancelled(recovery).await {
                None => return Break(()),
                Some(Ok(())) => {
                    self.publish_revision();
                    return Continue(());
                }
                // An accepted loss takes effect only after a restart.
                Some(Err(Error::Quarantined(why))) => {
                    self.driver.status.report_corrupt(why, None);
                    self.driver.halt().await;
                }
                Some(Err(error)) => {
                    self.driver.status.report(Some(error.into()));
                    self.driver.redrives.reject_pending();
                    self.driver.wait_to_retry().await;
                }
            }
        }
    }

    /// Marks the state as current for the cursor's revision, which must be durable.
    pub(super) fn publish_revision(&self) {
        self.store.state.apply(StateChanges::new(), self.driver.delivery.cursor().revision);
    }
}
