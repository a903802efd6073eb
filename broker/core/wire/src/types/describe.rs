//! Descriptions that the broker returns. Field names are those of the CLI's JSON.

use std::collections::BTreeSet;

use derive_more::Display;
use logmill_model::{
    BudgetKind, CorruptionDescription, Counts, DeploymentName, DeploymentSpec, DiskLevel,
    DiskUsage, Exchange, LogLevel, ModuleDigest, ModuleLimits, Offset, Owner, ShardId, Timestamp,
    TokenName, TopicName, TopicPolicy, TransactionalId, WebhookScheme, World, named_enum,
};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::ReplayId;

/// A topic.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicDescription {
    /// Its name.
    pub name: TopicName,
    /// When it was created.
    pub created_ts: Timestamp,
    /// How long records are kept.
    pub policy: TopicPolicy,
    /// Its settings that have Kafka's names, apart from the policy.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub kafka_settings: logmill_model::KafkaSettings,
    /// Its labels.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub labels: logmill_model::TopicLabels,
    /// The name and the settings that a gateway keeps for the topic; `None` unless a gateway's client has created it.
    pub gateway: Option<logmill_model::GatewayTopic>,
    /// Its settings as an exchange, if it was declared as one.
    pub exchange: Option<Exchange>,
    /// Its partitions, in order.
    pub partitions: Vec<PartitionDescription>,
    /// How its partitions are assigned to shards.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub placement: logmill_model::Placement,
    /// The shard of partition 0, in a cluster.
    pub shard: Option<ShardId>,
    /// Set if the topic is spread: partition `p` is in `shards[p % shards.len()]`. Adding partitions
    /// may extend the list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shards: Vec<ShardId>,
    /// The signature scheme of incoming webhooks, if the topic has a webhook secret.
    pub webhook: Option<WebhookScheme>,
    /// Where the body of an incoming webhook has its record key; absent if the URL chooses the key.
    pub webhook_key: Option<logmill_model::Pointer>,
    /// The project and environment that created it, if any.
    pub owner: Option<Owner>,
    /// The number of corrections that repairs have written for its records; absent if 0.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub corrections: u64,
}

/// A partition of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionDescription {
    /// Its number.
    pub partition: u32,
    /// The first existing offset.
    pub start: Offset,
    /// The durable end: the offset of the next record.
    pub end: Offset,
    /// The first offset of its oldest open transaction, at which readers stop. None if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stable_end: Option<Offset>,
    /// Size of the existing batches with their envelopes, which retention uses.
    pub bytes: u64,
    /// Number of offsets lost to corruption, accepted or not. An upper bound for the lost records:
    /// if their number is unknown, the end moves past every offset they may have had.
    pub lost: u64,
}

impl TopicDescription {
    /// Whether it is deleted with the last binding from it.
    #[must_use]
    pub fn is_auto_delete(&self) -> bool {
        self.policy.route_only
            && self.exchange.as_ref().is_some_and(|exchange| exchange.auto_delete)
    }

    /// The number of records in all partitions. A route-only topic has offsets, but no records.
    #[must_use]
    pub fn records(&self) -> u64 {
        if self.policy.route_only {
            return 0;
        }
        self.partitions.iter().map(PartitionDescription::records).sum()
    }
}

impl PartitionDescription {
    /// Number of records by offsets; compaction may have removed some.
    pub fn records(&self) -> u64 {
        self.start.distance_to(self.end).saturating_sub(self.lost)
    }
}

named_enum! {
    /// Whether a deployment runs.
    DeploymentStatus {
        /// Its module is being compiled.
        Compiling = "compiling",
        /// It runs.
        Running = "running",
        /// Halted until it is resumed.
        Paused = "paused",
        /// It cannot run; the description has the reason.
        Failed = "failed",
    }
}

/// A deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeploymentDescription {
    /// Its name.
    pub name: DeploymentName,
    /// The module's world.
    pub world: World,
    /// Its status.
    pub state: DeploymentStatus,
    /// Why it is paused or failed.
    pub reason: Option<String>,
    /// The version that is active.
    pub active_version: u32,
    /// The module; None for a queue, binding or webhook.
    pub digest: Option<ModuleDigest>,
    /// The settings of the active version.
    pub settings: DeploymentSpec,
    /// The limits of its instances.
    pub limits: ModuleLimits,
    /// The topics that it reads.
    pub sources: Vec<TopicName>,
    /// Its lanes; empty for a router or filter. A stream module has an element for each partition of its
    /// sources and of its timers topic.
    pub lanes: Vec<LaneDescription>,
    /// The lanes of a stream module, in order; empty for other kinds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stream_lanes: Vec<StreamLaneDescription>,
    /// Record counts of all lanes.
    pub counts: Counts,
    /// Number of open records in its dead-letter topic. In a shared topic only its own count, and
    /// those that the broker has not indexed yet.
    pub open_dead_letters: u64,
    /// The sources of a consumer whose records a repair has corrected after the consumer read them; absent if there are none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stale_sources: BTreeSet<TopicName>,
    /// The number of open sessions of a queue; absent if 0.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub sessions: u64,
    /// The topics that end with a queue that has a lifetime, unless something else uses them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub own_topics: Vec<TopicName>,
    /// The HTTP requests of its module; absent if it may send none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<RequestsDescription>,
    /// Absent unless the expression of a binding, queue or webhook has failed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expression_failures: Option<ExpressionFailures>,
    /// The project and environment that created it, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
}

/// Evaluations of an expression that failed, so that their records did not match. The count starts
/// again when the expression or the version of a binding changes, and when the broker restarts. For an SNS
/// subscription, it includes the messages that its queue did not get, because it was missing or denied them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{count} (last: {last_error})")]
pub struct ExpressionFailures {
    /// Their number.
    pub count: u64,
    /// The most recent error, at most 1 KiB.
    pub last_error: String,
}

impl DeploymentDescription {
    /// Whether a redrive of this dead letter would be behind the watermark of its lane. Timers and HTTP
    /// requests are never late.
    #[must_use]
    pub fn is_late(&self, dead_letter: &crate::DeadLetterSummary) -> bool {
        let source = &dead_letter.source;
        let is_record = self.settings.on.iter().any(|topic| topic.as_str() == source.topic);
        let number = self.settings.stream().map(|stream| stream.lane_of(source.partition));
        let lane = self.stream_lanes.iter().find(|lane| Some(lane.lane) == number);
        let times = dead_letter.event_ts.zip(lane.and_then(|lane| lane.watermark));
        is_record && times.is_some_and(|(event_ts, watermark)| event_ts < watermark)
    }

    /// Its kind in a sentence: its world, or `stream module`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        if self.settings.stream().is_some() { "stream module" } else { self.world.as_str() }
    }

    /// Its dead-letter topic. For a deployment without lanes, this is the default name.
    #[must_use]
    pub fn dlq(&self) -> TopicName {
        self.settings.dlq().cloned().unwrap_or_else(|| self.name.dead_letter_topic())
    }

    /// The destination of an AMQP binding or an SNS subscription, whose name is only a hash.
    #[must_use]
    pub fn unnamed_destination(&self) -> Option<String> {
        let is_unnamed = self.world == World::Binding && self.name.as_str().contains(".._h");
        self.settings.outputs().next().filter(|_| is_unnamed).map(ToString::to_string)
    }

    /// The total lag of its lanes, in records.
    #[must_use]
    pub fn lag(&self) -> u64 {
        self.lanes.iter().map(|lane| lane.lag).sum()
    }

    /// The HTTP requests and calls of its module that have no result yet. A record that waits for a call also counts as lag.
    #[must_use]
    pub fn waiting_requests(&self) -> u64 {
        self.requests.as_ref().map_or(0, RequestsDescription::all_waiting)
    }

    /// Whether an element of [`lanes`](Self::lanes) is a partition of its timers topic.
    #[must_use]
    pub fn is_timers(&self, lane: &LaneDescription) -> bool {
        self.settings.timers() == Some(&lane.topic)
    }

    /// Whether to list an element of [`lanes`](Self::lanes) among the sources. A partition of the timers topic
    /// is listed only if it has unsettled timers, or is damaged.
    #[must_use]
    pub fn is_listed(&self, lane: &LaneDescription) -> bool {
        !self.is_timers(lane)
            || lane.lag > 0
            || matches!(lane.state, LaneState::Lost | LaneState::Corrupt)
    }

    /// The number of its lanes that have a partition whose state matches.
    fn count_lanes(&self, matches: impl Fn(LaneState) -> bool) -> usize {
        let partitions = self.lanes.iter().filter(|lane| matches(lane.state));
        match self.settings.stream() {
            Some(stream) => {
                let lanes = partitions.map(|lane| lane.partition % stream.lanes.max(1));
                lanes.collect::<BTreeSet<_>>().len()
            }
            None => partitions.count(),
        }
    }

    /// Whether the deployment is running but some of its lanes are not.
    #[must_use]
    pub fn has_halted_lanes(&self) -> bool {
        self.state == DeploymentStatus::Running
            && self.lanes.iter().any(|lane| lane.state != LaneState::Running)
    }

    /// A human-readable state, which includes halted lanes.
    #[must_use]
    pub fn display_state(&self) -> String {
        let state = self.state.as_str();
        if !self.has_halted_lanes() {
            return state.to_owned();
        }
        let count = |state| self.lanes.iter().filter(|lane| lane.state == state).count();
        let all = self.count_lanes(|_| true);
        let halted = self.count_lanes(|state| state != LaneState::Running);
        let limit = match self.settings.stream() {
            Some(_) => "at the state limit or a misplaced key",
            None => "at the state limit",
        };
        let state = if halted == all { "halted" } else { state };
        let causes = [
            (LaneState::Corrupt, "corrupt"),
            (LaneState::Lost, "lost"),
            (LaneState::Halted, limit),
        ];
        let causes = causes.into_iter().filter(|(cause, _)| count(*cause) > 0);
        let why = causes.map(|(_, text)| text).collect::<Vec<_>>().join(" or ");
        format!("{state}: {halted} of {all} lanes {why}")
    }
}

/// Counts of the HTTP requests of a consumer's module.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RequestsDescription {
    /// Requests awaiting a response.
    pub waiting: u64,
    /// Requests that succeeded.
    pub sent: u64,
    /// Dead-lettered.
    pub dead_lettered: u64,
    /// The calls, whose results return to the handler. The fields above count only the other requests.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub calls: CallsDescription,
    /// Why sending is blocked, if it is.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The limit of rate or concurrency that makes requests or calls wait, if one does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub throttled: Option<String>,
}

/// Counts of the calls that a consumer's module has made with `http.fetch`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CallsDescription {
    /// Calls that have no result yet.
    pub waiting: u64,
    /// The waiting calls that have had a failed try.
    pub retrying: u64,
    /// All calls so far, without the broker's retries.
    pub made: u64,
    /// Calls that have ended without a response.
    pub failed: u64,
    /// The call that has waited the longest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest: Option<WaitingCall>,
}

/// A call that has no result yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingCall {
    /// The record or timer that waits for it.
    pub record: logmill_model::RecordSource,
    /// The name that the module has given it.
    pub name: String,
    /// Its receiver, as `HOST:PORT`.
    pub host: String,
    /// When the record began to wait.
    pub since_ts: Timestamp,
    /// The tries that have failed since the broker started.
    pub failed_tries: u32,
    /// Why the last try failed. It does not quote the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
}

impl RequestsDescription {
    /// The requests and calls that have no result yet.
    pub fn all_waiting(&self) -> u64 {
        self.waiting + self.calls.waiting
    }

    /// Adds the requests of another shard.
    pub(super) fn add(&mut self, other: &Self) {
        self.waiting += other.waiting;
        self.sent += other.sent;
        self.dead_lettered += other.dead_lettered;
        self.reason = self.reason.take().or_else(|| other.reason.clone());
        self.throttled = self.throttled.take().or_else(|| other.throttled.clone());

        let calls = &mut self.calls;
        calls.waiting += other.calls.waiting;
        calls.retrying += other.calls.retrying;
        calls.made += other.calls.made;
        calls.failed += other.calls.failed;
        let candidates = calls.oldest.take().into_iter().chain(other.calls.oldest.clone());
        calls.oldest = candidates.min_by_key(|call| call.since_ts);
    }
}

/// `"charge" to api.example.com:443 for orders/0@17`, followed by its failed tries.
impl std::fmt::Display for WaitingCall {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { record, name, host, failed_tries, last_error, .. } = self;
        write!(f, "{name:?} to {host} for {record}")?;
        if let Some(error) = last_error {
            write!(f, ", after try {failed_tries}: {error}")?;
        }
        Ok(())
    }
}

named_enum! {
    /// Whether a lane runs.
    #[derive(Default)]
    LaneState {
        /// It runs if its deployment runs.
        #[default]
        Running = "running",
        /// Halted until the loss is skipped: retention removed its next record, of a source or a table.
        Lost = "lost",
        /// Halted until the loss is accepted: its next records or its cursor cannot be read.
        Corrupt = "corrupt",
        /// Halted until the state limit of its deployment is raised, or a misplaced key is dealt with.
        Halted = "halted",
    }
}

/// Offsets that retention removed before a lane had handled them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostOffsets {
    /// The first offset.
    pub from: Offset,
    /// The offset after the last.
    pub to: Offset,
}

/// A partition with offsets that a lane has lost or skipped.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedLane {
    /// The topic.
    pub topic: TopicName,
    /// The partition.
    pub partition: u32,
    /// The skipped offsets.
    pub lost: LostOffsets,
}

/// A lane.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaneDescription {
    /// The topic.
    pub topic: TopicName,
    /// The partition.
    pub partition: u32,
    /// The first offset without an outcome.
    pub cursor: Offset,
    /// Number of offsets between the cursor and the durable end, without those lost to corruption. It is 0
    /// if only transaction markers and aborted records remain.
    pub lag: u64,
    /// Records awaiting retry, or blocked by one that is.
    pub parked: u64,
    /// Records being handled.
    pub in_flight: u64,
    /// Its state.
    pub state: LaneState,
    /// The lost offsets of this partition, if it is lost. For a table, see
    /// [`StreamLaneDescription::lost_table`].
    pub lost: Option<LostOffsets>,
    /// When a queue or webhook last skipped records that retention had removed, if that was within
    /// a day. The deployment counts them as `lost`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed_ts: Option<Timestamp>,
    /// The first offset of an open transaction, if the lane has read everything before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked_at: Option<Offset>,
    /// Why the lane is halted, if its deployment is not.
    pub waiting: Option<String>,
}

impl LaneDescription {
    /// The reason for waiting of a queue lane without workers.
    pub const NO_WORKER: &str = "no worker has polled for its records in the last minute";
}

/// A lane of a stream module. Lane `i` reads each partition `p` with `p % lanes == i`.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StreamLaneDescription {
    /// Its number, from 0.
    pub lane: u32,
    /// Its committed watermark; None until it has moved, and without event time. While all lanes are idle,
    /// it is the one that advances with the clock, so it may fall back when that ends.
    pub watermark: Option<Timestamp>,
    /// Its processing time: the current time while it runs and has no unread records, and otherwise the
    /// committed one, which is None before its first commit.
    pub processing_time: Option<Timestamp>,
    /// The size of its state as it counts towards the limit, in bytes; None until the state is loaded.
    pub state_bytes: Option<u64>,
    /// The cause that keeps the watermark from moving on, with the remedy.
    pub watermark_held_by: Option<String>,
    /// Whether that cause needs an operator's attention.
    pub is_stalled: bool,
    /// The earliest event time at which a timer fires or an entry expires; None without any, or while
    /// the lane is not running.
    pub next_event_timer: Option<Timestamp>,
    /// As `next_event_timer`, in processing time.
    pub next_processing_timer: Option<Timestamp>,
    /// How far its clocks have passed the earliest timer that has not fired yet, in milliseconds.
    pub timer_lag_ms: u64,
    /// The shard for which due timers have waited for seconds, because it does not respond or has older records
    /// for the lane.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timers_held_by: Option<ShardId>,
    /// Records of its tables that it has not copied yet.
    pub table_lag: u64,
    /// The first partition of its tables from which retention removed records that it had not copied. The
    /// lane is then [lost](LaneState::Lost).
    pub lost_table: Option<SkippedLane>,
    /// Records whose event time was too far ahead of their append time to move the watermark.
    pub future_records: u64,
    /// Records that were behind the watermark when they arrived, whatever their outcome. The results that the module
    /// had emitted by then do not reflect them.
    pub late_records: u64,
}

/// A line of a module's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleLogLine {
    /// Its position in the deployment's log. Numbers have gaps, and lines of different shards may share one.
    pub sequence: u64,
    /// When it was written.
    pub ts: Timestamp,
    /// Its level.
    pub level: LogLevel,
    /// The topic of the record being handled, if any.
    pub topic: Option<String>,
    /// Its partition.
    pub partition: Option<u32>,
    /// Its offset.
    pub offset: Option<Offset>,
    /// The attempt.
    pub attempt: Option<u32>,
    /// The text.
    pub text: String,
}

/// A system clock that jumped by more than an hour while the broker ran.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClockJump {
    /// The time of the system clock.
    pub wall: Timestamp,
    /// The time that the broker uses: the last trusted time plus the time since then.
    pub believed: Timestamp,
}

/// An unconfirmed system clock: the machine was restarted, and the clock differs from the log's
/// newest entry by more than an hour. Meanwhile no records are removed by age.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct UnconfirmedClock {
    /// The time of the newest entry when the broker started.
    pub last_entry: Timestamp,
    /// When removal by age resumes; None if an operator has to accept the clock first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
}

/// Progress of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupProgress {
    /// Bytes copied, or already in the backup.
    pub done_bytes: u64,
    /// Approximate total.
    pub total_bytes: u64,
}

/// A running replay whose commits are not accepted now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingReplay {
    /// Its id.
    pub replay: ReplayId,
    /// The deployment.
    pub name: DeploymentName,
    /// Why it waits.
    pub reason: String,
}

/// The history that an unfinished repair keeps from retention and compaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryHold {
    /// The repair.
    pub replay: ReplayId,
    /// The deployment, whose sources, outputs, dead letters and state are held.
    pub name: DeploymentName,
    /// The time of the oldest record that is held.
    pub since: Timestamp,
}

/// The recent panics of a task in the broker. Each is a bug in Logmill.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskPanics {
    /// The kind of task, such as `lane` or `retention`.
    pub task: String,
    /// The deployment that it works for, if any.
    pub deployment: Option<DeploymentName>,
    /// The number of panics since the task last ran for an hour without one.
    pub count: u32,
    /// Milliseconds since the last one.
    pub age_ms: u64,
}

/// Records that one shard has committed for partitions of another, and that have not arrived yet.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardingQueue {
    /// Their topic.
    pub topic: TopicName,
    /// The shard that has them.
    pub from: ShardId,
    /// The shard of their partitions.
    pub to: ShardId,
    /// Their number.
    pub lag: u64,
    /// Why the last attempt to send them has failed, if it has.
    pub reason: Option<String>,
}

/// An open Kafka transaction. Readers of its partitions stop at its first record.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenTransaction {
    /// Its transactional ID, if the caller may use that.
    pub id: Option<TransactionalId>,
    /// Its producer's ID.
    pub producer: u64,
    /// A topic in which it has records.
    pub topic: TopicName,
    /// A partition of that topic in which it has records.
    pub partition: u32,
    /// The offset of its first record there.
    pub first_offset: Offset,
    /// The number of partitions in which it has records.
    pub partitions: u64,
    /// How long it has been open, in milliseconds.
    pub age_ms: u64,
    /// The age at which it is aborted. Known only if it has records in the controller shard.
    pub timeout_ms: Option<u64>,
}

impl OpenTransaction {
    /// The maximum number in a status.
    pub const LISTED_MAX: usize = 100;

    /// Combines the parts of each transaction, and keeps the oldest transactions, oldest first.
    pub fn keep_oldest(all: &mut Vec<Self>) {
        all.sort_by_key(|open| open.producer);
        all.dedup_by(|part, kept| {
            let is_same = part.producer == kept.producer;
            if is_same {
                kept.partitions += part.partitions;
                kept.age_ms = kept.age_ms.max(part.age_ms);
                kept.timeout_ms = kept.timeout_ms.or(part.timeout_ms);
            }
            is_same
        });
        all.sort_by_key(|open| std::cmp::Reverse(open.age_ms));
        all.truncate(Self::LISTED_MAX);
    }
}

/// The part of a broker's memory budget that a topic, deployment or token uses.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BudgetUsage {
    /// The budget.
    pub budget: BudgetKind,
    /// The holder, such as `topic orders`.
    pub holder: String,
    /// The bytes that it uses.
    pub used_bytes: u64,
    /// The bytes by which it may still grow. That depends on the other holders.
    pub room_bytes: u64,
}

impl BudgetUsage {
    /// The [ratio](Self::ratio) from which the status reports a holder.
    pub const WARNING_RATIO: f64 = 0.75;
    /// The holders that the status lists.
    const LISTED_MAX: usize = 10;

    /// The used part of what the holder may use, from 0 to 1.
    #[must_use]
    pub fn ratio(&self) -> f64 {
        self.used_bytes as f64 / (self.used_bytes + self.room_bytes).max(1) as f64
    }

    /// The largest holders among those that are near their limit.
    pub fn highest(all: impl IntoIterator<Item = Self>) -> Vec<Self> {
        let mut high =
            Vec::from_iter(all.into_iter().filter(|usage| usage.ratio() >= Self::WARNING_RATIO));
        high.sort_by_key(|usage| std::cmp::Reverse(usage.used_bytes));
        // The shards of a broker report the same holders.
        let mut listed = std::collections::HashSet::new();
        high.retain(|usage| listed.insert((usage.budget, usage.holder.clone())));
        high.truncate(Self::LISTED_MAX);
        high
    }
}

/// The status of the broker.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerStatus {
    /// The broker's version.
    pub version: String,
    /// The cluster's id.
    pub cluster: String,
    /// The number of the broker's starts.
    pub epoch: u64,
    /// Milliseconds since it started.
    pub uptime_ms: u64,
    /// Size of the journal in bytes.
    pub journal_bytes: u64,
    /// Bytes free on the disk of its data directory.
    pub disk_free_bytes: u64,
    /// Disk usage of the data directory.
    pub disk: DiskUsage,
    /// The free-space level, which determines the writes that are rejected.
    pub disk_level: DiskLevel,
    /// The newest durable commit.
    pub durable_csn: u64,
    /// The jump of the system clock that the broker does not trust, if any.
    pub clock_jump: Option<ClockJump>,
    /// Set while time-based retention is suspended.
    pub clock_unconfirmed: Option<UnconfirmedClock>,
    /// The corruptions found so far.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub corrupt: Vec<CorruptionDescription>,
    /// The topics whose webhook secret cannot be decrypted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreadable_webhook_secrets: Vec<TopicName>,
    /// The tokens whose AWS access key cannot be decrypted. Empty unless the caller is an administrator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreadable_access_keys: Vec<TokenName>,
    /// The running replays that are waiting.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting_replays: Vec<WaitingReplay>,
    /// The repairs that hold history.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history_holds: Vec<HistoryHold>,
    /// The shards that accept no records because they fail to fetch or apply the catalog, each with the error.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stalled_shards: Vec<(ShardId, String)>,
    /// The tasks that have panicked within the last hour.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub panics: Vec<TaskPanics>,
    /// The progress of a running backup.
    pub backup: Option<BackupProgress>,
    /// The queues of records for other shards that are not empty.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub forwarding: Vec<ForwardingQueue>,
    /// The oldest open transactions that have records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub open_transactions: Vec<OpenTransaction>,
    /// The topics, deployments and tokens that are near their limit in a memory budget.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub budgets: Vec<BudgetUsage>,
    /// Number of open dead letters.
    pub open_dead_letters: u64,
    /// Topics, without the internal ones.
    pub topics: Vec<TopicDescription>,
    /// Deployments.
    pub deployments: Vec<DeploymentDescription>,
}
