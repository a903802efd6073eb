//! The HTTP client below the object store library.
//!
//! **Timeouts.** The library limits the total time of a request, which a large object on a slow link
//! always exceeds. Here a request fails only if it *stalls*: nothing is transferred for that time.
//! The library's own client can watch the progress of a response, but not that of a request. So
//! requests with a large body go through a second client.
//!
//! **Errors.** Stores quote the request in their errors, including its session token, and the library
//! puts that text into its own. Here it is reduced to the code and the message.

use std::error::Error;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use futures_util::{TryStreamExt as _, stream};
use http::HeaderValue;
use http::header::CONTENT_LENGTH;
use http_body_util::BodyExt as _;
use object_store::client::{
    HttpClient, HttpConnector, HttpError, HttpErrorKind, HttpRequest, HttpResponse, HttpService,
    ReqwestConnector,
};
use object_store::{ClientConfigKey, ClientOptions};
use parking_lot::Mutex;
use serde::Deserialize;
use tokio::time::{Instant, sleep_until};

type BoxError = Box<dyn Error + Send + Sync>;

/// The unit in bytes in which the progress of a request's body is observed.
const PIECE_BYTES: usize = 64 << 10;
/// How long a piece may take to arrive once the socket has accepted it. A socket accepts megabytes at
/// once, and their progress cannot be observed.
const TIME_PER_PIECE: Duration = Duration::from_secs(1);
/// The most time for all pieces in the buffers of the network, which hold up to 8 MiB.
const TIME_IN_TRANSIT_MAX: Duration = Duration::from_secs(128);
/// The headers of a request that have credentials.
const SECRET_HEADERS: [&str; 3] =
    ["authorization", "x-amz-security-token", "x-amz-s3session-token"];
/// A listing without objects, in a form that the library accepts from each provider.
const EMPTY_LISTING: &str = "<Result><Blobs></Blobs></Result>";

/// An extension of a response: the object is in a storage class that cannot be read, apart from a
/// temporary copy.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ArchiveClass;

/// Turns the library's request for a listing into one for a kind of listing that it lacks.
#[async_trait]
pub(super) trait Rewrite: Send + Sync {
    async fn rewrite(&self, request: &mut HttpRequest) -> Result<(), BoxError>;
}

/// An extension of a request for a listing, which has it rewritten. The library gets an empty
/// listing, with the extension [`RawListing`].
#[derive(Clone)]
pub(super) struct OtherListing(pub(super) Arc<dyn Rewrite>);

/// An extension of a response: the body that the store has sent for an [`OtherListing`].
#[derive(Clone)]
pub(super) struct RawListing(pub(super) Bytes);

/// Creates the HTTP clients of the library, for a store and for the sources of its credentials.
#[derive(Debug)]
pub(super) struct Connector;

impl HttpConnector for Connector {
    fn connect(&self, options: &ClientOptions) -> object_store::Result<HttpClient> {
        let service = Service::new(options);
        let service =
            service.map_err(|source| object_store::Error::Generic { store: "HTTP", source });
        service.map(HttpClient::new)
    }
}

#[derive(Debug)]
struct Service {
    library: HttpClient,
    /// The client for requests with more than one piece.
    uploader: reqwest::Client,
    /// The time without progress after which a request fails.
    stall_time: Duration,
}

impl Service {
    fn new(options: &ClientOptions) -> Result<Self, BoxError> {
        let timeout = options.get_config_value(&ClientConfigKey::ReadTimeout);
        let timeout = timeout.or_else(|| options.get_config_value(&ClientConfigKey::Timeout));
        let stall_time = humantime::parse_duration(&timeout.unwrap_or_default())?;
        let options = options.clone().with_timeout_disabled().with_read_timeout(stall_time);
        let library = ReqwestConnector::default().connect(&options)?;
        Ok(Self { library, uploader: uploader(&options)?, stall_time })
    }

    async fn send(&self, request: HttpRequest) -> Result<HttpResponse, HttpError> {
        if request.body().content_length() <= PIECE_BYTES {
            return self.library.execute(request).await;
        }
        let progress = Arc::new(Progress::new());
        tokio::select! {
            response = self.upload(request, Arc::clone(&progress)) => response.map_err(classify),
            () = progress.stalled(self.stall_time) => {
                Err(HttpError::new_boxed(HttpErrorKind::Timeout, "the upload has stalled".into()))
            }
        }
    }

    /// Sends a request, and reports each piece of its body to `progress`. Its response is small.
    async fn upload(
        &self,
        request: HttpRequest,
        progress: Arc<Progress>,
    ) -> reqwest::Result<HttpResponse> {
        let (mut head, body) = request.into_parts();
        head.headers.insert(CONTENT_LENGTH, body.content_length().into());
        let pieces = body.into_data_stream().map_ok(pieces).try_flatten();
        let pieces = pieces.inspect_ok(move |piece| progress.add(piece.len()));
        let request = self.uploader.request(head.method, head.uri.to_string());
        let request = request.headers(head.headers).body(reqwest::Body::wrap_stream(pieces));

        let (head, body) = http::Response::from(request.send().await?).into_parts();
        Ok(HttpResponse::from_parts(head, body.collect().await?.to_bytes().into()))
    }
}

#[async_trait]
impl HttpService for Service {
    async fn call(&self, mut request: HttpRequest) -> Result<HttpResponse, HttpError> {
        let other_listing = request.extensions_mut().remove::<OtherListing>();
        if let Some(OtherListing(rewrite)) = &other_listing {
            let rewritten = rewrite.rewrite(&mut request).await;
            rewritten.map_err(|error| HttpError::new_boxed(HttpErrorKind::Unknown, error))?;
        }
        let secrets = SECRET_HEADERS.map(|name| request.headers().get(name).cloned());

        let (mut head, mut body) = self.send(request).await?.into_parts();
        if !head.status.is_success() {
            body = summarize(&body.bytes().await.unwrap_or_default(), &secrets).into();
        } else if other_listing.is_some() {
            head.extensions.insert(RawListing(body.bytes().await?));
            body = Bytes::from(EMPTY_LISTING).into();
        }
        let class = head.headers.get("x-amz-storage-class");
        if class.is_some_and(|class| class == "GLACIER" || class == "DEEP_ARCHIVE") {
            head.extensions.insert(ArchiveClass);
        }
        Ok(HttpResponse::from_parts(head, body))
    }
}

/// Creates a client without a time limit, which reaches the store as the library's client does.
fn uploader(options: &ClientOptions) -> Result<reqwest::Client, BoxError> {
    let value = |key| options.get_config_value(&key);
    let is_set = |key| {
        let value = value(key).unwrap_or_default().to_ascii_lowercase();
        matches!(value.as_str(), "1" | "true" | "on" | "yes" | "y")
    };
    let agent = value(ClientConfigKey::UserAgent).unwrap_or_else(|| "logmill".to_owned());
    let mut builder = reqwest::Client::builder()
        .user_agent(agent)
        .https_only(!is_set(ClientConfigKey::AllowHttp))
        .danger_accept_invalid_certs(is_set(ClientConfigKey::AllowInvalidCertificates));
    if is_set(ClientConfigKey::Http2Only) {
        builder = builder.http2_prior_knowledge();
    } else if is_set(ClientConfigKey::Http1Only) {
        builder = builder.http1_only();
    }
    if let Some(timeout) = value(ClientConfigKey::ConnectTimeout) {
        builder = builder.connect_timeout(humantime::parse_duration(&timeout)?);
    }

    let mut certificates = Vec::new();
    if let Some(url) = value(ClientConfigKey::ProxyUrl) {
        let excluded = value(ClientConfigKey::ProxyExcludes);
        let excluded = excluded.and_then(|hosts| reqwest::NoProxy::from_string(&hosts));
        builder = builder.proxy(reqwest::Proxy::all(url)?.no_proxy(excluded));
        if let Some(pem) = value(ClientConfigKey::ProxyCaCertificate) {
            certificates.push(reqwest::Certificate::from_pem(pem.as_bytes())?);
        }
    }
    let builder = if is_set(ClientConfigKey::NoSystemCertificates) {
        builder.tls_certs_only(certificates)
    } else {
        builder.tls_certs_merge(certificates)
    };
    Ok(builder.build()?)
}

fn pieces(bytes: Bytes) -> impl stream::Stream<Item = Result<Bytes, HttpError>> {
    let starts = (0..bytes.len()).step_by(PIECE_BYTES);
    stream::iter(starts.map(move |at| Ok(bytes.slice(at..bytes.len().min(at + PIECE_BYTES)))))
}

/// Tells the library whether it may repeat a failed upload. Also removes the URL from the error, since
/// it may have a signature.
fn classify(error: reqwest::Error) -> HttpError {
    let mut causes = std::iter::successors(error.source(), |cause| (*cause).source());
    let is_closed = causes.any(|cause| {
        cause.downcast_ref::<hyper::Error>().is_some_and(|error| {
            error.is_closed() || error.is_incomplete_message() || error.is_body_write_aborted()
        })
    });
    let kind = if error.is_connect() {
        HttpErrorKind::Connect
    } else if is_closed {
        HttpErrorKind::Request
    } else if error.is_builder() {
        HttpErrorKind::Unknown
    } else {
        HttpErrorKind::Interrupted
    };
    HttpError::new(kind, error.without_url())
}

/// The time by which all pieces of an upload that the socket has accepted should have arrived.
struct Progress(Mutex<Instant>);

impl Progress {
    fn new() -> Self {
        Self(Mutex::new(Instant::now()))
    }

    /// Notes that the socket has accepted more bytes.
    fn add(&self, bytes: usize) {
        let now = Instant::now();
        let time = TIME_PER_PIECE.mul_f64(bytes as f64 / PIECE_BYTES as f64);
        let mut arrival = self.0.lock();
        *arrival = (now.max(*arrival) + time).min(now + TIME_IN_TRANSIT_MAX);
    }

    /// Returns once nothing has been on its way for `stall_time`.
    async fn stalled(&self, stall_time: Duration) {
        let deadline = || *self.0.lock() + stall_time;
        while Instant::now() < deadline() {
            sleep_until(deadline()).await;
        }
    }
}

/// The body of an error: XML from a store, or JSON from a source of credentials.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "PascalCase")]
struct ErrorBody {
    #[serde(alias = "error")]
    code: String,
    #[serde(alias = "error_description")]
    message: String,
    /// The actual error, if the body is an envelope.
    error: Option<Box<Self>>,
}

/// Returns the code and the message in the body of an error, without the `secrets` of its request.
fn summarize(body: &[u8], secrets: &[Option<HeaderValue>]) -> String {
    let parsed = serde_json::from_slice::<ErrorBody>(body).ok();
    let parsed = parsed.or_else(|| quick_xml::de::from_reader(body).ok()).unwrap_or_default();
    let ErrorBody { code, message, .. } = parsed.error.as_deref().unwrap_or(&parsed);
    let text = format!("{code} {message}").trim().to_owned();
    let secrets = secrets.iter().flatten().filter_map(|secret| secret.to_str().ok());
    let secrets = secrets.map(|secret| secret.trim_start_matches("Bearer "));
    secrets
        .filter(|secret| !secret.is_empty())
        .fold(text, |text, secret| text.replace(secret, "***"))
}

#[cfg(test)]
mod tests {
    use axum::body::Body;
    use futures_util::StreamExt as _;
    use object_store::ObjectStoreExt as _;
    use object_store::path::Path;
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;
    use crate::connection::mock::{MockStore, environment};
    use crate::connection::{Connection, Purpose};

    const STALL_TIME: Duration = Duration::from_secs(30);

    #[tokio::test(start_paused = true)]
    async fn an_upload_stalls_only_after_its_last_piece_could_have_arrived() {
        let progress = Progress::new();
        for _ in 0..100 {
            progress.add(PIECE_BYTES);
            timeout(STALL_TIME, progress.stalled(STALL_TIME)).await.unwrap_err();
        }
        progress.add(1 << 30);
        let begin = Instant::now();
        progress.stalled(STALL_TIME).await;
        assert_eq!(begin.elapsed().as_secs(), (TIME_IN_TRANSIT_MAX + STALL_TIME).as_secs());
    }

    #[tokio::test]
    async fn a_slow_transfer_may_take_longer_than_the_timeout() {
        const STEPS: usize = 15;
        // The mock is a slow link: it waits before each step.
        let step = || async {
            timeout(Duration::from_millis(100), std::future::pending()).await.unwrap_or(())
        };
        let respond = move |request: axum::extract::Request| async move {
            let response = http::Response::builder().header("etag", "1");
            if request.method() == "GET" {
                let trickle = stream::iter(0..STEPS).then(move |_| step());
                let body = Body::from_stream(trickle.map(|()| Ok::<_, BoxError>("x")));
                return response.header(CONTENT_LENGTH, STEPS).body(body).unwrap();
            }
            let mut body = request.into_body().into_data_stream();
            for _ in 0..STEPS {
                step().await;
                body.next().await;
            }
            body.count().await;
            response.body(Body::empty()).unwrap()
        };
        let mock = MockStore::serve(axum::Router::new().fallback(respond)).await;
        let variables = [mock.environment(), environment(&[("AWS_TIMEOUT", "1s")])].concat();
        let store = Connection::new("s3://b", Purpose::Cluster, variables).unwrap().store;

        let path = Path::from("object");
        let download = async { store.get(&path).await?.bytes().await };
        let both = async { tokio::try_join!(store.put(&path, vec![0; 2 << 20].into()), download) };
        let (_, downloaded) = timeout(STALL_TIME, both).await.unwrap().unwrap();
        assert_eq!(downloaded.len(), STEPS);
    }

    #[tokio::test]
    async fn a_request_without_progress_times_out() {
        let _ = rustls::crypto::ring::default_provider().install_default();
        let silent = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let options = ClientOptions::new().with_allow_http(true);
        let service = Service::new(&options.with_timeout(Duration::from_millis(100))).unwrap();
        for bytes in [1, PIECE_BYTES + 1] {
            let request = http::Request::put(format!("http://{}", silent.local_addr().unwrap()));
            let response = service.call(request.body(vec![0; bytes].into()).unwrap());
            let error = timeout(STALL_TIME, response).await.unwrap().unwrap_err();
            assert_eq!(error.kind(), HttpErrorKind::Timeout, "{error}");
        }
    }

    #[tokio::test]
    async fn an_error_of_the_store_has_no_credentials() {
        let mock = MockStore::start(|request| {
            let token = request.headers["x-amz-security-token"].to_str().unwrap();
            let fields =
                format!("<Message>Bad {token}.</Message><Bytes>{:?}</Bytes>", token.as_bytes());
            (400, format!("<Error><Code>InvalidToken</Code>{fields}</Error>"))
        })
        .await;
        let variables = [mock.environment(), environment(&[("AWS_SESSION_TOKEN", "hunter2")])];
        let store = Connection::new("s3://b", Purpose::Cluster, variables.concat()).unwrap().store;
        let error = store.get(&Path::from("object")).await.unwrap_err().to_string();
        assert!(error.ends_with(": InvalidToken Bad ***."), "{error}");
    }

    #[test]
    fn only_the_code_and_the_message_of_an_error_are_kept() {
        for (body, expected) in [
            (
                "<ErrorResponse><Error><Code>a</Code><Message>b</Message></Error></ErrorResponse>",
                "a b",
            ),
            (r#"{"error": "a", "error_description": "b", "assertion": "c"}"#, "a b"),
            ("<html>GET /?sig=c</html>", ""),
        ] {
            assert_eq!(summarize(body.as_bytes(), &[]), expected);
        }
    }
}
