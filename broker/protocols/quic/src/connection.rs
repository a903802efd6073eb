//! Serves one QUIC connection, from its handshake to its close.
//!
//! After the TLS handshake, a client authenticates with a *hello* on its first stream. Until then
//! it holds a *handshake slot*, from which a newer connection can *displace* it. A *link* is a
//! connection from another broker of the cluster.

use std::pin::pin;
use std::sync::Arc;

use logmill_service::{Caller, Service, metrics};
use logmill_task::TaskSet;
use logmill_wire::{ErrorCode, Fault, Frame, StreamKind};
use quinn::{Connection, Incoming, RecvStream, SendStream, ServerConfig, VarInt};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::{Instrument, debug, debug_span};

use crate::client::Client;
use crate::error::StreamError;
use crate::hello::{self, Authenticated, NotServed};
use crate::stream::{FrameReader, FrameWriter};
use crate::transport::WindowBudget;
use crate::{handlers, limits, link};
use logmill_service::admission::Handshake;

/// Performs the handshake, and then serves the connection until it closes or the broker stops.
/// `link` has the QUIC settings for a connection that claims to be from another broker, and is
/// `None` for a client.
pub(crate) async fn serve(
    service: Arc<Service>,
    windows: Arc<WindowBudget>,
    incoming: Incoming,
    link: Option<Arc<ServerConfig>>,
    slot: Handshake,
) {
    let client = tokio::select! {
        biased;
        () = service.ending() => return,
        client = accept_client(&service, incoming, link, slot) => client,
    };
    match client {
        Some((connection, Accepted::Client(client))) => {
            serve_client(&connection, &windows, *client).await;
        }
        Some((connection, Accepted::Broker)) => link::serve(&service, &connection).await,
        None => {}
    }
}

/// The authenticated other end of a connection.
enum Accepted {
    Client(Box<Authenticated>),
    /// Another broker of the cluster. Its link takes no connection slot.
    Broker,
}

/// Performs the handshake, and authenticates the client or broker. Returns `None` if that fails, or
/// the client was redirected to another broker.
async fn accept_client(
    service: &Arc<Service>,
    incoming: Incoming,
    link: Option<Arc<ServerConfig>>,
    slot: Handshake,
) -> Option<(Connection, Accepted)> {
    let deadline = Instant::now() + limits::HELLO_DEADLINE;
    let mut displaced = pin!(slot.displaced());
    let is_link = link.is_some();
    let connection = tokio::select! {
        connection = handshake(incoming, link, deadline) => connection,
        () = &mut displaced => None,
    };
    let Some(connection) = connection else {
        metrics::connection_refused("handshake");
        return None;
    };

    slot.set_silent(true);
    if is_link {
        let authenticated = tokio::select! {
            done = timeout_at(deadline, link::authenticate(&connection, service)) => done.ok()?,
            () = &mut displaced => return None,
        };
        if let Err(fault) = authenticated {
            reject(&connection, &fault);
            return None;
        }
        return Some((connection, Accepted::Broker));
    }

    let hello_result = tokio::select! {
        hello = timeout_at(deadline, hello::receive(&connection, service)) => hello,
        () = &mut displaced => {
            let busy = "too many connection attempts; try again later";
            reject(&connection, &Fault::new(ErrorCode::Overloaded, busy));
            return None;
        }
    };
    let client = match hello_result {
        Ok(Ok(client)) => client,
        Ok(Err(NotServed::Redirected(welcome, mut writer))) => {
            if writer.reply(&*welcome).await.is_ok() {
                // The client disconnects after reading the redirect.
                let read = async { tokio::join!(writer.finish(), connection.closed()) };
                linger(read, displaced).await;
            }
            return None;
        }
        Ok(Err(NotServed::Rejected(fault, writer))) => {
            // Also respond on the stream: the client's library may hide the close reason.
            linger(writer.reject(fault.clone()), displaced).await;
            reject(&connection, &fault);
            return None;
        }
        Ok(Err(NotServed::Gone)) => {
            metrics::connection_refused("gone");
            return None;
        }
        Err(_) => {
            reject(&connection, &Fault::bad_request(hello_timeout_message()));
            return None;
        }
    };
    Some((connection, Accepted::Client(Box::new(client))))
}

/// Gives a client that is not served a moment to receive the response, unless it is displaced from
/// its handshake slot first.
async fn linger(received: impl Future, displaced: impl Future<Output = ()>) {
    tokio::select! {
        _ = timeout(limits::GOODBYE_DEADLINE, received) => {}
        () = displaced => {}
    }
}

fn reject(connection: &Connection, fault: &Fault) {
    debug!(code = %fault.code, text = fault.text, "hello rejected");
    metrics::connection_refused(fault.code.name());
    close(connection, fault);
}

fn hello_timeout_message() -> String {
    let seconds = limits::HELLO_DEADLINE.as_secs();
    format!("no hello within {seconds} s; the first stream must begin with one")
}

async fn handshake(
    incoming: Incoming,
    link: Option<Arc<ServerConfig>>,
    deadline: Instant,
) -> Option<Connection> {
    let accepted = match link {
        Some(config) => incoming.accept_with(config),
        None => incoming.accept(),
    };
    let connecting = accepted.inspect_err(|error| debug!(%error, "accept failed")).ok()?;
    let connected = timeout_at(deadline, connecting).await;
    let connected = connected.inspect_err(|_| debug!("handshake timed out")).ok()?;
    connected.inspect_err(|error| debug!(%error, "handshake failed")).ok()
}

/// Closes a connection with the code and text of a fault.
fn close(connection: &Connection, fault: &Fault) {
    connection.close(VarInt::from_u32(fault.code.number().into()), fault.text.as_bytes());
}

/// Welcomes an authenticated client, and serves its streams until it disconnects, its token is
/// revoked or its shard stops. Then gives the last responses time to arrive.
async fn serve_client(connection: &Connection, windows: &WindowBudget, client: Authenticated) {
    let Authenticated { client: name, version, caller, permit: _permit, mut writer } = client;
    let shard = caller.identity().home();
    let _open = metrics::Open::connection();
    let (window, _memory) = windows.widen(connection);
    debug!(client = name, "client connected");

    let welcomed = writer.reply(&hello::welcome(&caller, version)).await;
    let mut streams = TaskSet::new("QUIC stream");
    if welcomed.is_ok() {
        streams.spawn(writer.finish().in_current_span());
        tokio::select! {
            () = serve_streams(&caller, connection, window, &mut streams) => {}
            fault = caller.identity().revoked() => close(connection, &fault),
        }
    }

    let last_responses = async { while streams.join_next().await.is_some() {} };
    let wait = limits::LAST_RESPONSES_WAIT + connection.rtt() * limits::LAST_RESPONSES_ROUND_TRIPS;
    tokio::select! {
        () = last_responses => {}
        () = async { shard.settled().await; sleep(wait).await } => {}
    }
    if shard.is_stopping() {
        close(connection, &Fault::shutting_down());
    }
    debug!(client = name, "client disconnected");
}

/// Accepts streams and spawns a task for each, until the client disconnects or its shard stops.
async fn serve_streams(
    caller: &Caller,
    connection: &Connection,
    window: u32,
    streams: &mut TaskSet<()>,
) {
    let client = Client::new(caller.clone(), connection.clone(), window);
    let client = Arc::new(client);
    loop {
        tokio::select! {
            biased;
            () = caller.identity().home().stopping() => return,
            Some(_) = streams.join_next() => {}
            opened = connection.accept_bi() => match opened {
                Ok((send, recv)) => {
                    let span = debug_span!("stream", id = %recv.id());
                    streams.spawn(serve_stream(Arc::clone(&client), send, recv).instrument(span));
                }
                Err(error) => {
                    debug!(%error, "connection closed");
                    return;
                }
            },
        }
    }
}

/// Reads the opening frame of a stream, and passes the stream to the handler for its kind.
async fn serve_stream(client: Arc<Client>, send: SendStream, recv: RecvStream) {
    let mut reader = FrameReader::new(recv, logmill_wire::Accepts::OPENINGS);
    let writer = FrameWriter::new(send);
    let opening =
        reader.next_within(&client.caller.identity().peer().uploads, limits::LARGE_REQUEST_BYTES);
    let (kind, bytes, mut memory) = match opening.await {
        Ok(Some((Frame::Open(kind, bytes), memory))) => (kind, bytes, memory),
        Ok(_) => return,
        Err(end) => return StreamError::from(end).end(&mut reader, writer).await,
    };
    if bytes.len() >= limits::LARGE_REQUEST_BYTES {
        memory.grow(bytes.len() * limits::DECODED_BYTES_PER_BYTE, 0).await;
    }

    let _open = metrics::Open::stream(kind);
    match kind {
        StreamKind::Control => handlers::control(&client, bytes, writer).await,
        StreamKind::Produce => {
            let produce = handlers::produce(&client, &bytes, reader, writer);
            client.while_connected(produce).await.unwrap_or_default();
        }
        StreamKind::Subscribe => {
            let subscribe = handlers::subscribe(&client, &bytes, reader, writer);
            client.while_connected(subscribe).await.unwrap_or_default();
        }
        StreamKind::Upload => handlers::upload(&client, &bytes, reader, writer).await,
        StreamKind::Hello => {
            let text = "hello is only allowed on the first stream of a connection";
            writer.reject(Fault::bad_request(text)).await;
        }
    }
}
