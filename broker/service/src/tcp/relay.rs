//! Serves a TCP connection on the broker that owns the controller shard, whichever broker has
//! accepted it.
//!
//! The *controller* shard is the log that has all definitions, and its broker is called the *owner*
//! here. Any other broker *relays* the connection through a *forwarded stream*, a stream between the two
//! brokers. The client's bytes reach the owner unchanged. Only the owner can authenticate the
//! client, so it sends back frames of two kinds: the bytes for the client, and the account to which
//! the relaying broker charges the connection.
//!
//! | Bytes | Field |
//! |--:|---|
//! | 1 | 0 for bytes, 1 for an [encoded](Account::encode) account |
//! | 2 | The length of the rest, big-endian |

use std::io::{self, ErrorKind};
use std::sync::Arc;

use logmill_wire::Protocol;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _, split};
use tokio::time::timeout;

use super::{AdmissionError, TcpClient, Visitor};
use crate::admission::Account;
use crate::{ForwardedStream, LinkStream, Resource, Route, Service, Shard, limits};

/// The kind of a frame that has bytes for the client.
const BYTES: u8 = 0;
/// The kind of a frame that has the account as which the client has authenticated.
const ACCOUNT: u8 = 1;
/// The most bytes for the client in one frame.
const CHUNK_BYTES: usize = 32 * 1024;

/// Runs `serve` if this broker owns the controller shard. Otherwise relays the connection to the
/// owner, and closes it when the owner changes. `serve` must [admit](Visitor::admit) the client
/// before it responds to the client's credentials.
///
/// # Errors
/// The errors of `serve`; an [`AdmissionError`] if there is no owner, or a relayed client is not
/// admitted.
pub async fn serve_at_controller<F, E>(
    client: TcpClient,
    protocol: Protocol,
    serve: impl FnOnce(TcpClient, Arc<Shard>) -> F,
) -> Result<(), E>
where
    F: Future<Output = Result<(), E>>,
    E: From<AdmissionError>,
{
    let TcpClient { service, origin, visitor, .. } = &client;
    let located = Box::pin(service.locate(&Resource::Controller, protocol, *origin));
    let route =
        visitor.step(located).await?.map_err(|fault| AdmissionError::NoOwner(fault.text))?;
    match route {
        Route::Local(shard) if origin.hops == 0 => serve(client, shard).await,
        // Another broker relays this connection, and expects frames.
        Route::Local(shard) => {
            let visitor = visitor.clone();
            let (inner, outer) = tokio::io::duplex(CHUNK_BYTES);
            let forwarded = client.stream;
            let served = serve(TcpClient { stream: Box::new(inner), ..client }, shard);
            let (result, ()) =
                tokio::join!(served, Box::pin(send_frames(outer, forwarded, &visitor)));
            result
        }
        Route::Remote(ForwardedStream { stream: owner, in_flight, .. }) if origin.hops == 0 => {
            // A connection may last for hours, so a shutdown does not wait for it.
            drop(in_flight);
            let TcpClient { service, stream, visitor, .. } = client;
            Ok(Box::pin(relay(&service, stream, owner, &visitor)).await?)
        }
        Route::Remote(_) => Err(AdmissionError::NoOwner("the shard has moved".to_owned()).into()),
    }
}

/// Copies the client's bytes toward the server. Never returns, since the responses decide when the
/// connection ends.
async fn copy_requests(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
    // The receiver sees the end of the stream either way, and finishes what it has received.
    let _ = tokio::io::copy(&mut from, &mut to).await;
    let _ = to.shutdown().await;
    std::future::pending().await
}

/// Runs on the owner, between the protocol's `server` and the stream from the relaying broker.
/// Passes the client's bytes to the server, and wraps the server's bytes in frames, preceded by the
/// client's account whenever that has changed.
async fn send_frames(server: impl LinkStream, forwarded: Box<dyn LinkStream>, visitor: &Visitor) {
    let (mut from_server, to_server) = split(server);
    let (from_relay, mut to_relay) = split(forwarded);
    let responses = async {
        let mut sent = None;
        let mut chunk = vec![0; CHUNK_BYTES];
        while let length @ 1.. = from_server.read(&mut chunk).await? {
            let mut frames = Vec::with_capacity(length + 3);
            let mut put = |kind, bytes: &[u8]| {
                let length = u16::try_from(bytes.len()).expect("chunks and accounts are smaller");
                frames.push(kind);
                frames.extend(length.to_be_bytes());
                frames.extend(bytes);
            };
            if let Some(account) = visitor.account()
                && sent.as_ref() != Some(&account)
            {
                put(ACCOUNT, sent.insert(account).encode().as_bytes());
            }
            put(BYTES, &chunk[..length]);
            to_relay.write_all(&frames).await?;
        }
        to_relay.shutdown().await
    };
    tokio::select! {
        () = copy_requests(from_relay, to_server) => {}
        // After an error, the server finds its stream closed.
        _ = responses => {}
    }
}

/// Runs on the relaying broker. Passes the client's bytes to the owner, and unpacks the owner's
/// frames, until either side closes, the owner changes or this broker shuts down.
async fn relay(
    service: &Service,
    client: Box<dyn LinkStream>,
    owner: Box<dyn LinkStream>,
    visitor: &Visitor,
) -> Result<(), AdmissionError> {
    let (from_client, mut to_client) = split(client);
    let (mut from_owner, to_owner) = split(owner);
    let responses = async {
        loop {
            let frame = read_frame(&mut from_owner);
            let frame =
                if visitor.is_admitted() { frame.await } else { visitor.step(frame).await? };
            match frame {
                Ok((BYTES, bytes)) => {
                    to_client.write_all(&bytes).await?;
                    to_client.flush().await?;
                }
                Ok((_, account)) => {
                    let invalid = || io::Error::from(ErrorKind::InvalidData);
                    visitor.admit(service, &Account::decode(&account).ok_or_else(invalid)?)?;
                }
                Err(_) => return Ok(()),
            }
        }
    };

    let result = tokio::select! {
        () = copy_requests(from_client, to_owner) => Ok(()),
        result = responses => result,
        () = service.owner_changes(Resource::Controller) => Ok(()),
        () = service.ending() => Ok(()),
    };
    // Fails if the client has left.
    let _ = timeout(limits::GOODBYE_DEADLINE, to_client.shutdown()).await;
    result
}

/// Reads one frame from the owner, and returns its kind and its content.
async fn read_frame(owner: &mut (impl AsyncRead + Unpin)) -> io::Result<(u8, Vec<u8>)> {
    let kind = owner.read_u8().await?;
    let mut bytes = vec![0; owner.read_u16().await?.into()];
    owner.read_exact(&mut bytes).await?;
    Ok((kind, bytes))
}
