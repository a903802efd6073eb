//! Turns the outcome of a produce request's commit into an ack for each batch.
//!
//! The commit's first appends are the producer's own batches. Any others are *derived*: the outputs
//! of routers, and the copies that bindings make. An append for a partition of another shard goes
//! to a local *forwarding queue*.
//!
//! The batches of independent requests may be *joined* into one append. A record is *unrouted* if
//! it has reached no topic that stores it. It has *overflowed* if a full queue has *missed*
//! (rejected) it without failing the commit.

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

/// The acknowledgment of a produced batch, which is now durable and visible.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ack {
    /// The offset of the batch's first record.
    pub base_offset: Offset,
    /// When the broker appended the batch.
    pub append_ts: Timestamp,
    /// The commit sequence number of the commit that has the batch.
    pub csn: Csn,
    /// The log's epoch when the batch was committed. For a duplicate batch, the current epoch.
    pub epoch: Epoch,
    /// Whether the batch's registered producer had already sent it. It is stored only once, and
    /// this ack describes the original.
    pub is_duplicate: bool,
    /// The records that were not stored, because the topic already had a record with their
    /// idempotency key. The other records have consecutive offsets, starting at `base_offset`.
    pub duplicates: Vec<DuplicateRecord>,
    /// The indexes in the batch, ascending, of the records that reached no topic that stores them.
    /// Empty unless the topic is route-only.
    ///
    /// A delayed output counts as stored, and so does a copy that a dedupe window drops. A copy
    /// that is omitted because its topic or queue was deleted meanwhile does not. For a duplicate
    /// batch, the current routers and bindings decide.
    pub unrouted: Vec<u32>,
    /// The indexes in the batch, ascending, of the records that a [full
    /// queue](super::ProduceRequest::skips_full_queues) has rejected.
    pub overflowed: Vec<u32>,
}

impl Ack {
    /// Returns the offset of the record with this `index` in the batch, or `None` if it was a
    /// duplicate and so was not stored.
    pub(super) fn offset_of(&self, index: u32) -> Option<Offset> {
        if self.duplicates.iter().any(|duplicate| duplicate.index == index) {
            return None;
        }
        let before = self.duplicates.iter().filter(|duplicate| duplicate.index < index).count();
        Some(Offset(self.base_offset.0 + u64::from(index) - before as u64))
    }

    /// Builds the ack of a duplicate batch from what the sequencer remembers of its `original`.
    fn from_original(original: SequencedBatch, epoch: Epoch) -> Self {
        let SequencedBatch { base_offset, append_ts, csn, duplicates, .. } = original;
        Self {
            base_offset,
            append_ts,
            csn,
            epoch,
            is_duplicate: true,
            duplicates,
            unrouted: Vec::new(),
            overflowed: Vec::new(),
        }
    }
}

/// A future that resolves when produced batches are durable, with an ack for each. Dropping it does
/// not cancel their commit.
pub struct Producing {
    pub(super) handle: CommitHandle,
    /// The number of the producer's batches, which are the commit's first appends.
    pub(super) batch_count: usize,
    /// Where each batch that the caller passed is among the appends, if some may have been joined.
    /// `None` if each batch is its own append.
    pub(super) parts: Option<Vec<together::Part>>,
    /// The topic that the batches were produced to.
    pub(super) topic: TopicName,
    /// The ID of the topic that the batches were produced to, or `None` if the request has no
    /// batches.
    pub(super) topic_id: Option<TopicId>,
    /// Tracks the appends that records were routed or copied to, so that the unrouted records can
    /// be determined once the commit is sequenced.
    pub(super) reach: Reach,
    /// Tracks the records that full queues have missed; `None` if no queue may miss any.
    pub(super) overflow: Option<Box<QueueOverflow>>,
    /// The commit's appends that are bound for other shards.
    pub(super) remote: Vec<RemoteAppend>,
    /// The forwarding queue and the end offset of each append that is bound for another shard.
    /// Empty until the commit is durable.
    pub(super) queued: Vec<Queued>,
    /// The tracing spans to report once the outcome is known, if tracing is enabled.
    pub(super) traced: Option<TracedProduce>,
    pub(super) views: Arc<Views>,
    pub(super) epoch: Epoch,
}

/// An append of a produce request's commit that goes to a forwarding queue.
pub(super) struct RemoteAppend {
    /// The index of the append in the commit.
    pub(super) index: usize,
    pub(super) queue: PartitionId,
    /// The number of offsets that the append takes.
    pub(super) span: u64,
}

impl Producing {
    /// Returns where the commit has stored records that are bound for other shards. Empty until
    /// this future has resolved.
    #[must_use]
    pub fn queued(&self) -> &[Queued] {
        &self.queued
    }

    /// Returns whether the batches have their place in the log, so that the only error that can
    /// follow is [`StateError::Unknown`]. Otherwise they were rejected or are duplicates. A caller
    /// that may send them again must then await the result before it produces later batches, or
    /// those would be stored first.
    #[must_use]
    pub fn is_sequenced(&self) -> bool {
        !self.handle.is_rejected()
    }

    /// Notes where a durable commit has stored the records for other shards, and which records full
    /// queues have missed.
    fn note_committed(&mut self, committed: &Committed) {
        let queued = |append: &RemoteAppend| Queued {
            queue: append.queue,
            end: Offset(committed.base_offsets[append.index].0 + append.span),
            is_derived: append.index >= self.batch_count,
        };
        self.queued = self.remote.iter().map(queued).collect();
        if let Some(overflow) = &mut self.overflow {
            overflow.find_missed(&committed.overflowed, &self.reach);
        }
    }

    /// Converts the outcome of the commit into an ack for each of the producer's appends, or into
    /// the producer's error. A commit that was rejected only because all its batches or records are
    /// already stored counts as a success.
    fn to_acks(&self, outcome: Outcome) -> Result<Vec<Ack>, Error> {
        let Self { batch_count, epoch, .. } = *self;
        match outcome {
            Outcome::Committed(committed) => {
                count_duplicates(&committed.duplicates);
                Ok(acks(&committed, batch_count))
            }
            // The registered producer has sent these batches before.
            Outcome::Rejected(Rejection::Duplicate(originals)) => {
                metrics::counter!("logmill_duplicate_batches_total").increment(batch_count as u64);
                let ack = |original| Ack::from_original(original, epoch);
                Ok(originals.into_iter().map(ack).collect())
            }
            // The topic already has every record, so nothing was committed.
            Outcome::Rejected(Rejection::DuplicateKeys { csn, time, ends, duplicates }) => {
                count_duplicates(&duplicates);
                let empty_commit = Committed {
                    csn,
                    epoch,
                    time,
                    base_offsets: ends,
                    duplicates,
                    omitted: Vec::new(),
                    overflowed: Vec::new(),
                };
                Ok(acks(&empty_commit, batch_count))
            }
            Outcome::Rejected(Rejection::NoSuchPartition(missing))
                if Some(missing.topic) == self.topic_id =>
            {
                Err(CatalogError::UnknownTopic(self.topic.clone()).into())
            }
            Outcome::Rejected(Rejection::NoSuchDeployment(queue)) => {
                Err(CatalogError::UnknownDeployment(queue).into())
            }
            Outcome::Rejected(rejection) => Err(self.views.to_error(rejection).into()),
            Outcome::Unknown => Err(StateError::Unknown.into()),
        }
    }

    /// Adds the unrouted and overflowed records to the acks of the producer's appends. If batches
    /// were joined, then splits the acks again, so that there is one per batch.
    fn complete_acks(&self, acks: Vec<Ack>, unrouted: &[RecordIndex]) -> Vec<Ack> {
        let mut acks = with_unrouted(acks, unrouted);
        if let Some(overflow) = &self.overflow {
            overflow.report(&mut acks);
        }
        match &self.parts {
            Some(parts) => parts.iter().map(|part| part.ack(&acks)).collect(),
            None => acks,
        }
    }
}

impl Future for Producing {
    type Output = Result<Vec<Ack>, Error>;

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Self::Output> {
        let outcome = ready!(Pin::new(&mut self.handle).poll(context));
        let this = &mut *self;
        let unrouted = match &outcome {
            Outcome::Committed(committed) => {
                this.note_committed(committed);
                this.reach.unrouted(&committed.omitted)
            }
            Outcome::Rejected(_) | Outcome::Unknown => this.reach.unrouted(&[]),
        };

        let result = this.to_acks(outcome).map(|acks| this.complete_acks(acks, &unrouted));
        if let Some(traced) = this.traced.take() {
            traced.end(&result);
        }
        Poll::Ready(result)
    }
}

/// Records of a produce request that are durable in a forwarding queue, from which they are sent to
/// the shard of their partition.
#[derive(Debug, Clone, Copy)]
pub struct Queued {
    /// The forwarding queue that has the records.
    pub queue: PartitionId,
    /// An offset in the queue that is after all of the records.
    pub end: Offset,
    /// Whether the records are copies or outputs of routers, rather than the producer's own.
    pub is_derived: bool,
}

/// Adds the records that reached no storing topic to the acks of a commit. Also counts them in the
/// metrics, unless the batches are duplicates and so were counted before.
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

/// Builds the acks for the first `count` appends of a commit, which are the producer's batches.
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
