//! Producing records to a topic.

mod delivery;
mod options;
mod queue;
mod sender;

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use futures_util::future::BoxFuture;
use logmill_model::{
    BatchBuilder, Header, Idempotency, Offset, Record, RecordBatch, Timestamp, TopicName, limits,
};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{Notify, Semaphore};

use crate::{Client, Error, clock};
use queue::{Due, Queue, Target};
use sender::Started;

pub use delivery::{Ack, DeliveryHandle};
pub use options::ProducerOptions;

/// Produces to one topic. Cheap to clone; clones share batches and limits.
///
/// [`send`](Self::send) adds a record to a batch and returns a [`DeliveryHandle`]. A batch is sent
/// immediately if nothing is in flight to its partition; otherwise it fills up meanwhile. Many
/// batches are in flight at a time. Pending and in-flight records are limited in bytes; at the
/// limit, `send` waits.
///
/// If the broker rejects a single record, for example because of a router, the records before it
/// are resent without it. Those after it in its batch fail with a retryable error.
///
/// Records with a key go to the partition of Kafka's murmur2 rule, and others are distributed by
/// batch; [`send_to`](Self::send_to) selects a partition. Records with the same key keep their
/// order.
///
/// If the topic is spread over the shards of a cluster, the producer has a stream to each of them.
/// Records without a key alternate between the shards.
///
/// **Each record is stored exactly once.** The producer registers with the broker and numbers its
/// batches. After a lost connection it reconnects and resends unacknowledged batches, and the
/// broker stores only the missing ones. A delivery handle resolves once the outcome is known; the
/// outcome is unknown only if the broker did not return in time ([`ProducerOptions::retry_for`]).
/// Records are still sent after the last clone is dropped; [`flush`](Self::flush) waits for them.
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use logmill_client::{Client, ConnectOptions, Record};
///
/// let client = Client::connect(ConnectOptions::discover(None)?).await?;
/// let producer = client.producer("orders".parse()?).await?;
/// let order = Record {
///     key: Some("customer-7".into()),
///     value: Some(r#"{"total":12}"#.into()),
///     ..Record::default()
/// };
/// let ack = producer.send(order).await?.wait().await?;
/// println!("partition {} offset {}", ack.partition, ack.offset);
/// # Ok(())
/// # }
/// ```
#[derive(Debug, Clone)]
pub struct Producer {
    inner: Arc<Inner>,
}

/// Dropped with the last producer: the streams then end once everything is sent.
#[derive(Debug)]
struct Inner {
    /// One for each shard of the topic; partition `p` uses `shards[p % shards.len()]`.
    shards: Vec<Arc<Shared>>,
    /// The permits of all queues.
    room: Arc<Semaphore>,
    /// Counts the records without a key, to choose their shards.
    keyless: AtomicU32,
    topic: TopicName,
    partitions: u32,
    buffer_bytes: usize,
    record_bytes_max: usize,
    batch_bytes_max: usize,
}

/// State shared by a topic's producers and the task that sends their batches to one shard.
#[derive(Debug)]
struct Shared {
    /// Locked only briefly, never across an await.
    queue: Mutex<Queue>,
    /// Notifies the stream's task of new work.
    work: Notify,
}

impl Drop for Inner {
    fn drop(&mut self) {
        for shard in &self.shards {
            shard.queue().close();
            shard.work.notify_one();
        }
    }
}

impl Shared {
    fn queue(&self) -> MutexGuard<'_, Queue> {
        self.queue.lock()
    }
}

impl Producer {
    pub(crate) fn open(
        client: &Client,
        topic: TopicName,
        options: ProducerOptions,
    ) -> BoxFuture<'_, Result<Self, Error>> {
        Box::pin(async move {
            let limits = client.welcome().limits;
            let at_most =
                |max: u64, limit: usize| usize::try_from(max).map_or(limit, |n| n.min(limit));
            let batch_bytes_max = at_most(limits.batch_bytes_max, limits::SHARED_BATCH_BYTES_MAX);
            let options = options.clamped(batch_bytes_max);
            let mut started = Box::pin(sender::start_all(client, &topic, &options)).await?;
            // The shards differ for a moment after partitions are added.
            let partitions =
                started.iter().map(|shard| shard.sender.layout.partitions).min().unwrap_or(1);
            started.truncate(partitions as usize);
            let count = u32::try_from(started.len()).unwrap_or(u32::MAX);
            let room = Arc::new(Semaphore::new(options.buffer_bytes));
            let mut shards = Vec::new();
            for (index, Started { sender, stream }) in (0..count).zip(started) {
                let queue =
                    Queue::new(partitions, &options).for_shard(index, count, Arc::clone(&room));
                let shard = Arc::new(Shared { queue: Mutex::new(queue), work: Notify::new() });
                tokio::spawn(sender::drive(Arc::clone(&shard), sender, stream));
                shards.push(shard);
            }
            let inner = Inner {
                shards,
                room,
                keyless: AtomicU32::new(0),
                topic,
                partitions,
                buffer_bytes: options.buffer_bytes,
                record_bytes_max: at_most(limits.record_bytes_max, limits::VALUE_BYTES_MAX),
                batch_bytes_max,
            };
            Ok(Self { inner: Arc::new(inner) })
        })
    }

    /// The topic.
    #[must_use]
    pub fn topic(&self) -> &TopicName {
        &self.inner.topic
    }

    /// The topic's number of partitions.
    #[must_use]
    pub fn partitions(&self) -> u32 {
        self.inner.partitions
    }

    /// Sends a record to the partition of its key, or round-robin if it has none. Waits if the
    /// producer's buffer is full. The returned handle reports when the record is durable. A
    /// `create_ts` of 0 is set to the current time.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the record is invalid; [`Error::Disconnected`]. The record was not
    /// sent.
    pub async fn send(&self, record: Record) -> Result<DeliveryHandle, Error> {
        let target = match &record.key {
            Some(key) => {
                Target::Partition(logmill_model::partition_of_key(key, self.inner.partitions))
            }
            None => Target::RoundRobin,
        };
        self.send_record(target, record).await
    }

    /// Sends a record to this partition, regardless of its key.
    ///
    /// # Errors
    /// As [`send`](Self::send); [`Error::NoSuchPartition`].
    pub async fn send_to(&self, partition: u32, record: Record) -> Result<DeliveryHandle, Error> {
        self.check_partition(partition)?;
        self.send_record(Target::Partition(partition), record).await
    }

    /// Sends a batch unchanged to this partition, after the records sent to it before. The broker
    /// validates its records. The handle is that of the first record.
    ///
    /// # Errors
    /// [`Error::NoSuchPartition`], [`Error::Disconnected`]. The batch was not sent.
    pub async fn send_batch(
        &self,
        partition: u32,
        batch: RecordBatch,
    ) -> Result<DeliveryHandle, Error> {
        self.append(partition, batch, None).await
    }

    /// Like [`send_batch`](Self::send_batch), but the broker appends the batch only if the
    /// partition then ends at `expected_end`. Otherwise it rejects it with `end moved`, and
    /// the text has the actual end.
    ///
    /// # Errors
    /// As [`send_batch`](Self::send_batch).
    pub async fn send_batch_at(
        &self,
        partition: u32,
        batch: RecordBatch,
        expected_end: Offset,
    ) -> Result<DeliveryHandle, Error> {
        self.append(partition, batch, Some(expected_end)).await
    }

    /// Sends batches for several partitions, at most one for each: the broker appends all of them
    /// in one commit, or none. Waits until everything sent before has completed. Several batches may
    /// total 2 MiB. The handles are those of their first records.
    ///
    /// # Errors
    /// [`Error::NoSuchPartition`], [`Error::Invalid`], [`Error::Options`] if a partition is
    /// repeated, there are no batches, or the partitions are in different shards of a cluster,
    /// [`Error::Disconnected`]. No batch was sent.
    pub async fn send_all(
        &self,
        batches: Vec<(u32, RecordBatch)>,
    ) -> Result<Vec<DeliveryHandle>, Error> {
        let mut partitions = std::collections::BTreeSet::new();
        for (partition, _) in &batches {
            self.check_partition(*partition)?;
            if !partitions.insert(*partition) {
                let text = format!("two batches for partition {partition}; combine them");
                return Err(Error::Options(text));
            }
        }
        if !(1..=logmill_wire::limits::APPEND_BATCHES_MAX).contains(&batches.len()) {
            let max = logmill_wire::limits::APPEND_BATCHES_MAX;
            return Err(Error::Options(format!("must send 1 to {max} batches at a time")));
        }
        let first = batches[0].0;
        let is_elsewhere = |other: &&u32| !Arc::ptr_eq(self.shard(**other), self.shard(first));
        if let Some(other) = partitions.iter().find(is_elsewhere) {
            return Err(Error::Options(format!(
                "partitions {first} and {other} of topic {} are in different shards, which cannot append in one commit; send the batches separately, or use a topic that is in one shard",
                self.inner.topic
            )));
        }
        let bytes = batches.iter().map(|(_, batch)| batch.bytes().len()).sum();
        let max = self.inner.batch_bytes_max;
        if batches.len() > 1 && bytes > max {
            return Err(logmill_model::Error::BatchTooLarge { bytes, max }.into());
        }
        // Earlier records report their outcome in their own handles.
        let _ = self.flush().await;
        self.enqueue(first, bytes, |queue, permits| queue.push_atomic(batches, permits)).await
    }

    /// Waits until everything sent before is acknowledged or has failed.
    ///
    /// # Errors
    /// The first failure; the handles have the others.
    pub async fn flush(&self) -> Result<(), Error> {
        let outstanding: Vec<_> =
            self.inner.shards.iter().flat_map(|shard| shard.queue().outstanding()).collect();
        let mut result = Ok(());
        for batch in outstanding {
            let settled = delivery::settled(&batch).await;
            result = result.and(settled);
        }
        result
    }

    async fn send_record(
        &self,
        target: Target,
        mut record: Record,
    ) -> Result<DeliveryHandle, Error> {
        self.check_record(&record)?;
        if record.create_ts == Timestamp::ZERO {
            record.create_ts = clock::now();
        }
        let bytes = BatchBuilder::encoded_bytes(&record);
        let partition = match target {
            Target::Partition(partition) => partition,
            // This selects only the shard, whose queue chooses among its partitions.
            Target::RoundRobin => self.inner.keyless.fetch_add(1, Ordering::Relaxed),
        };
        self.enqueue(partition, bytes, |queue, permits| queue.push(target, &record, permits)).await
    }

    async fn append(
        &self,
        partition: u32,
        batch: RecordBatch,
        expected_end: Option<Offset>,
    ) -> Result<DeliveryHandle, Error> {
        self.check_partition(partition)?;
        let bytes = batch.bytes().len();
        let push =
            |queue: &mut Queue, permits| queue.push_batch(partition, batch, expected_end, permits);
        self.enqueue(partition, bytes, push).await
    }

    fn shard(&self, partition: u32) -> &Arc<Shared> {
        &self.inner.shards[partition as usize % self.inner.shards.len()]
    }

    /// Waits until there is room for this many bytes, and pushes them to the queue of the
    /// partition's shard, which releases the permits on response.
    async fn enqueue<T>(
        &self,
        partition: u32,
        bytes: usize,
        push: impl FnOnce(&mut Queue, u32) -> Result<(T, Due), Error>,
    ) -> Result<T, Error> {
        let permits = u32::try_from(bytes.min(self.inner.buffer_bytes)).unwrap_or(u32::MAX);
        let room = self.inner.room.acquire_many(permits).await.ok();
        if room.is_none() {
            // The producer has failed, in any of its shards.
            self.inner.shards.iter().try_for_each(|shard| shard.queue().check())?;
        }
        let shard = self.shard(partition);
        let (handles, due) = push(&mut shard.queue(), permits)?;
        if let Some(room) = room {
            room.forget();
        }
        if due == Due::Now {
            shard.work.notify_one();
        }
        Ok(handles)
    }

    fn check_partition(&self, partition: u32) -> Result<(), Error> {
        let partitions = self.inner.partitions;
        if partition < partitions {
            return Ok(());
        }
        Err(Error::NoSuchPartition { partition, partitions })
    }

    /// Checks a record for errors that would get its whole batch rejected. Only the broker knows the size limit of
    /// the topic.
    fn check_record(&self, record: &Record) -> Result<(), Error> {
        let bytes = record.value.as_ref().map_or(0, |value| value.len());
        let max = self.inner.record_bytes_max;
        if bytes > max {
            return Err(logmill_model::Error::RecordTooLarge { index: 0, bytes, max }.into());
        }
        let bytes = BatchBuilder::metadata_bytes(record);
        if bytes > limits::METADATA_BYTES_MAX {
            return Err(logmill_model::Error::MetadataTooLarge { index: 0, bytes }.into());
        }
        let headers = record.headers.len();
        if headers > limits::PRODUCED_HEADERS_MAX {
            return Err(logmill_model::Error::TooManyHeaders { index: 0, headers }.into());
        }
        record.headers.iter().try_for_each(Header::check_produced)?;
        match record.control(Idempotency::HEADER) {
            Some(key) if !Idempotency::is_key(key) => {
                Err(logmill_model::Error::EmptyIdempotencyKey { index: 0 }.into())
            }
            _ => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests;
