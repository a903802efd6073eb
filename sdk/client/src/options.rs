//! Options of a connection: the address, the trusted certificates and the token.

use std::path::{Path, PathBuf};
use std::time::Duration;

use rustls::pki_types::CertificateDer;
use rustls::pki_types::pem::PemObject;

use logmill_model::ShardId;
use logmill_wire::BrokerName;

use crate::tunnel::{TunnelOptions, is_url};
use crate::{ConnectionFile, Error, Fingerprint};

/// The default of [`ConnectOptions::connect_timeout`].
const TIMEOUT: Duration = Duration::from_secs(5);
/// The default of [`ConnectOptions::retry_for`].
const RETRY_FOR: Duration = Duration::from_secs(30);

/// The way in which a client verifies the broker's TLS certificate.
///
/// ```no_run
/// # fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use logmill_client::{ConnectOptions, Trust};
///
/// let trust = Trust::from_pem(&std::fs::read("ca.pem")?)?;
/// let options = ConnectOptions::new("broker.example.com:7460", trust, std::env::var("TOKEN")?);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
#[non_exhaustive]
pub enum Trust {
    /// Trusts only the certificate with this fingerprint. This suits the self-signed certificate
    /// that a broker creates by default.
    Fingerprint(Fingerprint),
    /// Trusts a certificate that is valid for the broker's host name, and that is either signed by
    /// one of these authorities or is itself in this list.
    Roots(Vec<CertificateDer<'static>>),
    /// Trusts certificates for the host of the address that are signed by an authority that this
    /// machine trusts.
    System,
}

impl Trust {
    /// Trusts the certificates in the contents of a PEM file, as [`Trust::Roots`].
    ///
    /// # Errors
    /// [`Error::Options`] if the contents are invalid, or have no certificate.
    pub fn from_pem(pem: &[u8]) -> Result<Self, Error> {
        let pem = logmill_model::strip_bom(pem)
            .map_err(|error| Error::Options(format!("the PEM file is {error}")))?;
        let roots = CertificateDer::pem_slice_iter(pem)
            .collect::<Result<Vec<_>, _>>()
            .map_err(|error| Error::Options(format!("invalid PEM: {error}")))?;
        if roots.is_empty() {
            return Err(Error::Options("the PEM file has no certificates".to_owned()));
        }
        Ok(Self::Roots(roots))
    }
}

/// How a client's datagrams reach a broker.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Transport {
    Udp,
    /// The tunnel on the broker's HTTP port.
    Tunnel,
    /// UDP if the broker responds to that, and otherwise the tunnel.
    UdpOrTunnel,
}

/// The address, credentials and timeouts with which a [`Client`](crate::Client) connects.
///
/// ```no_run
/// # async fn example() -> Result<(), logmill_client::Error> {
/// use logmill_client::{Client, ConnectOptions};
///
/// // LOGMILL_CONNECT, else the nearest .logmill/connection.json, else the user's runtime directory.
/// let options = ConnectOptions::discover(None)?.client_name("billing");
/// let client = Client::connect(options).await?;
/// # Ok(())
/// # }
/// ```
#[derive(Clone)]
pub struct ConnectOptions {
    /// The broker's QUIC address as `HOST:PORT`, or the URL of its HTTP port.
    pub(crate) address: String,
    pub(crate) transport: Transport,
    /// If the address was advertised by another broker, the tunnel through which that broker can be
    /// reached. It also leads to this one.
    shared_tunnel: Option<TunnelOptions>,
    /// The authorities for the certificate of an `https` URL, if `trust` is a fingerprint.
    https_trust: Trust,
    /// The name to expect in the broker's certificate, or `None` for the host of the address.
    pub(crate) server_name: Option<String>,
    pub(crate) trust: Trust,
    pub(crate) token: String,
    /// Whether the token is from an argument or the environment, and so is kept when the connection
    /// file is read again.
    pub(crate) has_own_token: bool,
    pub(crate) client_name: String,
    pub(crate) timeout: Duration,
    pub(crate) retry_for: Duration,
    /// The source of the address, such as a connection file or a flag, for error messages.
    pub(crate) origin: String,
    /// The broker's data directory, if a connection file names it.
    pub(crate) data: Option<PathBuf>,
    /// The broker's HTTP address, if a connection file has it.
    pub(crate) http: Option<String>,
    /// The connection file that the address comes from, if any. Reconnecting reads it again.
    file: Option<PathBuf>,
    /// The shard to whose owner the client connects.
    pub(crate) shard: ShardId,
    /// Whether a client has reached a broker with these options, which proves its address right.
    pub(crate) has_connected: bool,
}

impl ConnectOptions {
    /// Creates the options for the broker at `address`. That is either its QUIC address as
    /// `HOST:PORT`, or the `https://` or `http://` URL of its HTTP port.
    ///
    /// A URL needs no UDP, since it selects the *tunnel*: a WebSocket that carries the QUIC connection.
    /// With `http://`, the token is sent without encryption. With `https://`, `trust` applies to the
    /// certificate of the URL, which may be a proxy's. The broker's own certificate is then checked
    /// only if `trust` is a fingerprint, or a [server name](Self::server_name) is set.
    #[must_use]
    pub fn new(address: impl Into<String>, trust: Trust, token: impl Into<String>) -> Self {
        let address = address.into();
        Self {
            transport: if is_url(&address) { Transport::Tunnel } else { Transport::Udp },
            address,
            shared_tunnel: None,
            https_trust: Trust::System,
            server_name: None,
            trust,
            token: token.into(),
            has_own_token: false,
            client_name: concat!("logmill-client/", env!("CARGO_PKG_VERSION")).to_owned(),
            timeout: TIMEOUT,
            retry_for: RETRY_FOR,
            origin: "as given".to_owned(),
            data: None,
            http: None,
            file: None,
            shard: ShardId(0),
            has_connected: false,
        }
    }

    /// Sets the name under which the client appears in the broker's log, of at most 200 bytes.
    #[must_use]
    pub fn client_name(self, name: impl Into<String>) -> Self {
        Self { client_name: name.into(), ..self }
    }

    /// Sets the name to expect in the broker's certificate, if it differs from the host of the
    /// address, as it may behind a proxy or a forwarded port.
    #[must_use]
    pub fn server_name(self, name: impl Into<String>) -> Self {
        Self { server_name: Some(name.into()), ..self }
    }

    /// Sets the time limit for connecting, including authentication. The default is 5 s. If there
    /// is no broker at the address, connecting takes this long to fail.
    #[must_use]
    pub fn connect_timeout(self, timeout: Duration) -> Self {
        Self { timeout, ..self }
    }

    /// Trusts the authorities in a PEM file instead of the machine's. The file is ignored, with a
    /// warning, if a connection file pins the broker's self-signed certificate. Fails if a
    /// fingerprint was set explicitly, unless the file can apply to an `https` URL.
    pub(crate) fn trust_ca_file(self, path: &Path) -> Result<Self, Error> {
        let bad = |reason: String| {
            Error::Options(format!("cannot use the CA file {}: {reason}", path.display()))
        };
        let pem = std::fs::read(path).map_err(|error| bad(error.to_string()))?;
        let trust = Trust::from_pem(&pem).map_err(|error| bad(error.to_string()))?;

        let is_pinned = self.file.is_some() && self.server_name.is_none();
        if is_pinned {
            tracing::warn!(path = %path.display(), "the CA file is not used, because the connection file pins the certificate");
            return Ok(self);
        }
        if self.file.is_none() && matches!(self.trust, Trust::Fingerprint(_)) {
            if self.address.starts_with("https://") {
                return Ok(Self { https_trust: trust, ..self });
            }
            return Err(bad("a fingerprint is also set; choose one".to_owned()));
        }
        Ok(Self { trust, ..self })
    }

    /// Sets how long a request retries after a lost connection. The default is 30 s.
    ///
    /// This also applies to opening a producer or subscription, which use their own options
    /// afterward. The first connection is retried only while a cluster has no owner for the shard,
    /// not if the broker is unreachable.
    #[must_use]
    pub fn retry_for(self, limit: Duration) -> Self {
        Self { retry_for: limit, ..self }
    }

    /// Returns the broker's address, as `HOST:PORT` or as a URL.
    #[must_use]
    pub fn address(&self) -> &str {
        &self.address
    }

    /// Returns the broker's data directory, if the connection file names it. The directory is on
    /// this machine only if the broker is.
    #[must_use]
    pub fn data(&self) -> Option<&Path> {
        self.data.as_deref()
    }

    /// Returns the connection file that the address comes from, if any.
    #[must_use]
    pub fn file(&self) -> Option<&Path> {
        self.file.as_deref()
    }

    /// Returns a link that signs in to the broker's web console, or `None` if neither a URL nor a
    /// connection file has given the broker's HTTP address. The token is in the URL fragment, which
    /// browsers do not send.
    #[must_use]
    pub fn console_link(&self) -> Option<String> {
        let base = match (&self.http, &self.server_name) {
            _ if is_url(&self.address) => self.address.trim_end_matches('/').to_owned(),
            (Some(http), Some(name)) => format!("https://{name}:{}", http.rsplit(':').next()?),
            // A browser would not trust the self-signed certificate, and loopback needs no TLS.
            (http, _) => format!("http://{}", http.as_ref()?),
        };
        Some(match self.token.as_str() {
            "" => format!("{base}/"),
            token => format!("{base}/sign-in#{token}"),
        })
    }

    /// Returns these options with the current contents of their connection file, since a restarted
    /// broker may have another address, certificate or token. Without a readable file, returns them
    /// unchanged.
    pub(crate) fn reloaded(&self) -> Self {
        let Some(Ok(file)) = self.file.as_deref().map(ConnectionFile::load) else {
            return self.clone();
        };
        let trust = match &self.trust {
            Trust::Roots(_) if file.server_name.is_some() => self.trust.clone(),
            _ => file.trust(),
        };
        let token = match file.token {
            Some(token) if !self.has_own_token => token,
            _ => self.token.clone(),
        };
        let ConnectionFile { address, server_name, http, .. } = file;
        Self { address, server_name, http, trust, token, ..self.clone() }
    }

    /// Returns the tunnel through which the broker can be reached, or `None` if only its QUIC
    /// address is known.
    pub(crate) fn tunnel(&self) -> Option<TunnelOptions> {
        if let Some(shared) = &self.shared_tunnel {
            return Some(shared.clone());
        }
        if is_url(&self.address) {
            return Some(self.tunnel_at_url());
        }

        // The HTTP port has the same certificate. The user has not asked for a tunnel, so the token
        // is sent only after that certificate is verified.
        Some(TunnelOptions {
            url: format!("https://{}", self.http.as_ref()?),
            trust: vec![self.trust.clone()],
            server_name: self.server_name.clone(),
            broker: None,
            trusts_announced_certificate: false,
        })
    }

    fn tunnel_at_url(&self) -> TunnelOptions {
        let mut trust = vec![self.trust.clone()];
        let applies_to_broker = match self.trust {
            Trust::Fingerprint(_) => {
                // The URL is served by the pinned broker itself, or by a proxy.
                trust.push(self.https_trust.clone());
                true
            }
            // Without an outer certificate, the authorities can only be meant for the broker's.
            Trust::Roots(_) => self.server_name.is_some() || self.address.starts_with("http://"),
            Trust::System => self.server_name.is_some(),
        };
        TunnelOptions {
            url: self.address.clone(),
            trust,
            server_name: None,
            broker: None,
            trusts_announced_certificate: !applies_to_broker,
        }
    }

    /// Returns the error for an attempt to connect that has failed for a `reason` that may pass.
    pub(crate) fn connect_failed(&self, reason: String) -> Error {
        let (address, origin) = (self.address.clone(), self.origin.clone());
        Error::Connect { address, origin, reason, is_rejected: false }
    }

    /// Returns a copy of these options for connecting to another broker, which the cluster has
    /// advertised.
    pub(crate) fn at(&self, broker: &BrokerName) -> Self {
        let trust = match (&self.trust, broker.fingerprint.parse()) {
            (Trust::Fingerprint(_), Ok(fingerprint)) => Trust::Fingerprint(fingerprint),
            (trust, _) => trust.clone(),
        };
        let address = broker.address.clone();
        let origin = "advertised by another broker".to_owned();
        let shared_tunnel =
            self.tunnel().map(|tunnel| TunnelOptions { broker: Some(address.clone()), ..tunnel });
        Self {
            address,
            shared_tunnel,
            server_name: None,
            trust,
            origin,
            file: None,
            ..self.clone()
        }
    }

    /// Returns the pinned fingerprint of the broker's certificate, or `None` if the options trust
    /// authorities instead.
    pub(crate) fn fingerprint(&self) -> Option<String> {
        if let Trust::Fingerprint(pinned) = &self.trust { Some(pinned.to_string()) } else { None }
    }

    /// Sets the source of the address, such as a connection file or a flag, for error messages.
    pub(crate) fn origin(self, origin: impl Into<String>) -> Self {
        Self { origin: origin.into(), ..self }
    }
}

impl From<ConnectionFile> for ConnectOptions {
    /// Creates the options for the broker of a connection file. The token is empty if the file has
    /// none. If the broker does not respond over UDP within 1.5 s, the client also tries the tunnel on
    /// its HTTP port, with TLS, and then keeps using whichever has worked.
    fn from(file: ConnectionFile) -> Self {
        let trust = file.trust();
        let ConnectionFile { address, token, server_name, http, data, path, .. } = file;
        let options = Self::new(address, trust, token.unwrap_or_default()).origin(&path);
        let transport = Transport::UdpOrTunnel;
        Self { transport, server_name, http, data, file: Some(path.into()), ..options }
    }
}

impl std::fmt::Debug for ConnectOptions {
    /// Omits the token, which is a secret.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("ConnectOptions")
            .field("address", &self.address)
            .field("server_name", &self.server_name)
            .field("trust", &self.trust)
            .field("client_name", &self.client_name)
            .field("timeout", &self.timeout)
            .field("origin", &self.origin)
            .field("data", &self.data)
            .finish_non_exhaustive()
    }
}
