//! A QUIC endpoint with the broker's transport settings but no broker, so that a benchmark can
//! measure the network alone. **It authenticates no client and serves nothing.**

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};

use quinn::{Connection, Endpoint};
use tokio::sync::OwnedSemaphorePermit;

use crate::identity::TlsIdentity;
use crate::{Error, Settings};
use logmill_quic::transport::{self, WindowBudget};

/// A QUIC endpoint on loopback that has a broker's transport settings, and only accepts
/// connections.
pub struct RawEndpoint {
    endpoint: Endpoint,
    address: SocketAddr,
    fingerprint: String,
    windows: WindowBudget,
}

/// A connection with the flow-control windows that an authenticated client would get.
pub struct RawConnection {
    /// The underlying QUIC connection.
    pub quic: Connection,
    _window: Option<OwnedSemaphorePermit>,
}

impl RawEndpoint {
    /// Opens an endpoint on a free port, with the settings of a broker.
    ///
    /// # Errors
    /// [`Error::Listen`], [`Error::Create`], [`Error::Tls`].
    pub fn on_loopback(settings: &Settings) -> Result<Self, Error> {
        let wanted = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        let listen_error = |cause| Error::Listen { address: wanted, cause };
        let socket = UdpSocket::bind(wanted).map_err(listen_error)?;
        let address = socket.local_addr().map_err(listen_error)?;
        let identity = TlsIdentity::temporary()?;
        let fingerprint = identity.fingerprint();
        let secret = identity.derive_secret(b"raw");
        let tls = identity.to_tls(Some(logmill_wire::ALPN))?;
        Ok(Self {
            endpoint: transport::endpoint(tls, &secret, socket, address).map_err(listen_error)?,
            address,
            fingerprint,
            windows: WindowBudget::new(settings.half_memory()),
        })
    }

    /// The address that the endpoint listens on.
    #[must_use]
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The SHA-256 of the endpoint's self-signed certificate, in hexadecimal.
    #[must_use]
    pub fn fingerprint(&self) -> &str {
        &self.fingerprint
    }

    /// Accepts the next connection. Returns `None` if its handshake fails or the endpoint is
    /// closed.
    pub async fn accept(&self) -> Option<RawConnection> {
        let quic = self.endpoint.accept().await?.await.ok()?;
        let (_size, permit) = self.windows.widen(&quic);
        Some(RawConnection { quic, _window: permit })
    }
}
