//! Uploads and downloads modules, and removes those that no version of any deployment uses.
//!
//! A module is stored as a WebAssembly *component*, under the *digest* (hash) of its bytes.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::join_all;
use logmill_model::{CommitClass, DeploymentName, ModuleDescription, ModuleDigest};
use logmill_runtime::supervisor::Supervisor;
use logmill_state::database::Database;
use logmill_state::database::peers::PeerRequest;
use logmill_task::spawn_expendable;
use logmill_wire::ComponentChunk;
use logmill_wire::limits::COMPONENT_CHUNK_BYTES_MAX;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::limits::{COMPILE_POLL, COMPILE_POLL_DEADLINE, COMPILE_WAIT_MAX, UNUSED_MODULES_EVERY};
use crate::{Backups, Error};
#[cfg(doc)]
use crate::{CatalogError, RuntimeError, StateError};

/// The handle for the uploaded WebAssembly components of modules.
#[derive(Clone)]
pub struct Components {
    pub(crate) db: Arc<Database>,
    pub(crate) supervisor: Arc<Supervisor>,
    pub(crate) backups: Arc<Backups>,
    /// The compilations in progress that another shard has requested, by module. Each channel
    /// closes when its compilation ends.
    pub(crate) requested: Arc<Mutex<HashMap<ModuleDigest, watch::Receiver<()>>>>,
}

impl Components {
    /// Uploads a module: checks it, compiles it, and stores it under its digest. Uploading the same
    /// bytes again changes nothing. In a cluster, it also waits while the owners of other shards compile
    /// the module, so that a deploy interrupts none of their lanes for that.
    ///
    /// # Errors
    /// [`RuntimeError::ModuleRejected`]; [`StateError::DiskFull`]; [`StateError::Log`] if it cannot be stored.
    pub async fn upload(&self, bytes: Bytes) -> Result<ModuleDescription, Error> {
        self.db.committer.check_space(CommitClass::Produce)?;
        let module = self.supervisor.modules.upload(bytes).await?;
        self.compile_on_other_brokers(module.description().digest).await;
        Ok(module.description().clone())
    }

    /// Has each other healthy broker of the cluster compile a module, and waits up to
    /// [`COMPILE_WAIT_MAX`] for them. A broker that fails to respond compiles the module once it is
    /// deployed.
    async fn compile_on_other_brokers(&self, digest: ModuleDigest) {
        let Some(cluster) = &self.db.directory.cluster else { return };
        let brokers = cluster.brokers().borrow().clone();
        let others = brokers.iter().filter(|broker| !broker.is_self && !broker.is_suspect);
        let shards = others.filter_map(|broker| broker.shards.first().copied());
        let compiling = Vec::from_iter(shards.map(|shard| async move {
            // The response is `false` while the compilation is still running.
            let poll = || {
                let request = self.db.peers.call(shard, PeerRequest::compile(digest));
                timeout(COMPILE_POLL_DEADLINE, request)
            };
            while let Ok(Ok(false)) = poll().await {}
        }));
        let _ = timeout(COMPILE_WAIT_MAX, join_all(compiling)).await;
    }

    /// Starts to compile a module unless that has begun, and returns whether it has finished, or
    /// failed, within [`COMPILE_POLL`]. Serves [`crate::PeerRequest::Compile`].
    pub(crate) async fn poll_compiled(&self, digest: ModuleDigest) -> bool {
        if self.supervisor.modules.is_compiled(digest) {
            return true;
        }
        let start = || {
            let (running, ended) = watch::channel(());
            let this = self.clone();
            spawn_expendable("compilation", async move {
                // If this fails, activating the module reports the error.
                let _ = this.supervisor.modules.get(digest).await;
                this.requested.lock().remove(&digest);
                drop(running);
            });
            ended
        };
        let mut ended = self.requested.lock().entry(digest).or_insert_with(start).clone();
        timeout(COMPILE_POLL, ended.changed()).await.is_ok()
    }

    /// Reads a chunk of the component of a deployment's active version, from the byte `offset` on.
    /// The caller verifies the digest of the whole.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`Error::InvalidParameter`] if the active version's
    /// module is not `digest`, or `offset` is beyond the end.
    pub async fn download(
        &self,
        name: &DeploymentName,
        digest: ModuleDigest,
        offset: u64,
    ) -> Result<ComponentChunk, Error> {
        let active = self.db.views.catalog().active_version(name).map(|version| version.digest);
        if active.ok_or_else(|| self.db.quarantine.no_deployment(name))? != Some(digest) {
            return Err(Error::InvalidParameter(format!(
                "the active version of {name} does not have module {digest}; `logmill module describe {name}` shows its module"
            )));
        }

        let component = self.supervisor.modules.read(digest).await?;
        let size = component.len() as u64;
        let Some(rest) = usize::try_from(offset).ok().and_then(|start| component.get(start..))
        else {
            let text =
                format!("offset must be at most {size}, the size of the module, got {offset}");
            return Err(Error::InvalidParameter(text));
        };
        // A copy, so that a slow client does not keep the whole component in memory.
        let bytes = Bytes::copy_from_slice(&rest[..rest.len().min(COMPONENT_CHUNK_BYTES_MAX)]);
        Ok(ComponentChunk { size, bytes })
    }

    /// Removes the modules that no version uses. Does nothing while a change is in progress, which
    /// may be about to use one.
    pub(crate) async fn remove_unused(&self) {
        let Some(_control) = self.supervisor.control.try_lock_all() else { return };
        // A backup copies the modules of the versions that existed when it started, and a corrupt
        // catalog may not list all versions.
        if self.backups.progress().is_some() || self.db.quarantine.everything().is_some() {
            return;
        }
        let named = self.db.views.catalog().modules();
        if let Err(error) = self.supervisor.modules.remove_unused(&named, Instant::now()).await {
            tracing::warn!(%error, "failed to remove unused modules; will retry");
        }
    }
}

/// Removes unused modules periodically, until `stop` is canceled.
pub(crate) async fn run(components: Components, stop: CancellationToken) {
    while stop.run_until_cancelled(tokio::time::sleep(UNUSED_MODULES_EVERY)).await.is_some() {
        components.supervisor.modules.forget_unused(Instant::now());
        components.remove_unused().await;
    }
}
