//! Starts leased lanes, whose records go to external workers or to this broker's sender.

use std::sync::Arc;

use logmill_model::internal::{DeploymentRecord, VersionRecord};
use logmill_model::{Backoff, BuiltIn, DesiredState, LaneId, Order, TopicName, WebhookSettings};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use super::lane::{LaneChannels, QueueLane};
use super::{Queue, QueueLaneContext, QueueRequest};
use crate::delivery::{DeliveryPolicy, ParkedLimits};
use crate::lanes::LaneStatus;
use crate::lanes::deployment::{Deployment, Lanes};
use crate::lanes::deployments::Deployments;
use crate::limits::{
    PARKED_BYTES_MAX, PARKED_RECORDS_MAX, QUEUE_REQUESTS_MAX, REDRIVES_MAX, REQUEST_ATTEMPTS_MAX,
    REQUEST_BACKOFF_MS,
};
use crate::outbox::module_requests::ModuleRequests;
use crate::outbox::request_key::KeyScope;
use crate::outbox::selection::Selection;
use crate::outbox::sender::{Requests, Sender, SenderLane};
use crate::outbox::webhook::Webhook;
use crate::seed::seed;
use crate::views::cursors::LaneCursor;

/// What is started of a deployment.
type Parts<'a> = (&'a Deployment, &'a DeploymentRecord, &'a VersionRecord);

impl Deployments {
    /// Starts a deployment that has no module.
    ///
    /// # Errors
    /// Why it can't run.
    pub(crate) fn start_built_in(&self, parts: Parts<'_>) -> Result<(), String> {
        match &parts.2.settings.built_in {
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
        let (deployment, record, version) = parts;
        let Some(key) = record.lease_key else { return };
        let (stop, stopped) = watch::channel(false);
        let available = Arc::new(watch::Sender::new(()));
        let mut queue = Queue::new(key, Arc::clone(&available), self.services.clock.now());
        let mut lanes = Lanes { stop: Some(stop), ..Lanes::default() };
        let context = QueueLaneContext { lease_ms, ..context(parts, available) };
        let catalog = self.services.views.catalog();
        for (id, cursor) in self.services.views.lanes_of(record.id) {
            let Some(topic) = catalog.topic_name(id.source.topic) else { continue };
            let seed = seed(&deployment.name, topic, id.source.index);
            let policy = DeliveryPolicy::new(&version.settings, seed);
            let lane = (id, topic, &cursor);
            let requests = self.start_leased(lane, context.clone(), policy, &stopped, &mut lanes);
            queue.lanes.extend(requests.map(|requests| (id, requests)));
        }
        lanes.queue = Some(Arc::new(queue));
        deployment.set_lanes(lanes);
    }

    /// Starts a webhook's lanes and their senders.
    fn start_webhook(&self, parts: Parts<'_>, settings: &WebhookSettings) -> Result<(), String> {
        let (deployment, record, version) = parts;
        let webhook = Webhook::new(&deployment.name, settings, &self.lane_parts().outbox)?;
        let sender = self.sender(record, Requests::Webhook(webhook))?;
        let (stop, stopped) = watch::channel(false);
        let mut lanes = Lanes { stop: Some(stop), ..Lanes::default() };
        let catalog = self.services.views.catalog();
        for (id, cursor) in self.services.views.lanes_of(record.id) {
            let Some(topic) = catalog.topic_name(id.source.topic) else { continue };
            let seed = seed(&deployment.name, topic, id.source.index);
            let policy = DeliveryPolicy::new(&version.settings, seed);
            let source = (topic.clone(), id.source.index);
            let selection = Selection::new(
                self.itself.clone(),
                settings,
                source,
                &deployment.expression_failures,
            )?;
            let lane = (id, topic, &cursor);
            self.start_sending(parts, (lane, policy), (&sender, selection), &stopped, &mut lanes);
        }
        deployment.set_lanes(lanes);
        Ok(())
    }

    /// Starts the lane that sends the HTTP requests of a consumer's module.
    pub(crate) fn start_requests(
        &self,
        parts: Parts<'_>,
        stopped: &watch::Receiver<bool>,
        lanes: &mut Lanes,
    ) {
        let (deployment, record, version) = parts;
        let Some((id, cursor)) = self.services.views.requests_lane(record.id) else { return };
        let requests = ModuleRequests::new(&version.settings.http, &self.lane_parts().outbox);
        let sender = requests.and_then(|it| self.sender(record, Requests::Module(it)));
        let sender = match sender {
            Ok(sender) => sender,
            Err(why) => {
                tracing::error!(deployment = %deployment.name, why, "its HTTP requests are not sent");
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
        let lane = (id, &topic, &cursor);
        self.start_sending(parts, (lane, policy), (&sender, None), stopped, lanes);
    }

    fn sender(&self, record: &DeploymentRecord, requests: Requests) -> Result<Arc<Sender>, String> {
        let key = record.lease_key.ok_or("its key is missing; deploy it again")?;
        let (outbox, clock) = (Arc::clone(&self.lane_parts().outbox), self.services.clock.clone());
        Ok(Arc::new(Sender::new(outbox, clock, key, requests)?))
    }

    /// Starts a lane and its sender.
    fn start_sending(
        &self,
        parts: Parts<'_>,
        (lane, policy): ((LaneId, &TopicName, &LaneCursor), DeliveryPolicy),
        (sender, selection): (&Arc<Sender>, Option<Selection>),
        stopped: &watch::Receiver<bool>,
        lanes: &mut Lanes,
    ) {
        let (id, available) = (lane.0, Arc::new(watch::Sender::new(())));
        let context =
            QueueLaneContext { has_sender: true, ..context(parts, Arc::clone(&available)) };
        let requests = self.start_leased(lane, context, policy, stopped, lanes);
        if let Some((requests, status)) = requests.zip(lanes.statuses.get(&id).cloned()) {
            let upgrade_ts = parts.1.upgrade.map(|upgrade| upgrade.time);
            let keys = KeyScope { lane: id, reset_ts: lane.2.record.reset_ts, upgrade_ts };
            let lane = SenderLane { keys, requests, available, status, selection };
            lanes.tasks.push(tokio::spawn(Arc::clone(sender).run(lane, stopped.clone())));
        }
    }

    /// Starts a lane that leases records. Returns `None` if it is halted.
    fn start_leased(
        &self,
        (id, topic, cursor): (LaneId, &TopicName, &LaneCursor),
        context: QueueLaneContext,
        policy: DeliveryPolicy,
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
        let services = Arc::clone(&self.services);
        let context = QueueLaneContext { tracer: self.lane_parts().tracer.clone(), ..context };
        let lane = QueueLane::new(services, context, (id, topic.clone()), policy, channels);
        lanes.tasks.push(tokio::spawn(lane.run()));
        Some(request)
    }
}

fn context(
    (deployment, record, version): Parts<'_>,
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
