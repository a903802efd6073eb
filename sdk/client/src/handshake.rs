//! Completes the QUIC handshake with a broker, over UDP or through a [tunnel].

use std::net::SocketAddr;
use std::pin::pin;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use quinn::{Connection, ConnectionError, TransportErrorCode};
use rustls::AlertDescription;
use tokio::time::{sleep, timeout};

use crate::options::Transport;
use crate::tls::{self, Mismatch, MismatchSlot};
use crate::transport::{self, Path};
use crate::tunnel::{self, Tunnel, TunnelOptions};
use crate::{ConnectOptions, Error, Trust};

/// How long to wait for a broker's first response when reconnecting. After that, a new handshake
/// finds the broker sooner than waiting would, because QUIC doubles its retransmission interval.
pub(crate) const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_millis(1500);
/// The delay between the handshakes with successive addresses of one host (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// How long UDP may be silent before a client with a connection file also tries the tunnel.
const FALLBACK_DELAY: Duration = Duration::from_millis(1500);

/// A connection whose handshake is complete, and that has not been used yet.
pub(crate) struct Connected {
    pub(crate) path: Path,
    pub(crate) connection: Connection,
}

/// Completes the TLS handshake with the broker, within the connect timeout. Its first response must
/// arrive within `response_timeout`.
pub(crate) async fn handshake(
    options: &ConnectOptions,
    response_timeout: Duration,
) -> Result<Connected, Error> {
    let patience = Patience { response: response_timeout, total: options.timeout };
    match (options.transport, options.tunnel()) {
        (Transport::Tunnel, Some(tunnel)) => through_tunnel(options, &tunnel, patience).await,
        (Transport::UdpOrTunnel, Some(tunnel)) => with_fallback(options, &tunnel, patience).await,
        _ => over_udp(options, patience).await,
    }
}

/// The time limits of a handshake.
#[derive(Clone, Copy)]
struct Patience {
    /// The limit for the broker's first response on a path.
    response: Duration,
    /// The limit for the whole handshake.
    total: Duration,
}

/// Tries UDP, and after [`FALLBACK_DELAY`] also the tunnel. Any rejection over UDP is final.
async fn with_fallback(
    options: &ConnectOptions,
    tunnel: &TunnelOptions,
    patience: Patience,
) -> Result<Connected, Error> {
    if patience.total <= FALLBACK_DELAY {
        return over_udp(options, patience).await;
    }
    let mut first = Box::pin(over_udp(options, patience));
    let early_failure = match timeout(FALLBACK_DELAY, &mut first).await {
        Ok(Err(error)) if error.is_retryable() => Some(error),
        Ok(result) => return result,
        Err(_) => None,
    };

    // The broker may only just have started. QUIC now retransmits so rarely that the tunnel would
    // win, so a second handshake over UDP begins together with it.
    let rest = Patience { total: patience.total - FALLBACK_DELAY, ..patience };
    let udp = async {
        if let Some(error) = early_failure {
            return Err(error);
        }
        tokio::select! {
            result = first => result,
            Ok(connected) = Box::pin(over_udp(options, rest)) => Ok(connected),
        }
    };
    first_to_connect(options, udp, Box::pin(through_tunnel(options, tunnel, rest))).await
}

/// Runs the handshakes over UDP and through the tunnel concurrently. The failure of one is final only
/// if it comes from the broker. If neither reaches the broker, the error has both reasons.
async fn first_to_connect(
    options: &ConnectOptions,
    udp: impl Future<Output = Result<Connected, Error>>,
    tunnel: impl Future<Output = Result<Connected, Error>>,
) -> Result<Connected, Error> {
    let (mut udp, mut tunnel) = (pin!(udp), pin!(tunnel));
    let (udp_error, tunnel_result) = tokio::select! {
        biased;
        udp_result = &mut udp => match udp_result {
            Err(udp_error) if udp_error.is_retryable() => (udp_error, tunnel.await),
            decided => return decided,
        },
        tunnel_result = &mut tunnel => match tunnel_result {
            Err(Error::Connect { .. }) => match udp.await {
                Err(udp_error) if udp_error.is_retryable() => (udp_error, tunnel_result),
                decided => return decided,
            },
            decided => return decided,
        },
    };

    match (udp_error, tunnel_result) {
        (
            Error::Connect { reason: over_udp, .. },
            Err(Error::Connect { reason: in_tunnel, .. }),
        ) => {
            Err(options
                .connect_failed(format!("{over_udp} (its HTTP port failed too: {in_tunnel})")))
        }
        (_, tunnel_result) => tunnel_result,
    }
}

/// Opens a tunnel, and completes the handshake in it.
async fn through_tunnel(
    options: &ConnectOptions,
    tunnel: &TunnelOptions,
    patience: Patience,
) -> Result<Connected, Error> {
    let no_response = |within: Duration| {
        let (seconds, url) = (within.as_secs_f32(), &tunnel.url);
        options.connect_failed(format!("no response within {seconds} s through a tunnel at {url}"))
    };
    let connecting = async {
        let Tunnel { path, announced } = Box::pin(tunnel::open(options, tunnel)).await?;
        let mut inner = options.clone();
        if tunnel.trusts_announced_certificate
            && let Some(announced) = announced
        {
            inner.trust = Trust::Fingerprint(announced);
        }

        match on_path(&inner, path, patience.response).await {
            Ok(Some(connected)) => Ok(connected),
            Ok(None) => Err(no_response(patience.response)),
            Err(Error::Fingerprint { .. }) if tunnel.trusts_announced_certificate => Err(options
                .connect_failed("its certificate has just changed; connect again".to_owned())),
            Err(error) => Err(error),
        }
    };
    timeout(patience.total, connecting).await.unwrap_or_else(|_| Err(no_response(patience.total)))
}

/// Completes the handshake with any address of the broker's host.
async fn over_udp(options: &ConnectOptions, patience: Patience) -> Result<Connected, Error> {
    let connecting = async {
        let found = tokio::net::lookup_host(&options.address).await;
        let found = found.map_err(|error| options.connect_failed(error.to_string()))?;
        race(options, in_order_of_attempts(found.collect()), patience.response).await
    };
    let result = timeout(patience.total, connecting).await;
    result.unwrap_or_else(|_| Err(no_response_over_udp(options, patience.total)))
}

fn no_response_over_udp(options: &ConnectOptions, within: Duration) -> Error {
    let seconds = within.as_secs_f32();
    let mut reason = format!("no response within {seconds} s over UDP; is it running?");
    if options.tunnel().is_none() {
        reason.push_str(" If UDP is blocked, connect to the URL of its HTTP port instead");
    }
    options.connect_failed(reason)
}

/// Starts a handshake with each address at short intervals, and returns the first to succeed, as in
/// [Happy Eyeballs](https://www.rfc-editor.org/rfc/rfc8305).
async fn race(
    options: &ConnectOptions,
    addresses: Vec<SocketAddr>,
    response_timeout: Duration,
) -> Result<Connected, Error> {
    let mut attempts = FuturesUnordered::new();
    for (position, remote) in (0..).zip(addresses) {
        attempts.push(async move {
            if position > 0 {
                sleep(ATTEMPT_DELAY * position).await;
            }
            let path = Path::udp(remote).map_err(|error| {
                options.connect_failed(format!("cannot open a UDP socket: {error}"))
            })?;
            let connected = on_path(options, path, response_timeout).await?;
            connected.ok_or_else(|| no_response_over_udp(options, response_timeout))
        });
    }

    let mut failure = options.connect_failed("the host name has no address".to_owned());
    let mut wait = Duration::MAX;
    while let Ok(Some(attempt)) = timeout(wait, attempts.next()).await {
        match attempt {
            Ok(connected) => return Ok(connected),
            // A rejection explains more than the silence of another address.
            Err(error) if failure.is_retryable() => failure = error,
            Err(_) => {}
        }
        // After a rejection, the remaining addresses only get a short time.
        if !failure.is_retryable() {
            wait = FIRST_RESPONSE_TIMEOUT;
        }
    }
    Err(failure)
}

/// Completes the handshake on one path. Returns `None` if the broker does not respond in time.
async fn on_path(
    options: &ConnectOptions,
    path: Path,
    response_timeout: Duration,
) -> Result<Option<Connected>, Error> {
    let mismatch = MismatchSlot::default();
    let tls = tls::client_config(&options.trust, &mismatch)?;
    let config = transport::client_config(tls, path.kind)?;
    let name = options.server_name.as_deref().unwrap_or_else(|| host_of(&options.address));
    let mut connecting = path
        .endpoint
        .connect_with(config, path.remote, name)
        .map_err(|error| options.connect_failed(error.to_string()))?;

    let completing = async {
        // The broker's handshake data, or its rejection, comes with the connection.
        if timeout(response_timeout, connecting.handshake_data()).await.is_err() {
            return None;
        }
        Some(connecting.await)
    };
    let completed = tokio::select! {
        biased;
        completed = completing => completed,
        _ = path.lost.wait() => return Err(options.connect_failed("the tunnel was closed".to_owned())),
    };
    match completed {
        Some(Ok(connection)) => Ok(Some(Connected { path, connection })),
        Some(Err(error)) => Err(handshake_failed(options, &mismatch, &error)),
        None => Ok(None),
    }
}

/// Orders a host's addresses for connecting: IPv4 loopback first, then alternating between IPv6 and
/// IPv4, and otherwise in the resolver's order (RFC 8305, section 4).
fn in_order_of_attempts(mut addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    // `localhost` often resolves to ::1 first, but brokers listen on 127.0.0.1 by default.
    addresses.sort_by_key(|address| !(address.is_ipv4() && address.ip().is_loopback()));
    for index in 1..addresses.len() {
        let follows_ipv4 = addresses[index - 1].is_ipv4();
        let rest = &mut addresses[index..];
        if let Some(other_family) = rest.iter().position(|next| next.is_ipv4() != follows_ipv4) {
            rest[..=other_family].rotate_right(1);
        }
    }
    addresses
}

/// Returns the host of `HOST:PORT` or of a URL, without the brackets of an IPv6 address.
pub(crate) fn host_of(address: &str) -> &str {
    let without_scheme = address.split_once("://").map_or(address, |(_, rest)| rest);
    let authority = without_scheme.split('/').next().unwrap_or_default();
    let host = match authority.rsplit_once(':') {
        Some((host, port)) if !port.ends_with(']') => host,
        _ => authority,
    };
    host.trim_matches(['[', ']'])
}

/// Converts the failure of a QUIC handshake into an error with advice. `mismatch` has the
/// fingerprints if the cause was a certificate other than the pinned one.
fn handshake_failed(
    options: &ConnectOptions,
    mismatch: &MismatchSlot,
    error: &ConnectionError,
) -> Error {
    if let Some(&Mismatch { expected, found }) = mismatch.get() {
        if options.server_name.is_none() {
            return Error::Fingerprint { address: options.address.clone(), expected, found };
        }
        // An operator's certificate may have been renewed since the file was read.
        let reason =
            format!("its certificate changed to {found}, expected {expected}; connect again");
        return options.connect_failed(reason);
    }

    let reason = match error {
        ConnectionError::TransportError(error)
            if !matches!(options.trust, Trust::Fingerprint(_))
                && is_unknown_authority(error.code) =>
        {
            let hint = "specify the certificate authority with --ca FILE or LOGMILL_CA; for the broker's self-signed certificate, connect with its connection.json or set LOGMILL_FINGERPRINT";
            format!("{}; {hint}", error.reason)
        }
        error => error.to_string(),
    };

    // TLS alerts are transport errors from 0x100 on.
    let is_alert = |code| (0x100..0x200).contains(&u64::from(code));
    // The broker responds but is incompatible: by its certificate, or its protocol version.
    let is_rejected = match error {
        ConnectionError::VersionMismatch => true,
        ConnectionError::TransportError(error) => is_alert(error.code),
        ConnectionError::ConnectionClosed(close) => is_alert(close.error_code),
        _ => false,
    };
    let ConnectOptions { address, origin, .. } = options.clone();
    Error::Connect { address, origin, reason, is_rejected }
}

/// Returns whether a TLS alert rejects a certificate because of its issuer: an unknown authority, a
/// different authority with a known name, or the certificate itself.
fn is_unknown_authority(code: TransportErrorCode) -> bool {
    [
        AlertDescription::UnknownCA,
        AlertDescription::DecryptError,
        AlertDescription::CertificateUnknown,
    ]
    .into_iter()
    .any(|alert| code == TransportErrorCode::crypto(alert.into()))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fake_broker::{FakeBroker, soon};

    #[tokio::test]
    async fn a_silent_address_does_not_hide_the_next_one() {
        let broker = FakeBroker::start();
        let options = broker.options();
        let silent = std::net::UdpSocket::bind("127.0.0.1:0").unwrap();
        let listening = options.address.parse().unwrap();
        let racing = race(&options, vec![silent.local_addr().unwrap(), listening], Duration::MAX);
        let (connected, _peer) = tokio::join!(soon(racing), broker.accept());
        assert_eq!(connected.unwrap().connection.remote_address(), listening);
    }

    #[test]
    fn the_host_is_found_in_each_form_of_address() {
        for address in ["a.example:1", "https://a.example", "http://a.example:1/b:c"] {
            assert_eq!(host_of(address), "a.example");
        }
        for address in ["[::1]:1", "https://[::1]", "http://[::1]:1/"] {
            assert_eq!(host_of(address), "::1");
        }
    }

    #[test]
    fn the_address_families_take_turns() {
        let parse = |text: &str| {
            Vec::from_iter(text.split(' ').map(|ip| SocketAddr::new(ip.parse().unwrap(), 1)))
        };
        for (found, expected) in [
            ("::2 ::3 ::4 10.0.0.1 10.0.0.2", "::2 10.0.0.1 ::3 10.0.0.2 ::4"),
            ("::1 127.0.0.1", "127.0.0.1 ::1"),
        ] {
            assert_eq!(in_order_of_attempts(parse(found)), parse(expected));
        }
    }
}
