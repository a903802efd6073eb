//! Writes the copies that do not fit their commit.
//!
//! Bindings copy a produced record to other topics in the same commit. With many bindings, the
//! copies can exceed the size limit of a log entry, so they are *deferred*. The commit is still
//! validated as a whole: the sequencer drops the duplicates among the copies, and gives the others
//! their offsets. But its entry has only a [plan](CopyPlan), in the internal topic `_copies`: each
//! original record once, and the destinations. A task then writes the copies in further entries,
//! between those of other writers, and the proposer gets its outcome after the last.
//!
//! **Each copy is written once and in order.** Until a partition has its copies, it is *reserved*,
//! and other commits for it wait. So a plan stores no progress: after a restart, the end offsets of
//! the partitions show it.
//!
//! **No commit waits forever.** A new plan reserves no partition that an earlier commit is waiting
//! for.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use logmill_log::Log;
use logmill_model::{CommitClass, Offset, PartitionId, RecordBatch, Timestamp};
use logmill_task::{blocking, spawn_expendable};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use super::handle::{CommitHandle, OutcomeSender};
use super::proposal::Proposal;
use super::validator::{CommitValidator, Sequenced, Waiter};
use super::{CommitPermit, SequencerState, permits_for, reserve};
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

/// How often a plan checks the disk level while the disk is too full for its copies.
const SPACE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

impl SequencerState {
    /// Decides whether a commit has to wait for deferred copies. Returns `None` if it may be
    /// sequenced now, and otherwise a channel that changes or closes when the proposer should try
    /// again.
    ///
    /// `own_waiter` is the commit's position in the line of waiting commits. The first call that
    /// finds a reason to wait sets it, and the proposer must pass it again with each further try.
    pub(super) fn must_wait(
        &mut self,
        proposal: &Proposal,
        own_waiter: &mut Option<Arc<Waiter>>,
    ) -> Option<watch::Receiver<()>> {
        let reserved = &mut self.validator.reserved;
        reserved.waiters.retain(|waiter| waiter.strong_count() > 0);
        if reserved.partitions.is_empty() && reserved.waiters.is_empty() {
            return None;
        }

        let partitions = self.validator.partitions_of(proposal);
        let reserved = &mut self.validator.reserved;
        let has_plan = proposal.commit.appends.iter().any(|append| append.deferred.is_some());
        let wakeup = if !partitions.is_disjoint(&reserved.partitions) {
            self.reservations_changed.subscribe()
        } else if has_plan {
            // The plan would reserve its partitions, so earlier waiters for them go first.
            let is_own = |waiter: &Arc<Waiter>| {
                own_waiter.as_ref().is_some_and(|own| Arc::ptr_eq(own, waiter))
            };
            let waiters = reserved.waiters.iter().filter_map(Weak::upgrade);
            let mut earlier = waiters.take_while(|waiter| !is_own(waiter));
            let blocking = earlier.find(|waiter| !waiter.partitions.is_disjoint(&partitions))?;
            blocking.gone.subscribe()
        } else {
            return None;
        };

        if own_waiter.is_none() {
            let waiter = Arc::new(Waiter { partitions, gone: watch::Sender::new(()) });
            reserved.waiters.push(Arc::downgrade(&waiter));
            *own_waiter = Some(waiter);
        }
        Some(wakeup)
    }
}

/// Reads the plans in `_copies` during recovery, and keeps in each only the batches that are not
/// written yet. If a part of `_copies` is damaged, logs an error and returns no plans.
///
/// `end_of` returns the end offset of a partition; `None` if the partition was deleted.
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
    /// Restores the effects of a recovered plan: reserves its partitions and offsets again, and
    /// adds the idempotency keys of its copies to their dedupe windows.
    pub(crate) fn resume(&mut self, plan: &CopyPlan, now: Timestamp) {
        self.reserved.plans.insert(plan.start);
        for batch in &plan.batches {
            let DeferredBatch { partition, base_offset, .. } = *batch;
            self.set_end(partition, batch.end_offset());
            self.reserved.partitions.insert(partition);

            if let Some(topic) = self.catalog().deduplicated(partition.topic)
                && let Some(window) = self.window_of(partition)
            {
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

    /// Returns the partitions of user topics that a commit appends to. If the commit ends a
    /// transaction, they include the partitions that get its transaction markers.
    fn partitions_of(&self, proposal: &Proposal) -> HashSet<PartitionId> {
        let mut partitions = HashSet::new();
        for (_, records) in &proposal.internal {
            let InternalRecords::Transactions(records) = records else { continue };
            for (_, record) in records {
                if let TransactionsRecord::Participant(producer, Some(participant)) = record
                    && participant.result.is_some()
                {
                    let ranges = self.participants.ranges(*producer);
                    partitions.extend(ranges.map(|(partition, _)| partition));
                }
            }
        }
        partitions.extend(proposal.commit.appends.iter().map(|append| append.partition));
        partitions.retain(|partition| !partition.topic.is_internal());
        partitions
    }

    /// Sequences the next batches of a plan as one entry, and releases each partition that then has
    /// all its copies. Returns `None` if there is nothing to write. The last entry of a plan also
    /// moves the start of `_copies` up to the oldest unfinished plan.
    fn sequence_copies(&mut self, step: Step, now: Timestamp) -> Option<Sequenced> {
        let mut appends = Vec::new();
        for (deferred, batch) in step.batches {
            let DeferredBatch {
                partition, base_offset, hops, awaits_routing, ends_with_queue, ..
            } = deferred;
            let Ok(&end) = self.end(partition) else {
                // The topic was deleted.
                self.reserved.partitions.remove(&partition);
                continue;
            };
            if end == deferred.end_offset() {
                self.reserved.partitions.remove(&partition);
            }

            let mut append = Append {
                hops,
                awaits_routing,
                ends_with_queue,
                copied_from: Some(base_offset),
                ..Append::new(partition, batch)
            };
            if self.omits(&append) {
                // The queue was deleted. A later queue of the same name must not get the copies,
                // but their offsets are taken, so an empty batch fills them.
                append.batch = RecordBatch::empty(append.batch.last_delta());
            }
            append.ends_with_queue = None;
            appends.push(append);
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

        if appends.is_empty() {
            return None;
        }
        Some(self.sequence(appends, internal, now))
    }
}

/// The part of a plan's copies that one log entry stores.
struct Step {
    /// The batches of copies, each with its description in the plan.
    batches: Vec<(DeferredBatch, RecordBatch)>,
    /// If these are the last copies of their plan, the offset of that plan in `_copies`.
    finishes: Option<Offset>,
}

impl Step {
    /// Removes as many batches from the front of a plan as one entry should have, and builds their
    /// records. Batches with equal records share their memory.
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

/// The task that writes the copies of one plan. It stops if the sequencer closes, and recovery then
/// continues the plan.
pub(super) struct CopyWriter {
    /// The sequencer's state. The reference is weak, so that the task does not keep the log open.
    pub(super) state: Weak<Mutex<Option<SequencerState>>>,
    /// The sequencer's budget for bytes in flight.
    pub(super) bytes: Arc<Semaphore>,
    /// The proposer that awaits the plan's copies. `None` for a recovered plan, and once the
    /// proposer has its outcome.
    pub(super) reply: Option<PendingReply>,
}

/// The outcome that the proposer of a commit with deferred copies has yet to get.
pub(crate) struct PendingReply {
    /// Resolves to the outcome of the entry that has the plan.
    pub(super) plan_commit: CommitHandle,
    /// Sends the outcome of the entry that has the plan to the proposer, once the copies are
    /// written.
    pub(super) proposer: OutcomeSender,
}

impl CopyWriter {
    /// Spawns the task, which calls `plan` on a blocking thread, writes the copies, and then
    /// replies to the proposer. If the task panics, the proposer gets an unknown outcome.
    pub(super) fn spawn(mut self, plan: impl FnOnce() -> CopyPlan + Send + 'static) {
        spawn_expendable("deferred copies", async move {
            if let Ok(plan) = blocking(plan).await {
                self.write(plan).await;
            }
            self.reply().await;
        });
    }

    /// Writes all copies of a plan, with a few entries in flight at a time, and waits until they
    /// are durable. Returns `None` if the sequencer has closed.
    async fn write(&mut self, mut plan: CopyPlan) -> Option<()> {
        let mut in_flight = VecDeque::<CommitHandle>::new();
        loop {
            let take = move || (Step::take(&mut plan), plan);
            let (step, rest) = blocking(take).await.ok()?;
            plan = rest;

            self.wait_for_space().await?;
            let CommitPermit(permit) =
                reserve(&self.bytes, permits_for(step.bytes(), PROPOSALS_BYTES_MAX)).await.ok()?;

            let is_last = step.finishes.is_some();
            let (reply, handle) = CommitHandle::new();
            self.with_state(|state| {
                if let Some(sequenced) = state.validator.sequence_copies(step, state.clock.now()) {
                    state.append_and_save_keys(sequenced, reply, permit);
                }
                state.reservations_changed.send_replace(());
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

    /// Waits until the disk has space for copies. Returns `None` if the sequencer has closed.
    ///
    /// On a full disk, no task may wait for the plan: it could be the lane of a topic that is being
    /// deleted to free space. So the proposer gets its outcome early, and the waiting commits are
    /// woken, to be rejected.
    async fn wait_for_space(&mut self) -> Option<()> {
        while !self.with_state(|state| state.journal.disk_level().admits(CommitClass::Produce))? {
            self.reply().await;
            self.with_state(|state| state.reservations_changed.send_replace(()))?;
            tokio::time::sleep(SPACE_CHECK_INTERVAL).await;
        }
        Some(())
    }

    /// Sends the outcome of the plan's commit to its proposer, unless that was already done.
    async fn reply(&mut self) {
        if let Some(PendingReply { plan_commit, proposer }) = self.reply.take() {
            // The proposer may have stopped waiting.
            let _ = proposer.send(plan_commit.await);
        }
    }

    /// Runs `work` under the sequencer's lock. Returns `None` if the sequencer is closed or
    /// dropped.
    fn with_state<T>(&self, work: impl FnOnce(&mut SequencerState) -> T) -> Option<T> {
        self.state.upgrade()?.lock().as_mut().map(work)
    }
}
