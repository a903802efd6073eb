//! Writes snapshots of the internal topics in the background. No commit waits for one.

use std::sync::Arc;

use logmill_log::Objects;
use logmill_model::ClusterId;
use tokio::runtime::Handle;
use tokio::sync::watch;
use tokio::task::JoinHandle;

use crate::database::Database;
use crate::limits::{SNAPSHOT_EVERY, SNAPSHOT_LOG_BYTES};
use crate::views::snapshot::{capture, write};

/// Writes a snapshot when the log has grown by [`SNAPSHOT_LOG_BYTES`] since the last one.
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
    pub fn start(&self, read_bytes: u64, mut stop: watch::Receiver<bool>) -> JoinHandle<()> {
        let task = self.clone();
        tokio::spawn(async move {
            let mut written_at = 0;
            let mut due = read_bytes >= SNAPSHOT_LOG_BYTES;
            loop {
                if due && task.save().await {
                    written_at = task.db.log.stats().bytes;
                }
                tokio::select! {
                    () = tokio::time::sleep(SNAPSHOT_EVERY) => {}
                    _ = stop.wait_for(|stop| *stop) => return,
                }
                due = task.db.log.stats().bytes.saturating_sub(written_at) >= SNAPSHOT_LOG_BYTES;
            }
        })
    }

    /// Writes a snapshot of the current state; returns whether it was written.
    pub async fn save(&self) -> bool {
        let task = self.clone();
        let runtime = Handle::current();
        // Encoding millions of records would block other tasks.
        let save = move || runtime.block_on(task.save_now());
        tokio::task::spawn_blocking(save).await.unwrap_or(false)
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
