//! The control operations: every request that a client can send on a control stream, and every
//! response.
//!
//! A row of the table has the operation's name on the wire, its parameters, its result type and its
//! [`Effect`]. The broker does not compile until each row has a handler.
//!
//! # Terms
//!
//! - A *deployment* is a named, versioned handler of records: a WebAssembly module, a queue, a
//!   binding or a webhook. The `module.*` operations apply to deployments.
//! - A *lane* processes one partition for a deployment, and its *cursor* is its position there.
//! - An *impact* is a destructive effect, such as deleted records. A request's [`Mode`] lists the
//!   impacts that the client accepts, and the request fails if it has any other.
//! - An *owner* is the project and environment whose `logmill.toml` created a resource.
//! - A *gateway* serves another system's protocol, such as SNS.
//! - A *replay* runs a module again on past records and compares the outcomes. A *repair* is a
//!   replay whose result is applied.
//! - A *dead letter* is a record that a deployment gave up on. To *redrive* it is to send it back.
//! - A *shard* is a part of a cluster's log that one broker owns.

use crate::{Change, ChangeReport, Mode};
use logmill_model::{
    BackupReport, BackupRetention, CronName, DeploymentName, Exchange, GroupName, Idempotency,
    KafkaChange, LabelChange, ModuleDescription, ModuleDigest, Offset, Owner, PlacementRequest,
    PolicyChange, ProducerIdentity, ProducerName, Rights, ScheduleId, Secret, ShardId, Timestamp,
    TokenDescription, TokenName, TopicLabels, TopicName, TopicPolicy, WebhookScheme,
};
use serde::{Deserialize, Serialize};

use crate::operation::{Effect, Operation, Sharded, operations, parameters, responses};
use crate::{
    AlterWebhook, AuditEntry, AuditQuery, BrokerStatus, CleanProgress, ClusterDescription,
    ComponentChunk, CreateWebhook, CronDescription, CronEntry, DeadLettersMarked, DeadLettersPage,
    DecisionQuery, DecisionsPage, DelayedRecord, DeployRequest, Deployed, DeploymentDescription,
    ErasureId, ErasureReport, ErasureRequest, ErasureStatus, GroupAssignment, GroupDescription,
    ModuleLogLine, MovedLane, MovedOffset, OpenTransaction, QueueReply, RepairChoices,
    ReplayDescription, ReplayId, ReplayMode, ReplayRequest, ReplayState, ResetRequest,
    ScheduleDescription, ScheduleRequest, SchedulesPage, SecretsKeyUse, SettingChange, SkippedLane,
    TopicDescription, TopicPartition, VersionDescription, WebhookHeader, WebhookSecret,
};

/// The operations that keep working for the clients of every earlier release with the same major
/// version, as do the streams for producing and subscribing. The others may need a client or a
/// command line of the broker's own minor release.
///
/// Their requests gain only optional fields. Their responses may gain fields, and cases of the enums
/// that have a variant `Unlisted`. Any other enum in them never changes: a new kind of setting gets a
/// field of its own.
pub const STABLE: [&str; 27] = [
    "topic.ls",
    "topic.describe",
    "producer.register",
    "module.describe",
    "group.poll",
    "group.commit",
    "group.leave",
    "group.ls",
    "group.describe",
    "queue.poll",
    "queue.pending",
    "queue.release",
    "state.read",
    "state.wait",
    "dlq.ls",
    "dlq.redrive",
    "dlq.purge",
    "replay.start",
    "replay.stages",
    "replay.ls",
    "replay.show",
    "replay.set",
    "replay.confirm",
    "erasure.start",
    "erasure.ls",
    "schedule.create",
    "schedule.cancel",
];

operations! {
    /// Makes several changes of definitions, each after those that it depends on, and returns a
    /// report for each. If one is rejected, none is made, and the fault has its index.
    ///
    /// Topics and deployments change in one commit, up to about 1 MiB of definitions. Cron entries
    /// and tokens are changed after that commit.
    "catalog.apply" CatalogApply {
        /// The changes to make, in any order.
        pub changes: Vec<Change>,
        /// Whether this is a dry run, or else the impacts that the client accepts.
        #[serde(default)]
        pub mode: Mode,
        /// For a dry run, the number of shards of an empty cluster against which to check the
        /// changes. `None` checks them against this broker.
        pub shards: Option<u16>,
    } -> Vec<ChangeReport>, Write, unless |op| op.mode == Mode::DryRun => Read;
    /// Creates a topic.
    "topic.create" TopicCreate {
        /// The topic name.
        pub topic: TopicName,
        /// The partition count.
        pub partitions: u32,
        /// The topic's retention and other policies; the defaults if absent.
        #[serde(default, skip_serializing_if = "TopicPolicy::is_default")]
        pub policy: TopicPolicy,
        /// The topic's settings that have Kafka's names, such as `compression.type`. Cleanup,
        /// retention and the size of records are in `policy` instead.
        #[serde(default, skip_serializing_if = "KafkaChange::is_empty")]
        pub kafka_settings: KafkaChange,
        /// The topic's labels: names and values that the broker stores for clients.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub labels: TopicLabels,
        /// The name and the settings that a gateway keeps for the topic, if the topic is for a gateway's clients.
        pub gateway: Option<logmill_model::GatewayTopic>,
        /// The topic's settings as an AMQP exchange, if it is one.
        pub exchange: Option<Exchange>,
        /// The assignment of the topic's partitions to shards. The broker chooses what is absent.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub placement: PlacementRequest,
        /// The project and environment that own the new topic, if any.
        pub owner: Option<Owner>,
    } -> TopicDescription, Admin;
    /// Changes a topic's policy, labels or other settings, or adds partitions.
    "topic.alter" TopicAlter {
        /// The topic name.
        pub topic: TopicName,
        /// The changes of the topic's policy. Settings that it omits are kept.
        #[serde(default)]
        pub change: PolicyChange,
        /// The changes of the settings that have Kafka's names.
        #[serde(default, skip_serializing_if = "KafkaChange::is_empty")]
        pub kafka_settings: KafkaChange,
        /// The labels to set or remove.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub labels: LabelChange,
        /// The name and the settings that a gateway keeps for the topic, which replace the stored ones. `None` keeps those.
        pub gateway: Option<logmill_model::GatewayTopic>,
        /// The topic's new settings as an AMQP exchange. `None` keeps the current ones.
        pub exchange: Option<Exchange>,
        /// The new number of partitions, which can only grow. `None` keeps the current number.
        pub partitions: Option<u32>,
        /// Sets or clears the JSON pointer to the record key in the body of an incoming webhook.
        /// `None` keeps the setting.
        pub webhook_key: Option<logmill_model::Update<logmill_model::Pointer>>,
        /// The accepted impacts, such as deleted records or keys that move to other partitions.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
        /// The project and environment that send the request. It is rejected if the topic has
        /// another owner.
        pub owner: Option<Owner>,
    } -> TopicDescription, Admin;
    /// Sets the secret that verifies the signatures of webhooks sent to a topic over HTTP.
    "topic.webhook" TopicWebhook {
        /// The topic name.
        pub topic: TopicName,
        /// The signature scheme and the secret. `None` removes them.
        pub webhook: Option<(WebhookScheme, Secret)>,
        /// The accepted impacts. Replacing or removing an existing secret is an impact.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
        /// The project and environment that send the request. It is rejected if the topic has
        /// another owner.
        pub owner: Option<Owner>,
    } -> TopicDescription, Admin;
    /// Lists the topics.
    "topic.ls" TopicLs -> Vec<TopicDescription>, Read;
    /// Describes a topic.
    "topic.describe" TopicDescribe {
        /// The topic name.
        pub topic: TopicName,
    } -> TopicDescription, Read;
    /// Deletes a topic with its records.
    "topic.delete" TopicDelete {
        /// The topic name.
        pub topic: TopicName,
        /// If present, the topic is deleted only if it has exactly this owner.
        pub owner: Option<Owner>,
    } -> (), Admin;
    /// Registers a producer, and returns the ID and epoch with which it can send sequence-numbered
    /// batches.
    "producer.register" ProducerRegister {
        /// A stable name for the producer. Registering it again returns the same ID with the next
        /// epoch, which fences the earlier instance.
        pub name: Option<ProducerName>,
    } -> ProducerIdentity, Write;
    /// Returns the broker's status.
    "status" Status -> BrokerStatus, Read;
    /// Makes the broker trust its system clock again after a jump of more than an hour.
    "clock.accept" ClockAccept {
        /// The accepted impacts. This operation always has one: retention and expiry act on the new time.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
    } -> (), Admin, unless |op| op.mode == Mode::DryRun => Read;
    /// Releases a broker that is held after a restore, so that it accepts records and runs its deployments.
    "release" Release {
        /// Whether the original log has done nothing since the backup. Otherwise, unfinished HTTP calls may have arrived.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub original_was_idle: bool,
    } -> (), Admin;
    /// Adds a generation with all durable data to a backup repository, and prunes earlier ones.
    "backup" Backup {
        /// The repository: the absolute path of a directory on the broker's machine, or the URL of an
        /// object store. If absent, it is that of the broker's schedule.
        pub to: Option<String>,
        /// The retention from now on. If absent, it stays as it is.
        pub keep: Option<BackupRetention>,
        /// Whether to read back the data that an object store already has, and replace what is
        /// damaged. A directory is always checked in this way.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub verify_all: bool,
    } -> BackupReport, Admin;
    /// Describes the broker's secrets keys, and those that it lacks although secrets need them.
    "secrets.status" SecretsStatus -> Vec<SecretsKeyUse>, Read;
    /// Encrypts all secrets with the broker's first secrets key, and then describes the keys.
    "secrets.reencrypt" SecretsReencrypt -> Vec<SecretsKeyUse>, Admin;
    /// Starts a full pass in each shard, which removes all deleted, expired and superseded data from
    /// its storage. Returns at once; repeat the request with `passes` to follow the progress.
    "clean" Clean {
        /// The shards and pass numbers of the first response. If empty, new passes are requested.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub passes: Vec<(ShardId, u64)>,
    } -> Vec<CleanProgress>, Admin, unless |op| !op.passes.is_empty() => Read;
    /// Erases record keys. The response comes once the keys are hidden, or after 20 seconds with
    /// the phase `hiding`; the broker then continues by itself.
    "erasure.start" ErasureStart(pub ErasureRequest) -> ErasureReport, Admin, unless |op| op.0.mode == Mode::DryRun => Read;
    /// Describes one erasure, or the newest 1,000 that the client may see.
    "erasure.ls" ErasureLs {
        /// The erasure to describe. An unknown ID is an error.
        pub id: Option<ErasureId>,
    } -> Vec<ErasureStatus>, Read;
    /// Creates a deployment, or a new version of one.
    "module.deploy" ModuleDeploy(pub Box<DeployRequest>) -> Deployed, Admin;
    /// Reads a part of the WebAssembly component of a deployment's active version.
    "module.download" ModuleDownload {
        /// The deployment name.
        pub name: DeploymentName,
        /// The digest of the module to read. The request is rejected unless the active version has
        /// it.
        pub digest: ModuleDigest,
        /// The position of the first byte to return.
        pub offset: u64,
    } -> ComponentChunk, Read;
    /// Lists the deployments.
    "module.ls" ModuleLs -> Vec<DeploymentDescription>, Read;
    /// Describes a deployment.
    "module.describe" ModuleDescribe {
        /// The deployment name.
        pub name: DeploymentName,
    } -> DeploymentDescription, Read;
    /// Pauses a deployment.
    "module.pause" ModulePause {
        /// The deployment name.
        pub name: DeploymentName,
    } -> (), Admin;
    /// Resumes a paused or halted deployment. With `skip_lost`, returns the lanes that skipped
    /// records.
    "module.resume" ModuleResume {
        /// The deployment name.
        pub name: DeploymentName,
        /// Whether lanes that halted because retention removed their next records skip those
        /// records and continue.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub skip_lost: bool,
        /// The project and environment that send the request. It is rejected if the deployment has
        /// another owner.
        pub owner: Option<Owner>,
    } -> Option<Vec<SkippedLane>>, Admin;
    /// Lists the versions of a deployment, newest first.
    "module.versions" ModuleVersions {
        /// The deployment name.
        pub name: DeploymentName,
    } -> Vec<VersionDescription>, Read;
    /// Lists the settings that differ between two versions of a deployment.
    "module.diff" ModuleDiff {
        /// The deployment name.
        pub name: DeploymentName,
        /// The number of the old version.
        pub from: u32,
        /// The number of the new version.
        pub to: u32,
    } -> Vec<SettingChange>, Read;
    /// Activates an earlier version of a deployment.
    "module.rollback" ModuleRollback {
        /// The deployment name.
        pub name: DeploymentName,
        /// The version to activate; defaults to the one before the active one.
        pub to: Option<u32>,
        /// The accepted impacts, such as the loss of module state or unprocessed records. They are
        /// the same as for a [deploy](DeployRequest::mode).
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
    } -> Deployed, Admin;
    /// Changes the resource limits of a deployment's module, and returns the resulting limits.
    /// Without any new limit, it only reads them.
    "module.limits" ModuleLimits {
        /// The deployment name.
        pub name: DeploymentName,
        /// The memory limit per WebAssembly instance, in bytes. `None` keeps the current limit.
        pub memory_bytes: Option<u64>,
        /// The time limit per call of the module, in milliseconds. `None` keeps the current limit.
        pub deadline_ms: Option<u64>,
        /// The limit on the module's state in each lane, in bytes. `None` keeps the current limit.
        pub max_state_bytes: Option<u64>,
        /// The accepted impacts. A state limit below the current state of a lane is an impact.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
    } -> logmill_model::ModuleLimits, Admin,
        unless |op| op.memory_bytes.or(op.deadline_ms).or(op.max_state_bytes).is_none() => Read;
    /// Moves a deployment's cursors, so that it skips or reprocesses records.
    "module.reset" ModuleReset(pub ResetRequest) -> Vec<MovedLane>, Admin, unless |op| op.0.mode == Mode::DryRun => Read;
    /// Advances the event-time watermark of a stream module. Each lane applies it after the records
    /// that its partitions have now.
    "module.advance" ModuleAdvance {
        /// The deployment name.
        pub name: DeploymentName,
        /// The new watermark. A lane that has passed it keeps its own.
        pub to: Timestamp,
        /// Whether this is a dry run, or else the impacts that the client accepts.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
    } -> (), Admin, unless |op| op.mode == Mode::DryRun => Read;
    /// Returns the lineage of a record: what it was derived from, and what each deployment did with
    /// it.
    "trace" Trace {
        /// The record's topic.
        pub topic: TopicName,
        /// The record's partition.
        pub partition: u32,
        /// The record's offset.
        pub offset: Offset,
    } -> crate::Trace, Read;
    /// Lists the outcomes of a deployment's attempts to process records, a page at a time.
    "trace.of" TraceOf(pub DecisionQuery) -> DecisionsPage, Read;
    /// Lists the events of a record key in all topics and deployments of a shard, a page at a time.
    "timeline" Timeline(pub crate::TimelineQuery) -> crate::TimelinePage, Read;
    /// Starts a replay.
    "replay.start" ReplayStart(pub ReplayRequest) -> ReplayDescription, Admin,
        unless |op| op.0.mode == ReplayMode::DryRun => Write;
    /// Lists the *stages* that a repair of a deployment affects: that deployment and those
    /// downstream of it, in the order in which they must be repaired.
    "replay.stages" ReplayStages {
        /// The first deployment to repair.
        pub name: DeploymentName,
        /// The position at which the repair of that deployment starts.
        pub from: logmill_model::StartPosition,
    } -> Vec<crate::PipelineStage>, Read;
    /// Finds the start from which a replay covers every record that a version has handled.
    "replay.since" ReplaySince {
        /// The deployment name.
        pub name: DeploymentName,
        /// The version's number.
        pub version: u32,
    } -> crate::VersionStart, Read;
    /// Lists the replays.
    "replay.ls" ReplayLs -> Vec<ReplayDescription>, Read;
    /// Describes a replay.
    "replay.show" ReplayShow {
        /// The replay ID.
        pub replay: ReplayId,
        /// Whether to include the examples of differing outcomes that the replay has kept.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub examples: bool,
    } -> ReplayDescription, Read;
    /// Pauses, resumes or cancels a replay.
    "replay.set" ReplaySet {
        /// The replay ID.
        pub replay: ReplayId,
        /// The replay's new state: `paused`, `running` or `canceled`. With `previewed`, a repair
        /// that awaits confirmation ends without being applied.
        pub state: ReplayState,
    } -> ReplayDescription, Admin;
    /// Applies a repair that awaits confirmation. Does nothing if it is confirmed already.
    "replay.confirm" ReplayConfirm {
        /// The replay ID.
        pub replay: ReplayId,
        /// The user's choices for applying the repair, such as the impacts to accept.
        #[serde(default)]
        pub choices: RepairChoices,
    } -> ReplayDescription, Admin;
    /// Deletes a deployment with its cursors, and the bindings and topics that exist only for it.
    "module.delete" ModuleDelete {
        /// The deployment name.
        pub name: DeploymentName,
        /// If present, the deployment is deleted only if it has exactly this owner.
        pub owner: Option<Owner>,
        /// Whether a queue that an AMQP or SQS client creates later with this name skips the records of this one.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub discards_messages: bool,
    } -> (), Admin;
    /// Reads a page of a module's durable state, including the per-key entries of a stream module.
    "state.read" StateRead(pub Box<crate::StateRequest>) -> crate::StatePage, Read;
    /// Waits until a deployment has finished processing a record, so that later reads of its state
    /// include the record's changes. Fails with [`RecordFailed`](crate::ErrorCode::RecordFailed) if
    /// the record has failed.
    "state.wait" StateWait {
        /// The deployment name.
        pub name: DeploymentName,
        /// The position of the record to wait for, in a topic that the deployment reads.
        pub record: crate::SourceOffset,
        /// How long to wait, in milliseconds, up to
        /// [`STATE_WAIT_MS_MAX`](crate::limits::STATE_WAIT_MS_MAX).
        pub wait_ms: u64,
    } -> (), Read;
    /// Reads the lines that a deployment's module has logged.
    "module.logs" ModuleLogs {
        /// The deployment name.
        pub name: DeploymentName,
        /// The sequence number after which to start. `None` starts at the oldest line.
        pub after: Option<u64>,
        /// Maximum number of lines, up to [`LOG_LINES_MAX`](crate::limits::LOG_LINES_MAX).
        pub max: u32,
        /// How long to wait for a line if there is none, in milliseconds, up to
        /// [`LOG_WAIT_MS_MAX`](crate::limits::LOG_WAIT_MS_MAX).
        #[serde(default)]
        pub wait_ms: u64,
    } -> Vec<ModuleLogLine>, Read;
    /// Sends the heartbeat of a consumer group's member. Returns the member's assignment when that
    /// changes, or after `wait_ms`.
    "group.poll" GroupPoll(pub crate::GroupPoll) -> GroupAssignment, Idempotent;
    /// Commits offsets of a consumer group.
    "group.commit" GroupCommit {
        /// The group name.
        pub group: GroupName,
        /// The ID of the committing member. `None` is a client that has not joined, which may
        /// commit only while the group has no members.
        pub member: Option<String>,
        /// The offset of the next record to process in each partition.
        pub offsets: Vec<(TopicPartition, Offset)>,
    } -> (), Idempotent;
    /// Removes a member from a consumer group, so that the others get its partitions.
    "group.leave" GroupLeave {
        /// The group name.
        pub group: GroupName,
        /// The ID of the member that leaves.
        pub member: String,
    } -> (), Write;
    /// Lists the consumer groups.
    "group.ls" GroupLs -> Vec<GroupDescription>, Read;
    /// Describes a consumer group.
    "group.describe" GroupDescribe {
        /// The group name.
        pub group: GroupName,
    } -> GroupDescription, Read;
    /// Moves the committed offsets of a consumer group, which must have no members.
    "group.reset" GroupReset(pub crate::GroupReset) -> Vec<MovedOffset>, Admin, unless |op| op.0.mode == Mode::DryRun => Read;
    /// Deletes a consumer group, which must have no members.
    "group.delete" GroupDelete {
        /// The group name.
        pub group: GroupName,
        /// Whether this is a dry run, or else the impacts that the client accepts.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
    } -> (), Admin, unless |op| op.mode == Mode::DryRun => Read;
    /// Settles a worker's leases, and leases new records to it.
    "queue.poll" QueuePoll(pub Box<crate::QueuePoll>) -> QueueReply, Idempotent;
    /// Lists the queues that the client may manage or receive from.
    "queue.ls" QueueLs -> Vec<DeploymentDescription>, Read;
    /// Lists the leased records of a queue by topic, partition and offset, a page at a time.
    "queue.pending" QueuePending {
        /// The queue name.
        pub queue: DeploymentName,
        /// The leases to list; all by default.
        #[serde(default)]
        pub only: LeaseFilter,
        /// The [`next`](PendingPage::next) of the previous page, or `None` for the first page.
        pub after: Option<(TopicPartition, Offset)>,
        /// Maximum number of records, from 1 to [`PendingPage::LEASES_MAX`].
        pub max: u32,
    } -> PendingPage, Read;
    /// Returns leased records to their queue, without counting an attempt.
    "queue.release" QueueRelease {
        /// The queue name.
        pub queue: DeploymentName,
        /// The leases to release; all by default.
        #[serde(default)]
        pub only: LeaseFilter,
        /// Whether this is a dry run, or else the impacts that the client accepts.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
    } -> ReleasedLeases, Admin, unless |op| op.mode == Mode::DryRun => Read;
    /// Moves a queue to a position: records before it count as settled, and all later ones are
    /// delivered.
    "queue.seek" QueueSeek {
        /// The queue name.
        pub queue: DeploymentName,
        /// The new position. An offset requires a single partition.
        pub to: logmill_model::StartPosition,
        /// The only source topic in which to move the queue. `None` selects all.
        pub topic: Option<TopicName>,
        /// The only partition in which to move the queue. `None` selects all.
        pub partition: Option<u32>,
        /// Whether this is a dry run, or else the impacts that the client accepts.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
    } -> Vec<MovedLane>, Admin, unless |op| op.mode == Mode::DryRun => Read;
    /// Creates an access token. With `replace`, it may replace a valid token of the same name.
    "token.create" TokenCreate {
        /// The token name. `anonymous` stands for clients without a token.
        pub name: TokenName,
        /// The token's grants and quotas.
        #[serde(flatten)]
        pub rights: Rights,
        /// The modules whose state the token may read. The broker adds the grants that this
        /// requires at the time of the request.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub read_state: Vec<DeploymentName>,
        /// Time to live, in milliseconds; the token never expires if absent.
        #[serde(rename = "lasts_ms", default)]
        pub ttl_ms: Option<u64>,
        /// Whether to also create an access key for AWS-style request signing.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub aws: bool,
        /// Whether the new token may replace a valid token of this name.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub replace: bool,
        /// The project and environment that own the new token, if any.
        pub owner: Option<Owner>,
    } -> CreatedToken, Admin;
    /// Describes the brokers of the cluster, and the shards that each owns.
    "cluster.status" ClusterStatus -> ClusterDescription, Read;
    /// Makes a broker hand off its shards and take no others. Responds before the shards move.
    "cluster.drain" ClusterDrain {
        /// The ID or an address of a live broker.
        pub broker: String,
        /// Whether to end the drain instead, so that the broker takes shards again.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub undo: bool,
    } -> ClusterDescription, Admin;
    /// Lists the tokens.
    "token.ls" TokenLs -> Vec<TokenDescription>, Read;
    /// Replaces the grants and quotas of a token, and keeps its secret.
    "token.alter" TokenAlter {
        /// The token name.
        pub name: TokenName,
        /// The token's new grants and quotas.
        #[serde(flatten)]
        pub rights: Rights,
        /// The modules whose state the token may read. The broker adds the grants that this
        /// requires at the time of the request.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub read_state: Vec<DeploymentName>,
        /// Whether to also revoke the token's AWS access key, if it has one.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub remove_aws: bool,
        /// The project and environment that send the request. It is rejected if the token has
        /// another owner.
        pub owner: Option<Owner>,
    } -> (), Admin;
    /// Reads the newest matching entries of the audit log, oldest first.
    "audit.ls" AuditLs(pub AuditQuery) -> Vec<AuditEntry>, Read;
    /// Revokes a token.
    "token.revoke" TokenRevoke {
        /// The token name.
        pub name: TokenName,
        /// If present, the token is revoked only if it has exactly this owner.
        pub owner: Option<Owner>,
    } -> (), Admin;
    /// Stores a record that the broker produces to its topic at a later time.
    "schedule.create" ScheduleCreate(pub Box<ScheduleRequest>) -> ScheduleDescription, Write,
        unless |op| op.0.record.control(Idempotency::HEADER).is_some() => Idempotent;
    /// Lists the delayed records that are due first.
    "schedule.ls" ScheduleLs {
        /// The only destination topic whose delayed records to list. `None` selects all.
        pub topic: Option<TopicName>,
        /// Maximum number of delayed records to return, up to 1000.
        pub max: u32,
    } -> SchedulesPage, Read;
    /// Shows a delayed record.
    "schedule.describe" ScheduleDescribe {
        /// The schedule ID.
        pub id: ScheduleId,
    } -> DelayedRecord, Read;
    /// Cancels a delayed record. Returns whether it was canceled before its delivery.
    "schedule.cancel" ScheduleCancel {
        /// The schedule ID.
        pub id: ScheduleId,
    } -> bool, Admin;
    /// Creates a cron entry, which produces a record on a recurring schedule.
    "cron.create" CronCreate(pub Box<CronEntry>) -> CronDescription, Admin;
    /// Lists the cron entries.
    "cron.ls" CronLs -> Vec<CronDescription>, Read;
    /// Deletes a cron entry.
    "cron.delete" CronDelete {
        /// The cron entry's name.
        pub name: CronName,
        /// If present, the entry is deleted only if it has exactly this owner.
        pub owner: Option<Owner>,
    } -> (), Admin;
    /// Creates an outgoing webhook, which sends each record of its topics to a URL. Returns its
    /// signing secret.
    "webhook.create" WebhookCreate(pub Box<CreateWebhook>) -> WebhookSecret, Admin;
    /// Changes the settings of an outgoing webhook, and keeps its signing secret.
    "webhook.alter" WebhookAlter(pub Box<AlterWebhook>) -> Deployed, Admin;
    /// Replaces the signing secret of an outgoing webhook.
    "webhook.rotate" WebhookRotate {
        /// The webhook name.
        pub name: DeploymentName,
        /// HTTP headers of the webhook's requests to set or remove at the same time. The others
        /// stay.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub headers: Vec<WebhookHeader>,
    } -> WebhookSecret, Admin;
    /// Lists a deployment's dead letters in one partition.
    "dlq.ls" DlqLs {
        /// The deployment name.
        pub name: DeploymentName,
        /// The partition of the deployment's dead-letter topic.
        pub partition: u32,
        /// The first offset to read in that partition of the dead-letter topic.
        pub from: Offset,
        /// The offset before which to stop; defaults to the end of the partition.
        pub to: Option<Offset>,
        /// Maximum number of dead letters, up to 1000.
        pub max: u32,
    } -> DeadLettersPage, Read;
    /// Sends dead letters back to their deployment.
    "dlq.redrive" DlqRedrive {
        /// The deployment name.
        pub name: DeploymentName,
        /// The partition of the deployment's dead-letter topic.
        pub partition: u32,
        /// The offsets of the dead letters to redrive, at most 256.
        pub offsets: Vec<Offset>,
        /// Whether this is a dry run, or else the impacts that the client accepts.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
        /// Whether to redrive dead letters even if the deployment has processed their records again
        /// after a reset.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub force: bool,
        /// The failure reason by which the user has selected the dead letters. If a repair has made
        /// an HTTP request a dead letter instead of sending it, that is redriven only if this is
        /// its reason, such as `unsent`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub reason: Option<logmill_model::FailureReason>,
        /// The risks of redriving that the user has accepted, such as repeated HTTP calls. A dead
        /// letter with any other is skipped.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub accept: std::collections::BTreeSet<crate::RepairImpact>,
        /// Whether to keep or forget the recorded HTTP calls that a changed module no longer
        /// repeats. `forget` needs `repeated-calls` in `accept`.
        ///
        /// If this is set, the request redrives only the dead letters whose latest reason is
        /// `call-changed`, which means that the module did not repeat a call that may have had an
        /// effect.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub changed_calls: Option<logmill_model::ChangedCalls>,
    } -> DeadLettersMarked, Admin, unless |op| op.mode == Mode::DryRun => Read;
    /// Discards dead letters, so that they no longer count as open.
    "dlq.purge" DlqPurge {
        /// The deployment name.
        pub name: DeploymentName,
        /// The partition of the deployment's dead-letter topic.
        pub partition: u32,
        /// The offsets of the dead letters to purge, at most 256.
        pub offsets: Vec<Offset>,
    } -> DeadLettersMarked, Admin;
}

responses! {
    /// The description of one topic.
    Topic(TopicDescription) in Box,
    /// All topics, by name.
    Topics(Vec<TopicDescription>),
    /// The ID and epoch of a producer that has registered.
    Producer(ProducerIdentity),
    /// The broker's status.
    Status(BrokerStatus) in Box,
    /// The report of a finished backup.
    Backup(BackupReport),
    /// The secrets keys, in the order of the key file.
    Secrets(Vec<SecretsKeyUse>),
    /// The progress of a requested full pass, in each shard.
    Clean(Vec<CleanProgress>),
    /// What an erasure removes and leaves.
    Erasure(ErasureReport) in Box,
    /// The progress of erasures, oldest first.
    Erasures(Vec<ErasureStatus>),
    /// The version that a deploy, a rollback or a change of a webhook has activated.
    Deployed(Deployed),
    /// The description of one deployment.
    Deployment(DeploymentDescription) in Box,
    /// All deployments, by name.
    Deployments(Vec<DeploymentDescription>),
    /// The versions of a deployment, newest first.
    Versions(Vec<VersionDescription>),
    /// The settings that differ between two versions of a deployment.
    Changes(Vec<SettingChange>),
    /// The resource limits of a deployment's module.
    Limits(logmill_model::ModuleLimits),
    /// The lineage of a record, and each deployment's attempts to process it.
    Trace(crate::Trace),
    /// The lanes whose cursors were reset.
    Moved(Vec<MovedLane>),
    /// A page of the outcomes of a deployment's attempts to process records.
    Decisions(DecisionsPage),
    /// A page of the events of a record key.
    Timeline(crate::TimelinePage),
    /// The description of one replay.
    Replay(ReplayDescription) in Box,
    /// All replays, oldest first.
    Replays(Vec<ReplayDescription>),
    /// The deployments that a repair affects, in the order in which they must be repaired.
    Stages(Vec<crate::PipelineStage>),
    /// The start from which a replay covers the records of a version.
    Since(crate::VersionStart),
    /// A page of module state, with the position of the next one.
    #[serde(rename = "state_page")]
    StatePage(crate::StatePage),
    /// Lines of a deployment's log, oldest first.
    Log(Vec<ModuleLogLine>),
    /// The partitions that a member of a consumer group may read.
    Assignment(GroupAssignment),
    /// All consumer groups, by name.
    Groups(Vec<GroupDescription>),
    /// The description of one consumer group.
    Group(GroupDescription),
    /// The committed offsets of a consumer group that a reset has moved.
    #[serde(rename = "moved_offsets")]
    MovedOffsets(Vec<MovedOffset>),
    /// The response to a worker's poll.
    Queue(QueueReply) in Box,
    /// Leased records of a queue.
    Pending(PendingPage),
    /// The result of releasing leases.
    Released(ReleasedLeases),
    /// A new token: its name and its secret, which is empty for `anonymous`.
    Token(CreatedToken),
    /// All tokens, by name.
    Tokens(Vec<TokenDescription>),
    /// The brokers of the cluster, and their shards.
    Cluster(ClusterDescription),
    /// The ID and due time of a record that was just delayed.
    Schedule(ScheduleDescription),
    /// The delayed records that are due first.
    Schedules(SchedulesPage),
    /// One delayed record, with its content.
    Delayed(DelayedRecord) in Box,
    /// Whether a delayed record was canceled before its delivery.
    Canceled(bool),
    /// The description of one cron entry.
    Cron(CronDescription) in Box,
    /// All cron entries, by name.
    Crons(Vec<CronDescription>),
    /// The new signing secret of an outgoing webhook.
    Webhook(WebhookSecret),
    /// A page of a deployment's dead letters.
    #[serde(rename = "letters")]
    DeadLetters(DeadLettersPage),
    /// The result of redriving or purging dead letters.
    Marked(DeadLettersMarked),
    /// Entries of the audit log.
    Audit(Vec<AuditEntry>),
    /// The effect of each change of a [`CatalogApply`], in the order of the request.
    Reports(Vec<ChangeReport>),
    /// A part of a deployment's WebAssembly component.
    Component(ComponentChunk),
    /// The uploaded module: the reply to an [`Upload`](crate::Upload).
    Module(ModuleDescription),
}

/// The secrets of a new token.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, derive_more::Debug)]
#[debug("CreatedToken({name})")]
pub struct CreatedToken {
    /// The token name.
    pub name: TokenName,
    /// The bearer token; empty for `anonymous`.
    pub token: String,
    /// The AWS access key ID, if one was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub access_key: Option<String>,
    /// The AWS secret access key, if one was requested.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secret_key: Option<String>,
}

/// Selects leased records of a queue. All conditions that are present must hold.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaseFilter {
    /// The name of the worker that holds the lease, as in [`PendingLease::worker`].
    pub worker: Option<String>,
    /// The topic of the leased record.
    pub topic: Option<TopicName>,
    /// The partition of the leased record.
    pub partition: Option<u32>,
    /// The offset of the leased record. This requires a single partition: the queue reads only one,
    /// or `topic` and `partition` select one.
    pub offset: Option<Offset>,
    /// The minimum [age](PendingLease::age_ms) of the lease, in milliseconds. An unknown age
    /// matches.
    pub min_age_ms: Option<u64>,
}

/// A record that a worker has leased and not settled. It omits the lease ID, so that only the
/// worker can settle it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingLease {
    /// The record's topic.
    pub topic: TopicName,
    /// The record's partition.
    pub partition: u32,
    /// The record's offset.
    pub offset: Offset,
    /// The name that the worker gave, or else `PROTOCOL://ADDRESS`. None if the broker holds the lease itself.
    pub worker: Option<String>,
    /// Milliseconds since the record was leased, including extensions. `None` if the broker holds
    /// the lease itself.
    pub age_ms: Option<u64>,
    /// The number of this delivery attempt, starting at 1.
    pub attempt: u32,
    /// When the lease expires; the end of the year 9999 if it lasts as long as a session.
    pub until_ts: Timestamp,
}

/// A page of leased records.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PendingPage {
    /// The leased records, ordered by topic, partition and offset.
    pub leases: Vec<PendingLease>,
    /// The position of the page's last record, to send as `after` for the next page. `None` if this
    /// is the last page.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<(TopicPartition, Offset)>,
}

impl TopicCreate {
    /// Creates a request without Kafka settings, labels, a placement or an owner.
    #[must_use]
    pub fn new(topic: TopicName, partitions: u32, policy: TopicPolicy) -> Self {
        Self {
            topic,
            partitions,
            policy,
            kafka_settings: KafkaChange::default(),
            labels: TopicLabels::default(),
            gateway: None,
            exchange: None,
            placement: PlacementRequest::default(),
            owner: None,
        }
    }
}

impl TopicAlter {
    /// Creates a request that changes nothing, as a base for the fields to change.
    #[must_use]
    pub fn new(topic: TopicName) -> Self {
        Self {
            topic,
            change: PolicyChange::default(),
            kafka_settings: KafkaChange::default(),
            labels: LabelChange::default(),
            gateway: None,
            exchange: None,
            partitions: None,
            webhook_key: None,
            mode: Mode::default(),
            owner: None,
        }
    }
}

impl From<QueueSeek> for ResetRequest {
    fn from(QueueSeek { queue: name, to, topic, partition, mode }: QueueSeek) -> Self {
        Self { name, to, topic, partition, forget_claims: None, forget_state: None, mode }
    }
}

impl PendingPage {
    /// Maximum number of records in a page.
    pub const LEASES_MAX: u32 = 1000;
}

/// The result of releasing leases.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReleasedLeases {
    /// The number of records that were returned to the queue.
    pub released: u64,
}

impl Sharded for TopicLs {
    fn merge(&self, all: &mut Self::Response, more: Self::Response) {
        all.extend(more);
        all.sort_by(|a, b| a.name.cmp(&b.name));
        // Several shards describe their parts of the same topic.
        all.dedup_by(|part, kept| {
            let is_same = part.name == kept.name;
            if is_same {
                kept.merge(part);
            }
            is_same
        });
    }
}

impl Sharded for ModuleLs {
    fn merge(&self, all: &mut Self::Response, more: Self::Response) {
        all.extend(more);
        all.sort_by(|a, b| a.name.cmp(&b.name));
        // Several shards describe their lanes of the same deployment.
        all.dedup_by(|part, kept| {
            let is_same = part.name == kept.name;
            if is_same {
                kept.merge(part);
            }
            is_same
        });
    }
}

impl Sharded for QueueLs {
    fn merge(&self, all: &mut Self::Response, more: Self::Response) {
        ModuleLs.merge(all, more);
    }
}

impl Sharded for ReplayLs {
    fn merge(&self, all: &mut Self::Response, more: Self::Response) {
        for part in more {
            match all.iter_mut().find(|replay| replay.replay == part.replay) {
                Some(replay) => replay.merge(part),
                None => all.push(part),
            }
        }
        all.sort_by_key(|replay| replay.created_ts);
    }
}

impl Sharded for ScheduleLs {
    fn merge(&self, all: &mut Self::Response, more: Self::Response) {
        all.total += more.total;
        all.schedules.extend(more.schedules);
        all.schedules.sort_by_key(|schedule| (schedule.deliver_ts, schedule.id));
        all.schedules.truncate(self.max as usize);
    }
}

impl Sharded for Status {
    fn merge(&self, all: &mut Self::Response, more: Self::Response) {
        all.journal_bytes += more.journal_bytes;
        all.durable_csn += more.durable_csn;
        all.open_dead_letters += more.open_dead_letters;
        all.clock_jump = all.clock_jump.or(more.clock_jump);
        all.held = all.held.or(more.held);
        all.clock_unconfirmed = all.clock_unconfirmed.or(more.clock_unconfirmed);

        all.corrupt.extend(more.corrupt);
        all.unreadable_webhook_secrets.extend(more.unreadable_webhook_secrets);
        all.backups = all.backups.take().or(more.backups);

        // Every shard has a copy of the tokens.
        all.unreadable_access_keys.extend(more.unreadable_access_keys);
        all.unreadable_access_keys.sort();
        all.unreadable_access_keys.dedup();

        all.stalled_shards.extend(more.stalled_shards);
        // A replay that spans shards is listed once, and its hold with the earliest time.
        all.waiting_replays.extend(more.waiting_replays);
        all.waiting_replays.sort_by_key(|waiting| waiting.replay);
        all.waiting_replays.dedup_by_key(|waiting| waiting.replay);
        all.history_holds.extend(more.history_holds);
        all.history_holds.sort_by_key(|hold| (hold.replay, hold.since));
        all.history_holds.dedup_by_key(|hold| hold.replay);
        all.retention_holds.extend(more.retention_holds);
        crate::RetentionHold::merge(&mut all.retention_holds);

        all.panics.extend(more.panics);
        all.deletion.extend(more.deletion);
        all.forwarding.extend(more.forwarding);
        all.open_transactions.extend(more.open_transactions);
        OpenTransaction::keep_oldest(&mut all.open_transactions);
        all.budgets = crate::BudgetUsage::highest(all.budgets.drain(..).chain(more.budgets));

        TopicLs.merge(&mut all.topics, more.topics);
        ModuleLs.merge(&mut all.deployments, more.deployments);
    }
}

impl Sharded for AuditLs {
    fn merge(&self, all: &mut Self::Response, more: Self::Response) {
        all.extend(more);
        all.sort_by_key(|entry| entry.ts);
        // Keep the newest entries.
        let excess = all.len().saturating_sub(self.0.max as usize);
        all.drain(..excess);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_stable_operation_is_renamed_or_removed() {
        for name in STABLE {
            assert!(Request::NAMES.contains(&name), "{name}");
        }
    }
}
