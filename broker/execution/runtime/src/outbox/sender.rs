//! Sends the records of one lane as HTTP requests, acting as that lane's only worker.
//!
//! The sender leases as many records as it may send concurrently, and reports each result to the
//! lane. Records that are still in flight when the lane stops are resent after a restart, without
//! counting an attempt.
//!
//! Each host has a [*gate*](super::gate) that limits the requests to it. While the host fails, the
//! gate's circuit *breaker* is open, and only a single record at a time is sent, as a *probe*. A
//! record that cannot be sent yet is *postponed*, which costs no attempt.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use logmill_catalog::egress::access::Rejected;
use logmill_catalog::egress::url::host_of;
use logmill_model::{
    DeploymentId, FailureReason, HttpLimits, HttpOutput, KeyPlace, LaneId, Offset, PartitionId,
};
use logmill_state::clock::Clock;
use logmill_state::database::Database;
use logmill_state::delivery::AttemptResult;
use logmill_state::internal::RepairPhase;
use logmill_task::TaskSet;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::task_tracker::TaskTrackerToken;

use super::breaker::Waits;
use super::calls::{CallRetries, CallSender};
use super::flow::{Flow, Permit, ShardShare};
use super::format::WebhookDelivery;
use super::gate::Gate;
use super::module_requests::ModuleRequests;
use super::outcome::{Outcome, had_no_effect};
use super::webhook::Webhook;
use super::{HttpClient, HttpError, HttpRequest, HttpResponse, Outbox, SetupError, WAIT_MAX};
use crate::calls::pending::PendingCalls;
use crate::lanes::status::SharedStatus;
use crate::limits::{LANE_RETRY_WAIT, SENDER_KIB_MAX, SENDING_BYTES_MAX, SENDS_MAX};
use crate::outbox::request_key::{KeyScope, RequestKeys};
use crate::queues::{
    Leased, QueueRequest, QueuedRecord, Receive, ReceiveMode, SettleOutcome, SettledRecord,
};
use crate::requests::tries::RequestTries;
use crate::requests::withheld::Withheld;

/// How long a record is postponed if its host already has its maximum of records in flight, in
/// milliseconds.
const NO_SLOT_MS: u64 = 100;
/// The minimum time for which a record is postponed if its host is down, in milliseconds. Each
/// postponement costs a commit.
const NOT_ADMITTED_MS_MIN: u64 = 500;
/// How long a record is postponed if the webhook's format has failed to render it, in milliseconds.
const NOT_RENDERED_MS: u64 = 10_000;

/// Sends the records of a webhook, or the HTTP requests that a module outputs. All lanes of the
/// deployment share it.
pub(crate) struct Sender {
    outbox: Arc<Outbox>,
    client: Arc<dyn HttpClient>,
    db: Arc<Database>,
    clock: Clock,
    keys: RequestKeys,
    requests: Requests,
    flow: Arc<Flow>,
}

/// How a sender converts records to requests.
pub(crate) enum Requests {
    /// Each record is the body of a request to the webhook's URL.
    Webhook(Box<Webhook>),
    /// Each record is a request that a module has output. The second field tracks which of them may
    /// have reached their receivers.
    Module(Arc<ModuleRequests>, Arc<RequestTries>),
}

impl Requests {
    /// Returns the gate of the only host; `None` if a module may send to several.
    ///
    /// With one host, the sender waits for the gate before it leases a record, so a backlog stays
    /// unread in the log. With several, it must read a record to learn its host, and postpones it
    /// if that host is not ready.
    fn sole_gate(&self) -> Option<&Gate> {
        match self {
            Self::Webhook(webhook) => Some(&webhook.gate),
            Self::Module(requests, _) if requests.gates().len() == 1 => {
                requests.gates().next().map(Arc::as_ref)
            }
            Self::Module(..) => None,
        }
    }
}

/// A sender's connection to its lane.
pub(crate) struct SenderLane {
    pub(crate) keys: KeyScope,
    pub(crate) requests: mpsc::Sender<QueueRequest>,
    /// Notified when a lane that had no records for the sender has some again.
    pub(crate) available: watch::Sender<()>,
    pub(crate) status: SharedStatus,
    /// The end of the lane's partition when the sender started. An earlier sender may have sent any
    /// record before it, and no attempt is counted for that.
    pub(crate) inherited_end: Offset,
}

/// The permits that a record holds from its lease until its result is stored.
struct Slot {
    /// Counts the record toward its lane's maximum of records in flight.
    _number: OwnedSemaphorePermit,
    /// Counts the record's size toward the memory of all senders.
    _memory: OwnedSemaphorePermit,
    /// Counts the record's size toward the memory quota of its lane.
    _quota: OwnedSemaphorePermit,
    /// Makes a shutdown wait for the record.
    _unfinished: TaskTrackerToken,
}

/// A guard for the time in which a lane waits for a host that is down. Dropping it clears that
/// reason from the lane's status.
struct HostDown<'a> {
    status: &'a SharedStatus,
    /// The number of probes that the breaker had sent when the lane began to wait.
    probes: u64,
}

impl Drop for HostDown<'_> {
    fn drop(&mut self) {
        self.status.set_waiting(None);
    }
}

impl Sender {
    /// Creates the sender of a deployment. The idempotency keys of its requests are derived from
    /// `secret`.
    ///
    /// # Errors
    /// Fails if outbound HTTP is disabled on this broker.
    pub(crate) fn new(
        outbox: Arc<Outbox>,
        db: Arc<Database>,
        deployment: DeploymentId,
        secret: [u64; 2],
        requests: Requests,
        limits: HttpLimits,
        share: ShardShare,
    ) -> Result<Self, SetupError> {
        let keys = RequestKeys::new(deployment, secret);
        let clock = db.clock.clone();
        let flow = Arc::new(Flow::new(limits, share, requests.sole_gate().is_some()));
        Ok(Self { client: outbox.client()?, outbox, db, clock, keys, requests, flow })
    }

    /// Creates the sender of a module's HTTP calls, which shares this sender's limits. Returns
    /// `None` for a webhook.
    pub(crate) fn for_calls(
        &self,
        calls: Arc<PendingCalls>,
        retries: CallRetries,
        status: SharedStatus,
    ) -> Option<CallSender> {
        let Requests::Module(requests, _) = &self.requests else { return None };
        Some(CallSender {
            outbox: Arc::clone(&self.outbox),
            client: Arc::clone(&self.client),
            clock: self.clock.clone(),
            keys: self.keys.clone(),
            requests: Arc::clone(requests),
            flow: Arc::clone(&self.flow),
            calls,
            retries,
            large_bodies: Arc::new(Semaphore::new(crate::limits::CALL_LARGE_BODIES_MAX)),
            status,
        })
    }

    /// Sends the lane's records until the deployment is stopped.
    pub(crate) async fn run(self: Arc<Self>, lane: SenderLane, stop: CancellationToken) {
        let (report, reports) = mpsc::channel(SENDS_MAX);
        let send_all = async {
            self.wait_for_swap(lane.keys.lane).await;
            self.take(&lane, report).await;
        };
        tokio::select! {
            () = send_all => {}
            () = settle(&lane.requests, reports) => {}
            () = stop.cancelled() => {}
        }
    }

    /// Waits while a restart has left a repair of the deployment partly applied, since that repair
    /// may have requests to withdraw.
    async fn wait_for_swap(&self, lane: LaneId) {
        let is_swapping = || {
            let replays = self.db.views.replays();
            let last = replays.repairs_of(lane.deployment).next_back();
            last.is_some_and(|(_, repair)| repair.phase == RepairPhase::Swapping)
        };
        if !is_swapping() {
            return;
        }
        let mut changes = self.db.views.watch(PartitionId::REPLAYS);
        while is_swapping() && changes.changed().await.is_ok() {}
    }

    /// Leases records and spawns a task to send each, which passes its result to `report`. Returns
    /// when the lane has stopped. Leases nothing once the outbox is closing.
    async fn take(
        self: &Arc<Self>,
        lane: &SenderLane,
        report: mpsc::Sender<(SettledRecord, Slot)>,
    ) {
        let slots = Arc::new(Semaphore::new(SENDS_MAX));
        let quota = Arc::new(Semaphore::new(SENDER_KIB_MAX as usize));
        let mut available = lane.available.subscribe();
        // Dropping these sets cancels the requests in flight.
        let mut sends = TaskSet::new("HTTP request");
        let mut probe = TaskSet::new("HTTP request");
        let mut still_down = None;

        while !self.outbox.closing.is_cancelled() {
            let Ok(mut numbers) = Arc::clone(&slots).acquire_owned().await else { return };
            let (mode, host_down) = self.wait_for_host(lane, still_down.take()).await;
            let is_probe = host_down.is_some();
            if !is_probe {
                let free = u32::try_from(slots.available_permits()).unwrap_or(0);
                if let Ok(more) = Arc::clone(&slots).try_acquire_many_owned(free) {
                    numbers.merge(more);
                }
            }

            let gate = self.requests.sole_gate();
            let mut permits = self.flow.acquire(numbers.num_permits(), gate, &lane.status).await;
            let kib = u32::try_from(SENDING_BYTES_MAX / 1024).unwrap_or(u32::MAX);
            let Some((mut own, mut memory)) = self.reserve(&quota, kib).await else { return };

            available.mark_unchanged();
            let received = receive(&lane.requests, permits.count(), mode).await;
            let Some(mut leased) = received else { return };
            if leased.records.is_empty() {
                // Due retries would signal `available` at once, although they must wait.
                if mode == ReceiveMode::UntriedProbe {
                    still_down = host_down;
                    continue;
                }
                drop((numbers, permits, memory, own, host_down));
                lane.status.set_throttled(None);
                if available.changed().await.is_err() {
                    return;
                }
                continue;
            }

            let needed: usize = leased.records.iter().map(value_kib).sum();
            if needed > memory.num_permits() {
                // Senders that each kept a part of the memory could wait for each other forever.
                drop((own, memory));
                let kib = u32::try_from(needed).unwrap_or(u32::MAX);
                let Some(reserved) = self.reserve(&quota, kib).await else { return };
                (own, memory) = reserved;
            }

            // Untried records start first, before failing retries can open the breaker.
            leased.records.sort_by_key(|record| record.tried_ts.is_some());
            for record in leased.records {
                let kib = value_kib(&record).min(memory.num_permits());
                let own_kib = kib.min(own.num_permits());
                let (Some(number), Some(memory), Some(quota)) =
                    (numbers.split(1), memory.split(kib), own.split(own_kib))
                else {
                    return;
                };
                let _unfinished = self.outbox.unfinished.token();
                let slot = Slot { _number: number, _memory: memory, _quota: quota, _unfinished };

                let is_repeated = record.attempt > 1
                    || record.redriven_from.is_some()
                    || record.offset < lane.inherited_end;
                let permit = permits.split_one();
                let work =
                    Arc::clone(self).handle(lane.keys, leased.id, record, is_repeated, permit);
                let report = report.clone();
                let tasks = if is_probe { &mut probe } else { &mut sends };
                let db = Arc::clone(&self.db);
                tasks.spawn(async move {
                    // After a panic, the lease expires and the record is sent again.
                    if let Ok(settled) = db.tasks.catch_panic("HTTP request", None, work).await {
                        // Fails only if the sender has exited.
                        drop(report.send((settled, slot)).await);
                    }
                });
            }

            while sends.try_join_next().is_some() {}
            drop((numbers, permits, memory, own));
            // The sender waits for a probe's result, or the next best record would race with it.
            probe.join_next().await;
        }
        // Returning would cancel the requests in flight.
        pending().await
    }

    /// Waits for `kib` KiB of a lane's memory `quota`, or for all of it if that is less, and for
    /// `kib` KiB of the memory of all senders. Returns the two permits in that order.
    async fn reserve(
        &self,
        quota: &Arc<Semaphore>,
        kib: u32,
    ) -> Option<(OwnedSemaphorePermit, OwnedSemaphorePermit)> {
        let own = Arc::clone(quota).acquire_many_owned(kib.min(SENDER_KIB_MAX)).await.ok()?;
        let memory = Arc::clone(&self.outbox.memory).acquire_many_owned(kib).await.ok()?;
        Some((own, memory))
    }

    /// If the deployment sends to only one host, waits while that host's breaker admits no request.
    /// Returns which records to lease. Unless the breaker is closed, that is a single probe, and a
    /// guard is returned with it, which keeps the reason for the wait in the lane's status. Passing
    /// that guard back as `host_down` continues a wait in which the lane found no record that was
    /// never tried.
    async fn wait_for_host<'a>(
        &self,
        lane: &'a SenderLane,
        mut host_down: Option<HostDown<'a>>,
    ) -> (ReceiveMode, Option<HostDown<'a>>) {
        let Some(gate) = self.requests.sole_gate() else { return (ReceiveMode::Default, None) };
        let mut may_have_untried = host_down.is_none();
        loop {
            let (Waits { untried_ms, retry_ms }, is_closed, probes) = {
                let breaker = gate.breaker();
                (breaker.waits(self.clock.now()), breaker.is_closed(), breaker.probes())
            };
            if is_closed {
                return (ReceiveMode::Default, None);
            }

            lane.status.set_waiting(Some(gate.describe_breaker().into()));
            let probes_before =
                host_down.get_or_insert_with(|| HostDown { status: &lane.status, probes }).probes;
            // If another lane was faster, this one still offers its record, for the next probe.
            if retry_ms == 0 || probes != probes_before {
                return (ReceiveMode::Probe, host_down);
            }
            if untried_ms == 0 && may_have_untried {
                return (ReceiveMode::UntriedProbe, host_down);
            }

            let wait_ms = if untried_ms == 0 { retry_ms } else { untried_ms };
            tokio::time::sleep(Duration::from_millis(wait_ms).min(WAIT_MAX)).await;
            may_have_untried = true;
        }
    }

    /// Sends a record, and returns the result for its lane. `is_repeated` is whether the record may
    /// have been sent before.
    async fn handle(
        self: Arc<Self>,
        keys: KeyScope,
        lease: u64,
        record: QueuedRecord,
        is_repeated: bool,
        permit: Permit,
    ) -> SettledRecord {
        let offset = record.offset;
        let id = keys.key(&self.keys, &record);
        let delivery = WebhookDelivery { id: &id, topic: keys.lane.source.topic, queued: &record };
        let sent = match self.decided_by_repair(keys.lane, delivery) {
            Some(settled) => Ok(settled),
            None => self.send(keys.lane, delivery, is_repeated, permit).await,
        };

        let mut settled = sent.unwrap_or_else(|(reason, detail)| {
            // A retry would fail the same way.
            let detail = format!("{reason}: {detail}");
            let reason = FailureReason::Rejected;
            let result = AttemptResult::Failed { reason, at: self.clock.now(), after_ms: None };
            SettledRecord::new(result, detail)
        });

        settled.lease = lease;
        settled.offset = offset;
        if let Requests::Module(_, tries) = &self.requests {
            let is_withheld = match settled.result {
                AttemptResult::Failed { reason, .. } => reason.is_undelivered(),
                _ => false,
            };
            settled.may_have_arrived = !is_withheld && tries.may_have_arrived(offset);
        }
        settled
    }

    /// Returns the result for a module's request that is not sent because of a repair: a withdrawn
    /// request is dropped, and a withheld one becomes a dead letter. Returns `None` if the request
    /// is to be sent.
    fn decided_by_repair(
        &self,
        lane: LaneId,
        delivery: WebhookDelivery<'_>,
    ) -> Option<SettledRecord> {
        let WebhookDelivery { id, queued, .. } = delivery;
        if !matches!(self.requests, Requests::Module(..)) {
            return None;
        }
        // The discarded offsets include all that retention has removed, whose dead letters may
        // still be redriven.
        if self.db.views.discards().of(lane.source).contains(queued.offset)
            && queued.offset >= self.db.log.start_offset(lane.source)
        {
            return Some(SettledRecord::new(AttemptResult::Dropped, String::new()));
        }

        let Withheld { reason, mut detail } = Withheld::from_request(&queued.record)?;
        if reason == FailureReason::Retracted {
            // Without its origin, the key of the original is unknown.
            if queued.record.control(HttpOutput::ORIGIN_HEADER).is_some() {
                detail = format!("{detail}; its idempotency key was {id}");
            }
        } else if queued.redriven_from.is_some() {
            return None;
        }
        let result = AttemptResult::Failed { reason, at: self.clock.now(), after_ms: None };
        Some(SettledRecord::new(result, detail))
    }

    /// Transmits a request once, and keeps track of whether a module's request may have arrived.
    async fn try_request(
        &self,
        lane: LaneId,
        record: &QueuedRecord,
        request: HttpRequest,
    ) -> Result<HttpResponse, HttpError> {
        let client = &*self.client;
        let (module, tries) = match &self.requests {
            Requests::Webhook(hook) => {
                return self.outbox.send(client, request, &hook.masker).await;
            }
            Requests::Module(module, tries) => (module, tries),
        };
        let was_uncertain = tries.may_have_arrived(record.offset);
        tries.begin(record.offset, || self.db.views.cursor(lane));
        let result = self.outbox.send(client, request, &module.masker).await;
        if had_no_effect(&result) && !was_uncertain {
            tries.undo(record.offset);
        }
        result
    }

    /// Sends a record's request and classifies the response, or postpones the record if its host is
    /// not ready for it. Fails if the record is not a valid and granted request.
    async fn send(
        &self,
        lane: LaneId,
        delivery: WebhookDelivery<'_>,
        is_repeated: bool,
        mut permit: Permit,
    ) -> Result<SettledRecord, Rejected> {
        let WebhookDelivery { id, queued: record, .. } = delivery;
        let postponed = |after_ms| {
            let result = AttemptResult::Postponed { at: self.clock.now(), after_ms };
            Ok(SettledRecord::new(result, String::new()))
        };
        let gate: &Gate = match &self.requests {
            Requests::Webhook(webhook) => &webhook.gate,
            Requests::Module(requests, _) => requests.request(&record.record)?.1,
        };

        let Ok(_slot) = gate.slots.try_acquire() else { return postponed(NO_SLOT_MS) };
        let Some(_entered) = self.outbox.closing.run_until_cancelled(gate.enter()).await else {
            return postponed(NO_SLOT_MS);
        };
        if let Err(after_ms) = permit.add_host_token(gate) {
            return postponed(after_ms);
        }

        let mut rendered = None;
        if let Requests::Webhook(webhook) = &self.requests {
            match webhook.formatted_request(delivery).await {
                Ok(request) => rendered = request,
                Err(error) => {
                    tracing::warn!(%error, "failed to render a request; it will be retried");
                    return postponed(NOT_RENDERED_MS);
                }
            }
        }

        let now = self.clock.now();
        let admitted = gate.breaker().admit(now, record.tried_ts);
        if let Err(after_ms) = admitted {
            return postponed(after_ms.max(NOT_ADMITTED_MS_MIN));
        }

        let mut request: HttpRequest = match &self.requests {
            Requests::Webhook(webhook) => {
                rendered.unwrap_or_else(|| webhook.request(id, &record.record, now))
            }
            Requests::Module(requests, _) => requests.request(&record.record)?.0,
        };
        let place = match &self.requests {
            Requests::Webhook(_) => KeyPlace::usual(),
            Requests::Module(requests, _) => requests.key_place(&host_of(&request.url)),
        };
        if !request.has_key(&place) {
            request.set_key(&place, id.as_bytes());
        }
        request.allow_for_upload();
        permit.spend_tokens();
        let sent_in = gate.begin();

        let result = self.try_request(lane, record, request).await;
        let now = self.clock.now();
        let mut outcome = Outcome::from_response(&result, is_repeated, now);
        if let AttemptResult::Failed { reason: reason @ FailureReason::Rejected, .. } =
            &mut outcome.result
            && matches!(&self.requests, Requests::Webhook(webhook) if webhook.retries_client_errors())
        {
            *reason = FailureReason::Retry;
        }
        gate.report(sent_in, &outcome, now);
        Ok(SettledRecord::new(outcome.result, outcome.detail))
    }
}

/// Returns the size of a record's value in KiB, rounded down.
fn value_kib(queued: &QueuedRecord) -> usize {
    queued.record.value.as_ref().map_or(0, |value| value.len() / 1024)
}

/// Leases the available records, possibly none. Returns `None` if the lane has stopped.
async fn receive(
    requests: &mpsc::Sender<QueueRequest>,
    records_max: usize,
    mode: ReceiveMode,
) -> Option<Leased> {
    let (reply, replied) = oneshot::channel();
    let receive = Receive {
        records_max,
        bytes_max: SENDING_BYTES_MAX,
        lease_ms: None,
        lessee: None,
        mode,
        reply,
    };
    requests.send(QueueRequest::Receive(receive)).await.ok()?;
    replied.await.ok()
}

/// Settles the results in `reports` with the lane, and retries each until it is stored. Only then
/// are the permits released that count the record toward the limits on records and memory in
/// flight.
async fn settle(
    requests: &mpsc::Sender<QueueRequest>,
    mut reports: mpsc::Receiver<(SettledRecord, Slot)>,
) {
    let mut pending = Vec::new();
    loop {
        if pending.is_empty() {
            if reports.recv_many(&mut pending, SENDS_MAX).await == 0 {
                return;
            }
        } else {
            tokio::time::sleep(LANE_RETRY_WAIT).await;
            while let Ok(more) = reports.try_recv() {
                pending.push(more);
            }
        }

        let (reply, replied) = oneshot::channel();
        let settled = pending.iter().map(|(settled, _)| settled.clone()).collect();
        if requests.send(QueueRequest::Settle(settled, reply)).await.is_err() {
            return;
        }
        let Ok(outcomes) = replied.await else { return };
        let mut outcomes = outcomes.into_iter();
        pending.retain(|_| matches!(outcomes.next(), Some(SettleOutcome::Failed(_))));
    }
}
