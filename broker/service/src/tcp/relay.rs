//! Serves a connection on the owner of the controller shard, whichever broker has accepted it.
//!
//! The client's bytes reach the owner as they are. Only the owner can authenticate them, so it sends frames: the bytes
//! for the client, and the account that the relaying broker charges for the connection.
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
use crate::{LinkStream, Resource, Route, Service, Shard, Tunnel, limits};

const BYTES: u8 = 0;
const ACCOUNT: u8 = 1;
const CHUNK_BYTES: usize = 32 * 1024;

/// Runs `serve` if this broker owns the controller shard, and otherwise relays the connection to the owner until that
/// changes. `serve` must [admit](Visitor::admit) the client before it responds to its credentials.
///
/// # Errors
/// Those of `serve`; if there is no owner, or a relayed client is not admitted.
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
        Route::Local(shard) => {
            let visitor = visitor.clone();
            let (inner, outer) = tokio::io::duplex(CHUNK_BYTES);
            let tunnel = client.stream;
            let served = serve(TcpClient { stream: Box::new(inner), ..client }, shard);
            tokio::join!(served, Box::pin(send_frames(outer, tunnel, &visitor))).0
        }
        Route::Remote(Tunnel { stream: owner, in_flight, .. }) if origin.hops == 0 => {
            // A connection may last for hours, so a shutdown does not wait for it.
            drop(in_flight);
            let TcpClient { service, stream, visitor, .. } = client;
            Ok(Box::pin(relay(&service, stream, owner, &visitor)).await?)
        }
        Route::Remote(_) => Err(AdmissionError::NoOwner("the shard has moved".to_owned()).into()),
    }
}

/// Copies the client's bytes, and then waits forever: the responses decide when the connection ends.
async fn copy_requests(mut from: impl AsyncRead + Unpin, mut to: impl AsyncWrite + Unpin) {
    // The receiver sees the end of the stream either way, and finishes what it has received.
    let _ = tokio::io::copy(&mut from, &mut to).await;
    let _ = to.shutdown().await;
    std::future::pending().await
}

/// Connects the owner's side of a connection to its tunnel.
async fn send_frames(server: impl LinkStream, tunnel: Box<dyn LinkStream>, visitor: &Visitor) {
    let (mut from_server, to_server) = split(server);
    let (from_tunnel, mut to_tunnel) = split(tunnel);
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
            if let Some(account) = visitor.account().filter(|now| sent.as_ref() != Some(now)) {
                put(ACCOUNT, sent.insert(account).encode().as_bytes());
            }
            put(BYTES, &chunk[..length]);
            to_tunnel.write_all(&frames).await?;
        }
        to_tunnel.shutdown().await
    };
    tokio::select! {
        () = copy_requests(from_tunnel, to_server) => {}
        // After an error, the server finds its stream closed.
        _ = responses => {}
    }
}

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

async fn read_frame(owner: &mut (impl AsyncRead + Unpin)) -> io::Result<(u8, Vec<u8>)> {
    let kind = owner.read_u8().await?;
    let mut bytes = vec![0; owner.read_u16().await?.into()];
    owner.read_exact(&mut bytes).await?;
    Ok((kind, bytes))
}
