//! Reads the records of a topic.
//!
//! A *shard* is a log with one owning broker. A result is *stale* if this broker had lost the shard
//! to another when it computed it. Most methods rule that out by confirming ownership before they
//! return.
//!
//! The `# Errors` sections name error codes in words: *other shard* redirects a request, and
//! *corrupt* reports damaged data.

use logmill_engine::{ActiveProducer, Chunk, Extent, Isolation, PartitionChunk, Subscribe};
use logmill_model::internal::ResourceName;
use logmill_model::limits::SHARED_BATCH_BYTES_MAX;
use logmill_model::{
    KafkaCodec, Offset, RecordFilter, Right, Search, SearchPage, StartPosition, TopicName,
};
use logmill_wire::{CorrectedRead, CorrectedSnapshot, ErrorCode, Fault};
use tokio::sync::watch;

use crate::Result;
use crate::caller::Caller;
use crate::context::Context;
use crate::permission::Permission;

/// A client's handle for reading one topic. [`Caller::reader`] opens it. Report the records that
/// reach the client with [`Meter::record_sent`](crate::Meter::record_sent).
pub struct TopicReader {
    pub(super) cx: Context,
    pub(super) topic: TopicName,
}

/// How a topic's records are presented to Kafka consumers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct FetchFormat {
    /// Whether the timestamp of a record is the time at which the broker appended it, rather than
    /// its producer's.
    pub uses_append_time: bool,
    /// The codec with which batches are compressed for consumers, or `None` if they get the
    /// producer's codec (Kafka's `compression.type=producer`).
    pub compression: Option<KafkaCodec>,
    /// Whether the topic only routes its records to other topics, and stores none.
    pub is_route_only: bool,
}

impl Caller {
    /// Opens a topic for reading.
    ///
    /// # Errors
    /// Unauthenticated, forbidden. A missing topic is reported when the handle is used.
    pub fn reader(&self, topic: &TopicName) -> Result<TopicReader> {
        let cx = Context::for_resource(self, || ResourceName::Topic(topic.clone()));
        Ok(TopicReader {
            cx: cx.open("fetch", &Permission::Topic(Right::Consume, topic))?,
            topic: topic.clone(),
        })
    }
}

impl TopicReader {
    pub(super) fn caller(&self) -> &Caller {
        &self.cx.caller
    }

    /// Binds the reader to the local shard of a partition, so that a [wait](Self::wait) ends when
    /// that shard stops.
    #[must_use]
    pub fn for_partition(self, partition: u32) -> Self {
        Self { cx: self.cx.for_partition(&self.topic, partition), topic: self.topic }
    }

    /// Returns the topic's partition count. Creates a missing topic if the broker creates topics on
    /// demand.
    ///
    /// # Errors
    /// Unknown topic, other shard.
    pub async fn partitions(&self) -> Result<u32> {
        self.cx.confirmed(self.cx.engine().topics().partition_count(&self.topic).await).await
    }

    /// How the topic's records are presented to Kafka consumers.
    ///
    /// # Errors
    /// Unknown topic, other shard.
    pub fn fetch_format(&self) -> Result<FetchFormat> {
        let topic = self.cx.engine().topics().record(&self.topic);
        let topic = topic.map_err(|error| self.cx.fault(error))?;
        Ok(FetchFormat {
            uses_append_time: topic.uses_append_time(),
            compression: topic.kafka_compression(),
            is_route_only: topic.policy.route_only,
        })
    }

    /// Resolves a start position, such as the earliest record or a time, to an offset in a
    /// partition.
    ///
    /// # Errors
    /// Unknown topic or partition, other shard, offset out of range.
    pub async fn offset(&self, partition: u32, position: StartPosition) -> Result<Offset> {
        let cx = self.cx.for_partition(&self.topic, partition);
        cx.confirmed(cx.engine().topics().offset_of(&self.topic, partition, position).await).await
    }

    /// The offset up to which a partition can be read now with this isolation. The result may be
    /// stale.
    ///
    /// # Errors
    /// Unknown topic or partition, other shard.
    pub fn end(&self, partition: u32, isolation: Isolation) -> Result<Offset> {
        let cx = self.cx.for_partition(&self.topic, partition);
        let end = cx.engine().topics().readable_end(&self.topic, partition, isolation);
        end.map_err(|error| cx.fault(error))
    }

    /// Like [`end`](Self::end), but never stale.
    ///
    /// # Errors
    /// As [`end`](Self::end).
    pub async fn confirmed_end(&self, partition: u32, isolation: Isolation) -> Result<Offset> {
        let cx = self.cx.for_partition(&self.topic, partition);
        cx.confirmed(cx.engine().topics().readable_end(&self.topic, partition, isolation)).await
    }

    /// Returns the range of a partition's readable offsets, and which of them are discarded: marked
    /// as deleted for readers that opt in. The other methods also return discarded records, so the
    /// caller must skip them.
    ///
    /// # Errors
    /// As [`end`](Self::end); corrupt.
    pub async fn extent(&self, partition: u32) -> Result<Extent> {
        let cx = self.cx.for_partition(&self.topic, partition);
        cx.confirmed(cx.engine().topics().extent(&self.topic, partition)).await
    }

    /// The producers that have written to a partition and are still known.
    ///
    /// # Errors
    /// As [`end`](Self::end).
    pub async fn producers(&self, partition: u32) -> Result<Vec<ActiveProducer>> {
        // Each call locks the sequencer, and a request may make many.
        tokio::task::yield_now().await;
        let cx = self.cx.for_partition(&self.topic, partition);
        cx.confirmed(cx.engine().transactions().producers(&self.topic, partition)).await
    }

    /// Reads about `bytes_max` bytes of committed batches, without waiting for new ones.
    ///
    /// # Errors
    /// As [`offset`](Self::offset); corrupt; unauthenticated.
    pub async fn read(
        &self,
        partition: u32,
        from: Offset,
        bytes_max: usize,
    ) -> Result<PartitionChunk> {
        self.read_isolated(partition, from, bytes_max, Isolation::Committed).await
    }

    /// Like [`read`](Self::read), but `isolation` chooses whether to return the records of open and
    /// aborted transactions.
    ///
    /// # Errors
    /// As [`read`](Self::read).
    pub async fn read_isolated(
        &self,
        partition: u32,
        from: Offset,
        bytes_max: usize,
        isolation: Isolation,
    ) -> Result<PartitionChunk> {
        let cx = self.cx.for_partition(&self.topic, partition);
        let topics = cx.engine().topics();
        let chunk = topics.read_partition(&self.topic, partition, from, bytes_max, isolation).await;

        cx.identity().verify()?;
        // Since the reader was opened, the name may have passed to the topic of a module's timers,
        // which needs other rights.
        cx.engine().topics().authorize_read(cx.principal(), [&self.topic])?;
        cx.confirmed(chunk).await
    }

    /// Returns the next page of a search. All scanned bytes count against the token's quota, and a page
    /// scans at most what the quota allows in a second.
    ///
    /// # Errors
    /// Unknown topic or partition, other shard, invalid expression or cursor; unauthenticated.
    pub async fn search(&self, search: &Search) -> Result<SearchPage> {
        let identity = self.cx.identity();
        self.wait(identity.meter().ready_to_read()).await?;
        // The search holds one batch as it is stored, and decompressed.
        let mut memory = identity.peer().responses.permit();
        memory.grow_for_read(2 * SHARED_BATCH_BYTES_MAX).await;

        let quota = identity.meter().scan_quota();
        let page = self.cx.engine().topics().search(&self.topic, search, &quota).await;

        identity.verify()?;
        self.cx.engine().topics().authorize_read(self.cx.principal(), [&self.topic])?;
        self.cx.confirmed(page).await
    }

    /// Watches the stable end of a partition. Every append counts as a change. The channel closes
    /// when the topic is deleted.
    ///
    /// # Errors
    /// Unknown topic or partition, other shard.
    pub fn watch_end(&self, partition: u32) -> Result<watch::Receiver<Offset>> {
        let cx = self.cx.for_partition(&self.topic, partition);
        cx.engine().topics().watch_end(&self.topic, partition).map_err(|error| cx.fault(error))
    }

    /// Awaits `work`, such as a long poll, unless the reader's shard stops or the token becomes
    /// invalid first.
    ///
    /// # Errors
    /// Shutting down or unauthenticated, as soon as that applies.
    pub async fn wait<T>(&self, work: impl Future<Output = T>) -> Result<T> {
        self.cx.interruptible(work).await
    }

    /// Subscribes to a partition, starting at `from`.
    ///
    /// With `filter`, only matching records are returned. With `corrected`, the subscription reads
    /// the partition with the corrections of repairs applied. A client that resumes an earlier
    /// subscription passes that one's [`topic_id`](Subscription::topic_id) as `resumes`.
    ///
    /// # Errors
    /// As [`offset`](Self::offset); topic replaced if the topic no longer has the ID `resumes`;
    /// forbidden; the errors of an invalid filter.
    pub async fn subscribe(
        self,
        partition: u32,
        from: StartPosition,
        filter: Option<RecordFilter>,
        corrected: Option<CorrectedRead>,
        resumes: Option<u64>,
    ) -> Result<Subscription> {
        if let Some(RecordFilter::Deployment(name)) = &filter
            && let Err(error) = self.cx.principal().authorize_filter(name)
        {
            let fault = Fault::from(error);
            let resource = Permission::Deployment(name);
            self.cx.identity().audit_denial(&self.cx.shard, "fetch", &resource, &fault);
            return Err(fault);
        }

        self.partitions().await?;
        let Self { cx, topic } = self.for_partition(partition);
        let topic_id = cx.engine().topics().id(&topic)?;
        if resumes.is_some_and(|id| id != topic_id) {
            let text = format!(
                "cannot resume reading {topic}: it was deleted, and another topic has its name now; read that from earliest"
            );
            return Err(Fault::new(ErrorCode::TopicReplaced, text));
        }

        let subscribe = Subscribe { topic: topic.clone(), partition, from, filter, corrected };
        let inner = cx.engine().topics().subscribe(subscribe).await?;
        cx.engine().topics().authorize_read(cx.principal(), [&topic])?;
        Ok(Subscription { cx, inner, topic_id })
    }
}

/// A subscription that follows one partition. [`TopicReader::subscribe`] creates it.
pub struct Subscription {
    cx: Context,
    inner: logmill_engine::Subscription,
    /// The topic's ID, which distinguishes it from earlier topics of the same name.
    pub topic_id: u64,
}

impl Subscription {
    /// The next offset to read. If the subscription reads with corrections applied, the offset at
    /// which it started instead.
    pub fn position(&self) -> Offset {
        self.inner.position()
    }

    /// The offset up to which the subscription can read now: the partition's stable end, but never
    /// less than the subscription's position. If it reads with corrections applied, the highest
    /// possible offset.
    pub fn end(&self) -> Offset {
        self.inner.end()
    }

    /// The bounds that fix which records and corrections this subscription reads, and which a
    /// client needs to resume it. `None` unless it reads with corrections applied.
    pub fn snapshot(&self) -> Option<CorrectedSnapshot> {
        self.inner.snapshot()
    }

    /// Moves back to the position before the last call of [`next`](Self::next), so that its batches
    /// are read again.
    pub fn rewind(&mut self) {
        self.inner.rewind();
    }

    /// Waits for the next batches, and returns about `bytes_max` bytes of them.
    ///
    /// # Errors
    /// As [`TopicReader::read`]; filter failed.
    pub async fn next(&mut self, bytes_max: usize) -> Result<Chunk> {
        self.cx.identity().meter().ready_to_read().await;
        let chunk = self.inner.next(bytes_max).await;
        self.cx.identity().verify()?;
        chunk.map_err(|error| self.cx.fault(error))
    }
}
