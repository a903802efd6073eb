//! Connections over HTTP, with or without TLS, and their limits.
//!
//! A new connection is a *visitor*: its lifetime is short, and a newer one may [evict](Handshake::begin) it,
//! so health checks always get through. Its first accepted request makes it a
//! client: it takes a connection slot, from the pool shared with QUIC clients, and stays open until
//! the account of that request no longer uses it.

pub(super) mod tunnel;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::header::CONNECTION;
use axum::http::{HeaderMap, HeaderValue, Request};
use futures_util::{FutureExt as _, TryFutureExt as _};
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use logmill_service::admission::{self, Account, ConnectionPermit, Handshake, Handshakes};
use logmill_service::tcp::Acceptor;
use logmill_service::{Origin, Peer, Service, Tunnel};
use logmill_wire::{Fault, Protocol};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, SetOnce, mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::write_timeout::Sending;
use super::{Endpoint, Failure};
use crate::limits;

/// The first byte of a TLS handshake. No HTTP request starts with it.
const TLS_HANDSHAKE: u8 = 0x16;

/// What decides whether a connection may stay open.
#[derive(Default)]
pub(super) struct Standing {
    /// Set when the connection becomes a client.
    permit: SetOnce<ConnectionPermit>,
    /// Has a receiver for each request that is authenticated only after its body has arrived, here or at the
    /// broker that it is forwarded to. `closed` waits until there is none.
    unverified_bodies: watch::Sender<()>,
}

pub(super) type Slot = Arc<Standing>;

/// The state of a client connection.
pub(crate) struct Connection {
    /// The client, also if another broker forwards its request.
    pub(super) origin: Origin,
    /// The connection slot, once admitted.
    slot: Slot,
    /// When the slot's account last authenticated a request.
    renewed: Mutex<Instant>,
    /// The memory budgets, once the log is open.
    peer: OnceLock<Peer>,
}

impl Connection {
    pub(super) fn new(origin: Origin, slot: Slot) -> Self {
        Self { origin, slot, renewed: Mutex::new(Instant::now()), peer: OnceLock::new() }
    }

    /// Promotes the connection from visitor to client, or renews the slot that it has of this account.
    pub(super) fn admit(&self, service: &Service, account: &Account) -> Result<(), Failure> {
        match self.slot.permit.get() {
            Some(permit) if permit.account() != account => return Ok(()),
            Some(_) => {}
            // Fails if a concurrent request has already set the slot.
            None => {
                drop(self.slot.permit.set(service.admission.admit(account).map_err(Fault::from)?))
            }
        }
        *self.renewed.lock() = Instant::now();
        Ok(())
    }

    /// Makes a response the last one if the slot has not been renewed within the idle timeout. Otherwise
    /// health checks could keep the slots of a revoked token forever.
    fn close_if_expired(&self, response: &mut HeaderMap, now: Instant) {
        if now - *self.renewed.lock() > limits::HTTP_IDLE_TIMEOUT {
            response.insert(CONNECTION, HeaderValue::from_static("close"));
        }
    }

    /// Keeps the connection from timing out as a visitor, until the result is dropped.
    pub(super) fn extend_visit(&self) -> watch::Receiver<()> {
        self.slot.unverified_bodies.subscribe()
    }

    pub(super) fn peer(&self, service: &Arc<Service>) -> &Peer {
        self.peer.get_or_init(|| service.peer(Protocol::Http, self.origin.address))
    }
}

/// Accepts connections, and tunnels from other brokers, until `stop` is canceled, then waits for in-flight responses.
pub(super) async fn accept(
    listener: TcpListener,
    mut tunnels: mpsc::Receiver<Tunnel>,
    endpoint: Arc<Endpoint>,
    routes: Router,
    stop: CancellationToken,
) {
    let listener = Acceptor::new(listener, "HTTP");
    let visitors = Handshakes::default();
    let mut connections = JoinSet::new();
    loop {
        let slot = Slot::default();
        let (address, socket, served) = tokio::select! {
            () = stop.cancelled() => break,
            Some(_) = connections.join_next() => continue,
            (stream, address, socket) = listener.accept() => {
                let endpoint = Arc::clone(&endpoint);
                let served = serve(stream, address, Arc::clone(&slot), endpoint, routes.clone(), stop.clone());
                (address, Some(socket), served.boxed())
            }
            Some(tunnel) = tunnels.recv() => {
                let address = tunnel.origin.address;
                (address, None, tunnel::serve(tunnel, Arc::clone(&slot), routes.clone(), stop.clone()).boxed())
            }
        };
        let handshake =
            Handshake::begin(&visitors, admission::host(address.ip()), admission::visitors_max());
        connections.spawn(async move {
            tokio::select! {
                () = served => {}
                () = visit(handshake, socket, slot, limits::HTTP_VISIT_MAX) => {}
            }
        });
    }
    while connections.join_next().await.is_some() {}
}

/// Resolves when a visitor times out or is evicted. If it becomes a client first, frees its permits instead.
async fn visit(
    handshake: Handshake,
    socket: Option<OwnedSemaphorePermit>,
    slot: Slot,
    max: Duration,
) {
    let timed_out = async {
        tokio::time::sleep(max).await;
        // Such a body has a deadline of its own.
        slot.unverified_bodies.closed().await;
    };
    tokio::select! {
        biased;
        _ = slot.permit.wait() => {}
        () = handshake.displaced() => return,
        () = timed_out => return,
    }
    drop((handshake, socket));
    std::future::pending().await
}

/// Serves a connection until it closes.
async fn serve(
    stream: TcpStream,
    address: SocketAddr,
    slot: Slot,
    endpoint: Arc<Endpoint>,
    routes: Router,
    stop: CancellationToken,
) {
    let mut first = [0];
    let (Ok(local), Ok(1)) = (stream.local_addr(), stream.peek(&mut first).await) else { return };
    // Best effort: a failure only adds latency.
    let _ = stream.set_nodelay(true);
    let is_tls = first[0] == TLS_HANDSHAKE;
    let is_loopback = local.ip().to_canonical().is_loopback();
    let peer = Arc::new(Connection::new(Origin { address, is_loopback, is_tls, hops: 0 }, slot));
    if !is_tls {
        return serve_requests(stream, peer, routes, stop).await;
    }
    // Before the log is open, there is no certificate.
    let Some(started) = endpoint.started.get() else { return };
    let tls = TlsAcceptor::from(Arc::clone(&started.tls.borrow()));
    match timeout(limits::HELLO_DEADLINE, tls.accept(stream)).await {
        Ok(Ok(stream)) => serve_requests(stream, peer, routes, stop).await,
        Ok(Err(error)) => debug!(%address, %error, "TLS handshake failed"),
        Err(_) => debug!(%address, "TLS handshake timed out"),
    }
}

/// Serves requests until the client disconnects or the idle timeout expires.
pub(super) async fn serve_requests(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send,
    peer: Arc<Connection>,
    routes: Router,
    stop: CancellationToken,
) {
    let address = peer.origin.address;
    let routes = TowerToHyperService::new(routes);
    let service = service_fn(move |mut request| {
        Request::extensions_mut(&mut request).insert(Arc::clone(&peer));
        let peer = Arc::clone(&peer);
        routes.call(request.map(Body::new)).map_ok(move |mut response| {
            peer.close_if_expired(response.headers_mut(), Instant::now());
            response
        })
    });
    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(limits::HTTP_IDLE_TIMEOUT);
    http.max_buf_size(limits::HTTP_BUFFER_BYTES);
    let mut served = pin!(
        http.serve_connection(TokioIo::new(Sending::new(stream, limits::REPLY_DEADLINE)), service)
    );
    let end = tokio::select! {
        end = &mut served => end,
        () = stop.cancelled() => {
            served.as_mut().graceful_shutdown();
            served.await
        }
    };
    if let Err(error) = end {
        debug!(%address, %error, "HTTP connection closed");
    }
}

#[cfg(test)]
mod tests;
