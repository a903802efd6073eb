//! An object store that drops requests and responses, or delays writes.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::sync::watch;

/// The faults to inject.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Faults {
    /// Drops one in this many requests; 0 disables.
    pub(crate) lost: u64,
    /// Drops one in this many responses after executing the request; 0 disables.
    pub(crate) unanswered: u64,
}

/// Clones share the store, and each has its own connection to it.
#[derive(Debug)]
pub(crate) struct FaultyStore {
    inner: Arc<dyn ObjectStore>,
    faults: Mutex<Faults>,
    random: AtomicU64,
    /// Writes wait while this is set.
    is_held: watch::Sender<bool>,
}

impl FaultyStore {
    pub(crate) fn new(inner: Arc<dyn ObjectStore>, seed: u64) -> Arc<Self> {
        let faults = Mutex::default();
        let is_held = watch::Sender::new(false);
        Arc::new(Self { inner, faults, random: AtomicU64::new(seed), is_held })
    }

    pub(crate) fn set(&self, faults: Faults) {
        *self.faults.lock() = faults;
    }

    pub(crate) fn hold(&self, hold: bool) {
        self.is_held.send_replace(hold);
    }

    fn random(&self) -> u64 {
        let n = self.random.fetch_add(0x9e37_79b9_7f4a_7c15, Ordering::Relaxed);
        let n = (n ^ (n >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        n ^ (n >> 29)
    }

    fn is_one_of(&self, n: u64) -> bool {
        n != 0 && self.random().is_multiple_of(n)
    }

    fn lost() -> Error {
        Error::Generic { store: "faulty", source: "the connection is lost".into() }
    }

    async fn run<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        let faults = *self.faults.lock();
        if self.is_one_of(faults.lost) {
            return Err(Self::lost());
        }
        let response = request.await;
        if self.is_one_of(faults.unanswered) { Err(Self::lost()) } else { response }
    }

    async fn write<T>(&self, request: impl Future<Output = Result<T>>) -> Result<T> {
        self.is_held.subscribe().wait_for(|held| !held).await.unwrap();
        self.run(request).await
    }
}

impl std::fmt::Display for FaultyStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "faulty {}", self.inner)
    }
}

#[async_trait]
impl ObjectStore for FaultyStore {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.write(self.inner.put_opts(path, payload, options)).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.write(self.inner.put_multipart_opts(path, options)).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.run(self.inner.get_opts(path, options)).await
    }

    async fn get_ranges(&self, path: &Path, ranges: &[Range<u64>]) -> Result<Vec<Bytes>> {
        self.run(self.inner.get_ranges(path, ranges)).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        self.inner.delete_stream(paths)
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        match self.is_one_of(self.faults.lock().lost) {
            true => futures_util::stream::once(async { Err(Self::lost()) }).boxed(),
            false => self.inner.list(prefix),
        }
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.run(self.inner.list_with_delimiter(prefix)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.write(self.inner.copy_opts(from, to, options)).await
    }
}
