//! Runs a request in a shard of any broker, for a client that has authenticated with this broker.
//!
//! A *shard* is a log with one owning broker, and a *call* is a decoded request that is sent to
//! that owner. A *redirect* is an error with which a shard names the shard that has the requested
//! resource. A *pinned* caller is restricted to one shard.
//!
//! The owner gets the hash of the client's token, not its rights, and looks the hash up in its own
//! copy of the tokens. For a webhook delivery, it gets the topic whose signature the sender has
//! verified.

use std::collections::BTreeSet;
use std::io;
use std::time::Duration;

use logmill_model::ShardId;
use logmill_wire::{ErrorCode, Fault, Message as _};
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use super::local::LocalShards;
use super::messages::{self, Client, Purpose};
use super::placement::Resource;
use super::requests::{
    Call, ForwardedRequest, ForwardedResponse, Outcome, mismatch, reserve_reply_memory,
};
use super::{Reached, redirect, unknown_outcome};
use crate::Result;
use crate::caller::Caller;

/// Sends the calls of one client to the shards that must run them, whichever broker owns those.
#[derive(Clone, Copy)]
pub(crate) struct Forwarder<'a> {
    caller: &'a Caller,
}

impl<'a> Forwarder<'a> {
    pub(crate) fn new(caller: &'a Caller) -> Self {
        Self { caller }
    }

    /// Runs a call in the shard that has its resource. Tries this broker's shards first, and then
    /// follows their redirect, unless the caller is pinned.
    pub(crate) async fn call_owner<R>(self, call: Call<R>) -> Result<R> {
        let response = call.request.clone().serve(&LocalShards(self.caller)).await;
        match response.and_then(|response| (call.extract)(response).ok_or_else(mismatch)) {
            Err(fault) if fault.code == ErrorCode::OtherShard && !self.caller.is_pinned() => {
                Box::pin(self.follow(&call, vec![fault])).await
            }
            result => result,
        }
    }

    /// Runs a call in the given shard, whichever broker owns it.
    pub(crate) async fn call_shard<R>(self, shard: ShardId, call: &Call<R>) -> Result<R> {
        self.call_shard_within(shard, call, Duration::MAX).await
    }

    /// Like [`call_shard`](Self::call_shard), but gives up unless the owner accepts the call within `wait`.
    pub(crate) async fn call_shard_within<R>(
        self,
        shard: ShardId,
        call: &Call<R>,
        wait: Duration,
    ) -> Result<R> {
        let response = Box::pin(self.send_call(shard, &call.request, wait)).await?;
        (call.extract)(response).ok_or_else(mismatch)
    }

    async fn send_call(
        self,
        shard: ShardId,
        call: &ForwardedRequest,
        wait: Duration,
    ) -> Result<ForwardedResponse> {
        let identity = self.caller.identity();
        let peer = identity.peer();
        let client = Client {
            address: peer.address,
            proof: identity.proof(),
            is_read_only: identity.is_read_only,
            is_part: self.caller.is_part(),
        };
        // Encoding comes first, since an error before the owner is reached certainly had no effect.
        let encoded = call.to_bytes()?;

        let resource = Resource::Shard(shard);
        let reaching = peer.service.reach(&resource, peer.protocol, Purpose::Call(client));
        let reached = timeout(wait, reaching).await.map_err(|_| {
            Fault::new(ErrorCode::NotOwner, format!("shard {shard} is unavailable; try again"))
        })?;

        match reached? {
            Reached::Local(shard) => {
                call.clone().serve(&LocalShards(&self.caller.clone().pinned(shard))).await
            }
            Reached::Remote(mut stream, _in_flight) => {
                let mut memory = peer.responses.permit();
                let exchange = async {
                    messages::write_bytes(&mut stream, &encoded).await?;
                    let length = stream.read_u32().await? as usize;
                    if let Err(fault) = reserve_reply_memory(&mut memory, length) {
                        return Ok(Outcome(Err(fault.into())));
                    }
                    messages::read_body(&mut stream, length).await
                };
                let exchanged: io::Result<Outcome> = exchange.await;
                let Outcome(result) = exchanged.map_err(|error| unknown_outcome(&error))?;
                result.map_err(Fault::from)
            }
        }
    }

    /// Runs a call in the shard that a redirect names, and follows further redirects. `redirects`
    /// are the errors with which the local shards have rejected the call. No shard is tried twice.
    ///
    /// # Errors
    /// The last redirect, if all redirects lead to shards that have already rejected the call.
    pub(crate) async fn follow<R>(self, call: &Call<R>, mut redirects: Vec<Fault>) -> Result<R> {
        let mut tried: BTreeSet<_> =
            self.caller.local_shards().iter().map(|shard| shard.id()).collect();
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

    /// The shards that a listing for this caller must cover: all shards of the cluster, or only the
    /// one that the caller is pinned to.
    pub(crate) fn shards(self) -> BTreeSet<ShardId> {
        let mut shards: BTreeSet<_> =
            self.caller.local_shards().iter().map(|shard| shard.id()).collect();
        if !self.caller.is_pinned() {
            shards.extend(self.caller.identity().peer().service.known_shards());
        }
        shards
    }
}
