//! A producer's batches from when they are *closed* (accept no more records) until their outcome is
//! known, and their order within a partition.
//!
//! An idempotent producer numbers the records of each partition consecutively. A batch carries the
//! *sequence* of its first record, by which the broker recognizes a resent batch, and rejects a
//! gap. An *order group* is a set of records that keep their order. A *permit* stands for one byte
//! of the producer's buffer.

use std::collections::VecDeque;

use logmill_model::limits::PRODUCER_BATCHES_MAX;
use logmill_model::{Compression, Offset, RecordBatch};
use logmill_wire::{Ack, Append, AppendBatch, Frame};

use super::super::delivery::{AckCell, DeliveryHandle, Failed};
use super::responses::resolve;
use crate::Error;

/// The contents of one append request, which have a common outcome: a single batch, or one batch for
/// each of several partitions.
#[derive(Debug)]
pub(super) struct InFlightBatch {
    /// The index of the records' order group, or `None` for the batches of an atomic append.
    pub(super) group: Option<usize>,
    pub(super) parts: Vec<Part>,
    /// The buffer permits that the records hold until they have their outcome.
    pub(super) permits: u32,
    /// How often the request was sent since it was last known not to have been appended.
    pub(super) tries: u32,
    /// The acks that have arrived so far. The broker sends one for each part, in order.
    pub(super) acks: Vec<Ack>,
}

/// The batch for one partition within an append request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct Part {
    pub(super) partition: u32,
    pub(super) batch: RecordBatch,
    pub(super) response: AckCell,
    /// The sequence of the first record. `None` until the batch is first sent, and always if the
    /// producer is not idempotent.
    pub(super) first_sequence: Option<u64>,
    /// The offset at which the partition must end for the broker to append the batch, if any.
    pub(super) expected_end: Option<Offset>,
    /// Whether the producer built the batch from single records, each with its own outcome. Only such
    /// a batch is compressed.
    pub(super) is_accumulated: bool,
}

/// The closed batches and the sequences of one partition.
#[derive(Debug, Default)]
pub(super) struct PartitionQueue {
    /// The batches that wait to be sent, in order. Batches to resend come first.
    pub(super) waiting: VecDeque<InFlightBatch>,
    /// The number of the partition's batches that await a response.
    pub(super) in_flight: usize,
    /// The next unused sequence.
    pub(super) next: u64,
    /// Whether a batch was rejected, and so left a gap in the sequences. The broker rejects the later
    /// batches too, and they are renumbered once none of them is in flight.
    pub(super) rewinding: bool,
    /// Whether the partition is in `Queue::ready`, the producer's list of the partitions that may
    /// have a batch to send.
    pub(super) is_ready: bool,
}

impl Part {
    pub(super) fn new(partition: u32, batch: RecordBatch) -> Self {
        let response = AckCell::default();
        let first_sequence = None;
        let expected_end = None;
        Self { partition, batch, response, first_sequence, expected_end, is_accumulated: false }
    }

    pub(super) fn handle(&self) -> DeliveryHandle {
        DeliveryHandle { response: AckCell::clone(&self.response), delta: 0 }
    }

    /// Returns the number of the batch's records, each of which takes one sequence.
    fn count(&self) -> u64 {
        u64::from(self.batch.record_count())
    }

    /// Returns the outcome of this batch for an error. It names the rejected record only if the
    /// records have separate outcomes.
    fn failed(&self, error: &Error) -> Failed {
        let is_here = |index: &u32| self.is_accumulated && *index < self.batch.record_count();
        let rejected_record = error.rejected_record().filter(is_here);
        Failed { error: error.clone(), rejected_record, before: None }
    }

    /// Returns the sequence after the batch's last record, or `None` if the batch has no sequence.
    pub(super) fn end(&self) -> Option<u64> {
        self.first_sequence.map(|first| first + self.count())
    }
}

impl InFlightBatch {
    /// Returns the partition of the request, or `None` if the request appends to several.
    pub(super) fn only_partition(&self) -> Option<u32> {
        if let [only] = &self.parts[..] { Some(only.partition) } else { None }
    }

    /// Fails all records of the request with this error.
    pub(super) fn fail(&self, error: &Error) {
        for part in &self.parts {
            resolve(&part.response, Err(part.failed(error)));
        }
    }

    /// Shrinks a rejected batch to the records before the one that caused `error`, so that they can
    /// be resent. Fails the other records, and returns their buffer permits.
    ///
    /// Returns `None` and changes nothing if the error names no record, no record precedes that one,
    /// or the application sent the batch as a whole.
    pub(super) fn retain_before(&mut self, error: &Error) -> Option<u32> {
        let [part] = &mut self.parts[..] else { return None };
        let Failed { error, rejected_record, .. } = part.failed(error);
        let retained = part.batch.plain()?.without(rejected_record?..part.batch.record_count())?;
        let removed_bytes = part.batch.bytes().len() - retained.bytes().len();
        part.batch = retained;

        // The handles of the retained records follow `before` to a new response.
        let old_response = std::mem::take(&mut part.response);
        let before = Some(AckCell::clone(&part.response));
        resolve(&old_response, Err(Failed { error, rejected_record, before }));

        let permits = u32::try_from(removed_bytes).unwrap_or(u32::MAX).min(self.permits);
        self.permits -= permits;
        self.tries = 0;
        Some(permits)
    }
}

impl PartitionQueue {
    /// Returns whether a waiting batch may be sent now. The broker remembers only a limited number
    /// of an idempotent producer's batches for each partition, so no more may be in flight.
    pub(super) fn may_send(&self, idempotent: bool) -> bool {
        !self.waiting.is_empty()
            && !self.rewinding
            && (!idempotent || self.in_flight < PRODUCER_BATCHES_MAX)
    }

    /// Counts a batch as in flight, and gives it the next sequence unless it is being resent.
    pub(super) fn launch(&mut self, part: &mut Part, idempotent: bool) {
        self.in_flight += 1;
        if idempotent && part.first_sequence.is_none() {
            part.first_sequence = Some(self.next);
            self.next += part.count();
        }
    }

    /// Queues a sent batch again, in the order of its sequence: after the batches that were first
    /// sent before it.
    pub(super) fn requeue(&mut self, batch: InFlightBatch) {
        let sequence = |batch: &InFlightBatch| batch.parts[0].first_sequence.unwrap_or(u64::MAX);
        let at = self.waiting.partition_point(|other| sequence(other) < sequence(&batch));
        self.waiting.insert(at, batch);
    }

    /// Records that the broker rejected the batch that starts at `sequence`, so that numbering
    /// continues from the earliest rejected batch.
    pub(super) fn rewind_to(&mut self, sequence: u64) {
        self.next = if self.rewinding { self.next.min(sequence) } else { sequence };
        self.rewinding = true;
    }

    /// Once nothing is in flight to a partition with a rejected batch, renumbers the later ones to
    /// close the gap.
    pub(super) fn renumber(&mut self) {
        if !self.rewinding || self.in_flight > 0 {
            return;
        }
        self.rewinding = false;
        for part in self.waiting.iter_mut().flat_map(|batch| &mut batch.parts) {
            if part.first_sequence.is_some() {
                part.first_sequence = Some(self.next);
                self.next += part.count();
            }
        }
    }
}

/// An append request that is ready to send. The sending task compresses its batches, because that
/// takes too long to do under the queue's lock.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct Outgoing {
    pub(super) request: u64,
    pub(super) parts: Vec<Part>,
    pub(in super::super) compression: Compression,
}

impl Outgoing {
    /// Returns whether encoding this request would compress a batch of more than `bytes` bytes.
    pub(in super::super) fn compresses(&self, bytes: usize) -> bool {
        self.compression != Compression::None
            && self
                .parts
                .iter()
                .any(|part| part.is_accumulated && part.batch.records_bytes() > bytes)
    }

    pub(in super::super) fn into_frame(self) -> Frame {
        let compress = |part: &Part| {
            if part.is_accumulated {
                part.batch.compress(self.compression)
            } else {
                part.batch.clone()
            }
        };
        let batch = |part: &Part| AppendBatch {
            first_sequence: part.first_sequence,
            expected_end: part.expected_end,
            ..AppendBatch::new(part.partition, &compress(part))
        };
        let batches = self.parts.iter().map(batch).collect();
        Frame::Append(Append { request: self.request, batches })
    }
}
