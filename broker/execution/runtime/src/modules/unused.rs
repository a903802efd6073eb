//! Removes the stored modules that no version of a deployment uses, and evicts idle compiled code.

use std::collections::HashSet;
use std::time::Instant;

use logmill_model::ModuleDigest;

use super::{Modules, list, path};
use crate::Error;
use crate::limits::COMPILED_KEPT;

impl Modules {
    /// Removes all stored modules and their cached code, except those in `named`, which versions
    /// use, and recent uploads that wait to be deployed.
    ///
    /// # Errors
    /// Fails if the stored modules cannot be listed or deleted.
    pub async fn remove_unused(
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
        let cleaned = logmill_task::blocking(move || runtime.keep_only(&kept)).await;
        cleaned.map_err(|canceled| Error::State(canceled.into()))
    }

    /// Notes that a version uses a module, which ends its grace period: it is removed with the last
    /// version that uses it.
    pub async fn mark_deployed(&self, digest: ModuleDigest) {
        self.undeployed.lock().await.remove(&digest);
    }

    /// Drops from memory the compiled modules that are not in use, and were not requested for a
    /// while.
    pub fn forget_unused(&self, now: Instant) {
        let is_used = |used: Instant| now.saturating_duration_since(used) < COMPILED_KEPT;
        self.lock().retain(|entry| entry.module.is_shared() || is_used(entry.used));
    }
}
