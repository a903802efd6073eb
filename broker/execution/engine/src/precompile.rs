//! Precompiles the modules of a log that another broker owns, to speed up failover.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use logmill_runtime::modules::{Modules, list};

use crate::options::runtime_of;
use crate::{Error, Options};

/// How often to poll for new modules.
const POLL_INTERVAL: Duration = Duration::from_secs(15);

/// Compiles modules into the cache of the data directory, for as long as it is polled.
///
/// # Errors
/// [`Error::Wasm`] if this machine cannot run modules.
pub async fn compile_ahead(options: &Options) -> Result<(), Error> {
    let objects = options.log.objects();
    let runtime = runtime_of(options)?;
    let modules = Arc::new(Modules::open(Arc::clone(&objects), runtime, &HashSet::new()).await?);
    let mut seen = HashSet::new();
    loop {
        // A failed listing is retried. The log's owner reports modules that fail.
        for digest in list(&*objects).await.unwrap_or_default() {
            if seen.insert(digest) && modules.get(digest).await.is_ok() {
                tracing::debug!(%digest, "precompiled module");
            }
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}
