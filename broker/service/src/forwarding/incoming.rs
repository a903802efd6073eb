//! Serves the streams that other brokers open to this one.
//!
//! A stream begins with a header that states its purpose, which this broker accepts or declines. It
//! then carries a *forwarded stream* with a client's own bytes, one *call* that runs for a client, or one
//! request of another shard. A *probe* carries nothing. A *shard* is a log with one owning broker.

use std::io;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use logmill_wire::{ErrorCode, Fault, Message as _, Protocol};
use tokio::io::AsyncReadExt as _;
use tokio::sync::mpsc;
use tokio::time::timeout;

use super::local::LocalShards;
use super::messages::{self, Client, Header, Purpose, Receipt};
use super::peers;
use super::requests::{ForwardedRequest, Outcome, reserve_reply_memory};
use crate::caller::Caller;
use crate::credential::Proof;
use crate::links::{ForwardedStream, InFlight, LinkStream, Origin};
use crate::service::Service;
use crate::shard::Shard;
use crate::{Result, limits};

/// The purpose of a stream that this broker has accepted, with what it needs to serve it.
enum Accepted {
    /// A client's connection, with a reserved place in the queue of its protocol's listener.
    ForwardedStream(mpsc::OwnedPermit<ForwardedStream>, Origin),
    /// A call, with the client that it runs for.
    Call(Caller),
    /// A request of another shard to this local one.
    Peer(Arc<Shard>),
    Probe,
}

impl Service {
    /// Serves a stream that an authenticated broker has opened.
    pub fn serve_link_stream(
        self: Arc<Self>,
        mut stream: Box<dyn LinkStream>,
    ) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let in_flight = InFlight(self.forwarding.in_flight.subscribe());
            let served = async {
                let header = timeout(limits::HELLO_DEADLINE, messages::read(&mut stream)).await??;
                let accepted = self.accept(header).await;
                let receipt = accepted.as_ref().map(drop).map_err(|fault| fault.clone().into());
                messages::write(&mut stream, &Receipt(receipt)).await?;

                match accepted {
                    Ok(Accepted::ForwardedStream(listener, origin)) => {
                        listener.send(ForwardedStream { stream, origin, in_flight });
                        Ok(())
                    }
                    Ok(Accepted::Call(caller)) => serve_call(&caller, stream).await,
                    Ok(Accepted::Peer(shard)) => {
                        // A shard repeats a request that fails, so this one need not delay a
                        // shutdown.
                        drop(in_flight);
                        peers::serve(&shard, stream).await
                    }
                    Ok(Accepted::Probe) | Err(_) => Ok(()),
                }
            };
            let served: io::Result<()> = served.await;
            if let Err(error) = served {
                tracing::debug!(%error, "a stream from another broker failed");
            }
        })
    }

    /// Decides whether to accept a stream. Fails unless this broker serves the header's shard and,
    /// for a call, can authenticate the client.
    async fn accept(self: &Arc<Self>, header: Header) -> Result<Accepted> {
        let Header { shard, protocol, purpose } = header;
        let served_shard = || {
            self.shard(shard).filter(|shard| !shard.is_stopping()).ok_or_else(|| {
                let moving = || format!("shard {shard} is moving to another broker; try again");
                Fault::new(ErrorCode::NotOwner, self.failure(Some(shard)).unwrap_or_else(moving))
            })
        };

        match purpose {
            Purpose::Call(client) => {
                Ok(Accepted::Call(client.authenticate(self, protocol, served_shard()?).await?))
            }
            Purpose::Peer => Ok(Accepted::Peer(served_shard()?)),
            Purpose::Probe { sender } => self.accept_probe(sender).map(|()| Accepted::Probe),
            Purpose::ForwardedStream(origin) => {
                let shard = served_shard()?;
                let listener = self.forwarding.listener(protocol).ok_or_else(|| {
                    let text =
                        format!("the owner of shard {} serves no {protocol} clients", shard.id());
                    Fault::bad_request(text)
                })?;
                let permit = listener.reserve_owned().await.map_err(|_| Fault::shutting_down())?;
                Ok(Accepted::ForwardedStream(permit, origin))
            }
        }
    }
}

impl Client {
    /// Authenticates the client of a forwarded call, and returns a caller that is restricted to
    /// `shard`.
    async fn authenticate(
        self,
        service: &Arc<Service>,
        protocol: Protocol,
        shard: Arc<Shard>,
    ) -> Result<Caller> {
        let peer = service.peer(protocol, self.address);
        let caller = match self.proof {
            Proof::Token(hash) => peer.authenticate_hash(&shard, None, hash).await?,
            Proof::Signature(topic) => peer.webhook_caller(&shard, &topic)?,
        };
        let caller = caller.pinned(shard);
        let caller = if self.is_part { caller.for_part() } else { caller };
        Ok(if self.is_read_only { caller.read_only() } else { caller })
    }
}

/// Reads a call from a stream, runs it and replies. Cancels the call if the sender closes the
/// stream first.
async fn serve_call(caller: &Caller, mut stream: Box<dyn LinkStream>) -> io::Result<()> {
    let request: ForwardedRequest =
        timeout(limits::FRAME_DEADLINE, messages::read(&mut stream)).await??;
    let handler = LocalShards(caller);
    let result = tokio::select! {
        result = request.serve(&handler) => result,
        _ = stream.read_u8() => return Ok(()),
    };

    let mut memory = caller.identity().peer().responses.permit();
    let encoded = result.and_then(|reply| {
        let bytes = Outcome(Ok(reply)).to_bytes()?;
        reserve_reply_memory(&mut memory, bytes.len()).map(|()| bytes)
    });
    let reply = async {
        match encoded {
            Ok(bytes) => messages::write_bytes(&mut stream, &bytes).await?,
            Err(fault) => messages::write(&mut stream, &Outcome(Err(fault.into()))).await?,
        }
        // The sender closes the stream once it has the reply.
        stream.read(&mut [0]).await.map(drop)
    };
    timeout(limits::REPLY_DEADLINE, reply).await?
}
