//! Counts the requests to the object store and their bytes, which determine its bill, and measures
//! their errors and latency. Also reports the reads and writes of shards to [`Stalls`], which notices those that are slow or fail,
//! and all writes to [`Writes`].
//!
//! The retries of the store's HTTP client happen below this layer, and are not counted.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use logmill_model::ShardId;
use metrics::{counter, histogram};
use object_store::path::Path;
use object_store::{
    CopyOptions, GetOptions, GetResult, GetResultPayload, ListResult, MultipartUpload, ObjectMeta,
    ObjectStore, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result, UploadPart,
};
use tokio::time::Instant;

use crate::stalls::{Class, Stalls, WatchedRequest};
use crate::writes::{RunningWrite, Writes};

const REQUESTS: &str = "logmill_store_requests_total";
const BYTES: &str = "logmill_store_bytes_total";
const ERRORS: &str = "logmill_store_errors_total";
const SECONDS: &str = "logmill_store_request_seconds";
/// The time after which a request that its caller gives up counts as an error. An unreachable store
/// causes no other errors for minutes, since its client keeps retrying.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(1);
/// The number of objects that S3 lists per request.
const PAGE_OBJECTS: usize = 1000;

/// A wrapper around an object store that records metrics for each request.
#[derive(Debug)]
pub(crate) struct MeteredStore {
    inner: Arc<dyn ObjectStore>,
    /// The path prefix under which all of the cluster's objects are.
    prefix: Path,
    stalls: Arc<Stalls>,
    writes: Arc<Writes>,
}

/// The kind of object that a request is for, as the value of the metric label `kind`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Kind(&'static str);

impl Kind {
    /// Classifies an object or a directory by its path below the cluster's `prefix`, such as a
    /// heartbeat, a write-ahead log object or a module.
    fn from_path(prefix: &Path, path: &Path) -> Self {
        let parts: Vec<_> = path.prefix_match(prefix).into_iter().flatten().take(4).collect();
        let names: Vec<&str> = parts.iter().map(AsRef::as_ref).collect();
        Self(match names[..] {
            ["brokers", ..] => "heartbeat",
            ["contents", ..] => "contents",
            ["shards", _, "log", "wal"] => "wal",
            ["shards", _, "log", "compacted"] => "table",
            ["shards", _, "log", _] => "manifest",
            ["shards", _, "objects", "modules"] => "module",
            ["shards", _, "objects", "checkpoints"] => "checkpoint",
            _ => "other",
        })
    }

    fn count_request(self, operation: &'static str) {
        counter!(REQUESTS, "op" => operation, "kind" => self.0).increment(1);
    }

    fn count_bytes(self, operation: &'static str, bytes: u64) {
        counter!(BYTES, "op" => operation, "kind" => self.0).increment(bytes);
    }

    fn count_put(self, payload: &PutPayload) {
        self.count_request("put");
        self.count_bytes("put", payload.content_length() as u64);
    }
}

/// Records the latency of one request when it is dropped, and whether it has failed.
struct Measurement {
    operation: &'static str,
    begin: Instant,
    /// Whether the response was an error; `None` while there is no response.
    has_failed: Option<bool>,
}

impl Drop for Measurement {
    fn drop(&mut self) {
        let elapsed = self.begin.elapsed();
        histogram!(SECONDS, "op" => self.operation).record(elapsed);
        // Adding 0 creates the series, without which `rate()` would miss the first error.
        let has_failed = self.has_failed.unwrap_or(elapsed >= GIVEN_UP_AFTER);
        counter!(ERRORS, "op" => self.operation).increment(has_failed.into());
    }
}

/// Runs a request, and records its latency and whether it has failed.
async fn measured<T>(
    operation: &'static str,
    request: impl Future<Output = Result<T>>,
) -> Result<T> {
    let mut measurement = Measurement { operation, begin: Instant::now(), has_failed: None };
    let result = request.await;
    measurement.has_failed = Some(result.as_ref().is_err_and(is_failure));
    result
}

/// Whether an error is a failure of the store, as opposed to an answer that its caller expects.
fn is_failure(error: &object_store::Error) -> bool {
    use object_store::Error::{AlreadyExists, NotFound, NotImplemented, NotModified, Precondition};
    !matches!(
        error,
        NotFound { .. }
            | AlreadyExists { .. }
            | Precondition { .. }
            | NotModified { .. }
            | NotImplemented { .. }
    )
}

/// Counts the errors among the results of a listing or a deletion.
fn count_errors<T: 'static>(
    operation: &'static str,
    results: BoxStream<'static, Result<T>>,
) -> BoxStream<'static, Result<T>> {
    let count = move |result: &Result<T>| {
        if result.as_ref().is_err_and(is_failure) {
            counter!(ERRORS, "op" => operation).increment(1);
        }
    };
    results.inspect(count).boxed()
}

impl MeteredStore {
    pub(crate) fn new(
        inner: Arc<dyn ObjectStore>,
        prefix: Path,
        stalls: Arc<Stalls>,
        writes: Arc<Writes>,
    ) -> Self {
        Self { inner, prefix, stalls, writes }
    }

    /// Starts to watch a request for stalls. Returns `None` if the object at `path` does not belong
    /// to a shard.
    fn watch(&self, path: &Path, operation: &'static str) -> Option<WatchedRequest> {
        let mut parts = path.prefix_match(&self.prefix)?;
        if parts.next()?.as_ref() != "shards" {
            return None;
        }
        let shard = ShardId(parts.next()?.as_ref().parse().ok()?);
        Some(self.stalls.watch(Class { shard, kind: self.kind(path).0, operation }))
    }

    fn kind(&self, path: &Path) -> Kind {
        Kind::from_path(&self.prefix, path)
    }

    /// Wraps a listing of `dir` so that it counts one request, plus one for each further page of
    /// [`PAGE_OBJECTS`].
    fn count_pages(
        &self,
        dir: Option<&Path>,
        objects: BoxStream<'static, Result<ObjectMeta>>,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        let kind = self.kind(dir.unwrap_or(&self.prefix));
        kind.count_request("list");
        let count = move |(index, object): (usize, _)| {
            if index > 0 && index.is_multiple_of(PAGE_OBJECTS) {
                kind.count_request("list");
            }
            object
        };
        count_errors("list", objects.enumerate().map(count).boxed())
    }
}

impl std::fmt::Display for MeteredStore {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        std::fmt::Display::fmt(&self.inner, f)
    }
}

#[async_trait]
impl ObjectStore for MeteredStore {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        let _running = self.writes.begin(path);
        let watched = self.watch(path, "put");
        if let Some(watched) = &watched {
            watched.allow_transfer(payload.content_length() as u64);
        }
        let result = measured("put", self.inner.put_opts(path, payload.clone(), options)).await;
        if let Some(watched) = watched {
            watched.finish(result.as_ref().err());
        }
        // SlateDB first tries each write with attributes, which a local directory rejects. That
        // does not count as a request.
        if !matches!(result, Err(object_store::Error::NotImplemented { .. })) {
            self.kind(path).count_put(&payload);
        }
        result
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        let kind = self.kind(path);
        kind.count_request("put");
        let running = self.writes.begin(path);
        let inner = measured("put", self.inner.put_multipart_opts(path, options)).await?;
        Ok(Box::new(MeteredUpload { inner, kind, _running: running }))
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        let kind = self.kind(path);
        let is_head = options.head;
        let operation = if is_head { "head" } else { "get" };
        kind.count_request(operation);
        let watched = self.watch(path, operation);
        match measured(operation, self.inner.get_opts(path, options)).await {
            Ok(found) if !is_head => {
                kind.count_bytes("get", found.range.end - found.range.start);
                Ok(match watched {
                    Some(watched) => watch_body(found, watched),
                    None => found,
                })
            }
            result => {
                if let Some(watched) = watched {
                    watched.finish(result.as_ref().err());
                }
                result
            }
        }
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let prefix = self.prefix.clone();
        let count = move |path: &Result<Path>| {
            if let Ok(path) = path {
                Kind::from_path(&prefix, path).count_request("delete");
            }
        };
        count_errors("delete", self.inner.delete_stream(paths.inspect(count).boxed()))
    }

    fn list(&self, dir: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.count_pages(dir, self.inner.list(dir))
    }

    fn list_with_offset(
        &self,
        dir: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.count_pages(dir, self.inner.list_with_offset(dir, offset))
    }

    async fn list_with_delimiter(&self, dir: Option<&Path>) -> Result<ListResult> {
        self.kind(dir.unwrap_or(&self.prefix)).count_request("list");
        measured("list", self.inner.list_with_delimiter(dir)).await
    }

    async fn copy_opts(&self, from: &Path, to: &Path, options: CopyOptions) -> Result<()> {
        self.kind(to).count_request("put");
        measured("put", self.inner.copy_opts(from, to, options)).await
    }
}

/// Keeps watching a read until the last byte of its body has arrived.
fn watch_body(found: GetResult, watched: WatchedRequest) -> GetResult {
    let GetResultPayload::Stream(body) = found.payload else {
        watched.finish(None);
        return found;
    };
    let mut missing_bytes = found.range.end - found.range.start;
    watched.allow_transfer(missing_bytes);
    let body = body.inspect(move |chunk| match chunk {
        Ok(bytes) if (bytes.len() as u64) < missing_bytes => missing_bytes -= bytes.len() as u64,
        last => watched.finish(last.as_ref().err()),
    });
    GetResult { payload: GetResultPayload::Stream(body.boxed()), ..found }
}

/// A multipart upload that records metrics. Each of its steps is billed like a PUT.
#[derive(Debug)]
struct MeteredUpload {
    inner: Box<dyn MultipartUpload>,
    kind: Kind,
    _running: RunningWrite,
}

#[async_trait]
impl MultipartUpload for MeteredUpload {
    fn put_part(&mut self, payload: PutPayload) -> UploadPart {
        self.kind.count_put(&payload);
        Box::pin(measured("put", self.inner.put_part(payload)))
    }

    async fn complete(&mut self) -> Result<PutResult> {
        self.kind.count_request("put");
        measured("put", self.inner.complete()).await
    }

    async fn abort(&mut self) -> Result<()> {
        self.kind.count_request("delete");
        self.inner.abort().await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn objects_are_classified_below_the_prefix() {
        for (path, kind) in [
            ("brokers", "heartbeat"),
            ("contents/0-1.json", "contents"),
            ("shards/0/log/wal/1.sst", "wal"),
            ("shards/7/log/compacted", "table"),
            ("shards/0/log/gc/manifest.boundary", "manifest"),
            ("shards/0/objects/modules/a.wasm", "module"),
            ("shards/0/objects/checkpoints/a.0", "checkpoint"),
            ("cluster.json", "other"),
        ] {
            let path = Path::from(format!("brokers/wal/{path}"));
            assert_eq!(Kind::from_path(&Path::from("brokers/wal"), &path), Kind(kind), "{path}");
        }
    }
}
