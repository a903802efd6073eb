//! Creates backups while the broker runs: the log copies itself, up to its last durable entry, and
//! its modules to a directory.

mod cluster;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use logmill_log::backup::BackupRequest;
use logmill_log::{Purge, PurgeScope};
use logmill_model::BackupReport;
use logmill_runtime::modules::is_intact;
use logmill_state::database::Database;
use logmill_state::module_objects::{self, digest_of};
use logmill_wasm::CancelFlag;
use logmill_wire::BackupProgress;
use parking_lot::Mutex;

use crate::{Error, StateError};

/// The handle for creating backups, of which only one runs at a time.
pub struct Backups {
    db: Arc<Database>,
    stopping: CancelFlag,
    /// Whether a backup is running.
    running: AtomicBool,
    /// The bytes that the running backup has finished.
    done_bytes: AtomicU64,
    /// The total bytes of the running backup, as far as they are known.
    total_bytes: AtomicU64,
    /// The number of cluster backups that this engine has begun, from which their IDs are made.
    coordinated: AtomicU64,
    /// Tracks which cluster backup, if any, holds this shard's *gate*: the lock that stops changes
    /// of its catalog and appends from other shards.
    lease: Mutex<cluster::Lease>,
}

impl Backups {
    pub(crate) fn new(db: Arc<Database>, stopping: CancelFlag) -> Self {
        Self {
            db,
            stopping,
            running: AtomicBool::new(false),
            done_bytes: AtomicU64::new(0),
            total_bytes: AtomicU64::new(0),
            coordinated: AtomicU64::new(0),
            lease: Mutex::default(),
        }
    }

    /// The progress of the current backup, if there is one.
    pub(crate) fn progress(&self) -> Option<BackupProgress> {
        self.running.load(Relaxed).then(|| BackupProgress {
            done_bytes: self.done_bytes.load(Relaxed),
            total_bytes: self.total_bytes.load(Relaxed),
        })
    }

    /// Copies everything that is durable now to the directory `to` on this machine, and verifies
    /// it. Files of an earlier backup in the same directory are not copied again. The files with
    /// records of deleted topics are first rewritten without those.
    ///
    /// # Errors
    /// - [`StateError::Backup`] if the directory holds other files, or another backup is running.
    /// - [`StateError::OtherShard`] outside the controller shard, which copies all shards.
    /// - [`StateError::Log`] if a file of the log is damaged, or the directory cannot be written.
    ///   The backup is then flagged as incomplete, and the next one continues it.
    pub async fn create(self: &Arc<Self>, to: PathBuf) -> Result<BackupReport, Error> {
        self.db.directory.require_controller()?;
        // The guard lives until the copy finishes, even if the caller is canceled.
        let running = Running::begin(Arc::clone(self))?;
        if let Some(cluster) = self.db.directory.cluster.clone()
            && cluster.shard_count() > 1
        {
            let backups = Arc::clone(self);
            let backup = async move { backups.coordinate(cluster, to, Arc::new(running)).await };
            // Spawned, so that gates and checkpoints are released even if the caller is canceled.
            return tokio::spawn(backup).await.map_err(cluster::panicked)?;
        }
        // A backup copies whole files. If they cannot be cleaned, as on a full disk, it is needed all
        // the more.
        let purged = self.db.log.purge(Purge::new(PurgeScope::DeletedPartitions)).await;
        let warning = purged.err().map(|error| format!("it may contain deleted topics: {error}"));

        let request = self.request(to, move |done, total| running.report_progress(done, total));
        Ok(BackupReport { warning, ..self.db.log.back_up(request).await? })
    }

    /// Builds the log's request to back up one shard, with its modules, to `to`. `on_progress` gets
    /// the finished and the total bytes, and returns whether to continue.
    fn request(
        &self,
        to: PathBuf,
        on_progress: impl Fn(u64, u64) -> bool + Send + 'static,
    ) -> BackupRequest {
        BackupRequest {
            to,
            objects: module_objects::DIRECTORY,
            has_object: |name| digest_of(name).is_some(),
            is_intact,
            created: self.db.clock.now(),
            on_progress: Box::new(on_progress),
        }
    }
}

/// A guard that flags a backup as running until it is dropped.
struct Running(Arc<Backups>);

impl Running {
    /// Flags a backup as running, and resets the progress. Fails if another one is running.
    fn begin(backups: Arc<Backups>) -> Result<Self, Error> {
        if backups.running.swap(true, Relaxed) {
            let why = "another backup is running; try again later".to_owned();
            return Err(StateError::Backup(why).into());
        }
        backups.total_bytes.store(0, Relaxed);
        backups.done_bytes.store(0, Relaxed);
        Ok(Self(backups))
    }

    /// Stores the backup's progress for the status. Returns whether the backup may continue, which
    /// it may not during a shutdown.
    fn report_progress(&self, done_bytes: u64, total_bytes: u64) -> bool {
        let backups = &self.0;
        backups.total_bytes.store(total_bytes, Relaxed);
        backups.done_bytes.store(done_bytes, Relaxed);
        !self.0.stopping.is_canceled()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        self.0.running.store(false, Relaxed);
    }
}
