//! Lets produced records [miss a full queue](super::ProduceRequest::skips_full_queues), and still
//! reach the other queues.
//!
//! A queue with a maximum length normally makes the sequencer reject the whole commit. With this
//! option, the sequencer only omits the appends for full queues. This file maps those appends back
//! to the producer's records, for its acks and for queues that dead-letter what they reject.

use logmill_catalog::Catalog;
use logmill_model::{Error, LaneId, Overflow, Record, RecordBatch, RecordIndex, TopicName};
use logmill_runtime::queues::QueueRequest;
use logmill_runtime::rules::route_only::Reach;
use logmill_state::{Append, OnFullQueue, Overflowed};

use super::Produce;
use super::acks::{Ack, Producing};
use crate::topics::Topics;

/// The batches of a produce request, and which of their records each full queue has missed.
pub(super) struct QueueOverflow {
    batches: Vec<RecordBatch>,
    /// The lane of each full queue, with the records that it has missed. Empty until the commit is
    /// durable.
    missed: Vec<(LaneId, Vec<RecordIndex>)>,
}

impl QueueOverflow {
    pub(super) fn new(batches: &[Produce]) -> Self {
        let batches = batches.iter().map(|produce| produce.batch.clone()).collect();
        Self { batches, missed: Vec::new() }
    }

    /// Flags the `appends` for queues with a maximum length, so that the sequencer omits them if
    /// the queue is full. Returns `None` if there is no such append. It also does, and flags none,
    /// if `topic` stores records that also have copies, since the origins of those copies are not
    /// tracked.
    pub(super) fn allow(
        self,
        catalog: &Catalog,
        topic: &TopicName,
        appends: &mut [Append],
    ) -> Option<Box<Self>> {
        if appends.len() > self.batches.len() && !catalog.is_route_only(topic) {
            return None;
        }

        let mut is_bounded = false;
        for append in appends {
            if catalog.bounded_queues(append.partition.topic).next().is_some() {
                append.on_full_queue = OnFullQueue::Omit;
                is_bounded = true;
            }
        }
        is_bounded.then(|| Box::new(self))
    }

    /// Notes which of the producer's records were in the appends that the sequencer has omitted for
    /// full queues. `reach` maps a copy back to its original.
    pub(super) fn find_missed(&mut self, overflowed: &[Overflowed], reach: &Reach) {
        for &Overflowed { append, lane } in overflowed {
            let records = match self.batches.get(append) {
                Some(own) => {
                    (0..own.record_count()).map(|index| RecordIndex { append, index }).collect()
                }
                None => reach.copied_to(append).collect(),
            };
            self.missed.push((lane, records));
        }
    }

    /// Lists the missed records in the `overflowed` field of their batches' acks.
    pub(super) fn report(&self, acks: &mut [Ack]) {
        for record in self.missed.iter().flat_map(|(_, records)| records) {
            acks[record.append].overflowed.push(record.index);
        }
        for Ack { overflowed, .. } in acks {
            overflowed.sort_unstable();
            overflowed.dedup();
        }
    }

    /// Returns the producer's records at `indices`, which must be sorted.
    fn records(&self, indices: &[RecordIndex]) -> Result<Vec<Record>, Error> {
        let mut found = Vec::new();
        for (append, batch) in self.batches.iter().enumerate() {
            let records = batch.decompressed()?;
            for record in &records {
                let index = RecordIndex { append, index: record.offset_delta };
                if indices.binary_search(&index).is_ok() {
                    found.push(record.to_record(records.bytes()));
                }
            }
        }
        Ok(found)
    }
}

impl Topics {
    /// Passes the records that full queues have missed to those of the queues that dead-letter
    /// rejected records (`reject-publish-dlx`). Call this after `produced` has resolved. The
    /// records are lost if such a queue stops first, so their producer must treat them as not
    /// stored.
    pub async fn route_overflowed(&self, produced: &mut Producing) {
        let Some(mut overflow) = produced.overflow.take() else { return };
        let catalog = self.db.views.catalog();
        for (lane, mut missed) in std::mem::take(&mut overflow.missed) {
            let Some(name) = catalog.deployment_name(lane.deployment) else { continue };
            let settings = catalog.settings(name).and_then(|settings| settings.queue());
            if settings.is_none_or(|queue| queue.overflow != Overflow::RejectPublishDlx) {
                continue;
            }

            let queue = self.supervisor.get(name).and_then(|running| running.queue());
            let requests = queue.iter().flat_map(|queue| &queue.lanes).find(|(id, _)| *id == lane);
            missed.sort_unstable();
            let is_sent = match (requests, overflow.records(&missed)) {
                (Some((_, requests)), Ok(records)) => {
                    requests.send(QueueRequest::Overflowed(records)).await.is_ok()
                }
                _ => false,
            };
            if !is_sent {
                tracing::warn!(queue = %name, records = missed.len(), "failed to route the records that a full queue has rejected");
            }
        }
    }
}
