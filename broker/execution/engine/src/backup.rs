//! Creates backups while the broker runs, on request and on a schedule.
//!
//! Each backup adds a *generation* to a *repository*, a directory or an object store; see
//! [`logmill_backup`]. The controller shard makes the backups of all shards.

mod cluster;
mod schedule;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::{Duration, Instant};

use logmill_backup::{
    Completed, ConnectStore, History, Location, Repository, Upload, Verification,
};
use logmill_log::backup::{BackupRequest, Copied};
use logmill_log::{Objects, Purge, PurgeScope};
use logmill_model::{BackupReport, BackupRetention, ClusterId, Timestamp, as_ms};
use logmill_runtime::modules::is_intact;
use logmill_state::database::Database;
use logmill_state::module_objects::{self, digest_of};
use logmill_wasm::CancelFlag;
use logmill_wire::{BackupProgress, ops};
use parking_lot::Mutex;
use tokio::sync::OnceCell;

use crate::{Error, StateError};

/// The object of the controller shard that stores the [`History`].
const HISTORY_OBJECT: &str = "backups/history.json";
/// The directory in which a cluster's log is written as files, before it goes to an object store. It
/// is in the data directory.
const SCRATCH_DIRECTORY: &str = "cache/backup";

/// The settings of backups.
#[derive(Debug, Clone)]
pub struct BackupOptions {
    /// The repository of the scheduled backups; `None` for no schedule.
    pub to: Option<Location>,
    /// The time between two scheduled backups.
    pub every: Duration,
    /// The retention of the repository `to`; `None` to leave it as it is.
    pub keep: Option<BackupRetention>,
    /// Connects to an object store; `None` if only directories are supported.
    pub connect: Option<ConnectStore>,
    /// Where the log is, in a form that tells it from a copy of its files; see [`History`].
    pub home: String,
}

impl BackupOptions {
    /// The default time between two scheduled backups.
    pub const EVERY: Duration = Duration::from_secs(24 * 3600);
}

impl Default for BackupOptions {
    fn default() -> Self {
        Self { to: None, every: Self::EVERY, keep: None, connect: None, home: String::new() }
    }
}

/// The settings of a shard's backups, the objects that hold their history, and what identifies its log.
pub(crate) struct BackupContext {
    pub(crate) options: BackupOptions,
    pub(crate) objects: Arc<dyn Objects>,
    pub(crate) cluster: ClusterId,
    pub(crate) data_dir: PathBuf,
}

/// The handle for creating backups, of which only one runs at a time.
pub struct Backups {
    db: Arc<Database>,
    stopping: CancelFlag,
    pub(crate) context: BackupContext,
    /// When this shard was opened.
    opened: Timestamp,
    /// The log's record of its own backups, once it has been read.
    history: OnceCell<Mutex<History>>,
    /// What went wrong in the last backup to the repository of the schedule.
    failure: Mutex<Option<String>>,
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
    pub(crate) fn new(db: Arc<Database>, stopping: CancelFlag, context: BackupContext) -> Self {
        Self {
            opened: db.clock.now(),
            db,
            stopping,
            context,
            history: OnceCell::new(),
            failure: Mutex::default(),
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

    /// Adds a generation with everything that is durable now to a repository, verifies it, and
    /// prunes the log's earlier generations. The files with records of deleted topics are first
    /// rewritten without those. The backup continues even if the caller is canceled.
    ///
    /// # Errors
    /// - [`StateError::Backup`] if the repository is unusable, or another backup is running.
    /// - [`StateError::OtherShard`] outside the controller shard, which copies all shards.
    /// - [`StateError::Log`] if a file of the log is damaged.
    pub async fn create(self: &Arc<Self>, request: ops::Backup) -> Result<BackupReport, Error> {
        self.db.directory.require_controller()?;
        let schedule = &self.context.options;
        let to = match &request.to {
            Some(to) => Location::parse(to).map_err(failed)?,
            None => schedule.to.clone().ok_or_else(|| {
                failed("no destination; specify a directory or URL, or start the broker with --backup-to")
            })?,
        };
        let is_scheduled = schedule.to.as_ref() == Some(&to);
        let keep = match (schedule.keep.filter(|_| is_scheduled), request.keep) {
            (Some(configured), Some(requested)) if configured != requested => {
                return Err(failed(format_args!(
                    "the setting backup_keep of this repository is {configured}; change that instead"
                )));
            }
            (configured, requested) => configured.or(requested),
        };
        let verification = match to {
            Location::Url(_) if !request.verify_all => Verification::Sizes,
            _ => Verification::Contents,
        };

        let running = Arc::new(Running::begin(Arc::clone(self))?);
        let backups = Arc::clone(self);
        let backup = async move {
            let result = backups.write(to, keep, verification, running).await;
            if is_scheduled {
                *backups.failure.lock() = match &result {
                    Ok(report) => report.warning.clone(),
                    Err(error) => Some(error.to_string()),
                };
            }
            result
        };
        logmill_task::spawn_awaited("backup", Box::pin(backup)).await.map_err(StateError::from)?
    }

    /// Does the work of [`create`](Self::create).
    async fn write(
        &self,
        to: Location,
        keep: Option<BackupRetention>,
        verification: Verification,
        running: Arc<Running>,
    ) -> Result<BackupReport, Error> {
        let (begin, created) = (Instant::now(), self.db.clock.now());
        let upload = self.begin_upload(&to, verification, created).await?;
        let scratch = match &to {
            Location::Directory(repository) => {
                repository.join(format!("scratch-{}", upload.series()))
            }
            Location::Url(_) => self.context.data_dir.join(SCRATCH_DIRECTORY),
        };
        let job = Job { upload: Arc::new(Mutex::new(upload)), scratch, created, running };

        let mut warnings = Vec::new();
        let csn = match &self.db.directory.cluster {
            Some(cluster) if cluster.shard_count() > 1 => self.coordinate(cluster, &job).await?,
            _ => {
                // A backup copies whole files. If they cannot be cleaned, as on a full disk, it is
                // needed all the more.
                if let Err(error) =
                    self.db.log.purge(Purge::new(PurgeScope::DeletedPartitions)).await
                {
                    warnings.push(format!("it may contain deleted topics: {error}"));
                }
                job.copy_shard(0, |request| self.db.log.back_up(request)).await?.csn
            }
        };

        let (upload, cluster) = (Arc::clone(&job.upload), self.context.cluster);
        let restores = self.db.restores.get();
        let Completed { generation, stored_bytes, pruned } =
            run_step(move || upload.lock().finish(cluster, restores, keep).map_err(failed)).await?;
        self.update_history(|history| history.complete(created)).await?;
        let pruned = pruned.unwrap_or_else(|error| {
            warnings.push(format!("earlier generations were not fully pruned: {error}"));
            Vec::new()
        });
        tracing::info!(%to, generation = generation.name, stored_bytes, ?pruned, "backup complete");

        Ok(BackupReport {
            to: to.to_string(),
            generation: generation.name,
            keep: generation.keep,
            pruned,
            csn,
            files: generation.files,
            bytes: generation.bytes,
            copied_bytes: stored_bytes,
            all_shards: generation.shards > 1,
            elapsed_ms: as_ms(begin.elapsed()),
            warning: (!warnings.is_empty()).then(|| warnings.join(", and ")),
        })
    }

    /// Opens or creates a repository, begins a generation in it, and notes that in the history.
    async fn begin_upload(
        &self,
        to: &Location,
        verification: Verification,
        created: Timestamp,
    ) -> Result<Upload, Error> {
        let history = self.history().await?.lock().clone();
        let (to, connect) = (to.clone(), self.context.options.connect);
        let data_dir = self.context.data_dir.clone();
        let upload = run_step(move || {
            if let Location::Directory(path) = &to
                && is_within(path, &data_dir)
            {
                return Err(failed(format_args!(
                    "{to} is in the broker's own data directory; choose one outside it, preferably on another disk"
                )));
            }
            let repository = Repository::create(&to, connect).map_err(failed)?;
            repository.begin(&history, verification, created).map_err(failed)
        })
        .await?;

        self.update_history(|history| history.begin(&upload)).await?;
        Ok(upload)
    }

    /// Returns the history, and reads it on its first use.
    async fn history(&self) -> Result<&Mutex<History>, Error> {
        let read = async || {
            let home = &self.context.options.home;
            let stored = self.context.objects.get(HISTORY_OBJECT).await?;
            let history = stored.and_then(|json| {
                let decoded = History::decode(&json, home);
                decoded
                    .inspect_err(|reason| {
                        tracing::warn!("{reason}; the next backup begins a new series")
                    })
                    .ok()
            });
            Ok(Mutex::new(history.unwrap_or_else(|| History::new(home))))
        };
        self.history.get_or_try_init(read).await
    }

    /// Changes the history and stores it. A failure to store it is only logged, since a backup must
    /// succeed when the log's disk is full.
    async fn update_history(&self, update: impl FnOnce(&mut History)) -> Result<(), Error> {
        let json = {
            let mut history = self.history().await?.lock();
            update(&mut history);
            history.encode()
        };
        if let Err(error) = self.context.objects.put(HISTORY_OBJECT, json.into()).await {
            tracing::warn!(%error, "failed to store the backup history; after a restart, the next backup may begin a new series");
        }
        Ok(())
    }
}

/// The state of one running backup.
struct Job {
    upload: Arc<Mutex<Upload>>,
    /// The directory in which a cluster's log is written as files, one shard at a time.
    scratch: PathBuf,
    created: Timestamp,
    running: Arc<Running>,
}

impl Job {
    /// Adds the next shard to the generation, by passing a request to `copy`. `bytes_before` is the
    /// size of the earlier shards, for the progress.
    async fn copy_shard<F: Future<Output = Result<Copied, logmill_log::Error>>>(
        &self,
        bytes_before: u64,
        copy: impl FnOnce(BackupRequest) -> F,
    ) -> Result<Copied, Error> {
        // A crash may have left the directory behind.
        self.remove_scratch().await?;
        self.upload.lock().begin_shard();

        let running = Arc::clone(&self.running);
        let copied = copy(BackupRequest {
            sink: Arc::clone(&self.upload) as _,
            scratch: self.scratch.clone(),
            objects: module_objects::DIRECTORY,
            has_object: |name| digest_of(name).is_some(),
            is_intact,
            created: self.created,
            on_progress: Box::new(move |done, total| {
                running.report_progress(bytes_before + done, bytes_before + total)
            }),
        })
        .await;

        let removed = self.remove_scratch().await;
        let copied = copied?;
        removed.map(|()| copied)
    }

    async fn remove_scratch(&self) -> Result<(), Error> {
        let scratch = self.scratch.clone();
        run_step(move || match std::fs::remove_dir_all(&scratch) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                Err(failed(format_args!("cannot remove {}: {error}", scratch.display())))
            }
            _ => Ok(()),
        })
        .await
    }
}

/// A guard that flags a backup as running until it is dropped.
struct Running(Arc<Backups>);

impl Running {
    /// Flags a backup as running, and resets the progress. Fails if another one is running.
    fn begin(backups: Arc<Backups>) -> Result<Self, Error> {
        if backups.running.swap(true, Relaxed) {
            return Err(failed("another backup is running; try again later"));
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

/// Whether `path` is `directory` or inside it. The path need not exist yet.
fn is_within(path: &Path, directory: &Path) -> bool {
    let existing = path.ancestors().find_map(|ancestor| ancestor.canonicalize().ok());
    existing
        .zip(directory.canonicalize().ok())
        .is_some_and(|(path, within)| path.starts_with(within))
}

/// Runs a step of a backup on the blocking thread pool. A panic becomes the failure of that backup.
async fn run_step<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, Error> + Send + 'static,
) -> Result<T, Error> {
    logmill_task::blocking_caught("backup", work).await.map_err(StateError::from)?
}

/// Returns the error of a backup that has failed for this reason.
fn failed(reason: impl ToString) -> Error {
    StateError::Backup(reason.to_string()).into()
}
