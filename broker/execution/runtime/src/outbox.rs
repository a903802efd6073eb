//! Sends the outbound HTTP requests of webhooks and modules.
//!
//! A *sender* is the only worker of a [lane that leases records](crate::queues), so attempts,
//! backoff, ordering, dead letters and redrives work as in queues. A record is sent **only once it
//! is durable**, and resent until the receiver responds: at least once, always with the same
//! idempotency key. Each transmission is a *try*.
//!
//! A module's [HTTP calls](crate::calls), whose responses return to its handler, have a sender of
//! their own. It shares the limits of the sender of the module's other requests.
//!
//! Before a shutdown, the outbox [finishes](Outbox::finish) the tries in flight, so that they are
//! not repeated.

mod adaptive_rate;
mod breaker;
pub(crate) mod calls;
mod cleaning;
mod cloud_events;
pub mod decompression;
pub(crate) mod flow;
pub mod format;
mod gate;
mod masking;
pub mod module_requests;
pub mod outcome;
pub(crate) mod request_key;
pub(crate) mod sender;
pub(crate) mod signature;
pub mod webhook;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Method};
use logmill_catalog::egress::access::InvalidGrants;
use logmill_catalog::egress::url::{self, InvalidUrl};
use logmill_catalog::egress::webhook_headers::InvalidHeader;
use logmill_log::TaskFuture;
use logmill_matching::InvalidExpression;
use logmill_model::{DeploymentName, Idempotency, KeyPlace, Secret};
use logmill_state::secrets_key::{Secrets, SecretsKeyError};
use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::limits::{REQUESTS_FINISH_MAX, SEND_BYTES_PER_SECOND_MIN, SENDING_KIB_MAX};
use crate::requests::key_place::with_key_field;
use cleaning::ResponseCleaner;
use format::WebhookFormatFactory;
use gate::Hosts;
use masking::Masker;

/// The longest sleep of a sender before it reads the clock again, since that may have been
/// adjusted.
const WAIT_MAX: Duration = Duration::from_secs(1);

/// An error that the implementation of an [`HttpClient`] defines.
pub type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// The interface through which the broker sends HTTP requests. The server supplies the
/// implementation.
pub trait HttpClient: Send + Sync {
    /// Sends a request and reads its response within a timeout. Does not follow redirects.
    fn send(&self, request: HttpRequest) -> TaskFuture<'_, Result<HttpResponse, HttpError>>;

    /// Checks whether requests to this URL are allowed, judging by the URL alone. `allow_private`
    /// permits private, loopback and link-local addresses.
    ///
    /// # Errors
    /// Returns the reason why the URL is denied, and how to fix that.
    fn check(&self, url: &::url::Url, allow_private: bool) -> Result<(), BoxError>;

    /// Reads a secret from the broker's machine. `source` is `env:VARIABLE` or `file:PATH`.
    ///
    /// # Errors
    /// Returns the reason why the secret cannot be read, and how to fix that.
    fn read_secret(&self, source: &str) -> Result<Secret, BoxError>;
}

/// An HTTP request to send.
#[derive(Debug, Clone)]
pub struct HttpRequest {
    pub method: Method,
    /// The URL, without a user name or password.
    pub url: ::url::Url,
    /// The headers, excluding hop-by-hop headers.
    pub headers: HeaderMap,
    pub body: Bytes,
    /// Whether the request may go to a private, loopback or link-local address.
    pub allow_private: bool,
    /// The timeout for sending the request and reading its response.
    pub time_max: Duration,
    /// The maximum number of bytes of the response's body to read.
    pub response_bytes_max: usize,
    /// If set, one of this semaphore's permits is needed to read more than
    /// [`SMALL_BODY_BYTES`](Self::SMALL_BODY_BYTES) of the response. This bounds the memory of
    /// concurrent responses. The wait does not count toward the timeout.
    pub large_bodies: Option<Arc<Semaphore>>,
}

impl HttpRequest {
    /// The number of bytes of a response's body that are read without a permit from
    /// [`large_bodies`](Self::large_bodies).
    pub const SMALL_BODY_BYTES: usize = 128 << 10;

    /// Returns whether the request has the header in which its host reads the idempotency key.
    fn has_key(&self, place: &KeyPlace) -> bool {
        matches!(place, KeyPlace::Header(name) if self.headers.contains_key(name))
    }

    /// Sets the idempotency key by which the receiver recognizes the tries of one request. If the
    /// body has no room for it, it goes into the usual header.
    fn set_key(&mut self, place: &KeyPlace, key: &[u8]) {
        if let KeyPlace::Json(field) = place
            && let Some(body) = with_key_field(&self.body, field, &String::from_utf8_lossy(key))
        {
            self.body = body;
            return;
        }
        let name = match place {
            KeyPlace::Header(name) => name,
            KeyPlace::Json(_) | KeyPlace::Own if self.headers.contains_key(Idempotency::HEADER) => {
                return;
            }
            KeyPlace::Json(_) | KeyPlace::Own => Idempotency::HEADER,
        };
        let name = HeaderName::from_bytes(name.as_bytes()).expect("a rule is validated");
        self.headers.insert(name, HeaderValue::from_bytes(key).expect("a key is plain text"));
    }

    /// Extends the timeout by the time that the body may take on a slow link. The progress of an
    /// upload cannot be observed instead, because sockets and proxies buffer megabytes of it.
    fn allow_for_upload(&mut self) {
        self.time_max += Duration::from_secs((self.body.len() / SEND_BYTES_PER_SECOND_MIN) as u64);
    }
}

/// An HTTP response.
#[derive(Debug, Clone, Default)]
pub struct HttpResponse {
    pub status: u16,
    pub headers: HeaderMap,
    /// The body, up to the request's `response_bytes_max`.
    pub body: Bytes,
    /// Why `body` is only the start of the response's body; `None` if it is all of it.
    pub cut: Option<BodyCut>,
}

/// The reason why a response lacks a part of its body.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum BodyCut {
    /// The body is larger than the request's `response_bytes_max`.
    TooLarge,
    /// The request's time ran out while the body was being read.
    TimedOut,
    /// The receiver stopped sending before the end of the body.
    Incomplete,
    /// The body cannot be decompressed, for this reason.
    Corrupt(String),
}

/// The reason why an HTTP request got no response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HttpError {
    /// No connection was established: name resolution, connecting or the TLS handshake failed or
    /// timed out, or the address is denied. The request's content cannot be the cause.
    Unreachable(String),
    /// The receiver accepted the connection, but did not respond in time.
    TimedOut,
    /// Any other failure, such as a connection that was closed before the response.
    Failed(String),
}

/// Why the HTTP sender of a webhook or a module cannot run.
#[derive(Debug, thiserror::Error)]
pub enum SetupError {
    #[error("outbound HTTP is disabled on this broker")]
    Disabled,
    #[error(transparent)]
    Url(#[from] InvalidUrl),
    #[error(transparent)]
    Grants(#[from] InvalidGrants),
    #[error(transparent)]
    Expression(#[from] InvalidExpression),
    /// The HTTP client does not allow requests to a URL.
    #[error(transparent)]
    Denied(BoxError),
    #[error("secret {0} not readable: {1}")]
    UnreadableSecret(String, BoxError),
    /// The secret with this name and source is empty, or has only white space.
    #[error("secret {0} is empty; put its value into {1}")]
    EmptySecret(String, String),
    #[error(transparent)]
    Header(#[from] InvalidHeader),
    /// The stored secrets of this webhook cannot be decrypted.
    #[error("{1}; `logmill webhook rotate {0}` replaces the secrets of this webhook")]
    Decrypt(DeploymentName, SecretsKeyError),
    #[error("bad secret; run `logmill webhook rotate {0}`")]
    BadSecret(DeploymentName),
    #[error("this broker has no webhook format {0:?}")]
    UnknownFormat(String),
    /// The webhook's format has rejected its settings.
    #[error(transparent)]
    Format(BoxError),
    /// The deployment lacks the key from which the idempotency keys of its requests are derived.
    #[error("its key is missing; deploy it again")]
    NoKey,
    #[error("cannot tell which requests a repair has withdrawn: {0}")]
    WithdrawalsUnknown(logmill_state::Error),
}

/// The resources that all HTTP senders of a shard share.
pub struct Outbox {
    /// The HTTP client; `None` if outbound HTTP is disabled.
    client: Option<Arc<dyn HttpClient>>,
    /// Decrypts the stored secrets of webhooks.
    secrets: Secrets,
    formats: Vec<Arc<dyn WebhookFormatFactory>>,
    hosts: Hosts,
    /// Limits the total size of the records and HTTP calls that all senders are sending. Each
    /// permit stands for one KiB.
    memory: Arc<Semaphore>,
    cleaner: ResponseCleaner,
    /// Canceled once no further try may start, because the shard is about to shut down.
    closing: CancellationToken,
    /// Has a token for each try from its start until its result is durable or discarded.
    unfinished: TaskTracker,
}

impl Outbox {
    pub fn new(
        client: Option<Arc<dyn HttpClient>>,
        secrets: Secrets,
        formats: Vec<Arc<dyn WebhookFormatFactory>>,
    ) -> Self {
        let memory = Arc::new(Semaphore::new(SENDING_KIB_MAX as usize));
        Self {
            client,
            secrets,
            formats,
            hosts: Hosts::default(),
            memory,
            cleaner: ResponseCleaner::new(),
            closing: CancellationToken::new(),
            unfinished: TaskTracker::new(),
        }
    }

    /// Starts no further tries, and waits until the results of those in flight are durable, for at
    /// most [`REQUESTS_FINISH_MAX`]. The lanes must keep running meanwhile, since they commit these
    /// results.
    pub async fn finish(&self) {
        self.closing.cancel();
        self.unfinished.close();
        if timeout(REQUESTS_FINISH_MAX, self.unfinished.wait()).await.is_err() {
            let requests = self.unfinished.len();
            tracing::warn!(
                requests,
                "HTTP requests did not finish in time, and will be sent again"
            );
        }
    }

    /// Makes one try of a request. The response is decompressed, and its secrets are masked.
    async fn send(
        &self,
        client: &dyn HttpClient,
        request: HttpRequest,
        masker: &Arc<Masker>,
    ) -> Result<HttpResponse, HttpError> {
        let bytes_max = request.response_bytes_max;
        self.cleaner.clean(client.send(request).await?, bytes_max, masker).await
    }

    fn client(&self) -> Result<Arc<dyn HttpClient>, SetupError> {
        self.client.clone().ok_or(SetupError::Disabled)
    }

    /// Checks that a URL is valid, and that the HTTP client would connect to it.
    ///
    /// # Errors
    /// Fails if the URL is invalid or denied, or if outbound HTTP is disabled.
    pub fn check_url(&self, text: &str, allow_private: bool) -> Result<(), SetupError> {
        let url = url::parse(text)?;
        self.client()?.check(&url, allow_private).map_err(SetupError::Denied)
    }
}
