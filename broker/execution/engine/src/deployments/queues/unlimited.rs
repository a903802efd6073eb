//! Lists and changes the [unlimited leases](logmill_model::QueueSpec::unlimited_leases) of a queue
//! that reads one partition.
//!
//! Such a lease has no timeout: a worker holds the record until it is acknowledged or transferred
//! to another worker. Leases are addressed by their records' offsets.

use std::ops::RangeBounds;

use logmill_model::{DeploymentId, DeploymentName, Offset, Right, Timestamp};
use logmill_runtime::queues::takeover::{JointAck, LeaseAction, LeaseChange};
use logmill_runtime::queues::{QueueRequest, SettleOutcome};
use logmill_runtime::rules::wait::FormatReason;
use logmill_state::commit::JointCommit;
use logmill_state::views::cursors::LaneCursor;
use logmill_wire::QueuePoll;
use tokio::sync::oneshot;

use super::{Queues, check};
use crate::{Error, Principal};

/// A snapshot of a queue's durable position and leases. It is cheap, since it shares memory with
/// the queue.
#[derive(Debug, Clone)]
pub struct LeaseTable {
    /// The queue's ID, which distinguishes it from earlier and later queues of the same name.
    pub queue: DeploymentId,
    cursor: LaneCursor,
}

/// A worker's lease on one record, as listed by a [`LeaseTable`].
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct HeldLease<'a> {
    /// The offset of the leased record.
    pub offset: Offset,
    /// The name of the worker that holds the lease; empty if the worker gave none.
    pub worker: &'a str,
    /// When the worker got the lease.
    pub since: Timestamp,
    /// The number of this delivery attempt of the record, starting at 1.
    pub attempt: u32,
}

impl LeaseTable {
    /// The first offset that the queue has neither delivered nor skipped.
    #[must_use]
    pub fn next(&self) -> Offset {
        self.cursor.record.next
    }

    /// The number of leases.
    #[must_use]
    pub fn count(&self) -> u64 {
        self.cursor.leases.len() as u64
    }

    /// The offset of the last leased record, or `None` if there are no leases.
    #[must_use]
    pub fn last(&self) -> Option<Offset> {
        self.cursor.leases.last()
    }

    /// The leases within a range of offsets, in order.
    pub fn range(
        &self,
        offsets: impl RangeBounds<Offset> + Clone,
    ) -> impl Iterator<Item = HeldLease<'_>> {
        self.cursor.leases.range(offsets).map(|(offset, leased)| HeldLease {
            offset,
            worker: leased.lease.lessee.as_ref().map_or("", |lessee| &lessee.worker),
            since: leased.lease.since,
            attempt: leased.record.next_attempt(),
        })
    }

    /// Iterates over the names of the workers that hold leases, each with its number of leases.
    pub fn workers(&self) -> impl Iterator<Item = (&str, u64)> {
        self.cursor.leases.workers()
    }
}

impl Queues {
    /// Returns a snapshot of a queue's position and leases.
    ///
    /// # Errors
    /// [`CatalogError::UnknownDeployment`](crate::CatalogError::UnknownDeployment);
    /// [`CatalogError::Forbidden`](crate::CatalogError::Forbidden) if `principal` may not consume
    /// the queue's topic; [`Error::QueueRejected`] unless the queue has unlimited leases and reads
    /// one partition.
    pub fn lease_table(
        &self,
        principal: &Principal,
        name: &DeploymentName,
    ) -> Result<LeaseTable, Error> {
        let settings = self.settings(name)?;
        // The name may belong to another tenant's queue by now.
        principal
            .require(Right::Consume, &settings.on)
            .map_err(|_| principal.denial(Right::Consume, &format!("a topic of queue {name}")))?;

        let queue = self.db.views.catalog().existing(name)?.id;
        let is_unlimited = settings.queue().is_some_and(|queue| queue.unlimited_leases);
        match <[_; 1]>::try_from(self.db.views.lanes_of(queue)) {
            Ok([(_, cursor)]) if is_unlimited => Ok(LeaseTable { queue, cursor }),
            _ => Err(Error::QueueRejected(format!(
                "queue {name} must have unlimited leases, and read one partition"
            ))),
        }
    }

    /// Adds the acknowledgments of the records at `offsets` to `joint`, a commit that several
    /// writers share. Returns, for each offset, whether its record is leased.
    ///
    /// The queue serves no other request until that commit is proposed or dropped. To avoid a
    /// deadlock, add each queue once, in the order of their names.
    ///
    /// # Errors
    /// The same as for [`change_leases`](Self::change_leases).
    pub async fn ack_in(
        &self,
        joint: &mut JointCommit,
        principal: &Principal,
        name: &DeploymentName,
        offsets: Vec<Offset>,
    ) -> Result<Vec<bool>, Error> {
        check_count(name, &offsets)?;
        let (leased, were_leased) = oneshot::channel();
        let (part, contributed) = oneshot::channel();
        let request = QueueRequest::JointAck(JointAck { offsets, leased, part });
        self.send_to_lane(principal, name, request).await?;
        let leased = were_leased.await.map_err(|_| restarting(name))?;
        if leased.contains(&true) {
            joint.add(contributed.await.map_err(|_| restarting(name))?);
        }
        Ok(leased)
    }

    /// Authorizes `principal`, and sends a request to the only lane of a queue. If that lane is not
    /// running, the request is dropped, which closes its reply channel.
    async fn send_to_lane(
        &self,
        principal: &Principal,
        name: &DeploymentName,
        request: QueueRequest,
    ) -> Result<(), Error> {
        let running = self.queue(name).await?;
        let id = self.lease_table(principal, name)?.queue;
        if let Some((_, requests)) = running.lanes.iter().find(|(lane, _)| lane.deployment == id) {
            drop(requests.send(request).await);
        }
        Ok(())
    }

    /// Applies `change` to the leases of the records at its offsets. Returns, for each offset,
    /// whether a lease was changed, once that is durable.
    ///
    /// # Errors
    /// Any error of [`lease_table`](Self::lease_table); [`Error::QueueRejected`] for more than
    /// 1,000 offsets, or if the queue cannot commit now.
    pub async fn change_leases(
        &self,
        principal: &Principal,
        name: &DeploymentName,
        change: LeaseChange,
        format: FormatReason<'_>,
    ) -> Result<Vec<bool>, Error> {
        let rejected = |why: &str| Error::QueueRejected(format!("queue {name} {why}"));
        if let LeaseAction::Transfer { worker, .. } = &change.action {
            check(&QueuePoll { worker: Some(worker.clone()), ..QueuePoll::new(name.clone()) })?;
        }
        check_count(name, &change.offsets)?;

        let (reply, replied) = oneshot::channel();
        self.send_to_lane(principal, name, QueueRequest::Change(change, reply)).await?;
        let outcomes = replied.await.map_err(|_| restarting(name))?;
        let changed = outcomes.into_iter().map(|outcome| match outcome {
            SettleOutcome::Done => Ok(true),
            SettleOutcome::LeaseLost => Ok(false),
            SettleOutcome::Failed(why) => {
                Err(rejected(&format!("cannot commit: {}", format(&why))))
            }
        });
        changed.collect()
    }
}

/// Rejects a request that names more `offsets` than a queue changes at once.
fn check_count(name: &DeploymentName, offsets: &[Offset]) -> Result<(), Error> {
    let max = QueuePoll::ANSWERS_MAX;
    if offsets.len() > max {
        return Err(Error::QueueRejected(format!(
            "queue {name} changes at most {max} leases at once"
        )));
    }
    Ok(())
}

/// Returns the error for a request that a lane has dropped because its queue is restarting.
fn restarting(name: &DeploymentName) -> Error {
    Error::QueueRejected(format!("queue {name} is being restarted; try again"))
}
