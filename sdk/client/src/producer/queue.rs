//! A producer's pending and in-flight batches for one shard, as a state machine without I/O or a
//! clock.
//!
//! Records of an *order group* keep their order. Each partition has a group, and records without a
//! key share another one, whose batches get a partition when they are closed. (A topic with one
//! partition has only one group.)
//!
//! A group has at most one *open* batch, which accepts records. That batch is *closed* when it is
//! full, or when its group has nothing outstanding. So batches fill while others are in flight, and
//! nothing waits for a timer.
//!
//! An idempotent producer numbers the records of each partition, so that the broker can recognize a
//! resent batch. A batch gets this *sequence* when it is first sent (`in_flight.rs`), and keeps it
//! until its outcome is known (`responses.rs`), over any number of streams and attempts.
//!
//! Each queued byte holds a *permit* of the producer's buffer until its batch has an outcome.

mod in_flight;
mod responses;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use logmill_model::{BatchBuilder, Compression, Offset, Record, RecordBatch, limits};
use tokio::sync::Semaphore;

use super::ProducerOptions;
use super::delivery::{AckCell, DeliveryHandle};
use crate::Error;
pub(super) use in_flight::Outgoing;
use in_flight::{InFlightBatch, Part, PartitionQueue};
pub(super) use responses::{InFlightOutcome, StreamFailure};

/// The destination of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Partition(u32),
    /// Any partition: the record has no key, so its batch goes to the next partition in round-robin
    /// order.
    RoundRobin,
}

/// Whether the sending task has to be woken after records were added to the queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Due {
    /// The queue may have a batch to send.
    Now,
    /// The records have joined an open batch that will be sent without a wakeup.
    Later,
}

/// The batches of records that must keep their order: those of one partition, or those without a key.
#[derive(Debug, Default)]
struct OrderGroup {
    open: Option<Open>,
    /// The number of the group's closed batches that have no outcome yet.
    outstanding: usize,
}

/// A batch that still accepts records.
#[derive(Debug, Default)]
struct Open {
    builder: BatchBuilder,
    response: AckCell,
    /// The buffer permits that the batch's records hold.
    permits: u32,
}

/// A producer's batches for one shard, from their first record until their outcome is known.
#[derive(Debug)]
pub(super) struct Queue {
    /// A permit for each byte that may be pending or in flight. Closed once the producer has failed.
    pub(super) room: Arc<Semaphore>,
    /// The number of partitions of the whole topic.
    partitions: u32,
    /// The size at which an open batch is full.
    batch_bytes: usize,
    /// The most requests that may await a response at a time.
    in_flight_max: usize,
    compression: Compression,
    /// Whether batches have sequences, and are resent if their outcome is unknown.
    idempotent: bool,
    /// The order group of each partition, followed by the group for records without a key if there
    /// are several partitions.
    groups: Vec<OrderGroup>,
    /// The closed batches and the sequences of each partition.
    queues: Vec<PartitionQueue>,
    /// The partitions that may have a closed batch to send, in the order in which they are served.
    ready: VecDeque<u32>,
    /// The indexes of the groups whose open batch may be closed and sent, once no closed one is ready.
    due: VecDeque<usize>,
    /// The waiting requests that append to several partitions atomically. Each is sent with nothing
    /// else in flight.
    atomic: VecDeque<InFlightBatch>,
    /// The batches that await a response, by request ID.
    sent: BTreeMap<u64, InFlightBatch>,
    /// The ID of the last request that was sent.
    last_request: u64,
    /// The partition for the next batch of records without a key.
    next_partition: u32,
    /// The number of shards that the topic is spread over. This queue's shard has every `stride`-th
    /// partition.
    stride: u32,
    /// Whether the producer has been dropped, so that no more records will be pushed.
    closed: bool,
    /// The error for all further records, once the producer has failed.
    failed: Option<Error>,
}

impl Queue {
    pub(super) fn new(partitions: u32, options: &ProducerOptions) -> Self {
        let groups = partitions as usize + usize::from(partitions > 1);
        Self {
            room: Arc::new(Semaphore::new(options.buffer_bytes)),
            partitions,
            batch_bytes: options.batch_bytes,
            in_flight_max: options.in_flight,
            compression: options.compression,
            idempotent: options.idempotent,
            groups: (0..groups).map(|_| OrderGroup::default()).collect(),
            queues: (0..partitions).map(|_| PartitionQueue::default()).collect(),
            ready: VecDeque::new(),
            due: VecDeque::new(),
            atomic: VecDeque::new(),
            sent: BTreeMap::new(),
            last_request: 0,
            next_partition: 0,
            stride: 1,
            closed: false,
            failed: None,
        }
    }

    /// Restricts this queue to the shard at `index` among the topic's `count` shards. The queues of
    /// all shards share the permits of `room`.
    pub(super) fn for_shard(self, index: u32, count: u32, room: Arc<Semaphore>) -> Self {
        Self { room, next_partition: index, stride: count, ..self }
    }

    /// Fails with the producer's error if the producer has failed.
    pub(super) fn check(&self) -> Result<(), Error> {
        match &self.failed {
            Some(error) => Err(error.clone()),
            None => Ok(()),
        }
    }

    /// Adds a record to the open batch of its order group, after closing that batch if the record
    /// does not fit. `permits` are the buffer permits that the record has acquired.
    pub(super) fn push(
        &mut self,
        target: Target,
        record: &Record,
        permits: u32,
    ) -> Result<(DeliveryHandle, Due), Error> {
        self.check()?;
        let group = self.group_of(target);
        let bytes = BatchBuilder::encoded_bytes(record);
        let is_full = self.groups[group].open.as_ref().is_some_and(|open| {
            open.builder.encoded_len() + bytes > self.batch_bytes
                || open.builder.record_count() as usize >= limits::BATCH_RECORDS_MAX
        });
        if is_full {
            self.close_batch(group);
        }

        let open = self.groups[group].open.get_or_insert_default();
        let delta = open.builder.record_count();
        let is_first = delta == 0;
        if let Err(error) = open.builder.push(record) {
            // An open batch is never empty.
            if is_first {
                self.groups[group].open = None;
            }
            return Err(error.into());
        }
        open.permits += permits;
        let handle = DeliveryHandle { response: AckCell::clone(&open.response), delta };

        if is_first && self.groups[group].outstanding == 0 {
            self.due.push_back(group);
            return Ok((handle, Due::Now));
        }
        Ok((handle, if is_full { Due::Now } else { Due::Later }))
    }

    /// Adds a batch that the application has built, after the records that were pushed to its
    /// partition before. `permits` are the buffer permits that it has acquired.
    pub(super) fn push_batch(
        &mut self,
        partition: u32,
        batch: RecordBatch,
        expected_end: Option<Offset>,
        permits: u32,
    ) -> Result<(DeliveryHandle, Due), Error> {
        self.check()?;
        let group = self.group_of(Target::Partition(partition));
        self.close_batch(group);
        let part = Part { expected_end, ..Part::new(partition, batch) };
        let handle = part.handle();
        self.add(Some(group), vec![part], permits);
        Ok((handle, Due::Now))
    }

    /// Adds batches for different partitions, which the broker must append in one commit. `permits`
    /// are the buffer permits that they have acquired together.
    pub(super) fn push_atomic(
        &mut self,
        batches: Vec<(u32, RecordBatch)>,
        permits: u32,
    ) -> Result<(Vec<DeliveryHandle>, Due), Error> {
        self.check()?;
        let parts: Vec<Part> =
            batches.into_iter().map(|(partition, batch)| Part::new(partition, batch)).collect();
        let handles = parts.iter().map(Part::handle).collect();
        self.add(None, parts, permits);
        Ok((handles, Due::Now))
    }

    fn group_of(&self, target: Target) -> usize {
        match target {
            Target::Partition(partition) => partition as usize,
            Target::RoundRobin => self.groups.len() - 1,
        }
    }

    /// Closes a group's open batch, if it has one, and queues it for sending.
    fn close_batch(&mut self, group: usize) {
        let Some(Open { builder, response, permits }) = self.groups[group].open.take() else {
            return;
        };
        let partition = match u32::try_from(group) {
            Ok(partition) if partition < self.partitions => partition,
            _ => self.take_round_robin_partition(),
        };
        let part = Part { response, is_accumulated: true, ..Part::new(partition, builder.seal()) };
        self.add(Some(group), vec![part], permits);
    }

    /// Returns the partition for a batch of records without a key, and advances to the next partition
    /// of this shard.
    fn take_round_robin_partition(&mut self) -> u32 {
        let partition = self.next_partition;
        let next = partition + self.stride;
        self.next_partition = if next < self.partitions { next } else { next % self.stride };
        partition
    }

    /// Queues a new request for sending, and counts it as outstanding in its order group, if any.
    fn add(&mut self, group: Option<usize>, parts: Vec<Part>, permits: u32) {
        if let Some(group) = group {
            self.groups[group].outstanding += 1;
        }
        self.enqueue(InFlightBatch { group, parts, permits, tries: 0, acks: Vec::new() });
    }

    fn enqueue(&mut self, batch: InFlightBatch) {
        match batch.only_partition() {
            Some(partition) => {
                self.queues[partition as usize].waiting.push_back(batch);
                self.mark_ready(partition);
            }
            None => self.atomic.push_back(batch),
        }
    }

    /// Adds a partition to `ready`, the list of partitions to send from, if it has a batch that may
    /// be sent and is not listed yet.
    fn mark_ready(&mut self, partition: u32) {
        let queue = &mut self.queues[partition as usize];
        if queue.may_send(self.idempotent) && !queue.is_ready {
            queue.is_ready = true;
            self.ready.push_back(partition);
        }
    }

    /// Returns the next request to send, or `None` if there is none or too many are in flight. The
    /// request counts as sent from now on, so only a response determines its outcome.
    pub(super) fn next_batch(&mut self) -> Option<Outgoing> {
        let is_exclusive = |batch: &InFlightBatch| batch.only_partition().is_none();
        // Nothing else is in flight alongside a multi-partition batch.
        let is_blocked = self.sent.first_key_value().is_some_and(|(_, batch)| is_exclusive(batch));
        if is_blocked || self.sent.len() >= self.in_flight_max {
            return None;
        }
        if !self.atomic.is_empty() {
            if !self.sent.is_empty() {
                return None;
            }
            return self.atomic.pop_front().map(|batch| self.launch(batch));
        }

        // Closed batches go first. Open ones are closed only if there is nothing else to send.
        loop {
            while let Some(partition) = self.ready.pop_front() {
                let queue = &mut self.queues[partition as usize];
                queue.is_ready = false;
                if queue.may_send(self.idempotent)
                    && let Some(batch) = queue.waiting.pop_front()
                {
                    let outgoing = self.launch(batch);
                    self.mark_ready(partition);
                    return Some(outgoing);
                }
            }
            let group = self.due.pop_front()?;
            if self.groups[group].outstanding == 0 {
                self.close_batch(group);
            }
        }
    }

    /// Assigns a request ID and any missing sequences to a batch, and records it as in flight.
    fn launch(&mut self, mut batch: InFlightBatch) -> Outgoing {
        self.last_request += 1;
        let request = self.last_request;
        batch.tries += 1;
        for part in &mut batch.parts {
            self.queues[part.partition as usize].launch(part, self.idempotent);
        }
        let parts = batch.parts.clone();
        self.sent.insert(request, batch);
        Outgoing { request, parts, compression: self.compression }
    }

    /// Records that no more records will be pushed, so that the sending task ends once the queue is
    /// idle.
    pub(super) fn close(&mut self) {
        self.closed = true;
    }

    /// Returns whether all records that were pushed have their outcome.
    pub(super) fn is_idle(&self) -> bool {
        self.sent.is_empty()
            && self.atomic.is_empty()
            && self.groups.iter().all(|group| group.outstanding == 0 && group.open.is_none())
    }

    /// Returns whether all records have their outcome, and no more can be pushed.
    pub(super) fn is_settled(&self) -> bool {
        self.closed && self.is_idle()
    }

    /// Returns, for each batch that has no outcome yet, the cell in which that outcome can be
    /// awaited, in no particular order.
    pub(super) fn outstanding(&self) -> Vec<AckCell> {
        let waiting = self.queues.iter().flat_map(|queue| &queue.waiting);
        let batches = self.sent.values().chain(waiting).chain(&self.atomic);
        let closed = batches.flat_map(|batch| &batch.parts).map(|part| &part.response);
        let open =
            self.groups.iter().filter_map(|group| group.open.as_ref().map(|open| &open.response));
        closed.chain(open).cloned().collect()
    }
}

#[cfg(test)]
mod tests;
