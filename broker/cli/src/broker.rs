//! Runs a broker in this process: for `serve` and `dev`, and for `bench` when none is running.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, bail};
use logmill_backup::{Location, Repository};
use logmill_client::{ConnectOptions, ConnectionFile};
use logmill_engine::clock::Clock;
use logmill_engine::{BackupOptions, Budgets, Options, StateBudget};
use logmill_log::storage::{DiskStorage, Storage};
use logmill_log::{CLUSTER_FILE, JournalStore, LogStore};
use logmill_server::{Server, Settings};
use tempfile::TempDir;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::repository::{Unpacked, require_no_repository, with_repository};
use crate::{Hooks, Output, Result, cluster, usage};

/// The warning that performance-sensitive commands print in a debug build; `None` in a release
/// build.
pub(crate) const UNOPTIMIZED_WARNING: Option<&str> = if cfg!(debug_assertions) {
    Some(
        "this build is unoptimized and many times slower; for production and benchmarks, run target/release/logmill from `cargo build --release --bin logmill`",
    )
} else {
    None
};

/// The purpose of a broker, which determines how permissive it is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Mode {
    /// Rejects requests that name a nonexistent topic, so that a typo does not create one.
    Production,
    /// Creates a topic when a request first names it, and gives clients without a token all rights.
    Development,
}

/// Creates a temporary directory in `dir`, whose name starts with `prefix`. It is deleted on drop.
pub(crate) fn temporary_dir(dir: &Path, prefix: &str) -> Result<TempDir> {
    let created = tempfile::Builder::new().prefix(prefix).tempdir_in(dir);
    created.with_context(|| format!("cannot create a temporary directory in {}", dir.display()))
}

/// Returns the options for connecting to an in-process broker.
pub(crate) fn connect_options(server: &Server) -> Result<ConnectOptions> {
    Ok(ConnectionFile::load(&server.connection().data)?.into())
}

/// Starts a standalone broker, or a cluster member if `settings` name an object store. When this
/// returns, clients can connect.
pub(crate) async fn start(settings: Settings, mode: Mode, hooks: &Hooks) -> Result<Server> {
    if let Err(error) = logmill_platform::current().raise_open_file_limit() {
        tracing::warn!("{error}; set it with `ulimit -n` before starting the broker");
    }

    let data_dir = settings.data.clone();
    logmill_server::create_data_directory(&data_dir)?;
    let storage = DiskStorage::open(&data_dir)
        .with_context(|| format!("cannot use the data directory {}", data_dir.display()))?;
    logmill_log::require_format(&storage)?;
    require_no_repository(&data_dir)?;
    if logmill_log::backup::ClusterBackup::is_in(&data_dir) {
        bail!(
            "{} is the backup of a cluster with several shards; restore it with `logmill serve --store URL --restore-from DIR`",
            data_dir.display()
        );
    }
    let backups = BackupOptions {
        to: settings.backup_location()?,
        every: settings.backup_every.0,
        keep: settings.backup_keep,
        connect: cluster::CONNECT_STORE,
        home: home_of_log(settings.store.as_deref(), &data_dir)?,
    };

    if let Some(store) = &settings.store {
        let unpacked = match &settings.restore_from {
            Some(from) if Repository::is_in(from) => Some(unpack_newest(from, &data_dir).await?),
            _ => None,
        };
        let restore_from =
            unpacked.as_ref().map(Unpacked::path).or(settings.restore_from.as_deref());
        let join = cluster::Join {
            restore_from,
            must_be_new: false,
            write_interval: settings.store_write_interval_ms.map(Duration::from_millis),
            shard_count: settings.shards,
            upgrades_format: settings.upgrade_format,
        };
        let cluster = join.run(store, &data_dir).await?;
        drop(unpacked);
        let options =
            |settings: &Settings, log| engine_options(settings, log, backups, mode, hooks);
        return Ok(logmill_server::serve_cluster(settings, options, cluster).await?);
    }

    if data_dir.join(CLUSTER_FILE).exists() {
        bail!(
            "{} belongs to a cluster member; start it with `logmill serve --store URL`, or use another data directory",
            data_dir.display()
        );
    }
    if settings.restore_from.is_some() {
        return Err(usage(
            "only a cluster can be restored this way: `logmill serve --store URL --restore-from DIR`; for a standalone broker, run `logmill restore BACKUP --data DIR` first",
        ));
    }

    let log_settings = logmill_log::Settings {
        journal_file_bytes: settings.journal_file_bytes.as_u64(),
        reserve_bytes: settings.reserve_bytes.as_u64(),
        segment_bytes: settings.segment_bytes.as_u64(),
        cleaner_bytes_per_second: settings.cleaner_bytes_per_second.as_u64(),
        scrub_bytes_per_second: settings.scrub_bytes_per_second.as_u64(),
        upgrades_format: settings.upgrade_format,
        ..hooks.log.clone().unwrap_or_default()
    };
    let storage: Arc<dyn Storage> = Arc::new(storage);
    let storage = match &hooks.storage {
        Some(wrap) => wrap(storage),
        None => storage,
    };
    let log = Arc::new(JournalStore::new(storage, log_settings));
    let options = engine_options(&settings, log, backups, mode, hooks);
    Ok(logmill_server::serve(settings, options).await?)
}

/// Returns a text that differs between a log and any copy of its files: the URL of its store, or the
/// path and the inode of its data directory.
fn home_of_log(store: Option<&str>, data_dir: &Path) -> Result<String> {
    if let Some(url) = store {
        return Ok(url.trim_end_matches('/').to_owned());
    }
    let (path, inode) = (data_dir.canonicalize()?, data_dir.metadata()?.ino());
    Ok(format!("{} (inode {inode})", path.display()))
}

/// Unpacks the newest generation of the repository in the directory `from`, below `data_dir`.
async fn unpack_newest(from: &Path, data_dir: &Path) -> Result<Unpacked> {
    let from = Location::Directory(std::path::absolute(from)?);
    let newest = with_repository(&from, |repository| repository.find(None)).await;
    let newest =
        newest.context("--restore-from has no single newest backup; use `logmill restore`")?;
    Unpacked::new(&from, &newest, data_dir).await
}

/// Returns the options with which the engine opens `log`.
fn engine_options(
    settings: &Settings,
    log: Arc<dyn LogStore>,
    backups: BackupOptions,
    mode: Mode,
    hooks: &Hooks,
) -> Options {
    Options {
        log,
        backups,
        data_dir: settings.data.clone(),
        create_topics: settings.create_topics,
        default_partitions: settings.default_partitions,
        topics_on_demand: mode == Mode::Development,
        allow_anonymous: mode == Mode::Development,
        compile_in_subprocess: true,
        shared_code_cache: hooks.shared_code_cache.clone(),
        clock: hooks.clock.clone().unwrap_or_else(Clock::machine),
        retention_interval: Duration::from_millis(settings.retention_interval_ms),
        state_history: settings.state_history.0,
        deletion_deadline: settings.deletion_deadline.0,
        state_budget: StateBudget::new(
            settings.state_cache().as_u64(),
            settings.state_checkpoint_bytes.as_u64(),
        ),
        budgets: Budgets::new(|kind| settings.budget(kind).as_u64()),
        cluster: None,
        runtime: None,
        // The server fills in the following fields.
        secrets_key: None,
        http_client: None,
        webhook_formats: Vec::new(),
        queue_policy_parser: None,
        reader_namings: &[],
        tracer: None,
        before_call: hooks.before_call.clone(),
        before_lane_poll: hooks.before_lane_poll.clone(),
    }
}

/// Prints the `ready` line with the broker's listen addresses.
pub(crate) fn show_ready(output: &mut Output, server: &Server, data: &Path) -> Result<()> {
    let quic = server.address();
    let http = server.http_address();
    let mut ready = serde_json::json!({"quic": quic, "http": http, "kafka": null, "data": data});
    let mut others = String::new();
    for (protocol, address) in &server.connection().listeners {
        ready[protocol.as_str()] = address.to_string().into();
        others += &format!(" {protocol}={address}");
    }
    let data = data.display();
    output.show(&ready, format_args!("ready quic={quic} http={http}{others} data={data}"))
}

/// A listener for the signals that request a stop: SIGTERM and SIGINT (Ctrl-C).
pub(crate) struct Stop {
    terminate: Signal,
    interrupt: Signal,
}

impl Stop {
    /// Installs handlers for both signals.
    pub(crate) fn on_signals() -> Result<Self> {
        let listen = |kind| signal(kind).context("cannot handle signals");
        let terminate = listen(SignalKind::terminate())?;
        let interrupt = listen(SignalKind::interrupt())?;
        Ok(Self { terminate, interrupt })
    }

    /// Runs `work` to completion, or drops it and returns `None` when a signal arrives.
    pub(crate) async fn unless_requested<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            done = work => Some(done),
            () = self.requested() => None,
        }
    }

    /// Waits until either signal arrives.
    pub(crate) async fn requested(&mut self) {
        tokio::select! {
            _ = self.terminate.recv() => {}
            _ = self.interrupt.recv() => {}
        }
    }
}
