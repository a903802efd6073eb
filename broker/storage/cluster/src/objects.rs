//! The *objects* of a shard in a cluster: files such as WebAssembly modules, which are stored in
//! the bucket next to its log.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::TryStreamExt as _;
use logmill_log::{Error, LogFuture, Objects};
use logmill_model::ShardId;
use object_store::path::Path;
use object_store::{ObjectStoreExt as _, PutPayload};

use crate::bucket::{Bucket, is_folder_marker, read};
use crate::log::io_error;

/// The prefix of the names of the objects that are modules.
const MODULES: &str = "modules/";

/// The [`Objects`] of one shard in the cluster's bucket. Writes are atomic, because the object
/// store guarantees that.
#[derive(Debug, Clone)]
pub(crate) struct BucketObjects {
    bucket: Arc<Bucket>,
    shard: ShardId,
}

impl BucketObjects {
    pub(crate) fn new(bucket: Arc<Bucket>, shard: ShardId) -> Self {
        Self { bucket, shard }
    }

    fn path(&self, name: &str) -> Path {
        self.bucket.path(&format!("shards/{}/objects/{name}", self.shard.0))
    }
}

/// Returns a function that converts a store error into the log's error for a failed `action` on
/// `path`.
fn failed(action: &'static str, path: &Path) -> impl FnOnce(object_store::Error) -> Error {
    move |error| io_error(action, path.as_ref(), &error)
}

impl Objects for BucketObjects {
    fn put(&self, name: &str, bytes: Bytes) -> LogFuture<'_, ()> {
        let path = self.path(name);
        Box::pin(async move {
            let put = self.bucket.store().put(&path, PutPayload::from(bytes)).await;
            put.map(drop).map_err(failed("write", &path))
        })
    }

    fn get(&self, name: &str) -> LogFuture<'_, Option<Bytes>> {
        let path = self.path(name);
        let name = name.to_owned();
        Box::pin(async move {
            let read = async |path: Path| {
                read(&*self.bucket.store(), &path).await.map_err(failed("read", &path))
            };
            let found = read(path).await?;
            if found.is_some() || self.shard == ShardId::CONTROLLER || !name.starts_with(MODULES) {
                return Ok(found);
            }

            // Clients upload modules to the controller shard, before it is known which shard runs
            // them. Another shard copies a module from there when it first needs it.
            let controller = Self::new(Arc::clone(&self.bucket), ShardId::CONTROLLER);
            let uploaded = read(controller.path(&name)).await?;
            if let Some(module) = &uploaded {
                self.put(&name, module.clone()).await?;
            }
            Ok(uploaded)
        })
    }

    fn list(&self, dir: &str) -> LogFuture<'_, Vec<String>> {
        let dir = self.path(dir);
        Box::pin(async move {
            let store = self.bucket.store();
            let found: Vec<_> =
                store.list(Some(&dir)).try_collect().await.map_err(failed("list", &dir))?;
            let found = found.iter().filter(|object| !is_folder_marker(object, &dir));
            let names = found.filter_map(|object| object.location.filename());
            Ok(names.map(str::to_owned).collect())
        })
    }

    fn delete(&self, name: &str) -> LogFuture<'_, ()> {
        let path = self.path(name);
        Box::pin(async move {
            match self.bucket.store().delete(&path).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                deleted => deleted.map_err(failed("remove", &path)),
            }
        })
    }
}
