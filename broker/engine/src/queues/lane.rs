//! One queue on one partition. While it runs, it is the only writer of its cursor.
//!
//! A step processes a bounded number of worker requests and commits them together; later steps run
//! while commits are in flight. If one is rejected, no later change takes effect: the lane reloads
//! its durable state, and the workers learn that their acks were not stored.

use std::collections::HashMap;
use std::ops::ControlFlow;
use std::sync::Arc;
use std::time::Duration;

use logmill_model::{BatchBuilder, CommitClass, LaneId, Offset, Order, Timestamp, TopicName};
use logmill_state::database::Database;
use logmill_state::delivery::{Admission, AttemptResult, Delivery, DeliveryPolicy, RecordInfo};
use logmill_state::internal::DecisionsRecord;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::commits::Replies;
use super::records::DecodedBatch;
use super::{Leased, QueueLaneContext, QueueRequest, QueuedRecord, Receive, SettledRecord};
use crate::lanes::LaneStatus;
use crate::lanes::pipeline::CommitPipeline;
use crate::lanes::redrive::{Redrive, redrive};
use crate::lanes::run::record_info;
use crate::limits::{LANE_RETRY_WAIT, QUEUE_SCAN_MAX, QUEUE_STEP_MAX};
use crate::modules::outputs::BatchAccumulator;
use crate::spans::{self, TraceParent};

pub(crate) struct QueueLane {
    pub(super) db: Arc<Database>,
    pub(super) context: QueueLaneContext,
    pub(super) id: LaneId,
    pub(super) topic: TopicName,
    pub(super) policy: DeliveryPolicy,
    pub(super) delivery: Delivery,
    /// The batch of the next new record, and the last one that an older record was read from.
    pub(super) new_batch: Option<DecodedBatch>,
    pub(super) old_batch: Option<DecodedBatch>,
    pub(super) commits: CommitPipeline<Replies>,
    /// The outcomes for the next commit.
    pub(super) decisions: Option<DecisionsRecord>,
    /// The open span of each leased record that belongs to a trace.
    pub(super) spans: HashMap<Offset, (TraceParent, Timestamp)>,
    /// The replies that wait for the next commit.
    pub(super) next_commit: Replies,
    /// Dead letters and HTTP responses.
    pub(super) writes: BatchAccumulator,
    /// No record is leased before this time, after a broker-side error.
    pub(super) paused_until: Option<Instant>,
    /// No record is dead-lettered before this time, for this reason. Until then, leases on final
    /// attempts do not expire.
    pub(super) undeliverable: Option<(Instant, String)>,
    requests: mpsc::Receiver<QueueRequest>,
    redrives: mpsc::Receiver<Redrive>,
    ends: watch::Receiver<Offset>,
    stop: watch::Receiver<bool>,
    status: Arc<Mutex<LaneStatus>>,
    /// Whether a worker polled and got no record.
    is_awaited: bool,
    /// The source's start offset at the last check for lost records.
    start: Offset,
}

/// The channels that connect a lane to its callers.
pub(crate) struct LaneChannels {
    pub(crate) requests: mpsc::Receiver<QueueRequest>,
    pub(crate) redrives: mpsc::Receiver<Redrive>,
    pub(crate) stop: watch::Receiver<bool>,
    pub(crate) status: Arc<Mutex<LaneStatus>>,
}

/// An event that wakes the lane.
enum Event {
    Request(QueueRequest),
    Redrive(Redrive),
    Outcome,
    /// Records may be available, or a timer has fired.
    Due,
    Deleted,
    Stop,
}

impl QueueLane {
    pub(crate) fn new(
        db: Arc<Database>,
        context: QueueLaneContext,
        id: LaneId,
        topic: TopicName,
        policy: DeliveryPolicy,
        channels: LaneChannels,
    ) -> Self {
        let LaneChannels { requests, redrives, stop, status } = channels;
        let ends = db.views.watch(id.source);
        let mut lane = Self {
            commits: CommitPipeline::new(&db, id, &context.deployment),
            db,
            context,
            id,
            topic,
            policy,
            delivery: Delivery::default(),
            new_batch: None,
            old_batch: None,
            decisions: None,
            spans: HashMap::new(),
            next_commit: Replies::default(),
            writes: BatchAccumulator::default(),
            paused_until: None,
            undeliverable: None,
            requests,
            redrives,
            ends,
            stop,
            status,
            is_awaited: true,
            start: Offset::ZERO,
        };
        lane.load();
        if lane.context.has_sender {
            lane.delivery.release_all();
        }
        lane
    }

    /// Reloads the durable state.
    pub(super) fn load(&mut self) {
        if let Some(cursor) = self.db.views.cursor(self.id) {
            let now = self.db.clock.now();
            self.delivery = Delivery::load(self.policy.clone(), &cursor, now);
        }
        self.new_batch = None;
        self.writes = BatchAccumulator::default();
        self.decisions = None;
        self.spans.clear();
    }

    /// Runs until the lane is stopped. Earlier requests are committed first.
    pub(crate) async fn run(mut self) {
        while self.handle_event().await.is_continue() {}
    }

    async fn handle_event(&mut self) -> ControlFlow<()> {
        if self.is_lost() {
            return self.halt().await;
        }
        self.commit().await?;
        self.announce();
        let event = self.next_event().await;
        self.expire().await;
        match event {
            Event::Request(first) => self.step(first).await,
            Event::Redrive(request) => {
                self.commit().await?;
                self.outcomes().await?;
                self.accept_redrive(request).await;
            }
            Event::Outcome => self.next_outcome().await?,
            Event::Due => {}
            Event::Deleted => return self.halt().await,
            Event::Stop => {
                self.outcomes().await?;
                return ControlFlow::Break(());
            }
        }
        ControlFlow::Continue(())
    }

    /// Processes as many worker requests as fit in one commit.
    async fn step(&mut self, first: QueueRequest) {
        let mut next = Some(first);
        let mut done = 0;
        while let Some(request) = next {
            match request {
                QueueRequest::Receive(wanted) if wanted.reply.is_closed() => {}
                QueueRequest::Receive(wanted) => {
                    let leased = self.receive(&wanted).await;
                    let leased = self.without_expired(leased).await;
                    self.is_awaited |= leased.records.is_empty();
                    done += 1 + leased.records.len();
                    match self.context.has_sender {
                        true => {
                            if let Err(unsent) = wanted.reply.send(leased) {
                                self.release(unsent);
                            }
                        }
                        false => self.next_commit.leased.push((wanted.reply, leased)),
                    }
                }
                QueueRequest::Settle(sent, reply) => {
                    done += 1 + sent.len();
                    let is_postponed = |record: &SettledRecord| {
                        matches!(record.result, AttemptResult::Postponed { .. })
                    };
                    let are_postponed = sent.iter().all(is_postponed);
                    let outcomes = self.settle_sent(sent).await;
                    match are_postponed {
                        // Nothing was sent, so this need not be durable. Records waiting for a slow
                        // host would otherwise cause many commits.
                        true => drop(reply.send(outcomes)),
                        false => self.next_commit.answered.push((reply, outcomes)),
                    }
                }
                QueueRequest::Disposition(answers, reply) => {
                    done += 1 + answers.len();
                    let outcomes = self.answer(answers).await;
                    self.next_commit.answered.push((reply, outcomes));
                }
            }
            next = if done < QUEUE_STEP_MAX { self.requests.try_recv().ok() } else { None };
        }
    }

    /// Leases records to a worker: due retries first, then new records.
    async fn receive(&mut self, wanted: &Receive) -> Leased {
        if self.context.is_paused || self.paused_until.is_some() {
            return Leased::default();
        }
        if !self.db.space_level().admits(CommitClass::Progress) {
            self.pause_for("disk full".to_owned());
            return Leased::default();
        }
        let now = self.db.clock.now();
        let until = now.plus_ms(wanted.lease_ms.unwrap_or(self.context.lease_ms));
        let Some(id) = self.delivery.new_lease(now) else { return Leased::default() };
        let mut leased = Leased { id, until, records: Vec::new() };
        let mut bytes = 0;
        for offset in self.delivery.due_records(now, wanted.records_max) {
            if !self.delivery.is_due(offset, now) {
                continue;
            }
            let record = match self.parked_record(offset).await {
                Ok(Some(record)) => record,
                Ok(None) => continue,
                Err(why) => {
                    self.pause_for(why);
                    return leased;
                }
            };
            if !self.add(wanted, &mut leased, &mut bytes, record) {
                return leased;
            }
        }
        let mut scanned = 0;
        while leased.records.len() < wanted.records_max && scanned < QUEUE_SCAN_MAX {
            scanned += 1;
            let record = match self.new_record().await {
                Ok(Some(record)) => record,
                Ok(None) => break,
                Err(why) => {
                    self.pause_for(why);
                    break;
                }
            };
            match self.delivery.admit(record.offset, || record.info(self.policy.order)) {
                Admission::Now if self.add(wanted, &mut leased, &mut bytes, record) => {}
                Admission::Later => {}
                Admission::Now | Admission::Full => break,
            }
        }
        leased
    }

    /// Leases a record. Returns `false` if it would exceed the worker's byte limit.
    fn add(
        &mut self,
        wanted: &Receive,
        leased: &mut Leased,
        bytes: &mut usize,
        mut record: QueuedRecord,
    ) -> bool {
        let info = record.info(self.policy.order);
        let size = info.bytes as usize;
        if !leased.records.is_empty() && *bytes + size > wanted.bytes_max {
            return false;
        }
        *bytes += size;
        let attempts = self.delivery.lease(leased.id, record.offset, leased.until, || info);
        record.attempt = attempts.saturating_add(1);
        if self.context.tracer.is_some()
            && let Some(parent) =
                record.record.header(spans::HEADER).and_then(|header| TraceParent::parse(header))
            && parent.is_sampled
        {
            self.spans.insert(record.offset, (parent, self.db.clock.now()));
        }
        leased.records.push(record);
        true
    }

    /// Wakes waiting workers if a record may be available.
    fn announce(&mut self) {
        if self.can_deliver() && self.has_available() {
            self.is_awaited = false;
            self.context.available.send_replace(());
        }
    }

    fn has_available(&self) -> bool {
        let end = self.db.log.end_offset(self.id.source);
        let now = self.db.clock.now();
        let has_new = self.delivery.has_room() && self.delivery.cursor().next < end;
        let is_due = || self.delivery.next_due().is_some_and(|at| at <= now);
        has_new || is_due()
    }

    async fn next_event(&mut self) -> Event {
        let due = self.next_due();
        let next = self.delivery.cursor().next;
        let waits = self.can_deliver() && self.delivery.has_room();
        let is_due = async {
            match due {
                Some(wait) => tokio::time::sleep(wait).await,
                None => std::future::pending().await,
            }
        };
        let may_commit = self.commits.has_room();
        tokio::select! {
            biased;
            () = self.commits.ready() => Event::Outcome,
            Some(request) = self.requests.recv(), if may_commit => Event::Request(request),
            Some(request) = self.redrives.recv() => Event::Redrive(request),
            _ = self.stop.wait_for(|stop| *stop) => Event::Stop,
            new = self.ends.wait_for(|end| waits && *end > next) => match new {
                Ok(_) => Event::Due,
                Err(_) => Event::Deleted,
            },
            () = is_due => Event::Due,
        }
    }

    /// Time until the lane's next timer.
    fn next_due(&mut self) -> Option<Duration> {
        let elapsed = |at: &Instant| at.saturating_duration_since(Instant::now());
        let paused = self.paused_until.as_ref().map(elapsed);
        if paused == Some(Duration::ZERO) {
            self.paused_until = None;
            self.report(None);
            return Some(Duration::ZERO);
        }
        let now = self.db.clock.now();
        let until = |at| Duration::from_millis(now.ms_until(at));
        let due = self.delivery.next_due().filter(|_| self.can_deliver()).map(until);
        // Leases that cannot expire yet are rechecked then.
        let held = self.undeliverable.as_ref().map_or(Duration::ZERO, |(at, _)| elapsed(at));
        let ends = self.delivery.next_lease_expiry().map(|at| until(at).max(held));
        [paused, due, ends].into_iter().flatten().min()
    }

    /// Whether a worker is waiting and the lane may lease to it.
    fn can_deliver(&self) -> bool {
        self.is_awaited && !self.context.is_paused && self.paused_until.is_none()
    }

    /// Whether retention has deleted an unsettled record.
    fn is_lost(&mut self) -> bool {
        let start = self.db.log.start_offset(self.id.source);
        let has_moved = std::mem::replace(&mut self.start, start) != start;
        has_moved && self.delivery.low_watermark() < start
    }

    /// Waits until the lane is stopped: its topic was deleted, or has lost records that an operator must skip.
    async fn halt(&mut self) -> ControlFlow<()> {
        self.outcomes().await?;
        tracing::error!(queue = %self.context.deployment, next = %self.delivery.cursor().next, start = %self.start, "queue halted: unprocessed records were deleted");
        // Nothing else would reply to these workers.
        std::mem::take(&mut self.next_commit).fail("the queue is halted; it has lost records");
        self.redrives.close();
        self.requests.close();
        while self.requests.try_recv().is_ok() {}
        while self.redrives.try_recv().is_ok() {}
        // An error means the deployment is gone.
        let _ = self.stop.wait_for(|stop| *stop).await;
        ControlFlow::Break(())
    }

    async fn accept_redrive(&mut self, request: Redrive) {
        let (candidates, reply) = request.into_parts();
        let redriven = redrive(&self.db, self.id, &mut self.delivery, &candidates).await;
        if redriven.is_err() {
            self.load();
        }
        // A caller that has disconnected learns the outcome when it retries.
        let _ = reply.send(redriven);
    }

    /// Updates the lane's wait reason, and logs it if it has changed.
    pub(super) fn report(&self, waiting: Option<String>) {
        let mut status = self.status.lock();
        if let Some(why) = &waiting
            && status.waiting != waiting
        {
            tracing::warn!(queue = %self.context.deployment, topic = %self.topic, why, "the queue is waiting");
        }
        *status = LaneStatus { waiting, ..LaneStatus::default() };
    }

    /// Briefly stops leasing records after a broker-side error.
    pub(super) fn pause_for(&mut self, why: String) {
        self.paused_until = Some(Instant::now() + LANE_RETRY_WAIT);
        self.report(Some(why));
    }
}

impl QueuedRecord {
    fn info(&self, order: Order) -> RecordInfo {
        match order {
            // The key is irrelevant without ordering.
            Order::None => {
                let bytes = BatchBuilder::encoded_bytes(&self.record);
                RecordInfo { key: 1, bytes: u32::try_from(bytes).unwrap_or(u32::MAX) }
            }
            _ => record_info(self.offset, &self.record),
        }
    }
}
