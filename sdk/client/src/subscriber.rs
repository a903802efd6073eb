//! The subscriber, which reads the records of a topic.
//!
//! Background tasks read the partitions, normally with one stream each, and pass the frames to the
//! [`Subscriber`] through one channel. *Credit* is the number of bytes that the broker may send on
//! a stream. The subscriber returns a frame's credit once the application has finished with it,
//! which bounds its memory.
//!
//! In a consumer *group*, the broker divides the partitions among the members, and stores the
//! offsets that they commit. A topic's *corrected view* has its records as repairs have corrected
//! them.

mod added_partitions;
mod group;
mod options;
mod partition_reader;
mod record;
mod round_robin;

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use logmill_model::{GroupName, Offset, ShardId};
use logmill_wire::{CorrectedRead, ErrorCode, SubscribeOpen, SubscribeOpened};
use tokio::sync::mpsc;
use tokio::task::JoinHandle;

use crate::retry::Retry;
use crate::{Client, Error};
use added_partitions::{PartitionWatcher, streamed_max};
use group::{GroupReader, Member, Progress};
use partition_reader::{Content, Event, PartitionReader, Received, ReturnedCredit, bad_batch};
use round_robin::RoundRobinReader;

pub use options::SubscribeOptions;
pub use record::{ConsumedBatch, ConsumedRecord, UnevaluatedRecords};

/// The most frames that wait between the reading tasks and the application. Credit limits their
/// size.
const EVENTS_MAX: usize = 64;
/// How long to wait for a shard to learn of a partition that was just added to its topic.
const ADDED_PARTITION_WAIT: Duration = Duration::from_secs(30);

/// Reads one partition of a topic, or all of them.
///
/// Records of one partition come in the order of their offsets, which may have gaps. The checksum
/// of each batch is verified. Credit limits how much the broker sends; it is returned when the
/// application moves on to the next batch. A compressed batch is decompressed when it is consumed,
/// which takes memory for one batch (2 MiB, or one larger record) in addition to the credit.
///
/// If a topic has more partitions than the broker allows streams (256, of which a subscription
/// without an end leaves 8 free), they are read round-robin, and the client polls for new records
/// five times a second.
///
/// Partitions that are added to the topic are found within about a second and read from their first
/// record, unless [`SubscribeOptions::partition`] or [`SubscribeOptions::until_end`] is set.
///
/// **After a lost connection, reading resumes where it left off**, without gaps or duplicates: see
/// [`SubscribeOptions::retry_for`]. If it cannot resume, it fails with the reason, such as
/// [`ErrorCode::OffsetOutOfRange`] if retention removed the
/// next record, or [`ErrorCode::TopicReplaced`] if the topic was
/// deleted and created again. A group member continues after removed records: see
/// [`skipped`](Self::skipped).
///
/// ```no_run
/// # async fn example() -> Result<(), Box<dyn std::error::Error>> {
/// use logmill_client::{Client, ConnectOptions, StartPosition, SubscribeOptions};
///
/// let client = Client::connect(ConnectOptions::discover(None)?).await?;
/// // Reads the existing records; without `until_end` it would wait for more.
/// let options = SubscribeOptions::new("orders".parse()?).from(StartPosition::Earliest).until_end();
/// let mut orders = client.subscribe(options).await?;
/// while let Some(order) = orders.next().await {
///     let order = order?;
///     println!("{}/{}: {:?}", order.partition, order.offset, order.record.value);
/// }
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Subscriber {
    /// The frames and errors from the reading tasks. The channel closes when all partitions are
    /// finished.
    events: mpsc::Receiver<Event>,
    /// The records of the current batch that have not been returned yet.
    records: VecDeque<ConsumedRecord>,
    /// The credit of the current frame, in bytes, and the reader to return it to when the
    /// application moves on.
    current: Option<(Arc<ReturnedCredit>, u64)>,
    /// The subscriber's membership in a consumer group, if it has joined one.
    membership: Option<Membership>,
    unevaluated: Option<UnevaluatedRecords>,
}

/// A subscriber's membership in a consumer group.
#[derive(Debug)]
struct Membership {
    member: Member,
    progress: Arc<Progress>,
    /// The task that polls for the member's assignment, reads its partitions and commits its
    /// offsets.
    task: JoinHandle<()>,
}

impl Subscriber {
    pub(crate) fn open(
        client: &Client,
        options: SubscribeOptions,
    ) -> BoxFuture<'_, Result<Self, Error>> {
        Box::pin(async move {
            let (sender, events) = mpsc::channel(EVENTS_MAX);
            let mut membership = None;
            match options.group.clone() {
                Some(group) => {
                    membership = Some(join_group(client, &group, options, sender).await?)
                }
                None => start_readers(client, options, sender).await?,
            }
            Ok(Self {
                events,
                records: VecDeque::new(),
                current: None,
                membership,
                unevaluated: None,
            })
        })
    }

    /// Returns the next record, or `None` after the last requested one or after an error. A record
    /// shares the memory of its batch, so copy records that you keep for long.
    ///
    /// This method is cancel safe: no record is lost if the future is dropped.
    ///
    /// # Errors
    /// - [`Error::Rejected`] if the broker ends the subscription, such as with `filter failed`.
    /// - [`Error::Disconnected`] or [`Error::Connect`] if the subscription could not resume in
    ///   time.
    /// - [`Error::Protocol`] if the broker violates the protocol, or a batch has a wrong checksum.
    pub async fn next(&mut self) -> Option<Result<ConsumedRecord, Error>> {
        self.finish();
        loop {
            if let Some(record) = self.records.pop_front() {
                if self.begin(record.partition, record.offset.next()) {
                    return Some(Ok(record));
                }
                self.records.clear();
            }
            match self.receive().await? {
                // A group commits past transaction markers and aborted batches, or its lag would
                // never reach zero.
                Ok(batch) if batch.envelope.records == 0 => {
                    let after = batch.envelope.end_offset().min(Offset(batch.wanted.end));
                    if self.begin(batch.partition, after) {
                        self.finish();
                    }
                }
                Ok(batch) => self.records.extend(batch.records()),
                Err(error) => return Some(Err(error)),
            }
        }
    }

    /// Returns the next batch, to handle many records at a time, or `None` at the end of the
    /// subscription.
    ///
    /// This skips any records of the current batch that [`next`](Self::next) has not returned. A
    /// batch may have no records, such as one of an aborted transaction.
    ///
    /// # Errors
    /// The errors of [`next`](Self::next).
    pub async fn next_batch(&mut self) -> Option<Result<ConsumedBatch, Error>> {
        self.finish();
        self.records.clear();
        loop {
            match self.receive().await? {
                // The batch's partition has been revoked from this group member.
                Ok(batch) if !self.begin(batch.partition, batch.envelope.end_offset()) => {}
                received => return Some(received),
            }
        }
    }

    /// Commits the group's offsets for all records returned so far, including the last one.
    ///
    /// # Errors
    /// [`Error::Rejected`] with [`ErrorCode::NotMember`] if a partition has been reassigned; its
    /// new owner then reprocesses the records. [`Error::Options`] if the subscription has no group.
    pub async fn commit(&self) -> Result<(), Error> {
        let Some(Membership { member, progress, .. }) = &self.membership else {
            return Err(Error::Options("only a group member can commit offsets".to_owned()));
        };
        progress.finish();
        progress.commit(member).await
    }

    /// Returns the number of offsets that this group member has skipped because retention removed
    /// them before the group processed them. Each gap is also logged as a warning. Without a group,
    /// this is always 0, since such a subscription fails instead.
    #[must_use]
    pub fn skipped(&self) -> u64 {
        self.membership.as_ref().map_or(0, |membership| membership.progress.skipped())
    }

    /// Returns a summary of the records that were omitted because the expression of
    /// [`SubscribeOptions::matching`] cannot be decided for them, up to the end of the current batch.
    /// Returns `None` if there are no such records. The first one is also logged as a warning.
    #[must_use]
    pub fn unevaluated(&self) -> Option<&UnevaluatedRecords> {
        self.unevaluated.as_ref()
    }

    /// Closes the subscription. A group member first commits the processed records, unless it
    /// commits manually, and leaves the group so that the other members take over immediately.
    pub async fn close(self) {
        self.finish();
        self.abandon().await;
    }

    /// Closes the subscription like [`close`](Self::close), but the last returned record or batch
    /// does not count as processed, so a group reads it again. Use this when processing has failed.
    pub async fn abandon(mut self) {
        if let Some(mut membership) = self.membership.take() {
            membership.progress.close();
            // Fails if the task panicked, which is already logged.
            let _ = (&mut membership.task).await;
        }
    }

    /// Counts the last returned record or batch as processed, so that a group may commit it.
    fn finish(&self) {
        if let Some(membership) = &self.membership {
            membership.progress.finish();
        }
    }

    /// Notes that the application begins to process the record or batch that ends before the offset
    /// `after`. Returns false if it must be skipped, because the group has revoked its partition.
    fn begin(&self, partition: u32, after: Offset) -> bool {
        match (&self.membership, &self.current) {
            (Some(membership), Some((reader, _))) => {
                membership.progress.begin(partition, after, reader)
            }
            _ => true,
        }
    }

    /// Gives the credit of the current frame back to its reading task, and waits for the next
    /// batch. Returns `None` once all readers have finished. An error stops the subscription.
    async fn receive(&mut self) -> Option<Result<ConsumedBatch, Error>> {
        let received = loop {
            if let Some((returned, bytes)) = self.current.take() {
                returned.give_back(bytes);
            }
            let event = self.events.recv().await?;
            match event.and_then(|received| self.unpack(received)) {
                Ok(Some(batch)) => break Ok(batch),
                Ok(None) => {}
                Err(error) => break Err(error),
            }
        };
        if received.is_err() {
            // Dropping the receiver stops the readers. The new channel has no sender, so it is at
            // its end.
            (_, self.events) = mpsc::channel(1);
        }
        Some(received)
    }

    /// Makes a received frame the current one. Returns its decompressed batch, or `None` if the
    /// frame only reports records that a filter expression failed on.
    fn unpack(&mut self, received: Received) -> Result<Option<ConsumedBatch>, Error> {
        let Received { content, returned, cost } = received;
        self.current = Some((returned, cost));
        match content {
            Content::Batch { partition, envelope, batch, wanted } => {
                // Credit limits how many batches wait; only one at a time is decompressed.
                let plain = batch
                    .decompressed()
                    .map_err(|error| bad_batch(envelope.base_offset, partition, &error))?;
                Ok(Some(ConsumedBatch { partition, envelope, batch, plain, wanted }))
            }
            Content::Unevaluated(records) => {
                match &mut self.unevaluated {
                    Some(all) => all.count += records.map_or(0, |records| records.count),
                    None => {
                        if let Some(first) = &records {
                            tracing::warn!(target: "logmill_client::undecidable", "{}", first.warning());
                        }
                        self.unevaluated = records;
                    }
                }
                Ok(None)
            }
        }
    }
}

impl Drop for Membership {
    fn drop(&mut self) {
        self.progress.close();
    }
}

/// Starts the task of a new member of a consumer group.
async fn join_group(
    client: &Client,
    group: &GroupName,
    options: SubscribeOptions,
    events: mpsc::Sender<Event>,
) -> Result<Membership, Error> {
    if options.is_corrected {
        let text = "a group cannot read the corrected view; let it read TOPIC.corrections too";
        return Err(Error::Options(text.to_owned()));
    }
    if options.partition.is_some() || options.to.is_some() || options.to_time.is_some() {
        let text =
            "a group subscription cannot set partition, to or to_time; use until_end to stop";
        return Err(Error::Options(text.to_owned()));
    }
    // If the topic is missing, it may be created now.
    client.admin().topic(options.topic.clone()).await?;

    let member = Member::new(client, group, &options.topic);
    let progress = Arc::<Progress>::default();
    let reader = GroupReader {
        member: member.clone(),
        options,
        events: Some(events),
        progress: Arc::clone(&progress),
    };
    let task = tokio::spawn(reader.run());
    Ok(Membership { member, progress, task })
}

/// Starts the reading tasks of a subscription without a group: one for each partition, unless the
/// topic has more partitions than the connection may have streams.
async fn start_readers(
    client: &Client,
    options: SubscribeOptions,
    events: mpsc::Sender<Event>,
) -> Result<(), Error> {
    let partitions = match options.partition {
        Some(partition) => partition..partition.saturating_add(1),
        None => {
            let topic = client.admin().topic(options.topic.clone()).await?;
            let count = u32::try_from(topic.partitions.len()).unwrap_or(u32::MAX);
            if count > streamed_max(client, &options) {
                if options.is_corrected {
                    tokio::spawn(read_sequentially(client.clone(), options, count, events));
                } else {
                    let reader = RoundRobinReader::open(client, options, events, &topic).await?;
                    tokio::spawn(reader.run(topic));
                }
                return Ok(());
            }
            0..count
        }
    };

    let credit = options.credit_per_partition(partitions.len());
    let count = partitions.end;
    let mut readers = Vec::new();
    for partition in partitions {
        readers.push(open_reader(client, &options, partition, credit, events.clone()).await?);
    }

    if options.partition.is_none() && !options.until_end {
        let topic_id = readers.first().and_then(|reader| reader.open.topic_id);
        let from = options.start_of_added_partition();
        let watcher = PartitionWatcher {
            client: client.clone(),
            options: SubscribeOptions { from, topic_id, ..options },
            events: events.downgrade(),
            partitions: count,
        };
        tokio::spawn(watcher.run());
    }
    for reader in readers {
        tokio::spawn(reader.run());
    }
    Ok(())
}

/// Reads the first `count` partitions to their ends, one after the other.
async fn read_sequentially(
    client: Client,
    options: SubscribeOptions,
    count: u32,
    events: mpsc::Sender<Event>,
) {
    let read_all = async {
        for partition in 0..count {
            if events.is_closed() {
                break;
            }
            let mut reader =
                open_reader(&client, &options, partition, options.credit, events.clone()).await?;
            reader.read_round().await?;
        }
        Ok(())
    };
    if let Err(error) = read_all.await {
        // Sending fails if the subscriber was dropped.
        let _ = events.send(Err(error)).await;
    }
}

/// Opens the stream for one partition, with `credit` bytes of credit. The returned reader sends its
/// frames to `events` once it runs.
async fn open_reader(
    client: &Client,
    options: &SubscribeOptions,
    partition: u32,
    credit: u64,
    events: mpsc::Sender<Event>,
) -> Result<PartitionReader, Error> {
    let open = SubscribeOpen {
        topic: options.topic.clone(),
        partition,
        from: options.from,
        filter: options.filter.clone(),
        credit,
        topic_id: options.topic_id,
        corrected: options
            .is_corrected
            .then(|| CorrectedRead { to: options.to, ..CorrectedRead::default() }),
    };
    let opening = |connection| partition_reader::open(connection, open.clone());

    // A partition that is added later, or that a group has assigned, is opened in the background and
    // outlasts any outage. The first one of a plain subscription gives up, since the application waits
    // for `subscribe` to return. A corrected one also waits for a repair that is writing corrections.
    let is_running = options.topic_id.is_some() || options.group.is_some() || options.is_corrected;
    let mut catching_up = Retry::new(client.clone(), ADDED_PARTITION_WAIT);
    let ((stream, opened), owner) = loop {
        let (mut retry, is_transient): (_, fn(&Error) -> bool) = if is_running {
            (Retry::new(client.clone(), options.retry_limit()), Error::is_transient)
        } else {
            (client.retry(), Error::is_connection_error)
        };
        let result = Box::pin(retry.run(is_transient, opening)).await;
        // The controller shard reports the added partitions of a spread topic before the others have them.
        let may_be_behind =
            options.partition.is_none() && retry.client().shard_id() != ShardId::CONTROLLER;
        match result {
            Err(error) if may_be_behind && error.code() == Some(ErrorCode::UnknownPartition) => {
                catching_up.wait(error).await?;
            }
            result => break (result?, retry.client().clone()),
        }
    };

    // Resumes in the partition's shard, without depending on the first one.
    let retry = Retry::new(owner, options.retry_limit());
    let SubscribeOpened { start, end, topic_id, snapshot } = opened;
    let corrected = open.corrected.map(|read| CorrectedRead { snapshot, ..read });
    let to = if options.is_corrected {
        Some(CorrectedRead::END)
    } else if options.until_end {
        Some(options.to.map_or(end, |to| to.min(end)))
    } else {
        options.to
    };
    Ok(PartitionReader {
        open: SubscribeOpen { topic_id, corrected, ..open },
        stream,
        next: start,
        last_unevaluated: None,
        to,
        to_time: options.to_time,
        events,
        returned: Arc::default(),
        held: 0,
        retry,
    })
}

#[cfg(test)]
mod tests;
