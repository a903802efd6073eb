//! Joins a cluster. This is the only module that depends on the `cluster` feature.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use logmill_log::Cluster;

use crate::Result;

/// Connects to the object store of a backup repository; `None` in a build without object stores.
pub(crate) const CONNECT_STORE: Option<logmill_backup::ConnectStore> = {
    #[cfg(feature = "cluster")]
    let connect = Some(logmill_cluster::connect_backup_store as _);
    #[cfg(not(feature = "cluster"))]
    let connect = None;
    connect
};

const UNSUPPORTED: &str =
    "this binary was built without the cluster feature; rebuild it with the default features";

/// Fails if this binary was built without cluster support.
pub(crate) fn ensure_supported() -> Result<()> {
    anyhow::ensure!(cfg!(feature = "cluster"), UNSUPPORTED);
    Ok(())
}

/// How a broker joins a cluster; see `logmill_cluster::JoinOptions`, which a build without clusters lacks.
#[derive(Default)]
#[cfg_attr(not(feature = "cluster"), expect(dead_code, reason = "no cluster is joined"))]
pub(crate) struct Join<'a> {
    pub(crate) restore_from: Option<&'a Path>,
    pub(crate) must_be_new: bool,
    pub(crate) write_interval: Option<Duration>,
    pub(crate) shard_count: Option<u16>,
    pub(crate) upgrades_format: bool,
}

impl Join<'_> {
    /// Opens or creates the cluster at `url`, for a broker with the data directory `data`.
    #[cfg(feature = "cluster")]
    pub(crate) async fn run(self, url: &str, data: &Path) -> Result<Arc<dyn Cluster>> {
        let Self { restore_from, must_be_new, write_interval, shard_count, upgrades_format } = self;
        let options = logmill_cluster::JoinOptions {
            restore_from,
            must_be_new,
            write_interval,
            shard_count,
            upgrades_format,
            list_imports: logmill_wasm::list_imports,
        };
        Ok(Box::pin(logmill_cluster::join(url, data, options)).await?)
    }

    /// Fails, since this build has no clusters.
    #[cfg(not(feature = "cluster"))]
    pub(crate) async fn run(self, _url: &str, _data: &Path) -> Result<Arc<dyn Cluster>> {
        anyhow::bail!(UNSUPPORTED)
    }
}
