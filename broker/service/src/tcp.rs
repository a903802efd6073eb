//! The listener for the protocols that have a TCP port of their own, such as Kafka and AMQP.
//!
//! TLS is optional on loopback and required elsewhere, unless the operator allows plaintext. A new
//! connection holds a *handshake slot*: it has a deadline to authenticate, and newer connections
//! can *displace* it. Once authenticated, it is *admitted* to a *connection slot*, and shares those
//! slots and memory with the clients of other protocols. A *forwarded stream* carries the connection of a
//! client that has connected to another broker.

mod relay;

use std::fmt::Display;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::os::fd::AsFd as _;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use logmill_task::TaskSet;
use logmill_wire::Protocol;
use parking_lot::Mutex;
use tokio::io::{AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_rustls::TlsAcceptor;
use tracing::{Instrument as _, debug_span, info};

use crate::admission::{self, Account, ConnectionLimit, ConnectionPermit, Handshake, Handshakes};
use crate::{ForwardedStream, LinkStream, MemoryBudget, Origin, Service, TransferDeadline, limits};

pub use relay::serve_at_controller;

/// The first byte of a TLS handshake. No plaintext connection of these protocols starts with it, so
/// one port serves both.
const TLS_HANDSHAKE: u8 = 0x16;
/// How long a client must accept no byte of a response to count as stalled. It may then be
/// disconnected if others need its memory.
const STALL_TIME: Duration = Duration::from_secs(1);

/// Describes the protocol that a listener serves.
#[derive(Debug, Clone, Copy)]
pub struct TcpProtocol {
    /// The protocol, which selects the forwarded streams that the listener serves.
    pub protocol: Protocol,
    /// The protocol's name in log messages.
    pub name: &'static str,
    /// Explains how a client enables TLS, for the log message about a rejected plaintext
    /// connection.
    pub tls_hint: &'static str,
    /// The protocol ID that TLS negotiates with ALPN (RFC 7301), if the protocol's clients require
    /// one.
    pub alpn: Option<&'static [u8]>,
}

/// A connection that has not authenticated, after any TLS handshake.
pub struct TcpClient {
    /// The service that the client is connected to.
    pub service: Arc<Service>,
    /// The byte stream, decrypted if the client uses TLS.
    pub stream: Box<dyn LinkStream>,
    /// The client, as seen by the broker that accepted it.
    pub origin: Origin,
    /// The connection's slot, and its deadline to authenticate.
    pub visitor: Visitor,
    /// The broker's address that the client has connected to, or `None` if the client comes through
    /// a forwarded stream.
    pub local: Option<SocketAddr>,
}

/// Why a connection was not admitted.
#[derive(Debug, thiserror::Error)]
pub enum AdmissionError {
    /// The socket or the TLS handshake failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The connection has no TLS, and is not on loopback.
    #[error("TLS is required; {0}, or use `logmill serve --allow-plaintext`")]
    TlsRequired(&'static str),
    /// The client did not authenticate within
    /// [`AUTHENTICATION_DEADLINE`](limits::AUTHENTICATION_DEADLINE).
    #[error("the client did not authenticate in time")]
    HandshakeTimeout,
    /// A newer connection has taken this connection's handshake slot.
    #[error("too many connections are unauthenticated")]
    Displaced,
    /// No connection slot is available to the client's account.
    #[error(transparent)]
    ConnectionLimit(#[from] ConnectionLimit),
    /// No broker serves the shard that the connection needs. The text gives the reason.
    #[error("{0}")]
    NoOwner(String),
}

/// The slot of a connection, and its deadline to authenticate. The listener keeps a clone until the socket
/// is closed, so that every file descriptor counts toward a limit.
#[derive(Clone)]
pub struct Visitor {
    peer: SocketAddr,
    slot: Arc<Mutex<Slot>>,
    deadline: Instant,
}

/// The slot that a connection currently holds.
enum Slot {
    /// The connection has not authenticated. If it has its own socket, it also holds the
    /// [`Acceptor`]'s permit for that.
    Handshake { handshake: Handshake, _socket: Option<OwnedSemaphorePermit> },
    /// The connection has authenticated.
    Admitted(ConnectionPermit),
}

impl Visitor {
    /// Takes a handshake slot for a new connection from `peer`, and starts its deadline to
    /// authenticate.
    pub fn new(all: &Handshakes, peer: SocketAddr) -> Self {
        Self::with_socket(all, peer, None)
    }

    fn with_socket(
        all: &Handshakes,
        peer: SocketAddr,
        socket: Option<OwnedSemaphorePermit>,
    ) -> Self {
        let handshake =
            Handshake::begin(all, admission::host(peer.ip()), admission::visitors_max());
        let slot = Arc::new(Mutex::new(Slot::Handshake { handshake, _socket: socket }));
        Self { peer, slot, deadline: Instant::now() + limits::AUTHENTICATION_DEADLINE }
    }

    /// Awaits a step of the connection's handshake, such as reading its credentials.
    ///
    /// # Errors
    /// If the deadline to authenticate passes first.
    pub async fn step<T>(&self, step: impl Future<Output = T>) -> Result<T, AdmissionError> {
        timeout_at(self.deadline, step).await.map_err(|_| AdmissionError::HandshakeTimeout)
    }

    /// Exchanges the connection's current slot for a connection slot of `account`, unless it
    /// already has one of that account.
    ///
    /// # Errors
    /// [`AdmissionError::ConnectionLimit`]. The connection then keeps its current slot.
    pub fn admit(&self, service: &Service, account: &Account) -> Result<(), AdmissionError> {
        let mut slot = self.slot.lock();
        if !matches!(&*slot, Slot::Admitted(permit) if permit.account() == account) {
            *slot = Slot::Admitted(service.admission.admit(account)?);
        }
        Ok(())
    }

    /// Whether the connection has authenticated, and holds a connection slot.
    #[must_use]
    pub fn is_admitted(&self) -> bool {
        matches!(*self.slot.lock(), Slot::Admitted(_))
    }

    fn account(&self) -> Option<Account> {
        match &*self.slot.lock() {
            Slot::Admitted(permit) => Some(permit.account().clone()),
            Slot::Handshake { .. } => None,
        }
    }

    /// Awaits `work`. Returns `None` if a newer connection takes this one's handshake slot first.
    async fn unless_displaced<T>(&self, work: impl Future<Output = T> + Unpin) -> Option<T> {
        let displaced = match &*self.slot.lock() {
            Slot::Handshake { handshake, .. } => Some(handshake.displaced()),
            Slot::Admitted(_) => None,
        };
        tokio::select! {
            done = work => Some(done),
            Some(()) = OptionFuture::from(displaced) => None,
        }
    }

    fn set_silent(&self, is_silent: bool) {
        if let Slot::Handshake { handshake, .. } = &*self.slot.lock() {
            handshake.set_silent(is_silent);
        }
    }
}

/// A future that completes a new connection's TLS handshake, if it has one. It yields `None` for a
/// connection that sends nothing.
type Accepting = Pin<Box<dyn Future<Output = Result<Option<TcpClient>, AdmissionError>> + Send>>;

/// Accepts connections, and the forwarded streams of other brokers, until the process stops. Runs `serve` for
/// each on its own task, and logs the errors that it returns.
pub async fn listen<S, F, E>(
    service: Arc<Service>,
    protocol: TcpProtocol,
    listener: TcpListener,
    tls: watch::Receiver<Arc<rustls::ServerConfig>>,
    serve: S,
) where
    S: FnOnce(TcpClient) -> F + Clone + Send + 'static,
    F: Future<Output = Result<(), E>> + Send + 'static,
    E: Display + Send + 'static,
{
    let TcpProtocol { protocol, name, tls_hint, alpn } = protocol;
    let listener = Acceptor::new(listener, name);
    let mut clients = TaskSet::new(name);
    let handshakes = Handshakes::default();
    let (sender, mut forwarded_streams) = mpsc::channel(limits::FORWARDED_STREAMS_QUEUED_MAX);
    service.accept_forwarded(protocol, sender);

    loop {
        let (visitor, accepting): (Visitor, Accepting) = tokio::select! {
            () = service.ending() => break,
            Some(_) = clients.join_next() => continue,
            (stream, peer, socket) = listener.accept() => {
                let visitor = Visitor::with_socket(&handshakes, peer, Some(socket));
                let acceptor = tls_acceptor(&tls.borrow(), alpn);
                (visitor.clone(), Box::pin(accept(Arc::clone(&service), stream, visitor, acceptor)) as Accepting)
            }
            Some(forwarded) = forwarded_streams.recv() => {
                // A connection may last for hours, so a shutdown does not wait for it.
                let ForwardedStream { stream, origin, .. } = forwarded;
                let visitor = Visitor::new(&handshakes, origin.address);
                let service = Arc::clone(&service);
                let client = TcpClient { service, stream, origin, visitor, local: None };
                (client.visitor.clone(), Box::pin(std::future::ready(Ok::<_, AdmissionError>(Some(client)))) as Accepting)
            }
        };

        let serve = serve.clone();
        let peer = visitor.peer;
        let served = async move {
            let Some(accepted) = visitor.unless_displaced(accepting).await else { return };
            let reason = match accepted {
                Ok(None) => return,
                Ok(Some(client))
                    if lacks_required_tls(client.origin, client.service.allows_plaintext) =>
                {
                    AdmissionError::TlsRequired(tls_hint).to_string()
                }
                Ok(Some(client)) => match visitor.unless_displaced(Box::pin(serve(client))).await {
                    Some(Ok(())) => return,
                    Some(Err(closed)) => closed.to_string(),
                    None => AdmissionError::Displaced.to_string(),
                },
                Err(error) => error.to_string(),
            };
            info!(%peer, reason, "{name} connection closed");
        };
        clients.spawn(served.instrument(debug_span!("connection", %protocol, %peer)));
    }

    // Let in-flight requests complete.
    let all_closed = async { while clients.join_next().await.is_some() {} };
    let _ = timeout(limits::GOODBYE_DEADLINE, all_closed).await;
}

fn tls_acceptor(config: &Arc<rustls::ServerConfig>, alpn: Option<&[u8]>) -> TlsAcceptor {
    let mut config = Arc::clone(config);
    if let Some(alpn) = alpn {
        Arc::make_mut(&mut config).alpn_protocols = vec![alpn.to_vec()];
    }
    TlsAcceptor::from(config)
}

/// Whether a client must be rejected for its lack of TLS, before it sends credentials. This also
/// applies to relayed clients.
fn lacks_required_tls(origin: Origin, allows_plaintext: bool) -> bool {
    !origin.is_tls && !origin.is_loopback && !allows_plaintext
}

/// Detects from a connection's first byte whether it uses TLS, and if so completes that handshake.
/// Returns `None` if the client sends nothing.
async fn accept(
    service: Arc<Service>,
    stream: TcpStream,
    visitor: Visitor,
    tls: TlsAcceptor,
) -> Result<Option<TcpClient>, AdmissionError> {
    stream.set_nodelay(true)?;
    let local = stream.local_addr()?;

    let mut first = [0];
    visitor.set_silent(true);
    // Not logged: health checks connect and send nothing.
    let Ok(Ok(1)) = visitor.step(stream.peek(&mut first)).await else { return Ok(None) };
    visitor.set_silent(false);

    let is_tls = first[0] == TLS_HANDSHAKE;
    let is_loopback = local.ip().is_loopback();
    let origin = Origin { address: visitor.peer, is_loopback, is_tls, hops: 0 };
    let stream: Box<dyn LinkStream> =
        if is_tls { Box::new(visitor.step(tls.accept(stream)).await??) } else { Box::new(stream) };
    Ok(Some(TcpClient { service, stream, origin, visitor, local: Some(local) }))
}

/// Like [`TcpListener::bind`], with a backlog for thousands of clients that reconnect at once.
///
/// # Errors
/// Those of the socket, such as [`ErrorKind::AddrInUse`].
pub fn bind(address: SocketAddr) -> io::Result<TcpListener> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_reuseaddr(true)?;
    socket.bind(address)?;
    socket.listen(limits::LISTEN_BACKLOG)
}

/// A TCP listener that limits its unauthenticated sockets. It accepts new ones no faster than
/// displaced ones are closed, so that a burst cannot exhaust the file descriptors.
pub struct Acceptor {
    listener: TcpListener,
    name: &'static str,
    /// One permit for each open socket that has not authenticated.
    unauthenticated: Arc<Semaphore>,
}

impl Acceptor {
    /// Wraps a listener. `name` is its protocol's name in log messages.
    pub fn new(listener: TcpListener, name: &'static str) -> Self {
        // The additional socket is the one that displaces another.
        let unauthenticated = Arc::new(Semaphore::new(admission::visitors_max() + 1));
        Self { listener, name, unauthenticated }
    }

    /// Returns the next connection, its address, and a permit to hold until the connection is
    /// admitted or closed. Logs errors and retries. This method is cancellation safe.
    pub async fn accept(&self) -> (TcpStream, SocketAddr, OwnedSemaphorePermit) {
        let permit = Arc::clone(&self.unauthenticated).acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");
        loop {
            match self.listener.accept().await {
                Ok((stream, peer)) => {
                    // Without the option, a very slow client may count as stalled.
                    let _ = logmill_platform::current()
                        .limit_unsent_bytes(stream.as_fd(), limits::UNSENT_SOCKET_BYTES_MAX);
                    return (stream, peer, permit);
                }
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    tracing::warn!(%error, "failed to accept a connection of the {} listener", self.name);
                    sleep(Duration::from_secs(1)).await;
                }
            }
        }
    }
}

/// Writes a response to a client and flushes it.
///
/// While `may_pause` returns true, the client may stop reading for any length of time, as long as
/// no other client needs the `memory` that it holds.
///
/// # Errors
/// Any error of writing to `writer`; [`ErrorKind::TimedOut`] if the client stalls.
pub async fn send(
    writer: &mut (impl AsyncWrite + Unpin),
    mut response: &[u8],
    memory: &MemoryBudget,
    may_pause: impl Fn() -> bool,
) -> io::Result<()> {
    let mut deadline = TransferDeadline::new(limits::REPLY_DEADLINE);
    loop {
        let evicted = async {
            sleep(STALL_TIME).await;
            memory.stalled().await;
        };
        let step = async {
            if response.is_empty() {
                writer.flush().await.map(|()| 0)
            } else {
                writer.write(response).await
            }
        };
        let result = tokio::select! {
            biased;
            result = deadline.wait(step) => result,
            () = evicted => return Err(ErrorKind::TimedOut.into()),
        };

        if result.is_err() && may_pause() {
            deadline = TransferDeadline::new(limits::REPLY_DEADLINE);
            continue;
        }
        match result?? {
            0 if response.is_empty() => return Ok(()),
            0 => return Err(ErrorKind::WriteZero.into()),
            written => {
                deadline.advance(written);
                response = &response[written..];
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn plaintext_is_accepted_only_on_loopback_unless_it_is_allowed() {
        // The address that the client has connected to decides, and not its own.
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        for (is_tls, is_loopback, is_rejected) in
            [(false, false, true), (false, true, false), (true, false, false), (true, true, false)]
        {
            for hops in [0, 1] {
                let origin = Origin { address, is_loopback, is_tls, hops };
                assert_eq!(
                    lacks_required_tls(origin, false),
                    is_rejected,
                    "{is_tls} {is_loopback}"
                );
                assert!(!lacks_required_tls(origin, true));
            }
        }
    }
}
