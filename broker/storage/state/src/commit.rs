//! The sequencer, which validates commits and gives them a total order.
//!
//! Many tasks commit concurrently, and a commit may depend on earlier ones through its offsets and
//! preconditions. Waiting for the disk between two commits would be too slow, so the sequencer
//! pipelines them:
//!
//! 1. A *proposer*, the task that wants to commit, acquires a [`CommitPermit`] for the commit's
//!    bytes. This bounds the memory of the commits *in flight*: those that are not durable yet.
//! 2. Under a single lock, the [`CommitValidator`] checks the commit against all earlier ones,
//!    durable or not. It then *sequences* the commit: it assigns a commit sequence number (CSN), a
//!    time and offsets. The result is an *entry* of the log.
//! 3. The *journal*, the log's writer, makes the entry durable and visible to readers.
//! 4. The [`Views`] apply the entry, and then the proposer's [`CommitHandle`] resolves.
//!
//! **The sequencer never reads from or waits for a disk.** Proposers therefore sequence their
//! commits inline, within microseconds, instead of waking a thread.
//!
//! **A rejection is reported only once the entries that it was checked against are durable.**
//! Otherwise a power failure could undo its cause.
//!
//! The sequencer also appends entries of its own: pages of [idempotency keys](crate::keys), and
//! *producer checkpoints*, which save the sequence numbers of idempotent producers to the internal
//! topic `_producers`.
//!
//! A *window* has the recent idempotency keys of one topic or consumer, and a *page* is a record
//! that saves many of them. If the copies that bindings make do not fit their commit, they are
//! *deferred*: the commit stores only a *plan* of them, and later entries write them. Their
//! partitions are *reserved* until then.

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

use crate::clock::Clock;
use crate::internal::CopyPlan;
use crate::keys::KeyWindow;
use crate::limits::{
    CHECKPOINT_LOG_BYTES, CHECKPOINT_PART, MODULES_BYTES_MAX, PROPOSALS_BYTES_MAX,
};
use crate::readers::WaitingTopics;
use crate::views::Views;
use crate::views::producers::ActiveProducer;
use crate::{Commit, Committed, Error, Outcome, Rejection};
use capacity::Capacity;
use deferred::{CopyWriter, PendingReply};
use handle::OutcomeSender;
use register::CheckpointPart;

pub use capacity::is_backlogged;
pub use handle::CommitHandle;
pub use joint::{CommitPart, JointCommit};
pub use proposal::Proposal;
pub use register::Registrant;
pub use validator::{CommitValidator, Sequenced};

/// The bytes that each commit counts against the in-flight budget in addition to its batches.
const PROPOSAL_OVERHEAD_BYTES: usize = 512;

/// Orders the commits of a shard. Every change of durable state goes through
/// [`propose`](Self::propose) or one of its variants. Clones share one sequencer.
///
/// Once the sequencer is [closed](Self::close), its methods fail with [`Error::ShuttingDown`].
#[derive(Clone)]
pub struct Sequencer {
    /// The state behind the sequencer's lock; `None` once the sequencer is closed.
    state: Arc<Mutex<Option<SequencerState>>>,
    /// The budget for commits in flight, with one permit per byte.
    bytes: Arc<Semaphore>,
    /// A separate in-flight budget for the commits of modules, whose outputs would otherwise starve
    /// producers.
    module_bytes: Arc<Semaphore>,
}

impl Sequencer {
    /// Creates a sequencer that continues after the last entry that `validator` has recovered.
    pub fn new(
        validator: CommitValidator,
        journal: Box<dyn LogWriter>,
        views: &Arc<Views>,
        waiting_topics: &Arc<WaitingTopics>,
        epoch: Epoch,
        clock: Clock,
    ) -> Self {
        let state = SequencerState {
            held: Arc::new(HeldRejections::new(validator.last_csn())),
            capacity: Capacity::new(Arc::clone(views.log())),
            validator,
            journal,
            views: Arc::clone(views),
            waiting_topics: Arc::clone(waiting_topics),
            epoch,
            clock,
            reservations_changed: watch::Sender::new(()),
            bytes_since_checkpoint: 0,
        };
        let bytes = Arc::new(Semaphore::new(PROPOSALS_BYTES_MAX));
        let module_bytes = Arc::new(Semaphore::new(MODULES_BYTES_MAX));
        Self { state: Arc::new(Mutex::new(Some(state))), bytes, module_bytes }
    }

    /// Runs `work` under the sequencer's lock. Fails if the sequencer is closed.
    fn with_state<T>(&self, work: impl FnOnce(&mut SequencerState) -> T) -> Result<T, Error> {
        let mut state = self.state.lock();
        state.as_mut().map(work).ok_or(Error::ShuttingDown)
    }

    /// Reserves in-flight budget for a commit whose batches have up to `batch_bytes`. Waits while
    /// too many bytes are in flight: this is the broker's backpressure.
    pub async fn reserve(&self, batch_bytes: usize) -> Result<CommitPermit, Error> {
        reserve(&self.bytes, permits_for(batch_bytes, PROPOSALS_BYTES_MAX)).await
    }

    /// Proposes a commit with a permit from [`reserve`](Self::reserve), and releases the part of
    /// the permit that the commit does not need.
    ///
    /// Returns as soon as the commit is sequenced or rejected; the handle resolves to its outcome.
    /// Waits first if one of the commit's partitions is reserved for [deferred] copies.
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

        let mut waiter = None;
        loop {
            let mut wakeup = {
                let mut state = self.state.lock();
                let state = state.as_mut().ok_or(Error::ShuttingDown)?;
                let Some(wakeup) = state.must_wait(&proposal, &mut waiter) else {
                    return Ok(self.sequence(state, proposal, permit));
                };
                // Deferred copies pause on a full disk, so the wait might never end.
                if !state.journal.disk_level().admits(CommitClass::Produce) {
                    return Ok(CommitHandle::rejected(Rejection::DiskFull));
                }
                wakeup
            };

            // Give up the permit during the wait: the deferred copies need permits, and so do the
            // writers of other partitions.
            let budget = Arc::clone(permit.semaphore());
            drop(permit);
            // A closed channel is also a reason to check again.
            let _ = wakeup.changed().await;
            permit = reserve(&budget, needed).await?.0;
        }
    }

    /// Like [`propose_in`](Self::propose_in), but synchronous. The commit must append only to
    /// internal topics and end no transaction, so that it never has to wait for deferred copies.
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
            Ok(proposal) => self.with_state(|state| {
                let must_wait = state.must_wait(&proposal, &mut None).is_some();
                assert!(!must_wait, "internal topics get no copies");
                self.sequence(state, proposal, permit)
            }),
            Err(rejection) => Ok(CommitHandle::rejected(rejection)),
        }
    }

    /// Sequences or rejects a proposal that does not have to wait, and returns the handle for its
    /// outcome. If the commit has deferred copies, starts the task that writes them, and the handle
    /// resolves only after the last copy.
    fn sequence(
        &self,
        state: &mut SequencerState,
        proposal: Proposal,
        permit: OwnedSemaphorePermit,
    ) -> CommitHandle {
        let (reply, mut handle) = CommitHandle::new();
        let Some(plan_batches) = state.propose(proposal, reply, permit) else {
            handle.is_rejected = true;
            return handle;
        };
        if plan_batches.is_empty() {
            return handle;
        }

        // The task decodes the plan as recovery would, outside the lock.
        let decode = move || {
            let plan = CopyPlan::decode_all(&plan_batches).ok().and_then(|mut plans| plans.pop());
            plan.expect("the commit has encoded one plan")
        };
        let (proposer, finished) = CommitHandle::new();
        self.write_copies(decode, Some(PendingReply { plan_commit: handle, proposer }));
        finished
    }

    /// Spawns the task that writes the [deferred] copies of a plan. `plan` runs on a blocking
    /// thread. `reply` is `None` for a recovered plan, for which no proposer waits.
    pub(crate) fn write_copies(
        &self,
        plan: impl FnOnce() -> CopyPlan + Send + 'static,
        reply: Option<PendingReply>,
    ) {
        CopyWriter { state: Arc::downgrade(&self.state), bytes: Arc::clone(&self.bytes), reply }
            .spawn(plan);
    }

    /// Waits for room in the in-flight budget, and then proposes a commit. The handle resolves to
    /// the commit's outcome.
    pub async fn propose(&self, commit: Commit) -> Result<CommitHandle, Error> {
        self.propose_in(self.reserve(commit.batch_bytes()).await?, commit).await
    }

    /// Like [`propose`](Self::propose), for the commit of a module's run, which uses the separate
    /// in-flight budget of modules.
    pub async fn propose_for_module(&self, commit: Commit) -> Result<CommitHandle, Error> {
        let permits = permits_for(commit.batch_bytes(), MODULES_BYTES_MAX);
        self.propose_in(reserve(&self.module_bytes, permits).await?, commit).await
    }

    /// Tells the journal that a proposer is waiting for the entries in flight, and has had more to
    /// commit for the duration `lasted`. A log that delays writes in order to combine them can then
    /// write sooner. See [`LogWriter::report_backlog`].
    pub fn report_backlog(&self, lasted: Duration) {
        // A closed journal has no pending entries.
        let _ = self.with_state(|state| state.journal.report_backlog(lasted));
    }

    /// Registers an idempotent producer, and waits until the registration is durable. Returns the
    /// outcome of that commit, and the producer's ID and epoch unless the commit was rejected.
    pub async fn register(
        &self,
        registrant: Registrant,
    ) -> Result<(Outcome, Option<ProducerIdentity>), Error> {
        let (reply, handle) = CommitHandle::new();
        let identity = self.with_state(|state| state.register(registrant, reply))?;
        Ok((handle.await, identity))
    }

    /// Returns how many more bytes a partition accepts before it is full; `u64::MAX` if it has no
    /// such limit.
    ///
    /// The inner error is the rejection that an append would get now, because the partition or a
    /// queue on it is full.
    pub fn room(&self, partition: PartitionId) -> Result<Result<u64, Rejection>, Error> {
        self.with_state(|state| {
            state.check_queue_room(partition)?;
            state.capacity.room(state.validator.catalog(), &state.waiting_topics, partition)
        })
    }

    /// Returns the size in bytes of a forwarding queue, which buffers the records for a partition
    /// of another shard. The size includes forwarded batches that are not removed yet and, if the
    /// topic rejects records at a size limit, the batches in flight.
    pub fn queued_bytes(&self, queue: PartitionId) -> Result<u64, Error> {
        self.with_state(|state| state.capacity.bytes(queue))
    }

    /// Returns the topics that the producer with this registered name has written to.
    pub fn topics_of_producer(&self, name: &ProducerName) -> Result<BTreeSet<TopicId>, Error> {
        self.with_state(|state| state.validator.producers().topics(name))
    }

    /// Returns the IDs of the producers that have written to a topic and have not expired at
    /// `time`. Scans all producers.
    pub fn producers_of_topic(&self, topic: TopicId, time: Timestamp) -> Result<Vec<u64>, Error> {
        self.with_state(|state| state.validator.producers().in_topic(topic, time))
    }

    /// Returns the producers that have written to a partition and have not expired at `time`, by
    /// ID. Scans all producers.
    pub fn producers_of(
        &self,
        partition: PartitionId,
        time: Timestamp,
    ) -> Result<BTreeMap<u64, ActiveProducer>, Error> {
        self.with_state(|state| state.validator.producers().in_partition(partition, time))
    }

    /// Writes a producer checkpoint, which saves the changed producers to `_producers`, and waits
    /// until it is durable. It is written even if no producer has ever registered, since a
    /// cluster's backups and full passes wait for it.
    pub async fn checkpoint(&self) -> Result<Outcome, Error> {
        let (reply, handle) = CommitHandle::new();
        self.with_state(|state| state.checkpoint(reply))?;
        Ok(handle.await)
    }

    /// Resets the time of new entries to the clock's time, even if earlier entries are ahead of the
    /// clock. Waits until the entry that records the correction is durable.
    pub(crate) async fn correct_time(&self) -> Result<Outcome, Error> {
        let (reply, handle) = CommitHandle::new();
        self.with_state(|state| state.correct_time(reply))?;
        Ok(handle.await)
    }

    /// Waits until every commit that was proposed so far is durable and in the views, or the journal has failed.
    /// Returns at once if the sequencer is closed.
    pub async fn wait_for_proposed(&self) {
        let barrier = self.with_state(|state| state.held.barrier(state.validator.last_csn()));
        if let Ok(barrier) = barrier {
            // It resolves when its sender is dropped.
            let _ = barrier.await;
        }
    }

    /// Stops accepting proposals, and closes the journal once all earlier ones are durable.
    pub async fn close(&self) -> Result<(), Error> {
        self.bytes.close();
        self.module_bytes.close();
        let state = self.state.lock().take();
        let Some(SequencerState { journal, .. }) = state else { return Ok(()) };
        // The journal passes on the panic of its writer.
        let closing = logmill_task::blocking(|| journal.close());
        logmill_task::catch("writer", closing).await??.map_err(Error::Log)
    }
}

/// Waits for `permits` bytes of the in-flight budget `bytes`. Fails if the sequencer is closed.
async fn reserve(bytes: &Arc<Semaphore>, permits: u32) -> Result<CommitPermit, Error> {
    let permit = Arc::clone(bytes).acquire_many_owned(permits).await;
    permit.map(CommitPermit).map_err(|_| Error::ShuttingDown)
}

/// A reservation of bytes in the sequencer's budget for commits in flight. It is released when its
/// commit has an outcome, or when it is dropped unused.
pub struct CommitPermit(OwnedSemaphorePermit);

impl CommitPermit {
    /// Releases the reserved bytes that `commit` does not need, and returns the rest.
    fn shrink_to(mut self, commit: &Commit) -> OwnedSemaphorePermit {
        let needed = permits_for(commit.batch_bytes(), PROPOSALS_BYTES_MAX) as usize;
        drop(self.0.split(self.0.num_permits().saturating_sub(needed)));
        self.0
    }
}

/// Returns the bytes that a commit takes from an in-flight budget of `total` bytes. A commit that
/// exceeds the budget takes all of it, and so is in flight alone.
fn permits_for(batch_bytes: usize, total: usize) -> u32 {
    let bytes = (batch_bytes + PROPOSAL_OVERHEAD_BYTES).min(total);
    u32::try_from(bytes).expect("a budget is less than 4 GiB")
}

/// The sequencer's state, guarded by its lock.
struct SequencerState {
    validator: CommitValidator,
    /// The log's writer, which makes sequenced entries durable in their order.
    journal: Box<dyn LogWriter>,
    views: Arc<Views>,
    /// The epoch that the shard got when it was opened, which each [`Committed`] reports.
    epoch: Epoch,
    clock: Clock,
    held: Arc<HeldRejections>,
    /// The size limits of partitions whose topics reject records when they are full.
    capacity: Capacity,
    waiting_topics: Arc<WaitingTopics>,
    /// Wakes the commits that wait for a partition which is reserved for deferred copies, so that
    /// they check again.
    reservations_changed: watch::Sender<()>,
    /// The bytes of batches that were sequenced since the last producer checkpoint.
    bytes_since_checkpoint: usize,
}

impl SequencerState {
    /// Validates a proposal, and passes its entry to the journal. `reply` gets the outcome later.
    ///
    /// Returns `None` if the commit is rejected. Otherwise returns the entry's batches for
    /// `_copies`, which encode its plan of deferred copies; most commits have none.
    fn propose(
        &mut self,
        proposal: Proposal,
        reply: OutcomeSender,
        permit: OwnedSemaphorePermit,
    ) -> Option<Vec<StoredBatch>> {
        // A Kafka producer keeps using an ID that has expired here, or that another shard issued.
        // Registering it under the same lock keeps its pipelined batches in order. If the
        // registration fails, so does the commit.
        if let Some(id) = self.validator.unknown_kafka_producer(&proposal.commit, &self.clock) {
            self.register(Registrant::Forgotten(id), CommitHandle::new().0);
        }
        self.save_keys(self.validator.windows_to_save_before(&proposal));

        let depends_on = self.validator.last_csn();
        let plan_batches = match self.validate(proposal) {
            Ok(sequenced) => {
                let batches = sequenced.entry.appends.iter();
                let plan_batches = batches.filter(|stored| stored.partition == PartitionId::COPIES);
                let plan_batches = plan_batches.cloned().collect();
                self.append_and_save_keys(sequenced, reply, permit);
                Some(plan_batches)
            }
            // This rejection is not held back: it depends on no entry, and earlier entries may be
            // waiting for space themselves.
            Err(Rejection::DiskFull) => {
                let _ = reply.send(Outcome::Rejected(Rejection::DiskFull));
                None
            }
            Err(rejection) => {
                self.held.hold(depends_on, rejection, reply);
                None
            }
        };

        if self.is_checkpoint_due() {
            self.checkpoint(CommitHandle::new().0);
        }
        plan_batches
    }

    /// Checks that there is space for a proposal, and then lets the validator sequence it.
    fn validate(&mut self, mut proposal: Proposal) -> Result<Sequenced, Rejection> {
        let Err(full) = self.check_space(&mut proposal.commit) else {
            return self.validator.validate(proposal, self.clock.now());
        };
        // A resent batch needs no space, so its producer still learns that it was stored.
        match self.validator.check_producers(&proposal.commit, self.clock.now()) {
            Err(duplicate @ Rejection::Duplicate(_)) => Err(duplicate),
            _ => Err(full),
        }
    }

    /// Whether the log has grown enough for another producer checkpoint. A large checkpoint needs
    /// more growth, so that checkpoints stay a small part of all writes.
    fn is_checkpoint_due(&self) -> bool {
        let for_its_size = self.validator.producers.changed_bytes().saturating_mul(CHECKPOINT_PART);
        self.bytes_since_checkpoint >= CHECKPOINT_LOG_BYTES.max(for_its_size)
            && !self.validator.is_producers_topic_empty()
    }

    /// Passes an entry to the journal, followed by entries that save the idempotency keys of each
    /// window for which a save is now due.
    fn append_and_save_keys(
        &mut self,
        sequenced: Sequenced,
        reply: OutcomeSender,
        permit: OwnedSemaphorePermit,
    ) {
        let due = self.validator.windows_to_save_after(&sequenced.entry);
        self.append(sequenced, reply, Some(permit));
        self.save_keys(due);
    }

    /// Appends the unsaved idempotency keys of these windows to `_keys`. Does so even if the disk
    /// is full, since retention cannot free space before the keys are saved.
    fn save_keys(&mut self, windows: Vec<Arc<KeyWindow>>) {
        if windows.is_empty() {
            return;
        }
        for sequenced in self.validator.save_keys(windows, self.clock.now()) {
            self.append(sequenced, CommitHandle::new().0, None);
        }
    }

    /// Checks that the disk, the commit's partitions and the bounded queues on them have room for a
    /// commit. Flags the appends that are to be omitted because their queue is full.
    fn check_space(&self, commit: &mut Commit) -> Result<(), Rejection> {
        if !self.journal.disk_level().admits(commit.class) {
            return Err(Rejection::DiskFull);
        }
        self.capacity.check(self.validator.catalog(), &self.waiting_topics, commit)?;
        self.limit_queues(&mut commit.appends)
    }

    /// Sequences the registration of a producer, whose outcome goes to `reply`. Returns the
    /// producer's ID and epoch; `None` if the registration is rejected.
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

    /// Sequences an entry that resets the time of entries to the clock's time.
    fn correct_time(&mut self, reply: OutcomeSender) {
        let sequenced = self.validator.correct_time(self.clock.now());
        self.append(sequenced, reply, None);
    }

    /// Appends a producer checkpoint, in as many entries as it needs. `reply` gets the outcome of
    /// the last one. Does so even if the disk is full, since the log's cleaner needs the checkpoint
    /// to free space.
    fn checkpoint(&mut self, reply: OutcomeSender) {
        self.bytes_since_checkpoint = 0;
        loop {
            match self.validator.checkpoint(self.clock.now()) {
                Ok(CheckpointPart { sequenced, is_last: true }) => {
                    return self.append(sequenced, reply, None);
                }
                Ok(CheckpointPart { sequenced, is_last: false }) => {
                    self.append(sequenced, CommitHandle::new().0, None);
                }
                Err(rejection) => {
                    let depends_on = self.validator.last_csn();
                    return self.held.hold(depends_on, rejection, reply);
                }
            }
        }
    }

    /// Passes a sequenced entry to the journal. Once the entry is durable, the views apply it,
    /// `permit` is released and `reply` gets the outcome.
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
        self.bytes_since_checkpoint += entry.appends.iter().map(StoredBatch::bytes).sum::<usize>();

        // The new end of each partition, for the readers that wait for records.
        let ends: Vec<(PartitionId, Offset)> = entry
            .appends
            .chunk_by(|stored, next| stored.partition == next.partition)
            .filter_map(<[_]>::last)
            .map(|stored| (stored.partition, stored.envelope.end_offset()))
            .collect();
        self.views.announce(&internal);

        let views = Arc::clone(&self.views);
        let held = Arc::clone(&self.held);
        let in_flight = self.capacity.track(self.validator.catalog(), &entry);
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
            drop((in_flight, permit));
            // The proposer may have stopped waiting.
            let _ = reply.send(outcome);
        });
        // A stopped journal runs the completion with `Unknown`, or drops it, which has the same
        // effect.
        let _ = self.journal.append(entry, completion);
    }
}

/// Holds back each rejection until the entries that it was checked against are durable. If it were
/// reported earlier, a power failure could undo its cause.
struct HeldRejections(Mutex<Held>);

/// The state of [`HeldRejections`], guarded by its lock.
struct Held {
    /// The CSN of the newest durable entry.
    durable: Csn,
    /// The rejections that are held back, in the order of the entries that they depend on.
    waiting: VecDeque<HeldRejection>,
    /// The callers of [`Sequencer::wait_for_proposed`], each with the CSN that it waits for.
    /// Dropping a sender wakes its caller.
    barriers: Vec<(Csn, oneshot::Sender<()>)>,
    /// Whether the journal has failed, so that no further entry will become durable.
    failed: bool,
}

/// A rejection that is not reported yet.
struct HeldRejection {
    /// The newest entry that was sequenced when the commit was rejected.
    depends_on: Csn,
    rejection: Rejection,
    reply: OutcomeSender,
}

impl HeldRejections {
    /// Starts with all entries up to `durable` being durable.
    fn new(durable: Csn) -> Self {
        Self(Mutex::new(Held {
            durable,
            waiting: VecDeque::new(),
            barriers: Vec::new(),
            failed: false,
        }))
    }

    /// Sends `rejection` to `reply` once the entry `depends_on` is durable. If the journal fails
    /// first, sends [`Outcome::Unknown`] instead.
    fn hold(&self, depends_on: Csn, rejection: Rejection, reply: OutcomeSender) {
        let mut held = self.0.lock();
        if depends_on <= held.durable {
            let _ = reply.send(Outcome::Rejected(rejection));
        } else if held.failed {
            let _ = reply.send(Outcome::Unknown);
        } else {
            held.waiting.push_back(HeldRejection { depends_on, rejection, reply });
        }
    }

    /// Returns a channel that closes once `entry` is durable or the journal has failed.
    fn barrier(&self, entry: Csn) -> oneshot::Receiver<()> {
        let (sender, receiver) = oneshot::channel();
        let mut held = self.0.lock();
        if entry > held.durable && !held.failed {
            held.barriers.push((entry, sender));
        }
        receiver
    }

    /// Records that all entries up to `durable` are durable, and reports the rejections that depend
    /// only on them.
    fn release(&self, durable: Csn) {
        let mut held = self.0.lock();
        held.durable = durable;
        held.barriers.retain(|(entry, _)| *entry > durable);
        while let Some(HeldRejection { rejection, reply, .. }) =
            held.waiting.pop_front_if(|oldest| oldest.depends_on <= durable)
        {
            let _ = reply.send(Outcome::Rejected(rejection));
        }
    }

    /// Reports an unknown outcome for all held rejections. Called when the journal has failed, so
    /// that the entries which they depend on may never be durable.
    fn abandon(&self) {
        let mut held = self.0.lock();
        held.failed = true;
        held.barriers.clear();
        for HeldRejection { reply, .. } in held.waiting.drain(..) {
            let _ = reply.send(Outcome::Unknown);
        }
    }
}

#[cfg(test)]
mod tests;
