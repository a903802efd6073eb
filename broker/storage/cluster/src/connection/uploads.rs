//! Finds and aborts the uploads that were begun and not completed.
//!
//! A store keeps what a killed broker has uploaded of an object, but no listing of objects shows it.
//! The library cannot list such uploads. So its request for a listing of objects is rewritten, which
//! keeps its endpoint, credentials and retries.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use async_trait::async_trait;
use http::header::AUTHORIZATION;
use object_store::aws::{AmazonS3, AwsAuthorizer};
use object_store::azure::{AzureAuthorizer, MicrosoftAzure};
use object_store::client::HttpRequest;
use object_store::gcp::GoogleCloudStorage;
use object_store::list::{PaginatedListOptions, PaginatedListStore};
use object_store::multipart::MultipartStore as _;
use object_store::path::Path;
use object_store::{Error, ObjectStore as _, ObjectStoreExt as _, PutMode, PutPayload, Result};
use reqwest::Url;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::transport::{OtherListing, RawListing, Rewrite};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The unfinished uploads of a store.
#[derive(Debug, Clone)]
pub(crate) enum Uploads {
    /// Multipart uploads.
    S3 { store: AmazonS3, region: String },
    /// Multipart uploads, as in S3.
    Google(GoogleCloudStorage),
    /// Blobs that have only uncommitted blocks.
    Azure(MicrosoftAzure),
    /// Temporary files with the name `OBJECT#NUMBER` below this directory.
    Directory(PathBuf),
}

/// An upload that is running or was abandoned.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Upload {
    /// The object that it would become.
    pub(crate) path: Path,
    /// What tells it from other uploads of that object.
    id: String,
}

impl Uploads {
    /// Lists the unfinished uploads below `dir`, at any depth.
    pub(crate) async fn list(&self, dir: &Path) -> Result<Vec<Upload>> {
        let prefix = format!("{dir}/");
        match self {
            Self::S3 { store, .. } => self.list_multipart(store, &prefix).await,
            Self::Google(store) => self.list_multipart(store, &prefix).await,
            Self::Azure(store) => self.list_uncommitted(store, &prefix).await,
            Self::Directory(root) => {
                let (root, dir) = (root.clone(), dir.clone());
                logmill_task::blocking(move || list_temporary(&root, dir))
                    .await
                    .map_err(failed)?
                    .map_err(failed)
            }
        }
    }

    /// Deletes the data of an upload. Changes nothing if it has been completed or aborted.
    pub(crate) async fn abort(&self, Upload { path, id }: &Upload) -> Result<()> {
        let aborted = match self {
            Self::S3 { store, .. } => store.abort_multipart(path, id).await,
            Self::Google(store) => store.abort_multipart(path, id).await,
            // Creating a blob discards its uncommitted blocks.
            Self::Azure(store) => {
                match store.put_opts(path, PutPayload::new(), PutMode::Create.into()).await {
                    Ok(_) => store.delete(path).await,
                    Err(Error::AlreadyExists { .. } | Error::Precondition { .. }) => Ok(()),
                    Err(error) => Err(error),
                }
            }
            Self::Directory(root) => {
                match tokio::fs::remove_file(root.join(format!("{path}#{id}"))).await {
                    Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
                    removed => removed.map_err(failed),
                }
            }
        };
        match aborted {
            Err(Error::NotFound { .. }) => Ok(()),
            aborted => aborted,
        }
    }

    async fn list_multipart(
        &self,
        store: &dyn PaginatedListStore,
        prefix: &str,
    ) -> Result<Vec<Upload>> {
        let mut uploads = Vec::new();
        let mut markers = Vec::new();
        loop {
            let query = [vec![("uploads", String::new())], markers.clone()].concat();
            let page: MultipartPage = self.request_page(store, prefix, query).await?;
            for MultipartEntry { key, upload_id } in page.upload {
                // Some stores ignore the prefix, and another cluster's uploads must stay.
                if key.starts_with(prefix) {
                    uploads.push(Upload { path: Path::parse(key)?, id: upload_id });
                }
            }
            if !page.is_truncated {
                return Ok(uploads);
            }
            let next = vec![
                ("key-marker", page.next_key_marker),
                ("upload-id-marker", page.next_upload_id_marker),
            ];
            if next == markers {
                return Err(failed("the store repeats a page of its listing"));
            }
            markers = next;
        }
    }

    async fn list_uncommitted(&self, store: &MicrosoftAzure, prefix: &str) -> Result<Vec<Upload>> {
        let mut uploads = Vec::new();
        let mut marker = String::new();
        loop {
            let mut query = vec![("include", "uncommittedblobs".to_owned())];
            query.extend((!marker.is_empty()).then(|| ("marker", marker.clone())));
            let page: BlobPage = self.request_page(store, prefix, query).await?;
            for BlobEntry { name, properties } in page.blobs.blob {
                // An uncommitted blob has no size. The only empty objects have fenced former owners,
                // and aborting leaves them as they are.
                if properties.size == 0 && properties.resource_type != "directory" {
                    uploads.push(Upload { path: Path::parse(name)?, id: String::new() });
                }
            }
            if page.next_marker.is_empty() {
                return Ok(uploads);
            }
            if page.next_marker == marker {
                return Err(failed("the store repeats a page of its listing"));
            }
            marker = page.next_marker;
        }
    }

    /// Requests a listing of `prefix` with the further parameters in `query`, and decodes its XML.
    async fn request_page<T: DeserializeOwned>(
        &self,
        store: &dyn PaginatedListStore,
        prefix: &str,
        query: Vec<(&'static str, String)>,
    ) -> Result<T> {
        let mut options = PaginatedListOptions::default();
        options.extensions.insert(OtherListing(Arc::new(Query { uploads: self.clone(), query })));
        let listed = store.list_paginated(Some(prefix), options).await?;
        let body = listed.result.extensions.get::<RawListing>();
        let RawListing(xml) = body.ok_or_else(|| failed("the listing has no body"))?;
        quick_xml::de::from_reader(&xml[..]).map_err(failed)
    }
}

fn failed(cause: impl Into<BoxError>) -> Error {
    Error::Generic { store: "listing", source: cause.into() }
}

/// The parameters that turn a listing of objects into one of uploads.
struct Query {
    uploads: Uploads,
    query: Vec<(&'static str, String)>,
}

#[async_trait]
impl Rewrite for Query {
    async fn rewrite(&self, request: &mut HttpRequest) -> Result<(), BoxError> {
        let original = Url::parse(&request.uri().to_string())?;
        let kept = original.query_pairs().filter(|(name, _)| name != "list-type");
        let mut url = original.clone();
        url.query_pairs_mut().clear().extend_pairs(kept).extend_pairs(&self.query);
        *request.uri_mut() = url.as_str().parse()?;

        // A signature covers the query, whereas a token is valid for any.
        let Some(authorization) = request.headers().get(AUTHORIZATION).cloned() else {
            return Ok(());
        };
        match (&self.uploads, authorization.to_str()?.strip_prefix("SharedKey ")) {
            (Uploads::S3 { store, region }, _) => {
                let credential = store.credentials().get_credential().await?;
                AwsAuthorizer::new(&credential, "s3", region).try_authorize(request, None)?;
            }
            (Uploads::Azure(store), Some(signature)) => {
                let account = signature.split(':').next().unwrap_or_default();
                let credential = store.credentials().get_credential().await?;
                request.headers_mut().remove(AUTHORIZATION);
                AzureAuthorizer::new(&credential, account).try_authorize(request)?;
            }
            _ => {}
        }
        Ok(())
    }
}

/// Lists the temporary files below the directory `dir` of the store in `root`.
fn list_temporary(root: &std::path::Path, dir: Path) -> io::Result<Vec<Upload>> {
    let mut uploads = Vec::new();
    let mut dirs = vec![dir];
    while let Some(dir) = dirs.pop() {
        let entries = match std::fs::read_dir(root.join(dir.as_ref())) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => continue,
            entries => entries?,
        };
        for entry in entries {
            let entry = entry?;
            let name = entry.file_name().to_string_lossy().into_owned();
            if entry.file_type()?.is_dir() {
                dirs.push(dir.clone().join(name));
            } else if let Some((object, id)) = name.split_once('#') {
                uploads.push(Upload { path: dir.clone().join(object), id: id.to_owned() });
            }
        }
    }
    Ok(uploads)
}

/// The response to `ListMultipartUploads`.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct MultipartPage {
    upload: Vec<MultipartEntry>,
    is_truncated: bool,
    next_key_marker: String,
    next_upload_id_marker: String,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct MultipartEntry {
    key: String,
    upload_id: String,
}

/// The response to Azure's `List Blobs`.
#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BlobPage {
    blobs: BlobEntries,
    #[serde(default)]
    next_marker: String,
}

#[derive(Deserialize)]
struct BlobEntries {
    #[serde(default, rename = "Blob")]
    blob: Vec<BlobEntry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct BlobEntry {
    name: String,
    properties: BlobProperties,
}

#[derive(Deserialize)]
struct BlobProperties {
    #[serde(default, rename = "Content-Length")]
    size: u64,
    #[serde(default, rename = "ResourceType")]
    resource_type: String,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::mock::MockStore;
    use crate::connection::{Connection, Purpose};

    /// Aborts all uploads below `p/shards/0`, and returns the requests that changed something.
    async fn abort_all(mock: &MockStore, url: &str) -> Vec<String> {
        let uploads = Connection::new(url, Purpose::Cluster, mock.environment()).unwrap().uploads;
        for upload in uploads.list(&Path::from("p/shards/0")).await.unwrap() {
            uploads.abort(&upload).await.unwrap();
        }
        mock.requests().into_iter().filter(|request| !request.starts_with("GET")).collect()
    }

    #[tokio::test]
    async fn the_multipart_uploads_of_all_pages_are_aborted() {
        for url in ["s3://b/p", "gs://b/p"] {
            let mock = MockStore::start(|request| {
                let upload = |key, id| format!("<Upload><Key>{key}</Key><UploadId>{id}</UploadId></Upload>");
                let page = match request.uri.query().unwrap() {
                    "prefix=p%2Fshards%2F0%2F&uploads=" => format!(
                        "<NextKeyMarker>k</NextKeyMarker><NextUploadIdMarker>1</NextUploadIdMarker><IsTruncated>true</IsTruncated>{}",
                        upload("p/shards/0/a", 1)
                    ),
                    "prefix=p%2Fshards%2F0%2F&uploads=&key-marker=k&upload-id-marker=1" => {
                        upload("p/shards/0/b", 2) + &upload("p/shards/1/c", 3)
                    }
                    // It was completed after the listing.
                    "uploadId=1" => return (404, String::new()),
                    _ => String::new(),
                };
                (200, format!("<ListMultipartUploadsResult>{page}</ListMultipartUploadsResult>"))
            })
            .await;
            let changes = abort_all(&mock, url).await.join(", ").replace("%2F", "/");
            assert_eq!(
                changes,
                "DELETE /b/p/shards/0/a?uploadId=1, DELETE /b/p/shards/0/b?uploadId=2"
            );
        }
    }

    #[tokio::test]
    async fn uncommitted_blocks_are_discarded_and_an_empty_blob_stays() {
        let mock = MockStore::start(|request| {
            if request.uri.path().ends_with("fence") {
                assert_eq!(request.headers["if-none-match"], "*");
                return (409, String::new());
            }
            if request.method != "GET" {
                return (201, String::new());
            }
            assert!(request.uri.query().unwrap().ends_with("&include=uncommittedblobs"));
            assert_eq!(request.headers.get_all(AUTHORIZATION).iter().count(), 1);
            let blobs = [("fence", 0), ("table", 5), ("unfinished", 0)].map(|(name, size)| {
                format!("<Blob><Name>p/shards/0/{name}</Name><Properties><Content-Length>{size}</Content-Length></Properties></Blob>")
            });
            (200, format!("<Results><Blobs>{}</Blobs><NextMarker/></Results>", blobs.concat()))
        })
        .await;
        let uploads =
            Connection::new("az://b/p", Purpose::Cluster, mock.environment()).unwrap().uploads;
        let listed = uploads.list(&Path::from("p/shards/0")).await.unwrap();
        let names = Vec::from_iter(listed.iter().filter_map(|upload| upload.path.filename()));
        assert_eq!(names, ["fence", "unfinished"]);
        uploads.abort(&listed[0]).await.unwrap();
        assert_eq!(mock.requests()[1..], ["PUT /b/p/shards/0/fence"]);

        // The mock does not implement the batches in which Azure deletes.
        uploads.abort(&listed[1]).await.unwrap_err();
        assert_eq!(mock.requests()[2], "PUT /b/p/shards/0/unfinished");
    }
}
