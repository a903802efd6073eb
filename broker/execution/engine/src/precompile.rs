//! Compiles the active modules of a cluster on every broker, so that a failover compiles nothing.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use logmill_log::Contents;
use logmill_model::{ModuleDigest, ShardId};
use logmill_runtime::modules::precompile;
use tokio::time::sleep;

use crate::{Options, RuntimeError};

/// How long to wait after a module could not be read.
const RETRY_DELAY: Duration = Duration::from_secs(15);

fn active(contents: &Contents) -> BTreeSet<ModuleDigest> {
    contents.get(&ShardId::CONTROLLER).map(|its| its.modules.clone()).unwrap_or_default()
}

/// Keeps the modules of all active versions in the broker's cache, for as long as it is polled.
/// Returns at once unless the options are those of [`Options::in_cluster`].
pub async fn compile_ahead(options: Options) {
    let Some((cluster, runtime)) = options.cluster.zip(options.runtime) else { return };
    let objects = cluster.store(ShardId::CONTROLLER).objects();
    let mut contents = cluster.contents();
    loop {
        let modules = active(&contents.borrow_and_update());
        // This also marks the cached ones as used, so that new code evicts inactive versions.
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
