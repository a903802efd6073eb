//! Connections over HTTP, with or without TLS, and their limits.
//!
//! A new connection is a *visitor*: its lifetime is short, and a newer one may
//! [evict](Handshake::begin) it, so health checks always get through. The first authenticated
//! request *admits* the connection as a *client*: it takes a connection permit of the request's
//! account, from the pool shared with QUIC clients, and stays open until that account no longer
//! uses it.
//!
//! An *account* is the credential to which connections are charged, such as a token or a topic's
//! webhook secret.

pub(super) mod incoming;

use std::net::SocketAddr;
use std::pin::pin;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::http::header::CONNECTION;
use axum::http::{HeaderMap, HeaderValue, Request, StatusCode};
use futures_util::{FutureExt as _, TryFutureExt as _};
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use logmill_service::admission::{self, Account, ConnectionPermit, Handshake, Handshakes};
use logmill_service::tcp::Acceptor;
use logmill_service::{ForwardedStream, Origin, Peer, Service};
use logmill_task::TaskSet;
use logmill_wire::{Fault, Protocol};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, SetOnce, mpsc, watch};
use tokio::time::{Instant, timeout};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tracing::debug;

use super::write_timeout::WriteTimeout;
use super::{Endpoint, Failure};
use crate::limits;

/// The first byte of a TLS handshake. No HTTP request starts with it.
const TLS_HANDSHAKE: u8 = 0x16;

/// The admission state of a connection, which decides whether the connection may stay open.
#[derive(Default)]
pub(super) struct Standing {
    /// The connection permit, which is set when the connection is admitted as a client.
    permit: SetOnce<ConnectionPermit>,
    /// Counts the requests that can be authenticated only after their body has arrived, at this
    /// broker or at the one that they are forwarded to. Each such request holds a receiver, and a
    /// visitor does not time out while there is one.
    unverified_bodies: watch::Sender<()>,
}

/// The admission state of a connection, shared between its requests and the task that times it out.
pub(super) type Slot = Arc<Standing>;

/// The state of an HTTP connection, shared by its requests.
pub(crate) struct Connection {
    /// The client's address and transport. For a request that another broker forwards, these
    /// describe the original client.
    pub(super) origin: Origin,
    /// Whether the connection is admitted as a client, and with which permit.
    slot: Slot,
    /// When the account that holds the connection's permit last authenticated a request.
    renewed: Mutex<Instant>,
    /// The client as the service sees it, with its memory budgets. Created on first use, after the
    /// log is open.
    peer: OnceLock<Peer>,
}

impl Connection {
    pub(super) fn new(origin: Origin, slot: Slot) -> Self {
        Self { origin, slot, renewed: Mutex::new(Instant::now()), peer: OnceLock::new() }
    }

    /// Admits a visitor as a client of `account`, or renews the permit if `account` already holds
    /// it. Does nothing if another account holds the permit. Fails at the connection limit.
    pub(super) fn admit(&self, service: &Service, account: &Account) -> Result<(), Failure> {
        match self.slot.permit.get() {
            Some(permit) if permit.account() != account => return Ok(()),
            Some(_) => {}
            None => {
                let permit = service.admission.admit(account).map_err(Fault::from)?;
                // Fails if a concurrent request has already set the permit.
                let _ = self.slot.permit.set(permit);
            }
        }
        *self.renewed.lock() = Instant::now();
        Ok(())
    }

    /// Adds `Connection: close` to a response if the connection's permit has not been renewed
    /// within the idle timeout. Otherwise, health checks could keep the permits of a revoked token
    /// forever.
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

/// Accepts connections, and forwarded streams from other brokers, until `stop` is canceled. Then waits for
/// in-flight responses.
pub(super) async fn accept(
    listener: TcpListener,
    mut forwarded_streams: mpsc::Receiver<ForwardedStream>,
    endpoint: Arc<Endpoint>,
    routes: Router,
    stop: CancellationToken,
) {
    let listener = Acceptor::new(listener, "HTTP");
    let visitors = Handshakes::default();
    let mut connections = TaskSet::new("HTTP connection");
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
            Some(forwarded) = forwarded_streams.recv() => {
                let address = forwarded.origin.address;
                (address, None, incoming::serve(forwarded, Arc::clone(&slot), routes.clone(), stop.clone()).boxed())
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

/// Resolves when a visitor connection must be closed, because it is older than `max` or was
/// evicted. If the connection is admitted as a client first, releases `handshake` and `socket`, and
/// never resolves.
async fn visit(
    handshake: Handshake,
    socket: Option<OwnedSemaphorePermit>,
    slot: Slot,
    max: Duration,
) {
    let timed_out = async {
        tokio::time::sleep(max).await;
        // A body that is still being received has a deadline of its own.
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

/// Serves a TCP connection until it closes. The first byte decides whether it uses TLS.
async fn serve(
    stream: TcpStream,
    address: SocketAddr,
    slot: Slot,
    endpoint: Arc<Endpoint>,
    routes: Router,
    stop: CancellationToken,
) {
    let mut first = [0];
    let Ok(local) = stream.local_addr() else { return };
    let Ok(1) = stream.peek(&mut first).await else { return };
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

/// Serves HTTP/1.1 requests until the client disconnects, the idle timeout expires, `stop` is
/// canceled, or a route takes the stream over for a WebSocket.
pub(super) async fn serve_requests(
    stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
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
            if response.status() != StatusCode::SWITCHING_PROTOCOLS {
                peer.close_if_expired(response.headers_mut(), Instant::now());
            }
            response
        })
    });

    let mut http = http1::Builder::new();
    http.timer(TokioTimer::new()).header_read_timeout(limits::HTTP_IDLE_TIMEOUT);
    http.max_buf_size(limits::HTTP_BUFFER_BYTES);
    let stream = TokioIo::new(WriteTimeout::new(stream, limits::REPLY_DEADLINE));
    let mut served = pin!(http.serve_connection(stream, service).with_upgrades());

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
