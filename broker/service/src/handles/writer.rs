//! Produces records.
//!
//! No commit spans shards. Records for one other shard are sent to its owner. Records for several shards are
//! committed here, through the forwarding queues, so that all of them are stored or none.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use logmill_engine::{
    Ack, Discard, Error, Isolation, JointCommit, Produce, Producing, RoomPermit, StateError,
    TransactionError,
};
use logmill_model::internal::{ResourceName, TopicRecord};
use logmill_model::{
    DeploymentName, Offset, PartitionId, PrivateName, Record, RecordBatch, Right, ShardId,
    Timestamp, TopicName,
};
use logmill_wire::{ErrorCode, Fault, Protocol};
use tokio::time::timeout;

use super::reader::TopicReader;
use crate::batches::{
    Batches, Published, SentBatches, Stored, in_input_order, positions, sizes_of,
};
use crate::caller::{Caller, Context};
use crate::forwarding::calls::{Call, ForwardedRequest};
use crate::permission::Permission;
use crate::{Result, limits, metrics};

/// Produces to one topic.
#[derive(Clone)]
pub struct TopicWriter {
    pub(super) cx: Context,
    topic: TopicName,
    /// The queue that the records are addressed to, if any.
    queue: Option<DeploymentName>,
}

/// A future that resolves when submitted records are durable. Their order in the log is already fixed.
pub type Storing = BoxFuture<'static, Result<Stored>>;

impl Caller {
    /// Opens a topic for producing. Over AMQP, which never creates a topic for a message, the unguessable name
    /// of a private queue allows any producer to reply to it.
    ///
    /// # Errors
    /// Unauthenticated, forbidden. A missing topic is reported when the handle is used.
    pub fn writer(&self, topic: &TopicName) -> Result<TopicWriter> {
        let cx = self.route_to(|| ResourceName::Topic(topic.clone()));
        let is_reply =
            self.peer().protocol == Protocol::Amqp && PrivateName::parse(topic.as_str()).is_some();
        let permission = if is_reply {
            Permission::AnyTopic(Right::Produce)
        } else {
            Permission::Topic(Right::Produce, topic)
        };
        Ok(TopicWriter { cx: cx.open("produce", &permission)?, topic: topic.clone(), queue: None })
    }

    pub(crate) fn record_received(&self, records: u32, bytes: usize) {
        metrics::received(self.peer().protocol, records, bytes);
        if let Some(throttle) = self.throttle() {
            throttle.produce.charge(bytes);
        }
    }
}

impl Context {
    /// Waits until the token's quota allows producing. Fails if the token is no longer valid by then.
    pub(crate) async fn ready_to_write(&self) -> Result<()> {
        match self.caller.throttle() {
            Some(throttle) => Box::pin(self.interruptible(throttle.produce.ready())).await,
            None => self.verify(),
        }
    }

    /// Waits until records are durable. Then waits for a limited time until other shards have received them, and their
    /// copies for stream modules, which the producer's next record could otherwise overtake. Returns whether they have.
    async fn acknowledge(
        &self,
        mut durable: Producing,
        received: Instant,
    ) -> Result<(Vec<Ack>, bool), Error> {
        let acks = (&mut durable).await?;
        if acks.iter().any(|ack| !ack.overflowed.is_empty()) {
            Box::pin(self.engine().topics().route_overflowed(&mut durable)).await;
        }
        if durable.queued().is_empty() {
            return Ok((acks, true));
        }
        let shards = self.engine().shards();
        let awaited = durable.queued().iter().filter(|queued| {
            !queued.is_derived || shards.is_worth_awaiting(queued.queue, limits::FORWARDED_WAIT)
        });
        let ends: Vec<_> = awaited.map(|queued| (queued.queue, queued.end)).collect();
        let forwarded = Box::pin(self.shard.unless_stopping(shards.wait_until_forwarded(&ends)));
        let waited =
            timeout(limits::FORWARDED_WAIT.saturating_sub(received.elapsed()), forwarded).await;
        Ok((acks, matches!(waited, Ok(Ok(())))))
    }

    /// Waits for the acks of batches for this shard, and counts them.
    async fn acks(
        self,
        topic: TopicName,
        durable: Producing,
        received: Instant,
    ) -> Result<Vec<Ack>> {
        let (acks, _) = self
            .acknowledge(durable, received)
            .await
            .inspect_err(|error| self.log_rejected_transaction(&topic, error))
            .map_err(|error| self.fault(error))?;
        metrics::acked(self.caller.peer().protocol, acks.len(), received.elapsed());
        Ok(acks)
    }

    /// Logs why a transaction cannot have a batch, because librdkafka does not show the error's text.
    fn log_rejected_transaction(&self, topic: &TopicName, error: &Error) {
        let Some(reason @ (TransactionError::Unsupported(_) | TransactionError::TooLarge)) =
            error.transaction_error()
        else {
            return;
        };
        let principal = self.principal().name();
        let key =
            (principal.to_owned(), self.caller.peer().protocol, "transaction.produce".to_owned());
        if let Some(omitted) = self.service().denials.admit_at(key, self.shard.now()) {
            tracing::warn!(%topic, principal, %reason, omitted, "rejected a transactional batch");
        }
    }
}

impl TopicWriter {
    /// Addresses the records to a queue that reads the topic. Once that queue is deleted, they are rejected with
    /// unknown deployment, so that they cannot reach a later queue of its name.
    #[must_use]
    pub fn for_queue(self, queue: DeploymentName) -> Self {
        Self { queue: Some(queue), ..self }
    }

    fn address(&self, mut batches: Vec<Produce>) -> Vec<Produce> {
        for produce in &mut batches {
            produce.queue.clone_from(&self.queue);
        }
        batches
    }

    /// The topic's partition count. Creates the topic if the broker does that on demand.
    ///
    /// # Errors
    /// Unknown topic, other shard; unknown partition if the topic lacks the `required` one.
    pub async fn partitions(&self, required: Option<u32>) -> Result<u32> {
        let partitions = self
            .cx
            .engine()
            .topics()
            .partition_count(&self.topic)
            .await
            .map_err(|error| self.cx.fault(error))?;
        match required.filter(|partition| *partition >= partitions) {
            Some(partition) => Err(StateError::UnknownPartition {
                topic: self.topic.clone(),
                partition,
                partitions,
            }
            .into()),
            None => Ok(partitions),
        }
    }

    /// The topic's definition, if a local shard has it.
    pub fn record(&self) -> Option<Arc<TopicRecord>> {
        self.cx.engine().topics().record(&self.topic).ok()
    }

    /// The topic, if it is that of a queue in a local shard, and has no binding or router now. It cannot become
    /// route-only while the queue exists, so [direct](Batches::set_direct) records reach no other topic.
    #[must_use]
    pub fn sole_destination(&self) -> Option<TopicName> {
        let has_queue = self.queue.is_some() || PrivateName::parse(self.topic.as_str()).is_some();
        let topics = self.cx.engine().topics();
        let is_sole = has_queue && self.record().is_some() && topics.only_stores(&self.topic);
        is_sole.then(|| self.topic.clone())
    }

    /// Validates a batch in the native format.
    ///
    /// # Errors
    /// Checksum, malformed batch, record too large, reserved header.
    pub async fn validate(&self, batch: Bytes, crc: u32) -> Result<RecordBatch> {
        self.cx.service().validator.check(batch, crc).await
    }

    /// Appends validated batches for one local shard in one commit. When this returns, their order is fixed; the future
    /// resolves when they are durable.
    ///
    /// # Errors
    /// From either step: the topic is missing or full, a router or binding rejects a record, or a
    /// sequence or expected offset does not match.
    pub async fn append(
        &self,
        batches: Vec<Produce>,
    ) -> Result<impl Future<Output = Result<Vec<Ack>>> + Send + use<>> {
        Ok(self.propose(batches).await?.1)
    }

    /// Like [`append`](Self::append), for the batches of several requests. The future fails only if their outcome is unknown.
    ///
    /// Returns None, without any effect, unless each request would have succeeded on its own, without waiting for the quota.
    /// Append them one by one then.
    pub async fn try_append_together(
        &self,
        batches: &[Produce],
    ) -> Option<impl Future<Output = Result<Vec<Ack>>> + Send + use<>> {
        self.cx.verify().ok()?;
        let cx = self.cx.for_partition(&self.topic, batches.first()?.partition);
        let bytes = batches.iter().map(|produce| produce.batch.bytes().len()).sum();
        let is_throttled =
            cx.caller.throttle().is_some_and(|throttle| !throttle.produce.allows(bytes));
        if is_throttled || self.queue.is_some() {
            return None;
        }
        let received = Instant::now();
        let durable = cx.engine().topics().try_produce_together(&self.topic, batches).await?;
        for Produce { batch, .. } in batches {
            cx.caller.record_received(batch.record_count(), batch.bytes().len());
        }
        Some(cx.acks(self.topic.clone(), durable, received))
    }

    /// Like [`append`](Self::append), and returns whether the batches are sequenced.
    async fn propose(
        &self,
        batches: Vec<Produce>,
    ) -> Result<(bool, impl Future<Output = Result<Vec<Ack>>> + Send + use<>)> {
        let topic = self.topic.clone();
        let partition = batches.first().map_or(0, |first| first.partition);
        let cx = self.cx.for_partition(&topic, partition);
        let received = self.admit(&batches).await?;
        let durable = cx
            .engine()
            .topics()
            .produce_all(&topic, self.address(batches))
            .await
            .map_err(|error| cx.fault(error))?;
        Ok((durable.is_sequenced(), cx.acks(topic, durable, received)))
    }

    /// Like [`submit`](Self::submit), for partitions of this shard, as a part of a joint commit.
    pub(super) async fn append_in(
        &self,
        joint: &mut JointCommit,
        mut batches: Batches,
    ) -> Result<Storing> {
        let Self { cx, topic, .. } = self;
        batches.keep_input_order();
        let Batches { batches, indexes } = batches;
        let sizes = sizes_of(&batches);
        let received = self.admit(&batches).await?;
        let durable = cx.engine().topics().produce_in(joint, topic, self.address(batches)).await;
        let durable = durable.map_err(|error| cx.fault(error))?;
        let acks = cx.clone().acks(topic.clone(), durable, received);
        Ok(Box::pin(async move {
            Ok(Stored::At(in_input_order(indexes, positions(&acks.await?, &sizes)).1))
        }))
    }

    /// Waits for the token's quota, and charges it. Returns when the batches count as received.
    async fn admit(&self, batches: &[Produce]) -> Result<Instant> {
        self.cx.ready_to_write().await?;
        for Produce { batch, .. } in batches {
            self.cx.caller.record_received(batch.record_count(), batch.bytes().len());
        }
        Ok(Instant::now())
    }

    /// Appends records for one shard in one commit, and returns their positions in the order of the input.
    ///
    /// # Errors
    /// As [`append`](Self::append); bad request if the records span shards; not owner or unknown if another
    /// shard does not respond.
    pub async fn publish(&self, Batches { batches, indexes }: Batches) -> Result<Vec<Published>> {
        Ok(in_input_order(indexes, self.commit(batches).await?).1)
    }

    /// Appends all records or none, in any shards.
    ///
    /// # Errors
    /// As [`publish`](Self::publish); topic full or unavailable while forwarding to one of the shards fails.
    pub async fn store(&self, batches: Batches) -> Result<Stored> {
        let shards = self.shards_of(&batches.batches);
        if shards.len() <= 1 {
            return self.publish(batches).await.map(Stored::At);
        }
        let received = self.admit_across(&batches.batches, &shards).await?;
        let (_, storing) = Box::pin(self.propose_across(batches, received)).await?;
        storing.await
    }

    /// Like [`store`](Self::store), in the two steps of [`append`](Self::append). Records for a topic that has no
    /// partition in a local shard are durable after the first step.
    ///
    /// Each partition gets its copies and router outputs in the order of the input. That can take more appends than
    /// a commit may have, so the caller must be able to split its records.
    ///
    /// The records of a spread topic are always committed here, even if all are for one other shard. Sent there
    /// directly, they could overtake those in a forwarding queue, and later copies could overtake theirs. They are
    /// rejected all the same if their partition is full.
    ///
    /// # Errors
    /// As [`store`](Self::store). **Only the first step rejects records**, so a caller can resubmit them
    /// before any later ones. The second step fails only if their outcome is unknown.
    pub fn submit(&self, mut batches: Batches) -> BoxFuture<'_, Result<Storing>> {
        Box::pin(async move {
            batches.keep_input_order();
            if self.record().is_none() {
                let stored = Box::pin(self.store(batches)).await?;
                return Ok(Box::pin(std::future::ready(Ok(stored))) as Storing);
            }
            let shards = self.shards_of(&batches.batches);
            let (is_sequenced, storing) = if shards.iter().all(|shard| *shard == self.cx.shard.id())
            {
                let Batches { batches, indexes } = batches;
                let sizes = sizes_of(&batches);
                let (is_sequenced, durable) = self.propose(batches).await?;
                let storing: Storing = Box::pin(async move {
                    Ok(Stored::At(in_input_order(indexes, positions(&durable.await?, &sizes)).1))
                });
                (is_sequenced, storing)
            } else {
                let received = self.admit_across(&batches.batches, &shards).await?;
                let _room = Box::pin(self.reserve_room(&batches.batches)).await?;
                Box::pin(self.propose_across(batches, received)).await?
            };
            if is_sequenced {
                return Ok(storing);
            }
            let duplicates = storing.await?;
            Ok(Box::pin(std::future::ready(Ok(duplicates))))
        })
    }

    /// Appends records in one commit per shard. For each commit, returns the ascending indexes of its records
    /// in the input, and their positions or its error.
    pub async fn publish_by_shard(
        &self,
        Batches { batches, indexes }: Batches,
    ) -> Vec<(Vec<usize>, Result<Vec<Published>>)> {
        let mut indexes = indexes.into_iter();
        let mut parts = BTreeMap::<ShardId, Batches>::new();
        for produce in batches {
            let part = parts.entry(self.shard_of(produce.partition)).or_default();
            part.indexes.extend(indexes.by_ref().take(produce.batch.record_count() as usize));
            part.batches.push(produce);
        }
        let commits: Vec<_> = parts.into_values().map(|part| self.commit_part(part)).collect();
        join_all(commits).await
    }

    async fn commit_part(&self, part: Batches) -> (Vec<usize>, Result<Vec<Published>>) {
        let Batches { batches, mut indexes } = part;
        match self.commit(batches).await {
            Ok(published) => {
                let (indexes, published) = in_input_order(indexes, published);
                (indexes, Ok(published))
            }
            Err(fault) => {
                indexes.sort_unstable();
                (indexes, Err(fault))
            }
        }
    }

    fn shard_of(&self, partition: u32) -> ShardId {
        let Self { cx, topic, .. } = self;
        let remote = match self.record() {
            Some(_) => cx.remote_shard(topic, partition),
            // An AMQP client cannot be redirected to the broker that has the topic.
            None => cx.caller.place(topic).map(|placement| placement.shard_of(partition)),
        };
        remote.unwrap_or_else(|| cx.shard.id())
    }

    fn shards_of(&self, batches: &[Produce]) -> BTreeSet<ShardId> {
        batches.iter().map(|produce| self.shard_of(produce.partition)).collect()
    }

    /// Returns the positions of the records in the order of the batches.
    async fn commit(&self, batches: Vec<Produce>) -> Result<Vec<Published>> {
        let shards = self.shards_of(&batches);
        if shards.len() > 1 {
            return Err(Fault::bad_request("the records span shards; send them separately"));
        }
        let received = self.admit(&batches).await?;
        let count = batches.len();
        let published = match shards.first().copied() {
            Some(shard) if shard != self.cx.shard.id() => {
                let sent = batches.into_iter().map(
                    |Produce { partition, batch, indexes, is_moved, .. }| {
                        (partition, batch.bytes().clone(), batch.crc(), indexes, is_moved)
                    },
                );
                self.call(shard, ForwardedRequest::publish(self.topic.clone(), sent.collect()))
                    .await?
            }
            _ => self.commit_here(batches).await?,
        };
        metrics::acked(self.cx.caller.peer().protocol, count, received.elapsed());
        Ok(published)
    }

    /// Boxed, because a call may publish.
    fn call(
        &self,
        shard: ShardId,
        call: Call<Vec<Published>>,
    ) -> BoxFuture<'static, Result<Vec<Published>>> {
        let caller = self.cx.caller.clone();
        Box::pin(async move { caller.call_shard(shard, &call).await })
    }

    /// Appends the batches that another shard has admitted.
    pub(crate) async fn publish_here(&self, sent: SentBatches) -> Result<Vec<Published>> {
        let mut batches = Vec::new();
        for (partition, bytes, crc, indexes, is_moved) in sent {
            let batch = RecordBatch::check(bytes, crc)?;
            batches.push(Produce { indexes, is_moved, ..Produce::new(partition, batch) });
        }
        self.commit_here(batches).await
    }

    async fn commit_here(&self, batches: Vec<Produce>) -> Result<Vec<Published>> {
        let Self { cx, topic, .. } = self;
        let sizes = sizes_of(&batches);
        let durable = cx.engine().topics().produce_all(topic, self.address(batches)).await;
        let acks = cx.acknowledge(durable.map_err(|error| cx.fault(error))?, Instant::now()).await;
        let (acks, _) = acks.map_err(|error| cx.fault(error))?;
        Ok(positions(&acks, &sizes))
    }

    /// Like [`admit`](Self::admit), but fails while one of these shards accepts no records of the topic, which
    /// would only pile up here.
    async fn admit_across(
        &self,
        batches: &[Produce],
        shards: &BTreeSet<ShardId>,
    ) -> Result<Instant> {
        let Self { cx, topic, .. } = self;
        let received = self.admit(batches).await?;
        let failed = cx.engine().shards().forwarding_failure(topic, shards);
        let Some((shard, code, reason)) = failed else { return Ok(received) };
        Err(forwarding_fault(topic, shard, code, &reason, cx.principal().is_administrator()))
    }

    /// Fails unless the partitions of other shards have room for the batches.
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

    /// Like [`propose`](Self::propose), for admitted batches, through the forwarding queues. The future also waits
    /// for a limited time until the other shards have received the records.
    async fn propose_across(
        &self,
        Batches { batches, indexes }: Batches,
        received: Instant,
    ) -> Result<(bool, Storing)> {
        let cx = self.cx.clone();
        let topic = self.topic.clone();
        let sizes = sizes_of(&batches);
        let durable = cx.engine().topics().produce_across(&topic, batches).await;
        let durable = durable.map_err(|error| cx.fault(error))?;
        let is_sequenced = durable.is_sequenced();
        let storing: Storing = Box::pin(async move {
            let (acks, has_arrived) =
                cx.acknowledge(durable, received).await.map_err(|error| cx.fault(error))?;
            metrics::acked(cx.caller.peer().protocol, acks.len(), received.elapsed());
            let (_, queued) = in_input_order(indexes, positions(&acks, &sizes));
            let unrouted = (0..queued.len()).filter(|index| queued[*index].is_unrouted).collect();
            let overflowed = (0..queued.len()).filter(|at| queued[*at].has_overflowed).collect();
            Ok(Stored::Forwarded { records: queued.len(), has_arrived, unrouted, overflowed })
        });
        Ok((is_sequenced, storing))
    }

    /// Durably [discards](logmill_model::TopicPolicy::allow_discards) records. Returns for each selection how many of
    /// its records were not discarded yet.
    ///
    /// # Errors
    /// As [`authorize_discards`](Self::authorize_discards); overloaded if `delivery_memory` has no room for more gaps.
    pub async fn discard(
        &self,
        partition: PartitionId,
        discards: Vec<Discard>,
    ) -> Result<Vec<u64>> {
        let Self { cx, topic, .. } = self;
        self.authorize_discards(partition)?;
        cx.confirmed_write(cx.engine().topics().discard(topic, partition, discards).await).await
    }

    /// Checks that the caller may discard any record of a partition. That takes the record from its consumers, as an
    /// acknowledgment does, so it also needs the right to consume.
    ///
    /// # Errors
    /// Forbidden; unknown topic, also if the partition belongs to an earlier topic of its name; bad request unless
    /// the topic allows discards.
    pub fn authorize_discards(&self, partition: PartitionId) -> Result<()> {
        let Self { cx, topic, .. } = self;
        cx.caller.authorize("produce", &Permission::Topic(Right::Consume, topic))?;
        cx.engine().topics().require_discards(topic, partition).map_err(|error| cx.fault(error))
    }

    /// Like [`discard`](Self::discard), for a producer that bounds the length of its topic. Without the right to
    /// consume, it may select only the [oldest](Discard::Oldest) records, and spares all from the first that a queue
    /// has not acknowledged.
    ///
    /// # Errors
    /// As [`discard`](Self::discard).
    pub async fn cap(
        &self,
        partition: PartitionId,
        mut discards: Vec<Discard>,
    ) -> Result<Vec<u64>> {
        let Self { cx, topic, .. } = self;
        cx.verify()?;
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

    /// A reader with which to find the positions of records. The caller may lack the right to consume, so reveal only
    /// identifiers and counts to a client.
    #[must_use]
    pub fn position_reader(&self) -> TopicReader {
        TopicReader { cx: self.cx.clone(), topic: self.topic.clone() }
    }

    /// The original record of a duplicate; None if `record` is not a duplicate, or retention has removed the
    /// original. The caller may lack the right to consume, so reveal only the original's identifiers to a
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
        self.cx
            .caller
            .call_shard(shard, &ForwardedRequest::original(self.topic.clone(), partition, offset))
            .await
    }

    /// The record at a position in this shard; None if retention has removed it.
    pub(crate) async fn read_here(&self, partition: u32, offset: Offset) -> Result<Option<Record>> {
        let topics = self.cx.engine().topics();
        let chunk = match topics
            .read_partition(&self.topic, partition, offset, 1, Isolation::Committed)
            .await
        {
            Err(Error::State(
                StateError::OffsetOutOfRange { .. } | StateError::OtherShard { .. },
            )) => return Ok(None),
            chunk => chunk?,
        };
        let Some(stored) = chunk.batches.first() else { return Ok(None) };
        Ok(stored.record_at(offset).map_err(Error::from)?)
    }

    /// When a published record or its original was appended; None if retention has removed it.
    ///
    /// # Errors
    /// Unknown topic, corrupt.
    pub async fn append_time(&self, record: Published) -> Result<Option<Timestamp>> {
        if record.append_ts.is_some() {
            return Ok(record.append_ts);
        }
        match self
            .cx
            .engine()
            .topics()
            .read_partition(&self.topic, record.partition, record.offset, 1, Isolation::Committed)
            .await
        {
            Err(Error::State(
                StateError::OffsetOutOfRange { .. } | StateError::OtherShard { .. },
            )) => Ok(None),
            chunk => Ok(chunk?.batches.first().map(|stored| stored.envelope.append_ts)),
        }
    }
}

/// The fault for records that a shard does not accept. The reason is the text of that shard's fault, which may
/// name the topics and deployments of other tenants.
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
