//! The server's certificate and the accepted tokens. Both can be reloaded while the server runs.
//!
//! An operator reloads both with a signal. The certificate's files are also polled, because the tools
//! that renew them often cannot signal the broker. The token file is not: if it were read while half
//! written, the connections of the missing tokens would be closed.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use logmill_engine::Cluster;
use logmill_model::Timestamp;
use logmill_quic::transport;
use logmill_service::Service;
use logmill_task::{TaskError, blocking_caught};
use metrics::gauge;
use parking_lot::Mutex;
use quinn::Endpoint;
use tokio::sync::watch;
use tracing::{error, info, warn};

use crate::connection_file::{ConnectionFile, reachable};
use crate::files::{CONNECTION_FILE, DIRECTORY, IDENTITY_FILE, TOKEN_FILE};
use crate::identity::{LinkIdentity, TlsIdentity};
use crate::token::TokenSet;
use crate::{Error, Settings};

/// How often the certificate's files are read.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// How often a lasting problem with the certificate is logged again.
const REMINDER_INTERVAL: Duration = Duration::from_secs(3600);

/// The server's certificate and operator tokens, as read from their files.
pub(crate) struct Credentials {
    pub(crate) identity: TlsIdentity,
    pub(crate) tokens: TokenSet,
    /// The secret of the operator token that the server created, or `None` if the operator provides
    /// the tokens.
    token: Option<String>,
}

impl Credentials {
    /// Reads the credentials, creating any that are missing and not provided by the operator.
    pub(crate) fn read(settings: &Settings) -> Result<Self, Error> {
        let identity = read_identity(settings)?;
        let (tokens, token) = read_tokens(settings)?;
        Ok(Self { identity, tokens, token })
    }

    /// The content of the connection file for these addresses and this data directory.
    pub(crate) fn connection_file(
        &self,
        settings: &Settings,
        address: SocketAddr,
        http: SocketAddr,
        listeners: Vec<(logmill_wire::Protocol, SocketAddr)>,
        data: PathBuf,
    ) -> ConnectionFile {
        let server_name = settings.certificate().map(|_| {
            self.identity.host_name().unwrap_or_else(|| reachable(settings.listen).ip().to_string())
        });

        ConnectionFile {
            address,
            http,
            listeners,
            fingerprint: self.identity.fingerprint(),
            server_name,
            token: self.token.clone(),
            data,
        }
    }
}

fn read_identity(settings: &Settings) -> Result<TlsIdentity, Error> {
    match settings.certificate() {
        None => TlsIdentity::load_or_create(&settings.data.join(DIRECTORY).join(IDENTITY_FILE)),
        Some((chain, key)) => TlsIdentity::load(chain, key),
    }
}

/// Returns the accepted tokens, and the token itself if the broker has created it.
fn read_tokens(settings: &Settings) -> Result<(TokenSet, Option<String>), Error> {
    match &settings.token_file {
        None => {
            let path = settings.data.join(DIRECTORY).join(TOKEN_FILE);
            let (tokens, token) = TokenSet::load_or_create(&path)?;
            Ok((tokens, Some(token)))
        }
        Some(path) => Ok((TokenSet::read(path)?, None)),
    }
}

/// A handle that reloads the certificate and the operator tokens of a running server.
pub struct Reloader {
    pub(crate) settings: Settings,
    pub(crate) endpoint: Endpoint,
    pub(crate) service: Arc<Service>,
    pub(crate) connection: ConnectionFile,
    /// This process's credentials for connections between brokers, or `None` for a standalone
    /// broker.
    pub(crate) link: Option<LinkIdentity>,
    pub(crate) cluster: Option<Arc<dyn Cluster>>,
    /// The credentials in use. The lock also serializes reloads.
    pub(crate) current: Mutex<Credentials>,
    /// The TLS configuration for TCP clients.
    pub(crate) tls: watch::Sender<Arc<rustls::ServerConfig>>,
    /// The fingerprint of the certificate in use, which is announced to clients in a tunnel.
    pub(crate) fingerprint: watch::Sender<String>,
}

impl Reloader {
    /// Reads the certificate and token files again. New connections get the new certificate, and
    /// need one of the new tokens. Open connections continue, except those whose token was removed.
    ///
    /// # Errors
    /// If a file is missing or invalid, or would replace a valid certificate with one that clients
    /// reject. That file's earlier content then stays in use. The other files are still applied, so
    /// that a failed renewal cannot keep a token from being revoked.
    pub fn reload(&self) -> Result<(), Error> {
        let tokens = self.reload_tokens();
        let certificate = self.reload_certificate();
        tokens.and(certificate)
    }

    fn reload_tokens(&self) -> Result<(), Error> {
        let mut current = self.current.lock();
        (current.tokens, current.token) = read_tokens(&self.settings)?;
        self.service.set_operator_tokens(current.tokens.tokens.clone());
        self.publish(&current);
        Ok(())
    }

    fn reload_certificate(&self) -> Result<(), Error> {
        let mut current = self.current.lock();
        let identity = read_identity(&self.settings)?;
        if identity.has_chain_of(&current.identity) {
            return Ok(());
        }
        let now = system_time();
        if let Some(problem) = identity.validity.problem(now)
            && current.identity.validity.problem(now).is_none()
            && let Some((chain, _)) = self.settings.certificate()
        {
            return Err(Error::content(chain, format!("has a certificate that {problem}")));
        }

        let tcp_tls = Arc::new(identity.to_tls(None)?);
        let tls = identity.to_tls(Some(logmill_wire::ALPN))?;
        let is_loopback = self.settings.listen.ip().is_loopback();
        let config = transport::server_config(tls, is_loopback)
            .map_err(|cause| Error::create("QUIC configuration", cause))?;
        self.endpoint.set_server_config(Some(config));
        self.tls.send_replace(tcp_tls);
        self.fingerprint.send_replace(identity.fingerprint());
        current.identity = identity;
        self.publish(&current);
        info!(expires = current.identity.validity.not_after.to_rfc3339(), "certificate renewed");
        Ok(())
    }

    /// Publishes reloaded credentials to clients: rewrites `connection.json` and, in a cluster,
    /// updates the certificate fingerprint that this broker advertises.
    fn publish(&self, credentials: &Credentials) {
        let ConnectionFile { address, http, listeners, data, .. } = self.connection.clone();
        let connection =
            credentials.connection_file(&self.settings, address, http, listeners, data);
        if let Err(error) = connection.write(&self.settings.data.join(CONNECTION_FILE)) {
            error!(%error, "failed to update the connection file; clients that use it will reject the new certificate");
        }
        if let Some(cluster) = &self.cluster {
            cluster.set_fingerprint(connection.fingerprint);
        }
    }

    /// Loads the operator's certificate whenever it is renewed, and reports its problems. Never returns.
    pub(crate) async fn watch_certificate(self: Arc<Self>) {
        let mut expiry_reminder = Reminder::default();
        let mut failure_reminder = Reminder::default();
        let mut previous_failure = None;
        loop {
            self.report_expiry(&mut expiry_reminder);
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.settings.certificate().is_none() {
                continue;
            }

            let reloader = Arc::clone(&self);
            let reload = move || reloader.reload_certificate();
            let failure = match blocking_caught("certificate watch", reload).await {
                Ok(reloaded) => reloaded.err().map(|error| error.to_string()),
                Err(TaskError::Canceled(_)) => return,
                Err(panicked) => Some(panicked.to_string()),
            };
            // A renewal writes two files, so a single poll may find that they do not match yet.
            if let Some(text) = &failure
                && failure == previous_failure
                && failure_reminder.is_due(text)
            {
                error!("failed to renew the certificate: {text}; the old one stays in use");
            }
            previous_failure = failure;
        }
    }

    /// Updates the metric of the certificate's expiry, and logs if the certificate is invalid or
    /// expires soon.
    fn report_expiry(&self, reminder: &mut Reminder) {
        let validity = self.current.lock().identity.validity;
        let expiry_seconds = (validity.not_after.0 / 1000) as f64;
        gauge!("logmill_certificate_expiry_timestamp_seconds").set(expiry_seconds);

        let now = system_time();
        let expiry = validity.not_after.to_rfc3339();
        if let Some(problem) = validity.problem(now) {
            if reminder.is_due(&problem) {
                error!("the certificate {problem}, so clients reject it; renew it");
            }
        } else if validity.expires_soon(now) && reminder.is_due(&expiry) {
            warn!("the certificate expires at {expiry}; renew it");
        }
    }
}

#[expect(
    clippy::disallowed_methods,
    reason = "clients check a certificate against the system clock"
)]
fn system_time() -> Timestamp {
    Timestamp(SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64)
}

/// Limits how often a lasting problem is logged.
#[derive(Default)]
struct Reminder {
    /// The problem that was logged last, and when.
    last: Option<(String, Instant)>,
}

impl Reminder {
    /// Whether to log `problem` now: it is new, or was last logged a [`REMINDER_INTERVAL`] ago.
    fn is_due(&mut self, problem: &str) -> bool {
        if let Some((last, logged)) = &self.last
            && last == problem
            && logged.elapsed() < REMINDER_INTERVAL
        {
            return false;
        }
        self.last = Some((problem.to_owned(), Instant::now()));
        true
    }
}
