//! Recovers the state of a lane before it starts, and after the state's cache has failed.

use std::ops::ControlFlow::{self, Break, Continue};

use super::Lane;
use super::call::LaneContext;
use crate::{Error, StateError};

impl Lane {
    /// Loads the module's state, its claims and its pending HTTP calls, and retries until that
    /// succeeds. Halts the lane if the data is corrupt. Breaks if the lane is stopped first.
    pub(super) async fn recover(&mut self) -> ControlFlow<()> {
        loop {
            let recovery = async {
                self.context.deployment_store.recover(&self.db).await?;
                if let Some(why) = self.store.claims.loss() {
                    return Err(StateError::Quarantined(why).into());
                }
                let LaneContext { calls_loader, deployment_store, .. } = &*self.context;
                let access = &self.context.call_rules.access;
                Ok(calls_loader.load(&self.db, deployment_store, access).await?)
            };
            match self.home().stop.run_until_cancelled(recovery).await {
                None => return Break(()),
                Some(Ok(())) => {
                    self.publish_revision();
                    self.http_calls.inbox.announce();
                    if self.context.deployment_store.calls.has_any() {
                        self.watch_call_starts();
                    }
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

    /// Tells the readers of the module's state that it includes all commits of the lane so far.
    /// They identify these by the revision of the lane's first cursor, a number that grows with
    /// each commit. That cursor must be durable.
    pub(super) fn publish_revision(&self) {
        self.store.state.set_revision(self.home().delivery.cursor().revision);
    }
}
