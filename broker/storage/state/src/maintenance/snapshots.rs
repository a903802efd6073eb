//! Writes snapshots of the views of the internal topics in the background, so that the next start
//! has less to read. No commit waits for a snapshot.

use std::sync::Arc;

use logmill_log::Objects;
use logmill_model::ClusterId;
use logmill_task::offload;
use tokio_util::sync::CancellationToken;

use crate::Error;
use crate::database::Database;
use crate::limits::{SNAPSHOT_EVERY, SNAPSHOT_LOG_BYTES, SNAPSHOT_PART};
use crate::views::snapshot::{PATH, capture, write};

/// The task that writes a snapshot whenever the log has grown by 64 MiB since the last one, or by a
/// multiple of that snapshot's size if it was large.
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

    /// Writes snapshots until `stop` is canceled. `read_bytes` is how much of the internal topics
    /// the startup had to read. If that was much, the first snapshot is taken at once.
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

    /// Writes a snapshot of the current state, and returns its size in bytes. Returns `None` if no
    /// snapshot was written; an error is only logged.
    pub async fn save(&self) -> Option<u64> {
        let task = self.clone();
        // This runs on another thread, since encoding millions of records would block other tasks.
        let save =
            async move { task.db.tasks.catch_panic("snapshots", None, task.save_now()).await };
        offload(Box::pin(save)).await.ok()?.ok()?
    }

    /// Replaces the snapshot, whose cursors may quote deleted records in their failures. Deletes it
    /// if no new one can be written.
    ///
    /// # Errors
    /// If the old snapshot cannot be deleted either.
    pub async fn replace(&self) -> Result<(), Error> {
        if self.save().await.is_none() {
            self.objects.delete(PATH).await?;
        }
        Ok(())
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
