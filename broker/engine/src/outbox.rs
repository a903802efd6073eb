//! Sends HTTP requests out of the broker.
//!
//! A [sender](sender) is the only worker of a [leased lane](crate::queues): attempts, waits, order, dead
//! letters and redrives are those of queues. A record is sent **only once it is durable**, and again until
//! the receiver has answered: at least once, each time with the same idempotency key.

pub(crate) mod access;
mod breaker;
pub(crate) mod gate;
pub(crate) mod module_requests;
mod outcome;
pub(crate) mod request_key;
pub(crate) mod selection;
pub(crate) mod sender;
pub(crate) mod signature;
pub(crate) mod url;
pub(crate) mod webhook;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::{HeaderMap, Method};
use logmill_log::TaskFuture;
use logmill_model::Secret;
use tokio::sync::Semaphore;

use crate::limits::SENDING_KIB_MAX;
use crate::secrets_key::{SecretsKey, SecretsKeyError};
use gate::Hosts;

/// The network, as far as the engine knows it.
pub trait HttpClient: Send + Sync {
    /// Sends one request and reads its answer, both within a time limit. Follows no redirect.
    fn send(&self, request: HttpRequest) -> TaskFuture<'_, Result<HttpResponse, HttpError>>;

    /// Checks whether a request to this URL may ever be sent, as far as the URL alone says that.
    ///
    /// # Errors
    /// Why not, and what to do.
    fn check(&self, url: &::url::Url, allow_private: bool) -> Result<(), String>;

    /// Reads a secret of the machine: `env:VARIABLE` or `file:PATH`.
    ///
    /// # Errors
    /// Why it can't be read, and what to do.
    fn read_secret(&self, source: &str) -> Result<Secret, String>;
}

/// A request to send.
#[derive(Debug, Clone)]
pub struct HttpRequest {
    /// The method.
    pub method: Method,
    /// The URL, without a user name or password.
    pub url: ::url::Url,
    /// The headers, without those that belong to a connection.
    pub headers: HeaderMap,
    /// The body.
    pub body: Bytes,
    /// Whether it may go to a private, loopback or link-local address.
    pub allow_private: bool,
    /// How long it may take, with its answer.
    pub time_max: Duration,
    /// How much of the answer's body is of interest, in bytes.
    pub answer_bytes_max: usize,
}

/// An answer.
#[derive(Debug, Clone, Default)]
pub struct HttpResponse {
    /// The status.
    pub status: u16,
    /// The headers.
    pub headers: HeaderMap,
    /// The beginning of the body.
    pub body: Bytes,
    /// Whether the body was longer, or broke off.
    pub is_cut: bool,
}

/// Why there is no answer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HttpError {
    /// The receiver did not answer in time.
    TimedOut,
    /// Another reason.
    Failed(String),
}

/// What all senders share.
pub(crate) struct Outbox {
    client: Option<Arc<dyn HttpClient>>,
    secrets_key: Option<Arc<SecretsKey>>,
    pub(super) hosts: Hosts,
    /// A permit for each KiB of records that are being sent.
    pub(super) memory: Arc<Semaphore>,
}

impl Outbox {
    pub(crate) fn new(
        client: Option<Arc<dyn HttpClient>>,
        secrets_key: Option<Arc<SecretsKey>>,
    ) -> Self {
        let memory = Arc::new(Semaphore::new(SENDING_KIB_MAX as usize));
        Self { client, secrets_key, hosts: Hosts::default(), memory }
    }

    pub(super) fn client(&self) -> Result<Arc<dyn HttpClient>, String> {
        self.client.clone().ok_or_else(|| "this broker sends no HTTP requests".to_owned())
    }

    pub(super) fn secrets_key(&self) -> Result<&SecretsKey, SecretsKeyError> {
        self.secrets_key.as_deref().ok_or(SecretsKeyError::Missing)
    }
}
