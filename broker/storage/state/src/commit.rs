//! The sequencer, which assigns a total order to commits under a single lock.
//!
//! Bytes in flight are limited by permits, which proposers acquire first. The sequencer validates each
//! proposal against everything sequenced before it (durable or not, so that proposals pipeline) and passes
//! the entry to the journal. When the journal reports the entry durable and visible, the views apply it, and
//! then its [`CommitHandle`] resolves.
//!
//! **The sequencer never reads from or waits for a disk.** Proposers therefore sequence their
//! commits inline, within microseconds, instead of waking a thread.

mod bounded_queues;
mod capacity;
pub mod deferred;
mod duplicates;
mod handle;
mod joint;
mod keys;
mod proposal;
mod register;
mod sequence;
mod time;
mod transactions;
mod validator;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use logmill_log::{Durability, LogWriter, StoredBatch};
use logmill_model::{
    CommitClass, Csn, Epoch, Offset, PartitionId, ProducerIdentity, ProducerName, Timestamp,
    TopicId,
};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot, watch};

use crate::views::producers::ActiveProducer;
use crate::{Commit, Committed, Outcome, Rejection};

pub use capacity::is_backlogged;
pub use handle::CommitHandle;
pub use joint::{CommitPart, JointCommit};
pub use proposal::Proposal;
pub use validator::{CommitValidator, Sequenced};

use crate::Error;
use crate::clock::Clock;
use crate::internal::CopyPlan;
use crate::keys::KeyWindow;
use crate::limits::{
    CHECKPOINT_LOG_BYTES, CHECKPOINT_PART, MODULES_BYTES_MAX, PROPOSALS_BYTES_MAX,
};
use crate::views::Views;
use capacity::Capacity;
use deferred::CopyWriter;
use handle::OutcomeSender;
pub use register::Registrant;

/// Size of a proposal in addition to its batches, in bytes.
const PROPOSAL_OVERHEAD_BYTES: usize = 512;

/// Every change of durable state goes through [`propose`](Self::propose).
#[derive(Clone)]
pub struct Sequencer {
    /// `None` once closed.
    order: Arc<Mutex<Option<CommitOrder>>>,
    bytes: Arc<Semaphore>,
    /// A separate budget for modules, whose outputs would otherwise starve producers.
    module_bytes: Arc<Semaphore>,
}

impl Sequencer {
    pub fn new(
        validator: CommitValidator,
        journal: Box<dyn LogWriter>,
        views: Arc<Views>,
        epoch: Epoch,
        clock: Clock,
    ) -> Self {
        let held = Arc::new(HeldRejections::after(validator.last_csn()));
        let capacity = Capacity::new(Arc::clone(views.log()));
        let released = watch::Sender::new(());
        let order = CommitOrder {
            validator,
            journal,
            views,
            epoch,
            clock,
            held,
            capacity,
            released,
            grown: 0,
        };
        let bytes = Arc::new(Semaphore::new(PROPOSALS_BYTES_MAX));
        let module_bytes = Arc::new(Semaphore::new(MODULES_BYTES_MAX));
        Self { order: Arc::new(Mutex::new(Some(order))), bytes, module_bytes }
    }

    /// Runs `work` under the sequencer lock.
    fn with_order<T>(&self, work: impl FnOnce(&mut CommitOrder) -> T) -> Result<T, Error> {
        let mut order = self.order.lock();
        order.as_mut().map(work).ok_or(Error::ShuttingDown)
    }

    /// Reserves space for a commit of up to `batch_bytes`. Waits while too many bytes are in
    /// flight: this is the broker's backpressure.
    pub async fn reserve(&self, batch_bytes: usize) -> Result<CommitPermit, Error> {
        reserve(&self.bytes, permits(batch_bytes, PROPOSALS_BYTES_MAX)).await
    }

    /// Proposes a commit. Releases the part of the permit that the commit does not need. Waits while one of its
    /// partitions is reserved for [deferred] copies.
    pub async fn propose_in(
        &self,
        permit: CommitPermit,
        commit: Commit,
    ) -> Result<CommitHandle, Error> {
        let mut permit = permit.shrink_to(&commit);
        let needed = permit.num_permits() as u32;
        let proposal = match Proposal::new(commit) {
            Ok(proposal) => proposal,
            Err(rejection) => return Ok(CommitHandle::rejected(rejection)),
        };
        let mut place = None;
        loop {
            let mut change = {
                let mut order = self.order.lock();
                let order = order.as_mut().ok_or(Error::ShuttingDown)?;
                let Some(change) = order.must_wait(&proposal, &mut place) else {
                    return Ok(self.sequence(order, proposal, permit));
                };
                if !order.journal.disk_level().admits(CommitClass::Produce) {
                    return Ok(CommitHandle::rejected(Rejection::DiskFull));
                }
                change
            };
            // The copies need permits, and so do the writers of other partitions.
            let bytes = Arc::clone(permit.semaphore());
            drop(permit);
            // A closed channel is also a reason to check again.
            let _ = change.changed().await;
            CommitPermit(permit) = reserve(&bytes, needed).await?;
        }
    }

    /// Like [`propose_in`](Self::propose_in), for a commit that appends only to internal topics and ends no
    /// transaction, and so never waits.
    ///
    /// # Panics
    /// If the commit would have to wait.
    pub fn propose_internal_in(
        &self,
        permit: CommitPermit,
        commit: Commit,
    ) -> Result<CommitHandle, Error> {
        let permit = permit.shrink_to(&commit);
        match Proposal::new(commit) {
            Ok(proposal) => self.with_order(|order| {
                let must_wait = order.must_wait(&proposal, &mut None).is_some();
                assert!(!must_wait, "internal topics get no copies");
                self.sequence(order, proposal, permit)
            }),
            Err(rejection) => Ok(CommitHandle::rejected(rejection)),
        }
    }

    fn sequence(
        &self,
        order: &mut CommitOrder,
        proposal: Proposal,
        permit: OwnedSemaphorePermit,
    ) -> CommitHandle {
        let (reply, mut handle) = CommitHandle::new();
        let Some(plan) = order.propose(proposal, reply, permit) else {
            handle.is_rejected = true;
            return handle;
        };
        if plan.is_empty() {
            return handle;
        }
        let (reply, finished) = CommitHandle::new();
        // The writer decodes the plan as recovery would, outside the lock.
        let decode = move || {
            let plan = CopyPlan::decode_all(&plan).ok().and_then(|mut plans| plans.pop());
            plan.expect("the commit has encoded one plan")
        };
        self.write_copies(decode, Some((handle, reply)));
        finished
    }

    /// Writes the copies of a plan in the background.
    pub(crate) fn write_copies(
        &self,
        plan: impl FnOnce() -> CopyPlan + Send + 'static,
        reply: Option<(CommitHandle, OutcomeSender)>,
    ) {
        CopyWriter { order: Arc::downgrade(&self.order), bytes: Arc::clone(&self.bytes), reply }
            .spawn(plan);
    }

    /// Proposes a commit, waiting for capacity.
    pub async fn propose(&self, commit: Commit) -> Result<CommitHandle, Error> {
        self.propose_in(self.reserve(commit.batch_bytes()).await?, commit).await
    }

    /// Proposes the result of a run, waiting for capacity in the modules' budget.
    pub async fn propose_for_module(&self, commit: Commit) -> Result<CommitHandle, Error> {
        let permits = permits(commit.batch_bytes(), MODULES_BYTES_MAX);
        self.propose_in(reserve(&self.module_bytes, permits).await?, commit).await
    }

    /// See [`LogWriter::report_backlog`].
    pub fn report_backlog(&self, lasted: Duration) {
        // A closed journal has no pending entries.
        let _ = self.with_order(|order| order.journal.report_backlog(lasted));
    }

    /// Registers a producer, and waits until that is durable.
    pub async fn register(
        &self,
        registrant: Registrant,
    ) -> Result<(Outcome, Option<ProducerIdentity>), Error> {
        let (reply, handle) = CommitHandle::new();
        let identity = self.with_order(|order| order.register(registrant, reply))?;
        Ok((handle.await, identity))
    }

    /// The bytes by which a partition is below its limit, or the rejection of an append if it is full.
    pub fn room(&self, partition: PartitionId) -> Result<Result<u64, Rejection>, Error> {
        self.with_order(|order| {
            order.check_queue_room(partition)?;
            order.capacity.room(order.validator.catalog(), partition)
        })
    }

    /// The size of a forwarding queue whose topic has a limit. That includes batches in flight, and forwarded ones
    /// that are not removed yet.
    pub fn queued_bytes(&self, queue: PartitionId) -> Result<u64, Error> {
        self.with_order(|order| order.capacity.bytes(queue))
    }

    /// The topics that the holder of a producer name has written to.
    pub fn topics_of_producer(&self, name: &ProducerName) -> Result<BTreeSet<TopicId>, Error> {
        self.with_order(|order| order.validator.producers().topics(name))
    }

    /// The IDs of the producers that have written to a topic. Scans all producers.
    pub fn producers_of_topic(&self, topic: TopicId, time: Timestamp) -> Result<Vec<u64>, Error> {
        self.with_order(|order| order.validator.producers().in_topic(topic, time))
    }

    /// The producers of a partition by ID. Scans all producers.
    pub fn producers_of(
        &self,
        partition: PartitionId,
        time: Timestamp,
    ) -> Result<BTreeMap<u64, ActiveProducer>, Error> {
        self.with_order(|order| order.validator.producers().in_partition(partition, time))
    }

    /// Writes changed producers to `_producers`, and waits until that is durable.
    pub async fn checkpoint(&self) -> Result<Outcome, Error> {
        let (reply, handle) = CommitHandle::new();
        self.with_order(|order| order.checkpoint(reply))?;
        Ok(handle.await)
    }

    /// Makes entries follow the clock again if earlier ones are ahead of it, and waits until that
    /// is durable.
    pub async fn correct_time(&self) -> Result<Outcome, Error> {
        let (reply, handle) = CommitHandle::new();
        self.with_order(|order| order.correct_time(reply))?;
        Ok(handle.await)
    }

    /// Waits until every commit that was proposed so far is durable and in the views, or the journal has failed.
    /// Returns at once if the sequencer is closed.
    pub async fn wait_for_proposed(&self) {
        let barrier = self.with_order(|order| order.held.barrier(order.validator.last_csn()));
        if let Ok(barrier) = barrier {
            // It resolves when its sender is dropped.
            let _ = barrier.await;
        }
    }

    /// Stops accepting proposals, and closes the journal once all earlier ones are durable.
    pub async fn close(&self) -> Result<(), Error> {
        self.bytes.close();
        self.module_bytes.close();
        let order = self.order.lock().take();
        let Some(CommitOrder { journal, .. }) = order else { return Ok(()) };
        let closed = tokio::task::spawn_blocking(|| journal.close()).await;
        closed.map_err(|_| Error::ShuttingDown)?.map_err(Error::Log)
    }
}

async fn reserve(bytes: &Arc<Semaphore>, permits: u32) -> Result<CommitPermit, Error> {
    let permit = Arc::clone(bytes).acquire_many_owned(permits).await;
    permit.map(CommitPermit).map_err(|_| Error::ShuttingDown)
}

/// A reservation of in-flight bytes.
pub struct CommitPermit(OwnedSemaphorePermit);

impl CommitPermit {
    /// Releases the part that a commit does not need.
    fn shrink_to(mut self, commit: &Commit) -> OwnedSemaphorePermit {
        let needed = permits(commit.batch_bytes(), PROPOSALS_BYTES_MAX) as usize;
        drop(self.0.split(self.0.num_permits().saturating_sub(needed)));
        self.0
    }
}

/// The permits of a commit in a budget of `total` bytes. One that exceeds the budget takes all of it.
fn permits(batch_bytes: usize, total: usize) -> u32 {
    let bytes = (batch_bytes + PROPOSAL_OVERHEAD_BYTES).min(total);
    u32::try_from(bytes).expect("a budget is less than 4 GiB")
}

/// The sequencer's state, guarded by its lock.
struct CommitOrder {
    validator: CommitValidator,
    journal: Box<dyn LogWriter>,
    views: Arc<Views>,
    epoch: Epoch,
    clock: Clock,
    held: Arc<HeldRejections>,
    capacity: Capacity,
    /// Notified when partitions may no longer be reserved for deferred copies.
    released: watch::Sender<()>,
    /// Bytes appended to the log since the last checkpoint of the producers.
    grown: usize,
}

impl CommitOrder {
    /// Returns None unless the commit was sequenced, and otherwise its batches for `_copies`.
    fn propose(
        &mut self,
        mut proposal: Proposal,
        reply: OutcomeSender,
        permit: OwnedSemaphorePermit,
    ) -> Option<Vec<StoredBatch>> {
        // Kafka producers keep an id that has expired or that another shard issued. Registering it in
        // the same step keeps pipelined batches in order. If that fails, so does the commit.
        if let Some(id) = self.validator.unknown_kafka_producer(&proposal.commit, &self.clock) {
            self.register(Registrant::Forgotten(id), CommitHandle::new().0);
        }
        self.save_keys(self.validator.windows_before(&proposal));
        let depends_on = self.validator.last_csn();
        let validated = match self.check_space(&mut proposal.commit) {
            Ok(()) => self.validator.validate(proposal, self.clock.now()),
            // A duplicate needs no space.
            Err(full) => match self.validator.check_producers(&proposal.commit, self.clock.now()) {
                Err(duplicate @ Rejection::Duplicate(_)) => Err(duplicate),
                _ => Err(full),
            },
        };
        let plan = validated.as_ref().ok().map(|sequenced| {
            let stored = sequenced.entry.appends.iter();
            stored.filter(|stored| stored.partition == PartitionId::COPIES).cloned().collect()
        });
        match validated {
            Ok(sequenced) => self.append_and_save_keys(sequenced, reply, permit),
            // Not held: it depends on no entry, and earlier entries may be waiting for space
            // themselves.
            Err(Rejection::DiskFull) => drop(reply.send(Outcome::Rejected(Rejection::DiskFull))),
            Err(rejection) => self.held.hold(depends_on, rejection, reply),
        }
        let due = self.validator.producers().changed_bytes().saturating_mul(CHECKPOINT_PART);
        if self.grown >= CHECKPOINT_LOG_BYTES.max(due) {
            self.checkpoint(CommitHandle::new().0);
        }
        plan
    }

    fn append_and_save_keys(
        &mut self,
        sequenced: Sequenced,
        reply: OutcomeSender,
        permit: OwnedSemaphorePermit,
    ) {
        let due = self.validator.windows_after(&sequenced.entry);
        self.append(sequenced, reply, Some(permit));
        self.save_keys(due);
    }

    /// Appends the unsaved keys of these windows, even if the disk is full: retention needs that to free space.
    fn save_keys(&mut self, windows: Vec<Arc<KeyWindow>>) {
        if windows.is_empty() {
            return;
        }
        for sequenced in self.validator.save_keys(windows, self.clock.now()) {
            self.append(sequenced, CommitHandle::new().0, None);
        }
    }

    fn check_space(&self, commit: &mut Commit) -> Result<(), Rejection> {
        if !self.journal.disk_level().admits(commit.class) {
            return Err(Rejection::DiskFull);
        }
        self.capacity.check(self.validator.catalog(), commit)?;
        self.limit_queues(&mut commit.appends)
    }

    fn register(
        &mut self,
        registrant: Registrant,
        reply: OutcomeSender,
    ) -> Option<ProducerIdentity> {
        if !self.journal.disk_level().admits(CommitClass::Produce) {
            let _ = reply.send(Outcome::Rejected(Rejection::DiskFull));
            return None;
        }
        let depends_on = self.validator.last_csn();
        match self.validator.register(registrant, self.clock.now()) {
            Ok((sequenced, registered)) => {
                self.append(sequenced, reply, None);
                Some(registered)
            }
            Err(rejection) => {
                self.held.hold(depends_on, rejection, reply);
                None
            }
        }
    }

    fn correct_time(&mut self, reply: OutcomeSender) {
        let sequenced = self.validator.correct_time(self.clock.now());
        self.append(sequenced, reply, None);
    }

    /// Appends changed producers, even if the disk is full: the cleaner needs the checkpoint to
    /// free space.
    fn checkpoint(&mut self, reply: OutcomeSender) {
        self.grown = 0;
        if self.validator.has_no_producers() {
            return;
        }
        loop {
            match self.validator.checkpoint(self.clock.now()) {
                Ok((sequenced, true)) => return self.append(sequenced, reply, None),
                Ok((sequenced, false)) => self.append(sequenced, CommitHandle::new().0, None),
                Err(rejection) => {
                    let depends_on = self.validator.last_csn();
                    return self.held.hold(depends_on, rejection, reply);
                }
            }
        }
    }

    fn append(
        &mut self,
        sequenced: Sequenced,
        reply: OutcomeSender,
        permit: Option<OwnedSemaphorePermit>,
    ) {
        let Sequenced { entry, internal, bases, duplicates, omitted, overflowed } = sequenced;
        let committed = Committed {
            csn: entry.csn,
            epoch: self.epoch,
            time: entry.time,
            base_offsets: bases,
            duplicates,
            omitted,
            overflowed,
        };
        self.grown += entry.appends.iter().map(StoredBatch::bytes).sum::<usize>();
        let ends: Vec<(PartitionId, Offset)> = entry
            .appends
            .chunk_by(|a, b| a.partition == b.partition)
            .filter_map(<[_]>::last)
            .map(|stored| (stored.partition, stored.envelope.end_offset()))
            .collect();
        self.views.announce(&internal);
        let views = Arc::clone(&self.views);
        let held = Arc::clone(&self.held);
        let load = self.capacity.load(self.validator.catalog(), &entry);
        let completion = Box::new(move |durability| {
            let outcome = match durability {
                Durability::Durable => {
                    views.apply(internal, &ends, committed.time);
                    held.release(committed.csn);
                    Outcome::Committed(committed)
                }
                Durability::Unknown => {
                    held.abandon();
                    Outcome::Unknown
                }
            };
            drop((load, permit));
            // The proposer may have stopped waiting.
            let _ = reply.send(outcome);
        });
        // A stopped journal runs the completion with `Unknown`, or drops it, which has the same
        // effect.
        let _ = self.journal.append(entry, completion);
    }
}

/// Rejections that depend on entries that are not durable yet. Reporting them earlier would let a
/// power failure undo their cause.
struct HeldRejections(Mutex<Held>);

struct Held {
    durable: Csn,
    /// In the order of the entries that they depend on.
    waiting: VecDeque<(Csn, Rejection, OutcomeSender)>,
    /// Each is dropped once its entry is durable.
    barriers: Vec<(Csn, oneshot::Sender<()>)>,
    failed: bool,
}

impl HeldRejections {
    fn after(durable: Csn) -> Self {
        Self(Mutex::new(Held {
            durable,
            waiting: VecDeque::new(),
            barriers: Vec::new(),
            failed: false,
        }))
    }

    fn hold(&self, depends_on: Csn, rejection: Rejection, reply: OutcomeSender) {
        let mut held = self.0.lock();
        if depends_on <= held.durable {
            let _ = reply.send(Outcome::Rejected(rejection));
        } else if held.failed {
            let _ = reply.send(Outcome::Unknown);
        } else {
            held.waiting.push_back((depends_on, rejection, reply));
        }
    }

    fn barrier(&self, entry: Csn) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut held = self.0.lock();
        if entry > held.durable && !held.failed {
            held.barriers.push((entry, sender));
        }
        receiver
    }

    fn release(&self, durable: Csn) {
        let mut held = self.0.lock();
        held.durable = durable;
        held.barriers.retain(|(entry, _)| *entry > durable);
        while let Some((_, rejection, reply)) =
            held.waiting.pop_front_if(|(depends_on, ..)| *depends_on <= durable)
        {
            let _ = reply.send(Outcome::Rejected(rejection));
        }
    }

    /// The journal has failed: the entries that rejections depend on will never be durable.
    fn abandon(&self) {
        let mut held = self.0.lock();
        held.failed = true;
        held.barriers.clear();
        held.waiting.drain(..).for_each(|(.., reply)| drop(reply.send(Outcome::Unknown)));
    }
}

#[cfg(test)]
mod tests;
