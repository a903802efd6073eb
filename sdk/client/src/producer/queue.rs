//! Pending and in-flight batches, as a state machine without I/O or clock.
//!
//! Records of an *order group* keep their order. Each partition has a group, and records without a
//! key share another one, whose batches get a partition when they are closed. (A topic with one
//! partition has only one group.) A group has at most one open batch. It is closed when it is full,
//! or when its group has nothing outstanding: so batches fill while others are in flight, and
//! nothing waits for a timer.
//!
//! A batch gets its sequence when it is first sent (`in_flight.rs`) and keeps it until its outcome
//! is known (`responses.rs`), over any number of streams and attempts.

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
pub(super) use responses::StreamFailure;

/// The destination of a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Target {
    Partition(u32),
    /// The next partition in round-robin order.
    RoundRobin,
}

/// Whether a call created work for the stream.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Due {
    Now,
    Later,
}

#[derive(Debug, Default)]
struct OrderGroup {
    open: Option<Open>,
    /// Closed batches without a response.
    outstanding: usize,
}

/// A batch that accepts records.
#[derive(Debug, Default)]
struct Open {
    builder: BatchBuilder,
    response: AckCell,
    permits: u32,
}

#[derive(Debug)]
pub(super) struct Queue {
    /// A permit for each byte that may be pending or in flight. Closed once the producer has failed.
    pub(super) room: Arc<Semaphore>,
    partitions: u32,
    batch_bytes: usize,
    in_flight_max: usize,
    compression: Compression,
    /// Whether batches have sequences, and are resent if their outcome is unknown.
    idempotent: bool,
    /// One per partition, and one for records without a key if there are several partitions.
    groups: Vec<OrderGroup>,
    /// One for each partition.
    queues: Vec<PartitionQueue>,
    /// Partitions that may have a batch to send, in order.
    ready: VecDeque<u32>,
    /// Groups whose open batch may be sent if there are no complete ones.
    due: VecDeque<usize>,
    /// Batches for several partitions; each is sent with nothing else in flight.
    atomic: VecDeque<InFlightBatch>,
    sent: BTreeMap<u64, InFlightBatch>,
    last_request: u64,
    next_partition: u32,
    /// The distance between the partitions of this queue's shard.
    stride: u32,
    /// No more records will be pushed.
    closed: bool,
    /// Why the producer failed.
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

    /// Makes this the queue of shard `index` of the topic's `count`, which all share `room`.
    pub(super) fn for_shard(self, index: u32, count: u32, room: Arc<Semaphore>) -> Self {
        Self { room, next_partition: index, stride: count, ..self }
    }

    /// Returns the failure of the producer, if any.
    pub(super) fn check(&self) -> Result<(), Error> {
        self.failed.clone().map_or(Ok(()), Err)
    }

    /// Adds a record that has acquired these permits.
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
        if let Err(error) = open.builder.push(record) {
            self.groups[group].open.take_if(|_| delta == 0);
            return Err(error.into());
        }
        open.permits += permits;
        let handle = DeliveryHandle { response: AckCell::clone(&open.response), delta };
        if delta == 0 && self.groups[group].outstanding == 0 {
            self.due.push_back(group);
            return Ok((handle, Due::Now));
        }
        Ok((handle, if is_full { Due::Now } else { Due::Later }))
    }

    /// Adds a complete batch that has acquired these permits.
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

    /// Adds batches to append in one commit, which have acquired these permits.
    pub(super) fn push_atomic(
        &mut self,
        batches: Vec<(u32, RecordBatch)>,
        permits: u32,
    ) -> Result<(Vec<DeliveryHandle>, Due), Error> {
        self.check()?;
        let parts: Vec<Part> =
            batches.into_iter().map(|(to, batch)| Part::new(to, batch)).collect();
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

    fn close_batch(&mut self, group: usize) {
        let Some(Open { builder, response, permits }) = self.groups[group].open.take() else {
            return;
        };
        let partition = match u32::try_from(group) {
            Ok(partition) if partition < self.partitions => partition,
            _ => {
                let partition = self.next_partition;
                let next = partition + self.stride;
                self.next_partition =
                    if next < self.partitions { next } else { next % self.stride };
                partition
            }
        };
        let part = Part { response, is_accumulated: true, ..Part::new(partition, builder.seal()) };
        self.add(Some(group), vec![part], permits);
    }

    /// Adds a complete batch.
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

    /// Marks a partition as ready if it has a batch that may be sent.
    fn mark_ready(&mut self, partition: u32) {
        let queue = &mut self.queues[partition as usize];
        if queue.may_send(self.idempotent) && !std::mem::replace(&mut queue.is_ready, true) {
            self.ready.push_back(partition);
        }
    }

    /// The next batch to send. From then on, only a response determines its outcome.
    pub(super) fn next_batch(&mut self) -> Option<Outgoing> {
        let is_exclusive = |batch: &InFlightBatch| batch.only_partition().is_none();
        // Nothing else is in flight alongside a multi-partition batch.
        let is_blocked = self.sent.first_key_value().is_some_and(|(_, batch)| is_exclusive(batch));
        if is_blocked || self.sent.len() >= self.in_flight_max {
            return None;
        }
        if !self.atomic.is_empty() {
            let next = if self.sent.is_empty() { self.atomic.pop_front() } else { None };
            return next.map(|batch| self.launch(batch));
        }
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

    /// No more records will be pushed.
    pub(super) fn close(&mut self) {
        self.closed = true;
    }

    /// Whether all batches have completed.
    pub(super) fn is_idle(&self) -> bool {
        self.sent.is_empty()
            && self.atomic.is_empty()
            && self.groups.iter().all(|group| group.outstanding == 0 && group.open.is_none())
    }

    /// Whether all batches have completed and no more can come.
    pub(super) fn is_settled(&self) -> bool {
        self.closed && self.is_idle()
    }

    /// The pending responses, in no particular order.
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
