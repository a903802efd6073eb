//! One broker's connection to the simulated store.

use std::collections::BTreeMap;
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use futures_util::stream::{self, BoxStream};
use futures_util::{StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use super::Fault;

/// The requests that a fault affects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Requests {
    All,
    Writes,
    Lists,
    ShardWrites,
    ShardReads,
}

/// What a fault does to a request.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Effect {
    DelayMs(u64),
    /// A random delay of up to this many milliseconds.
    JitterMs(u64),
    /// The request takes effect, but fails.
    LostResponse,
    Error,
}

#[derive(Debug, derive_more::Display)]
#[display("simulated store")]
pub(super) struct Connection {
    objects: Arc<InMemory>,
    fault: Arc<Mutex<Option<Fault>>>,
    random_state: AtomicU64,
    /// When each object of the membership protocol was last written.
    written: Mutex<BTreeMap<Path, Instant>>,
    /// Whether such an object was written twice within a second, which GCS and R2 refuse.
    pub(super) has_exceeded_rate: AtomicBool,
}

impl Connection {
    pub(super) fn new(
        objects: &Arc<InMemory>,
        fault: &Arc<Mutex<Option<Fault>>>,
        seed: u64,
    ) -> Self {
        let random_state = AtomicU64::new(seed << 24);
        Self {
            objects: Arc::clone(objects),
            fault: Arc::clone(fault),
            random_state,
            written: Mutex::default(),
            has_exceeded_rate: AtomicBool::new(false),
        }
    }

    fn random_below(&self, limit: u64) -> u64 {
        let state = self.random_state.fetch_add(1, Ordering::Relaxed);
        BuildHasherDefault::<DefaultHasher>::default().hash_one(state) % limit
    }

    /// Sends a request that belongs to `kinds`. As on a network, it arrives even if its sender stops waiting.
    fn send<T, F>(
        &self,
        kinds: &[Requests],
        request: F,
    ) -> impl Future<Output = Result<T>> + use<T, F>
    where
        T: Send + 'static,
        F: Future<Output = Result<T>> + Send + 'static,
    {
        let effect = match *self.fault.lock() {
            Some(Fault::Store(kind, effect)) if kind == Requests::All || kinds.contains(&kind) => {
                effect
            }
            _ => Effect::JitterMs(60),
        };
        let latency = Duration::from_millis(match effect {
            Effect::DelayMs(ms) => ms,
            Effect::JitterMs(ms) => self.random_below(ms),
            Effect::LostResponse | Effect::Error => 20,
        });
        let failure = || Error::Generic { store: "simulated", source: "connection lost".into() };
        let task = logmill_task::spawn_awaited("request", async move {
            sleep(latency / 2).await;
            if effect == Effect::Error {
                return Err(failure());
            }
            let response = request.await;
            sleep(latency / 2).await;
            if effect == Effect::LostResponse { Err(failure()) } else { response }
        });
        async { task.await.unwrap() }
    }
}

fn is_in_shard(path: &Path) -> bool {
    path.as_ref().starts_with("shards/")
}

#[async_trait]
impl ObjectStore for Connection {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        if ["brokers/", "contents/"].iter().any(|dir| path.as_ref().starts_with(dir))
            && let Some(last) = self.written.lock().insert(path.clone(), Instant::now())
            && last.elapsed() < Duration::from_secs(1)
        {
            self.has_exceeded_rate.store(true, Ordering::Relaxed);
        }
        let kinds: &[_] = if is_in_shard(path) {
            &[Requests::Writes, Requests::ShardWrites]
        } else {
            &[Requests::Writes]
        };
        let objects = Arc::clone(&self.objects);
        let path = path.clone();
        self.send(kinds, async move { objects.put_opts(&path, payload, options).await }).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let kinds: &[_] = if is_in_shard(path) { &[Requests::ShardReads] } else { &[] };
        let objects = Arc::clone(&self.objects);
        let path = path.clone();
        self.send(kinds, async move { objects.get_opts(&path, options).await }).await
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let objects = Arc::clone(&self.objects);
        let prefix = prefix.cloned();
        let listing =
            self.send(&[Requests::Lists], async move { Ok(objects.list(prefix.as_ref())) });
        stream::once(listing).try_flatten().boxed()
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.objects.delete_stream(paths)
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.objects.put_multipart_opts(path, options).await
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.objects.list_with_delimiter(prefix).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.objects.copy_opts(from, to, options).await
    }
}
