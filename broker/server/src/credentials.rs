//! The server's certificate and the accepted tokens. Both can be reloaded while the server runs.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;

use logmill_quic::transport;
use logmill_service::Service;
use quinn::Endpoint;
use tokio::sync::watch;
use tracing::error;

use crate::connection_file::{ConnectionFile, reachable};
use crate::files::{CONNECTION_FILE, DIRECTORY, IDENTITY_FILE, TOKEN_FILE};
use crate::identity::{LinkIdentity, TlsIdentity};
use crate::token::TokenSet;
use crate::{Error, Settings};

/// The certificate and the tokens, as read from their files.
pub(crate) struct Credentials {
    pub(crate) identity: TlsIdentity,
    pub(crate) tokens: TokenSet,
    /// See [`ConnectionFile::server_name`].
    server_name: Option<String>,
    /// See [`ConnectionFile::token`].
    token: Option<String>,
}

impl Credentials {
    /// Reads the credentials, creating any that are missing and not provided by the operator.
    pub(crate) fn read(settings: &Settings) -> Result<Self, Error> {
        let directory = settings.data.join(DIRECTORY);
        let (identity, server_name) = match settings.certificate() {
            None => (TlsIdentity::load_or_create(&directory.join(IDENTITY_FILE))?, None),
            Some((chain, key)) => {
                let identity = TlsIdentity::load(chain, key)?;
                let name = identity.host_name();
                let name = name.unwrap_or_else(|| reachable(settings.listen).ip().to_string());
                (identity, Some(name))
            }
        };
        let (tokens, token) = match &settings.token_file {
            None => {
                let (tokens, token) = TokenSet::load_or_create(&directory.join(TOKEN_FILE))?;
                (tokens, Some(token))
            }
            Some(path) => (TokenSet::read(path)?, None),
        };
        Ok(Self { identity, tokens, server_name, token })
    }

    /// The content of the connection file for these addresses and this data directory.
    pub(crate) fn connection_file(
        &self,
        address: SocketAddr,
        http: SocketAddr,
        listeners: Vec<(logmill_wire::Protocol, SocketAddr)>,
        data: PathBuf,
    ) -> ConnectionFile {
        ConnectionFile {
            incremental_builds: false,
            address,
            http,
            listeners,
            fingerprint: self.identity.fingerprint(),
            server_name: self.server_name.clone(),
            token: self.token.clone(),
            data,
        }
    }
}

/// Reloads the certificate and the tokens of a running server.
pub struct Reloader {
    pub(crate) settings: Settings,
    pub(crate) endpoint: Endpoint,
    pub(crate) service: Arc<Service>,
    pub(crate) connection: ConnectionFile,
    /// None for a standalone broker.
    pub(crate) link: Option<LinkIdentity>,
    /// The TLS configuration for TCP clients.
    pub(crate) tls: watch::Sender<Arc<rustls::ServerConfig>>,
}

impl Reloader {
    /// Reads the files again. New connections get the new certificate and need one of the new
    /// tokens. Open connections continue, except those whose token was removed.
    ///
    /// # Errors
    /// If a file is missing or invalid. The current credentials then stay in use.
    pub fn reload(&self) -> Result<(), Error> {
        let credentials = Credentials::read(&self.settings)?;
        let ConnectionFile { address, http, listeners, data, .. } = self.connection.clone();
        let connection = credentials.connection_file(address, http, listeners, data);
        let tcp_tls = Arc::new(credentials.identity.to_tls(None)?);
        let tls = credentials.identity.to_tls(Some(logmill_wire::ALPN))?;
        let is_loopback = self.settings.listen.ip().is_loopback();
        let config = transport::server_config(tls, is_loopback)
            .map_err(|cause| Error::create("QUIC configuration", cause))?;
        self.endpoint.set_server_config(Some(config));
        self.tls.send_replace(tcp_tls);
        self.service.set_operator_tokens(credentials.tokens.hashes);
        if let Err(error) = connection.write(&self.settings.data.join(CONNECTION_FILE)) {
            error!(%error, "failed to update the connection file; clients that use it will reject the new certificate");
        }
        Ok(())
    }
}
