//! A lane is one deployment on one partition. While it runs, it is the only writer of its cursor.
//!
//! A lane [reads](read) records, [runs](run) the module on them, settles each with its
//! [`Delivery`], and [commits](commits) outputs, dead letters, state, claims and the cursor
//! atomically, so a crash cannot separate them.

pub(crate) mod breaker;
pub(crate) mod call;
mod claim_wait;
pub(crate) mod claims;
mod commits;
pub(crate) mod deployment_store;
pub(crate) mod pipeline;
mod poison;
pub(crate) mod read;
mod recover;
pub(crate) mod redrive;
pub(crate) mod run;
mod status;
pub(crate) mod store;
mod traced;
mod wait;

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use logmill_model::{CommitClass, LaneId, Offset};
use logmill_state::database::Database;
use logmill_state::delivery::{Delivery, ExpiryPolicy};
use logmill_state::views::cursors::LaneCursor;
use logmill_wasm::Failure;
use logmill_wire::LostOffsets;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, mpsc, watch};

use crate::Error;
use crate::lanes::pipeline::CommitPipeline;
use crate::limits::{DUE_RECORDS_MAX, LANE_RETRY_WAIT};
use crate::modules::handler::Handler;
use crate::modules::outputs::OutputsHash;
use call::LaneContext;
use commits::Commits;
use poison::PoisonCheck;
use read::Batches;
use redrive::Redrive;
use run::{Blocker, QueuedRun, Run, RunBudget, RunResult};
use store::{ClaimWait, LaneStore, StateAhead};

pub(crate) use status::LaneStatus;

pub(crate) struct Lane {
    db: Arc<Database>,
    context: Arc<LaneContext>,
    id: LaneId,
    /// Includes the results of all runs, durable or not.
    delivery: Delivery,
    store: LaneStore,
    /// The instance cached between runs, and its memory permit.
    handler: Option<(Box<dyn Handler>, OwnedSemaphorePermit)>,
    commits: Commits,
    ends: watch::Receiver<Offset>,
    stop: watch::Receiver<bool>,
    redrives: mpsc::Receiver<Redrive>,
    /// A redrive request that was received but not yet processed.
    next_redrive: Option<Redrive>,
    status: Arc<Mutex<LaneStatus>>,
    /// Record limit per run. Reduced when a run's outputs do not fit in one commit.
    records_max: usize,
    /// A record to settle as failed without another call.
    failed: Option<(Offset, Failure)>,
    poison: PoisonCheck,
    /// Number of consecutive waits for a key held by another lane.
    claim_waits: u32,
}

/// A lane's next action.
enum Step {
    Stop,
    /// Retention deleted an unsettled record.
    Lost,
    /// The module fails on every record.
    BreakerOpen,
    AcceptRedrive(Redrive),
    /// No new records can be handled, and no parked record is due before this delay.
    Wait(Option<Duration>),
    Handle,
    /// The next step needs the outcome of a pending commit.
    FinishCommit,
}

/// The result of a step.
enum Next {
    Continue,
    /// A dependency is unavailable for the given reason; the lane retries later.
    Wait(String),
    /// The lane cannot continue until an operator changes the deployment.
    Halt(String),
    /// These offsets are unreadable.
    Corrupt(String, LostOffsets),
    /// The disk has no room for a commit of this class.
    WaitForSpace(CommitClass),
    /// A record is blocked on a claim.
    WaitForClaim(ClaimWait),
    /// The broker is shutting down.
    End,
}

impl Lane {
    pub(crate) fn new(
        db: Arc<Database>,
        context: Arc<LaneContext>,
        id: LaneId,
        cursor: LaneCursor,
        stop: watch::Receiver<bool>,
        redrives: mpsc::Receiver<Redrive>,
        status: Arc<Mutex<LaneStatus>>,
    ) -> Self {
        let ends = db.views.watch(id.source);
        let delivery = Delivery::load(context.policy.clone(), &cursor, db.clock.now());
        let poison = PoisonCheck::new(context.in_flight.take(id));
        let topic = context.topic.clone();
        let store = LaneStore::new(&db, &context.deployment_store, id, topic, context.window_ms);
        let records_max = context.run_records;
        let commits =
            Commits { unsent: None, pipeline: CommitPipeline::new(&db, id, &context.deployment) };
        Self {
            db,
            context,
            id,
            delivery,
            store,
            handler: None,
            commits,
            ends,
            stop,
            redrives,
            next_redrive: None,
            status,
            records_max,
            failed: None,
            poison,
            claim_waits: 0,
        }
    }

    /// Runs until the lane is stopped, committing handled records before it returns.
    pub(crate) async fn run(mut self) {
        if !self.recover().await {
            return;
        }
        loop {
            let next = match self.step() {
                Step::Stop => return,
                Step::Lost => return self.halt_lost().await,
                Step::BreakerOpen => return self.halt_for_pause().await,
                Step::AcceptRedrive(request) => match self.accept_redrive(request).await {
                    Next::End => return,
                    _ => continue,
                },
                Step::Wait(due) => {
                    self.wait_for_records(due).await;
                    continue;
                }
                Step::FinishCommit => self.finish_commit().await.unwrap_or_else(|next| next),
                Step::Handle => match self.handle().await {
                    Next::Continue => Next::Continue,
                    // A lane never waits while a commit is pending.
                    next => self.finish_commits().await.map_or_else(|other| other, |_| next),
                },
            };
            match next {
                Next::Continue => self.report(0, None),
                Next::Wait(why) => {
                    self.report(0, Some(why));
                    self.wait(LANE_RETRY_WAIT).await;
                }
                Next::Halt(why) => {
                    self.report_halted(why);
                    return self.wait_for_stop().await;
                }
                Next::Corrupt(why, lost) => {
                    self.report_corrupt(why, Some(lost));
                    self.wait(LANE_RETRY_WAIT).await;
                }
                Next::WaitForSpace(class) => {
                    self.report(0, Some("disk full".to_owned()));
                    self.wait_for_space(class).await;
                }
                Next::WaitForClaim(wait) => self.wait_for_claim(wait).await,
                Next::End => return,
            }
        }
    }

    fn is_stopped(&self) -> bool {
        *self.stop.borrow() || self.stop.has_changed().is_err()
    }

    fn step(&mut self) -> Step {
        if !self.commits.is_empty() {
            return if self.has_next_run() { Step::Handle } else { Step::FinishCommit };
        }
        if self.is_stopped() {
            return Step::Stop;
        }
        if self.is_lost() {
            return Step::Lost;
        }
        if self.context.breaker.is_open() {
            return Step::BreakerOpen;
        }
        if let Some(request) = self.next_redrive.take().or_else(|| self.redrives.try_recv().ok()) {
            return Step::AcceptRedrive(request);
        }
        if self.has_new() {
            return Step::Handle;
        }
        let now = self.db.clock.now();
        match self.delivery.next_due().map(|at| now.ms_until(at)) {
            Some(0) => Step::Handle,
            ms => Step::Wait(ms.map(Duration::from_millis)),
        }
    }

    /// Whether another run can start and nothing else takes priority.
    fn has_next_run(&self) -> bool {
        let has_request =
            self.is_stopped() || self.next_redrive.is_some() || !self.redrives.is_empty();
        let is_due = || self.delivery.next_due().is_some_and(|at| at <= self.db.clock.now());
        let must_halt = self.is_lost() || self.context.breaker.is_open();
        !has_request && !must_halt && (self.has_new() || is_due())
    }

    fn is_lost(&self) -> bool {
        self.delivery.low_watermark() < self.db.log.start_offset(self.id.source)
    }

    fn has_new(&self) -> bool {
        let end = self.db.log.end_offset(self.id.source);
        self.delivery.has_room() && self.delivery.cursor().next < end
    }

    async fn handle(&mut self) -> Next {
        if !self.db.space_level().admits(CommitClass::Progress) {
            return Next::WaitForSpace(CommitClass::Progress);
        }
        let due = self.delivery.due_records(self.db.clock.now(), DUE_RECORDS_MAX);
        if let Some(lost) = self.accepted_loss(&due) {
            self.delivery.skip_lost(lost);
            return self.commit(RunResult::default()).await;
        }
        // Acquired before the read: a lane that waits for a worker holds no records in memory.
        let _slot = match self.slot().await {
            Ok(slot) => slot,
            Err(next) => return next,
        };
        if let Some(next) = self.park_candidates().await {
            return next;
        }
        if let Some(next) = self.handle_isolated(&due).await {
            return next;
        }
        match self.read(self.poison.exclude(due)).await {
            Ok(batches) => self.handle_batches(batches).await,
            Err(next) => next,
        }
    }

    async fn handle_batches(&mut self, batches: Batches) -> Next {
        self.report_in_flight(batches.records(self.records_max as u64));
        let result = match self.execute(batches).await {
            Ok(result) => result,
            Err(next) => return next,
        };
        if self.delivery.has_changes() {
            return self.commit(result).await;
        }
        match result.blocker {
            // A call may have been canceled.
            _ if self.is_stopped() => Next::Continue,
            Some(Blocker::DiskFull) => Next::WaitForSpace(CommitClass::Produce),
            Some(Blocker::Claim(wait)) => Next::WaitForClaim(wait),
            Some(full @ Blocker::StateFull { .. }) => Next::Halt(full.to_string()),
            Some(blocker) => Next::Wait(blocker.to_string()),
            None => Next::Continue,
        }
    }

    /// Builds the next run, lending it the lane's handler and `Delivery`.
    fn next_run(&mut self) -> Run {
        let catalog = self.db.views.catalog();
        let expiry = catalog.topic(&self.context.topic).map(|topic| ExpiryPolicy::new(topic));
        let expiry = expiry.unwrap_or_default();
        Run {
            lane: self.id,
            context: Arc::clone(&self.context),
            missing_topics: self.context.missing_topics(&catalog),
            catalog,
            handler: self.handler.take().map(|(handler, _)| handler),
            delivery: std::mem::take(&mut self.delivery),
            store: self.store.run(),
            failed: self.failed.take(),
            end: self.poison.next_range(),
            disk_level: self.db.space_level(),
            is_delay_full: self.db.views.schedules().is_full(),
            expiry,
            budget: RunBudget::new(self.records_max, self.context.workers.pool.clone()),
            written: Vec::new(),
            hash: OutputsHash::default(),
            result: RunResult::default(),
        }
    }

    /// Handles records on a worker. Meanwhile the lane proposes the previous run's commit and
    /// processes commit outcomes, so no key is held longer than its commit takes. A stopped lane
    /// does not wait for a worker.
    async fn execute(&mut self, batches: Batches) -> Result<RunResult, Next> {
        let queued = QueuedRun::new(self.next_run(), batches);
        let job = queued.clone();
        let payer = Some(self.context.deployment.clone());
        let started = self.context.workers.pool.begin(payer, move || job.execute());
        let mut rejected = self.send_commit().await.err();
        let mut running = pin!(async { started?.await?.ok_or(Error::ShuttingDown) });
        let mut stop = self.stop.clone();
        let run = loop {
            tokio::select! {
                run = &mut running => break run,
                Some(run) = queued.take_back(&mut stop) => break Ok(run),
                outcome = self.outcomes(), if !self.commits.is_empty() => rejected = rejected.or_else(|| outcome.err()),
            }
        };
        match (run, rejected) {
            (Ok(run), None) => {
                self.keep(run.handler);
                self.delivery = run.delivery;
                Ok(run.result)
            }
            // The run depended on a commit that was rejected.
            (Ok(run), Some(next)) => {
                self.keep(run.handler);
                Err(next)
            }
            (Err(Error::ShuttingDown), _) => Err(Next::End),
            (Err(error), rejected) => {
                let next = rejected.unwrap_or_else(|| Next::Wait(error.to_string()));
                let next = self.outcomes().await.map_or_else(|other| other, |_| next);
                self.load();
                Err(next)
            }
        }
    }

    /// Caches an instance for the next run, unless cached instances use too much memory.
    fn keep(&mut self, handler: Option<Box<dyn Handler>>) {
        self.handler = handler.and_then(|handler| {
            let mib = u32::try_from(handler.memory_bytes() >> 20).unwrap_or(u32::MAX).max(1);
            let permit =
                Arc::clone(&self.context.workers.instances).try_acquire_many_owned(mib).ok()?;
            Some((handler, permit))
        });
    }

    /// Reloads the state of the last durable commit.
    fn load(&mut self) {
        self.store.ahead = StateAhead::default();
        if let Some(cursor) = self.db.views.cursor(self.id) {
            let policy = self.context.policy.clone();
            self.delivery = Delivery::load(policy, &cursor, self.db.clock.now());
        }
    }
}

#[cfg(test)]
mod tests;
