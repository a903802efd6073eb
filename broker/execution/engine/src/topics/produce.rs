//! Produces records: commits a client's batches together with everything that is derived from them.
//!
//! A topic can have *routers*, modules that turn each produced record into outputs for other
//! topics, and *bindings*, conditions that make *copies* of matching records in other topics. A
//! *route-only* topic does not store the records itself. **The records, outputs and copies are one
//! commit**, so a crash cannot separate them.
//!
//! [`Topics::produce_to`] builds that commit in four steps:
//!
//! 1. *Admit* checks the batches, and makes an append of each.
//! 2. *Route* adds the outputs of the routers.
//! 3. *Copy* adds the copies that the bindings make.
//! 4. *Sequence* proposes the commit to the sequencer, which fixes its place in the log.
//!
//! The result is a [`Producing`], a future that resolves once the commit is durable.
//!
//! A *registered producer* numbers its batches, so that one which it sends again is stored once. A
//! topic drops a record whose idempotency key it has recently stored, if that key is
//! [explicit](Produce::has_explicit_keys) or the topic has a *dedupe window*.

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
    BatchKeys, Compression, DeploymentName, IdempotencyScope, Offset, ProducerIdentity,
    ProducerName, ProducerStamp, RecordBatch, TopicName, TransactionRole, TransactionalId,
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
use acks::{Ack, Producing, RemoteAppend};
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
    /// The registered producer, and the batch's position in that producer's sequence for this
    /// partition. With `None`, a batch that is sent twice is stored twice.
    pub producer: Option<ProducerStamp>,
    /// The end offset that the partition must have, or else the request is rejected. `None` accepts
    /// any.
    pub expected_end: Option<Offset>,
    /// The index of each record in the list of records that was split into the request's batches.
    /// Each partition gets its copies and router outputs in the order of that list. Empty in all
    /// batches of the request if routers and bindings may handle the records batch by batch.
    pub indexes: Vec<usize>,
    /// Whether the batch has idempotency keys that its producer has sent over the native protocol or
    /// HTTP. Every topic honors those, also one without a dedupe window. A batch of a transaction
    /// must not have any, since an abort does not free them.
    pub has_explicit_keys: bool,
}

impl Produce {
    /// Creates a batch for `partition` without a registered producer or an expected end offset.
    #[must_use]
    pub fn new(partition: u32, batch: RecordBatch) -> Self {
        Self {
            partition,
            batch,
            producer: None,
            expected_end: None,
            indexes: Vec::new(),
            has_explicit_keys: false,
        }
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
    /// Whether the records skip routing, because their topic had no bindings or routers
    /// ([`Topics::only_stores`]) when the broker received them. Any that were created since do not
    /// apply, unless the topic has become route-only and would lose the records.
    pub is_direct: bool,
    /// Whether the broker moves the records from another topic, so that the
    /// [size limit](logmill_model::TopicPolicy::max_record_bytes) of this topic does not apply.
    pub is_moved: bool,
    /// Whether a full queue only misses the records, as in RabbitMQ, instead of failing the whole
    /// commit. [`Ack::overflowed`] then lists them. The caller must split a request that is still
    /// rejected.
    ///
    /// This has no effect if the topic has a router, or both stores and copies its records.
    pub skips_full_queues: bool,
    /// Whether the records are a signed incoming webhook, whose explicit key is honored for as long
    /// as its provider may resend it.
    pub is_webhook: bool,
}

impl From<Vec<Produce>> for ProduceRequest {
    fn from(batches: Vec<Produce>) -> Self {
        Self { batches, ..Self::default() }
    }
}

/// Where the batches of a produce request come from.
pub(crate) enum Source {
    /// A client has sent the batches, so they must be checked against the topic's limits.
    Client,
    /// The batches are delayed or cron records that are now due. They were checked when they were
    /// scheduled. The commit also includes these appends, such as the records that delete the
    /// schedules.
    Schedule(Vec<Append>),
}

/// A produce request's commit while it is being built, with what the later steps need to know.
#[derive(Default)]
struct Draft {
    commit: Commit,
    /// The number of the producer's batches, which are the commit's first appends.
    batch_count: usize,
    /// The producer whose open transaction the batches belong to, if any.
    transaction: Option<ProducerIdentity>,
    /// The bytes of decompressed records that stay in memory until the sequencer has compared their
    /// idempotency keys.
    decompressed_bytes: usize,
    /// Whether bindings and routers are skipped, because the topic had none when the broker
    /// received the records.
    is_direct: bool,
    /// Whether a queue that is at its maximum length only goes without the records, instead of
    /// failing the whole commit.
    skips_full_queues: bool,
    /// The topic's routers, until they have run.
    routers: Vec<Router>,
    /// The order in which routers and bindings visit the records of all batches.
    order: InputOrder,
}

impl Topics {
    /// Durably registers a producer, and returns its ID and epoch. Its batches are then appended
    /// once, however often they are sent. Registering an existing `name` again returns the same
    /// producer with its next epoch, which fences off the earlier holder of the name.
    ///
    /// # Errors
    /// [`StateError::DiskFull`]; [`StateError::Unknown`]; [`StateError::ShuttingDown`].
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

    /// Returns the topics that the producer registered under `name` has written to.
    ///
    /// # Errors
    /// [`StateError::ShuttingDown`].
    pub fn topics_of_producer(&self, name: &ProducerName) -> Result<Vec<TopicName>, Error> {
        let catalog = self.db.views.catalog();
        let topics = self.db.sequencer.topics_of_producer(name)?.into_iter();
        Ok(topics.filter_map(|id| catalog.topic_name(id).cloned()).collect())
    }

    /// Produces one batch without a registered producer. Like [`produce_all`](Self::produce_all),
    /// it returns a future that resolves once the batch is durable.
    ///
    /// # Errors
    /// The same as for `produce_all`.
    pub async fn produce(
        &self,
        topic: &TopicName,
        partition: u32,
        batch: RecordBatch,
    ) -> Result<impl Future<Output = Result<Ack, Error>> + Send + use<>, Error> {
        let durable = self.produce_all(topic, vec![Produce::new(partition, batch)]).await?;
        Ok(async move { durable.await?.pop().ok_or(Error::State(StateError::Unknown)) })
    }

    /// Produces batches to this shard's partitions of a topic, all or none.
    ///
    /// This takes two steps, so that callers can pipeline requests. When the call returns, the
    /// batches are routed and their order in the log is fixed. The returned future resolves when
    /// they are durable, with an ack for each.
    ///
    /// # Errors
    /// From the call:
    /// - [`CatalogError::UnknownTopic`] or [`StateError::UnknownPartition`].
    /// - [`RuntimeError::RouterNotReady`] or [`RuntimeError::RouterRejected`].
    /// - [`StateError::Invalid`] for a record that is too large for the topic, or whose
    ///   idempotency key the topic cannot check.
    ///
    /// From the returned future:
    /// - [`StateError::Rejected`], or [`StateError::Unknown`] if the commit may or may not be
    ///   durable.
    /// - [`CatalogError::UnknownTopic`] if the topic was deleted meanwhile, and
    ///   [`CatalogError::UnknownDeployment`] if the [queue](ProduceRequest::queue) was.
    pub async fn produce_all(
        &self,
        topic: &TopicName,
        request: impl Into<ProduceRequest>,
    ) -> Result<Producing, Error> {
        let request = request.into();
        // Check that each partition is in this shard, once for consecutive batches.
        for same in request.batches.chunk_by(|one, next| one.partition == next.partition) {
            self.db.topics.partition(topic, same[0].partition)?;
        }
        self.produce_with(topic, request, Source::Client).await
    }

    /// Like [`produce_all`](Self::produce_all), but the partitions may be in any shard. A batch for
    /// another shard is committed to a local forwarding queue, and its ack has the offset in that
    /// queue.
    ///
    /// # Errors
    /// The same as for `produce_all`.
    pub async fn produce_across(
        &self,
        topic: &TopicName,
        request: ProduceRequest,
    ) -> Result<Producing, Error> {
        self.produce_with(topic, request, Source::Client).await
    }

    /// Returns whether a topic of this shard stores its records, and is known to have no binding or
    /// router.
    #[must_use]
    pub fn only_stores(&self, topic: &TopicName) -> bool {
        self.supervisor.rules.only_stores(topic)
    }

    /// Like [`produce_across`](Self::produce_across), for batches that come from a client or from a
    /// schedule.
    pub(crate) fn produce_with<'a>(
        &'a self,
        topic: &'a TopicName,
        request: ProduceRequest,
        source: Source,
    ) -> BoxFuture<'a, Result<Producing, Error>> {
        self.produce_to(None, topic, request, source)
    }

    /// Builds the commit of a produce request in the four steps that this file's header lists, and
    /// proposes it. If `joint` is set, adds it to that commit, which several writers share,
    /// instead.
    pub(super) fn produce_to<'a>(
        &'a self,
        joint: Option<&'a mut JointCommit>,
        topic: &'a TopicName,
        request: ProduceRequest,
        source: Source,
    ) -> BoxFuture<'a, Result<Producing, Error>> {
        Box::pin(async move {
            let db = &self.db;
            db.restores.require_released()?;
            let traced = TracedProduce::begin(self, topic, &request.batches).await?;
            if !db.peers.is_current() {
                Box::pin(db.peers.wait_until_current()).await?;
            }

            let table = self.supervisor.rules.table();
            let mut draft = self.admit(&table, topic, &request, &source).await?;

            // The permits for routing and copying are held until the sequencer has reserved memory
            // for the outputs and copies.
            let router = draft.routers.first().map(|first| Arc::clone(&first.active));
            let _routing = match &router {
                Some(router) => {
                    Some(router.permits.acquire().await.map_err(|_| StateError::ShuttingDown)?)
                }
                None => None,
            };
            let overflow = draft.skips_full_queues.then(|| QueueOverflow::new(&request.batches));
            self.route(&mut draft, topic, request).await?;
            if let Source::Schedule(others) = source {
                draft.commit.appends.extend(others);
            }

            let (_copying, reach) = self.copy(&mut draft, &table, topic).await?;
            let overflow = overflow.and_then(|overflow| {
                overflow.allow(&table.catalog, topic, &mut draft.commit.appends)
            });

            let producing = self.sequence(joint, draft, topic, reach, traced).await?;
            Ok(Producing { overflow, ..producing })
        })
    }

    /// Checks a request's batches against their topic, and returns a draft commit with one append
    /// per batch, including its preconditions and idempotency keys.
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
        let mut draft = Draft {
            batch_count: batches.len(),
            is_direct,
            skips_full_queues,
            routers,
            ..Draft::default()
        };
        for produce in batches {
            draft.transaction = self.transaction_of(request.transaction.as_ref(), produce)?;
        }

        if matches!(source, Source::Client)
            && let Some(record) = catalog.topic(topic)
        {
            let max =
                if request.is_moved { VALUE_BYTES_MAX } else { record.policy.value_bytes_max() };
            for Produce { batch, .. } in batches {
                // Only a batch that is larger than the limit can have a value that is.
                if batch.records_bytes() > max {
                    with_records(batch.clone(), move |records| records.check_values(max)).await?;
                }
            }
        }

        let commit = &mut draft.commit;
        commit.appends.reserve(batches.len());
        for Produce { partition, batch, producer, expected_end, has_explicit_keys, .. } in batches {
            let partition = self.db.topics.partition_or_queue(topic, *partition)?;
            let transaction =
                draft.transaction.map(|producer| (producer, TransactionRole::Records));
            let mut append = Append {
                producer: *producer,
                transaction,
                ..Append::new(partition, batch.clone())
            };
            let comparing = if *has_explicit_keys {
                Some(self.db.topics.get(topic)?)
            } else {
                catalog.deduplicated(partition.topic).cloned()
            };
            if let Some(record) = comparing {
                let explicit_ms =
                    has_explicit_keys.then(|| record.explicit_key_ms(request.is_webhook));
                let scope = catalog.key_scope(&record);
                draft.decompressed_bytes += decompressed_bytes(batch);
                append.keys =
                    keys_of(batch.clone(), record, partition.index, scope, explicit_ms, source)
                        .await?;
            }
            commit.appends.push(append);
            if let Some(end) = *expected_end {
                commit.preconditions.push(Precondition::EndOffset { partition, end });
            }
            if let Some(queue) = &request.queue
                && catalog.topic(topic).is_some_and(|record| record.is_local())
            {
                commit.preconditions.push(Precondition::Deployment(queue.clone()));
            }
        }

        // The batch of a registered producer may be a duplicate, which must succeed on a full disk.
        // Only the sequencer can tell, so it does the check for those.
        if batches.iter().all(|produce| produce.producer.is_none()) {
            self.db.committer.check_space(commit.class)?;
        }
        Ok(draft)
    }

    /// Runs the topic's routers on a worker thread, and adds their outputs to the draft commit.
    /// Also stores the order in which bindings will visit the records.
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

        let db = Arc::clone(&self.db);
        let topic = topic.clone();
        let order = draft.order.clone();
        let route = move || Route::all(&db.reader, &topic, &request, &order, &routers);
        // The worker's time is charged to the first router.
        let routed = self.supervisor.workers.front_pool.run(Some(payer), route).await??;

        for topic in routed.delayed_topics() {
            self.db.delivery_meter.check_room(topic)?;
        }
        draft.commit.appends.extend(routed.into_appends(&self.db.schedule_ids));
        Ok(())
    }

    /// Adds to the draft commit the copies that bindings make of its records, including the outputs
    /// of routers. Returns a permit to hold until the commit is sequenced, and which topics each
    /// record has reached.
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

        let order = std::mem::take(&mut draft.order);
        let appends = &mut draft.commit.appends;
        let rules = &self.supervisor.rules;
        Ok(rules.apply_in_order(table, appends, OnFailure::Reject, order).await?)
    }

    /// Proposes the draft commit to the sequencer, which fixes its place in the log, or adds it to
    /// the `joint` commit if that is set. Returns the future of its acks.
    async fn sequence(
        &self,
        joint: Option<&mut JointCommit>,
        draft: Draft,
        topic: &TopicName,
        reach: Reach,
        traced: Option<TracedProduce>,
    ) -> Result<Producing, Error> {
        let Draft { mut commit, batch_count, transaction, decompressed_bytes, .. } = draft;
        let db = &self.db;
        // Outputs and copies belong to the producer's transaction too.
        if let Some(producer) = transaction {
            for append in &mut commit.appends[batch_count..] {
                append.transaction = Some((producer, TransactionRole::Copies));
            }
            self.check_aborted_ranges(producer, &commit.appends)?;
        }

        let topic_id = commit.appends[..batch_count].first().map(|append| append.partition.topic);
        let catalog = db.views.catalog();
        let mut remote = Vec::new();
        for (index, append) in commit.appends.iter().enumerate() {
            if catalog.forwarded_to(append.partition).is_some() {
                let span = append.batch.span();
                remote.push(RemoteAppend { index, queue: append.partition, span });
            }
        }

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
            batch_count,
            parts: None,
            topic: topic.clone(),
            topic_id,
            reach,
            overflow: None,
            remote,
            queued: Vec::new(),
            traced,
            views: Arc::clone(&db.views),
            epoch: db.directory.epoch,
        })
    }

    /// Returns the producer of a batch that belongs to the transactional ID `transaction`, or
    /// `None` for a batch outside a transaction. The caller was authorized only for that ID, so
    /// this checks that the batch's producer is the ID's. The sequencer checks the rest.
    fn transaction_of(
        &self,
        transaction: Option<&TransactionalId>,
        produce: &Produce,
    ) -> Result<Option<ProducerIdentity>, Error> {
        let Some(id) = transaction else {
            // A transactional producer's ID needs its transactional ID. Otherwise any client could
            // take a sequence number or an epoch from that producer.
            if produce.producer.is_some_and(|stamp| stamp.id & TRANSACTIONAL_PRODUCER != 0) {
                return Err(TransactionError::NotRegistered.into());
            }
            return Ok(None);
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

    /// Rejects a transaction's first records in a partition if the memory budget of its topic is
    /// used up. If the transaction were aborted, the range of its offsets there would have to stay
    /// in memory.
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

/// Extracts the idempotency keys of a batch, after checking them if a client has sent the batch.
/// `explicit_ms` becomes [`BatchKeys::explicit_ms`]. Returns `None` if the batch is forwarded, and
/// the dedupe window of the receiving shard compares the keys.
async fn keys_of(
    batch: RecordBatch,
    topic: Arc<TopicRecord>,
    partition: u32,
    scope: IdempotencyScope,
    explicit_ms: Option<u64>,
    source: &Source,
) -> Result<Option<BatchKeys>, Error> {
    let needs_check = matches!(source, Source::Client);
    let keys = move |records| {
        if needs_check {
            fingerprints::check(&records, &topic, partition)?;
            fingerprints::check_shard(&records, &topic, partition)?;
        }
        if topic.is_routed_on_arrival(partition) {
            return Ok(None);
        }
        let keys = fingerprints::from_batch(records, scope);
        Ok(Some(BatchKeys { explicit_ms, ..keys }))
    };
    Ok(with_records(batch, keys).await?)
}

/// Returns the additional memory that a batch takes while it is decompressed, in bytes.
fn decompressed_bytes(batch: &RecordBatch) -> usize {
    match batch.compression() {
        Compression::None => 0,
        Compression::Lz4 | Compression::Zstd => batch.records_bytes(),
    }
}
