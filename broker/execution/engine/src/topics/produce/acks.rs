//! Turns the outcome of a produced commit into an ack for each batch.

use std::future::Future;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use logmill_model::{
    Csn, DuplicateRecord, Epoch, Offset, PartitionId, RecordIndex, SequencedBatch, Timestamp,
    TopicId, TopicName,
};
use logmill_runtime::rules::route_only::Reach;
use logmill_runtime::rules::{count_duplicates, route_only};
use logmill_state::commit::CommitHandle;
use logmill_state::views::Views;
use logmill_state::{Committed, Outcome, Rejection};

use super::overflow::QueueOverflow;
use super::together;
use super::traced::TracedProduce;
use crate::{CatalogError, Error, StateError};

/// The result of a produced batch, which is durable and visible.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ack {
    /// The offset of the batch's first record.
    pub base_offset: Offset,
    /// When the broker appended it.
    pub append_ts: Timestamp,
    /// The number of the commit.
    pub csn: Csn,
    /// The epoch of the broker that committed it. For a duplicate, the current epoch.
    pub epoch: Epoch,
    /// Whether its producer had sent it before. It is stored once.
    pub is_duplicate: bool,
    /// Records that were not stored, because the topic already had a record with their idempotency key. The
    /// others have consecutive offsets, starting at the base offset.
    pub duplicates: Vec<DuplicateRecord>,
    /// The ascending indices of the records that reached no storing topic; empty unless the topic is
    /// route-only. A delayed output and a copy that a dedupe window drops count as stored, but not a copy that is omitted because its topic or queue was deleted meanwhile.
    /// For a duplicate batch, the current routers and bindings decide.
    pub unrouted: Vec<u32>,
    /// The ascending indices of the records that a [full queue](super::ProduceRequest::skips_full_queues) has rejected.
    pub overflowed: Vec<u32>,
}

impl Ack {
    /// The offset of a record by its number in the batch; None if it was a duplicate.
    pub(super) fn offset_of(&self, index: u32) -> Option<Offset> {
        if self.duplicates.iter().any(|duplicate| duplicate.index == index) {
            return None;
        }
        let before = self.duplicates.iter().filter(|duplicate| duplicate.index < index).count();
        Some(Offset(self.base_offset.0 + u64::from(index) - before as u64))
    }

    fn from_original(original: SequencedBatch, epoch: Epoch) -> Self {
        let SequencedBatch { base_offset, append_ts, csn, duplicates, .. } = original;
        let (unrouted, overflowed) = Default::default();
        Self {
            base_offset,
            append_ts,
            csn,
            epoch,
            is_duplicate: true,
            duplicates,
            unrouted,
            overflowed,
        }
    }
}

/// Resolves when produced batches are durable, with an ack for each. Dropping it does not cancel their commit.
pub struct Producing {
    pub(super) handle: CommitHandle,
    /// The number of batches.
    pub(super) count: usize,
    /// The batches as they were sent, if some may have been joined.
    pub(super) parts: Option<Vec<together::Part>>,
    /// Their topic, and its ID unless there are none.
    pub(super) topic: (TopicName, Option<TopicId>),
    pub(super) reach: Reach,
    /// Set if full queues may miss records.
    pub(super) overflow: Option<Box<QueueOverflow>>,
    /// The index, queue and number of offsets of each append for another shard.
    pub(super) remote: Vec<(usize, PartitionId, u64)>,
    pub(super) queued: Vec<Queued>,
    pub(super) traced: Option<TracedProduce>,
    pub(super) views: Arc<Views>,
    pub(super) epoch: Epoch,
}

impl Producing {
    /// Once it has resolved: the records of its commit that are bound for other shards.
    #[must_use]
    pub fn queued(&self) -> &[Queued] {
        &self.queued
    }

    /// Whether the batches have their place in the log, so that only [`StateError::Unknown`] can follow. Otherwise they
    /// are rejected or duplicates, and later batches overtake another attempt.
    #[must_use]
    pub fn is_sequenced(&self) -> bool {
        !self.handle.is_rejected()
    }
}

impl Future for Producing {
    type Output = Result<Vec<Ack>, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let outcome = ready!(Pin::new(&mut self.handle).poll(context));
        if let Outcome::Committed(Committed { base_offsets, .. }) = &outcome {
            let queued = |&(at, queue, span): &(usize, _, u64)| Queued {
                queue,
                end: Offset(base_offsets[at].0 + span),
                is_derived: at >= self.count,
            };
            self.queued = self.remote.iter().map(queued).collect();
        }
        let Self { overflow, reach, .. } = &mut *self;
        if let (Outcome::Committed(committed), Some(overflow)) = (&outcome, overflow) {
            overflow.find_missed(&committed.overflowed, reach);
        }
        let (name, id) = &self.topic;
        let unrouted = match &outcome {
            Outcome::Committed(committed) => self.reach.unrouted(&committed.omitted),
            Outcome::Rejected(_) | Outcome::Unknown => self.reach.unrouted(&[]),
        };
        let result = match outcome {
            Outcome::Rejected(Rejection::NoSuchPartition(missing))
                if Some(missing.topic) == *id =>
            {
                Err(CatalogError::UnknownTopic(name.clone()).into())
            }
            Outcome::Rejected(Rejection::NoSuchDeployment(queue)) => {
                Err(CatalogError::UnknownDeployment(queue).into())
            }
            outcome => outcome_to_acks(outcome, self.count, &self.views, self.epoch),
        };
        let mut result = result.map(|acks| with_unrouted(acks, &unrouted));
        if let (Ok(acks), Some(overflow)) = (&mut result, &self.overflow) {
            overflow.report(acks);
        }
        if let (Ok(acks), Some(parts)) = (&mut result, &self.parts) {
            *acks = parts.iter().map(|part| part.ack(acks)).collect();
        }
        if let Some(traced) = self.traced.take() {
            traced.end(&result);
        }
        Poll::Ready(result)
    }
}

/// Durable records in a forwarding queue.
#[derive(Debug, Clone, Copy)]
pub struct Queued {
    /// The queue.
    pub queue: PartitionId,
    /// An offset after them.
    pub end: Offset,
    /// Whether they are copies or outputs of routers, rather than the producer's own.
    pub is_derived: bool,
}

/// The acks for the outcome of a commit with this number of batches.
fn outcome_to_acks(
    outcome: Outcome,
    count: usize,
    views: &Views,
    epoch: Epoch,
) -> Result<Vec<Ack>, Error> {
    match outcome {
        Outcome::Committed(committed) => {
            count_duplicates(&committed.duplicates);
            Ok(acks(&committed, count))
        }
        Outcome::Rejected(Rejection::Duplicate(originals)) => {
            metrics::counter!("logmill_duplicate_batches_total").increment(count as u64);
            Ok(originals.into_iter().map(|original| Ack::from_original(original, epoch)).collect())
        }
        Outcome::Rejected(Rejection::DuplicateKeys { csn, time, ends, duplicates }) => {
            count_duplicates(&duplicates);
            let base_offsets = ends;
            let (omitted, overflowed) = Default::default();
            let none =
                Committed { csn, epoch, time, base_offsets, duplicates, omitted, overflowed };
            Ok(acks(&none, count))
        }
        Outcome::Rejected(rejection) => Err(views.to_error(rejection).into()),
        Outcome::Unknown => Err(StateError::Unknown.into()),
    }
}

/// Adds the records that reached no storing topic to the acks of a commit, and counts them once.
fn with_unrouted(mut acks: Vec<Ack>, unrouted: &[RecordIndex]) -> Vec<Ack> {
    if !acks.iter().any(|ack| ack.is_duplicate) {
        route_only::count_unrouted(unrouted.len());
    }
    for record in unrouted {
        // The other appends are the outputs of routers.
        if let Some(ack) = acks.get_mut(record.append) {
            ack.unrouted.push(record.index);
        }
    }
    acks
}

/// The acks of a commit's first appends.
fn acks(committed: &Committed, count: usize) -> Vec<Ack> {
    let Committed { csn, epoch, time, base_offsets, duplicates, .. } = committed;
    let duplicates_of = |number| {
        let matching = duplicates.iter().filter(move |(append, _)| *append == number);
        matching.map(|(_, duplicate)| *duplicate).collect()
    };
    let ack = |(number, base_offset): (usize, &Offset)| Ack {
        duplicates: duplicates_of(number),
        unrouted: Vec::new(),
        overflowed: Vec::new(),
        base_offset: *base_offset,
        append_ts: *time,
        csn: *csn,
        epoch: *epoch,
        is_duplicate: false,
    };
    base_offsets.iter().take(count).enumerate().map(ack).collect()
}
