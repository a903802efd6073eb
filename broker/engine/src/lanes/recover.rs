//! Recovers the state and the claims of a lane before it starts.

use logmill_state::database::Database;
use logmill_state::views::keyed_state::StateChanges;

use super::Lane;
use crate::Error;
use crate::lanes::claims::Claims;
use crate::lanes::deployment_store::DeploymentStore;
use crate::limits::LANE_RETRY_WAIT;

impl Lane {
    /// Returns `false` if the lane is stopped first.
    pub(super) async fn recover(&mut self) -> bool {
        while !self.is_stopped() {
            let deployment_store = &self.context.deployment_store;
            let claims = &self.store.claims;
            let recovered = tokio::select! {
                recovered = recover(deployment_store, claims, &self.db) => recovered,
                _ = self.stop.wait_for(|stop| *stop) => return false,
            };
            match recovered {
                Ok(()) => {
                    let revision = self.delivery.cursor().revision;
                    self.store.state.apply(StateChanges::new(), revision);
                    return true;
                }
                // An accepted loss takes effect only after a restart.
                Err(Error::Quarantined(why)) => {
                    self.report_corrupt(why, None);
                    self.wait_for_stop().await;
                }
                Err(error) => {
                    self.report(0, Some(error.to_string()));
                    self.reject_redrives();
                    self.wait(LANE_RETRY_WAIT).await;
                }
            }
        }
        false
    }
}

async fn recover(
    deployment_store: &DeploymentStore,
    claims: &Claims,
    db: &Database,
) -> Result<(), Error> {
    deployment_store.recover(db).await?;
    claims.recover(db).await
}
