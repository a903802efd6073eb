//! Sessions: long-lived consumers of a queue, which a client's connection holds. A session's leases
//! have no timeout; they last until they are settled or the session ends.
//!
//! A session's *credit* is the number of records that it may have received and not yet settled,
//! like a prefetch count in AMQP. Free credit also keeps records from expiring: a record whose TTL
//! is over is still delivered if a consumer had free credit for it when it arrived.

use std::time::Duration;

use logmill_catalog::planner::Maintenance;
use logmill_catalog::planner::declarations::require_connection;
use logmill_model::{ChunkSet, DeploymentName, DeploymentSpec, LaneId, Offset};
use logmill_runtime::queues::credit::PartitionEnds;
use logmill_runtime::queues::sessions::{SessionRole, Sessions};
use logmill_runtime::queues::{RetryPosition, SettleOutcome, Settling};
use logmill_runtime::rules::wait::FormatReason;
use logmill_state::seed::random_bytes;
use logmill_wire::{Disposition, LeaseId, QueuePoll};
use tokio::sync::{Mutex, watch};
use tokio::time::{Instant, timeout_at};

use super::{Polled, Queues, check};
use crate::limits::QUEUE_FREE_CREDIT_MAX;
use crate::{CatalogError, Error, OwnerConnection, Principal, RuntimeError, StateError};

/// The limit on the records that a session has received and not yet settled. The default allows
/// none.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Credit {
    /// The maximum number of unsettled records.
    pub records: u32,
}

/// A consumer of a queue. Its leases end when it is dropped, or when its shard restarts or fails over.
/// That counts as a failed attempt, and the records are redelivered without backoff.
pub struct Session {
    queues: Queues,
    /// The name of the queue.
    name: DeploymentName,
    worker: String,
    /// The session's ID. It is random, so that it does not recur after a restart or a restore.
    id: u64,
    /// The set of all sessions of the queue, in which this one is registered.
    sessions: Sessions,
    /// The session's credit and the leases that use it. A receive watches this to wait for free
    /// credit.
    unsettled: watch::Sender<Unsettled>,
    /// Held during a receive, so that two receives cannot spend the same credit.
    receiving: Mutex<()>,
    /// How the session's settlements are applied.
    settling: parking_lot::Mutex<Settling>,
}

/// Identifies a lease by its lane, its record's offset and its number.
type LeaseKey = (LaneId, Offset, u64);

fn lease_key(id: &LeaseId) -> LeaseKey {
    (id.lane, id.offset, id.lease)
}

/// A session's credit, and the leases that count against it.
#[derive(Default)]
struct Unsettled {
    /// The latest credit of the session.
    credit: Credit,
    leases: ChunkSet<LeaseKey>,
    /// The leases that the client is about to settle, as it has
    /// [announced](Session::announce_settlements). Their credit already keeps records from
    /// expiring, but cannot be spent yet.
    announced: ChunkSet<LeaseKey>,
}

impl Unsettled {
    fn insert(&mut self, id: &LeaseId) {
        self.leases.insert(lease_key(id), ());
    }

    /// Forgets a lease, and returns whether it was using credit.
    fn remove(&mut self, id: &LeaseId) -> bool {
        self.announced.remove(&lease_key(id));
        self.leases.remove(&lease_key(id)).is_some()
    }

    /// Returns the number of further records that the session's credit keeps from expiring. Leases
    /// that the client has announced it will settle count as free credit.
    fn free_records(&self) -> u32 {
        let announced = u32::try_from(self.announced.len()).unwrap_or(u32::MAX);
        let records = self.credit.records.min(QUEUE_FREE_CREDIT_MAX).saturating_add(announced);
        self.remaining(Credit { records }).map_or(0, |free| free.records)
    }

    /// Returns the part of `credit` that the unsettled leases leave unused, or `None` if it allows
    /// no further record.
    fn remaining(&self, credit: Credit) -> Option<Credit> {
        let records = credit.records.saturating_sub(u32::try_from(self.leases.len()).ok()?);
        (records > 0).then_some(Credit { records })
    }
}

impl Queues {
    /// Opens a session on a queue for the worker named `worker`, which must have 1 to 128 bytes.
    ///
    /// While an exclusive session is open, the queue rejects other consumers and leases nothing to
    /// polls. If a connection owns the queue, `connection` must be that one.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`CatalogError::NotAQueue`]; [`Error::QueueRejected`]
    /// if the queue is spread over shards; [`CatalogError::QueueLocked`] if another connection owns
    /// it; [`RuntimeError::ConsumerConflict`] if exclusivity conflicts with its other consumers.
    pub async fn open_session(
        &self,
        name: &DeploymentName,
        worker: String,
        role: SessionRole,
        connection: Option<&OwnerConnection>,
    ) -> Result<Session, Error> {
        check(&QueuePoll { worker: Some(worker.clone()), ..QueuePoll::new(name.clone()) })?;
        self.require_one_shard(name)?;
        let sessions = self.queue(name).await?.sessions.clone();
        require_connection(&self.db.views.catalog(), name, connection.map(OwnerConnection::id))?;
        if role == SessionRole::Exclusive && self.has_single_consumer(name) {
            let why =
                format!("queue {name} has a single active consumer, so none can be exclusive");
            return Err(RuntimeError::ConsumerConflict(why).into());
        }

        let id = u64::from_be_bytes(random_bytes()?);
        sessions.open(name, id, role, self.partition_ends(name))?;
        let session = Session {
            queues: self.clone(),
            name: name.clone(),
            worker,
            id,
            sessions,
            unsettled: watch::Sender::new(Unsettled::default()),
            receiving: Mutex::new(()),
            settling: parking_lot::Mutex::default(),
        };
        if role != SessionRole::Passive {
            Box::pin(self.note_first_session(&session)).await?;
        }
        Ok(session)
    }

    /// Registers a client's connection as a possible owner of queues in this shard. The queues that
    /// it owns are deleted when the returned handle is dropped.
    ///
    /// # Errors
    /// [`StateError::Io`] if no random ID is available.
    pub fn new_owner_connection(&self) -> Result<OwnerConnection, Error> {
        Ok(self.supervisor.connections.add()?)
    }

    /// Notes that an auto-delete queue has had a session, so that it is deleted when its last one
    /// closes. For a queue that does not survive a restart, this is stored in the catalog, so that
    /// the queue also ends after a crash.
    async fn note_first_session(&self, session: &Session) -> Result<(), Error> {
        let name = &session.name;
        let catalog = self.db.views.catalog();
        session.check_queue()?;
        let record = catalog.existing(name)?;
        let lifetime =
            catalog.settings(name).map(DeploymentSpec::queue_lifetime).unwrap_or_default();
        if lifetime.auto_delete {
            session.sessions.note_consumer();
            if !lifetime.survives_restart && !record.had_session {
                self.executor.maintain(name, Maintenance::NoteSession(record.id)).await?;
            }
        }
        session.check_queue()
    }

    /// Returns whether a queue delivers to only one of its sessions at a time.
    fn has_single_consumer(&self, name: &DeploymentName) -> bool {
        let catalog = self.db.views.catalog();
        let queue = catalog.settings(name).and_then(DeploymentSpec::queue);
        queue.is_some_and(|queue| queue.single_active_consumer)
    }

    /// Returns the end of the readable records in each of this shard's partitions of a queue's
    /// sources.
    fn partition_ends(&self, name: &DeploymentName) -> PartitionEnds {
        let catalog = self.db.views.catalog();
        let sources =
            catalog.active_version(name).into_iter().flat_map(|active| &active.settings.on);
        let topics = sources.filter_map(|source| catalog.topic(source));
        let partitions = topics.flat_map(|topic| topic.local_partitions());
        partitions.map(|id| (id, self.db.views.stable_end(id))).collect()
    }

    /// Rejects a queue that is spread over several shards, since such a queue cannot have sessions.
    fn require_one_shard(&self, name: &DeploymentName) -> Result<(), Error> {
        if self.db.views.catalog().deployment(name).is_some_and(|queue| queue.shards.len() > 1) {
            return Err(Error::QueueRejected(format!(
                "queue {name} is spread over shards, and cannot have sessions; poll it instead"
            )));
        }
        Ok(())
    }
}

impl Session {
    /// Leases records from one partition: as many as `credit` allows, but at most 256 and 1 MiB.
    /// Waits for credit and for a record for up to `wait_ms`, which must not exceed 30 seconds, and
    /// returns no records after that. Cancel safe: the records of a canceled call return to the
    /// queue.
    ///
    /// Retries come first, by offset, unless they went to the [back](RetryPosition::Back). On a
    /// queue with one partition, the waiting sessions get records round-robin. On a queue with a
    /// single active consumer, only the oldest session gets any.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`] once the queue is deleted; [`Error::QueueRejected`];
    /// [`CatalogError::Forbidden`]; [`StateError::ShuttingDown`].
    pub async fn receive(
        &self,
        principal: &Principal,
        credit: Credit,
        wait_ms: u64,
    ) -> Result<Polled, Error> {
        let worker = Some(self.worker.clone());
        let mut poll = QueuePoll { wait_ms, worker, ..QueuePoll::new(self.name.clone()) };
        check(&poll)?;
        self.check_queue()?;
        self.sessions.touch(self.queues.db.clock.now());

        let until = Instant::now() + Duration::from_millis(wait_ms);
        let ready = async {
            if self.queues.has_single_consumer(&self.name) {
                self.sessions.wait_until_oldest(self.id).await;
            }
            self.set_credit(credit);
            let receiving = self.receiving.lock().await;
            let mut unsettled = self.unsettled.subscribe();
            // The session keeps the channel open.
            let _ = unsettled.wait_for(|unsettled| unsettled.remaining(credit).is_some()).await;
            receiving
        };
        let ready = tokio::select! {
            biased;
            () = self.deleted() => return Err(CatalogError::UnknownDeployment(self.name.clone()).into()),
            ready = timeout_at(until, ready) => ready,
        };
        let remaining = self.unsettled.borrow().remaining(credit);
        let (Ok(_receiving), Some(remaining)) = (ready, remaining) else {
            return Ok(Polled::default());
        };

        poll.max = remaining.records;
        poll.bytes_max = QueuePoll::BYTES_MAX;
        let leased = self.queues.lease_records(principal, &poll, Some(self), until).await?;
        let Some(polled) = leased else {
            if self.queues.supervisor.stopping.is_canceled() {
                return Err(StateError::ShuttingDown.into());
            }
            return Ok(Polled::default());
        };
        self.update(|unsettled| {
            for (id, _) in &polled.records {
                unsettled.insert(id);
            }
        });
        Ok(polled)
    }

    /// Settles up to 1,000 leases, and returns their outcomes once they are durable. The leases'
    /// credit is freed at once, and taken again for a settlement that fails. A lease that an
    /// operator has ended uses credit until the session settles it.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`]; [`Error::QueueRejected`], also for
    /// [`Disposition::Extend`]. Nothing has changed then.
    pub async fn settle(
        &self,
        answers: Vec<(LeaseId, Disposition)>,
        format: FormatReason<'_>,
    ) -> Result<Vec<logmill_wire::SettleOutcome>, Error> {
        if answers.iter().any(|(_, answer)| matches!(answer, Disposition::Extend { .. })) {
            let why = "the leases of a session have no timeout, and cannot be extended";
            return Err(Error::QueueRejected(why.to_owned()));
        }
        let poll = QueuePoll { answers, ..QueuePoll::new(self.name.clone()) };
        check(&poll)?;
        self.check_queue()?;

        let settling = *self.settling.lock();
        let submitted = self.queues.submit(&self.name, &poll.answers, settling).await?;
        // Free the credit now, so that the next receive can share the commit but cannot overtake a
        // retry.
        let mut freed = Vec::new();
        self.update(|unsettled| {
            freed.extend(poll.answers.iter().map(|(id, _)| unsettled.remove(id)));
        });

        let outcomes = submitted.await;
        for (index, (id, _)) in poll.answers.iter().enumerate() {
            if freed[index] && matches!(outcomes[index], SettleOutcome::Failed(_)) {
                self.update(|unsettled| unsettled.insert(id));
            }
        }
        Ok(outcomes.iter().map(|outcome| outcome.to_wire(format)).collect())
    }

    /// Sets the session's credit until the next [receive](Self::receive), which also sets it.
    ///
    /// A record does not expire before its first delivery if a consumer had free credit for it when
    /// it became readable. So a consumer that stops receiving must withdraw its credit.
    pub fn set_credit(&self, credit: Credit) {
        self.update(|unsettled| unsettled.credit = credit);
    }

    /// Announces that these leases are about to be [settled](Self::settle). From now on, their
    /// credit keeps records from expiring, although it can be spent only after the settlement.
    pub fn announce_settlements(&self, leases: impl Iterator<Item = LeaseId>) {
        self.update(|unsettled| {
            for key in leases.map(|id| lease_key(&id)) {
                if unsettled.leases.get(&key).is_some() {
                    unsettled.announced.insert(key, ());
                }
            }
        });
    }

    /// Applies `change` to the session's credit or leases, and reports any change of the free
    /// credit to the queue's lanes.
    fn update(&self, change: impl FnOnce(&mut Unsettled)) {
        self.unsettled.send_modify(|unsettled| {
            let before = unsettled.free_records();
            change(unsettled);
            let free = unsettled.free_records();
            if free != before {
                let ends = self.queues.partition_ends(&self.name);
                self.sessions.set_free_credit(self.id, free, ends);
            }
        });
    }

    /// Sets where in the queue the session's later [retries](Disposition::Retry) go. The records
    /// that the session still holds when it ends always return to the front.
    pub fn set_retry_position(&self, position: RetryPosition) {
        self.settling.lock().position = position;
    }

    /// Notes that the session's worker is gone. Later [retries](Disposition::Retry) then return their
    /// records as the end of the session would: to the front, and counted like expired leases.
    pub fn abandon(&self) {
        *self.settling.lock() = Settling { is_abandoning: true, ..Settling::default() };
    }

    /// Returns the number of the session's leases that use credit.
    #[must_use]
    pub fn unsettled_count(&self) -> usize {
        self.unsettled.borrow().leases.len()
    }

    /// Makes the session [passive](SessionRole::Passive), so that it no longer counts as a consumer
    /// of the queue. It keeps its leases.
    pub fn make_passive(&self) {
        self.sessions.touch(self.queues.db.clock.now());
        self.sessions.make_passive(self.id);
        self.queues.supervisor.connections.released.notify_one();
    }

    /// Waits until the session's queue is deleted. A queue that is later created under the same
    /// name is a different queue.
    pub async fn deleted(&self) {
        self.sessions.deleted().await;
    }

    pub(super) fn id(&self) -> u64 {
        self.id
    }

    /// Checks that the session's queue has not been deleted, and is not spread over shards.
    pub(super) fn check_queue(&self) -> Result<(), Error> {
        if self.sessions.is_deleted() {
            return Err(CatalogError::UnknownDeployment(self.name.clone()).into());
        }
        self.queues.require_one_shard(&self.name)
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        self.sessions.touch(self.queues.db.clock.now());
        self.sessions.close(self.id);
        self.queues.supervisor.connections.released.notify_one();
    }
}
