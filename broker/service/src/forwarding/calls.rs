//! Runs one operation on a shard of any broker, for a client that has authenticated with this one.
//!
//! The owner gets the hash of the client's token, not its rights, and looks it up in its own copy of the tokens.
//! For a webhook delivery, it gets the topic whose signature the sender has verified.

use std::collections::BTreeSet;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use logmill_engine::{Observed, Polled};
use logmill_model::limits::COMMIT_BYTES_MAX;
use logmill_model::{
    CorrectedPage, DeploymentName, DeploymentSpec, Offset, ReadRecords, Record, RecordSource,
    Search, SearchPage, ShardId, StartPosition, TopicName,
};
use logmill_wire::{
    Change, DeadLetterEdit, DeadLettersMarked, ErrorCode, Fault, Message, Mode, ModuleLogLine,
    Protocol, QueuePoll, Request, ResetRequest, Response, ops,
};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use super::messages::{self, Client, Purpose, SentFault, embedded};
use super::{LinkStream, Reached, Resource, redirect, unknown_outcome};
use crate::batches::{Published, SentBatches};
use crate::caller::Caller;
use crate::credential::Proof;
use crate::handlers::dead_letters::DlqEdit;
use crate::handlers::lanes::{CheckReset, LogPart, PollPart, Watch};
use crate::handlers::queues::{QueueNotePurge, QueuePurge, QueueRedrive, QueueStats};
use crate::handlers::topics::TopicAutoCreate;
use crate::memory::MemoryPermit;
use crate::service::Service;
use crate::shard::Shard;
use crate::{Result, limits};

/// Smaller replies need no memory from the budget for responses, so that the result of a change is
/// always delivered.
const UNCHARGED_BYTES_MAX: usize = 64 * 1024;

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

/// An operation on one shard, whose result is an `R`.
pub(crate) struct Call<R> {
    sent: SentCall,
    result: fn(Reply) -> Result<R>,
}

impl Call<Response> {
    pub(crate) fn control(request: Request) -> Self {
        let result = |reply| match reply {
            Reply::Control(response) => Ok(response),
            _ => Err(mismatch()),
        };
        Self { sent: SentCall::Control(request), result }
    }
}

/// Declares each call with its result, and the code that serves it. A row becomes a constructor of [`Call`].
macro_rules! calls {
    ($caller:ident; $($(#[$doc:meta])* $Name:ident: $name:ident($($field:ident: $Field:ty),*) -> $Result:ty = $serve:expr;)*) => {
        #[derive(Clone, Serialize, Deserialize)]
        #[expect(clippy::large_enum_variant, reason = "most calls are control requests")]
        enum SentCall {
            Control(#[serde(with = "embedded")] Request),
            $($Name(Box<($($Field,)*)>),)*
        }

        #[derive(Serialize, Deserialize)]
        enum Reply {
            Control(#[serde(with = "embedded")] Response),
            $($Name(Box<$Result>),)*
        }

        $(impl Call<$Result> {
            $(#[$doc])*
            pub(crate) fn $name($($field: $Field),*) -> Self {
                let result = |reply| match reply {
                    Reply::$Name(result) => Ok(*result),
                    _ => Err(mismatch()),
                };
                Self { sent: SentCall::$Name(Box::new(($($field,)*))), result }
            }
        })*

        impl SentCall {
            /// Runs it on the shard that the caller is pinned to, or else on the local one that has its resource.
            async fn run(self, $caller: &Caller) -> Result<Reply> {
                match self {
                    Self::Control(request) => $caller.dispatch(request).await.map(Reply::Control),
                    $(Self::$Name(fields) => {
                        let ($($field,)*) = *fields;
                        Box::pin(async { $serve }).await.map(Box::new).map(Reply::$Name)
                    })*
                }
            }
        }
    };
}

calls! {
    caller;
    /// Lists the queues on which the caller has any right.
    Queues: queues() -> Vec<(DeploymentName, DeploymentSpec)> = Ok(caller.local_queues());
    Read: read(topic: TopicName, partition: u32, from: StartPosition, max: usize) -> ReadRecords =
        caller.read_here(&topic, partition, from, max).await;
    ReadCorrected: read_corrected(topic: TopicName, partition: u32, from: StartPosition, after: Option<Offset>, max: usize)
        -> CorrectedPage = caller.read_corrected_here(&topic, partition, from, after, max).await;
    Search: search(topic: TopicName, search: Search) -> SearchPage = caller.search_here(&topic, &search).await;
    Produce: produce(topic: TopicName, record: Record) -> RecordSource = caller.produce_here(&topic, &record).await;
    /// Appends batches in one commit. The sender has charged the quota.
    Publish: publish(topic: TopicName, batches: SentBatches) -> Vec<Published> = caller.writer(&topic)?.publish_here(batches).await;
    /// Reads the record of which a producer has sent a duplicate.
    Original: original(topic: TopicName, partition: u32, offset: Offset) -> Option<Record> =
        caller.writer(&topic)?.read_here(partition, offset).await;
    /// Replaces the value of a dead letter.
    Edit: edit(edit: DeadLetterEdit, value: Bytes) -> Offset = caller.call(DlqEdit { edit, value }).await;
    /// Returns the ID and the metrics of the shard's owner, with the chart of this deployment.
    History: history(chart: Option<DeploymentName>) -> (Option<u32>, Bytes) = caller.history_here(chart.as_ref());
    /// Creates a missing topic for a producer.
    AutoCreate: auto_create(topic: TopicName) -> () = caller.call(TopicAutoCreate { topic }).await;
    /// Makes a change if these lookups are still current.
    Change: change(change: Change, mode: Mode, observed: Vec<Observed>) -> () =
        caller.change_here(change, mode, observed).await;
    Poll: poll(poll: QueuePoll) -> Polled = caller.call(PollPart(poll)).await;
    /// Waits until a queue may have a record, or for the longest time of a poll.
    Watch: watch(queue: DeploymentName) -> () = caller.call(Watch(queue)).await;
    Stats: stats(queue: DeploymentName) -> QueueStats = caller.queue(queue, None)?.local_stats().await;
    Purge: purge(name: DeploymentName) -> () = caller.call(QueuePurge { name }).await;
    NotePurge: note_purge(name: DeploymentName) -> () = caller.call(QueueNotePurge(name)).await;
    Redrive: redrive(redrive: ops::DlqRedrive) -> DeadLettersMarked = caller.call(QueueRedrive(redrive)).await;
    CheckReset: check_reset(reset: ResetRequest) -> () = caller.call(CheckReset(reset)).await;
    /// Reads a module's log without waiting, and numbers its future lines from `floor` at least. Also returns a
    /// sequence that no later line is below.
    Log: log(request: ops::ModuleLogs, floor: u64) -> (Vec<ModuleLogLine>, u64) = caller.call(LogPart(request, floor)).await;
}

#[derive(Serialize, Deserialize)]
struct Outcome(Result<Reply, SentFault>);

impl Message for SentCall {
    const NAME: &'static str = "forwarded call";
    const BYTES_MAX: usize = COMMIT_BYTES_MAX + (1 << 20);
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
    /// Runs a call on the shard that has its resource, whichever broker owns it.
    pub(crate) async fn call_owner<R>(&self, call: Call<R>) -> Result<R> {
        match call.sent.clone().run(self).await.and_then(call.result) {
            Err(fault) if fault.code == ErrorCode::OtherShard && !self.is_pinned() => {
                Box::pin(self.follow(&call, vec![fault])).await
            }
            result => result,
        }
    }

    /// Runs a call on a shard, whichever broker owns it.
    pub(crate) async fn call_shard<R>(&self, shard: ShardId, call: &Call<R>) -> Result<R> {
        self.call_shard_within(shard, call, Duration::MAX).await
    }

    /// Like [`call_shard`](Self::call_shard), but gives up unless the owner accepts the call within `wait`.
    pub(crate) async fn call_shard_within<R>(
        &self,
        shard: ShardId,
        call: &Call<R>,
        wait: Duration,
    ) -> Result<R> {
        Box::pin(self.send_call(shard, &call.sent, wait)).await.and_then(call.result)
    }

    async fn send_call(&self, shard: ShardId, call: &SentCall, wait: Duration) -> Result<Reply> {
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
            Reached::Local(shard) => call.clone().run(&self.clone().pinned(shard)).await,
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
    pub(crate) async fn follow<R>(&self, call: &Call<R>, mut redirects: Vec<Fault>) -> Result<R> {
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
        result = SentCall::run(call, caller) => result,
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
