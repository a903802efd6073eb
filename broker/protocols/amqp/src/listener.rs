//! Accepts AMQP connections.
//!
//! Only the broker that owns the controller shard serves AMQP. Any other broker of a cluster
//! *relays* the connection to that *owner* through a forwarded stream.

use std::io::{self, ErrorKind};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use amq_protocol::protocol::AMQPClass;
use amq_protocol::protocol::connection::{AMQPMethod, OpenOk};
use bytes::BytesMut;
use futures_util::future::BoxFuture;
use logmill_service::admission::Account;
use logmill_service::tcp::{self, AdmissionError, TcpClient, TcpProtocol, Visitor};
use logmill_service::{ForwardedStream, LinkStream, Origin, Peer, Resource, Route, Service, Shard};
use logmill_wire::Protocol;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::connection::Connection;
use crate::error::{Code, Error};
use crate::frame::{self, Frames, PROTOCOL_HEADER, Payload};
use crate::handshake::Opened;
use crate::send_buffer::SendBuffer;
use crate::{handshake, limits};

/// Why the broker closed a connection.
#[derive(Debug, thiserror::Error)]
pub enum Closed {
    /// The stream failed.
    #[error(transparent)]
    Io(#[from] io::Error),
    /// The client did not authenticate in time, or a limit on connections is reached.
    #[error(transparent)]
    NotAdmitted(#[from] AdmissionError),
    /// The client sent another protocol header.
    #[error("the client does not speak AMQP 0-9-1")]
    OtherProtocol,
    /// The client stopped reading while other clients waited for memory.
    #[error("the client does not read its deliveries")]
    Stalled,
    /// The text of the broker's `connection.close`, or why no broker can serve the client.
    #[error("{0}")]
    Reason(String),
}

/// Serves AMQP on `listener` until the process stops. `tls` has the broker's current TLS
/// configuration.
pub fn serve(
    service: Arc<Service>,
    listener: TcpListener,
    tls: watch::Receiver<Arc<rustls::ServerConfig>>,
) -> BoxFuture<'static, ()> {
    let protocol = TcpProtocol {
        protocol: Protocol::Amqp,
        name: "AMQP",
        tls_hint: "use an amqps:// URL",
        alpn: None,
    };
    Box::pin(tcp::listen(service, protocol, listener, tls, serve_client))
}

/// Serves one connection until it closes, or relays it to the owner of the controller shard.
///
/// # Errors
/// The reason that the broker has closed the connection, unless the client did.
pub async fn serve_client(client: TcpClient) -> Result<(), Closed> {
    let TcpClient { service, mut stream, origin, visitor, .. } = client;
    let mut header = [0; PROTOCOL_HEADER.len()];
    visitor.step(stream.read_exact(&mut header)).await??;
    if header != PROTOCOL_HEADER {
        // The specification requires a server to respond with the version that it supports.
        visitor.step(stream.write_all(&PROTOCOL_HEADER)).await??;
        visitor.step(stream.shutdown()).await??;
        return Err(Closed::OtherProtocol);
    }

    let route = visitor
        .step(Box::pin(service.locate(&Resource::Controller, Protocol::Amqp, origin)))
        .await?;
    match route.map_err(|fault| Closed::Reason(fault.text))? {
        Route::Local(shard) => {
            let peer = service.peer(Protocol::Amqp, origin.address);
            serve_here(&peer, &shard, stream, origin, visitor).await
        }
        Route::Remote(ForwardedStream { stream: owner, in_flight, .. }) => {
            // A connection may last for hours, so a shutdown does not wait for it.
            drop(in_flight);
            Box::pin(relay(&service, stream, owner, origin, visitor)).await
        }
    }
}

/// Serves a connection on this broker, whose protocol header has been read. Handles its frames and
/// writes its send buffer concurrently.
async fn serve_here(
    peer: &Peer,
    shard: &Arc<Shard>,
    stream: Box<dyn LinkStream>,
    origin: Origin,
    visitor: Visitor,
) -> Result<(), Closed> {
    let (reader, writer) = tokio::io::split(stream);
    let frames = Frames::new(reader, limits::FRAME_BYTES_MIN as usize);
    let send_buffer = SendBuffer::default();
    let mut writing = pin!(send_buffer.write_to(writer, &peer.responses));
    let mut handling = Box::pin(handle_frames(frames, &send_buffer, peer, shard, origin, visitor));
    tokio::select! {
        result = &mut handling => {
            send_buffer.close();
            // A `close-ok` may be behind many deliveries. Writing ends if the client stalls.
            let wait = if result.is_ok() { Duration::MAX } else { limits::GOODBYE_DEADLINE };
            // Fails if the client has left.
            let _ = timeout(wait, writing).await;
            result
        }
        written = &mut writing => {
            if written.is_err_and(|error| error.kind() == ErrorKind::TimedOut) {
                return Err(Closed::Stalled);
            }
            // What the client sent before it left still takes effect.
            timeout(limits::FRAME_DEADLINE, handling).await.unwrap_or(Ok(()))
        }
    }
}

/// Runs the handshake, counts the client against the limits on connections, and handles its frames
/// until the connection closes.
async fn handle_frames(
    mut frames: Frames<impl AsyncRead + Unpin + Send>,
    send_buffer: &SendBuffer,
    peer: &Peer,
    shard: &Arc<Shard>,
    origin: Origin,
    visitor: Visitor,
) -> Result<(), Closed> {
    let opened =
        visitor.step(Box::pin(handshake::run(&mut frames, send_buffer, peer, shard))).await?;
    let Opened { caller, host, negotiated } = match opened {
        Ok(Some(opened)) => opened,
        Ok(None) => return Ok(()),
        Err(error) => return Err(close(&mut frames, send_buffer, &error).await),
    };

    if let Err(error) = admit(&visitor, &peer.service, caller.identity().account()) {
        return Err(close(&mut frames, send_buffer, &error).await);
    }
    if origin.hops > 0 {
        send_buffer.push(frame::encode_account(caller.identity().account()), None);
    }

    frames.bytes_max = negotiated.frame_bytes_max;
    send_buffer.set_heartbeat(negotiated.heartbeat.map(|interval| interval / 2));
    send_buffer.method(0, AMQPClass::Connection(AMQPMethod::OpenOk(OpenOk {})));
    let connection = Connection::new(caller, host, negotiated, send_buffer.clone());
    let result = Box::pin(connection.serve(&mut frames)).await;
    match result {
        Ok(()) => {
            linger(&mut frames).await;
            Ok(())
        }
        Err(error) => Err(close(&mut frames, send_buffer, &error).await),
    }
}

/// Takes a connection slot for a client that has completed the handshake.
fn admit(visitor: &Visitor, service: &Service, account: &Account) -> Result<(), Error> {
    visitor.admit(service, account).map_err(|error| Code::NotAllowed.error(error.to_string()))
}

/// Discards frames until the client closes its socket. Some clients, such as amqplib, keep writing
/// buffered frames after their `connection.close`, and would fail before they read the response.
async fn linger(frames: &mut Frames<impl AsyncRead + Unpin>) {
    let closed = async {
        while frames.fill().await {
            frames.clear();
        }
    };
    // The socket is closed either way.
    let _ = timeout(limits::LINGER, closed).await;
}

/// Sends `connection.close` for `error`, and briefly waits for the response. Closing a socket with
/// unread bytes would reset it, and the client could miss the reason.
async fn close(
    frames: &mut Frames<impl AsyncRead + Unpin>,
    send_buffer: &SendBuffer,
    error: &Error,
) -> Closed {
    send_buffer.method(0, error.close_connection());
    let acknowledged = async {
        loop {
            match frames.next().await {
                Ok(None) => return,
                Ok(Some((_, payload))) if is_connection_close(&payload) => return,
                Ok(Some(_)) => {}
                Err(_) => frames.clear(),
            }
        }
    };
    let _ = timeout(limits::GOODBYE_DEADLINE, acknowledged).await;
    Closed::Reason(error.to_string())
}

/// Whether `payload` is `connection.close` or `connection.close-ok`.
fn is_connection_close(payload: &Payload) -> bool {
    matches!(
        payload,
        Payload::Method(AMQPClass::Connection(AMQPMethod::Close(_) | AMQPMethod::CloseOk(_)))
    )
}

/// Relays a connection between a `client` and the `owner` of the controller shard, which
/// authenticates it. The owner's frames are forwarded whole, so that this broker can add a
/// `connection.close` when the forwarded stream closes, or when it has no connection slot for the client.
async fn relay(
    service: &Service,
    client: Box<dyn LinkStream>,
    mut owner: Box<dyn LinkStream>,
    origin: Origin,
    visitor: Visitor,
) -> Result<(), Closed> {
    visitor.step(owner.write_all(&PROTOCOL_HEADER)).await??;
    let (mut from_client, mut to_client) = tokio::io::split(client);
    let (from_owner, mut to_owner) = tokio::io::split(owner);
    let mut frames = Frames::new(from_owner, usize::MAX);
    let mut unsent = BytesMut::new();
    // Whether the owner has sent `connection.close` or `close-ok`.
    let mut is_closed = false;

    let requests = async {
        // The owner sees the end of the stream either way, and finishes what it has received.
        let _ = tokio::io::copy(&mut from_client, &mut to_owner).await;
        let _ = to_owner.shutdown().await;
        std::future::pending::<()>().await;
    };

    // Returns the error for a client that is not admitted.
    let responses = async {
        loop {
            let is_open = if visitor.is_admitted() {
                frames.fill().await
            } else {
                visitor.step(frames.fill()).await?
            };
            if !is_open {
                return Ok::<Option<Error>, Closed>(None);
            }
            while let Ok(Some(encoded)) = frames.take_encoded() {
                let is_for_connection = encoded[1..3] == [0, 0];
                let decoded = is_for_connection.then(|| frame::decode(encoded.clone()));
                if let Some(Ok((_, payload))) = decoded {
                    is_closed |= is_connection_close(&payload);
                    if let Payload::Body(body) = payload
                        && let Some(account) = Account::decode(&body)
                    {
                        if let Err(error) = admit(&visitor, service, &account) {
                            return Ok(Some(error));
                        }
                        // Only another relaying broker needs this frame.
                        if origin.hops == 0 {
                            continue;
                        }
                    }
                }
                unsent.extend_from_slice(&encoded);
            }
            to_client.write_all_buf(&mut unsent).await?;
            to_client.flush().await?;
        }
    };

    let rejection = tokio::select! {
        () = requests => None,
        result = responses => result?,
        () = service.owner_changes(Resource::Controller) => None,
        () = service.ending() => None,
    };

    let mut last = unsent.to_vec();
    if !is_closed {
        let error = rejection.clone().unwrap_or_else(Error::moved);
        frame::put_method(&mut last, 0, error.close_connection());
    }
    let closing = async {
        to_client.write_all(&last).await?;
        to_client.shutdown().await?;
        tokio::io::copy(&mut from_client, &mut tokio::io::sink()).await
    };
    // Fails if the client has left.
    let _ = timeout(limits::GOODBYE_DEADLINE, closing).await;
    match rejection {
        Some(error) => Err(Closed::Reason(error.to_string())),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use logmill_service::Phase;
    use logmill_service::admission::Handshakes;
    use tokio::io::duplex;

    use super::*;

    #[tokio::test]
    async fn a_relayed_client_over_the_connection_limit_gets_the_reason_instead_of_open_ok() {
        let (_sender, phase) = watch::channel(Phase::Serving);
        let service = Service::new(1, 64 << 20, phase, None);
        let handshakes = Handshakes::default();
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let origin = Origin { address, is_loopback: true, is_tls: false, hops: 0 };
        let account = Account::Token("t".parse().unwrap());
        let _only_slot = service.admission.admit(&account).unwrap();
        let (mut client, accepted) = duplex(4096);
        let (mut owner, forwarded) = duplex(4096);
        let mut open_ok = frame::encode_account(&account);
        frame::put_method(&mut open_ok, 0, AMQPClass::Connection(AMQPMethod::OpenOk(OpenOk {})));
        owner.write_all(&open_ok).await.unwrap();
        client.shutdown().await.unwrap();

        let visitor = Visitor::new(&handshakes, address);
        let relaying =
            Box::pin(relay(&service, Box::new(accepted), Box::new(forwarded), origin, visitor));
        let closed = timeout(limits::AUTHENTICATION_DEADLINE, relaying).await.unwrap().unwrap_err();

        let first = Frames::new(client, usize::MAX).next().await.unwrap();
        let error =
            Code::NotAllowed.error(service.admission.admit(&account).unwrap_err().to_string());
        assert_eq!(first, Some((0, Payload::Method(error.close_connection()))));
        assert_eq!(closed.to_string(), error.to_string());
    }
}
