//! Starts the lanes of a deployment: those of a consumer module, a queue or a webhook.
//!
//! A lane is first *planned* for each partition that has a cursor, which registers its status. It
//! is then started, unless its cursor is lost. A webhook, and the HTTP requests of a module, use
//! the lane of a queue whose only worker is a *sender*.

use std::collections::BTreeMap;
use std::future::poll_fn;
use std::sync::Arc;

use futures_util::FutureExt as _;
use logmill_model::{
    Backoff, ConsumerSpec, DeliverySpec, DeploymentKind, DesiredState, HttpLimits, LaneId,
    MisplacedKeys, Order, QueueSpec, StreamSpec, TopicName, WebhookSettings,
};
use logmill_state::delivery::DeliveryPolicy;
use logmill_state::internal::{DeploymentRecord, VersionRecord};
use logmill_state::store::LaneState;
use logmill_state::views::cursors::LaneCursor;
use logmill_task::{Failed, TaskFuture, spawn_awaited};
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, Span};

use super::Supervisor;
use super::deployment::{Deployment, Lanes};
use crate::StateError;
use crate::calls::sweep::Sweep;
use crate::lanes::Lane;
use crate::lanes::breaker::CircuitBreaker;
use crate::lanes::call::{Consumer, LaneContext};
use crate::lanes::deployment_store::DeploymentStore;
use crate::lanes::driver::{LaneChannels, LaneDriver};
use crate::lanes::http_calls::HttpCallsLoader;
use crate::lanes::spec::LaneSpec;
use crate::lanes::status::SharedStatus;
use crate::lanes::stream::StreamContext;
use crate::lanes::stream::partitioners::{Partitioners, Precedence};
use crate::lanes::stream::shared::SharedByLanes;
use crate::lanes::stream::transit::Transit;
use crate::lanes::stream::watermarks::LaneActivities;
use crate::limits::{
    QUEUE_REQUESTS_MAX, REDRIVES_MAX, REQUEST_BACKOFF_MS_FIRST, REQUEST_BACKOFF_MS_MAX,
    RUN_RECORDS_MAX, SEND_LEASE_MARGIN_MS,
};
use crate::modules::handler::Guest;
use crate::outbox::SetupError;
use crate::outbox::calls::CallRetries;
use crate::outbox::flow::ShardShare;
use crate::outbox::module_requests::ModuleRequests;
use crate::outbox::request_key::KeyScope;
use crate::outbox::sender::{Requests, Sender, SenderLane};
use crate::outbox::webhook::Webhook;
use crate::queues::lane::QueueLane;
use crate::queues::selection::{FilterHost, Selection};
use crate::queues::{Leasing, LesseeKind, Queue, QueueRequest};
use crate::throttle::Throttle;

/// Starts the lanes of one deployment version. If the launcher is dropped before it has handed them
/// to the deployment, they stop.
pub(super) struct Launcher<'a> {
    supervisor: &'a Supervisor,
    deployment: &'a Deployment,
    record: &'a DeploymentRecord,
    version: &'a VersionRecord,
    /// Stops all tasks of this launch when it is canceled.
    stop: CancellationToken,
    lanes: Lanes,
}

/// The cursor, settings and status of a partition for which a lane is to be started.
struct PlannedLane {
    id: LaneId,
    cursor: LaneCursor,
    spec: LaneSpec,
    status: SharedStatus,
    span: Span,
}

impl<'a> Launcher<'a> {
    pub(super) fn new(
        supervisor: &'a Supervisor,
        deployment: &'a Deployment,
        record: &'a DeploymentRecord,
        version: &'a VersionRecord,
    ) -> Self {
        let stop = CancellationToken::new();
        let lanes = Lanes { stop: Some(stop.clone().drop_guard()), ..Lanes::default() };
        Self { supervisor, deployment, record, version, stop, lanes }
    }

    /// Starts the lanes of a consumer module.
    pub(super) fn start_consumer(mut self, consumer: &ConsumerSpec, guest: &Guest) {
        let Supervisor { db, workers, lane_services, rules, .. } = self.supervisor;
        let name = self.deployment.name.to_string();
        let pauses = lane_services.pauses.clone();
        let breaker = Arc::new(CircuitBreaker::new(name, self.record.active_version, pauses));

        let planned = self.plan_sources();
        let stream = consumer.stream.as_deref();
        let stream_context = stream.map(|stream| self.stream_context(stream, &planned));
        let activities = match stream {
            Some(stream) if stream.idle_ms > 0 => Some(Arc::new(LaneActivities::new(stream.lanes))),
            _ => None,
        };
        let partitioners = stream_context.as_ref().and_then(|context| context.partitioners.clone());
        self.share(SharedByLanes { activities: activities.clone(), partitioners });
        let transit = stream.and_then(|stream| self.start_transit(stream));

        let lanes = group_inputs(planned, stream);
        let partitions =
            lanes.iter().map(|inputs| inputs.iter().map(|input| input.id.source).collect());
        let calls_loader = Arc::new(HttpCallsLoader::new(
            partitions.collect(),
            self.basis_of_calls(),
            db.restores.get(),
        ));
        self.start_sweep(consumer, &lanes, &calls_loader);

        let instances = Arc::default();
        for inputs in lanes {
            // A driver is created for every input before any is checked, so that each reports why
            // it is halted.
            let drivers: Vec<_> = inputs.iter().map(|input| self.driver(input)).collect();
            let Some(drivers) = drivers.into_iter().collect::<Option<Vec<_>>>() else { continue };
            let specs = inputs.iter().map(|input| input.spec.clone()).collect();
            let context = LaneContext {
                consumer: Consumer {
                    before_call: lane_services.before_call.clone(),
                    ..Consumer::new(specs, stream_context.clone(), self.version, consumer, guest)
                },
                run_records: RUN_RECORDS_MAX,
                workers: Arc::clone(workers),
                clock: db.clock.clone(),
                in_flight: Arc::clone(&lane_services.in_flight),
                breaker: Arc::clone(&breaker),
                slots: Arc::clone(&self.deployment.slots),
                instances: Arc::clone(&instances),
                deployment_store: self.deployment.deployment_store(self.record.id),
                calls_loader: Arc::clone(&calls_loader),
                activities: activities.clone(),
                transit: transit.clone(),
            };
            let store = Some(Arc::clone(&context.deployment_store));
            self.spawn(&inputs[0], store, Lane::new(drivers, Arc::clone(rules), context).run());
        }

        self.start_requests(consumer, calls_loader);
        self.deployment.set_lanes(Lanes { cancel: guest.cancel.clone(), ..self.lanes });
    }

    /// Hashes what may change the calls that the module makes for a record: its code, its
    /// configuration, and the last repair of its state.
    fn basis_of_calls(&self) -> u64 {
        let replays = self.supervisor.db.views.replays();
        let repair = replays.repairs_of(self.record.id).next_back().map(|(id, _)| id.0);
        let basis = (self.version.digest, &self.version.settings.config, repair);
        let basis = serde_json::to_vec(&basis).expect("it has plain fields");
        logmill_state::seed::key_hash(Some(&basis), logmill_model::Offset::ZERO)
    }

    /// Starts the task that finds the HTTP call histories of these lanes that no record needs any
    /// longer.
    fn start_sweep(
        &mut self,
        consumer: &ConsumerSpec,
        lanes: &[Vec<PlannedLane>],
        loader: &Arc<HttpCallsLoader>,
    ) {
        let store = self.deployment.deployment_store(self.record.id);
        let homes = lanes.iter().map(|inputs| inputs[0].id.source);
        let sweep = Sweep {
            db: Arc::clone(&self.supervisor.db),
            deployment: self.record.id,
            name: self.deployment.name.clone(),
            lanes: homes.map(|home| (home, store.lane(home))).collect(),
            calls: Arc::clone(&store.calls),
            may_call: !consumer.http.hosts.is_empty(),
        };
        let loader = Arc::clone(loader);
        self.spawn_helper("search for obsolete call histories", async move {
            loader.wait().await;
            sweep.run().await;
        });
    }

    /// Registers what the lanes of a consumer share, such as which of them are idle. If the first
    /// lane of a stream module is in another shard, starts the task that synchronizes this with
    /// that shard.
    fn share(&mut self, shared: SharedByLanes) {
        let db = &self.supervisor.db;
        let name = &self.deployment.name;
        let shards = self.record.shards.clone();
        if shards[0] != db.directory.shard
            && (shared.activities.is_some() || shared.partitioners.is_some())
        {
            let following = shared.clone().follow(Arc::clone(db), name.clone(), shards);
            self.spawn_helper("exchange of lane activity", following);
        }
        self.lanes.shared = Some(shared);
    }

    /// Starts the task that asks other shards for their records in transit to a stream module.
    /// Returns `None` if there is only one shard.
    fn start_transit(&mut self, stream: &StreamSpec) -> Option<Arc<Transit>> {
        let db = &self.supervisor.db;
        if db.directory.shard_count() <= 1 {
            return None;
        }
        let transit = Arc::new(Transit::new(db, &self.version.settings.on, stream.lanes));
        self.spawn_helper("requests for records in transit", Arc::clone(&transit).run());
        Some(transit)
    }

    /// Creates the settings that the lanes of a stream module share. Restores from their cursors
    /// which partitioners, the hash functions by which producers choose partitions, the keys so far
    /// have ruled out.
    fn stream_context(&self, spec: &StreamSpec, inputs: &[PlannedLane]) -> StreamContext {
        let partitioners = Partitioners::new(spec.lanes, 0);
        for progress in inputs.iter().filter_map(|input| input.cursor.record.stream.as_deref()) {
            partitioners.merge(progress.excluded_partitioners, Precedence::Own);
        }
        let checks_keys = spec.lanes > 1 && spec.misplaced_keys != MisplacedKeys::Allow;
        StreamContext {
            partitioners: checks_keys.then(|| Arc::new(partitioners)),
            ..StreamContext::new(spec, &self.supervisor.db.views.catalog())
        }
    }

    /// Starts the lanes of a queue or a webhook. Does nothing for other deployments without a
    /// module.
    ///
    /// # Errors
    /// Returns the reason why the deployment cannot run.
    pub(super) fn start_built_in(mut self) -> Result<(), SetupError> {
        match &self.version.settings.kind {
            DeploymentKind::Queue(queue) => self.start_queue(queue)?,
            DeploymentKind::Webhook { target, .. } => self.start_webhook(target)?,
            DeploymentKind::Consumer(_)
            | DeploymentKind::Router { .. }
            | DeploymentKind::Filter
            | DeploymentKind::Binding { .. } => {}
        }
        self.deployment.set_lanes(self.lanes);
        Ok(())
    }

    /// Starts a queue's lanes, even if it is paused, so that workers can still settle records.
    fn start_queue(&mut self, settings: &QueueSpec) -> Result<(), SetupError> {
        let Some(key) = self.record.lease_key else { return Ok(()) };
        let leasing = self.leasing(LesseeKind::Clients, settings.clone());
        let mut queue = Queue::new(key, &leasing, self.supervisor.db.clock.now());
        for lane in self.plan_sources() {
            let selection = self.selection(&lane)?;
            let requests = self.start_leased(&lane, leasing.clone(), selection);
            queue.lanes.extend(requests.map(|requests| (lane.id, requests)));
        }
        self.lanes.queue = Some(Arc::new(queue));
        Ok(())
    }

    fn start_webhook(&mut self, settings: &WebhookSettings) -> Result<(), SetupError> {
        let outbox = &self.supervisor.lane_services.outbox;
        let webhook =
            Webhook::new(&self.deployment.name, &self.version.settings, settings, outbox)?;
        let sender = self.sender(Requests::Webhook(Box::new(webhook)))?;
        for lane in self.plan_sources() {
            let selection = self.selection(&lane)?;
            self.start_sending(&lane, &sender, selection);
        }
        Ok(())
    }

    /// Starts the lane that sends the HTTP requests which a consumer module outputs, and the sender
    /// of its HTTP calls.
    fn start_requests(&mut self, consumer: &ConsumerSpec, calls_loader: Arc<HttpCallsLoader>) {
        let Supervisor { db, lane_services, .. } = self.supervisor;
        let Some((id, cursor)) = db.views.requests_lane(self.record.id) else { return };
        let Some(mut lane) = self.plan(id, cursor, &TopicName::requests()) else { return };

        lane.spec.digest = None;
        lane.spec.policy = DeliveryPolicy {
            max_attempts: consumer.http_max_attempts.unwrap_or(HttpLimits::ATTEMPTS_DEFAULT),
            retry_for_ms: 0,
            on_failure: lane.spec.policy.on_failure,
            backoff: Backoff::Exponential {
                first_ms: REQUEST_BACKOFF_MS_FIRST,
                max_ms: REQUEST_BACKOFF_MS_MAX,
            },
            seed: lane.spec.policy.seed,
            order: Order::Key,
            max_parked: DeliverySpec::UNLIMITED,
        };

        let requests = match db.quarantine.require_discards() {
            Ok(()) => {
                ModuleRequests::new(&consumer.http, consumer.http_limits, &lane_services.outbox)
            }
            Err(error) => Err(SetupError::WithdrawalsUnknown(error)),
        };
        let tries = Arc::clone(&self.deployment.deployment_store(self.record.id).request_tries);
        tries.start_sender(&lane.cursor, db.log.end_offset(id.source));

        match requests.and_then(|requests| self.sender(Requests::Module(requests.into(), tries))) {
            Ok(sender) => {
                self.start_sending(&lane, &sender, None);
                self.start_calls(&lane, &sender, calls_loader);
            }
            Err(error) => {
                let why = error.to_string();
                tracing::error!(deployment = %self.deployment.name, why, "cannot send the deployment's HTTP requests");
                lane.status.set_waiting(Some(why.into()));
            }
        }
    }

    /// Starts the sender of a module's HTTP calls. It retries them with the same limits as `lane`
    /// uses for the module's other requests.
    fn start_calls(&mut self, lane: &PlannedLane, sender: &Sender, loader: Arc<HttpCallsLoader>) {
        let store = self.deployment.deployment_store(self.record.id);
        let calls = Arc::clone(&store.calls);
        let DeliveryPolicy { max_attempts, backoff, .. } = &lane.spec.policy;
        let retries = CallRetries { max_tries: *max_attempts, backoff: backoff.clone() };
        let status = self.lanes.calls_status.clone();
        let Some(sender) = sender.for_calls(calls, retries, status) else { return };
        *store.call_sender.lock() = Some(sender.to_send_alone());

        self.spawn_helper("sender of HTTP calls", async move {
            loader.wait().await;
            Arc::new(sender).run().await;
        });
    }

    /// Starts a lane that leases records, and the task in which `sender` sends them over HTTP.
    fn start_sending(
        &mut self,
        lane: &PlannedLane,
        sender: &Arc<Sender>,
        selection: Option<Selection>,
    ) {
        let timeout_ms = self.version.settings.http_limits().effective_timeout_ms();
        let lease_ms = timeout_ms + SEND_LEASE_MARGIN_MS;
        let settings = QueueSpec { lease_ms, ..QueueSpec::new(&self.deployment.name) };
        let leasing = self.leasing(LesseeKind::Sender, settings);
        let available = leasing.available.clone();
        let Some(requests) = self.start_leased(lane, leasing, selection) else { return };

        let keys = KeyScope { lane: lane.id, reset_ts: lane.cursor.record.reset_ts };
        let status = lane.status.clone();
        let inherited_end = self.supervisor.db.log.end_offset(lane.id.source);
        let connection = SenderLane { keys, requests, available, status, inherited_end };
        let sending = Arc::clone(sender).run(connection, self.stop.child_token());
        self.spawn_helper("sender of HTTP requests", sending.instrument(lane.span.clone()));
    }

    /// Starts a lane that leases records, and returns the channel for its requests. Returns `None`
    /// if the lane must stay halted.
    fn start_leased(
        &mut self,
        lane: &PlannedLane,
        leasing: Leasing,
        selection: Option<Selection>,
    ) -> Option<mpsc::Sender<QueueRequest>> {
        let driver = self.driver(lane)?;
        let (request, requests) = mpsc::channel(QUEUE_REQUESTS_MAX);
        let rules = Arc::clone(&self.supervisor.rules);
        self.spawn(lane, None, QueueLane::new(driver, rules, leasing, selection, requests).run());
        Some(request)
    }

    /// Plans a lane for each partition of the deployment's sources.
    fn plan_sources(&mut self) -> Vec<PlannedLane> {
        let views = &self.supervisor.db.views;
        let catalog = views.catalog();
        let lanes = views.lanes_of(self.record.id).into_iter();
        lanes
            .filter_map(|(id, cursor)| self.plan(id, cursor, catalog.topic_name(id.source.topic)?))
            .collect()
    }

    /// Plans the lane on one partition of `topic`, and registers its status. Returns `None` for a
    /// kind of deployment without lanes.
    fn plan(&mut self, id: LaneId, cursor: LaneCursor, topic: &TopicName) -> Option<PlannedLane> {
        let Deployment { name, log, .. } = self.deployment;
        let partition = id.source.index;
        let catalog = self.supervisor.db.views.catalog();
        let topic_id = catalog.topic(topic).map(|record| record.identity());
        let number = self.record.active_version;
        let mut spec = LaneSpec::new(name, number, self.version, topic, topic_id, id.source, log)?;
        spec.tracer = self.supervisor.lane_services.tracer.clone();

        let status = self.lanes.statuses.entry(id).or_default().clone();
        let span = tracing::info_span!("lane", deployment = %name, %topic, partition);
        Some(PlannedLane { id, cursor, spec, status, span })
    }

    /// Creates a lane's driver. Returns `None` if the lane must stay halted because internal
    /// records are lost.
    fn driver(&mut self, lane: &PlannedLane) -> Option<LaneDriver> {
        let PlannedLane { id, cursor, spec, status, span } = lane;
        let db = &self.supervisor.db;
        let mut corruption = db.quarantine.lane(*id).map(str::to_owned);
        if corruption.is_none() && cursor.is_unknown() {
            corruption = Some(lost_cursor_message(spec, self.version));
        }
        if let Some(why) = corruption {
            span.in_scope(|| status.report_corrupt(why, None));
            return None;
        }

        let (redrive, redrives) = mpsc::channel(REDRIVES_MAX);
        self.lanes.redrives.insert(*id, redrive);
        let stop = self.stop.child_token();
        let channels = LaneChannels { redrives, status: status.clone(), stop };
        Some(LaneDriver::new(Arc::clone(db), *id, spec.clone(), cursor, channels))
    }

    /// Spawns the task of a lane. If it fails, the module state in `store` is discarded and the
    /// deployment restarts.
    fn spawn(
        &mut self,
        lane: &PlannedLane,
        store: Option<Arc<DeploymentStore>>,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let source = lane.id.source;
        let before_poll = self.supervisor.lane_services.before_lane_poll.clone();

        let task = Box::pin(task);
        let task = async move {
            // The task is moved into a local, so that a panic of the test hook drops it while
            // unwinding, as a panic of the task itself would.
            let mut task = task;
            let polled = poll_fn(|context| {
                if let Some(before_poll) = &before_poll {
                    before_poll();
                }
                task.as_mut().poll(context)
            });
            polled.await;
        };

        let watched = self.restart_after_failure("lane", task);
        let supervised = async move {
            if watched.await.is_err()
                && let Some(store) = store
            {
                store.discard().await;
                store.lane(source).set_revision(LaneState::AT_REST);
            }
        };
        self.lanes.tasks.push(spawn_awaited("lane", supervised.instrument(lane.span.clone())));
    }

    /// Spawns a task that the lanes rely on, and that is canceled when they are stopped. It may
    /// finish before that. If it panics, the deployment restarts.
    fn spawn_helper(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let task = Box::pin(task).then(|()| std::future::pending());
        let until_stopped = self.stop.clone().run_until_cancelled_owned(task);
        let watched =
            self.restart_after_failure(name, until_stopped.map(Option::unwrap_or_default));
        self.lanes.tasks.push(spawn_awaited(name, watched.map(drop)));
    }

    /// Returns a future that runs `task`, and restarts the deployment if the task panics, or returns
    /// before the lanes are stopped.
    fn restart_after_failure(
        &self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) -> TaskFuture<'static, Result<(), Failed>> {
        let supervisor = self.supervisor.this.clone();
        let tasks = self.supervisor.db.tasks.clone();
        let deployment = self.deployment.name.clone();
        let stop = self.stop.clone();
        Box::pin(async move {
            let watched = tasks.watch(name, Some(&deployment), &stop, task).await;
            if let (Err(failed), Some(supervisor)) = (watched, supervisor.upgrade()) {
                supervisor.restart_lanes(deployment, stop, failed);
            }
            watched
        })
    }

    /// Returns the settings and channels with which a lane leases records to `lessee` under these
    /// queue `settings`.
    fn leasing(&self, lessee: LesseeKind, settings: QueueSpec) -> Leasing {
        let throttle = |rate| Throttle::new(self.shard_share().part_of_rate(rate));
        Leasing {
            lessee,
            rate: settings.rate.map(|rate| (rate, throttle(rate))),
            settings: Arc::new(settings),
            route: self.version.settings.dead_letter_route().cloned().map(Arc::new),
            is_paused: self.record.state != DesiredState::Running,
            available: watch::Sender::new(()),
            sessions: self.deployment.sessions.clone(),
        }
    }

    fn sender(&self, requests: Requests) -> Result<Arc<Sender>, SetupError> {
        let key = self.record.lease_key.ok_or(SetupError::NoKey)?;
        let outbox = Arc::clone(&self.supervisor.lane_services.outbox);
        let db = Arc::clone(&self.supervisor.db);
        let limits = self.version.settings.http_limits();
        let share = self.shard_share();
        Sender::new(outbox, db, self.record.id, key, requests, limits, share).map(Arc::new)
    }

    fn shard_share(&self) -> ShardShare {
        ShardShare::new(self.supervisor.db.directory.shard, &self.record.shards)
    }

    /// Creates the expression and filter that select a lane's records; `None` if the lane delivers
    /// all.
    fn selection(&self, lane: &PlannedLane) -> Result<Option<Selection>, SetupError> {
        let settings = self.version.settings.selection();
        let failures = &self.deployment.expression_failures;
        let deleted_ts =
            self.version.settings.queue().and_then(|queue| queue.predecessor_deleted_ts);
        Ok(Selection::new(self.filter_host(), &settings, deleted_ts, &lane.spec, failures)?)
    }

    fn filter_host(&self) -> FilterHost {
        let supervisor = self.supervisor.this.clone();
        FilterHost {
            clock: self.supervisor.db.clock.clone(),
            pool: self.supervisor.workers.front_pool.clone(),
            find_filter: Box::new(move |name, topic| {
                supervisor.upgrade().ok_or(StateError::ShuttingDown)?.filter_of(name, topic)
            }),
        }
    }
}

/// Groups partitions into lanes. A stream module's lane has its timers partition, followed by its
/// share of the source partitions. Any other lane has one partition.
fn group_inputs(planned: Vec<PlannedLane>, stream: Option<&StreamSpec>) -> Vec<Vec<PlannedLane>> {
    let Some(stream) = stream else {
        return planned.into_iter().map(|input| vec![input]).collect();
    };
    let (timers, sources): (Vec<_>, Vec<_>) =
        planned.into_iter().partition(|input| input.spec.topic == stream.timers);
    let mut lanes: BTreeMap<_, _> =
        timers.into_iter().map(|home| (home.id.source.index, vec![home])).collect();
    for input in sources {
        match lanes.get_mut(&stream.lane_of(input.id.source.index)) {
            Some(inputs) => inputs.push(input),
            None => input.status.report_corrupt(
                format!("corrupt: its lane has no cursor in {}", stream.timers),
                None,
            ),
        }
    }
    lanes.into_values().collect()
}

/// Returns the reason why a lane is halted whose cursor was lost, after an operator has accepted
/// that loss.
fn lost_cursor_message(
    LaneSpec { deployment, topic, source, .. }: &LaneSpec,
    version: &VersionRecord,
) -> String {
    let partition = source.index;
    let reset = if version.settings.stream().is_some() {
        format!("`logmill module reset {deployment} --forget-state --to POSITION`")
    } else {
        format!(
            "`logmill module reset {deployment} --topic {topic} --partition {partition} --to POSITION`"
        )
    };
    format!("corrupt: its cursor is lost, and no older one is known; set a position with {reset}")
}
