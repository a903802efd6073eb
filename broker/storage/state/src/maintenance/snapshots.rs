//! Writes snapshots of the internal topics in the background. No commit waits for one.

use std::sync::Arc;

use logmill_log::Objects;
use logmill_model::ClusterId;
use tokio::runtime::Handle;
use tokio_util::sync::CancellationToken;

use crate::database::Database;
use crate::limits::{SNAPSHOT_EVERY, SNAPSHOT_LOG_BYTES};
use crate::views::snapshot::{capture, write};

/// Writes a snapshot when the log has grown by `SNAPSHOT_LOG_BYTES` since the last one.
#[derive(Clone)]
pub struct SnapshotTask {
    db: Arc<Database>,
    objects: Arc<dyn Objects>,
    cluster: ClusterId,
}

impl SnapshotTask {
    pub fn new(db: Arc<Database>, objects: Arc<dyn Objects>, cluster: ClusterId) -> Self {
        Self { db, objects, cluster }
    }

    /// Runs until `stop`. If startup read many `read_bytes` of internal topics, the first snapshot
    /// is taken immediately, to speed up the next startup.
    pub async fn run(self, read_bytes: u64, stop: CancellationToken) {
        let mut written_at = 0;
        if read_bytes >= SNAPSHOT_LOG_BYTES && self.save().await {
            written_at = self.db.log.stats().bytes;
        }
        while stop.run_until_cancelled(tokio::time::sleep(SNAPSHOT_EVERY)).await.is_some() {
            let appended = self.db.log.stats().bytes.saturating_sub(written_at);
            if appended >= SNAPSHOT_LOG_BYTES && self.save().await {
                written_at = self.db.log.stats().bytes;
            }
        }
    }

    /// Writes a snapshot of the current state; returns whether it was written.
    pub async fn save(&self) -> bool {
        let task = self.clone();
        let runtime = Handle::current();
        // Encoding millions of records would block other tasks.
        let save =
            move || runtime.block_on(task.db.catch_panic("snapshots", None, task.save_now()));
        matches!(tokio::task::spawn_blocking(save).await, Ok(Ok(true)))
    }

    async fn save_now(&self) -> bool {
        // The next start must find the lost records again, and a snapshot would hide them.
        if self.db.quarantine.has_losses() {
            return false;
        }
        let Database { views, log, .. } = &*self.db;
        let snapshot = match capture(views, &**log, self.cluster).await {
            Ok(Some(snapshot)) => snapshot,
            Ok(None) => return false,
            Err(error) => {
                tracing::warn!(%error, "failed to take a snapshot; the next startup will be slower");
                return false;
            }
        };
        if let Err(error) = write(&*self.objects, &snapshot).await {
            tracing::warn!(%error, "failed to write a snapshot; the next startup will be slower");
            return false;
        }
        true
    }
}
