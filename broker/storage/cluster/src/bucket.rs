//! The storage shared by all brokers of a cluster: a prefix in an object store bucket.
//!
//! | object | content |
//! |---|---|
//! | `cluster.json` | the format, the cluster ID and the shard count; creating it bootstraps the cluster |
//! | `brokers/ID-REVISION.json` | a broker's addresses; rewritten on every heartbeat |
//! | `brokers/ID.drained` | present while a broker is drained |
//! | `brokers/ID.probe` | written in place of heartbeats while those keep failing |
//! | `retired/ID-HASH` | names the token hash of a broker whose heartbeat object was removed |
//! | `contents/SHARD-EPOCH.json` | what a shard publishes to the others, such as tokens and end offsets |
//! | `restoring` | names a backup until all shards are restored |
//! | `restored` | names the backup from which the cluster was restored |
//! | `shards/N/log/…` | the database of a shard's log |
//! | `shards/N/objects/…` | its modules and state checkpoints |

mod escaped_prefix;
mod self_test;

use std::collections::HashSet;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use logmill_log::storage::is_volume_entry;
use logmill_log::{CLUSTER_FILE, FORMAT_VERSION, UpgradeRequired, require_json_format};
use logmill_model::limits::SHARDS_MAX;
use logmill_model::{ClusterId, ShardId};
use object_store::path::Path;
use object_store::{
    ObjectMeta, ObjectStore, ObjectStoreExt as _, PutMode, PutOptions, PutPayload, UpdateVersion,
};
use serde::{Deserialize, Serialize};

use crate::Error;
use crate::connection::{Connection, Purpose, Upload, Uploads};
use crate::log::{Caches, cache_on_disk};
use crate::metered::MeteredStore;
use crate::stalls::Stalls;
use crate::writes::Writes;
use escaped_prefix::{EscapedPrefix, escaped};

/// The name of the object that exists while a backup is being restored, and keeps brokers from
/// opening any shard. Its content identifies the backup.
pub(crate) const RESTORING: &str = "restoring";
/// The name of the object that identifies the backup from which the cluster was restored. It lets a
/// broker restart with the same `--restore-from` option.
pub(crate) const RESTORED: &str = "restored";
/// The default interval at which a busy log writes its small commits together, if the store is not
/// a local directory. The store bills each request.
const WRITE_INTERVAL: Duration = Duration::from_millis(100);
/// The time between two checks whether an upload of this process has ended.
const UPLOAD_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A cluster's location in an object store, and a broker's caches of it.
#[derive(Debug)]
pub struct Bucket {
    store: Arc<dyn ObjectStore>,
    /// The object store, read through the broker's disk cache. If there is no such cache, this is
    /// the plain store.
    cached_store: Arc<dyn ObjectStore>,
    /// The directory in which `cached_store` keeps its files; `None` if it has no disk cache.
    cache_dir: Option<PathBuf>,
    caches: Arc<Caches>,
    /// Tracks the store requests that are slow or fail.
    stalls: Arc<Stalls>,
    writes: Arc<Writes>,
    /// The unfinished uploads; `None` for a store that was passed in, and has none.
    uploads: Option<Uploads>,
    /// The prefix of the cluster's objects in `store`.
    prefix: Path,
    /// The prefix in the URL, followed by its [escaped form](escaped_prefix) if it has one.
    real_prefixes: Vec<Path>,
    /// The URL as configured, for error messages.
    url: String,
    cluster: ClusterId,
    shard_count: u16,
    /// Whether the store is a local directory (`file://`).
    is_local: bool,
    write_interval: Duration,
}

/// The content of `cluster.json`.
#[derive(Debug, Serialize, Deserialize)]
struct Cluster {
    format: u8,
    /// The cluster ID, in hexadecimal.
    cluster: String,
    shard_count: u16,
}

impl Cluster {
    /// Decodes the `cluster.json` of the bucket at `url`. Fails if this broker cannot read its format.
    fn parse(json: &[u8], url: &str) -> Result<Self, Error> {
        require_json_format(json)
            .map_err(|mismatch| Error::Format { place: url.to_owned(), mismatch })?;
        serde_json::from_slice(json).map_err(|error| Error::Foreign {
            url: url.to_owned(),
            what: format!("failed to parse {CLUSTER_FILE}: {error}"),
        })
    }
}

impl Bucket {
    /// Opens the cluster at `url`, and creates it if needed. The URL is `s3://BUCKET/PREFIX`, the
    /// same with `gs` or `az`, or `file:///DIRECTORY`. A new cluster gets `shard_count` shards, or
    /// one by default.
    ///
    /// # Errors
    /// If the bucket is unusable. It is then left unchanged, except for self-test objects.
    /// [`Error::ShardCount`] if an existing cluster has another count than the given one.
    pub async fn open(url: &str, shard_count: Option<u16>) -> Result<Self, Error> {
        let Connection { store, prefix, uploads } = connect(url)?;
        let is_local = matches!(uploads, Uploads::Directory(_));
        let bucket = Self::open_in(store, prefix, url, is_local, shard_count).await?;
        Ok(Self { uploads: Some(uploads), ..bucket })
    }

    /// Whether there is a cluster at `url`. Writes no object.
    pub(crate) async fn exists(url: &str) -> Result<bool, Error> {
        let Connection { store, prefix, .. } = connect(url)?;
        let found = read(&*store, &prefix.join(CLUSTER_FILE)).await;
        Ok(found.map_err(|error| Error::store(url, error))?.is_some())
    }

    /// Opens or creates the cluster under `prefix` in a store that is already connected. `url` is
    /// only used in messages, and `is_local` says whether the store is a directory. A new cluster
    /// gets one shard.
    ///
    /// # Errors
    /// If the bucket is unusable. It is then left unchanged, except for self-test objects.
    pub async fn in_store(
        store: Arc<dyn ObjectStore>,
        prefix: Path,
        url: &str,
        is_local: bool,
    ) -> Result<Self, Error> {
        Self::open_in(store, prefix, url, is_local, None).await
    }

    /// Opens or creates the cluster under `prefix` in a store that is already connected. `asked` is
    /// the shard count that the operator has requested, if any. The prefix must be empty, and the
    /// store must pass a self-test, before a cluster is created there.
    pub(crate) async fn open_in(
        store: Arc<dyn ObjectStore>,
        prefix: Path,
        url: &str,
        is_local: bool,
        asked: Option<u16>,
    ) -> Result<Self, Error> {
        let real_prefixes = Vec::from_iter([prefix.clone()].into_iter().chain(escaped(&prefix)));
        let (store, prefix): (Arc<dyn ObjectStore>, _) = match escaped(&prefix) {
            Some(escaped) => {
                (Arc::new(EscapedPrefix::new(&store, prefix, escaped)), Path::default())
            }
            None => (store, prefix),
        };
        let (stalls, writes) = (Arc::default(), Arc::default());
        let store =
            MeteredStore::new(store, prefix.clone(), Arc::clone(&stalls), Arc::clone(&writes));
        let store: Arc<dyn ObjectStore> = Arc::new(store);

        let failed = |error| Error::store(url, error);
        let path = prefix.clone().join(CLUSTER_FILE);
        let found = match read(&*store, &path).await.map_err(failed)? {
            Some(found) => found,
            None if real_prefixes.len() > 1 => {
                let what = "the prefix of a new cluster cannot have characters outside ASCII, or symbols such as ~ and %; use a-z, A-Z, 0-9 and / - _ .";
                return Err(Error::Url { url: url.to_owned(), what: what.to_owned() });
            }
            None => match ensure_empty(&*store, &prefix, url, is_local).await {
                Ok(()) => {
                    self_test::run(&store, &prefix, url).await?;
                    create_cluster(&*store, &path, url, asked).await?
                }
                // Another broker may have created the cluster concurrently.
                Err(error) => match read(&*store, &path).await.map_err(failed)? {
                    Some(found) => found,
                    None => return Err(error),
                },
            },
        };

        let found = Cluster::parse(&found, url)?;
        let bad = |what: String| Error::Foreign { url: url.to_owned(), what };
        let cluster =
            found.cluster.parse().map_err(|error| bad(format!("{CLUSTER_FILE}: {error}")))?;
        let shard_count = found.shard_count;
        if !(1..=SHARDS_MAX).contains(&shard_count) {
            return Err(bad(format!("{CLUSTER_FILE} has a shard count of {shard_count}")));
        }
        if let Some(asked) = asked
            && asked != shard_count
        {
            return Err(Error::ShardCount { url: url.to_owned(), found: shard_count, asked });
        }

        let cached_store = Arc::clone(&store);
        let caches = Arc::default();
        // A directory does not bill requests.
        let write_interval = if is_local { Duration::ZERO } else { WRITE_INTERVAL };
        let url = url.to_owned();
        Ok(Self {
            store,
            cached_store,
            cache_dir: None,
            caches,
            stalls,
            writes,
            uploads: None,
            prefix,
            real_prefixes,
            url,
            cluster,
            shard_count,
            is_local,
            write_interval,
        })
    }

    /// Reads `cluster.json` as it is now, with the version of the object.
    async fn read_cluster(&self) -> Result<(Cluster, UpdateVersion), Error> {
        let failed = |error| Error::store(&self.url, error);
        let found = self.store.get(&self.path(CLUSTER_FILE)).await.map_err(failed)?;
        let version =
            UpdateVersion { e_tag: found.meta.e_tag.clone(), version: found.meta.version.clone() };
        Ok((Cluster::parse(&found.bytes().await.map_err(failed)?, &self.url)?, version))
    }

    /// Fails unless the bucket now has the format that this broker writes.
    pub(crate) async fn require_current_format(&self) -> Result<(), Error> {
        let (Cluster { format, .. }, _) = self.read_cluster().await?;
        if format == FORMAT_VERSION {
            return Ok(());
        }
        Err(Error::UpgradeRequired {
            url: self.url.clone(),
            required: UpgradeRequired { found: format },
        })
    }

    /// Raises the bucket's format to the one that this broker writes, so that no earlier broker opens
    /// a shard again. It never lowers the format, even if another broker raises it concurrently.
    pub(crate) async fn upgrade_format(&self) -> Result<(), Error> {
        let (found, version) = self.read_cluster().await?;
        if found.format == FORMAT_VERSION {
            return Ok(());
        }

        let json = serde_json::to_vec(&Cluster { format: FORMAT_VERSION, ..found });
        let mode = if self.has_conditional_updates() {
            PutMode::Update(version)
        } else {
            PutMode::Overwrite
        };
        let json = json.expect("it has only plain fields");
        match self.store.put_opts(&self.path(CLUSTER_FILE), json.into(), mode.into()).await {
            Ok(_) => tracing::info!(format = FORMAT_VERSION, "upgraded the format of the cluster"),
            Err(object_store::Error::Precondition { .. }) => {}
            Err(error) => return Err(Error::store(&self.url, error)),
        }
        self.require_current_format().await
    }

    /// Sets the interval at which a busy log writes small commits. With zero, commits never wait.
    /// The default is 100 ms, or zero if the store is a directory.
    #[must_use]
    pub fn with_write_interval(self, write_interval: Duration) -> Self {
        Self { write_interval, ..self }
    }

    /// Enables a cache in `dir` for the table files of all shards' databases, unless the store is
    /// itself a directory.
    ///
    /// # Errors
    /// If `dir` cannot be created.
    pub async fn with_disk_cache(self, dir: &std::path::Path) -> io::Result<Self> {
        if self.is_local {
            return Ok(self);
        }
        if let [_, escaped] = &self.real_prefixes[..] {
            // A broker that passed the prefix to SlateDB has cached tables there, which no purge clears.
            ignore_missing(tokio::fs::remove_dir_all(dir.join(escaped.as_ref())).await)?;
        }
        let cached_store = cache_on_disk(self.store(), dir).await?;
        Ok(Self { cached_store, cache_dir: Some(dir.to_owned()), ..self })
    }

    /// Removes a shard's tables from the disk cache, except those with the file names in `kept`.
    /// The cache notices only the deletions that this broker has made itself.
    pub(crate) async fn clear_cached_tables(
        &self,
        shard: ShardId,
        kept: HashSet<String>,
    ) -> io::Result<()> {
        let Some(dir) = &self.cache_dir else { return Ok(()) };
        let dir = dir.join(self.shard_path(shard).as_ref()).join("compacted");
        let clear = move || {
            for table in std::fs::read_dir(dir)? {
                let table = table?;
                if !kept.contains(&*table.file_name().to_string_lossy()) {
                    ignore_missing(std::fs::remove_dir_all(table.path()))?;
                }
            }
            Ok(())
        };
        ignore_missing(logmill_task::blocking(clear).await.map_err(io::Error::other)?)
    }

    /// Lists the uploads of a shard's objects that are running or were abandoned.
    pub(crate) async fn list_uploads(&self, shard: ShardId) -> object_store::Result<Vec<Upload>> {
        let Some(uploads) = &self.uploads else { return Ok(Vec::new()) };
        let mut found = Vec::new();
        for prefix in &self.real_prefixes {
            let dir = prefix.clone().join("shards").join(shard.0.to_string());
            found.extend(uploads.list(&dir).await?);
        }
        Ok(found)
    }

    /// Waits until this process has finished an upload, if it is its own, and deletes what is left.
    pub(crate) async fn end_upload(&self, upload: &Upload) -> object_store::Result<()> {
        while self.writes.contains(&upload.path) {
            tokio::time::sleep(UPLOAD_POLL_INTERVAL).await;
        }
        let Some(uploads) = &self.uploads else { return Ok(()) };
        uploads.abort(upload).await
    }

    /// The cluster ID.
    #[must_use]
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The number of shards, which never changes.
    #[must_use]
    pub fn shard_count(&self) -> u16 {
        self.shard_count
    }

    /// The URL as configured.
    #[must_use]
    pub fn url(&self) -> &str {
        &self.url
    }

    pub(crate) fn store(&self) -> Arc<dyn ObjectStore> {
        Arc::clone(&self.store)
    }

    /// The store through which the shards' databases read, which includes the disk cache if there
    /// is one.
    pub(crate) fn cached_store(&self) -> Arc<dyn ObjectStore> {
        Arc::clone(&self.cached_store)
    }

    pub(crate) fn caches(&self) -> &Arc<Caches> {
        &self.caches
    }

    pub(crate) fn stalls(&self) -> &Stalls {
        &self.stalls
    }

    pub(crate) fn write_interval(&self) -> Duration {
        self.write_interval
    }

    /// Whether the store supports compare-and-swap updates.
    pub(crate) fn has_conditional_updates(&self) -> bool {
        !self.is_local
    }

    /// The full path of an object, given its path relative to the cluster's prefix.
    pub(crate) fn path(&self, relative: &str) -> Path {
        relative.split('/').fold(self.prefix.clone(), Path::join)
    }

    /// Reads the identity of the backup that is being restored. Returns `None` if no restore is in
    /// progress.
    pub(crate) async fn restoring(&self) -> Result<Option<Bytes>, object_store::Error> {
        read(&*self.store, &self.path(RESTORING)).await
    }

    /// The path of the database that holds a shard's log.
    pub(crate) fn shard_path(&self, shard: ShardId) -> Path {
        self.path(&format!("shards/{}/log", shard.0))
    }

    /// Describes the location of a shard's log, for error messages.
    pub(crate) fn shard_location(&self, shard: ShardId) -> String {
        format!("shard {} in {}", shard.0, self.url)
    }
}

/// Reads an object. Returns `None` if it does not exist.
pub(crate) async fn read(
    store: &dyn ObjectStore,
    path: &Path,
) -> Result<Option<Bytes>, object_store::Error> {
    match store.get(path).await {
        Ok(found) => found.bytes().await.map(Some),
        Err(object_store::Error::NotFound { .. }) => Ok(None),
        Err(error) => Err(error),
    }
}

/// Creates a client for a cluster's store, with the variables of this process.
fn connect(url: &str) -> Result<Connection, Error> {
    Connection::new(url, Purpose::Cluster, std::env::vars_os())
}

/// Whether an object in a listing of `dir` is the empty object `DIR/`, which the consoles of stores
/// create for a folder. The library removes the final slash.
pub(crate) fn is_folder_marker(object: &ObjectMeta, dir: &Path) -> bool {
    object.size == 0 && object.location == *dir
}

/// Fails if there is any object under `prefix`, other than its folder marker, the leftovers of a
/// self-test, or the entries that a newly formatted disk volume has in its root.
async fn ensure_empty(
    store: &dyn ObjectStore,
    prefix: &Path,
    url: &str,
    is_local: bool,
) -> Result<(), Error> {
    let failed = |error| Error::store(url, error);
    let check = |object: &ObjectMeta| {
        let location = &object.location;
        if is_folder_marker(object, prefix) || self_test::is_left_over(location) {
            return Ok(());
        }
        let what = format!("it contains other objects, such as {location}");
        Err(Error::Foreign { url: url.to_owned(), what })
    };
    let mut dirs = vec![prefix.clone()];
    if is_local {
        // A recursive listing fails on the unreadable directories in the root of a volume.
        let top = store.list_with_delimiter(Some(prefix)).await.map_err(failed)?;
        for object in &top.objects {
            check(object)?;
        }
        dirs = top.common_prefixes;
        dirs.retain(|dir| !dir.filename().is_some_and(is_volume_entry));
    }
    for dir in dirs {
        let mut objects = store.list(Some(&dir));
        while let Some(object) = objects.try_next().await.map_err(failed)? {
            check(&object)?;
        }
    }
    Ok(())
}

/// Creates `cluster.json` at `path` with a new random cluster ID. Returns the object's content,
/// which is another broker's if that one created it first.
async fn create_cluster(
    store: &dyn ObjectStore,
    path: &Path,
    url: &str,
    shard_count: Option<u16>,
) -> Result<Bytes, Error> {
    let mut id = [0; 16];
    getrandom::fill(&mut id).map_err(|error| Error::Url {
        url: url.to_owned(),
        what: format!("failed to generate a cluster ID: {error}"),
    })?;
    let shard_count = shard_count.unwrap_or(1).max(1);
    let cluster =
        Cluster { format: FORMAT_VERSION, cluster: ClusterId(id).to_string(), shard_count };
    let json = serde_json::to_vec(&cluster).expect("it has only plain fields");
    let options = PutOptions { mode: PutMode::Create, ..PutOptions::default() };
    let created = store.put_opts(path, PutPayload::from(json), options).await;

    // Read back to find the winner, even if the response was lost.
    let found = read(store, path).await.map_err(|error| Error::store(url, error))?;
    match (found, created) {
        (Some(found), _) => Ok(found),
        (None, Err(error)) => Err(Error::store(url, error)),
        (None, Ok(_)) => {
            let what = format!("{CLUSTER_FILE} was created but cannot be read");
            Err(Error::Unreliable { url: url.to_owned(), what })
        }
    }
}

/// Treats the removal of files that do not exist as a success.
fn ignore_missing(result: io::Result<()>) -> io::Result<()> {
    match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use object_store::memory::InMemory;

    use super::*;
    use crate::connection::mock::MockStore;

    #[tokio::test]
    async fn a_new_cluster_needs_a_prefix_that_is_not_escaped() {
        for (prefix, is_valid) in
            [("münchen", false), ("a/~b", false), ("50%", false), ("a b/c=1+2_(3).x", true)]
        {
            let store = Arc::new(InMemory::new());
            let prefix = Path::parse(prefix).unwrap();
            let opened = Bucket::in_store(Arc::clone(&store) as _, prefix, "memory:", false).await;
            assert_eq!(opened.is_ok(), is_valid, "{opened:?}");
            assert_eq!(store.list(None).try_next().await.unwrap().is_some(), is_valid);
        }
    }

    #[tokio::test]
    async fn a_prefix_with_only_its_folder_marker_is_empty() {
        let mock = MockStore::start(|request| {
            let key = if request.uri.path() == "/empty" { "p/" } else { "p/other" };
            (200, MockStore::listing(key))
        })
        .await;
        for (url, is_empty) in [("s3://empty/p", true), ("s3://used/p", false)] {
            let Connection { store, prefix, .. } =
                Connection::new(url, Purpose::Cluster, mock.environment()).unwrap();
            let checked = ensure_empty(&*store, &prefix, url, false).await;
            assert_eq!(checked.is_ok(), is_empty, "{checked:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn an_upload_of_this_process_is_not_aborted() {
        let dir = tempfile::tempdir().unwrap();
        let bucket = Bucket::open(&format!("file://{}", dir.path().display()), None).await.unwrap();
        let path = bucket.path("shards/0/log/compacted/1.sst");
        let mut running = bucket.store().put_multipart(&path).await.unwrap();
        running.put_part("rows".into()).await.unwrap();

        let listed = bucket.list_uploads(ShardId(0)).await.unwrap();
        let ending = tokio::time::timeout(Duration::from_secs(60), bucket.end_upload(&listed[0]));
        ending.await.unwrap_err();
        running.complete().await.unwrap();
        drop(running);
        bucket.end_upload(&listed[0]).await.unwrap();
        assert_eq!(read(&*bucket.store(), &path).await.unwrap().unwrap(), "rows");
    }

    #[tokio::test]
    async fn the_shard_count_is_fixed_when_the_cluster_is_created() {
        for (first, count) in [(None, 1), (Some(1), 1), (Some(4), 4)] {
            let dir = tempfile::tempdir().unwrap();
            let url = format!("file://{}", dir.path().display());
            for asked in [first, None, Some(count)] {
                assert_eq!(Bucket::open(&url, asked).await.unwrap().shard_count(), count);
            }
            let other = Bucket::open(&url, Some(2)).await;
            assert!(matches!(other, Err(Error::ShardCount { asked: 2, .. })), "{other:?}");
        }
    }

    #[tokio::test]
    async fn a_directory_may_be_the_root_of_a_volume() {
        for (name, is_empty) in [("lost+found", true), ("other", false)] {
            let dir = tempfile::tempdir().unwrap();
            std::fs::create_dir(dir.path().join(name)).unwrap();
            std::fs::write(dir.path().join(name).join("12"), "x").unwrap();
            let url = format!("file://{}", dir.path().display());
            let Connection { store, prefix, .. } = connect(&url).unwrap();
            let checked = ensure_empty(&*store, &prefix, &url, true).await;
            assert_eq!(checked.is_ok(), is_empty, "{checked:?}");
        }
    }
}
