//! The *tunnel*: a WebSocket on a broker's HTTP port that carries QUIC datagrams where UDP is not
//! available. QUIC is unchanged inside it, including its own TLS and authentication.
//!
//! So there can be two certificates. The *outer* one belongs to whoever serves the URL, such as a
//! proxy, and protects the token that opens the tunnel. The *inner* one is the broker's.

#[cfg(feature = "tunnel")]
mod socket;
#[cfg(feature = "tunnel")]
mod websocket;

use crate::transport::Path;
use crate::{Fingerprint, Trust};
#[cfg(feature = "tunnel")]
pub(crate) use websocket::open;

/// Where a tunnel is opened, and how the outer certificate is verified.
#[derive(Debug, Clone)]
#[cfg_attr(not(feature = "tunnel"), expect(dead_code, reason = "no tunnel is opened"))]
pub(crate) struct TunnelOptions {
    /// The `http://` or `https://` URL of the broker's HTTP port, or of a proxy in front of it.
    pub(crate) url: String,
    /// The ways to verify the outer certificate, of which one must succeed.
    pub(crate) trust: Vec<Trust>,
    /// The name to expect in the outer certificate, or `None` for the host of the URL.
    pub(crate) server_name: Option<String>,
    /// The advertised address of the broker that the tunnel must lead to, or `None` for whichever
    /// serves the URL.
    pub(crate) broker: Option<String>,
    /// Whether the inner certificate is the one that the response to the upgrade names. This applies
    /// if the user has not said which to expect. Whoever sends that response already has the token.
    pub(crate) trusts_announced_certificate: bool,
}

/// An open tunnel.
pub(crate) struct Tunnel {
    pub(crate) path: Path,
    /// The fingerprint of the inner certificate, according to the response to the upgrade.
    pub(crate) announced: Option<Fingerprint>,
}

/// Returns whether an address is a URL, which selects the tunnel.
pub(crate) fn is_url(address: &str) -> bool {
    address.starts_with("http://") || address.starts_with("https://")
}

/// Fails, since this build has no tunnel.
#[cfg(not(feature = "tunnel"))]
pub(crate) async fn open(
    _: &crate::ConnectOptions,
    _: &TunnelOptions,
) -> Result<Tunnel, crate::Error> {
    Err(crate::Error::Options("logmill-client was built without the feature `tunnel`".to_owned()))
}
