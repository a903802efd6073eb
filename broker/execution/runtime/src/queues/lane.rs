//! One queue on one partition. While it runs, it is the only writer of its cursor.
//!
//! A step processes a bounded number of worker requests and commits them together; later steps run
//! while commits are in flight. If one is rejected, no later change takes effect: the lane reloads
//! its durable state, and the workers learn that their acks were not stored.

mod commits;
mod dispatch;
mod expired;
mod key_runs;
mod last_failures;
mod lease;
mod overflow;
mod priorities;
mod rate;
mod records;
mod routed;
mod selected;
mod settle;
mod subscriber;
mod sweep;
mod takeover;

use std::collections::BTreeMap;
use std::future::pending;
use std::ops::ControlFlow::{self, Break, Continue};
use std::sync::Arc;
use std::time::Duration;

use logmill_model::{Offset, Order, Timestamp};
use logmill_state::delivery::{AttemptResult, RecordInfo};
use logmill_state::internal::DecisionsRecord;
use logmill_state::limits::OPEN_CHANGES_MAX;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;

use super::selection::Selection;
use super::sessions::SessionsState;
use super::{
    Leased, Leasing, LesseeKind, QueueRequest, QueuedRecord, Receive, SettleOutcome, SettledRecord,
};
use crate::lanes::driver::{Event, LaneDriver, Redriven};
use crate::lanes::pipeline::CommitPipeline;
use crate::lanes::run::record_info;
use crate::lanes::status::ReachedLimit;
use crate::lanes::traced::TracedAttempt;
use crate::limits::{LANE_RETRY_WAIT, QUEUE_STEP_MAX};
use crate::modules::outputs::BatchAccumulator;
use crate::rules::Rules;
use crate::rules::wait::WaitReason;
use commits::Replies;
use dispatch::Dispatcher;
use expired::ExpiryIndex;
use last_failures::LastFailures;
use rate::LaneRate;
use records::DecodedBatch;
use selected::Selector;
use sweep::Rest;

pub(crate) struct QueueLane {
    driver: LaneDriver,
    commits: CommitPipeline<Replies>,
    leasing: Leasing,
    rate: LaneRate,
    /// None: all records are delivered.
    selector: Option<Selector>,
    /// The batch of the next new record, and the last one that an older record was read from.
    new_batch: Option<DecodedBatch>,
    old_batch: Option<DecodedBatch>,
    /// The outcomes for the next commit.
    decisions: Option<DecisionsRecord>,
    /// The open span of each leased record that belongs to a trace.
    spans: BTreeMap<Offset, TracedAttempt>,
    /// The replies that wait for the next commit.
    next_commit: Replies,
    /// Whether the changes must be committed although no reply waits for them.
    must_commit: bool,
    /// Dead letters and HTTP responses.
    writes: BatchAccumulator,
    /// The number of failed records that the next commit drops because their route has no destination.
    unrouted: usize,
    /// No record is dead-lettered before this time, for this reason. Until then, leases on final
    /// attempts do not expire.
    undeliverable: Option<(Instant, WaitReason)>,
    /// The last failed record that the route could not take, and why.
    unroutable: Option<(Offset, WaitReason)>,
    expiries: ExpiryIndex,
    last_failures: LastFailures,
    /// When to check for expired and removed records, if the lane has a backlog.
    sweep_at: Instant,
    rest: Rest,
    /// The last cursor at which a sweep has found a batch with records.
    records_at: Option<Offset>,
    /// No record is leased before this time, after a broker-side error.
    paused_until: Option<Instant>,
    /// Whether that error was corruption. It stays in the status until a poll succeeds.
    is_corrupt: bool,
    requests: mpsc::Receiver<QueueRequest>,
    sessions: watch::Receiver<SessionsState>,
    dispatcher: Dispatcher,
    /// How many key runs of new records were leased ahead of a due retry since a parked record last began one.
    runs_before_retry: u32,
    /// No new record is leased before this time, because of the queue's delay.
    delayed_until: Option<Timestamp>,
    /// Whether a worker polled and got no record.
    is_awaited: bool,
    /// Whether a poll got none because [another worker is active](Self::excludes_polls).
    has_standby: bool,
    /// Changes with the source, for a lane that ranks or drops records as they arrive.
    arrivals: Option<watch::Receiver<Offset>>,
    /// No excess record is given up before this time, after one could not be.
    drop_at: Instant,
    /// The source's start offset at the last receive.
    start: Offset,
    /// The source's end offset when the lane started, for example after a pause or a seek.
    initial_end: Offset,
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
            driver.delivery.release_all();
        }
        let sessions = leasing.sessions.subscribe();
        let needs_arrivals = leasing.max_priority > 0 || leasing.drops_beyond.is_some();
        Self {
            arrivals: needs_arrivals.then(|| driver.db.views.watch(driver.id.source)),
            commits: CommitPipeline::new(&driver.db, rules, driver.id, &driver.spec.deployment),
            initial_end: driver.source.end(),
            rest: Rest::new(&driver),
            rate: LaneRate::new(leasing.rate.as_ref().map(|(_, throttle)| Arc::clone(throttle))),
            driver,
            leasing,
            selector: selection.map(Selector::from),
            new_batch: None,
            old_batch: None,
            decisions: None,
            spans: BTreeMap::new(),
            next_commit: Replies::default(),
            must_commit: false,
            writes: BatchAccumulator::default(),
            unrouted: 0,
            undeliverable: None,
            unroutable: None,
            expiries: ExpiryIndex::default(),
            last_failures: LastFailures::default(),
            sweep_at: Instant::now(),
            records_at: None,
            paused_until: None,
            is_corrupt: false,
            requests,
            sessions,
            dispatcher: Dispatcher::default(),
            runs_before_retry: 0,
            delayed_until: None,
            is_awaited: true,
            has_standby: false,
            drop_at: Instant::now(),
            start: Offset::ZERO,
        }
    }

    /// Discards everything that is not durable, after the driver has reloaded.
    fn discard_changes(&mut self) {
        self.new_batch = None;
        self.delayed_until = None;
        self.writes = BatchAccumulator::default();
        self.unrouted = 0;
        self.decisions = None;
        self.spans.clear();
        self.expiries = ExpiryIndex::default();
        self.sweep_at = Instant::now() + LANE_RETRY_WAIT;
        self.rest = Rest::new(&self.driver);
        self.start = Offset::ZERO;
        self.expire_sessions();
    }

    /// Makes the leases of sessions that are not open expire.
    fn expire_sessions(&mut self) {
        let sessions = self.sessions.borrow_and_update();
        self.driver.delivery.expire_sessions(|id| sessions.is_open(id));
        self.dispatcher.retain(|id| sessions.is_open(id));
    }

    /// Runs until the lane is stopped. Earlier requests are committed first.
    pub(crate) async fn run(mut self) {
        self.expire_sessions();
        while self.handle_event().await.is_continue() {}
    }

    async fn handle_event(&mut self) -> ControlFlow<()> {
        self.driver.charge();
        self.drop_unselected().await;
        self.arrange().await?;
        self.commit().await?;
        self.sweep().await?;
        self.announce();
        self.report_unroutable();
        let LaneDriver { delivery, status, .. } = &self.driver;
        let records = delivery.open_records();
        status.set_limit(delivery.describe_limit().map(|reason| ReachedLimit { records, reason }));
        self.release_batches();
        let event = self.next_event().await;
        if self.driver.delivery.has_leases() {
            // The queue is in use until its last lease ends.
            self.leasing.sessions.touch(self.driver.db.clock.now());
        }
        self.driver.charge();
        self.expire(QUEUE_STEP_MAX).await?;
        if matches!(event, Event::Own(_) | Event::Due) {
            self.arrange().await?;
        }
        let mut done = 0;
        match event {
            Event::Own(Some(first)) => done = self.step(first).await,
            Event::Redrive => {
                self.commit().await?;
                self.outcomes().await?;
                if let Redriven::Reloaded = self.driver.accept_redrive().await? {
                    self.discard_changes();
                }
            }
            Event::Own(None) => self.next_outcome().await?,
            Event::Due => {}
            Event::SourceDeleted => {
                self.close().await?;
                self.driver.report_deleted();
                self.driver.halt().await;
                return Break(());
            }
            Event::Stop => {
                self.outcomes().await?;
                return Break(());
            }
        }
        self.serve_sessions(QUEUE_STEP_MAX.saturating_sub(done)).await;
        Continue(())
    }

    /// Applies the priorities and the maximum length to the records that have arrived or returned. Breaks at shutdown.
    async fn arrange(&mut self) -> ControlFlow<()> {
        let Some(arrivals) = &mut self.arrivals else { return Continue(()) };
        arrivals.mark_unchanged();
        Box::pin(self.rank_new()).await?;
        Box::pin(self.drop_excess()).await
    }

    /// Whether polls must wait, because the queue has a single active consumer, and that is another worker.
    fn excludes_polls(&self) -> bool {
        self.leasing.is_single_active
            && (self.driver.delivery.has_leases() || self.sessions.borrow().has_consumers())
    }

    /// Processes as many worker requests as fit in one commit. Returns their number plus that of their records.
    async fn step(&mut self, first: QueueRequest) -> usize {
        let mut next = Some(first);
        let mut done = 0;
        while let Some(request) = next {
            match request {
                QueueRequest::Receive(wanted) => done = self.serve_poll(wanted, done).await,
                QueueRequest::Wait { session, wanted, until } => {
                    done += 1;
                    // A session that has closed meanwhile would never be removed from the dispatcher.
                    if self.sessions.borrow().is_open(session) {
                        self.dispatcher.register(session, wanted, until);
                    }
                }
                QueueRequest::Release(unsent) => {
                    done += 1 + unsent.records.len();
                    self.release(unsent);
                }
                QueueRequest::Watch => {
                    let excludes_polls = self.excludes_polls();
                    self.has_standby |= excludes_polls;
                    self.is_awaited |= !excludes_polls;
                    done += 1;
                }
                QueueRequest::Overflowed(records) => {
                    done += 1 + records.len();
                    Box::pin(self.route_overflowed(records)).await;
                }
                QueueRequest::SkipWaiting(before, reply) => {
                    // The parked records may fill the commit.
                    done = QUEUE_STEP_MAX;
                    // At shutdown, the lane stops after this step.
                    let _ = Box::pin(self.skip_waiting(before, reply)).await;
                }
                QueueRequest::Settle(sent, reply) => {
                    done += 1 + sent.len();
                    self.serve_sender(sent, reply).await;
                }
                QueueRequest::Change(change, reply) => {
                    done += 1 + change.offsets.len();
                    let outcomes = Box::pin(self.change_leases(change)).await;
                    self.next_commit.answered.push((reply, outcomes));
                }
                QueueRequest::JointAck(ack) => {
                    // It is a commit of its own.
                    done = QUEUE_STEP_MAX;
                    // At shutdown, the lane stops after this step.
                    let _ = Box::pin(self.ack_jointly(ack)).await;
                }
                QueueRequest::Disposition(answers, settling, reply) => {
                    done += 1 + answers.len();
                    let outcomes = self.settle_dispositions(answers, settling).await;
                    self.next_commit.answered.push((reply, outcomes));
                }
            }
            let has_room = done < QUEUE_STEP_MAX && !self.driver.delivery.is_commit_full();
            next = if has_room { self.requests.try_recv().ok() } else { None };
        }
        done
    }

    /// Leases records to a worker. `done` is the work of the step so far; returns it with that of this request.
    async fn serve_poll(&mut self, mut wanted: Receive, mut done: usize) -> usize {
        if wanted.reply.is_closed() {
            return done;
        }
        if wanted.session().is_none() && self.excludes_polls() {
            self.has_standby = true;
            self.next_commit.leased.push((wanted.reply, Leased::default()));
            return done + 1;
        }
        if self.would_overtake(&wanted) {
            self.serve_sessions(QUEUE_STEP_MAX.saturating_sub(done)).await;
            // Their records may fill the commit.
            done = QUEUE_STEP_MAX;
        }
        let mut leased = Leased::default();
        if !self.would_overtake(&wanted)
            && let Some(allowance) = self.allowance(wanted.records_max)
        {
            wanted.records_max = allowance.records;
            leased = self.receive(&wanted).await;
            leased = self.without_expired(leased).await;
            leased = self.without_unselected(leased).await;
            allowance.spend(leased.records.len());
        }
        self.is_awaited |= leased.records.is_empty();
        done += 1 + leased.records.len();
        match self.leasing.lessee {
            LesseeKind::Clients => self.next_commit.leased.push((wanted.reply, leased)),
            LesseeKind::Sender => {
                if let Err(unsent) = wanted.reply.send(leased) {
                    self.release(unsent);
                }
            }
        }
        done
    }

    /// Settles the results of the broker's own sender.
    async fn serve_sender(
        &mut self,
        sent: Vec<SettledRecord>,
        reply: oneshot::Sender<Vec<SettleOutcome>>,
    ) {
        let is_postponed =
            |record: &SettledRecord| matches!(record.result, AttemptResult::Postponed { .. });
        let are_postponed = sent.iter().all(is_postponed);
        let outcomes = self.settle_sent(sent).await;
        match are_postponed {
            // Nothing was sent, so this need not be durable. Records waiting for a slow
            // host would otherwise cause many commits.
            true => drop(reply.send(outcomes)),
            false => self.next_commit.answered.push((reply, outcomes)),
        }
    }

    /// Skips the records that no worker holds, in as many commits as that takes. Breaks at shutdown.
    async fn skip_waiting(
        &mut self,
        before: Option<Offset>,
        reply: oneshot::Sender<u64>,
    ) -> ControlFlow<()> {
        self.expire(usize::MAX).await?;
        let end = self.driver.source.end();
        let end = before.map_or(end, |before| before.min(end));
        let mut skipped = 0;
        loop {
            skipped += self.driver.delivery.skip_waiting(end, OPEN_CHANGES_MAX);
            if !self.driver.delivery.is_commit_full() {
                break;
            }
            self.commit().await?;
        }
        self.delayed_until = None;
        self.must_commit = true;
        self.next_commit.skipped.push((reply, skipped));
        Continue(())
    }

    /// Whether a record may be available.
    fn has_available(&self) -> bool {
        match self.remaining_delay() {
            Some(_) => self.driver.next_due() == Some(Duration::ZERO),
            None => self.driver.has_new() || self.driver.next_due() == Some(Duration::ZERO),
        }
    }

    /// Wakes waiting workers if a record may be available.
    fn announce(&mut self) {
        if self.has_standby && !self.excludes_polls() {
            self.has_standby = false;
            self.is_awaited = true;
        }
        if self.is_awaited && self.can_deliver() && self.has_available() {
            self.is_awaited = false;
            self.leasing.available.send_replace(());
        }
    }

    async fn next_event(&mut self) -> Event<Option<QueueRequest>> {
        // Read first, so that a deadline that passes during the checks below still sets the timer.
        let now = Instant::now();
        let dispatch =
            self.dispatcher.next_deadline(now).map(|at| at.saturating_duration_since(now));
        let due = self.next_due();
        let delay = self.remaining_delay().filter(|_| self.can_deliver());
        let has_backlog = self.has_backlog();
        let sweep = self.next_sweep().filter(|_| has_backlog);
        let room = self.driver.next_room_check();
        let timer = [due, delay, sweep, dispatch, room].into_iter().flatten().min();
        // The first record of a backlog starts the sweeps.
        let wants_records =
            !has_backlog || (self.can_deliver() && delay.is_none()) || self.can_drop();
        let may_commit = self.commits.has_room();
        let request = async {
            if may_commit && let Some(request) = self.requests.recv().await {
                return request;
            }
            pending().await
        };
        let mut has_session_ended = false;
        let own = async {
            tokio::select! {
                biased;
                Ok(()) = self.sessions.changed() => {
                    has_session_ended = true;
                    None
                }
                () = self.commits.ready() => None,
                request = request => Some(request),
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
        let event = tokio::select! {
            biased;
            // First, because the other lanes wait behind this one for their tokens.
            () = self.rate.changed() => Event::Due,
            event = self.driver.next_event(wants_records, timer, own) => event,
            () = self.rest.interrupted() => Event::Due,
            () = arrival => Event::Due,
        };
        if has_session_ended {
            self.expire_sessions();
        }
        event
    }

    /// Time until the lane's next timer.
    fn next_due(&mut self) -> Option<Duration> {
        let elapsed = |at: &Instant| at.saturating_duration_since(Instant::now());
        let paused = self.paused_until.as_ref().map(elapsed);
        if paused == Some(Duration::ZERO) {
            self.paused_until = None;
            if !self.is_corrupt {
                self.driver.status.report(None);
            }
            return Some(Duration::ZERO);
        }
        let now = self.driver.db.clock.now();
        let until = |at| Duration::from_millis(now.ms_until(at));
        let due = self.driver.next_due().filter(|_| self.can_deliver());
        // Leases that cannot expire yet are rechecked then.
        let held = self.undeliverable.as_ref().map_or(Duration::ZERO, |(at, _)| elapsed(at));
        let ends = self.driver.delivery.next_lease_expiry().map(|at| until(at).max(held));
        [paused, due, ends].into_iter().flatten().min()
    }

    /// Whether a worker is waiting and the lane may lease to it.
    fn can_deliver(&self) -> bool {
        (self.is_awaited || self.can_dispatch(Instant::now()))
            && !self.leasing.is_paused
            && self.paused_until.is_none()
            && !self.rate.is_waiting()
    }

    /// Whether records can be dispatched to a waiting session, and there is room for another commit.
    fn can_dispatch(&self, now: Instant) -> bool {
        self.commits.has_room() && self.dispatcher.is_ready(now)
    }

    /// Finishes the commits in flight and rejects all other requests, before the lane halts.
    async fn close(&mut self) -> ControlFlow<()> {
        self.rate.withdraw();
        self.outcomes().await?;
        // Nothing else would reply to these workers.
        let why = WaitReason::from("the queue is halted; its topic was deleted".to_owned());
        std::mem::take(&mut self.next_commit).fail(&why);
        self.dispatcher = Dispatcher::default();
        self.requests.close();
        while self.requests.try_recv().is_ok() {}
        Continue(())
    }

    /// Briefly stops leasing records after a broker-side error.
    fn pause_for(&mut self, why: WaitReason) {
        self.paused_until = Some(Instant::now() + LANE_RETRY_WAIT);
        self.is_corrupt = false;
        self.driver.status.report(Some(why));
    }

    /// The metadata with which a record is parked or leased.
    fn info(&self, queued: &QueuedRecord) -> RecordInfo {
        let info = match self.driver.spec.policy.order {
            // The key is irrelevant without ordering.
            Order::None => RecordInfo::new(1),
            _ => record_info(queued.offset, &queued.record),
        };
        match self.leasing.max_priority {
            0 => info,
            max => RecordInfo { priority: queued.record.priority().min(max), ..info },
        }
    }
}
