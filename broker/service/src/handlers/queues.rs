//! The operations on queues and their workers.
//!
//! A queue *leases* records to workers, which then *settle* each lease with an *answer*, such as an
//! ack. One *poll* can do both. *Delayed* records become available at a later time. A *shard* is a
//! log with one owning broker, and the *controller* shard has all definitions and consumer groups.

use logmill_engine::{Error, Polled, QueuedRecord, WaitReason};
use logmill_model::{
    BatchBuilder, DeploymentName, OnFailure, QueueSpec, RecordSelection, Right, ShardId,
    StartPosition, Timestamp, TopicName, World,
};
use logmill_wire::{
    DeadLettersMarked, DeploymentDescription, LeaseDescription, LeasedRecords, Mode, QueuePoll,
    QueueReply, ResetRequest, ops,
};
use serde_json::json;

use super::{Result, list, parameters, report_all};
use crate::caller::Caller;
use crate::context::Context;
use crate::operation::{Cost, Handler, Scope};
use crate::permission::Permission;

/// Runs a poll in this shard: settles its leases, and leases new records within the caller's quota.
pub(crate) async fn poll(cx: &Context, mut poll: QueuePoll) -> Result<Polled> {
    if poll.answers.is_empty() {
        cx.identity().meter().ready_to_read().await;
    }
    skip_leasing_over_quota(&cx.caller, &mut poll);
    poll.worker.get_or_insert_with(|| default_worker(&cx.caller));
    let format = |reason: &WaitReason| cx.redactor().format_wait_reason(reason);
    let polled = cx.engine().queues().poll(cx.principal(), poll, &format).await?;
    record_sent(&cx.caller, &polled);
    Ok(polled)
}

/// The name for a worker that gives none: its protocol and address.
pub(crate) fn default_worker(caller: &Caller) -> String {
    let peer = caller.identity().peer();
    format!("{}://{}", peer.protocol, peer.address)
}

/// Counts the records that a poll has leased, in the metrics and against the caller's quota.
pub(crate) fn record_sent(caller: &Caller, polled: &Polled) {
    let bytes =
        polled.records.iter().map(|(_, queued)| BatchBuilder::encoded_bytes(&queued.record)).sum();
    caller.identity().meter().record_sent(polled.records.len(), bytes);
}

/// Makes a poll that settles leases lease no new records while the caller's quota is used up.
/// Delaying such a poll instead would let its leases expire.
pub(crate) fn skip_leasing_over_quota(caller: &Caller, poll: &mut QueuePoll) {
    if !poll.answers.is_empty()
        && caller
            .identity()
            .meter()
            .throttle()
            .is_some_and(|throttle| throttle.consume.blocked_until().is_some())
    {
        poll.max = 0;
    }
}

/// Waits until the largest response to a poll would fit into the memory for responses. Does not
/// keep that memory.
pub(crate) async fn wait_for_response_memory(caller: &Caller) {
    caller.identity().peer().responses.permit().grow(QueuePoll::BYTES_MAX as usize, 0).await;
}

impl Handler for ops::QueuePoll {
    fn permission(&self) -> Permission<'_> {
        Permission::Queue(Right::Consume, &self.0.queue)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        to_reply(poll(cx, *self.0).await?)
    }
}

/// Converts the result of a poll to its response in the native protocol, with the records in one
/// batch.
pub(crate) fn to_reply(polled: Polled) -> Result<QueueReply> {
    let Polled { outcomes, topic, partition, until, records } = polled;
    let mut batch = BatchBuilder::default();
    let mut leases = Vec::with_capacity(records.len());
    for (id, QueuedRecord { record, attempt, offset, append_ts, .. }) in records {
        batch.push(&record)?;
        leases.push(LeaseDescription { id, attempt, offset, append_ts });
    }
    let records = (!leases.is_empty()).then(|| {
        let batch = batch.seal();
        let crc = batch.crc();
        let batch = batch.bytes().clone();
        LeasedRecords { topic, partition, until_ts: until, leases, batch, crc }
    });
    Ok(QueueReply { outcomes, records })
}

impl Handler for ops::QueueLs {
    const COST: Cost = Cost::Large;

    fn permission(&self) -> Permission<'_> {
        Permission::Authenticated
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        list(cx, |cx| async move {
            let all = report_all(&cx).await.into_iter();
            all.filter_map(|deployment| visible_queue(&cx, deployment)).collect::<Vec<_>>()
        })
        .await
    }
}

/// Returns the description of a queue as far as the caller may see it, or `None` if the caller may
/// not see it or the deployment is not a queue. A worker sees the queue's progress, but not the
/// settings and messages that may name other resources.
fn visible_queue(cx: &Context, mut queue: DeploymentDescription) -> Option<DeploymentDescription> {
    if queue.world != World::Queue {
        return None;
    }
    if cx.allows(Permission::Deployment(&queue.name)) {
        return Some(queue);
    }
    let may_receive = cx.allows(Permission::LocalQueue(Right::Consume, &queue.name));
    // The name may belong to another queue by now.
    if !may_receive || cx.principal().require(Right::Consume, &queue.sources).is_err() {
        return None;
    }
    if let Some(QueueSpec { delivery, selection, .. }) = queue.settings.queue_mut() {
        *selection = RecordSelection { expression: None, filter: None };
        if let OnFailure::DeadLetter { dlq } = &mut delivery.on_failure
            && !cx.principal().sees(dlq)
        {
            *dlq = queue.name.dead_letter_topic();
        }
    }
    queue.own_topics.retain(|topic| cx.principal().sees(topic));
    queue.reason = None;
    for lane in &mut queue.lanes {
        lane.waiting = None;
    }
    if let Some(failures) = &mut queue.expression_failures {
        "hidden".clone_into(&mut failures.last_error);
    }
    Some(queue)
}

impl Handler for ops::QueuePending {
    const COST: Cost = Cost::Large;

    fn permission(&self) -> Permission<'_> {
        Permission::Queue(Right::Deploy, &self.queue)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().queues().pending(&self)
    }
}

impl Handler for ops::QueueRelease {
    fn permission(&self) -> Permission<'_> {
        Permission::Queue(Right::Deploy, &self.queue)
    }

    fn detail(&self) -> String {
        parameters([json!(self.only)])
    }

    fn resolved_detail(response: &Self::Response) -> Option<String> {
        Some(format!("released={}", response.released))
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        let format = |reason: &WaitReason| cx.redactor().format_wait_reason(reason);
        cx.engine().queues().release(&self, &format).await
    }
}

impl Handler for ops::QueueSeek {
    fn permission(&self) -> Permission<'_> {
        Permission::DeadLetters(&self.queue)
    }

    fn detail(&self) -> String {
        parameters([json!(Self { mode: Mode::default(), ..self.clone() })])
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().cursors().seek(self).await
    }
}

/// Whether a topic has readers other than `queue`, or this broker cannot rule that out.
fn may_have_other_readers(cx: &Context, queue: &DeploymentName, topic: &TopicName) -> bool {
    let has_other = cx.engine().shards().with_definitions(|catalog| {
        catalog.readers_of(topic).any(|(reader, _)| reader != queue)
            || catalog.targeting(topic).any(|(_, user)| user.tables().contains(topic))
    });
    if has_other {
        return true;
    }
    // Only the owner of the controller shard knows the groups.
    let Some(first) = cx.service().shard(ShardId::CONTROLLER) else { return true };
    let groups = first.engine.groups();
    groups.names().iter().any(|group| groups.topics_of(group).contains(topic))
}

/// The operation that skips all records which a queue has in one shard, including leased ones, and
/// cancels its delayed records. [`Queues::purge`](crate::Queues::purge) does this in all shards.
#[derive(Debug, Clone)]
pub struct QueuePurge {
    /// The queue to purge.
    pub name: DeploymentName,
}
operation!("queue.purge" QueuePurge -> (), Admin);

impl Handler for QueuePurge {
    fn permission(&self) -> Permission<'_> {
        Permission::Queue(Right::Admin, &self.name)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        const PAGE_MAX: usize = 1000;
        let Self { name } = self;
        let mut topics = Vec::new();
        for topic in cx.engine().queues().settings(&name)?.on {
            // Delayed records belong to the topic, and once due they look like any other record.
            let count = cx.engine().schedules().list(0, |other| *other == topic).total;
            if !may_have_other_readers(cx, &name, &topic) {
                topics.push(topic);
            } else if count > 0 {
                return Err(Error::QueueRejected(format!(
                    "cannot purge {name}: its topic {topic} has other readers (or, in a cluster, may have consumer groups on another broker), which would lose the delayed records ({count}); wait until they are due, or cancel them for all readers with `logmill schedule cancel`"
                )));
            }
        }
        let delayed = || cx.engine().schedules().list(PAGE_MAX, |topic| topics.contains(topic));
        for _ in 0..delayed().total.div_ceil(PAGE_MAX as u64) {
            for schedule in delayed().schedules {
                cx.engine().schedules().cancel(schedule.id).await?;
            }
        }
        let reset = ResetRequest {
            name,
            to: StartPosition::Latest,
            topic: None,
            partition: None,
            forget_claims: None,
            forget_state: None,
            mode: Mode::Force,
        };
        cx.engine().cursors().reset(reset).await.map(drop)
    }
}

/// The operation that records the time of a [`QueuePurge`] in the controller shard, so that a
/// purged message can be sent again without counting as a duplicate.
#[derive(Debug, Clone)]
pub(crate) struct QueueNotePurge(pub(crate) DeploymentName);
operation!("queue.note-purge" QueueNotePurge -> (), Admin);

impl Handler for QueueNotePurge {
    const SCOPE: Scope = Scope::Controller;

    fn permission(&self) -> Permission<'_> {
        Permission::Queue(Right::Admin, &self.0)
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        cx.engine().queues().note_purge(&self.0).await
    }
}

/// The operation by which a consumer of a dead-letter topic sends dead letters back to their queue.
/// It needs only the right to produce to that queue, since the consumer could also resend the
/// records.
#[derive(Debug, Clone)]
pub(crate) struct QueueRedrive(pub(crate) ops::DlqRedrive);
operation!("dlq.redrive" QueueRedrive -> DeadLettersMarked, Admin);

impl Handler for QueueRedrive {
    fn permission(&self) -> Permission<'_> {
        Permission::Queue(Right::Produce, &self.0.name)
    }

    fn detail(&self) -> String {
        self.0.detail()
    }

    async fn run(self, cx: &Context) -> Result<Self::Response> {
        self.0.run(cx).await
    }
}

/// The number of records in a queue by state, and the time of its last change.
#[derive(Debug, Clone, Copy, Default, serde::Serialize, serde::Deserialize)]
pub struct QueueStats {
    /// The number of records that are waiting for a worker.
    pub available: u64,
    /// The number of records that workers have leased.
    pub leased: u64,
    /// The number of records that become available only later.
    pub delayed: u64,
    /// When the queue's newest version was deployed.
    pub modified_ts: Timestamp,
}
