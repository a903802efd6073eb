//! Produces batches: commits the records of a client together with the outputs of the topic's routers and bindings.

pub(crate) mod acks;
mod overflow;
mod route;
mod together;
mod traced;

use std::future::Future;
use std::sync::Arc;

use futures_util::future::BoxFuture;
use logmill_model::internal::TopicRecord;
use logmill_model::limits::VALUE_BYTES_MAX;
use logmill_model::{
    BatchKeys, Compression, DeploymentName, Offset, ProducerIdentity, ProducerName, ProducerStamp,
    RecordBatch, RecordIndex, TopicName, TransactionRole, TransactionalId,
};
use logmill_runtime::modules::active_version::Router;
use logmill_runtime::rules::order::InputOrder;
use logmill_runtime::rules::route_only::Reach;
use logmill_runtime::rules::table::RoutingTable;
use logmill_runtime::rules::{OnFailure, with_records};
use logmill_state::commit::{CommitPart, JointCommit, Registrant};
use logmill_state::fingerprints;
use logmill_state::{Append, Commit, Outcome, Precondition, TransactionError};
use tokio::sync::OwnedSemaphorePermit;

use crate::limits::TRANSACTIONAL_PRODUCER;
use crate::topics::Topics;
#[cfg(doc)]
use crate::{CatalogError, RuntimeError};
use crate::{Error, StateError};
use acks::{Ack, Producing};
use overflow::QueueOverflow;
use route::Route;
use traced::TracedProduce;

/// A batch of records for one partition, as a part of a [`ProduceRequest`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Produce {
    /// The partition to append to.
    pub partition: u32,
    /// The records, which must have passed
    /// [`check_produced`](logmill_model::PlainBatch::check_produced). The batch is stored unchanged, compressed or
    /// not.
    pub batch: RecordBatch,
    /// The registered producer, and the batch's position in the producer's sequence for this partition.
    pub producer: Option<ProducerStamp>,
    /// The end offset that the partition must have, or else the request is rejected.
    pub expected_end: Option<Offset>,
    /// The index of each record in the list of records that was split into the request's batches.
    /// Each partition gets its copies and router outputs in the order of that list. Empty in all
    /// batches of the request if routers and bindings may handle the records batch by batch.
    pub indexes: Vec<usize>,
}

impl Produce {
    /// A batch without a registered producer, for any end of the partition.
    #[must_use]
    pub fn new(partition: u32, batch: RecordBatch) -> Self {
        Self { partition, batch, producer: None, expected_end: None, indexes: Vec::new() }
    }
}

/// Batches to append to one topic in one commit, with the options that apply to all of them.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ProduceRequest {
    /// The batches, in the order in which they are appended and acknowledged.
    pub batches: Vec<Produce>,
    /// The queue that the records are addressed to, if any. The request is rejected unless the
    /// queue exists when the commit is sequenced, even if the topic has outlived the queue. Not
    /// checked for a topic that is spread over shards, whose replicas of the queue may lag.
    pub queue: Option<DeploymentName>,
    /// The producer's transactional ID, if the batches are part of its open transaction.
    pub transaction: Option<TransactionalId>,
    /// Whether the records were routed on receipt, when their topic
    /// [only stored](Topics::only_stores) records. They then skip the bindings and routers that
    /// were created since, unless the topic has become route-only and would lose them.
    pub is_direct: bool,
    /// Whether the broker moves the records from another topic, so that the
    /// [size limit](logmill_model::TopicPolicy::max_record_bytes) of this topic does not apply.
    pub is_moved: bool,
    /// Whether a full queue only [misses](Ack::overflowed) the records, as in RabbitMQ, instead of
    /// failing the commit. The caller must split a request that is still rejected. Has no effect if
    /// the topic has a router, or both stores and copies its records.
    pub skips_full_queues: bool,
}

impl From<Vec<Produce>> for ProduceRequest {
    fn from(batches: Vec<Produce>) -> Self {
        Self { batches, ..Self::default() }
    }
}

/// Where produced batches come from.
pub(crate) enum Source {
    Client,
    /// They are due, and were checked when they were scheduled. Their commit also has these appends.
    Schedule(Vec<Append>),
}

/// A commit on its way from a producer to the sequencer.
#[derive(Default)]
struct Draft {
    commit: Commit,
    /// The number of the producer's batches, which are the first appends.
    count: usize,
    transaction: Option<ProducerIdentity>,
    /// The records that stay in memory for their idempotency keys.
    decompressed_bytes: usize,
    /// See [`ProduceRequest::is_direct`].
    is_direct: bool,
    /// See [`ProduceRequest::skips_full_queues`].
    skips_full_queues: bool,
    routers: Vec<Router>,
    order: InputOrder,
    /// The records for which a router has a delayed output.
    delayed: Vec<RecordIndex>,
}

impl Topics {
    /// Registers a producer, durably: its batches are then appended once, however often they are sent.
    /// Registering an existing name again returns the same producer in its next epoch, and fences off the
    /// earlier holder of the name.
    ///
    /// # Errors
    /// [`StateError::DiskFull`], [`StateError::Unknown`], [`StateError::ShuttingDown`].
    pub async fn register_producer(
        &self,
        name: Option<ProducerName>,
    ) -> Result<ProducerIdentity, Error> {
        match self.db.sequencer.register(Registrant::New(name)).await? {
            (Outcome::Committed(_), Some(identity)) => Ok(identity),
            (Outcome::Rejected(rejection), _) => Err(rejection.into()),
            (Outcome::Committed(_) | Outcome::Unknown, _) => Err(StateError::Unknown.into()),
        }
    }

    /// The topics that the holder of a producer name has written to.
    ///
    /// # Errors
    /// [`StateError::ShuttingDown`].
    pub fn topics_of_producer(&self, name: &ProducerName) -> Result<Vec<TopicName>, Error> {
        let catalog = self.db.views.catalog();
        let topics = self.db.sequencer.topics_of_producer(name)?.into_iter();
        Ok(topics.filter_map(|id| catalog.topic_name(id).cloned()).collect())
    }

    /// Produces one batch without a registered producer: see [`produce_all`](Self::produce_all).
    ///
    /// # Errors
    /// As [`produce_all`](Self::produce_all).
    pub async fn produce(
        &self,
        topic: &TopicName,
        partition: u32,
        batch: RecordBatch,
    ) -> Result<impl Future<Output = Result<Ack, Error>> + Send + use<>, Error> {
        let durable = self.produce_all(topic, vec![Produce::new(partition, batch)]).await?;
        Ok(async move { durable.await?.pop().ok_or(Error::State(StateError::Unknown)) })
    }

    /// Produces batches to partitions of a topic, all or none, in two steps, so that callers can pipeline.
    /// When the call returns, the batches are routed and their order is fixed. The returned future resolves
    /// when they are durable, with an ack for each.
    ///
    /// # Errors
    /// [`CatalogError::UnknownTopic`], [`StateError::UnknownPartition`], [`RuntimeError::RouterNotReady`],
    /// [`RuntimeError::RouterRejected`], [`StateError::Invalid`] for a record that is too large for the topic, or that its
    /// dedupe window cannot check; from the future [`StateError::Rejected`], [`StateError::Unknown`], [`CatalogError::UnknownTopic`] if the topic
    /// was deleted meanwhile, and [`CatalogError::UnknownDeployment`] if the [queue](ProduceRequest::queue) was.
    pub async fn produce_all(
        &self,
        topic: &TopicName,
        request: impl Into<ProduceRequest>,
    ) -> Result<Producing, Error> {
        let request = request.into();
        for same in request.batches.chunk_by(|a, b| a.partition == b.partition) {
            self.db.topics.partition(topic, same[0].partition)?;
        }
        self.produce_with(topic, request, Source::Client).await
    }

    /// Like [`produce_all`](Self::produce_all), for partitions of any shards. Batches for other shards go to
    /// their forwarding queues, and their acks have the offsets in those.
    ///
    /// # Errors
    /// As [`produce_all`](Self::produce_all).
    pub async fn produce_across(
        &self,
        topic: &TopicName,
        request: ProduceRequest,
    ) -> Result<Producing, Error> {
        self.produce_with(topic, request, Source::Client).await
    }

    /// Whether a topic of this shard stores its records, and is known to have no binding or router.
    #[must_use]
    pub fn only_stores(&self, topic: &TopicName) -> bool {
        self.supervisor.rules.only_stores(topic)
    }

    /// Like [`produce_all`](Self::produce_all), for any source. Batches for partitions of
    /// other shards go to their forwarding queues.
    pub(crate) fn produce_with<'a>(
        &'a self,
        topic: &'a TopicName,
        request: ProduceRequest,
        source: Source,
    ) -> BoxFuture<'a, Result<Producing, Error>> {
        self.produce_to(None, topic, request, source)
    }

    /// Builds the commit of produced batches, and proposes it or adds it to a `joint` one.
    pub(super) fn produce_to<'a>(
        &'a self,
        joint: Option<&'a mut JointCommit>,
        topic: &'a TopicName,
        request: ProduceRequest,
        source: Source,
    ) -> BoxFuture<'a, Result<Producing, Error>> {
        Box::pin(async move {
            let db = &self.db;
            let traced = TracedProduce::begin(self, topic, &request.batches).await?;
            if !db.peers.is_current() {
                Box::pin(db.peers.wait_until_current()).await?;
            }
            let table = self.supervisor.rules.table();
            let mut draft = self.admit(&table, topic, &request, &source).await?;
            // The permits are held until the sequencer has reserved memory for the outputs and copies.
            let router = draft.routers.first().map(|first| Arc::clone(&first.active));
            let _routing = match &router {
                Some(router) => {
                    Some(router.permits.acquire().await.map_err(|_| StateError::ShuttingDown)?)
                }
                None => None,
            };
            let originals = draft.skips_full_queues.then(|| QueueOverflow::new(&request.batches));
            self.route(&mut draft, topic, request).await?;
            if let Source::Schedule(others) = source {
                draft.commit.appends.extend(others);
            }
            let (_copying, reach) = self.copy(&mut draft, &table, topic).await?;
            let overflow = originals
                .and_then(|all| all.allow(&table.catalog, topic, &mut draft.commit.appends));
            Ok(Producing { overflow, ..self.sequence(joint, draft, topic, reach, traced).await? })
        })
    }

    /// Checks the batches against their topic, and makes an append of each, with its preconditions and idempotency keys.
    async fn admit(
        &self,
        table: &RoutingTable,
        topic: &TopicName,
        request: &ProduceRequest,
        source: &Source,
    ) -> Result<Draft, Error> {
        let batches = &request.batches;
        let catalog = &table.catalog;
        let is_direct = request.is_direct && !catalog.is_route_only(topic);
        let routers =
            if is_direct { Vec::new() } else { self.supervisor.routers_of(table, topic)? };
        let skips_full_queues = request.skips_full_queues && routers.is_empty();
        let count = batches.len();
        let mut draft = Draft { count, is_direct, skips_full_queues, routers, ..Draft::default() };
        for produce in batches {
            draft.transaction = self.transaction_of(request.transaction.as_ref(), produce)?;
        }
        if let (Source::Client, Some(record)) = (source, catalog.topic(topic)) {
            let max =
                if request.is_moved { VALUE_BYTES_MAX } else { record.policy.value_bytes_max() };
            for Produce { batch, .. } in batches {
                if batch.records_bytes() > max {
                    with_records(batch.clone(), move |records| records.check_values(max)).await?;
                }
            }
        }
        let commit = &mut draft.commit;
        commit.appends.reserve(batches.len());
        for Produce { partition, batch, producer, expected_end, .. } in batches {
            let partition = self.db.topics.partition_or_queue(topic, *partition)?;
            let transaction =
                draft.transaction.map(|producer| (producer, TransactionRole::Records));
            let mut append = Append {
                producer: *producer,
                transaction,
                ..Append::new(partition, batch.clone())
            };
            if let Some(record) = catalog.deduplicated(partition.topic).cloned() {
                draft.decompressed_bytes += decompressed_bytes(batch);
                append.keys = keys_of(batch.clone(), record, partition.index, source).await?;
            }
            commit.appends.push(append);
            commit
                .preconditions
                .extend(expected_end.map(|end| Precondition::EndOffset { partition, end }));
            if let Some(queue) = &request.queue
                && catalog.topic(topic).is_some_and(|record| record.is_local())
            {
                commit.preconditions.push(Precondition::Deployment(queue.clone()));
            }
        }
        // Batches of registered producers may be duplicates, which succeed on a full disk. Only the sequencer detects those.
        if batches.iter().all(|produce| produce.producer.is_none()) {
            self.db.committer.check_space(commit.class)?;
        }
        Ok(draft)
    }

    /// Adds the outputs of the topic's routers.
    async fn route(
        &self,
        draft: &mut Draft,
        topic: &TopicName,
        mut request: ProduceRequest,
    ) -> Result<(), Error> {
        let indexes = request.batches.iter_mut().map(|batch| std::mem::take(&mut batch.indexes));
        draft.order = InputOrder(indexes.take_while(|indexes| !indexes.is_empty()).collect());
        let routers = std::mem::take(&mut draft.routers);
        let Some(payer) = routers.first().map(|first| first.deployment.clone()) else {
            return Ok(());
        };
        let has_keys = draft.commit.appends.iter().any(|append| append.keys.is_some());
        let (db, topic, order) = (Arc::clone(&self.db), topic.clone(), draft.order.clone());
        let route = move || Route::all(&db.reader, &topic, &request, &order, &routers, has_keys);
        let mut routed = self.supervisor.workers.front_pool.run(Some(payer), route).await??;
        draft.delayed = std::mem::take(&mut routed.delayed_sources);
        routed.delayed_topics().try_for_each(|topic| self.db.delivery_meter.check_room(topic))?;
        draft.commit.appends.extend(routed.into_appends(&self.db.schedule_ids));
        Ok(())
    }

    /// Adds the copies that bindings make of all records so far.
    async fn copy(
        &self,
        draft: &mut Draft,
        table: &Arc<RoutingTable>,
        topic: &TopicName,
    ) -> Result<(Option<OwnedSemaphorePermit>, Reach), Error> {
        table.catalog.require_ordinary(topic)?;
        if draft.is_direct {
            return Ok((None, Reach::default()));
        }
        let (order, delayed) =
            (std::mem::take(&mut draft.order), std::mem::take(&mut draft.delayed));
        Ok(self
            .supervisor
            .rules
            .apply_in_order(table, &mut draft.commit.appends, OnFailure::Reject, order, delayed)
            .await?)
    }

    /// Proposes the commit, which fixes its place in the log, or adds it to a `joint` one.
    async fn sequence(
        &self,
        joint: Option<&mut JointCommit>,
        draft: Draft,
        topic: &TopicName,
        reach: Reach,
        traced: Option<TracedProduce>,
    ) -> Result<Producing, Error> {
        let Draft { mut commit, count, transaction, decompressed_bytes, .. } = draft;
        let db = &self.db;
        if let Some(producer) = transaction {
            for append in &mut commit.appends[count..] {
                append.transaction = Some((producer, TransactionRole::Copies));
            }
            self.check_aborted_ranges(producer, &commit.appends)?;
        }
        let id = commit.appends[..count].first().map(|append| append.partition.topic);
        let catalog = db.views.catalog();
        let remote = commit
            .appends
            .iter()
            .enumerate()
            .filter(|(_, append)| catalog.forwarded_to(append.partition).is_some());
        let remote =
            remote.map(|(at, append)| (at, append.partition, append.batch.span())).collect();
        let handle = if let Some(joint) = joint {
            let (part, handle) = CommitPart::new(commit);
            joint.add(part);
            joint.check_size().map_err(|rejection| db.views.to_error(rejection))?;
            handle
        } else {
            let permit = db.sequencer.reserve(commit.batch_bytes() + decompressed_bytes).await?;
            db.sequencer.propose_in(permit, commit).await?
        };
        Ok(Producing {
            handle,
            count,
            parts: None,
            topic: (topic.clone(), id),
            reach,
            overflow: None,
            remote,
            queued: Vec::new(),
            traced,
            views: Arc::clone(&db.views),
            epoch: db.directory.epoch,
        })
    }

    /// The producer of a transactional batch. The caller was authorized for the transactional ID, so the
    /// producer must be that of the ID. The sequencer checks the rest.
    fn transaction_of(
        &self,
        transaction: Option<&TransactionalId>,
        produce: &Produce,
    ) -> Result<Option<ProducerIdentity>, Error> {
        let Some(id) = transaction else {
            // Otherwise any client could take a sequence or an epoch from a transactional producer.
            return match produce.producer.filter(|stamp| stamp.id & TRANSACTIONAL_PRODUCER != 0) {
                Some(_) => Err(TransactionError::NotRegistered.into()),
                None => Ok(None),
            };
        };
        self.db.quarantine.require_transactions()?;
        let transactions = self.db.views.transactions();
        let participants = &transactions.participants.by_producer;
        let is_known = |stamp: &ProducerStamp| {
            participants.get(&stamp.id).is_some_and(|known| known.id == *id)
        };
        let stamp = produce.producer.filter(is_known).ok_or(TransactionError::NotRegistered)?;
        Ok(Some(ProducerIdentity { id: stamp.id, epoch: stamp.epoch }))
    }

    /// Rejects the first records of a transaction in a partition whose topic has no room for another aborted
    /// range.
    fn check_aborted_ranges(
        &self,
        producer: ProducerIdentity,
        appends: &[Append],
    ) -> Result<(), Error> {
        for Append { partition, .. } in appends {
            let key = (producer.id, *partition);
            if !self.db.views.transactions().participants.open.contains_key(&key) {
                self.db.delivery_meter.check_room(partition.topic)?;
            }
        }
        Ok(())
    }
}

/// Checks a batch for a topic with a dedupe window. Returns its idempotency keys, unless another shard compares them.
async fn keys_of(
    batch: RecordBatch,
    topic: Arc<TopicRecord>,
    partition: u32,
    source: &Source,
) -> Result<Option<BatchKeys>, Error> {
    let needs_check = matches!(source, Source::Client);
    let keys = move |records| {
        if needs_check {
            fingerprints::check(&records, &topic, partition)?;
        }
        let is_local = !topic.is_routed_on_arrival(partition);
        Ok(is_local.then(|| fingerprints::from_batch(records, topic.policy.dedupe_scope)))
    };
    Ok(with_records(batch, keys).await?)
}

/// The memory for decompressing a batch.
fn decompressed_bytes(batch: &RecordBatch) -> usize {
    match batch.compression() {
        Compression::None => 0,
        Compression::Lz4 | Compression::Zstd => batch.records_bytes(),
    }
}
