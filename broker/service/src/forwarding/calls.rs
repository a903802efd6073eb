//! Runs one operation on a shard of any broker, for a client that has authenticated with this one.
//!
//! The owner gets the hash of the client's token, not its rights, and looks it up in its own copy of the tokens.
//! For a webhook delivery, it gets the topic whose signature the sender has verified.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use logmill_model::limits::{COMMIT_BYTES_MAX, RECORD_BYTES_MAX};
use logmill_model::{
    DeploymentName, DeploymentSpec, Offset, ReadRecords, Record, Search, SearchPage, ShardId,
    StartPosition, TopicName,
};
use logmill_wire::{DeadLetterEdit, ErrorCode, Fault, Message, Protocol, Request, Response};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use super::messages::{self, Purpose, SentFault, embedded};
use super::{LinkStream, Reached, Resource, redirect, unknown_outcome};
use crate::authentication::Proof;
use crate::caller::Caller;
use crate::handlers::lanes::{LaneCall, LaneReply};
use crate::handles::writer::{Published, SentBatches};
use crate::memory::MemoryPermit;
use crate::service::Service;
use crate::shard::Shard;
use crate::{Result, limits};

/// Smaller replies need no memory from the budget for responses, so that the result of a change is
/// always delivered.
const UNCHARGED_BYTES_MAX: usize = 64 * 1024;

/// The client that a call runs for.
#[derive(Clone, Serialize, Deserialize)]
pub(super) struct Client {
    address: SocketAddr,
    proof: Proof,
    is_read_only: bool,
    /// Whether the call is for this shard's part of a spread resource.
    is_part: bool,
}

impl Client {
    pub(super) async fn authenticate(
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

/// An operation on one shard.
#[derive(Clone, Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "most calls are control requests")]
pub(crate) enum Call {
    Control(#[serde(with = "embedded")] Request),
    /// Lists the queues on which the caller has any right.
    Queues,
    Lanes(Box<LaneCall>),
    Read(Box<Read>),
    Search(Box<(TopicName, Search)>),
    Produce(Box<(TopicName, Record)>),
    /// Appends batches in one commit. The sender has charged the quota.
    Publish(Box<(TopicName, SentBatches)>),
    /// Replaces the value of a dead letter.
    Edit(Box<(DeadLetterEdit, Bytes)>),
    /// Returns the metrics of the shard's owner, with the chart of this deployment.
    History(Option<Box<DeploymentName>>),
    /// Creates a missing topic for a producer.
    AutoCreate(Box<TopicName>),
    /// Asks the controller shard whether a new queue takes over this topic.
    MayTakeOver(Box<TopicName>),
}

/// Reads up to `max` records of a partition.
#[derive(Clone, Serialize, Deserialize)]
pub(crate) struct Read {
    pub(super) topic: TopicName,
    pub(super) partition: u32,
    pub(super) from: StartPosition,
    pub(super) max: usize,
}

/// The result of the [`Call`] of the same name.
#[derive(Serialize, Deserialize)]
#[expect(clippy::large_enum_variant, reason = "most replies are control responses")]
pub(crate) enum Reply {
    Control(#[serde(with = "embedded")] Response),
    Queues(Vec<(DeploymentName, DeploymentSpec)>),
    Lanes(Box<LaneReply>),
    Read(Box<ReadRecords>),
    Search(Box<SearchPage>),
    /// The record's partition and offset.
    Produce(u32, Offset),
    /// In the order of the batches.
    Publish(Vec<Published>),
    Edit(Offset),
    /// The ID of the broker that replies, and its metrics.
    History(Box<(Option<u32>, Bytes)>),
    AutoCreate,
    MayTakeOver(bool),
}

#[derive(Serialize, Deserialize)]
struct Outcome(Result<Reply, SentFault>);

impl Message for Call {
    const NAME: &'static str = "forwarded call";
    const BYTES_MAX: usize = COMMIT_BYTES_MAX + RECORD_BYTES_MAX;
}

impl Message for Outcome {
    const NAME: &'static str = "reply to a forwarded call";
    const BYTES_MAX: usize = limits::RESPONSE_BYTES_MAX;
}

/// The fault for a reply of another type than its call has.
pub(crate) fn mismatch() -> Fault {
    let text = "the response of another broker does not match the request; all brokers of a cluster must run the same release";
    Fault::new(ErrorCode::Internal, text)
}

impl Caller {
    /// Runs a call on the shard that it is pinned to, or else on the local one that has its resource.
    async fn run_here(&self, call: Call) -> Result<Reply> {
        Ok(match call {
            Call::Control(request) => Reply::Control(self.dispatch(request).await?),
            Call::Queues => Reply::Queues(self.local_queues()),
            Call::Lanes(call) => Reply::Lanes(Box::new(Box::pin(call.run(self)).await?)),
            Call::Read(read) => Box::pin(self.read_here(&read)).await?,
            Call::Search(search) => Box::pin(self.search_here(&search.0, &search.1)).await?,
            Call::Produce(produce) => Box::pin(self.produce_here(&produce.0, &produce.1)).await?,
            Call::Publish(sent) => {
                let (topic, batches) = *sent;
                let writer = self.writer(&topic)?;
                Reply::Publish(Box::pin(writer.publish_here(batches)).await?)
            }
            Call::Edit(edit) => Box::pin(self.edit_here(edit.0, edit.1)).await?,
            Call::History(chart) => self.history_here(chart.as_deref())?,
            Call::AutoCreate(topic) => self
                .call(crate::handlers::topics::TopicAutoCreate { topic: *topic })
                .await
                .map(|()| Reply::AutoCreate)?,
            Call::MayTakeOver(topic) => {
                let cx = self.route(|_| true);
                Reply::MayTakeOver(cx.engine().deployments().may_take_over(&topic))
            }
        })
    }

    /// Runs a call on the shard that has its resource, whichever broker owns it.
    pub(crate) async fn call_owner(&self, call: Call) -> Result<Reply> {
        match self.run_here(call.clone()).await {
            Err(fault) if fault.code == ErrorCode::OtherShard && !self.is_pinned() => {
                Box::pin(self.follow(&call, vec![fault])).await
            }
            result => result,
        }
    }

    /// Runs a call on a shard, whichever broker owns it.
    pub(crate) async fn call_shard(&self, shard: ShardId, call: &Call) -> Result<Reply> {
        self.call_shard_within(shard, call, Duration::MAX).await
    }

    /// Like [`call_shard`](Self::call_shard), but gives up unless the owner accepts the call within `wait`.
    pub(crate) async fn call_shard_within(
        &self,
        shard: ShardId,
        call: &Call,
        wait: Duration,
    ) -> Result<Reply> {
        let peer = self.peer();
        let client = Client {
            address: peer.address,
            proof: self.proof(),
            is_read_only: self.is_read_only(),
            is_part: self.is_part(),
        };
        // An error here is known to have had no effect.
        let encoded = call.to_bytes()?;
        let resource = Resource::Shard(shard);
        let reaching = peer.service.reach(&resource, peer.protocol, Purpose::Call(client));
        let reached = timeout(wait, reaching).await.map_err(|_| {
            Fault::new(ErrorCode::NotOwner, format!("shard {shard} is unavailable; try again"))
        })?;
        match reached? {
            Reached::Local(shard) => self.clone().pinned(shard).run_here(call.clone()).await,
            Reached::Remote(mut stream, _in_flight) => {
                let mut memory = peer.responses.permit();
                let exchange = async {
                    messages::write_bytes(&mut stream, &encoded).await?;
                    let length = stream.read_u32().await? as usize;
                    if let Err(fault) = reserve(&mut memory, length) {
                        return Ok(Outcome(Err(fault.into())));
                    }
                    messages::read_body(&mut stream, length).await
                };
                let exchanged: io::Result<Outcome> = exchange.await;
                exchanged.map_err(|error| unknown_outcome(&error))?.0.map_err(Fault::from)
            }
        }
    }

    /// Runs a call on the shards that errors redirect it to, starting with those of the local shards.
    ///
    /// # Errors
    /// The last redirect, if it leads to a shard that has rejected the call before.
    pub(crate) async fn follow(&self, call: &Call, mut redirects: Vec<Fault>) -> Result<Reply> {
        let mut tried: BTreeSet<_> = self.contexts().map(|cx| cx.shard.id()).collect();
        while let Some(shard) =
            redirects.iter().filter_map(redirect).find(|shard| !tried.contains(shard))
        {
            tried.insert(shard);
            match self.call_shard(shard, call).await {
                Err(fault) if fault.code == ErrorCode::OtherShard => redirects.push(fault),
                result => return result,
            }
        }
        Err(redirects.pop().unwrap_or_else(Fault::shutting_down))
    }

    /// The shards that a list covers.
    pub(super) fn shards(&self) -> BTreeSet<ShardId> {
        let mut shards: BTreeSet<_> = self.contexts().map(|cx| cx.shard.id()).collect();
        if !self.is_pinned() {
            shards.extend(self.peer().service.known_shards());
        }
        shards
    }
}

/// Reserves the memory of a reply without waiting, which would hold it outside the budget.
fn reserve(memory: &mut MemoryPermit, bytes: usize) -> Result<()> {
    if bytes <= UNCHARGED_BYTES_MAX || memory.try_grow(bytes, 0) {
        return Ok(());
    }
    let text = "too many large responses are in flight; try again later";
    Err(Fault::new(ErrorCode::Overloaded, text))
}

/// Reads a call, runs it and replies. Cancels it if the sender closes the stream first.
pub(super) async fn serve(caller: &Caller, mut stream: Box<dyn LinkStream>) -> io::Result<()> {
    let call = timeout(limits::FRAME_DEADLINE, messages::read(&mut stream)).await??;
    let result = tokio::select! {
        result = caller.run_here(call) => result,
        _ = stream.read_u8() => return Ok(()),
    };
    let mut memory = caller.peer().responses.permit();
    let encoded = result.and_then(|reply| {
        let bytes = Outcome(Ok(reply)).to_bytes()?;
        reserve(&mut memory, bytes.len()).map(|()| bytes)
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
