//! Compiles the active modules of a cluster on every broker, so that a failover compiles nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use logmill_log::Contents;
use logmill_model::{ModuleDigest, ShardId};
use logmill_runtime::modules::precompile;
use tokio::time::sleep;

use crate::{Options, RuntimeError};

/// How long to wait before retrying after a module could not be read or compiled for a temporary
/// reason.
const RETRY_DELAY: Duration = Duration::from_secs(15);

/// Returns the modules of all active versions, as the controller shard has published them in the
/// cluster's `contents`.
fn active(contents: &Contents) -> BTreeSet<ModuleDigest> {
    let controller = contents.get(&ShardId::CONTROLLER);
    controller.map(|controller| controller.modules.clone()).unwrap_or_default()
}

/// Keeps the modules of all active versions compiled in this broker's cache, for as long as the
/// future is polled. Returns at once unless `options` come from [`Options::in_cluster`].
pub async fn compile_ahead(options: Options) {
    let Some((cluster, runtime)) = options.cluster.zip(options.runtime) else { return };
    let objects = cluster.store(ShardId::CONTROLLER).objects();
    let mut contents = cluster.contents();
    loop {
        let modules = active(&contents.borrow_and_update());
        // The lookup also counts as a use of the cached modules, so that new code evicts inactive
        // versions first.
        let missing = Vec::from_iter(modules.iter().filter(|digest| !runtime.is_cached(**digest)));
        let mut must_retry = false;
        for digest in missing {
            if let Err(error) = precompile(Arc::clone(&objects), runtime.clone(), *digest).await {
                tracing::warn!(%digest, %error, "failed to compile a module ahead of a failover");
                must_retry |= !matches!(error, RuntimeError::ModuleRejected(_));
            }
        }

        let changed = async { contents.wait_for(|all| active(all) != modules).await.is_ok() };
        tokio::select! {
            true = changed => {}
            () = sleep(RETRY_DELAY), if must_retry => {}
            else => return,
        }
    }
}
