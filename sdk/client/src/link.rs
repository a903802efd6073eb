//! Establishes one connection to the broker that owns a *shard*, which is a part of a cluster's
//! data, or all of a standalone broker's.
//!
//! After the QUIC handshake, the client sends a *hello* with its token and the shard. The broker
//! responds with a *welcome*, which names the shard's owner if that is another broker.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::StreamExt as _;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use logmill_wire::{Accepts, BrokerName, ErrorCode, Fault, Hello, StreamKind, Welcome};
use quinn::{Connection, ConnectionError, Endpoint, TransportErrorCode};
use rustls::AlertDescription;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::tls::{self, Mismatch, MismatchSlot};
use crate::{ConnectOptions, Error, Trust, liveness, stream, transport};

/// How long to wait for a broker's first response when reconnecting. After that, a new handshake
/// finds the broker sooner than waiting would, because QUIC doubles its retransmission interval.
pub(crate) const FIRST_RESPONSE_TIMEOUT: Duration = Duration::from_millis(1500);
/// The delay between the handshakes with successive addresses of one host (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The delay between attempts to connect while a shard has no owner.
const NO_OWNER_WAIT: Duration = Duration::from_millis(50);

/// An authenticated connection to a broker, with its socket.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) endpoint: Endpoint,
    pub(crate) connection: Connection,
    /// The address and fingerprint of the broker at the other end.
    broker: BrokerName,
    /// The task that closes the connection if the broker stops responding. It ends with the link.
    _watch: JoinSet<()>,
}

impl Link {
    /// Connects to the broker that owns the shard in `options`. While the shard has no owner,
    /// retries for up to `limit`, since brokers elect a new owner within seconds.
    pub(crate) fn await_owner(
        options: &ConnectOptions,
        response_timeout: Duration,
        limit: Duration,
    ) -> BoxFuture<'_, Result<(Self, Welcome), Error>> {
        Box::pin(async move {
            let begin = Instant::now();
            loop {
                match Self::establish(options, response_timeout).await {
                    Err(error)
                        if error.code() == Some(ErrorCode::NotOwner) && begin.elapsed() < limit =>
                    {
                        sleep(NO_OWNER_WAIT).await;
                    }
                    linked => return linked,
                }
            }
        })
    }

    /// Makes one attempt to connect to the shard's owner: the broker at the address in `options`,
    /// or the one that it redirects to. Each broker has up to `response_timeout` for its first
    /// response.
    async fn establish(
        options: &ConnectOptions,
        response_timeout: Duration,
    ) -> Result<(Self, Welcome), Error> {
        let (link, welcome) = Self::connect(options, response_timeout).await?;
        let Some(owner) = &welcome.owner else { return Ok((link, welcome)) };

        tracing::debug!(owner = owner.address, "another broker owns the shard");
        let moving = |reason: String| Fault::new(ErrorCode::NotOwner, reason).into();
        match Self::connect(&options.at(owner), response_timeout.min(FIRST_RESPONSE_TIMEOUT)).await
        {
            Ok((link, welcome)) if welcome.owner.is_none() => Ok((link, welcome)),
            Ok(_) => Err(moving("the shard is moving to another broker; try again".to_owned())),
            // The other brokers will notice and elect a new owner.
            Err(error @ Error::Connect { .. }) => Err(moving(error.to_string())),
            Err(error) => Err(error),
        }
    }

    /// Returns the brokers that the welcome lists, and the one at the other end of this link.
    pub(crate) fn known_brokers(&self, welcome: &Welcome) -> Vec<BrokerName> {
        welcome.brokers.iter().cloned().chain([self.broker.clone()]).collect()
    }

    /// Connects to the broker at the address in `options` and sends the hello, within the connect
    /// timeout. Does not follow a redirect.
    async fn connect(
        options: &ConnectOptions,
        response_timeout: Duration,
    ) -> Result<(Self, Welcome), Error> {
        let linked = async {
            let (endpoint, connection) = handshake(options, response_timeout).await?;
            let welcome = hello(&connection, options).await?;
            let remote = connection.remote_address();
            tracing::debug!(address = %remote, server = %welcome.server, epoch = %welcome.epoch, "connected");
            let _watch = liveness::watch(connection.clone());
            let broker = BrokerName {
                address: options.address.clone(),
                fingerprint: options.fingerprint().unwrap_or_default(),
            };
            Ok((Self { endpoint, connection, broker, _watch }, welcome))
        };
        let linked = timeout(options.timeout, linked).await;
        linked.unwrap_or_else(|_| Err(no_response(options, options.timeout)))
    }
}

/// Completes the TLS handshake with any address of the broker's host.
pub(crate) async fn handshake(
    options: &ConnectOptions,
    response_timeout: Duration,
) -> Result<(Endpoint, Connection), Error> {
    let found = tokio::net::lookup_host(&options.address).await;
    let found = found.map_err(|error| failed(options, error.to_string()))?;
    race(options, in_order_of_attempts(found.collect()), response_timeout).await
}

/// Starts a handshake with each address at short intervals, and returns the first to succeed, as in
/// [Happy Eyeballs](https://www.rfc-editor.org/rfc/rfc8305).
async fn race(
    options: &ConnectOptions,
    addresses: Vec<SocketAddr>,
    response_timeout: Duration,
) -> Result<(Endpoint, Connection), Error> {
    let mut attempts = FuturesUnordered::new();
    for (position, remote) in (0..).zip(addresses) {
        attempts.push(async move {
            if position > 0 {
                sleep(ATTEMPT_DELAY * position).await;
            }
            handshake_with(options, remote, response_timeout).await
        });
    }

    let mut failure = failed(options, "the host name has no address".to_owned());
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

async fn handshake_with(
    options: &ConnectOptions,
    remote: SocketAddr,
    response_timeout: Duration,
) -> Result<(Endpoint, Connection), Error> {
    let mismatch = MismatchSlot::default();
    let tls = tls::client_config(&options.trust, &mismatch)?;
    let endpoint =
        transport::endpoint(remote).map_err(|error| failed(options, error.to_string()))?;
    let config = transport::client_config(tls, remote)?;

    let name = options.server_name.as_deref().unwrap_or_else(|| host_of(&options.address));
    let mut connecting = endpoint
        .connect_with(config, remote, name)
        .map_err(|error| failed(options, error.to_string()))?;
    // The broker's handshake data, or its rejection, comes with the connection.
    if timeout(response_timeout, connecting.handshake_data()).await.is_err() {
        return Err(no_response(options, response_timeout));
    }
    let connection =
        connecting.await.map_err(|error| handshake_failed(options, &mismatch, &error))?;
    Ok((endpoint, connection))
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

/// Returns the host of `HOST:PORT`, without the brackets of an IPv6 address.
pub(crate) fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}

fn failed(options: &ConnectOptions, reason: String) -> Error {
    let ConnectOptions { address, origin, .. } = options.clone();
    Error::Connect { address, origin, reason, is_rejected: false }
}

fn no_response(options: &ConnectOptions, within: Duration) -> Error {
    let seconds = within.as_secs_f32();
    failed(options, format!("no response within {seconds} s; is it running?"))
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
        return failed(options, reason);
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

/// Sends the hello on a new connection, and returns the broker's welcome. Fails if the broker
/// rejects the token, or speaks another version of the protocol.
async fn hello(connection: &Connection, options: &ConnectOptions) -> Result<Welcome, Error> {
    let hello = Hello {
        version: logmill_wire::VERSION,
        client: options.client_name.clone(),
        token: options.token.clone(),
        shard: options.shard,
    };
    let (mut writer, mut reader) = stream::open(connection, StreamKind::Hello, &hello).await?;
    writer.finish();

    let welcome: Welcome = match reader.reply(Accepts::new(&[])).await {
        Ok(welcome) => welcome,
        // The close of the connection can overtake the reply; both have the reason.
        Err(Error::Disconnected { code: Some(code), reason }) => {
            return Err(Fault::new(code, reason).into());
        }
        Err(Error::Disconnected { code: None, reason }) => return Err(failed(options, reason)),
        Err(error) => return Err(error),
    };
    if welcome.version != logmill_wire::VERSION {
        return Err(Error::Protocol(format!("unsupported protocol version {}", welcome.version)));
    }
    Ok(welcome)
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
        assert_eq!(connected.unwrap().1.remote_address(), listening);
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
