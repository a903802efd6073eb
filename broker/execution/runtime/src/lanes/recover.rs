//! Recovers the state of a lane before it starts, and after the state's cache has failed.

use std::ops::ControlFlow::{self, Break, Continue};

use super::Lane;
use crate::{Error, StateError};

impl Lane {
    /// Breaks if the lane is stopped first.
    pub(super) async fn recover(&mut self) -> ControlFlow<()> {
        loop {
            let recovery = async {
                self.context.deployment_store.recover(&self.db).await?;
                self.store
                    .claims
                    .loss()
                    .map_or(Ok(()), |why| Err(StateError::Quarantined(why).into()))
            };
            match self.home().stop.run_until_cancelled(recovery).await {
                None => return Break(()),
                Some(Ok(())) => {
                    self.publish_revision();
                    return Continue(());
                }
                // An accepted loss takes effect only after a restart.
                Some(Err(Error::State(StateError::Quarantined(why)))) => {
                    self.home().status.report_corrupt(why, None);
                    self.halt().await;
                }
                Some(Err(error)) => {
                    self.home().status.report(Some(error.into()));
                    self.drivers.iter_mut().for_each(|driver| driver.redrives.reject_pending());
                    self.home().wait_to_retry().await;
                }
            }
        }
    }

    /// Marks the state as current for the cursor's revision, which must be durable.
    pub(super) fn publish_revision(&self) {
        self.store.state.set_revision(self.home().delivery.cursor().revision);
    }
}
