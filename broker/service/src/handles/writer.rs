//! Writes records to a topic.
//!
//! Every write is a [`ProduceRequest`], and takes the same three steps:
//!
//! 1. **Admit:** wait for the token's quota, and charge it.
//! 2. **Propose:** pass the request to a shard, which fixes its position in the log or rejects it.
//! 3. **Acknowledge:** wait until the commit is durable.
//!
//! The last step is a separate future, so that a connection can pipeline its requests.
//!
//! A *shard* is a log with one owning broker, and no commit spans shards. A writer's *own shard* is
//! the local shard on which it was opened. Records for one other shard are sent to that shard's
//! owner. Records for several shards are committed to *forwarding queues* in the own shard, from
//! which the other shards receive them, so that all of them are stored or none. A *spread* topic
//! has partitions in several shards. *Routers* and *bindings* copy a topic's records to other
//! topics in the commit that appends them.
//!
//! The `# Errors` sections name error codes in words: *other shard* redirects a request, *not
//! owner* means that a shard's owner cannot be reached, and *unknown* that a request may or may not
//! have taken effect.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use logmill_engine::{
    Ack, Discard, Error, Isolation, JointCommit, PartitionChunk, Produce, ProduceRequest,
    Producing, RoomPermit, StateError, TransactionError,
};
use logmill_model::internal::{ResourceName, TopicRecord};
use logmill_model::{
    DeploymentName, Offset, PartitionId, PrivateName, Record, Right, ShardId, Timestamp, TopicName,
};
use logmill_wire::{ErrorCode, Fault, Protocol};
use tokio::time::timeout;

use super::reader::TopicReader;
use crate::batches::{BatchLayout, Batches, Published, SentBatches, Stored};
use crate::caller::Caller;
use crate::context::Context;
use crate::forwarding::calls::Forwarder;
use crate::forwarding::requests::ForwardedRequest;
use crate::permission::Permission;
use crate::{Result, limits, metrics};

/// A client's handle for producing to one topic. [`Caller::writer`] opens it.
#[derive(Clone)]
pub struct TopicWriter {
    pub(super) cx: Context,
    topic: TopicName,
    /// The queue that the records are addressed to, if any.
    queue: Option<DeploymentName>,
}

/// A future that resolves when written records are durable. Their order in the log is already
/// fixed.
pub type Storing = BoxFuture<'static, Result<Stored>>;

/// The ordering that [`TopicWriter::write`] guarantees, in addition to keeping the records of each
/// partition in order.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WriteOrder {
    /// Routers and bindings handle the records batch by batch. Records for one other shard are sent
    /// straight to its owner, where they can overtake earlier writes that are still in a forwarding
    /// queue.
    Relaxed,
    /// Each partition gets its copies and router outputs in the order of the input. That can take
    /// more appends than a commit may have, so the caller must be able to split its records.
    ///
    /// The records of a spread topic are always committed in the writer's own shard, even if all are
    /// for one other shard. Sent there directly, they could overtake the records in a forwarding
    /// queue, and later copies could overtake theirs. They are still rejected if their partition is
    /// full.
    Strict,
}

/// The shard that commits a request.
enum WriteRoute<'a> {
    /// The writer's own shard, which proposes the request in this way.
    Local(Proposal<'a>),
    /// Another shard, which has all the partitions of the request.
    Remote(ShardId),
}

/// The way in which a local shard commits a request.
enum Proposal<'a> {
    /// The records go straight to their partitions, which are all in the committing shard.
    Direct,
    /// Like `Direct`, but the records become a part of a commit that has other changes too, and is
    /// proposed later.
    Joint(&'a mut JointCommit),
    /// The records for partitions of other shards go to the forwarding queues.
    Forwarded {
        /// The shards that have the partitions.
        shards: BTreeSet<ShardId>,
        /// Whether to check first that the partitions of the other shards are not full.
        reserves_room: bool,
    },
}

/// A request that was proposed to a local shard, and is not yet known to be durable.
struct PendingWrite {
    cx: Context,
    topic: TopicName,
    commit: Producing,
    /// When the request was admitted.
    received: Instant,
}

/// The result of a durable request.
struct Acknowledged {
    /// One ack for each batch of the request.
    acks: Vec<Ack>,
    /// Whether the other shards have received the records that the commit forwards to them.
    has_arrived: bool,
}

impl Caller {
    /// Opens a topic for producing.
    ///
    /// Over AMQP, any client that may produce somewhere can open the topic of a private queue, to
    /// reply to it. That is safe because the name is unguessable, and AMQP never creates a topic
    /// for a message.
    ///
    /// # Errors
    /// Unauthenticated, forbidden. A missing topic is reported when the handle is used.
    pub fn writer(&self, topic: &TopicName) -> Result<TopicWriter> {
        let cx = Context::for_resource(self, || ResourceName::Topic(topic.clone()));
        let is_reply = self.identity().peer().protocol == Protocol::Amqp
            && PrivateName::parse(topic.as_str()).is_some();
        let permission = if is_reply {
            Permission::AnyTopic(Right::Produce)
        } else {
            Permission::Topic(Right::Produce, topic)
        };
        Ok(TopicWriter { cx: cx.open("produce", &permission)?, topic: topic.clone(), queue: None })
    }
}

impl PendingWrite {
    /// Waits as [`wait`](Self::wait) does, and counts the acks in the metrics.
    async fn acknowledge(mut self) -> Result<Acknowledged> {
        let acknowledged = self.wait().await?;
        let protocol = self.cx.identity().peer().protocol;
        metrics::acked(protocol, acknowledged.acks.len(), self.received.elapsed());
        Ok(acknowledged)
    }

    /// Waits until the records are durable, and then for a limited time until other shards have
    /// received them.
    async fn wait(&mut self) -> Result<Acknowledged> {
        let acks = match (&mut self.commit).await {
            Ok(acks) => acks,
            Err(error) => {
                self.log_rejected_transaction(&error);
                return Err(self.cx.fault(error));
            }
        };
        if acks.iter().any(|ack| !ack.overflowed.is_empty()) {
            Box::pin(self.cx.engine().topics().route_overflowed(&mut self.commit)).await;
        }
        if self.commit.queued().is_empty() {
            return Ok(Acknowledged { acks, has_arrived: true });
        }

        // Copies for stream modules are awaited too, since the producer's next record could
        // otherwise overtake them.
        let shards = self.cx.engine().shards();
        let mut ends = Vec::new();
        for queued in self.commit.queued() {
            if !queued.is_derived || shards.is_worth_awaiting(queued.queue, limits::FORWARDED_WAIT)
            {
                ends.push((queued.queue, queued.end));
            }
        }
        let forwarded = Box::pin(self.cx.shard.unless_stopping(shards.wait_until_forwarded(&ends)));
        let time_left = limits::FORWARDED_WAIT.saturating_sub(self.received.elapsed());
        let has_arrived = matches!(timeout(time_left, forwarded).await, Ok(Ok(())));
        Ok(Acknowledged { acks, has_arrived })
    }

    /// Logs why a batch could not be added to its transaction, because librdkafka does not show the
    /// error's text. The log messages are rate limited.
    fn log_rejected_transaction(&self, error: &Error) {
        let Some(reason @ (TransactionError::Unsupported(_) | TransactionError::TooLarge)) =
            error.transaction_error()
        else {
            return;
        };
        let Self { cx, topic, .. } = self;
        let principal = cx.principal().name();
        let key =
            (principal.to_owned(), cx.identity().peer().protocol, "transaction.produce".to_owned());
        if let Some(omitted) = cx.service().denials.admit_at(key, cx.shard.now()) {
            tracing::warn!(%topic, principal, %reason, omitted, "rejected a transactional batch");
        }
    }
}

impl TopicWriter {
    /// Addresses all records of this writer to a queue that reads the topic. Once that queue is
    /// deleted, writes fail with unknown deployment, so that the records cannot reach a later queue
    /// of the same name.
    #[must_use]
    pub fn for_queue(self, queue: DeploymentName) -> Self {
        Self { queue: Some(queue), ..self }
    }

    /// Returns the topic's partition count. Creates a missing topic if the broker creates topics on
    /// demand.
    ///
    /// # Errors
    /// Unknown topic, other shard; unknown partition if the topic has no partition with the index
    /// `required`.
    pub async fn partitions(&self, required: Option<u32>) -> Result<u32> {
        let counted = self.cx.engine().topics().partition_count(&self.topic).await;
        let partitions = counted.map_err(|error| self.cx.fault(error))?;
        if let Some(partition) = required
            && partition >= partitions
        {
            let topic = self.topic.clone();
            return Err(StateError::UnknownPartition { topic, partition, partitions }.into());
        }
        Ok(partitions)
    }

    /// The topic's definition, or `None` if the writer's own shard does not have it.
    pub fn record(&self) -> Option<Arc<TopicRecord>> {
        self.cx.engine().topics().record(&self.topic).ok()
    }

    /// Returns the topic's name if records written now can reach no other topic: the topic belongs
    /// to a queue in a local shard, and has no binding or router.
    ///
    /// Such a topic cannot stop storing its records while the queue exists, so records that are
    /// marked as [direct](Batches::set_direct) reach no other topic later either.
    #[must_use]
    pub fn sole_destination(&self) -> Option<TopicName> {
        let has_queue = self.queue.is_some() || PrivateName::parse(self.topic.as_str()).is_some();
        let topics = self.cx.engine().topics();
        let is_sole = has_queue && self.record().is_some() && topics.only_stores(&self.topic);
        is_sole.then(|| self.topic.clone())
    }

    /// Validates a client's batch in the native format against its checksum `crc`, and returns it as
    /// a batch for `partition` whose idempotency keys are explicit.
    ///
    /// # Errors
    /// The checksum is wrong, the batch is malformed, or a record is too large or has a reserved
    /// header.
    pub async fn validate(&self, partition: u32, batch: Bytes, crc: u32) -> Result<Produce> {
        let (batch, has_explicit_keys) = self.cx.service().validator.check(batch, crc).await?;
        Ok(Produce { has_explicit_keys, ..Produce::new(partition, batch) })
    }

    /// Appends batches that the client has assigned to partitions of one local shard, in one
    /// commit. When this returns, their order in the log is fixed. The returned future resolves
    /// when they are durable, with an ack for each batch.
    ///
    /// The request's `queue` is replaced by [the writer's](Self::for_queue).
    ///
    /// # Errors
    /// From either step: the topic is missing or full, a router or binding rejects a record, or a
    /// sequence or expected offset does not match.
    pub async fn append(
        &self,
        mut request: ProduceRequest,
    ) -> Result<impl Future<Output = Result<Vec<Ack>>> + Send + use<>> {
        request.queue.clone_from(&self.queue);
        let partition = request.batches.first().map_or(0, |first| first.partition);
        let cx = self.cx.for_partition(&self.topic, partition);
        let received = self.admit(&request).await?;
        let pending = self.propose(cx, request, Proposal::Direct, received).await?;
        Ok(async move { Ok(pending.acknowledge().await?.acks) })
    }

    /// Like [`append`](Self::append), but lets the batches of several independent requests share one
    /// commit. The returned future fails only if the outcome of that commit is unknown.
    ///
    /// Returns `None`, without any effect, unless each request would have succeeded on its own and
    /// without waiting for the token's quota. The caller then appends the requests one by one.
    pub async fn try_append_together(
        &self,
        batches: &[Produce],
    ) -> Option<impl Future<Output = Result<Vec<Ack>>> + Send + use<>> {
        self.cx.identity().verify().ok()?;
        let cx = self.cx.for_partition(&self.topic, batches.first()?.partition);
        let bytes = batches.iter().map(|produce| produce.batch.bytes().len()).sum();
        let throttle = cx.identity().meter().throttle();
        let is_throttled = throttle.is_some_and(|throttle| !throttle.produce.allows(bytes));
        if is_throttled || self.queue.is_some() {
            return None;
        }

        let received = Instant::now();
        let commit = cx.engine().topics().try_produce_together(&self.topic, batches).await?;
        self.charge(batches);
        let pending = PendingWrite { cx, topic: self.topic.clone(), commit, received };
        Some(async move { Ok(pending.acknowledge().await?.acks) })
    }

    /// Stores records in the partitions of any shards: all of them or none. When this returns, their
    /// order in the log is fixed, and the returned future resolves when they are durable. Records
    /// that were sent to the owner of another shard are durable when this returns.
    ///
    /// Records with explicit idempotency keys take one commit per shard.
    ///
    /// # Errors
    /// As [`append`](Self::append); not owner or unknown if another shard does not respond; topic
    /// full or unavailable while forwarding to one of the shards fails.
    ///
    /// **Only the first step rejects records**, so a caller can resubmit them before any later ones.
    /// The returned future fails only if their outcome is unknown.
    pub fn write(&self, mut batches: Batches, order: WriteOrder) -> BoxFuture<'_, Result<Storing>> {
        Box::pin(async move {
            if order == WriteOrder::Strict {
                batches.keep_input_order();
            }
            let route = self.choose_route(&batches.request, order);
            if matches!(route, WriteRoute::Local(Proposal::Forwarded { .. }))
                && batches.request.batches.iter().any(|produce| produce.has_explicit_keys)
                && let Some(topic) = self.record()
                && topic.policy.dedupe_window_ms.is_none()
            {
                return Ok(already_stored(Box::pin(self.write_to_owners(&topic, batches)).await?));
            }
            self.write_via(route, batches).await
        })
    }

    /// Stores records with explicit keys in one commit per shard, and waits until they are durable.
    /// They cannot pass the forwarding queues, because only a dedupe window compares keys on arrival.
    ///
    /// # Errors
    /// Unknown if one shard has stored records and another has failed, so that any other error still
    /// means that nothing was stored.
    async fn write_to_owners(&self, topic: &TopicRecord, batches: Batches) -> Result<Stored> {
        for records in batches.iter().filter_map(logmill_model::RecordBatch::plain) {
            records.check_values(topic.policy.value_bytes_max())?;
        }

        let mut published = Vec::new();
        let mut faults = Vec::new();
        for (indexes, result) in self.write_by_shard(batches).await {
            match result {
                Ok(positions) => published.extend(indexes.into_iter().zip(positions)),
                Err(fault) => faults.push(fault),
            }
        }

        let Some(fault) = faults.into_iter().max_by_key(|fault| fault.code == ErrorCode::Unknown)
        else {
            published.sort_unstable_by_key(|(index, _)| *index);
            return Ok(Stored::At(published.into_iter().map(|(_, record)| record).collect()));
        };
        if published.iter().all(|(_, record)| record.append_ts.is_none()) {
            return Err(fault);
        }
        let text = format!(
            "only the records for some shards were stored; repeat the request, which stores no record with an idempotency key twice. Another shard has failed: {}",
            fault.text
        );
        Err(Fault::new(ErrorCode::Unknown, text))
    }

    /// Stores records in one commit per shard, and waits until they are durable. Returns for each
    /// commit the ascending indexes of its records in the input, and their positions or its error.
    pub async fn write_by_shard(
        &self,
        batches: Batches,
    ) -> Vec<(Vec<usize>, Result<Vec<Published>>)> {
        let mut writes = Vec::new();
        for (shard, part) in batches.split_by(|partition| self.shard_of(partition)) {
            writes.push(async move {
                let indexes = part.sorted_indexes();
                (indexes, self.write_to_shard(shard, part).await)
            });
        }
        join_all(writes).await
    }

    /// Stores records whose partitions are all in `shard`, and returns their positions.
    async fn write_to_shard(&self, shard: ShardId, batches: Batches) -> Result<Vec<Published>> {
        let route = if shard == self.cx.shard.id() {
            WriteRoute::Local(Proposal::Direct)
        } else {
            WriteRoute::Remote(shard)
        };
        let stored = self.write_via(route, batches).await?.await?;
        Ok(stored.into_positions().expect("these routes pass no forwarding queue"))
    }

    /// Adds records for partitions of the writer's own shard to a joint commit, which combines
    /// several changes atomically. The records keep [strict order](WriteOrder::Strict).
    pub(super) async fn write_in(
        &self,
        joint: &mut JointCommit,
        mut batches: Batches,
    ) -> Result<Storing> {
        batches.keep_input_order();
        self.write_via(WriteRoute::Local(Proposal::Joint(joint)), batches).await
    }

    /// Decides which shard commits a request, and whether its records pass the forwarding queues.
    fn choose_route(&self, request: &ProduceRequest, order: WriteOrder) -> WriteRoute<'static> {
        let shards: BTreeSet<_> =
            request.batches.iter().map(|produce| self.shard_of(produce.partition)).collect();
        let Some(&other) = shards.iter().find(|shard| **shard != self.cx.shard.id()) else {
            return WriteRoute::Local(Proposal::Direct);
        };

        // The own shard can forward only the records of a topic whose definition it has.
        if order == WriteOrder::Strict && self.record().is_some() {
            WriteRoute::Local(Proposal::Forwarded { shards, reserves_room: true })
        } else if shards.len() == 1 {
            WriteRoute::Remote(other)
        } else {
            WriteRoute::Local(Proposal::Forwarded { shards, reserves_room: false })
        }
    }

    /// Admits and proposes records, and returns the future that acknowledges them.
    async fn write_via(&self, route: WriteRoute<'_>, batches: Batches) -> Result<Storing> {
        let (mut request, layout) = batches.into_request();
        request.queue.clone_from(&self.queue);
        let received = self.admit(&request).await?;

        let proposal = match route {
            WriteRoute::Local(proposal) => proposal,
            WriteRoute::Remote(shard) => {
                let published = self.send_to_owner(shard, request, received).await?;
                return Ok(already_stored(Stored::At(layout.in_input_order(published))));
            }
        };
        let is_forwarded = matches!(proposal, Proposal::Forwarded { .. });
        let pending = self.propose(self.cx.clone(), request, proposal, received).await?;
        let is_sequenced = pending.commit.is_sequenced();

        let storing: Storing = Box::pin(async move {
            let Acknowledged { acks, has_arrived } = pending.acknowledge().await?;
            let published = layout.in_input_order(layout.positions(&acks));
            if is_forwarded {
                Ok(Stored::forwarded(&published, has_arrived))
            } else {
                Ok(Stored::At(published))
            }
        });
        if !is_sequenced {
            // The records are rejected or duplicates, and a rejection belongs to the first step.
            return Ok(already_stored(storing.await?));
        }
        Ok(storing)
    }

    /// Waits for the token's quota, and charges it. Returns the time at which the request counts as
    /// received, from which its latency is measured.
    async fn admit(&self, request: &ProduceRequest) -> Result<Instant> {
        self.cx.ready_to_write().await?;
        self.charge(&request.batches);
        Ok(Instant::now())
    }

    /// Counts received batches in the metrics, and charges them to the token's quota.
    fn charge(&self, batches: &[Produce]) {
        for Produce { batch, .. } in batches {
            self.cx.identity().meter().record_received(batch.record_count(), batch.bytes().len());
        }
    }

    /// Passes an admitted request to the engine of the local shard of `cx`.
    async fn propose(
        &self,
        cx: Context,
        request: ProduceRequest,
        proposal: Proposal<'_>,
        received: Instant,
    ) -> Result<PendingWrite> {
        let topic = &self.topic;
        let topics = cx.engine().topics();

        let proposed = match proposal {
            Proposal::Direct => topics.produce_all(topic, request).await,
            Proposal::Joint(joint) => topics.produce_in(joint, topic, request).await,
            Proposal::Forwarded { shards, reserves_room } => {
                self.check_forwarding(&shards)?;
                let _room = if reserves_room {
                    Some(Box::pin(self.reserve_room(&request.batches)).await?)
                } else {
                    None
                };
                topics.produce_across(topic, request).await
            }
        };
        let commit = proposed.map_err(|error| cx.fault(error))?;
        Ok(PendingWrite { cx, topic: topic.clone(), commit, received })
    }

    /// The shard that has a partition of the topic. For an unknown topic or partition, this is the
    /// writer's own shard, which then reports the error.
    fn shard_of(&self, partition: u32) -> ShardId {
        let Self { cx, topic, .. } = self;
        let remote = match self.record() {
            Some(_) => cx.remote_shard(topic, partition),
            // An AMQP client cannot be redirected to the broker that has the topic.
            None => {
                cx.caller.metadata().place(topic).map(|placement| placement.shard_of(partition))
            }
        };
        remote.unwrap_or_else(|| cx.shard.id())
    }

    /// Sends an admitted request to the owner of another shard, and waits until it is durable.
    /// Returns the positions of the records in the order of the batches.
    ///
    /// The future is boxed, because serving a forwarded call may write again.
    fn send_to_owner(
        &self,
        shard: ShardId,
        request: ProduceRequest,
        received: Instant,
    ) -> BoxFuture<'static, Result<Vec<Published>>> {
        let caller = self.cx.caller.clone();
        let batch_count = request.batches.len();
        let call = ForwardedRequest::publish(self.topic.clone(), SentBatches::from(request));
        Box::pin(async move {
            let published = Forwarder::new(&caller).call_shard(shard, &call).await?;
            metrics::acked(caller.identity().peer().protocol, batch_count, received.elapsed());
            Ok(published)
        })
    }

    /// Appends a request that another shard has sent with [`send_to_owner`](Self::send_to_owner),
    /// and returns the positions of its records in the order of the batches. The sender has
    /// admitted the request, and counts its acks.
    pub(crate) async fn publish_here(&self, sent: SentBatches) -> Result<Vec<Published>> {
        let request = ProduceRequest::try_from(sent)?;
        let layout = BatchLayout::new(&request, Vec::new());
        let mut pending =
            self.propose(self.cx.clone(), request, Proposal::Direct, Instant::now()).await?;
        Ok(layout.positions(&pending.wait().await?.acks))
    }

    /// Fails while one of these shards accepts no records of the topic, since they would only pile
    /// up in the forwarding queues.
    fn check_forwarding(&self, shards: &BTreeSet<ShardId>) -> Result<()> {
        let Self { cx, topic, .. } = self;
        let Some((shard, code, reason)) = cx.engine().shards().forwarding_failure(topic, shards)
        else {
            return Ok(());
        };
        Err(forwarding_fault(topic, shard, code, &reason, cx.principal().is_administrator()))
    }

    /// Checks that the partitions in other shards have room for the batches. Hold the permit until
    /// the batches are proposed.
    async fn reserve_room(&self, batches: &[Produce]) -> Result<RoomPermit> {
        let Self { cx, topic, .. } = self;
        let partitions: Vec<_> = batches.iter().map(|produce| produce.partition).collect();
        let reserving = Box::pin(cx.engine().shards().reserve_room(topic, &partitions));
        let Ok(reserved) = cx.interruptible(timeout(limits::FORWARDED_WAIT, reserving)).await?
        else {
            let text = format!(
                "no record was stored, because a shard of topic {topic} did not respond in time; try again later"
            );
            return Err(Fault::new(ErrorCode::Unavailable, text));
        };
        reserved.map_err(|error| match error {
            Error::State(StateError::ShardUnavailable { shard, code, cause }) => {
                forwarding_fault(topic, shard, code, &cause, cx.principal().is_administrator())
            }
            error => cx.fault(error),
        })
    }

    /// Durably [discards](logmill_model::TopicPolicy::allow_discards) records, which hides them
    /// from the readers that opt in. Returns for each selection in `discards` how many of its
    /// records were not discarded before.
    ///
    /// # Errors
    /// As [`authorize_discards`](Self::authorize_discards); overloaded if the budget
    /// `delivery_memory` has no room to track more discarded ranges.
    pub async fn discard(
        &self,
        partition: PartitionId,
        discards: Vec<Discard>,
    ) -> Result<Vec<u64>> {
        let Self { cx, topic, .. } = self;
        self.authorize_discards(partition)?;
        cx.confirmed_write(cx.engine().topics().discard(topic, partition, discards).await).await
    }

    /// Checks that the caller may discard any record of a partition. Discarding takes a record away
    /// from its consumers, as an acknowledgment does, so it also needs the right to consume.
    ///
    /// # Errors
    /// Forbidden; unknown topic, also if the partition belongs to an earlier topic of the same
    /// name; bad request unless the topic allows discards.
    pub fn authorize_discards(&self, partition: PartitionId) -> Result<()> {
        let Self { cx, topic, .. } = self;
        cx.caller.authorize("produce", &Permission::Topic(Right::Consume, topic))?;
        cx.engine().topics().require_discards(topic, partition).map_err(|error| cx.fault(error))
    }

    /// Like [`discard`](Self::discard), for a producer that caps the length of its topic.
    ///
    /// A caller without the right to consume may select only the [oldest](Discard::Oldest) records.
    /// The first record that a queue has not acknowledged, and all later ones, are then kept.
    ///
    /// # Errors
    /// As [`discard`](Self::discard).
    pub async fn cap(
        &self,
        partition: PartitionId,
        mut discards: Vec<Discard>,
    ) -> Result<Vec<u64>> {
        let Self { cx, topic, .. } = self;
        cx.identity().verify()?;
        let topics = cx.engine().topics();
        if !cx.principal().allows(Right::Consume, topic) {
            let unacknowledged = topics.first_unacknowledged(topic, partition);
            for discard in &mut discards {
                match discard {
                    Discard::Oldest { spare_from, .. } => *spare_from = unacknowledged,
                    Discard::Offsets(_) => self.authorize_discards(partition)?,
                }
            }
        }
        cx.confirmed_write(topics.discard(topic, partition, discards).await).await
    }

    /// A reader of the topic, with which a producer's gateway can find the positions of records.
    /// The caller may lack the right to consume, so reveal only identifiers and counts to the
    /// client.
    #[must_use]
    pub fn position_reader(&self) -> TopicReader {
        TopicReader { cx: self.cx.clone(), topic: self.topic.clone() }
    }

    /// Reads the stored original of a record that was dropped as a duplicate. Returns `None` if
    /// `record` is not a duplicate, or retention has removed the original.
    ///
    /// The caller may lack the right to consume, so reveal only the original's identifiers to the
    /// client.
    ///
    /// # Errors
    /// Unknown topic, corrupt.
    pub async fn original(&self, record: Published) -> Result<Option<Record>> {
        let Published { partition, offset, append_ts: None, .. } = record else { return Ok(None) };
        let shard = self.shard_of(partition);
        if shard == self.cx.shard.id() {
            return self.read_here(partition, offset).await;
        }
        let call = ForwardedRequest::original(self.topic.clone(), partition, offset);
        Forwarder::new(&self.cx.caller).call_shard(shard, &call).await
    }

    /// Reads the record at a position in the writer's own shard. Returns `None` if retention has
    /// removed the record, or the partition is in another shard.
    pub(crate) async fn read_here(&self, partition: u32, offset: Offset) -> Result<Option<Record>> {
        let Some(chunk) = self.read_batch_at(partition, offset).await? else { return Ok(None) };
        let Some(stored) = chunk.batches.first() else { return Ok(None) };
        Ok(stored.record_at(offset).map_err(Error::from)?)
    }

    /// Returns when a written record was appended or, for a duplicate, when its original was.
    /// Returns `None` if retention has removed the original, or it is in another shard.
    ///
    /// # Errors
    /// Unknown topic, corrupt.
    pub async fn append_time(&self, record: Published) -> Result<Option<Timestamp>> {
        if record.append_ts.is_some() {
            return Ok(record.append_ts);
        }
        let Some(chunk) = self.read_batch_at(record.partition, record.offset).await? else {
            return Ok(None);
        };
        Ok(chunk.batches.first().map(|stored| stored.envelope.append_ts))
    }

    /// Reads the first committed batch at or after an offset. Returns `None` if the offset is out of
    /// range, or the partition is in another shard.
    async fn read_batch_at(
        &self,
        partition: u32,
        offset: Offset,
    ) -> Result<Option<PartitionChunk>> {
        let topics = self.cx.engine().topics();
        match topics.read_partition(&self.topic, partition, offset, 1, Isolation::Committed).await {
            Ok(chunk) => Ok(Some(chunk)),
            Err(Error::State(
                StateError::OffsetOutOfRange { .. } | StateError::OtherShard { .. },
            )) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

/// A [`Storing`] future for records that are durable already.
fn already_stored(stored: Stored) -> Storing {
    Box::pin(std::future::ready(Ok(stored)))
}

/// Returns the fault for records that another shard does not accept. `reason` is the text of that
/// shard's fault. It may name the topics and deployments of other tenants, so it is included only if
/// `shows_reason` is set.
fn forwarding_fault(
    topic: &TopicName,
    shard: ShardId,
    code: ErrorCode,
    reason: &str,
    shows_reason: bool,
) -> Fault {
    let (code, summary) = if code == ErrorCode::TopicFull {
        (ErrorCode::TopicFull, "a topic is full; ask an administrator to raise its limit")
    } else {
        (ErrorCode::Unavailable, "try again later, or ask an administrator")
    };
    let detail = if shows_reason { reason } else { summary };
    let text = format!(
        "no record was stored, because shard {shard} accepts no records of topic {topic}: {detail}"
    );
    Fault::new(code, text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_administrator_learns_why_forwarding_fails() {
        let topic: TopicName = "t".parse().unwrap();
        for (reason, cause, code) in [
            ("topic full: partition 0 of hidden", ErrorCode::TopicFull, ErrorCode::TopicFull),
            ("binding hidden is paused", ErrorCode::RouterNotReady, ErrorCode::Unavailable),
            ("hidden has failed: topic full", ErrorCode::RouterNotReady, ErrorCode::Unavailable),
        ] {
            for shows_reason in [false, true] {
                let fault = forwarding_fault(&topic, ShardId(1), cause, reason, shows_reason);
                assert_eq!((fault.code, fault.text.contains("hidden")), (code, shows_reason));
            }
        }
    }
}
