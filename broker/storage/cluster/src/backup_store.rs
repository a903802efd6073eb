//! An object store as the storage of a backup repository.

use std::io;
use std::sync::Arc;

use bytes::Bytes;
use logmill_backup::{Entries, Store};
use object_store::path::Path;
use object_store::{ObjectStore, ObjectStoreExt as _, PutMode};
use tokio::runtime::Handle;

use crate::bucket::{connect, read};

/// A prefix in an object store, with blocking methods.
struct BlockingStore {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    /// The runtime that drives the store's connections.
    runtime: Handle,
}

/// Connects to the object store at `url`, with the same URLs and credentials as a cluster. Call it
/// and the store's methods on a blocking thread of a Tokio runtime.
///
/// # Errors
/// If the URL or the credentials in the environment are invalid.
pub fn connect_backup_store(url: &str) -> Result<Arc<dyn Store>, String> {
    let (store, prefix) = connect(url).map_err(|error| error.to_string())?;
    Ok(Arc::new(BlockingStore { store, prefix, runtime: Handle::current() }))
}

impl BlockingStore {
    fn path(&self, name: &str) -> Path {
        name.split('/').filter(|part| !part.is_empty()).fold(self.prefix.clone(), Path::join)
    }

    fn wait<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        self.runtime.block_on(request).map_err(|error| match error {
            object_store::Error::AlreadyExists { .. } => io::ErrorKind::AlreadyExists.into(),
            error => io::Error::other(error),
        })
    }
}

impl Store for BlockingStore {
    fn get(&self, name: &str) -> io::Result<Option<Bytes>> {
        self.wait(read(&*self.store, &self.path(name)))
    }

    fn put(&self, name: &str, bytes: Bytes) -> io::Result<()> {
        self.wait(self.store.put(&self.path(name), bytes.into())).map(drop)
    }

    fn create(&self, name: &str, bytes: Bytes) -> io::Result<()> {
        self.wait(self.store.put_opts(&self.path(name), bytes.into(), PutMode::Create.into()))
            .map(drop)
    }

    fn list(&self, dir: &str) -> io::Result<Entries> {
        let listed = self.wait(self.store.list_with_delimiter(Some(&self.path(dir))))?;
        let name = |path: &Path| path.filename().unwrap_or_default().to_owned();
        Ok(Entries {
            objects: listed
                .objects
                .iter()
                .map(|object| (name(&object.location), object.size))
                .collect(),
            directories: listed.common_prefixes.iter().map(name).collect(),
        })
    }

    fn delete(&self, name: &str) -> io::Result<()> {
        self.wait(async {
            match self.store.delete(&self.path(name)).await {
                Err(object_store::Error::NotFound { .. }) => Ok(()),
                result => result,
            }
        })
    }
}
