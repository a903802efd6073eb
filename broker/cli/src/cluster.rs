//! Joins a cluster. This is the only module that depends on the `cluster` feature.

#[cfg(feature = "cluster")]
pub(crate) use logmill_cluster::join;

use crate::Result;

const UNSUPPORTED: &str =
    "this binary was built without the cluster feature; rebuild it with the default features";

/// Fails if this binary was built without cluster support.
pub(crate) fn ensure_supported() -> Result<()> {
    anyhow::ensure!(cfg!(feature = "cluster"), UNSUPPORTED);
    Ok(())
}

/// Stands in for `logmill_cluster::join` in a build without cluster support, and always fails.
#[cfg(not(feature = "cluster"))]
pub(crate) async fn join(
    _url: &str,
    _data: &std::path::Path,
    _restore_from: Option<&std::path::Path>,
    _is_backup: bool,
    _write_interval: Option<std::time::Duration>,
    _shard_count: Option<u16>,
    _list_imports: logmill_engine::split::ListImports,
) -> Result<std::sync::Arc<dyn logmill_log::Cluster>> {
    anyhow::bail!(UNSUPPORTED)
}
