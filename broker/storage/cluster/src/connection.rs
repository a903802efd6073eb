//! Connects to the object store that a URL names, for a cluster or for a backup repository.
//!
//! A URL has only a bucket and a prefix. The endpoint and the credentials come from the environment,
//! so a client that names a URL cannot direct the broker's credentials anywhere else.

#[cfg(test)]
pub(crate) mod mock;
mod transport;
mod uploads;
mod variables;

use std::ffi::OsString;
use std::sync::Arc;

use object_store::ObjectStore;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::azure::MicrosoftAzureBuilder;
use object_store::gcp::GoogleCloudStorageBuilder;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use reqwest::Url;

use crate::Error;
pub(crate) use transport::ArchiveClass;
use transport::Connector;
pub(crate) use uploads::{Upload, Uploads};
use variables::Variables;
pub(crate) use variables::{Provider, Purpose};

/// A client of an object store. It has sent no request yet.
pub(crate) struct Connection {
    pub(crate) store: Arc<dyn ObjectStore>,
    /// The path of the URL.
    pub(crate) prefix: Path,
    pub(crate) uploads: Uploads,
}

impl Connection {
    /// Creates a client for the store at `url`, with the variables in `environment` that apply to
    /// its `purpose`. For a `file://` URL, creates the directory.
    pub(crate) fn new(
        url: &str,
        purpose: Purpose,
        environment: impl IntoIterator<Item = (OsString, OsString)>,
    ) -> Result<Self, Error> {
        let bad = |what: String| Error::Url { url: url.to_owned(), what };
        let kinds = "use s3://, gs://, az://, or file:// with an absolute directory path";
        let parsed = Url::parse(url).map_err(|_| bad(kinds.to_owned()))?;
        if parsed.password().is_some()
            || parsed.port().is_some()
            || parsed.query().is_some()
            || parsed.fragment().is_some()
        {
            return Err(Error::UrlWithSettings);
        }
        if parsed.scheme() == "file" {
            return Self::in_directory(&parsed).map_err(bad);
        }

        let provider = Provider::of_url(parsed.as_str()).ok_or_else(|| bad(kinds.to_owned()))?;
        let prefix = Path::from_url_path(parsed.path()).map_err(|error| bad(error.to_string()))?;
        let variables = Variables::select(provider, purpose, environment).map_err(bad)?;
        // This fails only if a crypto provider is already installed.
        let _ = rustls::crypto::ring::default_provider().install_default();
        let (store, uploads) = build(provider, &parsed, &variables)
            .map_err(|error| bad(variables.hide_values(error.to_string())))?;
        Ok(Self { store, prefix, uploads })
    }

    fn in_directory(url: &Url) -> Result<Self, String> {
        let dir = url.to_file_path().map_err(|()| "not a directory path")?;
        std::fs::create_dir_all(&dir).map_err(|error| error.to_string())?;
        let files = LocalFileSystem::new_with_prefix(&dir).map_err(|error| error.to_string())?;
        let store = Arc::new(files.with_fsync(true));
        Ok(Self { store, prefix: Path::default(), uploads: Uploads::Directory(dir) })
    }
}

/// Creates the library's client for the bucket of `url`.
fn build(
    provider: Provider,
    url: &Url,
    variables: &Variables,
) -> object_store::Result<(Arc<dyn ObjectStore>, Uploads)> {
    // The three builders have the same methods, but no common trait.
    macro_rules! configured {
        ($builder:ty) => {{
            let mut builder = <$builder>::new().with_url(url.as_str());
            for (key, value) in variables.options() {
                builder = builder.with_config(key.parse()?, value);
            }
            builder.with_http_connector(Connector)
        }};
    }
    Ok(match provider {
        Provider::S3 => {
            let builder = configured!(AmazonS3Builder);
            let region = builder.get_config_value(&AmazonS3ConfigKey::Region);
            let region = region.unwrap_or_else(|| "us-east-1".to_owned());
            let store = builder.with_region(&region).build()?;
            (Arc::new(store.clone()), Uploads::S3 { store, region })
        }
        Provider::Google => {
            let store = configured!(GoogleCloudStorageBuilder).build()?;
            (Arc::new(store.clone()), Uploads::Google(store))
        }
        Provider::Azure => {
            let store = configured!(MicrosoftAzureBuilder).build()?;
            (Arc::new(store.clone()), Uploads::Azure(store))
        }
    })
}

#[cfg(test)]
mod tests {
    use super::mock::{MockStore, environment};
    use super::*;

    #[tokio::test]
    async fn a_url_with_more_than_a_bucket_and_a_prefix_is_rejected_and_not_quoted() {
        let mock = MockStore::start(|_| (200, String::new())).await;
        for url in ["s3://id:hunter2@b/p", "s3://b/p?key=hunter2", "s3://b/p#hunter2", "s3://b:1/p"]
        {
            let error = Connection::new(url, Purpose::Cluster, mock.environment()).err().unwrap();
            assert!(matches!(error, Error::UrlWithSettings), "{error}");
        }
    }

    #[test]
    fn an_error_does_not_quote_a_key_that_was_given_in_place_of_a_path() {
        let variables = environment(&[
            ("GOOGLE_BASE_URL", "http://127.0.0.1:1"),
            ("GOOGLE_BEARER_TOKEN", "dummy"),
            ("GOOGLE_SERVICE_ACCOUNT", r#"{"private_key": "hunter2"}"#),
        ]);
        let error = Connection::new("gs://b/p", Purpose::Cluster, variables).err().unwrap();
        let error = error.to_string();
        assert!(error.contains("$GOOGLE_SERVICE_ACCOUNT") && !error.contains("hunter2"), "{error}");
    }
}
