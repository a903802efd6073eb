//! The part of a lane that modules, queues and webhooks share.
//!
//! A *driver* owns the [`Delivery`] of one partition, which is its cursor with its parked and
//! leased records, and keeps it consistent with the durable cursor. It also serves redrives,
//! reports the status, and waits for events. It never handles a record: a module's lane invokes the
//! module, and a queue's lane leases the record to a worker. A stream module's lane has a driver
//! for each of its partitions, and any other lane has one.

use std::future::pending;
use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use logmill_model::{BudgetKind, DeploymentName, LaneId, Offset};
use logmill_state::budget::{Account, Holder};
use logmill_state::database::Database;
use logmill_state::delivery::Delivery;
use logmill_state::internal::RecordPosition;
use logmill_state::views::cursors::LaneCursor;
use tokio::sync::{mpsc, watch};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::redrive::{Redrive, RedriveInbox, redrive};
use super::source::SourceReader;
use super::spec::LaneSpec;
use super::status::SharedStatus;
use crate::limits::{LANE_RETRY_WAIT, SLEEP_MAX};
use crate::{Error, StateError};

/// A lane's access to one partition: its cursor, its records, and its channels to the supervisor.
pub(crate) struct LaneDriver {
    pub(crate) db: Arc<Database>,
    pub(crate) id: LaneId,
    pub(crate) spec: LaneSpec,
    /// The cursor and the parked and leased records, including the changes that are not durable
    /// yet.
    pub(crate) delivery: Delivery,
    pub(crate) source: SourceReader,
    pub(crate) redrives: RedriveInbox,
    pub(crate) status: SharedStatus,
    /// Canceled when the supervisor stops the lane.
    pub(crate) stop: CancellationToken,
    pub(super) account: DeliveryAccount,
    /// Signals the readable end of the partition. The channel closes when the topic is deleted.
    ends: watch::Receiver<Offset>,
    /// Signals that the wall clock has jumped ahead, so that the lane's timer must be set again.
    clock_gains: watch::Receiver<()>,
}

/// The part of the memory budget that the parked and leased records of one partition use.
pub struct DeliveryAccount {
    account: Account,
    /// The memory of a stream module's due timers and entries that wait behind the lane's parked
    /// records, in bytes.
    pub(super) held_bytes: u64,
}

impl DeliveryAccount {
    pub fn new(db: &Database, deployment: &DeploymentName) -> Self {
        let holder = Holder::Deployment(deployment.clone());
        Self { account: db.account(BudgetKind::Delivery, holder), held_bytes: 0 }
    }

    /// Sets the account to the current memory of `delivery`, and limits its growth to the room that
    /// is left in the budget.
    pub fn charge(&mut self, delivery: &mut Delivery) {
        self.account.set(delivery.memory_bytes() + self.held_bytes);
        delivery.set_room(self.account.room());
    }
}

/// A lane's connections to its supervisor.
pub(crate) struct LaneChannels {
    pub(crate) redrives: mpsc::Receiver<Redrive>,
    pub(crate) status: SharedStatus,
    pub(crate) stop: CancellationToken,
}

/// An event that wakes a lane. The variants are in order of priority.
pub(crate) enum Event<E> {
    /// An event that is specific to the kind of lane.
    Own(E),
    /// A redrive request is ready.
    Redrive,
    /// The supervisor has stopped the lane.
    Stop,
    SourceDeleted,
    /// Records may be available, or the timer has fired or must be set again.
    Due,
}

/// The effect of a redrive request on the lane's [`Delivery`].
pub(crate) enum Redriven {
    /// The redrive's changes, if it had any, are durable.
    Committed,
    /// The commit failed, and the durable state was reloaded.
    Reloaded,
}

impl AsRef<Delivery> for LaneDriver {
    fn as_ref(&self) -> &Delivery {
        &self.delivery
    }
}

impl AsMut<Delivery> for LaneDriver {
    fn as_mut(&mut self) -> &mut Delivery {
        &mut self.delivery
    }
}

impl LaneDriver {
    pub(crate) fn new(
        db: Arc<Database>,
        id: LaneId,
        spec: LaneSpec,
        cursor: &LaneCursor,
        channels: LaneChannels,
    ) -> Self {
        Self {
            account: DeliveryAccount::new(&db, &spec.deployment),
            ends: db.views.watch(id.source),
            clock_gains: db.clock.gains(),
            delivery: Delivery::load(spec.policy.clone(), cursor, db.clock.now()),
            source: SourceReader::new(&db.reader, id.source, spec.reads_lineages),
            redrives: RedriveInbox::new(channels.redrives),
            status: channels.status,
            stop: channels.stop,
            db,
            id,
            spec,
        }
    }

    /// Updates the lane's use of the memory budget, and the room for more parked or leased records.
    /// Call it before each step.
    pub(crate) fn charge(&mut self) {
        self.account.charge(&mut self.delivery);
    }

    /// Returns how long to wait before checking the memory budget again if it has no room for
    /// another parked record, since other lanes may free some. Returns `None` if there is room.
    pub(crate) fn next_room_check(&self) -> Option<Duration> {
        self.delivery.is_at_capacity().then_some(LANE_RETRY_WAIT)
    }

    /// Whether retention has deleted an unsettled record.
    pub(crate) fn is_lost(&self) -> bool {
        self.delivery.low_watermark() < self.source.start()
    }

    /// Whether the partition has an unread record, and the lane has room to park or lease it.
    pub(crate) fn has_new(&self) -> bool {
        self.delivery.has_room() && self.has_unread()
    }

    /// Whether the partition has records from the cursor on.
    pub(crate) fn has_unread(&self) -> bool {
        self.delivery.cursor().next < self.source.end()
    }

    /// Returns the time until the next parked record is due; `None` if none is waiting to become
    /// due.
    pub(crate) fn next_due(&self) -> Option<Duration> {
        let due = self.delivery.next_due()?;
        Some(Duration::from_millis(self.db.clock.now().ms_until(due)))
    }

    /// The position of a parked record's dead letter, if the record was redriven.
    pub(crate) fn dead_letter_of(&self, offset: Offset) -> Option<RecordPosition> {
        self.delivery.parked_record(offset)?.dead_letter()
    }

    /// Discards the uncommitted changes of the cursor, and reloads the state of the last durable
    /// commit.
    pub(crate) fn reload(&mut self) {
        if let Some(cursor) = self.db.views.cursor(self.id) {
            self.delivery = Delivery::load(self.spec.policy.clone(), &cursor, self.db.clock.now());
            self.charge();
        }
    }

    /// Serves the next redrive request. No commit may be in flight. Breaks at shutdown.
    pub(crate) async fn accept_redrive(&mut self) -> ControlFlow<(), Redriven> {
        let Some(Redrive { candidates, reply }) = self.redrives.take() else {
            return Continue(Redriven::Committed);
        };
        let outcomes = redrive(&self.db, self.id, &mut self.delivery, &candidates).await;
        let flow = match &outcomes {
            Ok(_) => Continue(Redriven::Committed),
            Err(Error::State(StateError::Unknown | StateError::ShuttingDown)) => Break(()),
            Err(_) => {
                self.reload();
                Continue(Redriven::Reloaded)
            }
        };
        // A caller that has disconnected learns the outcome when it retries.
        let _ = reply.send(outcomes);
        flow
    }

    /// Waits for the next event: `own` completes, a redrive is requested, the lane is stopped, the
    /// topic is deleted or the `timer` elapses. New records are an event only if the lane
    /// `wants_records` and has room for them.
    pub(crate) async fn next_event<E>(
        &mut self,
        wants_records: bool,
        timer: Option<Duration>,
        own: impl Future<Output = E>,
    ) -> Event<E> {
        let wants_records = wants_records && self.delivery.has_room();
        let next = self.delivery.cursor().next;
        let timer = async {
            match timer {
                Some(time) => drop(timeout(time.min(SLEEP_MAX), self.clock_gains.changed()).await),
                None => pending().await,
            }
        };
        tokio::select! {
            biased;
            event = own => Event::Own(event),
            () = self.redrives.ready() => Event::Redrive,
            () = self.stop.cancelled() => Event::Stop,
            end = self.ends.wait_for(|end| wants_records && *end > next) => match end {
                Ok(_) => Event::Due,
                Err(_) => Event::SourceDeleted,
            },
            () = timer => Event::Due,
        }
    }

    /// Waits until it is time to retry, or the lane is stopped.
    pub(super) async fn wait_to_retry(&self) {
        self.stop.run_until_cancelled(sleep(LANE_RETRY_WAIT)).await;
    }

    /// Rejects all redrives, and waits until the lane is stopped.
    pub(crate) async fn halt(&mut self) {
        self.redrives.close();
        self.stop.cancelled().await;
    }

    pub(crate) fn report_deleted(&self) {
        self.status.report(Some(format!("topic {} was deleted", self.spec.topic).into()));
    }
}
