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
    Protocol, QueuePoll, Request, ResetRequest, Response, TypedRequest, ops,
};
use serde::{Deserialize, Serialize};
use tokio::io::AsyncReadExt as _;
use tokio::time::timeout;

use super::messages::{self, Client, Embedded, Purpose, SentFault};
use super::{LinkStream, Reached, Resource, redirect, unknown_outcome};
use crate::batches::{Published, SentBatches};
use crate::caller::Caller;
use crate::caller::attempts::ChangeOutcome;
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

/// A [`ForwardedRequest`] whose result has the type `R`.
pub(crate) type Call<R> = TypedRequest<ForwardedRequest, R>;

logmill_wire::request_table! {
    /// A request that a broker sends to the owner of a shard on behalf of one of its clients.
    pub(crate) enum ForwardedRequest;
    /// The response to the [`ForwardedRequest`] of the same name.
    pub(crate) enum ForwardedResponse;
    /// Serves forwarded requests with the rights of the client.
    pub(crate) trait ForwardedHandler;

    /// Runs an operation of the public protocol. [`ForwardedRequest::operation`] builds this request.
    Control: control(request: Embedded<Request>) -> Embedded<Response>;
    /// Lists the queues on which the client has any right.
    Queues: queues() -> Vec<(DeploymentName, DeploymentSpec)>;
    /// Reads up to `max` records of a partition, without waiting for new ones.
    Read: read(topic: TopicName, partition: u32, from: StartPosition, max: usize) -> ReadRecords;
    /// Reads up to `max` records of a partition with the corrections of repairs applied. With `after`, the page
    /// continues after the record with that offset or ID.
    ReadCorrected: read_corrected(
        topic: TopicName,
        partition: u32,
        from: StartPosition,
        after: Option<Offset>,
        max: usize,
    ) -> CorrectedPage;
    /// Returns the next page of a search in a topic.
    Search: search(topic: TopicName, search: Search) -> SearchPage;
    /// Appends one record to a topic, and returns its position.
    Produce: produce(topic: TopicName, record: Record) -> RecordSource;
    /// Appends batches in one commit. The sender has already charged them to the client's quota.
    Publish: publish(topic: TopicName, batches: SentBatches) -> Vec<Published>;
    /// Reads the stored record of which a producer has sent a duplicate. Returns `None` if it has been removed.
    Original: original(topic: TopicName, partition: u32, offset: Offset) -> Option<Record>;
    /// Replaces the value of a dead letter, and returns the offset of the new dead letter.
    Edit: edit(edit: DeadLetterEdit, value: Bytes) -> Offset;
    /// Returns the receiver's broker ID and its encoded recent metrics, which include the chart of this deployment.
    History: history(chart: Option<DeploymentName>) -> (Option<u32>, Bytes);
    /// Creates a missing topic for a producer.
    AutoCreate: auto_create(topic: TopicName) -> ();
    /// Changes the catalog, unless one of the definitions that the sender has `observed` has changed since.
    Change: change(change: Change, mode: Mode, observed: Vec<Observed>) -> ChangeOutcome;
    /// Settles and leases records in the receiver's lanes of a queue.
    Poll: poll(poll: QueuePoll) -> Polled;
    /// Waits until a queue may have a record to lease, but no longer than a poll may wait.
    Watch: watch(queue: DeploymentName) -> ();
    /// Counts the records in the receiver's lanes of a queue.
    Stats: stats(queue: DeploymentName) -> QueueStats;
    /// Purges the receiver's lanes of a queue.
    Purge: purge(name: DeploymentName) -> ();
    /// Records the time of a queue's purge in the catalog.
    NotePurge: note_purge(name: DeploymentName) -> ();
    /// Sends dead letters back to their queue.
    Redrive: redrive(redrive: ops::DlqRedrive) -> DeadLettersMarked;
    /// Checks that the receiver would accept a reset of a deployment's cursors, and changes nothing.
    CheckReset: check_reset(reset: ResetRequest) -> ();
    /// Reads a module's log without waiting, and gives its future lines sequence numbers of at least `floor`. Also
    /// returns a lower bound for the sequence numbers of all future lines.
    Log: log(request: ops::ModuleLogs, floor: u64) -> (Vec<ModuleLogLine>, u64);
}

impl ForwardedRequest {
    /// Wraps an operation of the public protocol.
    pub(crate) fn operation(request: Request) -> Call<Response> {
        let control = Self::control(Embedded(request));
        let extract = |response| match response {
            ForwardedResponse::Control(Embedded(response)) => Some(response),
            _ => None,
        };
        Call { request: control.request, extract }
    }
}

/// Serves a request in the shard that the caller is pinned to, or else in the local shard that has its resource.
struct LocalShards<'a>(&'a Caller);

impl ForwardedHandler for LocalShards<'_> {
    type Error = Fault;

    async fn control(&self, request: Embedded<Request>) -> Result<Embedded<Response>> {
        self.0.dispatch(request.0).await.map(Embedded)
    }

    async fn queues(&self) -> Result<Vec<(DeploymentName, DeploymentSpec)>> {
        Ok(self.0.local_queues())
    }

    async fn read(
        &self,
        topic: TopicName,
        partition: u32,
        from: StartPosition,
        max: usize,
    ) -> Result<ReadRecords> {
        self.0.read_here(&topic, partition, from, max).await
    }

    async fn read_corrected(
        &self,
        topic: TopicName,
        partition: u32,
        from: StartPosition,
        after: Option<Offset>,
        max: usize,
    ) -> Result<CorrectedPage> {
        self.0.read_corrected_here(&topic, partition, from, after, max).await
    }

    async fn search(&self, topic: TopicName, search: Search) -> Result<SearchPage> {
        self.0.search_here(&topic, &search).await
    }

    async fn produce(&self, topic: TopicName, record: Record) -> Result<RecordSource> {
        self.0.produce_here(&topic, &record).await
    }

    async fn publish(&self, topic: TopicName, batches: SentBatches) -> Result<Vec<Published>> {
        self.0.writer(&topic)?.publish_here(batches).await
    }

    async fn original(
        &self,
        topic: TopicName,
        partition: u32,
        offset: Offset,
    ) -> Result<Option<Record>> {
        self.0.writer(&topic)?.read_here(partition, offset).await
    }

    async fn edit(&self, edit: DeadLetterEdit, value: Bytes) -> Result<Offset> {
        self.0.call(DlqEdit { edit, value }).await
    }

    async fn history(&self, chart: Option<DeploymentName>) -> Result<(Option<u32>, Bytes)> {
        self.0.history_here(chart.as_ref())
    }

    async fn auto_create(&self, topic: TopicName) -> Result<()> {
        self.0.call(TopicAutoCreate { topic }).await
    }

    async fn change(
        &self,
        change: Change,
        mode: Mode,
        observed: Vec<Observed>,
    ) -> Result<ChangeOutcome> {
        self.0.change_here(change, mode, observed).await
    }

    async fn poll(&self, poll: QueuePoll) -> Result<Polled> {
        self.0.call(PollPart(poll)).await
    }

    async fn watch(&self, queue: DeploymentName) -> Result<()> {
        self.0.call(Watch(queue)).await
    }

    async fn stats(&self, queue: DeploymentName) -> Result<QueueStats> {
        self.0.queue(queue, None)?.local_stats().await
    }

    async fn purge(&self, name: DeploymentName) -> Result<()> {
        self.0.call(QueuePurge { name }).await
    }

    async fn note_purge(&self, name: DeploymentName) -> Result<()> {
        self.0.call(QueueNotePurge(name)).await
    }

    async fn redrive(&self, redrive: ops::DlqRedrive) -> Result<DeadLettersMarked> {
        self.0.call(QueueRedrive(redrive)).await
    }

    async fn check_reset(&self, reset: ResetRequest) -> Result<()> {
        self.0.call(CheckReset(reset)).await
    }

    async fn log(&self, request: ops::ModuleLogs, floor: u64) -> Result<(Vec<ModuleLogLine>, u64)> {
        self.0.call(LogPart(request, floor)).await
    }
}

/// The message that replies to a [`ForwardedRequest`].
#[derive(Serialize, Deserialize)]
struct Outcome(Result<ForwardedResponse, SentFault>);

impl Message for ForwardedRequest {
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
        let response = call.request.clone().serve(&LocalShards(self)).await;
        match response.and_then(|response| (call.extract)(response).ok_or_else(mismatch)) {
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
        let response = Box::pin(self.send_call(shard, &call.request, wait)).await?;
        (call.extract)(response).ok_or_else(mismatch)
    }

    async fn send_call(
        &self,
        shard: ShardId,
        call: &ForwardedRequest,
        wait: Duration,
    ) -> Result<ForwardedResponse> {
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
            Reached::Local(shard) => {
                call.clone().serve(&LocalShards(&self.clone().pinned(shard))).await
            }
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
    let request: ForwardedRequest =
        timeout(limits::FRAME_DEADLINE, messages::read(&mut stream)).await??;
    let handler = LocalShards(caller);
    let result = tokio::select! {
        result = request.serve(&handler) => result,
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
