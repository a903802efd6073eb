//! Opens the clusters whose prefix has a character that SlateDB escapes, such as `ü` or `~`.
//!
//! Given such a path, SlateDB puts its manifests there, but its write-ahead log and its tables under
//! the escaped form, such as `m%C3%BCnchen`. It does not recognize those in a listing, and so never
//! deletes them. No new cluster gets such a prefix. The objects of an existing one stay where they
//! are, and [`EscapedPrefix`] shows both parts as one store without a prefix.

use std::sync::Arc;

use async_trait::async_trait;
use futures_util::StreamExt as _;
use futures_util::stream::BoxStream;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    CopyOptions, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};

/// The number of objects that are deleted concurrently.
const CONCURRENT_DELETIONS: usize = 10;

/// Returns the escaped form of `prefix`, if that differs from it.
pub(super) fn escaped(prefix: &Path) -> Option<Path> {
    Some(Path::from(prefix.as_ref())).filter(|escaped| escaped != prefix)
}

/// The objects of a cluster under a prefix and under its escaped form. Only a listing of the
/// directory `wal` or `compacted` itself shows the latter.
#[derive(Debug, Clone, derive_more::Display)]
#[display("{plain}")]
pub(super) struct EscapedPrefix {
    plain: Arc<dyn ObjectStore>,
    escaped: Arc<dyn ObjectStore>,
}

impl EscapedPrefix {
    pub(super) fn new(store: &Arc<dyn ObjectStore>, plain: Path, escaped: Path) -> Self {
        let under = |prefix| Arc::new(PrefixStore::new(Arc::clone(store), prefix));
        Self { plain: under(plain), escaped: under(escaped) }
    }

    /// Returns the part that has the object or directory at `path`.
    fn part(&self, path: Option<&Path>) -> &dyn ObjectStore {
        let names = Vec::from_iter(path.map_or("", Path::as_ref).split('/'));
        match names[..] {
            ["shards", _, "log", "wal" | "compacted", ..] => &*self.escaped,
            _ => &*self.plain,
        }
    }
}

#[async_trait]
impl ObjectStore for EscapedPrefix {
    async fn put_opts(
        &self,
        path: &Path,
        payload: PutPayload,
        options: PutOptions,
    ) -> Result<PutResult> {
        self.part(Some(path)).put_opts(path, payload, options).await
    }

    async fn put_multipart_opts(
        &self,
        path: &Path,
        options: PutMultipartOptions,
    ) -> Result<Box<dyn MultipartUpload>> {
        self.part(Some(path)).put_multipart_opts(path, options).await
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        self.part(Some(path)).get_opts(path, options).await
    }

    fn delete_stream(
        &self,
        paths: BoxStream<'static, Result<Path>>,
    ) -> BoxStream<'static, Result<Path>> {
        let store = self.clone();
        let delete = move |path: Result<Path>| {
            let store = store.clone();
            async move {
                let path = path?;
                store.part(Some(&path)).delete(&path).await?;
                Ok::<_, object_store::Error>(path)
            }
        };
        paths.map(delete).buffered(CONCURRENT_DELETIONS).boxed()
    }

    fn list(&self, dir: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        self.part(dir).list(dir)
    }

    fn list_with_offset(
        &self,
        dir: Option<&Path>,
        offset: &Path,
    ) -> BoxStream<'static, Result<ObjectMeta>> {
        self.part(dir).list_with_offset(dir, offset)
    }

    async fn list_with_delimiter(&self, dir: Option<&Path>) -> Result<ListResult> {
        self.part(dir).list_with_delimiter(dir).await
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(object_store::Error::NotSupported { source: "a cluster copies no objects".into() })
    }
}
