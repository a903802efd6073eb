//! Starts leased lanes, whose records go to external workers or to this broker's sender.

use std::sync::Arc;

use logmill_model::{Backoff, BuiltIn, DesiredState, LaneId, Order, TopicName, WebhookSettings};
use logmill_state::delivery::{DeliveryPolicy, ParkedLimits};
use logmill_state::internal::{DeploymentRecord, VersionRecord};
use logmill_state::limits::PARKED_BYTES_MAX;
use logmill_state::seed::seed;
use logmill_state::views::cursors::LaneCursor;
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use crate::lanes::LaneStatus;
use crate::limits::{
    PARKED_RECORDS_MAX, QUEUE_REQUESTS_MAX, REDRIVES_MAX, REQUEST_ATTEMPTS_MAX, REQUEST_BACKOFF_MS,
};
use crate::outbox::module_requests::ModuleRequests;
use crate::outbox::request_key::KeyScope;
use crate::outbox::selection::{FilterHost, Selection};
use crate::outbox::sender::{Requests, Sender, SenderLane};
use crate::outbox::webhook::Webhook;
use crate::queues::lane::{LaneChannels, QueueLane};
use crate::queues::{Queue, QueueLaneContext, QueueRequest};
use crate::supervisor::Supervisor;
use crate::supervisor::deployment::{Deployment, Lanes};

/// The deployment that is being started.
#[derive(Clone, Copy)]
struct Parts<'a> {
    deployment: &'a Deployment,
    record: &'a DeploymentRecord,
    version: &'a VersionRecord,
}

/// A lane to start.
struct LaneSpec<'a> {
    id: LaneId,
    topic: &'a TopicName,
    cursor: &'a LaneCursor,
    policy: DeliveryPolicy,
}

impl Supervisor {
    /// Starts a deployment that has no module.
    ///
    /// # Errors
    /// The reason it cannot run.
    pub(crate) fn start_built_in(
        &self,
        deployment: &Deployment,
        record: &DeploymentRecord,
        version: &VersionRecord,
    ) -> Result<(), String> {
        let parts = Parts { deployment, record, version };
        match &version.settings.built_in {
            Some(BuiltIn::Queue { lease_ms }) => {
                self.start_queue(parts, *lease_ms);
                Ok(())
            }
            Some(BuiltIn::Webhook(settings)) => self.start_webhook(parts, settings),
            Some(BuiltIn::Binding(_)) | None => Ok(()),
        }
    }

    /// Starts a queue's lanes, even if it is paused, so that workers can still settle records.
    fn start_queue(&self, parts: Parts<'_>, lease_ms: u64) {
        let Parts { deployment, record, version } = parts;
        let Some(key) = record.lease_key else { return };
        let (stop, stopped) = watch::channel(false);
        let available = Arc::new(watch::Sender::new(()));
        let mut queue = Queue::new(key, Arc::clone(&available), self.db.clock.now());
        let mut lanes = Lanes { stop: Some(stop), ..Lanes::default() };
        let context = QueueLaneContext { lease_ms, ..context(parts, available) };
        let catalog = self.db.views.catalog();
        for (id, cursor) in self.db.views.lanes_of(record.id) {
            let Some(topic) = catalog.topic_name(id.source.topic) else { continue };
            let seed = seed(&deployment.name, topic, id.source.index);
            let policy = DeliveryPolicy::new(&version.settings, seed);
            let lane = LaneSpec { id, topic, cursor: &cursor, policy };
            let requests = self.start_leased(lane, context.clone(), &stopped, &mut lanes);
            queue.lanes.extend(requests.map(|requests| (id, requests)));
        }
        lanes.queue = Some(Arc::new(queue));
        deployment.set_lanes(lanes);
    }

    /// Starts a webhook's lanes and their senders.
    fn start_webhook(&self, parts: Parts<'_>, settings: &WebhookSettings) -> Result<(), String> {
        let Parts { deployment, record, version } = parts;
        let webhook = Webhook::new(&deployment.name, settings, &self.lane_services().outbox)?;
        let sender = self.sender(record, Requests::Webhook(webhook))?;
        let (stop, stopped) = watch::channel(false);
        let mut lanes = Lanes { stop: Some(stop), ..Lanes::default() };
        let catalog = self.db.views.catalog();
        for (id, cursor) in self.db.views.lanes_of(record.id) {
            let Some(topic) = catalog.topic_name(id.source.topic) else { continue };
            let seed = seed(&deployment.name, topic, id.source.index);
            let policy = DeliveryPolicy::new(&version.settings, seed);
            let source = (topic.clone(), id.source.index);
            let selection = Selection::new(
                self.filter_host(),
                settings,
                source,
                &deployment.expression_failures,
            )?;
            let lane = LaneSpec { id, topic, cursor: &cursor, policy };
            self.start_sending(parts, lane, &sender, selection, &stopped, &mut lanes);
        }
        deployment.set_lanes(lanes);
        Ok(())
    }

    /// Starts the lane that sends the HTTP requests of a consumer's module.
    pub(crate) fn start_requests(
        &self,
        deployment: &Deployment,
        record: &DeploymentRecord,
        version: &VersionRecord,
        stopped: &watch::Receiver<bool>,
        lanes: &mut Lanes,
    ) {
        let parts = Parts { deployment, record, version };
        let Some((id, cursor)) = self.db.views.requests_lane(record.id) else { return };
        let requests = ModuleRequests::new(&version.settings.http, &self.lane_services().outbox);
        let sender = requests.and_then(|requests| self.sender(record, Requests::Module(requests)));
        let sender = match sender {
            Ok(sender) => sender,
            Err(why) => {
                tracing::error!(deployment = %deployment.name, why, "cannot send the deployment's HTTP requests");
                let status = LaneStatus { waiting: Some(why), ..LaneStatus::default() };
                lanes.statuses.insert(id, Arc::new(Mutex::new(status)));
                return;
            }
        };
        let topic = TopicName::requests();
        let (first_ms, max_ms) = REQUEST_BACKOFF_MS;
        let policy = DeliveryPolicy {
            max_attempts: REQUEST_ATTEMPTS_MAX,
            backoff: Backoff::Exponential { first_ms, max_ms },
            seed: seed(&deployment.name, &topic, id.source.index),
            order: Order::Key,
            limits: ParkedLimits { records: PARKED_RECORDS_MAX as u64, bytes: PARKED_BYTES_MAX },
        };
        let lane = LaneSpec { id, topic: &topic, cursor: &cursor, policy };
        self.start_sending(parts, lane, &sender, None, stopped, lanes);
    }

    fn filter_host(&self) -> FilterHost {
        let this = self.this.clone();
        FilterHost {
            clock: self.db.clock.clone(),
            pool: self.workers.front_pool.clone(),
            find_filter: Box::new(move |name| {
                let this = this.upgrade().ok_or("shutting down")?;
                this.ready(&this.db.views.catalog(), name)
            }),
        }
    }

    fn sender(&self, record: &DeploymentRecord, requests: Requests) -> Result<Arc<Sender>, String> {
        let key = record.lease_key.ok_or("its key is missing; deploy it again")?;
        let outbox = Arc::clone(&self.lane_services().outbox);
        let clock = self.db.clock.clone();
        Ok(Arc::new(Sender::new(outbox, clock, key, requests)?))
    }

    /// Starts a lane and its sender.
    fn start_sending(
        &self,
        parts: Parts<'_>,
        lane: LaneSpec<'_>,
        sender: &Arc<Sender>,
        selection: Option<Selection>,
        stopped: &watch::Receiver<bool>,
        lanes: &mut Lanes,
    ) {
        let LaneSpec { id, cursor, .. } = lane;
        let available = Arc::new(watch::Sender::new(()));
        let context =
            QueueLaneContext { has_sender: true, ..context(parts, Arc::clone(&available)) };
        let requests = self.start_leased(lane, context, stopped, lanes);
        if let Some((requests, status)) = requests.zip(lanes.statuses.get(&id).cloned()) {
            let upgrade_ts = parts.record.upgrade.map(|upgrade| upgrade.time);
            let keys = KeyScope { lane: id, reset_ts: cursor.record.reset_ts, upgrade_ts };
            let lane = SenderLane { keys, requests, available, status, selection };
            lanes.tasks.push(tokio::spawn(Arc::clone(sender).run(lane, stopped.clone())));
        }
    }

    /// Starts a lane that leases records. Returns `None` if it is halted.
    fn start_leased(
        &self,
        LaneSpec { id, topic, cursor, policy }: LaneSpec<'_>,
        context: QueueLaneContext,
        stopped: &watch::Receiver<bool>,
        lanes: &mut Lanes,
    ) -> Option<mpsc::Sender<QueueRequest>> {
        let status = Arc::<Mutex<LaneStatus>>::default();
        lanes.statuses.insert(id, Arc::clone(&status));
        if let Some(why) = self.halted(&context.deployment, topic, id, cursor) {
            *status.lock() = LaneStatus::corrupt(why, None);
            return None;
        }
        let (redrive, redrives) = mpsc::channel(REDRIVES_MAX);
        let (request, requests) = mpsc::channel(QUEUE_REQUESTS_MAX);
        lanes.redrives.insert(id, redrive);
        let channels = LaneChannels { requests, redrives, stop: stopped.clone(), status };
        let db = Arc::clone(&self.db);
        let context = QueueLaneContext { tracer: self.lane_services().tracer.clone(), ..context };
        let lane = QueueLane::new(db, context, id, topic.clone(), policy, channels);
        lanes.tasks.push(tokio::spawn(lane.run()));
        Some(request)
    }
}

fn context(
    Parts { deployment, record, version }: Parts<'_>,
    available: Arc<watch::Sender<()>>,
) -> QueueLaneContext {
    QueueLaneContext {
        deployment: deployment.name.clone(),
        version: record.active_version,
        dlq: version.settings.dlq.clone(),
        lease_ms: 0,
        is_paused: record.state != DesiredState::Running,
        has_sender: false,
        tracer: None,
        log: Arc::clone(&deployment.log),
        available,
    }
}
