//! Accepts Kafka connections, reads their requests and sends their responses, within limits on
//! size, time and memory. An unauthenticated client may send only small requests.
//!
//! A *frame* is one length-prefixed request. After authentication, three futures serve a connection
//! as a pipeline: `read`, `handle` and `write`.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::future::BoxFuture;
use logmill_service::tcp::{self, AdmissionError, TcpClient, TcpProtocol, Visitor};
use logmill_service::{
    Caller, Fault, ForwardedStream, MemoryBudget, MemoryPermit, Peer, Resource, Route, Service,
    TransferDeadline,
};
use logmill_wire::Protocol;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, BufReader};
use tokio::net::TcpListener;
use tokio::sync::{SetOnce, mpsc, watch};
use tokio::time::{sleep, timeout};

use crate::Rejected;
use crate::limits::{self, FRAME_DEADLINE};
use crate::session::{ResponseFuture, Session, split_host};

/// The most bytes of a frame that are read, and charged to the client's memory budget, in one step.
const CHUNK_BYTES: usize = 64 * 1024;
/// The size of a connection's read buffer, which saves two system calls for each small pipelined
/// request. Larger reads bypass the buffer.
const READ_BUFFER_BYTES: usize = 4 * 1024;
/// How long a request may run after its client disconnects. Blocked requests are then canceled.
const DISCONNECT_GRACE: Duration = Duration::from_millis(500);

/// The host and port that the broker advertises to clients. `None` means the local address of each
/// connection.
pub(crate) type Advertised = Option<(String, u16)>;

/// Why the broker closed a connection.
#[derive(Debug, thiserror::Error)]
enum Closed {
    #[error(transparent)]
    NotAdmitted(#[from] AdmissionError),
    #[error(transparent)]
    Rejected(#[from] Rejected),
    #[error("{}", .0.text)]
    Fault(Fault),
    #[error("the client disconnected before authentication: {0}")]
    HandshakeIo(io::Error),
    #[error("request of {length} bytes exceeds the limit of {max} before authentication")]
    HandshakeTooLarge { length: usize, max: usize },
    #[error("too many requests before authentication")]
    TooManyRequests,
    #[error("request of {length} bytes exceeds the limit of {max}")]
    RequestTooLarge { length: usize, max: usize },
    #[error("timed out reading a request")]
    ReadTimeout,
    #[error("a request arrived too slowly while other clients waited for memory")]
    Evicted,
    #[error("the client does not read its responses")]
    Stalled,
}

/// Returns a future that accepts and serves Kafka connections until the broker stops.
pub fn serve(
    service: Arc<Service>,
    listener: TcpListener,
    tls: watch::Receiver<Arc<rustls::ServerConfig>>,
    advertised: Advertised,
) -> BoxFuture<'static, ()> {
    let protocol = TcpProtocol {
        protocol: Protocol::Kafka,
        name: "Kafka",
        tls_hint: "set security.protocol to SSL or SASL_SSL",
        alpn: None,
    };
    Box::pin(tcp::listen(service, protocol, listener, tls, move |client| route(client, advertised)))
}

/// Serves a client if this broker has a shard, and otherwise relays its connection to a broker that
/// has one. A connection reaches all shards of the broker that serves it, and Metadata responses
/// list the owners of the other shards.
async fn route(client: TcpClient, advertised: Advertised) -> Result<(), Closed> {
    let TcpClient { service, mut stream, origin, visitor, local } = client;
    // Where clients reach this broker.
    let address = match local {
        Some(local) => advertised.unwrap_or_else(|| (local.ip().to_string(), local.port())),
        None => {
            let own = service.brokers().into_iter().find(|broker| broker.is_self);
            own.and_then(|broker| split_host(&broker.address.kafka?)).unwrap_or_default()
        }
    };

    let route = visitor.step(service.locate(&Resource::Any, Protocol::Kafka, origin)).await?;
    let mut owner = match route.map_err(Closed::Fault)? {
        Route::Local(shard) => {
            let peer = service.peer(Protocol::Kafka, origin.address);
            return serve_client(Session::new(peer, shard, address), stream, visitor).await;
        }
        Route::Remote(ForwardedStream { stream, .. }) => stream,
    };

    // The owner authenticates the client, and closes the forwarded stream if that fails.
    let (mut from_client, mut to_client) = tokio::io::split(&mut stream);
    let (mut from_owner, mut to_owner) = tokio::io::split(&mut owner);
    let requests = async {
        tokio::io::copy(&mut from_client, &mut to_owner).await?;
        to_owner.shutdown().await
    };
    tokio::select! {
        // Metadata now names this broker as a leader, and the client would keep using this connection.
        () = service.serves_a_shard() => {}
        () = service.ending() => {}
        // A client that has sent its last request still gets the responses.
        Err(_) = requests => {}
        _ = tokio::io::copy(&mut from_owner, &mut to_client) => {}
    }
    Ok(())
}

/// Serves requests until the client disconnects or its token is revoked.
async fn serve_client(
    mut session: Session,
    mut stream: impl AsyncRead + AsyncWrite + Unpin,
    visitor: Visitor,
) -> Result<(), Closed> {
    let Peer { service, responses: response_memory, .. } = session.peer.clone();
    let home = Arc::clone(&session.home);
    let caller = session.caller.subscribe();

    if session.is_authenticated()
        && visitor.admit(&service, session.caller().identity().account()).is_err()
    {
        // The connection limit for anonymous clients is reached, but this client may still present
        // a token.
        session.caller.send_replace(None);
    }
    visitor.step(Box::pin(authenticate(&mut stream, &mut session))).await??;
    visitor.admit(&service, session.caller().identity().account())?;

    let (reader, writer) = tokio::io::split(stream);
    let (frames, received) = mpsc::channel(limits::KAFKA_REQUESTS_MAX);
    let (responses, ready) = mpsc::channel(limits::KAFKA_REQUESTS_MAX);
    let disconnected = SetOnce::new();

    let read = async {
        let end = tokio::select! {
            end = read(BufReader::with_capacity(READ_BUFFER_BYTES, reader), &caller, frames) => end,
            () = home.stopping() => Ok(()),
        };
        // Cannot fail: this is the only place that sets it.
        let _ = disconnected.set(());
        end
    };
    let serve = async {
        let handle = handle(session, received, responses, &disconnected);
        tokio::try_join!(read, handle, write(writer, ready, &response_memory)).map(drop)
    };
    tokio::select! {
        end = serve => end,
        closed = follow_token(caller.clone(), &visitor) => Err(closed),
    }
}

/// Serves small requests, one at a time, until the client has authenticated.
async fn authenticate(
    stream: &mut (impl AsyncRead + AsyncWrite + Unpin),
    session: &mut Session,
) -> Result<(), Closed> {
    for _ in 0..limits::KAFKA_HANDSHAKE_REQUESTS_MAX {
        if session.is_authenticated() {
            return Ok(());
        }
        let length = stream.read_u32().await.map_err(Closed::HandshakeIo)? as usize;
        let max = limits::HANDSHAKE_BYTES_MAX;
        if length > max {
            return Err(Closed::HandshakeTooLarge { length, max });
        }
        let mut request = vec![0; length];
        stream.read_exact(&mut request).await.map_err(Closed::HandshakeIo)?;
        let response = session.handle(request.into()).await?;
        if let Some(response) = response.await {
            stream.write_all(&response.bytes).await.map_err(Closed::HandshakeIo)?;
            stream.flush().await.map_err(Closed::HandshakeIo)?;
        }
    }
    Err(Closed::TooManyRequests)
}

/// Counts the connection against the connection limit of each token with which the client
/// authenticates. Returns the reason to close the connection when that limit is reached, or when
/// the token is no longer accepted.
async fn follow_token(mut caller: watch::Receiver<Option<Caller>>, visitor: &Visitor) -> Closed {
    loop {
        let current = caller.borrow_and_update().clone();
        let ended = async {
            let Some(current) = &current else { return std::future::pending().await };
            let identity = current.identity();
            match visitor.admit(&identity.peer().service, identity.account()) {
                Ok(()) => Closed::Fault(identity.revoked().await),
                Err(error) => error.into(),
            }
        };
        tokio::select! {
            closed = ended => return closed,
            // Fails if the session has been dropped.
            Ok(()) = caller.changed() => {}
        }
    }
}

/// The bytes of a request, and the memory permit that it holds until its response is ready.
type Frame = (Bytes, MemoryPermit);

/// Reads requests and passes them to `frames`, until the client disconnects or is idle for too
/// long.
async fn read(
    mut reader: impl AsyncRead + Unpin,
    caller: &watch::Receiver<Option<Caller>>,
    frames: mpsc::Sender<Frame>,
) -> Result<(), Closed> {
    loop {
        let mut length = [0; 4];
        match timeout(limits::KAFKA_IDLE_TIMEOUT, reader.read_exact(&mut length)).await {
            // The client is idle or has disconnected.
            Err(_) | Ok(Err(_)) => return Ok(()),
            Ok(Ok(_)) => {}
        }

        let length = u32::from_be_bytes(length) as usize;
        if length > limits::KAFKA_REQUEST_BYTES_MAX {
            let max = limits::KAFKA_REQUEST_BYTES_MAX;
            return Err(Closed::RequestTooLarge { length, max });
        }

        let permit = caller.borrow().as_ref().map(|caller| caller.identity().requests().permit());
        let permit = permit.expect("an admitted client has authenticated");
        let Some(frame) = read_frame(&mut reader, length, permit).await? else {
            return Ok(());
        };
        // Fails if the handler stopped on a malformed request.
        if frames.send(frame).await.is_err() {
            return Ok(());
        }
    }
}

/// Reads a request of `length` bytes, growing `permit` as the bytes arrive. Returns `None` if the
/// client disconnects.
async fn read_frame(
    reader: &mut (impl AsyncRead + Unpin),
    length: usize,
    mut permit: MemoryPermit,
) -> Result<Option<Frame>, Closed> {
    let mut bytes = BytesMut::new();
    let mut deadline = TransferDeadline::new(FRAME_DEADLINE);
    while bytes.len() < length {
        let next = (bytes.len() + CHUNK_BYTES).min(length);
        permit.grow(next, length - next).await;
        bytes.reserve(next - bytes.len());

        let mut part = (&mut *reader).take((next - bytes.len()) as u64);
        tokio::select! {
            read = deadline.wait(part.read_buf(&mut bytes)) => match read {
                Ok(Ok(0) | Err(_)) => return Ok(None),
                Ok(Ok(read)) => deadline.advance(read),
                Err(_) => return Err(Closed::ReadTimeout),
            },
            () = permit.evicted() => return Err(Closed::Evicted),
        }
    }
    Ok(Some((bytes.freeze(), permit)))
}

/// Handles the requests from `frames` in order, and passes their responses, which may complete
/// later, to `responses`.
async fn handle(
    mut session: Session,
    mut frames: mpsc::Receiver<Frame>,
    responses: mpsc::Sender<(ResponseFuture, MemoryPermit)>,
    disconnected: &SetOnce<()>,
) -> Result<(), Closed> {
    while let Some((frame, permit)) = frames.recv().await {
        let ended = async {
            disconnected.wait().await;
            sleep(DISCONNECT_GRACE).await;
        };
        let response = tokio::select! {
            response = session.handle(frame) => response?,
            () = ended => continue,
        };
        // Fails if the client has disconnected.
        if responses.send((response, permit)).await.is_err() {
            return Ok(());
        }
    }
    Ok(())
}

/// Sends responses in request order.
async fn write(
    mut writer: impl AsyncWrite + Unpin,
    mut responses: mpsc::Receiver<(ResponseFuture, MemoryPermit)>,
    memory: &MemoryBudget,
) -> Result<(), Closed> {
    while let Some((response, permit)) = responses.recv().await {
        let Some(response) = response.await else { continue };
        drop(permit);
        match tcp::send(&mut writer, &response.bytes, memory, || false).await {
            Ok(()) => {}
            Err(error) if error.kind() == ErrorKind::TimedOut => {
                return Err(Closed::Stalled);
            }
            // The client has disconnected.
            Err(_) => return Ok(()),
        }
    }
    // A clean shutdown shows the client that it has received everything.
    let _ = writer.shutdown().await;
    Ok(())
}
