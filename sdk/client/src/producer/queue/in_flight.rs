//! A batch from when it is complete until its outcome is known, and the batches of a partition.

use std::collections::VecDeque;

use logmill_model::limits::PRODUCER_BATCHES_MAX;
use logmill_model::{Compression, Offset, RecordBatch};
use logmill_wire::{Ack, Append, AppendBatch, Frame};

use super::super::delivery::{AckCell, DeliveryHandle, Failed};
use super::responses::resolve;
use crate::Error;

/// Batches with a common outcome: a single one, or one for each of several partitions.
#[derive(Debug)]
pub(super) struct InFlightBatch {
    /// The order group of its records; None for batches to several partitions.
    pub(super) group: Option<usize>,
    pub(super) parts: Vec<Part>,
    pub(super) permits: u32,
    /// How often it was sent since its outcome was last known.
    pub(super) tries: u32,
    /// The acks of its first parts.
    pub(super) acks: Vec<Ack>,
}

/// The batch for one partition.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct Part {
    pub(super) partition: u32,
    pub(super) batch: RecordBatch,
    pub(super) response: AckCell,
    /// Set when it is first sent.
    pub(super) first_sequence: Option<u64>,
    pub(super) expected_end: Option<Offset>,
    /// Whether it was built from single records, each with its own outcome. Only such a batch is
    /// compressed.
    pub(super) is_accumulated: bool,
}

/// The batches of one partition.
#[derive(Debug, Default)]
pub(super) struct PartitionQueue {
    /// In the order of sending: batches to resend come first.
    pub(super) waiting: VecDeque<InFlightBatch>,
    pub(super) in_flight: usize,
    /// The next unused sequence.
    pub(super) next: u64,
    /// A batch was rejected and used no sequence. Later batches are rejected too, and are
    /// renumbered once none of them is in flight.
    pub(super) rewinding: bool,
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

    /// Number of its sequences.
    fn count(&self) -> u64 {
        u64::from(self.batch.record_count())
    }

    /// The failure of its records.
    fn failed(&self, error: &Error) -> Failed {
        let is_here = |index: &u32| self.is_accumulated && *index < self.batch.record_count();
        let rejected_record = error.rejected_record().filter(is_here);
        Failed { error: error.clone(), rejected_record, before: None }
    }

    pub(super) fn end(&self) -> Option<u64> {
        self.first_sequence.map(|first| first + self.count())
    }
}

impl InFlightBatch {
    /// Its partition, if it has only one.
    pub(super) fn only_partition(&self) -> Option<u32> {
        if let [only] = &self.parts[..] { Some(only.partition) } else { None }
    }

    /// Fails all its records with this error.
    pub(super) fn fail(&self, error: &Error) {
        self.parts.iter().for_each(|part| resolve(&part.response, Err(part.failed(error))));
    }

    /// Keeps the records before the rejected one for resending. Fails the others and returns their
    /// permits. None if no record precedes it, or the application sent the batch as a whole.
    pub(super) fn retain_before(&mut self, error: &Error) -> Option<u32> {
        let [part] = &mut self.parts[..] else { return None };
        let Failed { error, rejected_record, .. } = part.failed(error);
        let before = part.batch.plain()?.without(rejected_record?..part.batch.record_count())?;
        let bytes = part.batch.bytes().len() - before.bytes().len();
        part.batch = before;
        let response = std::mem::take(&mut part.response);
        let before = Some(AckCell::clone(&part.response));
        resolve(&response, Err(Failed { error, rejected_record, before }));
        let permits = u32::try_from(bytes).map_or(self.permits, |bytes| bytes.min(self.permits));
        self.permits -= permits;
        self.tries = 0;
        Some(permits)
    }
}

impl PartitionQueue {
    pub(super) fn may_send(&self, idempotent: bool) -> bool {
        !self.waiting.is_empty()
            && !self.rewinding
            && (!idempotent || self.in_flight < PRODUCER_BATCHES_MAX)
    }

    pub(super) fn launch(&mut self, part: &mut Part, idempotent: bool) {
        self.in_flight += 1;
        if idempotent && part.first_sequence.is_none() {
            part.first_sequence = Some(self.next);
            self.next += part.count();
        }
    }

    /// Queues a batch again, after those that were sent before it.
    pub(super) fn requeue(&mut self, batch: InFlightBatch) {
        let sequence = |batch: &InFlightBatch| batch.parts[0].first_sequence.unwrap_or(u64::MAX);
        let at = self.waiting.partition_point(|other| sequence(other) < sequence(&batch));
        self.waiting.insert(at, batch);
    }

    /// The batch with this sequence was rejected.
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

/// Batches to send. The sending task compresses them, because that takes time.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(in super::super) struct Outgoing {
    pub(super) request: u64,
    pub(super) parts: Vec<Part>,
    pub(in super::super) compression: Compression,
}

impl Outgoing {
    /// Whether encoding the frame compresses more than this many bytes.
    pub(in super::super) fn compresses(&self, bytes: usize) -> bool {
        self.compression != Compression::None
            && self
                .parts
                .iter()
                .any(|part| part.is_accumulated && part.batch.records_bytes() > bytes)
    }

    pub(in super::super) fn into_frame(self) -> Frame {
        let compress = |part: &Part| match part.is_accumulated {
            true => part.batch.compress(self.compression),
            false => part.batch.clone(),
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
