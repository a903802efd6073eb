//! Deletes idle consumer groups: those that have had no members and no commits for
//! [`GROUP_IDLE_MS`].

use std::sync::Arc;
use std::time::Duration;

use logmill_model::GroupName;
use tokio_util::sync::CancellationToken;

use super::Groups;
use crate::Error;
use crate::limits::{GROUP_IDLE_MS, GROUPS_EXPIRED_MAX};

/// The time between two checks for idle groups.
const INTERVAL: Duration = Duration::from_secs(600);

/// Deletes idle groups until the engine stops.
pub(crate) async fn run(groups: Arc<Groups>, stop: CancellationToken) {
    while stop.run_until_cancelled(tokio::time::sleep(INTERVAL)).await.is_some() {
        let db = &groups.db;
        let now = db.clock.now();
        let idle: Vec<GroupName> = db.views.groups().idle(now, GROUP_IDLE_MS).cloned().collect();
        for group in idle.iter().take(GROUPS_EXPIRED_MAX) {
            match groups.delete_idle(group).await {
                Ok(()) => tracing::info!(%group, "deleted an idle group"),
                Err(Error::GroupInUse(_) | Error::UnknownGroup(_)) => {}
                Err(error) => tracing::warn!(%group, %error, "failed to delete an idle group"),
            }
        }

        // Delete the stored generations of groups that have neither offsets nor members. Their last
        // offsets may also have been deleted with their topic.
        let unused: Vec<GroupName> = {
            let stored = db.views.groups();
            let is_unused = |name: &&GroupName| {
                !stored.by_name.contains_key(*name) && !stored.members.contains_key(*name)
            };
            stored.generations.keys().filter(is_unused).take(GROUPS_EXPIRED_MAX).cloned().collect()
        };
        for group in unused {
            if let Err(error) = groups.delete_generation(&group).await {
                tracing::warn!(%group, %error, "failed to delete an idle group");
            }
        }
    }
}
