//! Produces records.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Instant;

use bytes::Bytes;
use logmill_engine::{Ack, Error, Produce};
use logmill_model::limits::RECORD_BYTES_MAX;
use logmill_model::{
    BatchBuilder, Offset, Record, RecordBatch, Right, Timestamp, TopicName, partition_of_key,
};

use crate::caller::{Caller, Context};
use crate::permission::Permission;
use crate::{Result, metrics};

/// Produces to one topic.
#[derive(Clone)]
pub struct TopicWriter {
    cx: Context,
    topic: TopicName,
}

/// Validated records, in one batch per partition.
pub struct Batches {
    batches: Vec<Produce>,
    /// The index of each record in the input, in the order of the batches.
    indexes: Vec<usize>,
}

/// The position of a durable record.
#[derive(Debug, Clone, Copy, Default)]
pub struct Published {
    /// Its partition.
    pub partition: u32,
    /// Its offset.
    pub offset: Offset,
    /// When it was appended; None for a duplicate, which has the position of the original.
    pub append_ts: Option<Timestamp>,
}

impl Caller {
    /// Opens a topic for producing.
    ///
    /// # Errors
    /// Unauthenticated, forbidden. A missing topic is reported when the handle is used.
    pub fn writer(&self, topic: &TopicName) -> Result<TopicWriter> {
        let cx = self.route(|engine| engine.topics().id(topic).is_ok());
        Ok(TopicWriter {
            cx: cx.open("produce", &Permission::Topic(Right::Produce, topic))?,
            topic: topic.clone(),
        })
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
}

impl TopicWriter {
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
            Some(partition) => {
                Err(Error::UnknownPartition { topic: self.topic.clone(), partition, partitions }
                    .into())
            }
            None => Ok(partitions),
        }
    }

    /// Validates a batch in the native format.
    ///
    /// # Errors
    /// Checksum, malformed batch, record too large, reserved header.
    pub async fn validate(&self, batch: Bytes, crc: u32) -> Result<RecordBatch> {
        self.cx.service().validator.check(batch, crc).await
    }

    /// Appends validated batches in one commit. When this returns, their order is fixed; the future
    /// resolves when they are durable.
    ///
    /// # Errors
    /// From either step: the topic is missing or full, a router or binding rejects a record, or a
    /// sequence or expected offset does not match.
    pub async fn append(
        &self,
        batches: Vec<Produce>,
    ) -> Result<impl Future<Output = Result<Vec<Ack>>> + Send + use<>> {
        let Self { cx, topic } = self.clone();
        cx.ready_to_write().await?;
        let received = Instant::now();
        for Produce { batch, .. } in &batches {
            cx.caller.record_received(batch.record_count(), batch.bytes().len());
        }
        let durable = cx
            .engine()
            .topics()
            .produce_all(&topic, batches)
            .await
            .map_err(|error| cx.fault(error))?;
        Ok(async move {
            let acks = durable
                .await
                .map_err(|error| cx.fault(cx.engine().redirect_if_moved(&topic, error)))?;
            metrics::acked(cx.caller.peer().protocol, acks.len(), received.elapsed());
            Ok(acks)
        })
    }

    /// Appends records in one commit, and returns their positions in the order of the input.
    ///
    /// # Errors
    /// As [`append`](Self::append).
    pub async fn publish(&self, Batches { batches, indexes }: Batches) -> Result<Vec<Published>> {
        let sizes: Vec<_> = batches
            .iter()
            .map(|produce| (produce.partition, produce.batch.record_count()))
            .collect();
        let acks = self.append(batches).await?.await?;
        let mut published = vec![Published::default(); indexes.len()];
        let mut indexes = indexes.into_iter();
        for (ack, (partition, records)) in acks.iter().zip(sizes) {
            let duplicates: BTreeMap<_, _> =
                ack.duplicates.iter().map(|duplicate| (duplicate.index, duplicate)).collect();
            let mut offset = ack.base_offset;
            for (in_batch, index) in (0..records).zip(&mut indexes) {
                if let Some(original) = duplicates.get(&in_batch) {
                    published[index] = Published {
                        partition: original.partition,
                        offset: original.offset,
                        append_ts: None,
                    };
                } else {
                    published[index] =
                        Published { partition, offset, append_ts: Some(ack.append_ts) };
                    offset = offset.next();
                }
            }
        }
        Ok(published)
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
            .read_partition(&self.topic, record.partition, record.offset, 1)
            .await
        {
            Err(Error::OffsetOutOfRange { .. }) => Ok(None),
            chunk => Ok(chunk?.batches.first().map(|stored| stored.envelope.append_ts)),
        }
    }
}

impl Batches {
    /// Assigns records to `partition`, or else by key. Records without a key share a partition that
    /// rotates between requests.
    ///
    /// # Errors
    /// Record too large, batch too large, reserved header.
    pub fn new(records: &[Record], partition: Option<u32>, partitions: u32) -> Result<Self> {
        static NEXT: AtomicU32 = AtomicU32::new(0);
        let keyless = NEXT.fetch_add(1, Ordering::Relaxed) % partitions.max(1);
        let mut builders = BTreeMap::<u32, (BatchBuilder, Vec<usize>)>::new();
        for (index, record) in records.iter().enumerate() {
            let by_key =
                || record.key.as_ref().map_or(keyless, |key| partition_of_key(key, partitions));
            let (builder, indexes) = builders.entry(partition.unwrap_or_else(by_key)).or_default();
            builder.push(record)?;
            indexes.push(index);
        }
        let mut all = Self { batches: Vec::new(), indexes: Vec::new() };
        for (partition, (builder, indexes)) in builders {
            let batch = builder.seal();
            batch.plain().map_or(Ok(()), |records| records.check_produced(RECORD_BYTES_MAX))?;
            all.batches.push(Produce::new(partition, batch));
            all.indexes.extend(indexes);
        }
        Ok(all)
    }

    /// The batches.
    pub fn iter(&self) -> impl Iterator<Item = &RecordBatch> {
        self.batches.iter().map(|produce| &produce.batch)
    }
}
