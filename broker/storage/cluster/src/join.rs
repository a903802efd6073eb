//! Joins a broker to a cluster at startup.
//!
//! In a cluster, the broker's local data directory holds only data that can be rebuilt, plus the
//! broker ID, so that a restarted broker keeps its identity.

use std::fs;
use std::io;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use logmill_log::storage::{DiskStorage, Storage as _};
use logmill_log::{CLUSTER_FILE, Cluster, FORMAT_VERSION, has_journal};
use logmill_platform::{AtomicFile, TemporaryName};
use logmill_state::split::ListImports;
use serde::{Deserialize, Serialize};
use tokio::time::sleep;

use crate::restore::{Restore, require_whole};
use crate::{Bucket, Error, Members};

/// The directory of the disk cache, in the data directory.
const CACHE: &str = "cache/store";
/// The time between attempts to reach the store at startup.
const RETRY_DELAY: Duration = Duration::from_secs(1);
/// The number of attempts between repeated warnings that the store is unreachable.
const WARN_EVERY: u32 = 15;

/// The content of `cluster.json` in a broker's data directory.
#[derive(Serialize, Deserialize)]
struct Identity {
    format: u8,
    /// The ID of the cluster that the directory belongs to.
    cluster: String,
    /// The broker's random ID.
    broker: u32,
}

impl Identity {
    /// Reads the identity in the directory `data`, or creates one with a random broker ID for this
    /// `cluster`. The file is written atomically, so that a crash leaves all of it or none.
    fn read_or_create(data: &Path, cluster: &str) -> io::Result<Self> {
        let path = data.join(CLUSTER_FILE);
        match fs::read(&path) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            json => return Ok(serde_json::from_slice(&json?)?),
        }
        // Kafka clients require a positive broker ID.
        let broker = getrandom::u32()? >> 1;
        let identity = Self { format: FORMAT_VERSION, cluster: cluster.to_owned(), broker };
        let temporary_name = TemporaryName::WithExtension("new");
        let options = AtomicFile { mode: 0o666, is_durable: true, temporary_name };
        options.write(&path, &[&serde_json::to_vec(&identity)?])?;
        Ok(identity)
    }
}

/// Repeats a request while the store is unreachable.
async fn with_retry<T, F: Future<Output = Result<T, Error>>>(
    request: impl Fn() -> F,
) -> Result<T, Error> {
    let mut attempts = 0_u32;
    loop {
        match request().await {
            Err(error) if error.is_temporary() => {
                if attempts.is_multiple_of(WARN_EVERY) {
                    tracing::warn!(%error, "waiting for the store");
                }
                attempts += 1;
                sleep(RETRY_DELAY).await;
            }
            result => return result,
        }
    }
}

/// The options of [`join`].
#[derive(Debug, Clone, Copy)]
pub struct JoinOptions<'a> {
    /// An unpacked backup, or a stopped broker's directory, that is restored if the cluster has no
    /// log yet. If the cluster has one, it must stem from that same restore.
    pub restore_from: Option<&'a Path>,
    /// Whether a cluster that already has a log is rejected, even if it stems from `restore_from`.
    pub must_be_new: bool,
    /// The [interval](Bucket::with_write_interval) at which a busy log writes small commits.
    pub write_interval: Option<Duration>,
    /// The number of shards, which an [existing cluster](Bucket::open) must have.
    pub shard_count: Option<u16>,
    /// Whether a cluster of an earlier format may be upgraded.
    pub upgrades_format: bool,
    /// Lists the interfaces that a module imports. It is needed to split a backup that has fewer
    /// shards than the cluster.
    pub list_imports: ListImports,
}

/// Opens or creates the cluster at `url`, and returns this broker's membership. Locks the data
/// directory `data` until the process exits. That must have passed the check of its format,
/// [`logmill_log::require_format`].
///
/// # Errors
/// If the store or the directory is unusable, or a broker of another release is running.
pub async fn join(
    url: &str,
    data: &Path,
    options: JoinOptions<'_>,
) -> Result<Arc<dyn Cluster>, Error> {
    let JoinOptions { restore_from, write_interval, mut shard_count, list_imports, .. } = options;
    let failed = |cause: io::Error| Error::Data { path: data.display().to_string(), cause };
    let storage = DiskStorage::open(data).map_err(failed)?;
    let lock = storage.lock().map_err(|error| match error.kind() {
        io::ErrorKind::WouldBlock => Error::Locked { path: data.display().to_string() },
        _ => failed(error),
    })?;
    if has_journal(&storage) {
        return Err(Error::OwnLog { path: data.display().to_string() });
    }

    let mut restore =
        restore_from.map(|from| Restore::new(from, data, list_imports)).transpose()?;
    if let Some(restore) = &mut restore
        && !with_retry(|| Bucket::exists(url)).await?
    {
        // The backup is checked before the cluster is created, so that a rejection leaves the store
        // empty.
        let count = *shard_count.get_or_insert_with(|| restore.shard_count());
        Box::pin(restore.prepare(count)).await?;
    }

    let mut bucket = with_retry(|| Bucket::open(url, shard_count)).await?;
    if !options.upgrades_format {
        with_retry(|| bucket.require_current_format()).await?;
    }
    if let Some(interval) = write_interval {
        bucket = bucket.with_write_interval(interval);
    }
    let cluster = bucket.cluster().to_string();
    let known = Identity::read_or_create(data, &cluster).map_err(failed)?;
    if known.cluster != cluster {
        let path = data.display().to_string();
        let url = url.to_owned();
        return Err(Error::OtherCluster { path, url, known: known.cluster, found: cluster });
    }

    let bucket = Arc::new(bucket.with_disk_cache(&data.join(CACHE)).await.map_err(failed)?);
    if let Some(mut restore) = restore
        && !Box::pin(restore.run(&bucket)).await?
    {
        if options.must_be_new {
            return Err(Error::HasLog { url: url.to_owned() });
        }
        Box::pin(restore.require_restored(&bucket)).await?;
    }
    require_whole(&bucket).await?;

    let members = Members::new(Arc::clone(&bucket), known.broker, Some(lock)).await?;
    with_retry(|| members.require_same_release()).await?;
    if options.upgrades_format {
        with_retry(|| bucket.upgrade_format()).await?;
    }
    Ok(members)
}
