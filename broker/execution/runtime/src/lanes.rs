//! The lane of a consumer module: the task that passes the records of a partition through the
//! module.
//!
//! A lane is one deployment on one partition, or for a [stream module](stream) on several. These
//! partitions are its *inputs*, and the first is its *home*. While the lane runs, it is the only
//! writer of their cursors.
//!
//! The lane reads records, and handles them in a [*run*](run): a sequence of module invocations on
//! one worker thread. It settles each record with its input's
//! [`Delivery`](logmill_state::delivery::Delivery). It then commits the run's outputs, dead
//! letters, state, claims and cursors atomically, so a crash cannot separate them.
//!
//! A *step* is one turn of the lane's loop: it executes a run, finishes a commit or waits. The
//! lanes of queues and webhooks use the same [`driver`] and commit pipeline.

pub mod blocker;
pub mod breaker;
pub mod call;
pub(crate) mod call_starts;
mod claim_wait;
pub mod claims;
mod clocks;
mod commits;
pub mod deployment_store;
pub mod driver;
pub(crate) mod http_calls;
pub mod key_rule;
mod lineages;
pub(crate) mod pipeline;
mod poison;
mod read;
mod recover;
pub mod redrive;
pub mod run;
pub(crate) mod source;
pub mod spec;
pub mod status;
pub mod store;
pub mod stream;
pub(crate) mod traced;

use std::collections::HashMap;
use std::future::pending;
use std::ops::ControlFlow::{self, Break, Continue};
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::select_all;
use logmill_model::{CommitClass, Timestamp};
use logmill_state::database::Database;
use logmill_state::delivery::{ExpiryPolicy, InputOffset, LaneDelivery as _, align_keys};
use logmill_state::store::LaneState;
use logmill_task::offload_while;
use logmill_wasm::Failure;
use logmill_wire::LostOffsets;
use tokio::sync::OwnedSemaphorePermit;
use tracing::Instrument as _;

use crate::lanes::stream::transit::Arrived;
use crate::limits::DUE_RECORDS_MAX;
use crate::modules::pool::Urgency;
use crate::rules::Rules;
use crate::rules::wait::WaitReason;
use crate::{Error, StateError};
use blocker::Blocker;
use call::LaneContext;
use commits::{InFlightCommit, UnsentCommit};
use driver::{Event, LaneDriver, Redriven};
use http_calls::LaneHttpCalls;
use lineages::LineageNeeds;
use pipeline::CommitPipeline;
use poison::PoisonCheck;
use read::{Batches, ReadAhead};
use run::{QueuedRun, Run, RunBudget, RunOrder, RunResult, StreamRun};
use store::{ClaimWait, LaneStore, ReadError};
use stream::links::{Changes, Links};
use stream::watermarks::Watermarks;

/// The task that runs a consumer module on the records of one partition, or on several for a stream
/// module.
pub(crate) struct Lane {
    db: Arc<Database>,
    /// One driver for each of the lane's [inputs](call::Consumer::inputs), in the same order.
    drivers: Vec<LaneDriver>,
    commits: CommitPipeline<InFlightCommit>,
    /// The event-time progress of the inputs; `None` unless the module is a stream module.
    watermarks: Option<Watermarks>,
    links: Links,
    /// Signals the changes outside the lane, such as the progress of other lanes, that may have
    /// affected its watermark since it last [observed](Self::observe) them.
    changes: Changes,
    /// The wall-clock time just before the lane last looked for new records. A run does not advance
    /// the processing time beyond it once all records are read.
    observed_ts: Timestamp,
    /// The time before which all records that other shards committed for this lane had arrived
    /// here, when the lane last checked.
    arrived: Arrived,
    context: Arc<LaneContext>,
    store: LaneStore,
    http_calls: LaneHttpCalls,
    lineages: Arc<LineageNeeds>,
    /// The priority with which the next run waits for a worker thread.
    urgency: Urgency,
    /// Whether the last invocation lost its module instance, so that the next run must start a new
    /// one.
    must_replace_instance: bool,
    /// The batches that were read but not completely handled, by input index.
    read_ahead: HashMap<usize, ReadAhead>,
    /// The last run, until its commit is proposed.
    unsent: Option<UnsentCommit>,
    /// Counts the pending commits with large state changes, each of which holds a clone. While there
    /// is any, the lane runs on blocking threads.
    large_commits: Arc<()>,
    /// The maximum number of records in the next run. It is reduced when a run's outputs do not fit
    /// in one commit.
    records_max: usize,
    /// A record whose commit was rejected because of its outputs, or that keeps crashing the
    /// process. The next run settles it with this failure, without invoking the module.
    failed: Option<(InputOffset, Failure)>,
    poison: PoisonCheck,
    /// Whether the deployment's circuit breaker made new records wait when this step began.
    is_held_by_breaker: bool,
    /// How many times in a row the lane has waited for an idempotency key that another lane held.
    claim_waits: u32,
}

/// The result of a part of a step: it continues with a value, or is interrupted.
type Flow<T = ()> = ControlFlow<Interrupt, T>;

/// The reason why a step of a lane ended early.
enum Interrupt {
    /// The conditions under which the step began have changed, so the next step starts at once.
    Restart,
    /// A dependency is unavailable for the given reason; the lane retries later.
    Wait(WaitReason),
    /// The lane cannot continue until an operator changes the deployment.
    Halt(String),
    /// The cache of the module's state has failed, so the lane must rebuild it from the log.
    Recover(ReadError),
    /// Corrupt data keeps the lane from reading an input or a table.
    Corrupt {
        /// The index of the input. Corruption of a table is reported for the home input.
        input: usize,
        why: String,
        /// The unreadable offsets; `None` for a table.
        lost: Option<LostOffsets>,
    },
    /// The disk has no room for a commit of this class, such as one that adds records or one that
    /// only moves a cursor.
    WaitForSpace(CommitClass),
    /// The next record cannot claim an idempotency key until this condition is met.
    WaitForClaim(ClaimWait),
    /// The broker is shutting down.
    Shutdown,
}

impl Lane {
    /// Creates a lane. `drivers` has one driver for each input of `context`, in the same order.
    pub(crate) fn new(drivers: Vec<LaneDriver>, rules: Arc<Rules>, context: LaneContext) -> Self {
        let LaneDriver { db, id, spec, .. } = &drivers[0];
        let watermarks = context
            .stream
            .as_ref()
            .map(|stream| Watermarks::new(&stream.spec, drivers.len(), db.clock.now()));
        let (links, changes) = Links::new(db, *id, &context);
        Self {
            db: Arc::clone(db),
            commits: CommitPipeline::new(db, rules, *id, &spec.deployment),
            watermarks,
            links,
            changes,
            observed_ts: Timestamp::ZERO,
            arrived: if context.transit.is_some() { Arrived::default() } else { Arrived::ALL },
            store: LaneStore::new(db, &context.deployment_store, *id),
            http_calls: LaneHttpCalls::new(&context.deployment_store.calls, id.source),
            lineages: Arc::default(),
            urgency: Urgency::Live,
            must_replace_instance: false,
            read_ahead: HashMap::new(),
            unsent: None,
            large_commits: Arc::default(),
            records_max: context.run_records,
            failed: None,
            poison: PoisonCheck::new(
                drivers.iter().map(|driver| context.in_flight.take(driver.id)),
            ),
            is_held_by_breaker: false,
            claim_waits: 0,
            drivers,
            context: Arc::new(context),
        }
    }

    /// Returns the driver of the first input. Its ID identifies the lane, and its status reports
    /// the conditions that affect the whole lane.
    fn home(&self) -> &LaneDriver {
        &self.drivers[0]
    }

    /// Returns the index and driver of each input that has records to read, which is all but a
    /// stream module's timers.
    fn sources(&self) -> impl Iterator<Item = (usize, &LaneDriver)> {
        self.drivers.iter().enumerate().skip(usize::from(self.context.stream.is_some()))
    }

    /// Discards all uncommitted changes, and returns to the state of the last durable commit.
    fn reload(&mut self) {
        self.drivers.iter_mut().for_each(LaneDriver::reload);
        self.store.reload();
        // The reloaded records no longer know that their HTTP calls have results.
        self.http_calls.inbox.announce();
    }

    /// Runs until the lane is stopped, committing handled records before it returns.
    pub(crate) async fn run(self) {
        // Copying a large state change, such as an API's response, would delay all connections.
        let large_commits = Arc::downgrade(&self.large_commits);
        let has_large_commit = move || large_commits.strong_count() > 1;
        let steps = Box::pin(self.run_steps().in_current_span());
        // An error means that the runtime is shutting down.
        offload_while(has_large_commit, steps).await.unwrap_or_default();
    }

    async fn run_steps(mut self) {
        if self.recover().await.is_continue() {
            while self.step().await.is_continue() {}
        }
        if !self.has_pending_commits() {
            self.store.state.set_revision(LaneState::AT_REST);
        }
    }

    /// Handles records if any are available. Otherwise finishes a commit, exits, halts, serves a
    /// redrive or waits, in this order of priority. Breaks when the lane must exit.
    async fn step(&mut self) -> ControlFlow<()> {
        self.collect_results();
        self.is_held_by_breaker = self.context.breaker.holds_new_records();
        align_keys(&mut self.drivers);
        self.drivers[0].account.held_bytes = self.store.due.charge_held();
        self.drivers.iter_mut().for_each(LaneDriver::charge);

        let call_starts = self.change_call_starts();
        if !call_starts.is_empty() {
            let flow = self.commit(RunResult { call_starts, ..RunResult::default() }).await;
            return self.resume(flow).await;
        }

        if self.has_next_run() {
            let flow = self.handle_or_finish().await;
            return self.resume(flow).await;
        }

        self.read_ahead.clear();
        if self.has_pending_commits() {
            let flow = self.finish_commit().await;
            return self.resume(flow).await;
        }

        self.store.shrink();
        if self.home().stop.is_cancelled() {
            return Break(());
        }

        if let Some(lost) = self.drivers.iter().position(LaneDriver::is_lost) {
            self.halt_lost(lost).await;
        } else if self.has_lost_table() {
            tracing::error!("the lane is lost: retention deleted an uncopied record of a table");
            // The description of the deployment derives this condition from the cursor.
            self.home().status.report(None);
            self.halt().await;
        } else if self.context.breaker.is_open() {
            self.halt_for_pause().await;
        } else if let Some(input) = self.next_redrive() {
            match self.drivers[input].accept_redrive().await? {
                Redriven::Committed => self.publish_revision(),
                Redriven::Reloaded => self.reload(),
            }
        } else {
            self.commits.set_backlog(false);
            self.collect_candidates();
            self.wait_for_records().await;
        }
        Continue(())
    }

    /// Returns the index of the first input that has a redrive request.
    fn next_redrive(&mut self) -> Option<usize> {
        self.drivers.iter_mut().position(|driver| driver.redrives.has_request())
    }

    /// Whether work is available for another run, and no stop, redrive or halt takes priority. Also
    /// refreshes the lane's observation of its watermarks.
    fn has_next_run(&mut self) -> bool {
        let has_request = self.home().stop.is_cancelled() || self.next_redrive().is_some();
        let must_halt = self.drivers.iter().any(LaneDriver::is_lost)
            || self.has_lost_table()
            || self.context.breaker.is_open();
        self.observe();
        !has_request && !must_halt && self.has_available()
    }

    /// Whether a run would have work: a new record, a due parked record, the timers or tables of a
    /// stream module, or obsolete HTTP call histories to delete.
    fn has_available(&self) -> bool {
        (self.accepts_new() && self.sources().any(|(_, driver)| driver.has_unread()))
            || self.next_due() == Some(Duration::ZERO)
            || self.has_stream_work()
            || self.http_calls.next_deletion() == Some(Duration::ZERO)
    }

    /// Returns the time until the next parked record is due; `None` if none is waiting to become
    /// due.
    fn next_due(&self) -> Option<Duration> {
        let due = self.drivers.next_due()?;
        Some(Duration::from_millis(self.db.clock.now().ms_until(due)))
    }

    /// Updates the status after a step, and waits if the step was interrupted. Breaks when the lane
    /// must exit.
    async fn resume(&mut self, flow: Flow) -> ControlFlow<()> {
        let statuses = self.drivers.iter().map(|driver| &driver.status);
        match flow {
            // A reported wait ends only when a commit is accepted.
            Continue(()) | Break(Interrupt::Restart) if self.has_pending_commits() => {
                statuses.for_each(|status| status.set_in_flight(0));
                return Continue(());
            }
            Continue(()) | Break(Interrupt::Restart) => {
                statuses.for_each(|status| status.report(None))
            }
            Break(interrupt) => {
                statuses.for_each(|status| status.set_in_flight(0));
                return self.wait_for(interrupt).await;
            }
        }
        Continue(())
    }

    /// Waits until the cause of an interrupt may have passed. Breaks if the lane must exit.
    async fn wait_for(&mut self, interrupt: Interrupt) -> ControlFlow<()> {
        self.read_ahead.clear();
        self.links.set_idle(None);
        self.store.shrink();

        match interrupt {
            Interrupt::Restart => {}
            Interrupt::Wait(why) => {
                self.home().status.report(Some(why));
                self.home().wait_to_retry().await;
            }
            Interrupt::Halt(why) => {
                self.home().status.report_halted(why);
                self.halt().await;
            }
            Interrupt::Recover(why) => {
                self.home().status.report(Some(why.to_string().into()));
                self.store.reload();
                self.recover().await?;
                self.home().wait_to_retry().await;
            }
            Interrupt::Corrupt { input, why, lost } => {
                self.drivers[input].status.report_corrupt(why, lost);
                self.home().wait_to_retry().await;
            }
            Interrupt::WaitForSpace(class) => {
                self.home().status.report(Some("disk full".to_owned().into()));
                let db = Arc::clone(&self.db);
                self.wait_for_event(false, None, db.committer.wait_for_space(class)).await;
            }
            Interrupt::WaitForClaim(wait) => self.wait_for_claim(wait).await,
            Interrupt::Shutdown => return Break(()),
        }
        Continue(())
    }

    /// Rejects all redrives, and waits until the lane is stopped.
    async fn halt(&mut self) {
        self.links.set_idle(None);
        self.store.state.set_revision(LaneState::AT_REST);
        self.drivers.iter_mut().for_each(|driver| driver.redrives.close());
        self.home().stop.cancelled().await;
    }

    /// Halts the lane because retention has deleted unprocessed records of an input. An operator
    /// must move the cursor, which starts a new lane.
    async fn halt_lost(&mut self, input: usize) {
        let LaneDriver { delivery, source, spec, .. } = &self.drivers[input];
        let lost = format!("{}/{}", spec.topic, spec.source.index);
        tracing::error!(lost, next = %delivery.cursor().next, to = %source.start(), "the lane is lost: retention deleted an unprocessed record");

        // The description of the lost input derives this condition from its cursor, so only another
        // input reports it.
        let mut why = None;
        if input > 0 {
            why = Some(format!("retention removed unprocessed records of {lost}").into());
        }
        self.home().status.report(why);
        self.halt().await;
    }

    /// Halts the lane and requests that the deployment be paused, because its module fails on every
    /// record, each of which would be dead-lettered.
    async fn halt_for_pause(&mut self) {
        let why = "the module fails on every record; it is being paused";
        let home = self.home();
        home.status.report(Some(why.to_owned().into()));
        let request = self.context.breaker.request_pause(home.spec.dlq.as_str());
        home.stop.run_until_cancelled(request).await;
        self.halt().await;
    }

    /// Waits for new records, if the lane has room to park more, or until there may be other work,
    /// such as a due retry, a timer or the result of an HTTP call.
    async fn wait_for_records(&mut self) {
        let breaker = Arc::clone(&self.context.breaker);
        let is_held = self.is_held_by_breaker;
        let hold = is_held.then(|| breaker.describe_hold());
        if let Some(why) = hold.or_else(|| self.drivers.describe_limit()) {
            self.home().status.report(Some(why.into()));
        }

        let room = self.drivers.iter().find_map(LaneDriver::next_room_check);
        let timers = [self.next_due(), self.next_check(), room, self.http_calls.next_deletion()];
        let timer = timers.into_iter().chain([self.next_start_check()]).flatten().min();

        let inbox = Arc::clone(&self.http_calls.inbox);
        let arrivals = self.wait_for_arrivals();
        let tables = self.wait_for_tables();
        let mut changes = std::mem::take(&mut self.changes);
        let own = async {
            tokio::select! {
                () = arrivals => {}
                () = tables => {}
                () = inbox.wait() => {}
                () = changes.wait() => {}
                () = breaker.wait_for_release(), if is_held => {}
            }
        };
        self.wait_for_event(self.accepts_new(), timer, own).await;
        self.changes = changes;
        // An idle lane may have no run that would clear the reason.
        if is_held && !breaker.holds_new_records() {
            self.home().status.report(None);
        }
    }

    /// Waits until `own` completes, the `timer` elapses, a redrive is requested or the lane is
    /// stopped. New records end the wait only if the lane `wants_records`. Halts the lane if a
    /// source is deleted.
    async fn wait_for_event(
        &mut self,
        wants_records: bool,
        timer: Option<Duration>,
        own: impl Future<Output = ()>,
    ) {
        let first_source = usize::from(self.context.stream.is_some());
        let events = self.drivers.iter_mut().enumerate().map(|(input, driver)| {
            // One driver is enough to watch the timer.
            let timer = if input == 0 { timer } else { None };
            Box::pin(driver.next_event(
                wants_records && input >= first_source,
                timer,
                pending::<()>(),
            ))
        });

        let deleted = tokio::select! {
            (event, input, _) = select_all(events) => matches!(event, Event::SourceDeleted).then_some(input),
            () = own => None,
        };

        if let Some(input) = deleted {
            self.drivers[input].report_deleted();
            self.halt().await;
        }
    }

    /// Executes one run. If the lane must wait afterward, finishes its commits first.
    async fn handle_or_finish(&mut self) -> Flow {
        let flow = self.handle().await;
        if !matches!(flow, Continue(()) | Break(Interrupt::Restart)) {
            self.finish_commits().await?;
        }
        flow
    }

    /// Waits for the resources of one run, reads its records, executes it and commits its result.
    async fn handle(&mut self) -> Flow {
        // A stream module's run may remove entries from its state without invoking the module.
        let class = if self.context.stream.is_some() {
            CommitClass::Produce
        } else {
            CommitClass::Progress
        };
        if !self.db.committer.disk_level().admits(class) {
            return Break(Interrupt::WaitForSpace(class));
        }

        let due = self.drivers.due_records(self.db.clock.now(), DUE_RECORDS_MAX);
        if let Some((input, lost)) = self.accepted_loss(&due) {
            self.drivers[input].delivery.skip_lost(lost);
            // A skipped record may have been holding back the timers of its key.
            self.store.due.release(None, |key_hash| self.drivers.blocks(key_hash));
            return self.commit(RunResult::default()).await;
        }

        self.wait_for_flush().await?;
        self.ask_for_arrivals().await;
        // Acquired before the read: a lane that waits for a worker holds no records in memory.
        let _slot = self.slot().await?;
        self.wait_for_instance().await?;

        self.collect_candidates();
        if let Some(record) = self.next_candidate(&due) {
            return self.handle_isolated(record).await;
        }

        self.observed_ts = self.db.clock.now();
        self.observe();
        let batches = self.read(&self.poison.exclude(due)).await?;
        self.handle_batches(batches).await
    }

    /// Waits while too many changes of the module's state have yet to be flushed to disk. Finishes
    /// the lane's commits first, since a flush needs all of them applied.
    async fn wait_for_flush(&mut self) -> Flow {
        if let Some(Ok(())) = self.store.state.wait_for_room().now_or_never() {
            return Continue(());
        }
        self.finish_commits().await?;
        match self.home().stop.run_until_cancelled(self.store.state.wait_for_room()).await {
            Some(Ok(())) => Continue(()),
            Some(Err(why)) => Break(Interrupt::Recover(why.into())),
            None => Break(Interrupt::Restart),
        }
    }

    /// Acquires one of the slots that limit the deployment's concurrent runs. If none is free,
    /// finishes the lane's commits before it waits.
    async fn slot(&mut self) -> Flow<OwnedSemaphorePermit> {
        if let Ok(slot) = Arc::clone(&self.context.slots).try_acquire_owned() {
            return Continue(slot);
        }

        self.read_ahead.clear();
        self.finish_commits().await?;
        self.store.shrink();

        let pool = &self.context.workers.pool;
        let _announced = (self.urgency == Urgency::Live).then(|| pool.announce_live_job());
        let slot = Arc::clone(&self.context.slots).acquire_owned();
        match self.home().stop.run_until_cancelled(slot).await {
            Some(Ok(slot)) => Continue(slot),
            Some(Err(_)) => Break(Interrupt::Shutdown),
            None => Break(Interrupt::Restart),
        }
    }

    /// Waits while the module version has no idle instance, and another lane is starting one.
    async fn wait_for_instance(&mut self) -> Flow {
        if self.context.instances.is_available() {
            return Continue(());
        }
        self.read_ahead.clear();
        self.finish_commits().await?;
        let available = self.context.instances.wait_until_available();
        match self.home().stop.run_until_cancelled(available).await {
            Some(()) => Continue(()),
            None => Break(Interrupt::Restart),
        }
    }

    /// Executes a run on `batches` and commits its changes. If the run has changed nothing, returns
    /// the interrupt that makes the lane wait or halt for the condition that blocked it.
    async fn handle_batches(&mut self, batches: Batches) -> Flow {
        for (input, driver) in self.drivers.iter().enumerate() {
            driver.status.set_in_flight(batches.records(input, self.records_max as u64));
        }
        let result = self.execute(batches).await?;
        if self.has_changes() || !result.write_set.state.is_empty() {
            return self.commit(result).await;
        }

        match result.blocker {
            // The stop may have canceled an invocation.
            _ if self.home().stop.is_cancelled() => Continue(()),
            // Not an error: before the next run, `wait_for_instance` waits for the other lane's
            // start.
            Some(Blocker::InstanceStarting) => Continue(()),
            Some(Blocker::DiskFull) => Break(Interrupt::WaitForSpace(CommitClass::Produce)),
            Some(Blocker::Claim(wait)) => Break(Interrupt::WaitForClaim(wait)),
            // The lane frees HTTP call histories as their records finish or their dead letters are
            // closed.
            Some(why @ Blocker::StateFull { .. }) if self.has_made_http_calls() => {
                Break(Interrupt::Wait(why.to_string().into()))
            }
            Some(
                why @ (Blocker::StateFull { .. }
                | Blocker::MisplacedKey { .. }
                | Blocker::State(ReadError::SpreadClaims | ReadError::UnchosenKeys)),
            ) => Break(Interrupt::Halt(why.to_string())),
            Some(Blocker::State(why)) => Break(Interrupt::Recover(why)),
            Some(blocker) => Break(Interrupt::Wait(blocker.to_string().into())),
            None => Continue(()),
        }
    }

    /// Builds the next run. The run takes the [`Delivery`](logmill_state::delivery::Delivery) of
    /// each input, and [`execute`](Self::execute) puts them back.
    fn next_run(&mut self) -> Run {
        let catalog = self.db.views.catalog();
        if let Some(lineages) = self.lineages.updated(&self.context, &catalog) {
            self.lineages = Arc::new(lineages);
        }
        let granted_topics = self.context.grants.topics();
        let topics = granted_topics.map(|topic| catalog.topic(topic).cloned()).collect();
        let expiry_policy = |driver: &LaneDriver| match catalog.topic(&driver.spec.topic) {
            Some(topic) => ExpiryPolicy::new(topic),
            None => ExpiryPolicy::default(),
        };
        let expiry = self.drivers.iter().map(expiry_policy).collect();

        // The progress is part of the home input's `Delivery`, so it must be read before that is
        // taken.
        let mut stream = None;
        if let (Some(context), Some(watermarks)) = (&self.context.stream, &self.watermarks) {
            let progress = self.progress().cloned().unwrap_or_default();
            let observed = self.observation();
            stream = Some(StreamRun::new(context.clone(), progress, watermarks.clone(), observed));
        }
        let deliveries =
            self.drivers.iter_mut().map(|driver| std::mem::take(&mut driver.delivery)).collect();

        Run {
            context: Arc::clone(&self.context),
            topics,
            lineages: Arc::clone(&self.lineages),
            expiry,
            catalog,
            handler: None,
            must_replace_instance: self.must_replace_instance,
            deliveries,
            store: self.store.run(),
            stream,
            failed: self.failed.take(),
            suspects: self.poison.ranges.clone(),
            obsolete_histories: self.http_calls.take_obsolete(),
            order: RunOrder::default(),
            disk_level: self.db.committer.disk_level(),
            db: Arc::clone(&self.db),
            budget: RunBudget::new(
                self.records_max,
                self.commits.fan_out(),
                self.context.workers.pool.clone(),
                Some(self.home().spec.deployment.clone()),
            ),
            written: Vec::new(),
            result: RunResult::default(),
        }
    }

    /// Executes a run on a worker thread, and returns its result. Meanwhile the lane proposes the
    /// previous run's commit and processes the outcomes of commits, so that no idempotency key is
    /// held longer than its commit takes. A stopped lane does not wait for a thread.
    async fn execute(&mut self, batches: Batches) -> Flow<RunResult> {
        let queued = QueuedRun::new(self.next_run(), batches);
        let job = queued.clone();
        let payer = Some(self.home().spec.deployment.clone());
        let started = self.context.workers.pool.begin(payer, self.urgency, move || job.execute());

        let mut earlier = self.send_commit().await;
        let mut running =
            pin!(async { started?.await?.ok_or(Error::State(StateError::ShuttingDown)) });
        let stop = self.home().stop.clone();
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
            Ok(mut run) => {
                self.must_replace_instance = run.must_replace_instance;
                // The run is void if it depended on a commit that was rejected.
                earlier?;
                if let Some(why) = run.result.aborted_by.take() {
                    let rest = self.outcomes().await;
                    self.reload();
                    rest?;
                    return Break(Interrupt::Recover(why));
                }

                for (driver, delivery) in self.drivers.iter_mut().zip(run.deliveries) {
                    driver.delivery = delivery;
                }
                self.watermarks = run.stream.map(|stream| stream.watermarks);
                self.store.end_run(run.store);
                Continue(run.result)
            }
            Err(Error::State(StateError::ShuttingDown)) => Break(Interrupt::Shutdown),
            Err(error) => {
                if let Error::State(StateError::Panicked(cause)) = error {
                    self.db.tasks.report_panic("run", Some(&self.home().spec.deployment), cause);
                }
                let rest = self.outcomes().await;
                self.reload();
                rest?;
                earlier?;
                Break(Interrupt::Wait(error.into()))
            }
        }
    }
}

#[cfg(test)]
mod tests;
