//! Links between the brokers of a cluster, over which the service forwards requests.
//!
//! A *link* is a QUIC connection to the port that clients use, with an ALPN protocol ID of its own.
//! Each process generates a certificate and a secret for its links, and publishes their SHA-256 in
//! its heartbeat, as its *link credential*. So only a process that can write to the cluster's store
//! can be either end, and neither the key nor the secret is ever stored. The connecting broker pins
//! the certificate, and then sends its secret on the first stream.
//!
//! A link needs its own flow-control windows and handshake slots, which the receiver must choose
//! before TLS reveals the ALPN. So a link's initial connection ID begins with a recognizable
//! [prefix](id_prefix).

use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use futures_util::future::select_ok;
use logmill_service::{
    BrokerView, LinkCredential, LinkStream, Links, OpeningStream, Service, Traffic,
};
use logmill_task::TaskSet;
use logmill_wire::{ErrorCode, Fault};
use parking_lot::Mutex;
use quinn::crypto::rustls::QuicClientConfig;
use quinn::{
    ClientConfig, Connection, ConnectionId, Endpoint, Incoming, RecvStream, SendStream,
    ServerConfig,
};
use quinn_proto::{ConnectionIdGenerator as _, RandomConnectionIdGenerator};
use ring::digest::{SHA256, digest};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{CertificateError, DigitallySignedStruct, SignatureScheme};
use tokio::net::lookup_host;
use tracing::{Instrument as _, debug};

use crate::{limits, transport};

/// The ALPN protocol ID of a link. It has the major and minor version: the messages between brokers
/// may change in a minor release, and never in a patch release.
pub const LINK_ALPN: &[u8] =
    concat!("logmill-link/", env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"))
        .as_bytes();

/// The head start that the connection attempt to one address of a host gets over the attempt to the
/// next.
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
/// The length of the [prefix](id_prefix) of a link's initial connection ID.
const PREFIX_BYTES: usize = 10;
/// The number of random bytes after the prefix of a link's initial connection ID. A connection ID
/// has at most 20 bytes, and needs 8 unpredictable ones.
const RANDOM_BYTES: usize = 10;

/// The QUIC connections of one link: as many as its streams have needed at once. The lock is held
/// while a new one is being established.
type Link = Arc<tokio::sync::Mutex<Vec<Connection>>>;

/// The prefix of the initial connection IDs of links to the broker `receiver`, for one kind of
/// traffic. Clients cannot derive it, but it is sent unencrypted, so it does not authenticate a
/// link.
fn id_prefix(receiver: &LinkCredential, traffic: Traffic) -> [u8; PREFIX_BYTES] {
    let hash = digest(&SHA256, &[receiver.secret_hash.as_bytes(), &[traffic as u8]].concat());
    *hash.as_ref().first_chunk().expect("a hash is longer than a prefix")
}

/// Recognizes the links that other brokers open, and has the QUIC settings for each kind of link.
pub struct LinkAcceptor([([u8; PREFIX_BYTES], Arc<ServerConfig>); 2]);

impl LinkAcceptor {
    /// Accepts links to the broker that publishes `credential`. `config` must have that credential's
    /// certificate, and [`LINK_ALPN`].
    #[must_use]
    pub fn new(config: &ServerConfig, credential: &LinkCredential, is_loopback: bool) -> Self {
        Self([Traffic::Clients, Traffic::Shards].map(|traffic| {
            let mut config = config.clone();
            config.transport_config(transport::link(traffic, is_loopback));
            (id_prefix(credential, traffic), Arc::new(config))
        }))
    }

    /// The QUIC settings for a connection attempt that claims to be a link, or `None` for a
    /// client's.
    pub(crate) fn config(&self, incoming: &Incoming) -> Option<Arc<ServerConfig>> {
        let id = incoming.orig_dst_cid();
        let found = self.0.iter().find(|(prefix, _)| id.starts_with(prefix));
        found.map(|(_, config)| Arc::clone(config))
    }
}

/// The links that this broker opens.
pub struct QuicLinks {
    endpoint: Endpoint,
    secret: String,
    /// The links, by the certificate fingerprint of the other process and the kind of traffic. An
    /// unused link is removed once its connections have closed.
    links: Mutex<HashMap<(String, Traffic), Link>>,
}

impl QuicLinks {
    /// Connects from `endpoint`, and authenticates with the `secret` whose hash this broker publishes.
    #[must_use]
    pub fn new(endpoint: Endpoint, secret: String) -> Self {
        Self { endpoint, secret, links: Mutex::default() }
    }

    /// Opens a stream on an existing connection to a broker, or on a new one if all are closed or
    /// at their limit of streams.
    async fn open_stream(
        &self,
        broker: &BrokerView,
        traffic: Traffic,
    ) -> io::Result<(SendStream, RecvStream)> {
        let Some(credential) = &broker.address.link else {
            return Err(io::Error::other("it has published no link credential"));
        };
        let link = self.link((credential.fingerprint.clone(), traffic));
        let mut connections = link.lock().await;
        connections.retain(is_open);
        if let Some(stream) = connections.iter().find_map(try_open_stream) {
            return Ok(stream);
        }

        let connection = self.connect(&broker.address.quic, credential, traffic).await?;
        let stream = connection.open_bi().await?;
        connections.push(connection);
        Ok(stream)
    }

    /// Returns the link for a fingerprint and kind of traffic, or adds one without connections.
    /// Adding one also removes the dead links.
    fn link(&self, key: (String, Traffic)) -> Link {
        let mut links = self.links.lock();
        if let Some(link) = links.get(&key) {
            return Arc::clone(link);
        }
        links.retain(|_, link| {
            Arc::strong_count(link) > 1
                || link.try_lock().is_ok_and(|link| link.iter().any(is_open))
        });
        Arc::clone(links.entry(key).or_default())
    }

    /// Connects to the first address of a host that responds, as in RFC 8305.
    async fn connect(
        &self,
        host: &str,
        credential: &LinkCredential,
        traffic: Traffic,
    ) -> io::Result<Connection> {
        // An IPv4 socket cannot reach IPv6 addresses.
        let has_ipv6 = self.endpoint.local_addr()?.is_ipv6();
        let addresses = lookup_host(host).await?.filter(|address| has_ipv6 || address.is_ipv4());
        let mut attempts = Vec::new();
        for (position, address) in (0..).zip(addresses) {
            attempts.push(Box::pin(async move {
                tokio::time::sleep(ATTEMPT_DELAY * position).await;
                self.connect_to(address, credential, traffic).await
            }));
        }
        if attempts.is_empty() {
            return Err(io::Error::other(
                "its host name has no address of the family that this broker listens on",
            ));
        }
        Ok(select_ok(attempts).await?.0)
    }

    async fn connect_to(
        &self,
        address: SocketAddr,
        credential: &LinkCredential,
        traffic: Traffic,
    ) -> io::Result<Connection> {
        let prefix = id_prefix(credential, traffic);
        let mut config = client_config(&credential.fingerprint)?;
        config.transport_config(transport::link(traffic, address.ip().is_loopback()));
        config.initial_dst_cid_provider(Arc::new(move || {
            let random = RandomConnectionIdGenerator::new(RANDOM_BYTES).generate_cid();
            ConnectionId::new(&[&prefix[..], &random[..]].concat())
        }));

        let connecting = self.endpoint.connect_with(config, address, "logmill");
        let connection = connecting.map_err(io::Error::other)?.await?;
        let (mut send, mut recv) = connection.open_bi().await?;
        send.write_all(self.secret.as_bytes()).await?;
        send.finish()?;
        // The other broker finishes the stream if it accepts the secret, and otherwise closes the
        // connection.
        if let Err(error) = recv.read_to_end(0).await {
            return Err(match connection.close_reason() {
                Some(reason) => reason.into(),
                None => io::Error::other(error),
            });
        }
        Ok(connection)
    }
}

impl Links for QuicLinks {
    fn open<'a>(&'a self, broker: &'a BrokerView, traffic: Traffic) -> OpeningStream<'a> {
        Box::pin(async move {
            let (send, recv) = self.open_stream(broker, traffic).await?;
            Ok(Box::new(tokio::io::join(recv, send)) as Box<dyn LinkStream>)
        })
    }
}

fn is_open(connection: &Connection) -> bool {
    connection.close_reason().is_none()
}

/// Opens a stream, unless the connection is closed or at its limit.
fn try_open_stream(connection: &Connection) -> Option<(SendStream, RecvStream)> {
    match pin!(connection.open_bi()).poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(opened) => opened.ok(),
        Poll::Pending => None,
    }
}

fn client_config(fingerprint: &str) -> io::Result<ClientConfig> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = Pinned { fingerprint: fingerprint.to_owned(), provider: Arc::clone(&provider) };
    let mut tls = rustls::ClientConfig::builder_with_provider(provider)
        .with_protocol_versions(&[&rustls::version::TLS13])
        .map_err(io::Error::other)?
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(verifier))
        .with_no_client_auth();
    tls.alpn_protocols = vec![LINK_ALPN.to_vec()];
    let crypto = QuicClientConfig::try_from(tls).map_err(io::Error::other)?;
    Ok(ClientConfig::new(Arc::new(crypto)))
}

/// A certificate verifier that accepts only the certificate whose SHA-256, in hexadecimal, is
/// `fingerprint`.
#[derive(Debug)]
struct Pinned {
    fingerprint: String,
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for Pinned {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        if hex::encode(digest(&SHA256, certificate)) == self.fingerprint {
            return Ok(ServerCertVerified::assertion());
        }
        Err(CertificateError::ApplicationVerificationFailure.into())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _certificate: &CertificateDer<'_>,
        _signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(rustls::Error::General("QUIC does not support TLS 1.2".to_owned()))
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        let algorithms = &self.provider.signature_verification_algorithms;
        rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

/// Checks the secret on the first stream of an incoming link, and confirms to the other broker that
/// it is accepted.
///
/// # Errors
/// Unauthenticated.
pub(crate) async fn authenticate(connection: &Connection, service: &Service) -> Result<(), Fault> {
    let denied = || {
        let text = "unknown link secret: only the live brokers of this cluster may open a link";
        Fault::new(ErrorCode::Unauthenticated, text)
    };
    let (mut send, mut recv) = connection.accept_bi().await.map_err(|_| denied())?;
    let secret = recv.read_to_end(2 * limits::TOKEN_BYTES).await.map_err(|_| denied())?;
    if !str::from_utf8(&secret).is_ok_and(|secret| service.accepts_link(secret)) {
        return Err(denied());
    }
    connection.set_max_concurrent_bi_streams(limits::LINK_STREAMS_MAX.into());
    send.finish().map_err(|_| denied())
}

/// Serves the streams of an authenticated link until it closes, or the broker has stopped.
pub(crate) async fn serve(service: &Arc<Service>, connection: &Connection) {
    let mut streams = TaskSet::new("link stream");
    loop {
        tokio::select! {
            Some(_) = streams.join_next() => {}
            () = async { service.ending().await; service.forwarding_idle().await } => return,
            opened = connection.accept_bi() => match opened {
                Ok((send, recv)) => {
                    let stream = Box::new(tokio::io::join(recv, send));
                    streams.spawn(Arc::clone(service).serve_link_stream(stream).in_current_span());
                }
                Err(error) => return debug!(%error, "link closed"),
            },
        }
    }
}
