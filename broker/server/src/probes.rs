//! The recurring checks with which a cluster member finds faults of its disk and its network.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use logmill_engine::{Cluster, Observation};
use logmill_service::Service;
use tokio::time::{sleep, timeout};

use crate::files::{DIRECTORY, PROBE_FILE};

/// The pause between probes, and the time after which a write to the disk is overdue.
const INTERVAL: Duration = Duration::from_secs(2);

/// Probes the peers and the data directory in a loop. Never returns; drop the future to stop.
pub(crate) async fn run(service: Arc<Service>, cluster: Arc<dyn Cluster>, data_dir: PathBuf) {
    let peers = async {
        loop {
            service.probe_peers().await;
            sleep(INTERVAL).await;
        }
    };
    let disk = async {
        let path = data_dir.join(DIRECTORY).join(PROBE_FILE);
        loop {
            probe_disk(&*cluster, &path).await;
            sleep(INTERVAL).await;
        }
    };
    tokio::join!(peers, disk);
}

/// Writes and removes a probe file. Reports a failure to `cluster`, and reports one again every
/// `INTERVAL` for as long as the write is stalled.
async fn probe_disk(cluster: &dyn Cluster, path: &Path) {
    let mut writing = std::pin::pin!(async {
        tokio::fs::write(path, [0; 4096]).await?;
        tokio::fs::remove_file(path).await
    });
    loop {
        match timeout(INTERVAL, &mut writing).await {
            Ok(Ok(())) => return,
            Ok(Err(error)) => {
                tracing::debug!(path = %path.display(), %error, "failed to write to the data directory");
                return cluster.observe(Observation::DataDirectoryFailed);
            }
            Err(_) => cluster.observe(Observation::DataDirectoryFailed),
        }
    }
}
