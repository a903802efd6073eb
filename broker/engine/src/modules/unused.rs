//! Removes modules that no version uses, and evicts idle compiled code.

use std::collections::HashSet;
use std::time::Instant;

use logmill_model::ModuleDigest;
use tokio::sync::watch;

use super::{Modules, list, path};
use crate::engine::WeakEngine;
use crate::limits::{COMPILED_KEPT, UNUSED_MODULES_EVERY};
use crate::{Engine, Error};

/// Removes unused modules periodically, until `stop` is set.
pub(crate) async fn run(engine: WeakEngine, mut stop: watch::Receiver<bool>) {
    loop {
        tokio::select! {
            () = tokio::time::sleep(UNUSED_MODULES_EVERY) => {}
            _ = stop.wait_for(|stop| *stop) => return,
        }
        let Some(engine) = engine.upgrade() else { return };
        engine.shared_modules().forget_unused(Instant::now());
        engine.remove_unused_modules().await;
    }
}

impl Engine {
    /// Removes the modules that no version uses. Does nothing while a change is in progress, which
    /// may be about to use one.
    pub(crate) async fn remove_unused_modules(&self) {
        let Some(_control) = self.deployments().control.try_lock_all() else { return };
        // A backup copies the modules of the versions that existed when it started, and a corrupt
        // catalog may not list all versions.
        if self.backups().progress().is_some() || self.services().quarantine.everything().is_some()
        {
            return;
        }
        let named = self.services().views.catalog().modules();
        if let Err(error) = self.shared_modules().remove_unused(&named, Instant::now()).await {
            tracing::warn!(%error, "failed to remove unused modules; will retry");
        }
    }
}

impl Modules {
    /// Removes all modules and their cached code, except those that versions use and those that wait
    /// to be deployed.
    pub(super) async fn remove_unused(
        &self,
        named: &HashSet<ModuleDigest>,
        now: Instant,
    ) -> Result<(), Error> {
        let mut undeployed = self.undeployed.lock().await;
        undeployed.retain(|_, until| *until > now);
        let kept: HashSet<_> = named.iter().chain(undeployed.keys()).copied().collect();
        let stored = list(&*self.objects).await?;
        for digest in stored.into_iter().filter(|digest| !kept.contains(digest)) {
            self.objects.delete(&path(digest)).await?;
        }
        let runtime = self.runtime.clone();
        let cleaned = tokio::task::spawn_blocking(move || runtime.keep_only(&kept)).await;
        cleaned.map_err(|_| Error::ShuttingDown)
    }

    /// Marks a module as used by a version: it is removed with the last version that uses it.
    pub(crate) async fn mark_deployed(&self, digest: ModuleDigest) {
        self.undeployed.lock().await.remove(&digest);
    }

    /// Drops compiled modules that were not used for a while.
    pub(super) fn forget_unused(&self, now: Instant) {
        let is_used = |used: Instant| now.saturating_duration_since(used) < COMPILED_KEPT;
        self.lock().retain(|entry| entry.module.is_shared() || is_used(entry.used));
    }
}
