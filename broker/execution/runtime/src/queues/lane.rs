//! The lane of one queue on one partition. While it runs, it is the only writer of its cursor.
//!
//! A *step* handles one event, such as a bounded number of worker requests, and commits its changes
//! together. Later steps run while commits are in flight. If a commit is rejected, no later change
//! takes effect: the lane reloads its durable state, and the workers learn that their acks were not
//! stored.
//!
//! Each concern is a type that owns its state, and knows nothing of [`QueueLane`]:
//!
//! | Type | Question |
//! |---|---|
//! | [`RecordReader`] | What is the record at an offset, and which offsets are skipped? |
//! | [`LeaseOrder`] | Which record is leased next? |
//! | [`Expiry`], [`SweepTimer`] | Which records have expired, and when does the lane look for them? |
//! | [`MaxLength`] | How many records must be evicted? |
//! | [`FailureRouter`] | Where does a failed record go, and can it be written now? |
//! | [`Workers`], [`LaneRate`] | Which worker gets records, and how many? |
//! | [`AttemptLog`] | What is reported about an attempt? |
//!
//! The lane coordinates them, and alone leases records and commits. This file has its event loop,
//! which calls the operations in [`requests`], [`lease`], [`settle`], [`maintenance`] and
//! [`commits`].

mod attempts;
mod batches;
mod commits;
mod dispatch;
mod draft;
mod expiry;
mod expiry_index;
mod failures;
mod lease;
mod maintenance;
mod max_length;
mod order;
mod pause;
mod rate;
mod reader;
mod replies;
mod requests;
mod route;
mod selector;
mod settle;
mod subscriber;
mod sweep;
mod workers;
mod writable;

use std::future::pending;
use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use logmill_model::Offset;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::selection::Selection;
use super::{Leasing, LesseeKind, QueueRequest};
use crate::lanes::driver::{Event, LaneDriver, Redriven};
use crate::lanes::pipeline::CommitPipeline;
use crate::lanes::status::ReachedLimit;
use crate::limits::{LANE_RETRY_WAIT, QUEUE_STEP_MAX};
use crate::rules::Rules;
use crate::rules::wait::WaitReason;
use attempts::AttemptLog;
use commits::InFlightCommit;
use dispatch::Dispatcher;
use expiry::Expiry;
use expiry_index::ExpiryIndex;
use failures::FailureRouter;
use max_length::MaxLength;
use order::LeaseOrder;
use rate::LaneRate;
use reader::RecordReader;
use replies::Replies;
use sweep::SweepTimer;
use workers::Workers;

/// The task that leases the records of one partition to a queue's workers, and settles them.
pub(crate) struct QueueLane {
    driver: LaneDriver,
    leasing: Leasing,
    requests: mpsc::Receiver<QueueRequest>,
    /// Signals new records in the source. `None` unless the queue has priorities or evicts records,
    /// since only then must the lane act on a record as soon as it arrives.
    arrivals: Option<watch::Receiver<Offset>>,

    reader: RecordReader,
    order: LeaseOrder,
    expiry: Expiry,
    sweeps: SweepTimer,
    max_length: MaxLength,
    failures: FailureRouter,
    workers: Workers,
    rate: LaneRate,
    attempts: AttemptLog,

    commits: CommitPipeline<InFlightCommit>,
    /// The replies that wait for the next commit.
    replies: Replies,
    /// Whether the lane's changes must be committed even if no reply waits for them.
    must_commit: bool,
}

/// An event that only the lane of a queue has.
enum QueueEvent {
    /// A worker has sent a request.
    Request(QueueRequest),
    /// The oldest commit in flight has its outcome.
    CommitFinished,
    /// A worker's session has ended, or has stopped counting as one of the queue's consumers, or
    /// the queue was deleted.
    SessionsChanged,
}

impl QueueLane {
    pub(crate) fn new(
        mut driver: LaneDriver,
        rules: Arc<Rules>,
        leasing: Leasing,
        selection: Option<Selection>,
        requests: mpsc::Receiver<QueueRequest>,
    ) -> Self {
        if leasing.lessee == LesseeKind::Sender {
            // The HTTP sender that held these leases stopped with the previous lane.
            driver.delivery.release_all();
        }
        let needs_arrivals =
            leasing.settings.max_priority > 0 || leasing.settings.drops_beyond().is_some();
        Self {
            requests,
            arrivals: needs_arrivals.then(|| driver.db.views.watch(driver.id.source)),
            reader: RecordReader::new(&leasing, selection),
            order: LeaseOrder::new(&driver, &leasing),
            expiry: Expiry::new(&driver, &leasing),
            sweeps: SweepTimer::new(&driver, Duration::ZERO),
            max_length: MaxLength::new(leasing.settings.drops_beyond()),
            failures: FailureRouter::new(Arc::clone(&rules), leasing.route.clone()),
            workers: Workers::new(&leasing),
            rate: LaneRate::new(leasing.rate.as_ref().map(|(_, throttle)| Arc::clone(throttle))),
            attempts: AttemptLog::default(),
            commits: CommitPipeline::new(&driver.db, rules, driver.id, &driver.spec.deployment),
            replies: Replies::default(),
            must_commit: false,
            driver,
            leasing,
        }
    }

    /// Runs until the lane is stopped. The requests that arrived before then are committed first.
    pub(crate) async fn run(mut self) {
        self.workers.expire_sessions(&mut self.driver.delivery);
        while self.step().await.is_continue() {}
    }

    /// Commits the changes of the previous step, and then waits for one event and handles it.
    /// Breaks when the lane must exit.
    async fn step(&mut self) -> ControlFlow<()> {
        self.driver.charge();
        self.drop_unselected().await;
        self.handle_arrivals().await?;
        self.commit().await?;
        self.sweep_if_due().await?;
        self.notify_polls();
        self.update_status();
        self.reader.batches.release(&self.driver.delivery);

        let event = self.next_event().await;
        if matches!(event, Event::Own(QueueEvent::SessionsChanged)) {
            self.workers.expire_sessions(&mut self.driver.delivery);
        }
        if self.driver.delivery.has_leases() {
            // The queue is in use until its last lease ends.
            self.leasing.sessions.touch(self.driver.db.clock.now());
        }
        self.driver.charge();
        self.expire_leases(QUEUE_STEP_MAX).await?;
        if matches!(event, Event::Own(_) | Event::Due) {
            self.handle_arrivals().await?;
        }

        let mut work = 0;
        match event {
            Event::Own(QueueEvent::Request(first)) => work = self.serve_requests(first).await,
            Event::Own(QueueEvent::CommitFinished | QueueEvent::SessionsChanged) => {
                self.finish_commit().await?;
            }
            Event::Redrive => {
                self.commit().await?;
                self.finish_commits().await?;
                if let Redriven::Reloaded = self.driver.accept_redrive().await? {
                    self.discard_changes();
                }
            }
            Event::Due => {}
            Event::SourceDeleted => {
                self.close().await?;
                self.driver.report_deleted();
                self.driver.halt().await;
                return Break(());
            }
            Event::Stop => {
                self.finish_commits().await?;
                return Break(());
            }
        }
        self.serve_sessions(QUEUE_STEP_MAX.saturating_sub(work)).await;
        Continue(())
    }

    /// Discards everything that is not durable, after the driver has reloaded its cursor.
    fn discard_changes(&mut self) {
        self.reader.reset();
        self.order.forget_delay();
        self.failures.reset();
        self.attempts.reset();
        self.expiry.index = ExpiryIndex::default();
        self.sweeps = SweepTimer::new(&self.driver, LANE_RETRY_WAIT);
        self.workers.expire_sessions(&mut self.driver.delivery);
    }

    /// Wakes the waiting polls if a record may be available for them.
    fn notify_polls(&mut self) {
        self.workers.promote_standby_polls(&self.driver.delivery);
        if self.workers.has_waiting_poll()
            && self.can_deliver()
            && self.order.has_available(&self.driver)
        {
            self.workers.notify_polls();
        }
    }

    /// Shows in the lane's status whether a failed record cannot take the queue's route for such
    /// records, and whether the limit of parked records is reached.
    fn update_status(&mut self) {
        self.failures.refresh_status(&self.driver);
        let LaneDriver { delivery, status, .. } = &self.driver;
        let records = delivery.open_records();
        status.set_limit(delivery.describe_limit().map(|reason| ReachedLimit { records, reason }));
    }

    /// Waits for a request, the outcome of a commit, new records, a timer or a signal from the
    /// supervisor.
    async fn next_event(&mut self) -> Event<QueueEvent> {
        // The time is read first, so that a deadline that passes during the checks below still sets
        // the timer.
        let now = Instant::now();
        let dispatch_deadline = self.workers.dispatcher.next_deadline(now);
        let dispatch = dispatch_deadline.map(|at| at.saturating_duration_since(now));
        let pause = self.reader.pause.update(&self.driver.status);

        // A record that becomes available matters only if a worker can take it.
        let can_deliver = self.can_deliver();
        let mut retry = None;
        let mut delay = None;
        if can_deliver {
            retry = self.driver.next_due();
            delay = self.order.remaining_delay(&self.driver.db.clock);
        }
        let has_backlog = self.has_backlog();
        let sweep = if has_backlog { self.next_sweep() } else { None };
        let lease = self.next_lease_expiry();
        let room = self.driver.next_room_check();
        let timer = [dispatch, pause, retry, delay, sweep, lease, room].into_iter().flatten().min();
        // The first record of a backlog starts the sweeps.
        let wants_records =
            !has_backlog || (can_deliver && delay.is_none()) || self.can_drop_unselected();

        let may_commit = self.commits.has_room();
        let request = async {
            if may_commit && let Some(request) = self.requests.recv().await {
                return request;
            }
            pending().await
        };
        let own = async {
            tokio::select! {
                biased;
                Ok(()) = self.workers.sessions_changed() => QueueEvent::SessionsChanged,
                () = self.commits.ready() => QueueEvent::CommitFinished,
                request = request => QueueEvent::Request(request),
            }
        };
        let arrival = async {
            if let Some(arrivals) = &mut self.arrivals
                && arrivals.changed().await.is_ok()
            {
                return;
            }
            pending().await
        };
        tokio::select! {
            biased;
            // First, because the other lanes wait behind this one for their tokens.
            () = self.rate.changed() => Event::Due,
            event = self.driver.next_event(wants_records, timer, own) => event,
            () = self.sweeps.rest_interrupted() => Event::Due,
            () = arrival => Event::Due,
        }
    }

    /// Returns the time until the lane must next settle an expired lease; `None` if no lease will
    /// expire. This includes the time for which the lane has stopped trying to write dead letters,
    /// because their destination accepts no records.
    fn next_lease_expiry(&self) -> Option<Duration> {
        let expiry = self.driver.delivery.next_lease_expiry()?;
        let remaining = Duration::from_millis(self.driver.db.clock.now().ms_until(expiry));
        Some(remaining.max(self.failures.blocked_for()))
    }

    /// Whether a worker is waiting and the lane may lease records to it.
    fn can_deliver(&self) -> bool {
        (self.workers.has_waiting_poll() || self.can_dispatch(Instant::now()))
            && !self.leasing.is_paused
            && !self.reader.pause.is_active()
            && !self.rate.is_waiting()
    }

    /// Whether a waiting session is ready for records, and there is room for another commit.
    fn can_dispatch(&self, now: Instant) -> bool {
        self.commits.has_room() && self.workers.dispatcher.is_ready(now)
    }

    /// Finishes the commits in flight and rejects all other requests, because the topic was
    /// deleted. Breaks at shutdown.
    async fn close(&mut self) -> ControlFlow<()> {
        self.rate.withdraw();
        self.finish_commits().await?;

        // Nothing else would reply to these workers.
        let why = WaitReason::from("the queue is halted; its topic was deleted".to_owned());
        std::mem::take(&mut self.replies).fail(&why);
        self.workers.dispatcher = Dispatcher::default();
        self.requests.close();
        while self.requests.try_recv().is_ok() {}
        Continue(())
    }
}
