//! Carries the requests that one shard makes of another, within this broker or over a link to
//! another broker.
//!
//! A *shard* is a log with one owning broker, and has its own engine. These requests are the
//! engines' own, such as replicating the catalog, and run for no client.

use std::io;
use std::sync::{Arc, Weak};

use logmill_engine::{BrokerView, PeerRequest, PeerResponse, ShardLinks};
use logmill_model::ShardId;
use logmill_task::TaskFuture;
use logmill_wire::{ErrorCode, Fault, Message, Protocol};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use super::Reached;
use super::messages::{self, Purpose, SentFault};
use super::placement::{Resource, remote_owner};
use crate::links::LinkStream;
use crate::service::Service;
use crate::shard::Shard;
use crate::{Result, limits};

#[derive(Serialize, Deserialize)]
struct SentRequest(PeerRequest);

#[derive(Serialize, Deserialize)]
struct SentResponse(std::result::Result<PeerResponse, SentFault>);

impl Message for SentRequest {
    const NAME: &'static str = "request of a shard";
    const BYTES_MAX: usize = logmill_model::limits::COMMIT_BYTES_MAX;
}

impl Message for SentResponse {
    const NAME: &'static str = "response to a shard";
    const BYTES_MAX: usize = limits::RESPONSE_BYTES_MAX;
}

/// The [`ShardLinks`] through which an engine reaches other shards. The reference is weak, because
/// the service owns the engines that hold it.
struct ServiceLinks(Weak<Service>);

impl ShardLinks for ServiceLinks {
    fn call(&self, shard: ShardId, request: PeerRequest) -> TaskFuture<'_, Result<PeerResponse>> {
        Box::pin(async move {
            self.0.upgrade().ok_or_else(Fault::shutting_down)?.call_peer(shard, request).await
        })
    }
}

impl Service {
    pub(crate) fn shard_links(self: &Arc<Self>) -> Arc<dyn ShardLinks> {
        Arc::new(ServiceLinks(Arc::downgrade(self)))
    }

    /// Runs a request in a shard, whichever broker owns it. Fails as soon as the shard moves to
    /// another owner.
    async fn call_peer(&self, shard: ShardId, request: PeerRequest) -> Result<PeerResponse> {
        let mut stream =
            match self.reach(&Resource::Shard(shard), Protocol::Quic, Purpose::Peer).await? {
                Reached::Local(shard) => return run(&shard, request).await,
                Reached::Remote(stream, _) => stream,
            };

        let exchange = async {
            messages::write(&mut stream, &SentRequest(request)).await?;
            messages::read(&mut stream).await
        };
        let failed = |cause: &dyn std::fmt::Display| {
            Fault::new(ErrorCode::Unavailable, format!("the link to its owner has failed: {cause}"))
        };
        tokio::select! {
            response = exchange => {
                let SentResponse(response) = response.map_err(|error: io::Error| failed(&error))?;
                response.map_err(Fault::from)
            }
            () = self.owner_changes(Resource::Shard(shard)) => Err(failed(&"the shard has another owner")),
        }
    }

    /// Waits until the other broker that owns a resource's shard is no longer the one that owns it
    /// now. This detects a dead owner much sooner than its link would fail. Never resolves on a
    /// standalone broker.
    pub async fn owner_changes(&self, resource: Resource) {
        let shard = self.shard_for(&resource);
        if let Some(cluster) = &self.cluster {
            let owner = |brokers: &Vec<BrokerView>| {
                remote_owner(shard, brokers).map(|owner| owner.address.clone())
            };
            let mut brokers = cluster.brokers();
            let first = owner(&brokers.borrow_and_update());
            if brokers.wait_for(|now| owner(now) != first).await.is_ok() {
                return;
            }
        }
        std::future::pending().await
    }
}

/// Runs a request in a local shard, and confirms that this broker still owned the shard.
async fn run(shard: &Shard, request: PeerRequest) -> Result<PeerResponse> {
    let engine = &shard.engine;
    let response = shard.unless_stopping(Box::pin(engine.shards().serve(request))).await?;
    Ok(engine.confirm().await.and(response)?)
}

/// Reads a request from another broker's stream, runs it and responds. Cancels the request if the
/// sender closes the stream first.
pub(super) async fn serve(shard: &Shard, mut stream: Box<dyn LinkStream>) -> io::Result<()> {
    let SentRequest(request) =
        timeout(limits::FRAME_DEADLINE, messages::read(&mut stream)).await??;
    let response = tokio::select! {
        response = run(shard, request) => response,
        _ = stream.read_u8() => return Ok(()),
    };

    let respond = async {
        messages::write(&mut stream, &SentResponse(response.map_err(Into::into))).await?;
        // The sender closes the stream once it has the response.
        stream.read(&mut [0]).await.map(drop)
    };
    timeout(limits::REPLY_DEADLINE, respond).await?
}
