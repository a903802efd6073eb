//! A lane is one deployment on one partition. While it runs, it is the only writer of its cursor.
//!
//! A lane [reads](read) records, [runs](run) the module on them, settles each with its
//! [`Delivery`](logmill_state::delivery::Delivery), and [commits](commits) outputs, dead letters, state, claims and the cursor
//! atomically, so a crash cannot separate them. It shares its [driver] with the lanes of queues and
//! webhooks.

pub(crate) mod breaker;
pub(crate) mod call;
mod claim_wait;
pub(crate) mod claims;
mod commits;
pub(crate) mod deployment_store;
pub(crate) mod driver;
pub(crate) mod pipeline;
mod poison;
mod read;
mod recover;
pub(crate) mod redrive;
pub(crate) mod run;
pub(crate) mod source;
pub(crate) mod spec;
pub(crate) mod status;
pub(crate) mod store;
pub(crate) mod traced;

use std::ops::ControlFlow::{self, Break, Continue};
use std::pin::pin;
use std::sync::Arc;

use logmill_model::{CommitClass, Offset};
use logmill_state::delivery::{DeliveryChanges, ExpiryPolicy};
use logmill_wasm::Failure;
use logmill_wire::LostOffsets;
use tokio::sync::OwnedSemaphorePermit;

use crate::Error;
use crate::limits::DUE_RECORDS_MAX;
use crate::modules::handler::Handler;
use crate::modules::outputs::OutputsHash;
use crate::rules::wait::WaitReason;
use call::LaneContext;
use commits::InFlightCommit;
use driver::{Event, LaneDriver, Redriven};
use poison::PoisonCheck;
use read::Batches;
use run::{Blocker, QueuedRun, Run, RunBudget, RunResult};
use store::{ClaimWait, LaneStore, StateAhead};

/// The lane of a consumer module.
pub(crate) struct Lane {
    driver: LaneDriver<InFlightCommit>,
    context: Arc<LaneContext>,
    store: LaneStore,
    /// The instance cached between runs, and its memory permit.
    handler: Option<(Box<dyn Handler>, OwnedSemaphorePermit)>,
    /// The result of the last run, until its commit is proposed.
    unsent: Option<(RunResult, DeliveryChanges)>,
    /// Record limit per run. Reduced when a run's outputs do not fit in one commit.
    records_max: usize,
    /// A record to settle as failed without another call.
    failed: Option<(Offset, Failure)>,
    poison: PoisonCheck,
    /// Number of consecutive waits for a key held by another lane.
    claim_waits: u32,
}

type Flow<T = ()> = ControlFlow<Interrupt, T>;

/// The reason a step ended early.
enum Interrupt {
    /// The step's premises have changed; the next step starts at once.
    Restart,
    /// A dependency is unavailable for the given reason; the lane retries later.
    Wait(WaitReason),
    /// The lane cannot continue until an operator changes the deployment.
    Halt(String),
    /// These offsets are unreadable.
    Corrupt(String, LostOffsets),
    /// The disk has no room for a commit of this class.
    WaitForSpace(CommitClass),
    /// A record is blocked on a claim.
    WaitForClaim(ClaimWait),
    /// The broker is shutting down.
    Shutdown,
}

impl Lane {
    pub(crate) fn new(driver: LaneDriver<InFlightCommit>, context: LaneContext) -> Self {
        let LaneDriver { db, id, spec, .. } = &driver;
        let topic = spec.topic.clone();
        Self {
            store: LaneStore::new(db, &context.deployment_store, *id, topic, context.window_ms),
            handler: None,
            unsent: None,
            records_max: context.run_records,
            failed: None,
            poison: PoisonCheck::new(context.in_flight.take(*id)),
            claim_waits: 0,
            driver,
            context: Arc::new(context),
        }
    }

    /// Runs until the lane is stopped, committing handled records before it returns.
    pub(crate) async fn run(mut self) {
        if self.recover().await.is_continue() {
            while self.step().await.is_continue() {}
        }
    }

    /// Takes the most urgent action. Breaks when the lane must exit.
    async fn step(&mut self) -> ControlFlow<()> {
        if self.has_next_run() {
            let flow = self.handle_or_finish().await;
            return self.resume(flow).await;
        }
        if self.has_pending_commits() {
            let flow = self.finish_commit().await;
            return self.resume(flow).await;
        }
        if self.driver.stop.is_cancelled() {
            return Break(());
        }
        if self.driver.is_lost() {
            self.driver.halt_lost().await;
        } else if self.context.breaker.is_open() {
            self.halt_for_pause().await;
        } else if self.driver.redrives.has_request() {
            match self.driver.accept_redrive().await? {
                Redriven::Committed => self.publish_revision(),
                Redriven::Reloaded => self.store.ahead = StateAhead::default(),
            }
        } else {
            self.wait_for_records().await;
        }
        Continue(())
    }

    /// Whether another run can start and nothing else takes priority.
    fn has_next_run(&mut self) -> bool {
        let driver = &mut self.driver;
        let has_request = driver.stop.is_cancelled() || driver.redrives.has_request();
        let must_halt = driver.is_lost() || self.context.breaker.is_open();
        !has_request && !must_halt && driver.has_available()
    }

    /// Reports the result of a step, and waits if it was interrupted. Breaks at shutdown.
    async fn resume(&mut self, flow: Flow) -> ControlFlow<()> {
        match flow {
            // A wait ends only when a commit is accepted.
            Continue(()) | Break(Interrupt::Restart) if self.has_pending_commits() => {
                self.driver.status.set_in_flight(0);
            }
            Continue(()) | Break(Interrupt::Restart) => self.driver.status.report(None),
            Break(Interrupt::Wait(why)) => {
                self.driver.status.report(Some(why));
                self.driver.wait_to_retry().await;
            }
            Break(Interrupt::Halt(why)) => {
                self.driver.status.report_halted(why);
                self.driver.halt().await;
            }
            Break(Interrupt::Corrupt(why, lost)) => {
                self.driver.status.report_corrupt(why, Some(lost));
                self.driver.wait_to_retry().await;
            }
            Break(Interrupt::WaitForSpace(class)) => self.driver.wait_for_space(class).await,
            Break(Interrupt::WaitForClaim(wait)) => self.wait_for_claim(wait).await,
            Break(Interrupt::Shutdown) => return Break(()),
        }
        Continue(())
    }

    /// Requests a pause and stops handling records, since each would be dead-lettered.
    async fn halt_for_pause(&mut self) {
        let why = "the module fails on every record; it is being paused";
        self.driver.status.report(Some(why.to_owned().into()));
        let request = self.context.breaker.request_pause(self.driver.spec.dlq.as_str());
        self.driver.stop.run_until_cancelled(request).await;
        self.driver.halt().await;
    }

    /// Waits for new records, if there is room for them, or until a parked record is due.
    async fn wait_for_records(&mut self) {
        if let Some(why) = self.driver.delivery.describe_limit() {
            self.driver.status.report(Some(why.into()));
        }
        let db = Arc::clone(&self.driver.db);
        let expiry = claim_wait::expire_later(&self.store.claims, &db);
        let due = self.driver.next_due();
        if let Event::SourceDeleted = self.driver.next_event(true, due, expiry).await {
            self.driver.halt_deleted().await;
        }
    }

    /// Handles records. If the lane must wait afterward, finishes its commits first.
    async fn handle_or_finish(&mut self) -> Flow {
        let flow = self.handle().await;
        if !matches!(flow, Continue(()) | Break(Interrupt::Restart)) {
            self.finish_commits().await?;
        }
        flow
    }

    async fn handle(&mut self) -> Flow {
        if !self.driver.db.space_level().admits(CommitClass::Progress) {
            return Break(Interrupt::WaitForSpace(CommitClass::Progress));
        }
        let due = self.driver.delivery.due_records(self.driver.db.clock.now(), DUE_RECORDS_MAX);
        if let Some(lost) = self.accepted_loss(&due) {
            self.driver.delivery.skip_lost(lost);
            return self.commit(RunResult::default()).await;
        }
        // Acquired before the read: a lane that waits for a worker holds no records in memory.
        let _slot = self.slot().await?;
        if self.park_candidates().await? {
            return Continue(());
        }
        if let Some(offset) = self.next_candidate(&due) {
            return self.handle_isolated(offset).await;
        }
        let batches = self.read(self.poison.exclude(due)).await?;
        self.handle_batches(batches).await
    }

    /// Acquires one of the deployment's workers. A lane waits for it only when all its commits are durable.
    async fn slot(&mut self) -> Flow<OwnedSemaphorePermit> {
        if let Ok(slot) = Arc::clone(&self.context.slots).try_acquire_owned() {
            return Continue(slot);
        }
        self.finish_commits().await?;
        let slot = Arc::clone(&self.context.slots).acquire_owned();
        match self.driver.stop.run_until_cancelled(slot).await {
            Some(Ok(slot)) => Continue(slot),
            Some(Err(_)) => Break(Interrupt::Shutdown),
            None => Break(Interrupt::Restart),
        }
    }

    async fn handle_batches(&mut self, batches: Batches) -> Flow {
        self.driver.status.set_in_flight(batches.records(self.records_max as u64));
        let result = self.execute(batches).await?;
        if self.driver.delivery.has_changes() {
            return self.commit(result).await;
        }
        match result.blocker {
            // A call may have been canceled.
            _ if self.driver.stop.is_cancelled() => Continue(()),
            Some(Blocker::DiskFull) => Break(Interrupt::WaitForSpace(CommitClass::Produce)),
            Some(Blocker::Claim(wait)) => Break(Interrupt::WaitForClaim(wait)),
            Some(full @ Blocker::StateFull { .. }) => Break(Interrupt::Halt(full.to_string())),
            Some(blocker) => Break(Interrupt::Wait(blocker.to_string().into())),
            None => Continue(()),
        }
    }

    /// Builds the next run, lending it the lane's handler and `Delivery`.
    fn next_run(&mut self) -> Run {
        let catalog = self.driver.db.views.catalog();
        let expiry = catalog.topic(&self.driver.spec.topic).map(|topic| ExpiryPolicy::new(topic));
        let expiry = expiry.unwrap_or_default();
        Run {
            lane: self.driver.id,
            context: Arc::clone(&self.context),
            missing_topics: self.context.missing_topics(&catalog),
            catalog,
            handler: self.handler.take().map(|(handler, _)| handler),
            delivery: std::mem::take(&mut self.driver.delivery),
            store: self.store.run(),
            failed: self.failed.take(),
            end: self.poison.next_range(),
            disk_level: self.driver.db.space_level(),
            is_delay_full: self.driver.db.views.schedules().is_full(),
            expiry,
            budget: RunBudget::new(
                self.records_max,
                self.driver.commits.fan_out(),
                self.context.workers.pool.clone(),
            ),
            written: Vec::new(),
            hash: OutputsHash::default(),
            result: RunResult::default(),
        }
    }

    /// Handles records on a worker. Meanwhile the lane proposes the previous run's commit and
    /// processes commit outcomes, so no key is held longer than its commit takes. A stopped lane
    /// does not wait for a worker.
    async fn execute(&mut self, batches: Batches) -> Flow<RunResult> {
        let queued = QueuedRun::new(self.next_run(), batches);
        let job = queued.clone();
        let payer = Some(self.driver.spec.deployment.clone());
        let started = self.context.workers.pool.begin(payer, move || job.execute());
        let mut earlier = self.send_commit().await;
        let mut running = pin!(async { started?.await?.ok_or(Error::ShuttingDown) });
        let stop = self.driver.stop.clone();
        let run = loop {
            tokio::select! {
                run = &mut running => break run,
                Some(run) = queued.take_back(&stop) => break Ok(run),
                flow = self.outcomes(), if self.has_pending_commits() => {
                    if earlier.is_continue() {
                        earlier = flow;
                    }
                }
            }
        };
        match run {
            Ok(run) => {
                self.keep(run.handler);
                // The run is void if it depended on a commit that was rejected.
                earlier?;
                self.driver.delivery = run.delivery;
                Continue(run.result)
            }
            Err(Error::ShuttingDown) => Break(Interrupt::Shutdown),
            Err(error) => {
                let rest = self.outcomes().await;
                self.store.ahead = StateAhead::default();
                self.driver.reload();
                rest?;
                earlier?;
                Break(Interrupt::Wait(error.into()))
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
}

#[cfg(test)]
mod tests;
