//! Writes snapshots of the internal topics in the background. No commit waits for one.

use std::sync::Arc;

use logmill_log::{Objects, offload};
use logmill_model::ClusterId;
use tokio_util::sync::CancellationToken;

use crate::database::Database;
use crate::limits::{SNAPSHOT_EVERY, SNAPSHOT_LOG_BYTES, SNAPSHOT_PART};
use crate::views::snapshot::{capture, write};

/// Writes a snapshot when the log has grown by `SNAPSHOT_LOG_BYTES` since the last one, or by a multiple of
/// that one if it was large.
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
        let mut due_at = SNAPSHOT_LOG_BYTES;
        let mut is_due = read_bytes >= SNAPSHOT_LOG_BYTES;
        loop {
            if is_due && let Some(bytes) = self.save().await {
                due_at = self.db.log.stats().bytes + SNAPSHOT_LOG_BYTES.max(bytes * SNAPSHOT_PART);
            }
            if stop.run_until_cancelled(tokio::time::sleep(SNAPSHOT_EVERY)).await.is_none() {
                return;
            }
            is_due = self.db.log.stats().bytes >= due_at;
        }
    }

    /// Writes a snapshot of the current state; returns its size in bytes, if it was written.
    pub async fn save(&self) -> Option<u64> {
        let task = self.clone();
        // Encoding millions of records would block other tasks.
        let save =
            async move { task.db.tasks.catch_panic("snapshots", None, task.save_now()).await };
        offload(Box::pin(save)).await?.ok()?
    }

    async fn save_now(&self) -> Option<u64> {
        // The next start must find the lost records again, and a snapshot would hide them.
        if self.db.quarantine.has_losses() {
            return None;
        }
        let Database { views, log, .. } = &*self.db;
        let snapshot = capture(views, &**log, self.cluster).await.inspect_err(|error| {
            tracing::warn!(%error, "failed to take a snapshot; the next startup will be slower");
        });
        let written = write(&*self.objects, &snapshot.ok()??).await.inspect_err(|error| {
            tracing::warn!(%error, "failed to write a snapshot; the next startup will be slower");
        });
        written.ok()
    }
}
