//! An object store as the storage of a backup repository.

use std::ffi::OsString;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use logmill_backup::{Archived, Entries, Store};
use object_store::path::Path;
use object_store::{GetOptions, ObjectStore, ObjectStoreExt as _, PutMode};
use tokio::runtime::Handle;

use crate::bucket::{is_folder_marker, read};
use crate::connection::{ArchiveClass, Connection, Purpose};
use crate::error::reasons;

/// The error codes with which S3 and Azure refuse access to an archived object.
const ARCHIVED_CODES: [&str; 3] = ["InvalidObjectState", "BlobArchived", "BlobBeingRehydrated"];

/// A prefix in an object store, with blocking methods.
struct BlockingStore {
    store: Arc<dyn ObjectStore>,
    prefix: Path,
    /// The runtime that drives the store's connections.
    runtime: Handle,
}

/// Connects to the object store at `url`, with the variables for backup repositories. Call it
/// and the store's methods on a blocking thread of a Tokio runtime.
///
/// # Errors
/// If the URL or the credentials in the environment are invalid.
pub fn connect_backup_store(url: &str) -> Result<Arc<dyn Store>, String> {
    Ok(Arc::new(BlockingStore::connect(url, std::env::vars_os())?))
}

impl BlockingStore {
    fn connect(
        url: &str,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, String> {
        let Connection { store, prefix, .. } =
            Connection::new(url, Purpose::Repository, environment)
                .map_err(|error| error.to_string())?;
        Ok(Self { store, prefix, runtime: Handle::current() })
    }

    fn path(&self, name: &str) -> Path {
        name.split('/').filter(|part| !part.is_empty()).fold(self.prefix.clone(), Path::join)
    }

    fn wait<T>(&self, request: impl Future<Output = object_store::Result<T>>) -> io::Result<T> {
        self.runtime.block_on(request).map_err(|error| match error {
            error if ARCHIVED_CODES.iter().any(|code| reasons(&error).contains(code)) => {
                io::Error::other(Archived)
            }
            object_store::Error::AlreadyExists { .. } => io::ErrorKind::AlreadyExists.into(),
            error => io::Error::other(error),
        })
    }
}

impl Store for BlockingStore {
    fn get(&self, name: &str) -> io::Result<Option<Bytes>> {
        self.wait(read(&*self.store, &self.path(name)))
    }

    fn is_archived(&self, name: &str) -> io::Result<bool> {
        // Only a read tells: a listing has no archive tier of S3 Intelligent-Tiering.
        let first_byte = GetOptions { range: Some((0..1).into()), ..GetOptions::default() };
        let is_temporary_copy = self.wait(async {
            let found = self.store.get_opts(&self.path(name), first_byte).await?;
            let is_copy = found.extensions.get::<ArchiveClass>().is_some();
            // Reading the body keeps the connection open.
            found.bytes().await.map(|_| is_copy)
        });
        match is_temporary_copy {
            Err(error) if Archived::is_cause_of(&error) => Ok(true),
            result => result,
        }
    }

    fn put(&self, name: &str, bytes: Bytes) -> io::Result<()> {
        let put = || self.wait(self.store.put(&self.path(name), bytes.clone().into())).map(drop);
        match put() {
            // Azure can refuse to overwrite an archived object.
            Err(error) if Archived::is_cause_of(&error) => self.delete(name).and_then(|()| put()),
            result => result,
        }
    }

    fn create(&self, name: &str, bytes: Bytes) -> io::Result<()> {
        self.wait(self.store.put_opts(&self.path(name), bytes.into(), PutMode::Create.into()))
            .map(drop)
    }

    fn list(&self, dir: &str) -> io::Result<Entries> {
        let dir = self.path(dir);
        let listed = self.wait(self.store.list_with_delimiter(Some(&dir)))?;
        let name = |path: &Path| path.filename().unwrap_or_default().to_owned();
        Ok(Entries {
            objects: listed
                .objects
                .iter()
                .filter(|object| !is_folder_marker(object, &dir))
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

#[cfg(test)]
mod tests {
    use axum::Router;
    use axum::routing::get;
    use http::StatusCode;
    use tokio::runtime::Runtime;

    use super::*;
    use crate::connection::mock::{MockStore, environment};

    #[test]
    fn an_archived_object_is_recognized_also_while_it_has_a_temporary_copy() {
        let readable = |class: &'static str| {
            let headers =
                [("etag", "1"), ("content-range", "bytes 0-0/9"), ("x-amz-storage-class", class)];
            get(move || async move { (StatusCode::PARTIAL_CONTENT, headers, "x") })
        };
        let refused = |status: StatusCode, code: &'static str| {
            get(move || async move { (status, format!("<Error><Code>{code}</Code></Error>")) })
        };
        let router = Router::new()
            .route("/b/instant", readable("GLACIER_IR"))
            .route("/b/copy", readable("DEEP_ARCHIVE"))
            .route("/b/glacier", refused(StatusCode::FORBIDDEN, "InvalidObjectState"))
            .route("/b/blob", refused(StatusCode::CONFLICT, "BlobArchived"))
            .route("/b/denied", refused(StatusCode::FORBIDDEN, "AccessDenied"));
        let runtime = Runtime::new().unwrap();
        let mock = runtime.block_on(MockStore::serve(router));
        let _context = runtime.enter();
        let s3 = BlockingStore::connect("s3://b", mock.environment()).unwrap();
        let azure = BlockingStore::connect("az://b", mock.environment()).unwrap();

        assert!(!s3.is_archived("instant").unwrap());
        assert!(s3.is_archived("copy").unwrap());
        assert!(s3.is_archived("denied").is_err());
        for (store, name) in [(s3, "glacier"), (azure, "blob")] {
            assert!(store.is_archived(name).unwrap());
            assert!(Archived::is_cause_of(&store.get(name).unwrap_err()));
        }
    }

    #[test]
    fn a_repository_is_reached_with_its_own_keys_and_may_have_a_folder_marker() {
        let runtime = Runtime::new().unwrap();
        let cluster = runtime.block_on(MockStore::start(|_| (403, String::new())));
        let repository = runtime.block_on(MockStore::start(|request| {
            let signature = request.headers["authorization"].to_str().unwrap();
            let is_own = signature.contains("Credential=own/") && signature.contains("/far/s3/");
            (if is_own { 200 } else { 403 }, MockStore::listing("p/"))
        }));
        let own = environment(&[
            ("LOGMILL_BACKUP_AWS_ENDPOINT_URL", &repository.endpoint),
            ("LOGMILL_BACKUP_AWS_REGION", "far"),
            ("LOGMILL_BACKUP_AWS_ACCESS_KEY_ID", "own"),
            ("LOGMILL_BACKUP_AWS_SECRET_ACCESS_KEY", "dummy"),
        ]);
        let _context = runtime.enter();
        let store = BlockingStore::connect("s3://b/p", [cluster.environment(), own].concat());
        assert!(store.unwrap().list("").unwrap().objects.is_empty());
        assert!(cluster.requests().is_empty());
    }
}
