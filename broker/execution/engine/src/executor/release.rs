//! Starts the work of a restored shard, once an operator releases it.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::Executor;
use crate::Error;
use crate::reconciler::{Reconciler, run_to_completion};

impl Executor {
    /// Releases this shard if it is held, and starts its lanes and replays.
    pub(crate) async fn release(&self, was_idle: bool) -> Result<(), Error> {
        let reconciler = self.reconciler.clone();
        let objects = Arc::clone(&self.components.backups.context.objects);
        run_to_completion(async move {
            let Reconciler { db, supervisor, replays, .. } = &reconciler;
            let _change = supervisor.control.begin().await;
            let names: BTreeSet<_> =
                db.views.catalog().deployments().map(|(name, _)| name.clone()).collect();
            if db.restores.held().is_none() {
                return Ok(());
            }
            // No worker could use a queue so far, so none may expire for that.
            for deployment in names.iter().filter_map(|name| supervisor.get(name)) {
                deployment.sessions.restart_idle_time(db.clock.now());
            }
            if db.restores.release(&*objects, db.clock.now(), was_idle).await? {
                reconciler.refresh(names).await;
                replays.resume_all();
            }
            Ok(())
        })
        .await
    }
}
