//! The descriptions of topics and deployments, and the status of the broker, as operations return
//! them. Field names are those of the CLI's JSON.
//!
//! # Terms
//!
//! - A *deployment* is a named, versioned handler of records. Its *world* is its kind: a module
//!   (consumer, router or filter), a queue, a binding or a webhook. Its *sources* are the topics
//!   that it reads.
//! - A *lane* processes one partition for a deployment. A lane is *halted* if it cannot continue
//!   until an operator acts.
//! - A *stream module* is a consumer with state per record key, and timers. Each of its lanes reads
//!   partitions of all sources, and one partition of its *timers topic*, to which timers are
//!   appended when they fire. Its *tables* are topics whose latest values each lane copies. A
//!   *misplaced key* is in a partition that it does not hash to.
//! - A module can send HTTP *requests*, whose responses it does not see, and make *calls*, whose
//!   responses return to it.
//! - A *replay* runs a module again on past records. A *repair* is a replay whose result is
//!   applied, and writes *corrections* for the outputs that differ.
//! - A *dead letter* is a record that a deployment gave up on. It is *open* until it is purged, or
//!   *redriven* back to the deployment.
//! - A *shard* is a part of a cluster's log that one broker owns. Shard 0 is the *controller*.

use std::collections::BTreeSet;

use derive_more::Display;
use logmill_model::{
    BudgetKind, CorruptionDescription, Counts, DeploymentName, DeploymentSpec, DiskLevel,
    DiskUsage, Exchange, LogLevel, ModuleDigest, ModuleLimits, Offset, Owner, ShardId, Timestamp,
    TokenName, TopicName, TopicPolicy, TransactionalId, WebhookScheme, World,
};
use serde::{Deserialize, Serialize};
use serde_with::skip_serializing_none;

use crate::ReplayId;

/// The settings of a topic, and the offsets of its partitions.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TopicDescription {
    /// The topic's name.
    pub name: TopicName,
    /// When the topic was created.
    pub created_ts: Timestamp,
    /// The topic's retention, compaction and deduplication settings.
    pub policy: TopicPolicy,
    /// The topic's settings that have Kafka's names, apart from those that the policy expresses.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub kafka_settings: logmill_model::KafkaSettings,
    /// The topic's labels: names and values that the broker stores for clients.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub labels: logmill_model::TopicLabels,
    /// The name and the settings that a gateway, such as the one for SNS, keeps for the topic;
    /// `None` unless a client of one has created it.
    pub gateway: Option<logmill_model::GatewayTopic>,
    /// The topic's settings as an AMQP exchange, if it was declared as one.
    pub exchange: Option<Exchange>,
    /// The topic's partitions, in order.
    pub partitions: Vec<PartitionDescription>,
    /// How the topic's partitions are assigned to shards.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub placement: logmill_model::Placement,
    /// The shard of partition 0, or `None` on a standalone broker.
    pub shard: Option<ShardId>,
    /// The shards of a topic that is spread over several: partition `p` is in
    /// `shards[p % shards.len()]`. Empty for other topics. Adding partitions may extend the list.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub shards: Vec<ShardId>,
    /// The signature scheme of incoming webhooks, if the topic has a webhook secret.
    pub webhook: Option<WebhookScheme>,
    /// The JSON pointer to the record key in the body of an incoming webhook. With `None`, the
    /// webhook's URL gives the key.
    pub webhook_key: Option<logmill_model::Pointer>,
    /// The project and environment that created the topic, if any.
    pub owner: Option<Owner>,
    /// The number of corrections that repairs have written for the topic's records.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub corrections: u64,
}

/// The offsets and size of one partition of a topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct PartitionDescription {
    /// The partition's index in its topic.
    pub partition: u32,
    /// The first existing offset.
    pub start: Offset,
    /// The durable end: the offset of the next record.
    pub end: Offset,
    /// The first offset of the partition's oldest open transaction, at which readers stop. `None`
    /// if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub stable_end: Option<Offset>,
    /// The size of the partition's batches with their metadata, in bytes. Size-based retention
    /// limits this.
    pub bytes: u64,
    /// The number of offsets lost to corruption, whether or not an operator has accepted the loss.
    /// It is an upper bound for the lost records: if their number is unknown, the end moves past
    /// every offset that they may have had.
    pub lost: u64,
}

impl TopicDescription {
    /// Whether the topic is an auto-delete exchange, which is deleted together with the last
    /// binding that reads it.
    #[must_use]
    pub fn is_auto_delete(&self) -> bool {
        self.policy.route_only
            && self.exchange.as_ref().is_some_and(|exchange| exchange.auto_delete)
    }

    /// Returns the number of records in all partitions. It is 0 for a route-only topic, which
    /// assigns offsets but stores no records.
    #[must_use]
    pub fn records(&self) -> u64 {
        if self.policy.route_only {
            return 0;
        }
        self.partitions.iter().map(PartitionDescription::records).sum()
    }
}

impl PartitionDescription {
    /// Returns the number of records according to the partition's offsets. Compaction may have
    /// removed some of them.
    pub fn records(&self) -> u64 {
        self.start.distance_to(self.end).saturating_sub(self.lost)
    }
}

logmill_model::open_enum! {
    /// Whether a deployment is compiling, running, paused or failed.
    DeploymentStatus {
        /// The deployment's module is being compiled.
        Compiling = "compiling",
        /// The deployment processes records.
        Running = "running",
        /// The deployment is stopped until it is resumed.
        Paused = "paused",
        /// The deployment cannot run; its description has the reason.
        Failed = "failed",
    }
}

/// The settings, status and progress of a deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeploymentDescription {
    /// The deployment's name.
    pub name: DeploymentName,
    /// The kind of deployment.
    pub world: World,
    /// Whether the deployment is compiling, running, paused or failed.
    pub state: DeploymentStatus,
    /// The reason why the deployment is paused or failed.
    pub reason: Option<String>,
    /// The number of the deployment's active version.
    pub active_version: u32,
    /// The digest of the module, or `None` for a queue, binding or webhook.
    pub digest: Option<ModuleDigest>,
    /// The settings of the active version.
    pub settings: DeploymentSpec,
    /// The memory, time and state limits of the deployment's module.
    pub limits: ModuleLimits,
    /// The topics that the deployment reads.
    pub sources: Vec<TopicName>,
    /// The deployment's progress in each partition that it reads; empty for a router or filter. A
    /// stream module has an element for each partition of its sources and of its timers topic.
    pub lanes: Vec<LaneDescription>,
    /// The lanes of a stream module, in order; empty for other kinds.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stream_lanes: Vec<StreamLaneDescription>,
    /// The numbers of records by outcome, summed over all lanes.
    pub counts: Counts,
    /// The number of the deployment's open dead letters. If it shares its dead-letter topic, this
    /// counts its own, and any that the broker has not indexed yet.
    pub open_dead_letters: u64,
    /// The share of malformed records among those that a consumer has recently handled. `None` if it
    /// has handled no record since the broker started, and for other kinds of deployments.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub malformed: Option<MalformedShare>,
    /// The sources of a consumer whose records a repair has corrected after the consumer read them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub stale_sources: BTreeSet<TopicName>,
    /// The number of open sessions through which workers consume from a queue; 0 for other
    /// deployments.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub sessions: u64,
    /// The topics that the broker deletes together with this queue, unless something else uses
    /// them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub own_topics: Vec<TopicName>,
    /// The counts of the module's HTTP requests and calls, or `None` if it may send none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub requests: Option<RequestsDescription>,
    /// The failures of the filter expression of a binding, queue or webhook, or `None` if it has
    /// had none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub expression_failures: Option<ExpressionFailures>,
    /// The project and environment that created the deployment, if any.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub owner: Option<Owner>,
}

/// The share of *malformed* records among a consumer's recent ones. A record is malformed if the module
/// cannot decode it, or if it lacks a valid key, idempotency key or event time.
///
/// The counts cover about the last 1,000 to 2,000 records of each shard, since its broker started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MalformedShare {
    /// The number of records that became dead letters because they were malformed.
    pub malformed: u64,
    /// The number of records that got a final outcome, including the malformed ones.
    pub records: u64,
}

impl MalformedShare {
    /// Adds the counts of `other`.
    pub fn add(&mut self, other: Self) {
        self.malformed += other.malformed;
        self.records += other.records;
    }
}

/// Displays the share as in `164 of the last 1200 records (14%)`.
impl std::fmt::Display for MalformedShare {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let Self { malformed, records } = *self;
        let percent = 100.0 * malformed as f64 / records.max(1) as f64;
        let decimals = if percent < 1.0 { 2 } else { 0 };
        write!(f, "{malformed} of the last {records} records ({percent:.decimals$}%)")
    }
}

/// The evaluations of a deployment's filter expression that failed, so that their records did not
/// match.
///
/// The count restarts when the expression or the version of a binding changes, and when the broker
/// restarts. For an SNS subscription, it includes the messages that its queue did not get, because
/// the queue was missing or denied them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, Display)]
#[display("{count} (last: {last_error})")]
pub struct ExpressionFailures {
    /// The number of failed evaluations.
    pub count: u64,
    /// The most recent error, at most 1 KiB.
    pub last_error: String,
}

impl DeploymentDescription {
    /// Whether the record of this dead letter would be late if it were redriven now, because its
    /// event time is behind the watermark of its lane. Timers and HTTP requests are never late.
    #[must_use]
    pub fn is_late(&self, dead_letter: &crate::DeadLetterSummary) -> bool {
        let source = &dead_letter.source;
        let is_record = self.settings.on.iter().any(|topic| topic.as_str() == source.topic);
        let Some(stream) = self.settings.stream() else { return false };
        let number = stream.lane_of(source.partition);
        let lane = self.stream_lanes.iter().find(|lane| lane.lane == number);

        match (dead_letter.event_ts, lane.and_then(|lane| lane.watermark)) {
            (Some(event_ts), Some(watermark)) => is_record && event_ts < watermark,
            _ => false,
        }
    }

    /// Returns the noun for the deployment in messages: the name of its world, or `stream module`.
    #[must_use]
    pub fn kind(&self) -> &'static str {
        if self.settings.stream().is_some() { "stream module" } else { self.world.as_str() }
    }

    /// Returns the deployment's dead-letter topic, or the default name of one if its settings have
    /// none.
    #[must_use]
    pub fn dlq(&self) -> TopicName {
        self.settings.dlq().cloned().unwrap_or_else(|| self.name.dead_letter_topic())
    }

    /// Returns the destination topic of an AMQP binding or an SNS subscription, for display next to
    /// its generated name, which is only a hash. Returns `None` for other deployments.
    #[must_use]
    pub fn unnamed_destination(&self) -> Option<String> {
        let is_unnamed = self.world == World::Binding && self.name.as_str().contains(".._h");
        if !is_unnamed {
            return None;
        }
        self.settings.outputs().next().map(ToString::to_string)
    }

    /// Returns the total lag of the deployment's lanes, in records.
    #[must_use]
    pub fn lag(&self) -> u64 {
        self.lanes.iter().map(|lane| lane.lag).sum()
    }

    /// Returns the number of the module's HTTP requests and calls that have no result yet. A record
    /// that waits for a call also counts as lag.
    #[must_use]
    pub fn waiting_requests(&self) -> u64 {
        self.requests.as_ref().map_or(0, RequestsDescription::all_waiting)
    }

    /// Whether an element of [`lanes`](Self::lanes) is a partition of the deployment's timers
    /// topic.
    #[must_use]
    pub fn is_timers(&self, lane: &LaneDescription) -> bool {
        self.settings.timers() == Some(&lane.topic)
    }

    /// Whether to show an element of [`lanes`](Self::lanes) to users. A partition of the timers
    /// topic is shown only if it has unprocessed timers, or has lost or corrupt records.
    #[must_use]
    pub fn is_listed(&self, lane: &LaneDescription) -> bool {
        !self.is_timers(lane)
            || lane.lag > 0
            || matches!(lane.state, LaneState::Lost | LaneState::Corrupt)
    }

    /// Counts the lanes that have a partition whose state matches. A stream module's lane counts
    /// once, although it has several partitions.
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

    /// Returns the deployment's state for users, including any halted lanes, as in
    /// `running: 1 of 4 lanes lost`.
    #[must_use]
    pub fn display_state(&self) -> String {
        let state = self.state.as_str();
        if !self.has_halted_lanes() {
            return state.to_owned();
        }

        let all = self.count_lanes(|_| true);
        let halted = self.count_lanes(|state| state != LaneState::Running);
        let state = if halted == all { "halted" } else { state };

        let at_limit = match self.settings.stream() {
            Some(_) => "at the state limit or a misplaced key",
            None => "at the state limit",
        };
        let mut causes = Vec::new();
        for (cause, text) in [
            (LaneState::Corrupt, "corrupt"),
            (LaneState::Lost, "lost"),
            (LaneState::Halted, at_limit),
        ] {
            if self.lanes.iter().any(|lane| lane.state == cause) {
                causes.push(text);
            }
        }
        format!("{state}: {halted} of {all} lanes {}", causes.join(" or "))
    }
}

/// Counts of the HTTP requests of a consumer's module.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct RequestsDescription {
    /// The number of requests that await a response.
    pub waiting: u64,
    /// The number of requests that succeeded.
    pub sent: u64,
    /// The number of requests that failed for good, and became dead letters.
    pub dead_lettered: u64,
    /// The counts of the calls, whose responses return to the module. `waiting`, `sent` and
    /// `dead_lettered` exclude them.
    #[serde(default, skip_serializing_if = "logmill_model::is_default")]
    pub calls: CallsDescription,
    /// The reason why no requests can be sent now, or `None` if they can.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reason: Option<String>,
    /// The limit of rate or concurrency that makes requests or calls wait, if one does.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub throttled: Option<String>,
}

/// Counts of the calls that a consumer's module has made with `http.fetch`.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct CallsDescription {
    /// The number of calls that have no result yet.
    pub waiting: u64,
    /// The number of waiting calls that have had a failed try.
    pub retrying: u64,
    /// The number of calls so far. The broker's retries do not count.
    pub made: u64,
    /// The number of calls that have ended without a response.
    pub failed: u64,
    /// The call that has waited the longest.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub oldest: Option<WaitingCall>,
}

/// An HTTP call of a module that has no result yet.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingCall {
    /// The record or timer whose processing waits for the call.
    pub record: logmill_model::RecordSource,
    /// The name that the module has given the call.
    pub name: String,
    /// The server that is called, as `HOST:PORT`.
    pub host: String,
    /// When the record began to wait.
    pub since_ts: Timestamp,
    /// The number of tries of this call that have failed since the broker started.
    pub failed_tries: u32,
    /// The reason why the last try failed. It never quotes the response.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub last_error: Option<String>,
}

impl RequestsDescription {
    /// Returns the number of requests and calls that have no result yet.
    pub fn all_waiting(&self) -> u64 {
        self.waiting + self.calls.waiting
    }

    /// Adds the counts that another shard reports for the same deployment.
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

/// Displays as `"charge" to api.example.com:443 for orders/0@17`, followed by the last error if a
/// try has failed.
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

logmill_model::open_enum! {
    /// Whether a lane is halted, and if so, why.
    #[derive(Default)]
    LaneState {
        /// The lane runs if its deployment runs.
        #[default]
        Running = "running",
        /// Retention has removed the lane's next record, of a source or a table. The lane is halted
        /// until an operator skips the loss.
        Lost = "lost",
        /// The lane's next records or its cursor cannot be read. The lane is halted until an
        /// operator accepts the loss.
        Corrupt = "corrupt",
        /// The lane has reached its deployment's state limit or a misplaced key. It is halted until
        /// an operator raises the limit or deals with the key.
        Halted = "halted",
    }
}

/// Offsets that retention removed before a lane had handled them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct LostOffsets {
    /// The first lost offset.
    pub from: Offset,
    /// The offset after the last lost one.
    pub to: Offset,
}

/// The offsets of one partition that retention removed before a lane had handled them.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct SkippedLane {
    /// The topic that the lane reads.
    pub topic: TopicName,
    /// The partition that the lane reads.
    pub partition: u32,
    /// The offsets that the lane has skipped, or must skip to continue.
    pub lost: LostOffsets,
}

/// A deployment's progress in one partition that it reads.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct LaneDescription {
    /// The topic that the lane reads.
    pub topic: TopicName,
    /// The partition that the lane reads.
    pub partition: u32,
    /// The first offset that the deployment has not finished processing.
    pub cursor: Offset,
    /// Number of offsets between the cursor and the durable end, without those lost to corruption. It is 0
    /// if only transaction markers and aborted records remain.
    pub lag: u64,
    /// The number of records that await a retry, or are blocked by one that does.
    pub parked: u64,
    /// The number of records that are being processed now.
    pub in_flight: u64,
    /// Whether the lane runs, or else the kind of problem that halts it.
    pub state: LaneState,
    /// The offsets of this partition that retention removed, if the lane is halted for that reason.
    /// For a table, see [`StreamLaneDescription::lost_table`].
    pub lost: Option<LostOffsets>,
    /// When a queue or webhook last skipped records that retention had removed, if that was within
    /// a day. The deployment counts them as `lost`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub removed_ts: Option<Timestamp>,
    /// The first offset of an open transaction that blocks the lane, which has read everything
    /// before it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub blocked_at: Option<Offset>,
    /// The reason why this lane waits or is halted, unless its whole deployment is stopped.
    pub waiting: Option<String>,
}

impl LaneDescription {
    /// The value of [`waiting`](Self::waiting) for a queue's lane that no worker polls.
    pub const NO_WORKER: &str = "no worker has polled for its records in the last minute";
}

/// The clocks, timers and state size of a stream module's lane. Of `n` lanes, lane `i` reads each
/// partition `p` with `p % n == i`.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct StreamLaneDescription {
    /// The lane's number, from 0.
    pub lane: u32,
    /// The lane's committed watermark; `None` until it has moved, or if the module has no event
    /// time. While all lanes are idle, this shows a watermark that advances with the wall clock, so
    /// it may fall back when records arrive.
    pub watermark: Option<Timestamp>,
    /// The lane's processing time: the current time while it runs and has no unread records, and
    /// otherwise its committed clock, which is `None` before its first commit.
    pub processing_time: Option<Timestamp>,
    /// The size of the lane's state as it counts toward the limit, in bytes; `None` until the state
    /// is loaded.
    pub state_bytes: Option<u64>,
    /// The cause that keeps the lane's watermark from advancing, with the remedy, as text for the
    /// user.
    pub watermark_held_by: Option<String>,
    /// Whether the cause in [`watermark_held_by`](Self::watermark_held_by) needs an operator's
    /// attention.
    pub is_stalled: bool,
    /// The earliest event time at which a timer fires or an entry expires; None without any, or while
    /// the lane is not running.
    pub next_event_timer: Option<Timestamp>,
    /// The earliest processing time at which a timer fires or an entry expires; `None` without any,
    /// or while the lane is not running.
    pub next_processing_timer: Option<Timestamp>,
    /// How far the lane's clocks have passed the earliest timer that has not fired yet, in
    /// milliseconds.
    pub timer_lag_ms: u64,
    /// The shard for which the lane's due timers have waited for seconds, because it does not
    /// respond or still has older records for the lane.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub timers_held_by: Option<ShardId>,
    /// The number of records in the module's tables that the lane has not copied yet.
    pub table_lag: u64,
    /// The first partition of the module's tables from which retention removed records that the
    /// lane had not copied. The lane is then [lost](LaneState::Lost).
    pub lost_table: Option<SkippedLane>,
    /// The number of records whose event time was too far ahead of their append time to move the
    /// watermark.
    pub future_records: u64,
    /// The number of records that were behind the watermark when they arrived, whatever their
    /// outcome. The results that the module had emitted by then do not reflect them.
    pub late_records: u64,
}

/// A line of a module's log.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModuleLogLine {
    /// The line's position in the deployment's log. Numbers have gaps, and lines of different
    /// shards may share one.
    pub sequence: u64,
    /// When the line was written.
    pub ts: Timestamp,
    /// The line's severity.
    pub level: LogLevel,
    /// The topic of the record that the module was handling, if any.
    pub topic: Option<String>,
    /// The partition of the record that the module was handling, if any.
    pub partition: Option<u32>,
    /// The offset of the record that the module was handling, if any.
    pub offset: Option<Offset>,
    /// The number of the attempt at the record that the module was handling, if any.
    pub attempt: Option<u32>,
    /// The logged message.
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
    /// The time of the log's newest entry when the broker started.
    pub last_entry: Timestamp,
    /// When removal by age resumes; None if an operator has to accept the clock first.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub until: Option<Timestamp>,
}

/// The results of a broker's backups. If it has a schedule, only the backups to that repository count.
#[skip_serializing_none]
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupStatus {
    /// When the last successful backup began, if there was one.
    pub last_ts: Option<Timestamp>,
    /// Why the last scheduled backup has failed or is incomplete, unless one has succeeded since.
    pub failure: Option<String>,
}

/// Progress of a backup.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackupProgress {
    /// The number of bytes that were copied, or were already in the backup.
    pub done_bytes: u64,
    /// The approximate size of the complete backup, in bytes.
    pub total_bytes: u64,
}

/// A running replay that has to wait, because the broker does not accept its writes now.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct WaitingReplay {
    /// The replay's ID.
    pub replay: ReplayId,
    /// The deployment that is replayed.
    pub name: DeploymentName,
    /// The reason why the replay waits.
    pub reason: String,
}

/// The records that an unfinished repair protects from retention and compaction.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct HistoryHold {
    /// The ID of the repair.
    pub replay: ReplayId,
    /// The deployment, whose sources, outputs, dead letters and state are held.
    pub name: DeploymentName,
    /// The time of the oldest record that is held.
    pub since: Timestamp,
}

/// The records that a topic keeps beyond its limits, because it waits for a deployment.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RetentionHold {
    /// The deployment that has not processed the records.
    pub name: DeploymentName,
    /// The topic, which the deployment reads as a source or as a table.
    pub topic: TopicName,
    /// The number of records that retention would otherwise have removed.
    pub records: u64,
    /// The number of partitions that reject new records, because those that the deployment has not
    /// processed have reached the size limit.
    pub full_partitions: u32,
}

impl RetentionHold {
    /// Sorts `holds`, and adds up those of the same deployment and topic.
    pub fn merge(holds: &mut Vec<Self>) {
        holds.sort_by(|one, other| (&one.name, &one.topic).cmp(&(&other.name, &other.topic)));
        holds.dedup_by(|next, kept| {
            let is_same = next.name == kept.name && next.topic == kept.topic;
            if is_same {
                kept.records += next.records;
                kept.full_partitions += next.full_partitions;
            }
            is_same
        });
    }
}

/// The recent panics of a task in the broker. Each is a bug in Logmill.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TaskPanics {
    /// The kind of task, such as `lane` or `retention`.
    pub task: String,
    /// The deployment that the task works for, if any.
    pub deployment: Option<DeploymentName>,
    /// The number of panics since the task last ran for an hour without one.
    pub count: u32,
    /// Milliseconds since the task's last panic.
    pub age_ms: u64,
}

/// Records that one shard has committed for partitions of another, and that have not arrived yet.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ForwardingQueue {
    /// The destination topic of the waiting records.
    pub topic: TopicName,
    /// The shard that has committed the records and must forward them.
    pub from: ShardId,
    /// The shard that holds the records' destination partitions.
    pub to: ShardId,
    /// The number of records that wait to be forwarded.
    pub lag: u64,
    /// The reason why the last attempt to forward the records failed, if it did.
    pub reason: Option<String>,
}

/// An open Kafka transaction. Readers of its partitions stop at its first record.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct OpenTransaction {
    /// The transactional ID, or `None` if the client has no right to use that ID.
    pub id: Option<TransactionalId>,
    /// The ID of the transaction's producer.
    pub producer: u64,
    /// One topic in which the transaction has records.
    pub topic: TopicName,
    /// One partition of `topic` in which the transaction has records.
    pub partition: u32,
    /// The offset of the transaction's first record in `partition`.
    pub first_offset: Offset,
    /// The number of partitions in which the transaction has records.
    pub partitions: u64,
    /// How long the transaction has been open, in milliseconds.
    pub age_ms: u64,
    /// The age at which the broker aborts the transaction, in milliseconds. Known only if the
    /// transaction has records in the controller shard.
    pub timeout_ms: Option<u64>,
}

impl OpenTransaction {
    /// The maximum number of open transactions that a [`BrokerStatus`] lists.
    pub const LISTED_MAX: usize = 100;

    /// Combines the entries that several shards report for the same transaction, and keeps the
    /// [`LISTED_MAX`](Self::LISTED_MAX) oldest transactions, oldest first.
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

/// The part of one of the broker's memory budgets that a *holder* uses: a topic, deployment or
/// token.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BudgetUsage {
    /// The memory budget that the topic, deployment or token draws on.
    pub budget: BudgetKind,
    /// The kind and name of the budget's user, such as `topic orders`.
    pub holder: String,
    /// The number of bytes of the memory budget that the topic, deployment or token uses.
    pub used_bytes: u64,
    /// The number of bytes by which the topic, deployment or token may still increase its use of
    /// the memory budget. That depends on the budget's other users.
    pub room_bytes: u64,
}

impl BudgetUsage {
    /// The lowest [fraction](Self::ratio) of its limit in a memory budget at which a
    /// [`BrokerStatus`] lists a topic, deployment or token as near that limit.
    pub const WARNING_RATIO: f64 = 0.75;
    /// The maximum number of topics, deployments and tokens that a [`BrokerStatus`] lists as near
    /// their limit in a memory budget.
    const LISTED_MAX: usize = 10;

    /// Returns the bytes used as a fraction of the most that this topic, deployment or token could
    /// use now, from 0 to 1.
    #[must_use]
    pub fn ratio(&self) -> f64 {
        self.used_bytes as f64 / (self.used_bytes + self.room_bytes).max(1) as f64
    }

    /// Returns the ten largest usages among those that have reached
    /// [`WARNING_RATIO`](Self::WARNING_RATIO), largest first.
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

/// The health of the broker and its disk, with the descriptions of all topics and deployments.
#[skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BrokerStatus {
    /// The broker's version.
    pub version: String,
    /// The cluster's ID.
    pub cluster: String,
    /// The number of times that the broker has started.
    pub epoch: u64,
    /// Milliseconds since the broker started.
    pub uptime_ms: u64,
    /// The size of the journal, which holds the log's commits in their order, in bytes.
    pub journal_bytes: u64,
    /// The free space on the disk of the data directory, in bytes.
    pub disk_free_bytes: u64,
    /// Disk usage of the data directory.
    pub disk: DiskUsage,
    /// The free-space level, which determines the writes that are rejected.
    pub disk_level: DiskLevel,
    /// The sequence number of the newest durable commit. For several shards, the sum of theirs.
    pub durable_csn: u64,
    /// The jump of the system clock that the broker does not trust, if any.
    pub clock_jump: Option<ClockJump>,
    /// The reason why time-based retention is suspended after a restart of the machine, if it is.
    pub clock_unconfirmed: Option<UnconfirmedClock>,
    /// The time of the backup from which the log was restored, while it is held.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub held: Option<Timestamp>,
    /// The damaged parts of the log that the broker has found so far.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub corrupt: Vec<CorruptionDescription>,
    /// The topics whose webhook secret cannot be decrypted.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreadable_webhook_secrets: Vec<TopicName>,
    /// The tokens whose AWS access key cannot be decrypted. Empty unless the caller is an administrator.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub unreadable_access_keys: Vec<TokenName>,
    /// The running replays that have to wait.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub waiting_replays: Vec<WaitingReplay>,
    /// The unfinished repairs that protect old records from retention and compaction.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub history_holds: Vec<HistoryHold>,
    /// The deployments for which the retention of a topic is waiting.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub retention_holds: Vec<RetentionHold>,
    /// The shards that accept no records because they fail to fetch or apply the definitions of
    /// topics and deployments, each with the error.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub stalled_shards: Vec<(ShardId, String)>,
    /// The tasks that have panicked within the last hour.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub panics: Vec<TaskPanics>,
    /// The progress of a running backup.
    pub backup: Option<BackupProgress>,
    /// The results of the backups so far. Only the controller shard reports them.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub backups: Option<BackupStatus>,
    /// Whether each shard meets its deadline for removing deleted data.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub deletion: Vec<crate::DeletionStatus>,
    /// The backlogs of records that wait to be forwarded to another shard.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub forwarding: Vec<ForwardingQueue>,
    /// The oldest open transactions that have records.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub open_transactions: Vec<OpenTransaction>,
    /// The topics, deployments and tokens that are near their limit in a memory budget.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub budgets: Vec<BudgetUsage>,
    /// The number of open dead letters of all deployments.
    pub open_dead_letters: u64,
    /// All topics, except the internal ones.
    pub topics: Vec<TopicDescription>,
    /// All deployments.
    pub deployments: Vec<DeploymentDescription>,
}
