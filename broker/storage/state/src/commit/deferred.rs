//! Writes the copies that do not fit their commit.
//!
//! That commit is validated as a whole, drops the duplicates among the copies, and gives the others their offsets.
//! But its entry has only a [plan](CopyPlan): the originals, once, and their destinations. A task then writes the
//! copies in further entries, between those of other writers, and the proposer gets its outcome after the last.
//!
//! **Each copy is written once and in order.** Until a partition has its copies, it is *reserved*, and other
//! commits for it wait. So a plan stores no progress: after a restart, the ends of the partitions show it.
//!
//! **No commit waits forever.** A new plan reserves no partition that an earlier commit is waiting for.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use logmill_log::{Log, run_blocking};
use logmill_model::{CommitClass, Offset, PartitionId, RecordBatch, Timestamp};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use super::handle::{CommitHandle, OutcomeSender};
use super::proposal::Proposal;
use super::validator::{CommitValidator, Sequenced, Waiter};
use super::{CommitOrder, CommitPermit, permits, reserve};
use crate::internal::{
    CopyPlan, DeferredBatch, RecordPosition, SegmentsRecord, StartRecord, StoredKey,
    TransactionsRecord,
};
use crate::limits::{
    COPY_ENTRIES_AHEAD, COPY_ENTRY_BATCHES, COPY_ENTRY_BYTES, PROPOSALS_BYTES_MAX,
};
use crate::views::recovery::PartitionReader;
use crate::views::table::InternalRecords;
use crate::{Append, Error};

/// How often the disk level is checked while it admits no copies.
const SPACE_CHECK: Duration = Duration::from_millis(250);

impl CommitOrder {
    /// Returns None if a commit may be sequenced now. Otherwise, gives it a place among the waiters, and returns a
    /// channel that changes or closes when it should try again.
    pub(super) fn must_wait(
        &mut self,
        proposal: &Proposal,
        place: &mut Option<Arc<Waiter>>,
    ) -> Option<watch::Receiver<()>> {
        let reserved = &mut self.validator.reserved;
        reserved.waiters.retain(|waiter| waiter.strong_count() > 0);
        if reserved.partitions.is_empty() && reserved.waiters.is_empty() {
            return None;
        }
        let partitions = self.validator.partitions_of(proposal);
        let reserved = &mut self.validator.reserved;
        let change = if partitions.is_disjoint(&reserved.partitions) {
            proposal.commit.appends.iter().find(|append| append.deferred.is_some())?;
            let is_own =
                |waiter: &Arc<Waiter>| place.as_ref().is_some_and(|own| Arc::ptr_eq(own, waiter));
            let mut earlier = reserved
                .waiters
                .iter()
                .filter_map(Weak::upgrade)
                .take_while(|waiter| !is_own(waiter));
            earlier.find(|waiter| !waiter.partitions.is_disjoint(&partitions))?.gone.subscribe()
        } else {
            self.released.subscribe()
        };
        if place.is_none() {
            let waiter =
                place.insert(Arc::new(Waiter { partitions, gone: watch::Sender::new(()) }));
            reserved.waiters.push(Arc::downgrade(waiter));
        }
        Some(change)
    }
}

/// The plans in a log, each with the batches that it lacks. `end_of` returns the end of a partition that exists.
pub(crate) async fn unfinished(
    log: &dyn Log,
    end_of: impl Fn(PartitionId) -> Option<Offset>,
) -> Result<Vec<CopyPlan>, Error> {
    let partition = PartitionId::COPIES;
    let offset = log.start_offset(partition);
    let mut reader = PartitionReader::new(log, partition, offset);
    let mut batches = Vec::new();
    while let Some(more) = reader.next().await? {
        batches.extend(more);
    }
    if let Some(lost) = reader.first_loss() {
        tracing::error!(%lost, "the plans of deferred copies are damaged; some records may lack copies");
        return Ok(Vec::new());
    }
    let mut plans = CopyPlan::decode_all(&batches).map_err(|source| Error::UnreadableState {
        partition,
        offset,
        source,
    })?;
    for plan in &mut plans {
        plan.batches
            .retain(|batch| end_of(batch.partition).is_some_and(|end| end <= batch.base_offset));
    }
    Ok(plans)
}

impl CommitValidator {
    /// Reserves the offsets and the idempotency keys of a recovered plan again.
    pub(crate) fn resume(&mut self, plan: &CopyPlan, now: Timestamp) {
        self.reserved.plans.insert(plan.start);
        for batch in &plan.batches {
            let DeferredBatch { partition, base_offset, .. } = *batch;
            self.set_end(partition, batch.end_offset());
            self.reserved.partitions.insert(partition);
            let topic = self.catalog().deduplicated(partition.topic);
            if let Some((topic, window)) = topic.zip(self.window_of(partition)) {
                let keys = plan.originals.keys(&batch.runs, topic.policy.dedupe_scope).keys;
                window.insert(keys.into_iter().map(|(index, key)| {
                    let offset = RecordBatch::offset_at(base_offset, index);
                    StoredKey {
                        fingerprint: key.into(),
                        record: RecordPosition { partition, offset },
                        time: now,
                    }
                }));
            }
        }
    }

    /// The partitions of topics that a commit appends to. The end of a transaction does so with its markers.
    fn partitions_of(&self, proposal: &Proposal) -> HashSet<PartitionId> {
        let records = proposal.internal.iter().flat_map(|(_, records)| match records {
            InternalRecords::Transactions(records) => &records[..],
            _ => &[],
        });
        let ending = records.filter_map(|(_, record)| match record {
            TransactionsRecord::Participant(id, Some(participant)) => {
                participant.result.map(|_| *id)
            }
            _ => None,
        });
        let marked =
            ending.flat_map(|id| self.participants.ranges(id)).map(|(partition, _)| partition);
        let appended = proposal.commit.appends.iter().map(|append| append.partition);
        appended.chain(marked).filter(|partition| !partition.topic.is_internal()).collect()
    }

    /// Sequences the next batches of a plan; None if there is nothing to write. The last entry also removes the
    /// finished plans from `_copies`.
    fn sequence_copies(&mut self, step: Step, now: Timestamp) -> Option<Sequenced> {
        let mut appends = Vec::new();
        for (deferred, batch) in step.batches {
            let DeferredBatch {
                partition, base_offset, hops, awaits_routing, ends_with_queue, ..
            } = deferred;
            let end = self.end(partition).ok().copied();
            if end.is_none_or(|end| end == deferred.end_offset()) {
                self.reserved.partitions.remove(&partition);
            }
            let copied_from = Some(base_offset);
            let mut append = Append {
                hops,
                awaits_routing,
                ends_with_queue,
                copied_from,
                ..Append::new(partition, batch)
            };
            if self.omits(&append) {
                // A later queue of the same name must not get them, but their offsets are taken.
                append.batch = RecordBatch::empty(append.batch.last_delta());
            }
            appends.extend(end.map(|_| Append { ends_with_queue: None, ..append }));
        }
        let mut internal = Vec::new();
        if let Some(plan) = step.finishes {
            self.reserved.plans.remove(&plan);
            let end = *self.end(PartitionId::COPIES).expect("it always exists");
            let start = StartRecord::at(self.reserved.plans.first().copied().unwrap_or(end));
            let record = SegmentsRecord::Start(PartitionId::COPIES, Some(start));
            let batch = RecordBatch::from_records([&record.encode()])
                .expect("one small record fits a batch");
            internal.push((appends.len(), InternalRecords::Segments(vec![(0, record)])));
            appends.push(Append::new(PartitionId::SEGMENTS, batch));
        }
        (!appends.is_empty()).then(|| self.sequence(appends, internal, now))
    }
}

/// The copies of one entry.
struct Step {
    batches: Vec<(DeferredBatch, RecordBatch)>,
    /// The offset of the plan, if they are its last.
    finishes: Option<Offset>,
}

impl Step {
    /// Builds the next batches of a plan. Equal ones share their memory.
    fn take(plan: &mut CopyPlan) -> Self {
        let mut batches = Vec::new();
        let mut built = HashMap::new();
        let mut bytes = 0;
        while bytes < COPY_ENTRY_BYTES
            && batches.len() < COPY_ENTRY_BATCHES
            && let Some(deferred) = plan.batches.pop_front()
        {
            let batch: &RecordBatch = built
                .entry(deferred.runs.clone())
                .or_insert_with(|| plan.originals.batch(&deferred.runs));
            bytes += batch.bytes().len();
            batches.push((deferred, batch.clone()));
        }
        Self { batches, finishes: plan.batches.is_empty().then_some(plan.start) }
    }

    fn bytes(&self) -> usize {
        self.batches.iter().map(|(_, batch)| batch.bytes().len()).sum()
    }
}

/// The task that writes the copies of a plan. It ends with the sequencer, and recovery continues the plan.
pub(super) struct CopyWriter {
    pub(super) order: Weak<Mutex<Option<CommitOrder>>>,
    pub(super) bytes: Arc<Semaphore>,
    /// The outcome of the plan's commit, and the proposer that awaits it.
    pub(super) reply: Option<(CommitHandle, OutcomeSender)>,
}

impl CopyWriter {
    /// After a panic, the proposer's outcome is unknown.
    pub(super) fn spawn(mut self, plan: impl FnOnce() -> CopyPlan + Send + 'static) {
        logmill_log::spawn_logged("deferred copies", async move {
            if let Some(plan) = run_blocking(plan).await {
                self.write(plan).await;
            }
            self.reply().await;
        });
    }

    /// Returns None if the sequencer has closed.
    async fn write(&mut self, mut plan: CopyPlan) -> Option<()> {
        let mut in_flight = VecDeque::<CommitHandle>::new();
        loop {
            let take = move || (Step::take(&mut plan), plan);
            let (step, rest) = run_blocking(take).await?;
            plan = rest;
            self.wait_for_space().await?;
            let CommitPermit(permit) =
                reserve(&self.bytes, permits(step.bytes(), PROPOSALS_BYTES_MAX)).await.ok()?;
            let is_last = step.finishes.is_some();
            let (reply, handle) = CommitHandle::new();
            self.with_order(|order| {
                if let Some(sequenced) = order.validator.sequence_copies(step, order.clock.now()) {
                    order.append_and_save_keys(sequenced, reply, permit);
                }
                order.released.send_replace(());
            })?;
            in_flight.push_back(handle);
            let ahead = if is_last { 0 } else { COPY_ENTRIES_AHEAD };
            while in_flight.len() > ahead {
                // If the journal has failed, the process exits.
                in_flight.pop_front()?.await;
            }
            if is_last {
                return Some(());
            }
        }
    }

    /// On a full disk, nothing may wait for the plan: that could be the lane of a topic that is being deleted.
    async fn wait_for_space(&mut self) -> Option<()> {
        while !self.with_order(|order| order.journal.disk_level().admits(CommitClass::Produce))? {
            self.reply().await;
            self.with_order(|order| order.released.send_replace(()))?;
            tokio::time::sleep(SPACE_CHECK).await;
        }
        Some(())
    }

    async fn reply(&mut self) {
        if let Some((first, reply)) = self.reply.take() {
            // The proposer may have stopped waiting.
            let _ = reply.send(first.await);
        }
    }

    fn with_order<T>(&self, work: impl FnOnce(&mut CommitOrder) -> T) -> Option<T> {
        self.order.upgrade()?.lock().as_mut().map(work)
    }
}
