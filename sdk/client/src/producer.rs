//! The producer, which sends records to a topic.
//!
//! A topic's partitions may be spread over the *shards* of a cluster. For each shard, the producer
//! has a queue of batches (`queue.rs`), and a task that sends them on one stream (`sender.rs`). To
//! bound its memory, a record takes a *permit* for each of its bytes until it has its outcome.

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
/// Records with a key go to the partition of Kafka's murmur2 rule, and those without one are
/// batched together, with each batch going to the next partition in turn;
/// [`send_to`](Self::send_to) selects a partition. Records with the same key keep their order.
///
/// If the topic is spread over the shards of a cluster, the producer has a stream to each of them.
/// Records without a key alternate between the shards, unless they have an idempotency key. That
/// then selects the partition, so that a repetition reaches the shard which knows the original.
///
/// **Each record is stored exactly once.** The producer registers with the broker and numbers its
/// batches. After a lost connection it reconnects and resends unacknowledged batches, and the
/// broker stores only the missing ones. A delivery handle resolves once the outcome is known; the
/// outcome is unknown only if the broker did not return in time ([`ProducerOptions::retry_for`]).
/// Records are still sent after the last clone is dropped; [`flush`](Self::flush) waits for them.
///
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

/// The state that the clones of a [`Producer`] share. When it is dropped, the streams end once
/// everything is sent.
#[derive(Debug)]
struct Inner {
    /// The queue for each shard of the topic. Partition `p` uses `shards[p % shards.len()]`.
    shards: Vec<Arc<Shared>>,
    /// One permit for each byte that may still be queued, shared by the queues of all shards.
    room: Arc<Semaphore>,
    /// The number of records without a key so far, which selects their shards round-robin.
    keyless: AtomicU32,
    topic: TopicName,
    partitions: u32,
    /// The total number of permits; see [`ProducerOptions::buffer_bytes`].
    buffer_bytes: usize,
    /// The size of the largest value that the broker accepts in any topic.
    record_bytes_max: usize,
    /// The broker's limit on the total size of the batches in one [`Producer::send_all`].
    batch_bytes_max: usize,
}

/// The state that a producer shares with the task that sends its batches to one shard.
#[derive(Debug)]
struct Shared {
    /// The batches for this shard. Locked only briefly, never across an await.
    queue: Mutex<Queue>,
    /// Wakes the sending task when the queue may have a batch to send, or has been closed.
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
            let at_most = |announced: u64, own_limit: usize| {
                usize::try_from(announced).map_or(own_limit, |announced| announced.min(own_limit))
            };
            let batch_bytes_max = at_most(limits.batch_bytes_max, limits::SHARED_BATCH_BYTES_MAX);
            let options = options.clamped(batch_bytes_max);

            let mut started = Box::pin(sender::start_all(client, &topic, &options)).await?;
            // For a moment after partitions are added, the shards report different counts.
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

    /// Returns the topic that this producer sends to.
    #[must_use]
    pub fn topic(&self) -> &TopicName {
        &self.inner.topic
    }

    /// Returns the number of partitions that the topic had when the producer was opened.
    #[must_use]
    pub fn partitions(&self) -> u32 {
        self.inner.partitions
    }

    /// Sends a record to the partition of its key, or round-robin if it has none. A `create_ts` of
    /// 0 is set to the current time.
    ///
    /// This waits only while the producer's buffer is full. The returned handle reports when the
    /// record is durable.
    ///
    /// # Errors
    /// [`Error::Invalid`] if the record is invalid, and [`Error::Disconnected`] if the producer has
    /// failed. In both cases, the record was not sent.
    pub async fn send(&self, record: Record) -> Result<DeliveryHandle, Error> {
        let is_spread = self.inner.shards.len() > 1;
        let idempotency_key = || if is_spread { record.control(Idempotency::HEADER) } else { None };
        let target = match record.key.as_ref().or_else(idempotency_key) {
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
    /// [`Error::NoSuchPartition`] if the topic lacks the partition, and the errors of
    /// [`send`](Self::send).
    pub async fn send_to(&self, partition: u32, record: Record) -> Result<DeliveryHandle, Error> {
        self.check_partition(partition)?;
        self.send_record(Target::Partition(partition), record).await
    }

    /// Sends a batch unchanged to this partition, after the records sent to it before. The broker
    /// validates its records. Returns the handle of the batch's first record.
    ///
    /// # Errors
    /// [`Error::NoSuchPartition`] if the topic lacks the partition, and [`Error::Disconnected`] if
    /// the producer has failed. In both cases, the batch was not sent.
    pub async fn send_batch(
        &self,
        partition: u32,
        batch: RecordBatch,
    ) -> Result<DeliveryHandle, Error> {
        self.append(partition, batch, None).await
    }

    /// Sends a batch like [`send_batch`](Self::send_batch), but the broker appends it only if the
    /// partition then ends at `expected_end`. Otherwise the handle reports the rejection
    /// `end moved`, whose text has the actual end.
    ///
    /// # Errors
    /// The errors of [`send_batch`](Self::send_batch).
    pub async fn send_batch_at(
        &self,
        partition: u32,
        batch: RecordBatch,
        expected_end: Offset,
    ) -> Result<DeliveryHandle, Error> {
        self.append(partition, batch, Some(expected_end)).await
    }

    /// Sends batches to several partitions atomically: the broker appends all of them in one
    /// commit, or none. Returns the handle of each batch's first record.
    ///
    /// This first waits until everything sent before has completed.
    ///
    /// # Errors
    /// No batch was sent in any of these cases:
    ///
    /// - [`Error::NoSuchPartition`] if the topic lacks a partition.
    /// - [`Error::Invalid`] if there are several batches, and they total more than 2 MiB.
    /// - [`Error::Options`] if a partition is repeated, there are no batches or too many, or the
    ///   partitions are in different shards of a cluster.
    /// - [`Error::Disconnected`] if the producer has failed.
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

    /// Waits until every record sent before is acknowledged or has failed.
    ///
    /// # Errors
    /// The error of one of the records that failed. The delivery handles report each record's own
    /// outcome.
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

    /// Waits until the buffer has room for this many bytes, and then calls `push` with the queue of
    /// the partition's shard and the acquired permits. The queue releases the permits once the
    /// records have their outcome.
    async fn enqueue<T>(
        &self,
        partition: u32,
        bytes: usize,
        push: impl FnOnce(&mut Queue, u32) -> Result<(T, Due), Error>,
    ) -> Result<T, Error> {
        let permits = u32::try_from(bytes.min(self.inner.buffer_bytes)).unwrap_or(u32::MAX);
        let acquired = self.inner.room.acquire_many(permits).await.ok();
        if acquired.is_none() {
            // The semaphore is closed once the producer has failed, in any of its shards.
            for shard in &self.inner.shards {
                shard.queue().check()?;
            }
        }

        let shard = self.shard(partition);
        let (handles, due) = push(&mut shard.queue(), permits)?;
        if let Some(acquired) = acquired {
            acquired.forget();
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

    /// Checks a record for errors that would get its whole batch rejected. The topic's own size
    /// limit is not checked, since only the broker knows it.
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
