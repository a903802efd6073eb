//! The control operations. A row has the name on the wire, the parameters, the response type and the
//! [`Effect`]. The broker does not compile until each row has a handler.

use crate::{Change, ChangeReport, Mode};
use logmill_model::{
    BackupReport, CronName, DeploymentName, Exchange, GroupName, Idempotency, KafkaChange,
    LabelChange, ModuleDescription, ModuleDigest, Offset, Owner, PlacementRequest, PolicyChange,
    ProducerIdentity, ProducerName, Rights, ScheduleId, Secret, Timestamp, TokenDescription,
    TokenName, TopicLabels, TopicName, TopicPolicy, WebhookScheme,
};
use serde::{Deserialize, Serialize};

use crate::operation::{Effect, Operation, Sharded, operations, parameters, responses};
use crate::{
    AlterWebhook, AuditEntry, AuditQuery, BrokerStatus, ClusterDescription, ComponentChunk,
    CreateWebhook, CronDescription, CronEntry, DeadLettersMarked, DeadLettersPage, DecisionQuery,
    DecisionsPage, DelayedRecord, DeployRequest, Deployed, DeploymentDescription, GroupAssignment,
    GroupDescription, ModuleLogLine, MovedLane, MovedOffset, OpenTransaction, QueueReply,
    RepairChoices, ReplayDescription, ReplayId, ReplayMode, ReplayRequest, ReplayState,
    ResetRequest, ScheduleDescription, ScheduleRequest, SchedulesPage, SettingChange, SkippedLane,
    TopicDescription, TopicPartition, VersionDescription, WebhookHeader, WebhookSecret,
};

operations! {
    /// Makes several changes, each after those that it depends on, and reports each. If one is rejected, none is
    /// made, and the fault has its index.
    ///
    /// Topics and deployments change in one commit, up to about 1 MiB of definitions. Cron entries and tokens follow.
    "catalog.apply" CatalogApply {
        /// The changes.
        pub changes: Vec<Change>,
        /// Whether to make them, and with which impacts.
        #[serde(default)]
        pub mode: Mode,
        /// For a dry run: checks the changes as if they were the first in a cluster of this many shards.
        pub shards: Option<u16>,
    } -> Vec<ChangeReport>, Write, unless |op| op.mode == Mode::DryRun => Read;
    /// Creates a topic.
    "topic.create" TopicCreate {
        /// The topic name.
        pub topic: TopicName,
        /// The partition count.
        pub partitions: u32,
        /// The retention policy; the default if absent.
        #[serde(default, skip_serializing_if = "TopicPolicy::is_default")]
        pub policy: TopicPolicy,
        /// Topic settings by Kafka's names, apart from those that the policy expresses.
        #[serde(default, skip_serializing_if = "KafkaChange::is_empty")]
        pub kafka_settings: KafkaChange,
        /// Its labels.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub labels: TopicLabels,
        /// The name and the settings that a gateway keeps for the topic, if the topic is for a gateway's clients.
        pub gateway: Option<logmill_model::GatewayTopic>,
        /// Its settings as an AMQP exchange.
        pub exchange: Option<Exchange>,
        /// Its placement in a cluster. The broker derives what is absent.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub placement: PlacementRequest,
        /// The project and environment that create it, if any.
        pub owner: Option<Owner>,
    } -> TopicDescription, Admin;
    /// Changes a topic's policy.
    "topic.alter" TopicAlter {
        /// The topic name.
        pub topic: TopicName,
        /// The changes; other settings are kept.
        #[serde(default)]
        pub change: PolicyChange,
        /// The changes of the settings that have Kafka's names.
        #[serde(default, skip_serializing_if = "KafkaChange::is_empty")]
        pub kafka_settings: KafkaChange,
        /// The change of its labels.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub labels: LabelChange,
        /// The name and the settings that a gateway keeps for the topic, which replace the stored ones. `None` keeps those.
        pub gateway: Option<logmill_model::GatewayTopic>,
        /// Its new settings as an AMQP exchange; absent keeps them.
        pub exchange: Option<Exchange>,
        /// The new number of partitions; it can only grow.
        pub partitions: Option<u32>,
        /// Where the body of an incoming webhook has its record key; absent keeps the setting.
        pub webhook_key: Option<logmill_model::Update<logmill_model::Pointer>>,
        /// The accepted impacts, such as deleted records or keys that move to other partitions.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
        /// The project and environment of the request; another owner is an error.
        pub owner: Option<Owner>,
    } -> TopicDescription, Admin;
    /// Sets the secret that verifies the signatures of webhooks sent to a topic over HTTP.
    "topic.webhook" TopicWebhook {
        /// The topic name.
        pub topic: TopicName,
        /// The scheme and the secret; absent removes them.
        pub webhook: Option<(WebhookScheme, Secret)>,
        /// The accepted impacts. Replacing or removing another secret is an impact.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
        /// The project and environment of the request; another owner is an error.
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
        /// If present, the owner that it must have.
        pub owner: Option<Owner>,
    } -> (), Admin;
    /// Registers a producer.
    "producer.register" ProducerRegister {
        /// A stable name for re-registering, if any.
        pub name: Option<ProducerName>,
    } -> ProducerIdentity, Write;
    /// Returns the broker's status.
    "status" Status -> BrokerStatus, Read;
    /// Accepts the system clock after a jump.
    "clock.accept" ClockAccept {
        /// The accepted impacts. This operation always has one: retention and expiry act on the new time.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
    } -> (), Admin, unless |op| op.mode == Mode::DryRun => Read;
    /// Copies all durable data to a directory on the broker's machine. Of several shards, each has a subdirectory.
    "backup" Backup {
        /// The absolute path of the directory.
        pub to: String,
    } -> BackupReport, Admin;
    /// Deploys a module, or a new version.
    "module.deploy" ModuleDeploy(pub Box<DeployRequest>) -> Deployed, Admin;
    /// Reads a part of the component of a deployment's active version.
    "module.download" ModuleDownload {
        /// The deployment name.
        pub name: DeploymentName,
        /// The digest of the active version's module.
        pub digest: ModuleDigest,
        /// The first byte to return.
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
    /// Resumes a deployment. With `skip_lost`, returns the lanes that skipped records.
    "module.resume" ModuleResume {
        /// The deployment name.
        pub name: DeploymentName,
        /// Whether lost lanes skip the lost records.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub skip_lost: bool,
        /// The project and environment of the request; another owner is an error.
        pub owner: Option<Owner>,
    } -> Option<Vec<SkippedLane>>, Admin;
    /// Lists the versions of a deployment, newest first.
    "module.versions" ModuleVersions {
        /// The deployment name.
        pub name: DeploymentName,
    } -> Vec<VersionDescription>, Read;
    /// Compares two versions.
    "module.diff" ModuleDiff {
        /// The deployment.
        pub name: DeploymentName,
        /// The old version.
        pub from: u32,
        /// The new version.
        pub to: u32,
    } -> Vec<SettingChange>, Read;
    /// Activates an earlier version.
    "module.rollback" ModuleRollback {
        /// The deployment.
        pub name: DeploymentName,
        /// The version; defaults to the one before the active one.
        pub to: Option<u32>,
        /// The accepted impacts, which are the same as for a [deploy](DeployRequest::mode).
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
    } -> Deployed, Admin;
    /// Changes the limits of a deployment's instances.
    "module.limits" ModuleLimits {
        /// The deployment.
        pub name: DeploymentName,
        /// Memory limit per instance, in bytes; absent keeps it.
        pub memory_bytes: Option<u64>,
        /// Time limit per call, in milliseconds; absent keeps it.
        pub deadline_ms: Option<u64>,
        /// Limit on the module state of a lane, in bytes; absent keeps it.
        pub max_state_bytes: Option<u64>,
        /// The accepted impacts. A state limit below the current state of a lane is an impact.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
    } -> logmill_model::ModuleLimits, Admin,
        unless |op| op.memory_bytes.or(op.deadline_ms).or(op.max_state_bytes).is_none() => Read;
    /// Resets a deployment's cursors.
    "module.reset" ModuleReset(pub ResetRequest) -> Vec<MovedLane>, Admin, unless |op| op.0.mode == Mode::DryRun => Read;
    /// Advances the watermark of a stream module, in each lane once it has read the records that it has now.
    "module.advance" ModuleAdvance {
        /// The deployment.
        pub name: DeploymentName,
        /// The new watermark. A lane that has passed it keeps its own.
        pub to: Timestamp,
        /// Whether it takes effect, and with which impacts.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
    } -> (), Admin, unless |op| op.mode == Mode::DryRun => Read;
    /// Traces a record.
    "trace" Trace {
        /// The record's topic.
        pub topic: TopicName,
        /// The record's partition.
        pub partition: u32,
        /// The record's offset.
        pub offset: Offset,
    } -> crate::Trace, Read;
    /// Lists decisions of a deployment, a page at a time.
    "trace.of" TraceOf(pub DecisionQuery) -> DecisionsPage, Read;
    /// Lists the events of a record key in all topics and deployments of a shard, a page at a time.
    "timeline" Timeline(pub crate::TimelineQuery) -> crate::TimelinePage, Read;
    /// Starts a replay.
    "replay.start" ReplayStart(pub ReplayRequest) -> ReplayDescription, Admin,
        unless |op| op.0.mode == ReplayMode::DryRun => Write;
    /// Lists the stages that a repair of a deployment reaches, in the order in which they are repaired.
    "replay.stages" ReplayStages {
        /// The deployment.
        pub name: DeploymentName,
        /// The start of its repair.
        pub from: logmill_model::StartPosition,
    } -> Vec<crate::PipelineStage>, Read;
    /// Lists the replays.
    "replay.ls" ReplayLs -> Vec<ReplayDescription>, Read;
    /// Describes a replay.
    "replay.show" ReplayShow {
        /// The replay ID.
        pub replay: ReplayId,
        /// Whether to add the differences that were kept.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub examples: bool,
    } -> ReplayDescription, Read;
    /// Pauses, resumes or cancels a replay.
    "replay.set" ReplaySet {
        /// The replay ID.
        pub replay: ReplayId,
        /// Its new state: paused, running or canceled.
        pub state: ReplayState,
    } -> ReplayDescription, Admin;
    /// Confirms a repair that is ready. Does nothing if it is confirmed already.
    "replay.confirm" ReplayConfirm {
        /// The replay ID.
        pub replay: ReplayId,
        /// How to apply it.
        #[serde(default)]
        pub choices: RepairChoices,
    } -> ReplayDescription, Admin;
    /// Deletes a deployment with its cursors, and the bindings and topics that exist only for it.
    "module.delete" ModuleDelete {
        /// The deployment name.
        pub name: DeploymentName,
        /// If present, the owner that it must have.
        pub owner: Option<Owner>,
        /// Whether a queue that an AMQP or SQS client creates later with this name skips the records of this one.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub discards_messages: bool,
    } -> (), Admin;
    /// Reads a page of a module's state, including the entries of a stream module.
    "state.read" StateRead(pub Box<crate::StateRequest>) -> crate::StatePage, Read;
    /// Waits until a record has its final outcome in a deployment. Later reads of the state include its
    /// changes. Fails with [`RecordFailed`](crate::ErrorCode::RecordFailed) if the record has failed.
    "state.wait" StateWait {
        /// The deployment.
        pub name: DeploymentName,
        /// The record.
        pub record: crate::SourceOffset,
        /// How long to wait, in milliseconds, up to
        /// [`STATE_WAIT_MS_MAX`](crate::limits::STATE_WAIT_MS_MAX).
        pub wait_ms: u64,
    } -> (), Read;
    /// Reads a deployment's log.
    "module.logs" ModuleLogs {
        /// The deployment.
        pub name: DeploymentName,
        /// Only lines after this sequence; None from the oldest one.
        pub after: Option<u64>,
        /// Maximum number of lines, up to [`LOG_LINES_MAX`](crate::limits::LOG_LINES_MAX).
        pub max: u32,
        /// How long to wait for a line if there is none, in milliseconds, up to
        /// [`LOG_WAIT_MS_MAX`](crate::limits::LOG_WAIT_MS_MAX).
        #[serde(default)]
        pub wait_ms: u64,
    } -> Vec<ModuleLogLine>, Read;
    /// A member's heartbeat. Returns its assignment when that changes, or after `wait_ms`.
    "group.poll" GroupPoll(pub crate::GroupPoll) -> GroupAssignment, Idempotent;
    /// Commits offsets of a group.
    "group.commit" GroupCommit {
        /// The group.
        pub group: GroupName,
        /// The member; absent for a client that doesn't poll.
        pub member: Option<String>,
        /// The offset of the next record to process in each partition.
        pub offsets: Vec<(TopicPartition, Offset)>,
    } -> (), Idempotent;
    /// Leaves a group.
    "group.leave" GroupLeave {
        /// The group.
        pub group: GroupName,
        /// The member.
        pub member: String,
    } -> (), Write;
    /// Lists the groups.
    "group.ls" GroupLs -> Vec<GroupDescription>, Read;
    /// Describes a group.
    "group.describe" GroupDescribe {
        /// The group name.
        pub group: GroupName,
    } -> GroupDescription, Read;
    /// Moves the offsets of a group without members.
    "group.reset" GroupReset(pub crate::GroupReset) -> Vec<MovedOffset>, Admin, unless |op| op.0.mode == Mode::DryRun => Read;
    /// Deletes a group without members.
    "group.delete" GroupDelete {
        /// The group name.
        pub group: GroupName,
        /// Whether it takes effect, and with which impacts.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
    } -> (), Admin, unless |op| op.mode == Mode::DryRun => Read;
    /// Settles a worker's leases, and leases new records to it.
    "queue.poll" QueuePoll(pub Box<crate::QueuePoll>) -> QueueReply, Idempotent;
    /// Lists the queues that the client may manage or receive from.
    "queue.ls" QueueLs -> Vec<DeploymentDescription>, Read;
    /// Lists the leased records of a queue by topic, partition and offset, a page at a time.
    "queue.pending" QueuePending {
        /// The queue.
        pub queue: DeploymentName,
        /// The leases to list; all by default.
        #[serde(default)]
        pub only: LeaseFilter,
        /// The [`next`](PendingPage::next) of the previous page.
        pub after: Option<(TopicPartition, Offset)>,
        /// Maximum number of records, from 1 to [`PendingPage::LEASES_MAX`].
        pub max: u32,
    } -> PendingPage, Read;
    /// Returns leased records to their queue, without counting an attempt.
    "queue.release" QueueRelease {
        /// The queue.
        pub queue: DeploymentName,
        /// The leases to release; all by default.
        #[serde(default)]
        pub only: LeaseFilter,
        /// Whether it takes effect, and with which impacts.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
    } -> ReleasedLeases, Admin, unless |op| op.mode == Mode::DryRun => Read;
    /// Moves a queue: records before the position count as settled, and all later ones are delivered.
    "queue.seek" QueueSeek {
        /// The queue.
        pub queue: DeploymentName,
        /// The new position. An offset requires a single partition.
        pub to: logmill_model::StartPosition,
        /// Only this topic.
        pub topic: Option<TopicName>,
        /// Only this partition.
        pub partition: Option<u32>,
        /// Whether it takes effect, and with which impacts.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
    } -> Vec<MovedLane>, Admin, unless |op| op.mode == Mode::DryRun => Read;
    /// Creates a token, or replaces that of the same name.
    "token.create" TokenCreate {
        /// The token name. `anonymous` stands for clients without a token.
        pub name: TokenName,
        /// The token's grants and quotas.
        #[serde(flatten)]
        pub rights: Rights,
        /// The modules whose state it may read. The broker adds the grants that they need now.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub read_state: Vec<DeploymentName>,
        /// Time to live, in milliseconds; the token never expires if absent.
        #[serde(rename = "lasts_ms", default)]
        pub ttl_ms: Option<u64>,
        /// Whether to also create an access key for AWS-style request signing.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub aws: bool,
        /// Whether it may replace a valid token of this name.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub replace: bool,
        /// The project and environment that create it, if any.
        pub owner: Option<Owner>,
    } -> CreatedToken, Admin;
    /// Shows the brokers that share a log.
    "cluster.status" ClusterStatus -> ClusterDescription, Read;
    /// Makes a broker hand off its shards and take no others. Responds before the shards move.
    "cluster.drain" ClusterDrain {
        /// The ID or an address of a live broker.
        pub broker: String,
        /// Whether to let the broker take shards again instead.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub undo: bool,
    } -> ClusterDescription, Admin;
    /// Lists the tokens.
    "token.ls" TokenLs -> Vec<TokenDescription>, Read;
    /// Replaces the grants and quotas of a token, and keeps its secret.
    "token.alter" TokenAlter {
        /// The token name.
        pub name: TokenName,
        /// Its new grants and quotas.
        #[serde(flatten)]
        pub rights: Rights,
        /// The modules whose state it may read. The broker adds the grants that they need now.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub read_state: Vec<DeploymentName>,
        /// Whether to also revoke its AWS access key, if it has one.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub remove_aws: bool,
        /// The project and environment of the request; another owner is an error.
        pub owner: Option<Owner>,
    } -> (), Admin;
    /// Reads the newest matching entries of the audit log, oldest first.
    "audit.ls" AuditLs(pub AuditQuery) -> Vec<AuditEntry>, Read;
    /// Revokes a token.
    "token.revoke" TokenRevoke {
        /// The token name.
        pub name: TokenName,
        /// If present, the owner that it must have.
        pub owner: Option<Owner>,
    } -> (), Admin;
    /// Delays a record.
    "schedule.create" ScheduleCreate(pub Box<ScheduleRequest>) -> ScheduleDescription, Write,
        unless |op| op.0.record.control(Idempotency::HEADER).is_some() => Idempotent;
    /// Lists the next delayed records.
    "schedule.ls" ScheduleLs {
        /// Only those for this topic.
        pub topic: Option<TopicName>,
        /// Maximum number, up to 1000.
        pub max: u32,
    } -> SchedulesPage, Read;
    /// Shows a delayed record.
    "schedule.describe" ScheduleDescribe {
        /// The schedule ID.
        pub id: ScheduleId,
    } -> DelayedRecord, Read;
    /// Cancels a delayed record.
    "schedule.cancel" ScheduleCancel {
        /// The schedule ID.
        pub id: ScheduleId,
    } -> bool, Admin;
    /// Creates a cron entry.
    "cron.create" CronCreate(pub Box<CronEntry>) -> CronDescription, Admin;
    /// Lists the cron entries.
    "cron.ls" CronLs -> Vec<CronDescription>, Read;
    /// Deletes a cron entry.
    "cron.delete" CronDelete {
        /// The cron entry's name.
        pub name: CronName,
        /// If present, the owner that it must have.
        pub owner: Option<Owner>,
    } -> (), Admin;
    /// Creates a webhook.
    "webhook.create" WebhookCreate(pub Box<CreateWebhook>) -> WebhookSecret, Admin;
    /// Changes the settings of a webhook, and keeps its secret.
    "webhook.alter" WebhookAlter(pub Box<AlterWebhook>) -> Deployed, Admin;
    /// Replaces the secret of a webhook.
    "webhook.rotate" WebhookRotate {
        /// The webhook name.
        pub name: DeploymentName,
        /// Headers to set or remove at the same time. The others stay.
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        pub headers: Vec<WebhookHeader>,
    } -> WebhookSecret, Admin;
    /// Lists a deployment's dead letters in one partition.
    "dlq.ls" DlqLs {
        /// The deployment.
        pub name: DeploymentName,
        /// The partition of its dead-letter topic.
        pub partition: u32,
        /// The first offset.
        pub from: Offset,
        /// The offset after the last one; defaults to the durable end.
        pub to: Option<Offset>,
        /// Maximum number of dead letters, up to 1000.
        pub max: u32,
    } -> DeadLettersPage, Read;
    /// Sends dead letters back to their deployment.
    "dlq.redrive" DlqRedrive {
        /// The deployment.
        pub name: DeploymentName,
        /// The partition of its dead-letter topic.
        pub partition: u32,
        /// Their offsets, at most 256.
        pub offsets: Vec<Offset>,
        /// Whether it takes effect, and with which impacts.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub mode: Mode,
        /// Whether to redrive them even if their records were processed again after a reset.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        pub force: bool,
        /// The reason by which the user has selected them. A request that a repair has withheld is skipped unless this
        /// is its reason.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub reason: Option<logmill_model::FailureReason>,
        /// The impacts that the user has accepted. A dead letter that has another one is skipped.
        #[serde(default, skip_serializing_if = "logmill_model::is_default")]
        pub accept: std::collections::BTreeSet<crate::RepairImpact>,
        /// What to do about the HTTP calls that the module no longer repeats. With a choice, a dead letter is skipped unless
        /// its latest reason is `call-changed`. `forget` needs the impact `repeated-calls`.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pub changed_calls: Option<logmill_model::ChangedCalls>,
    } -> DeadLettersMarked, Admin, unless |op| op.mode == Mode::DryRun => Read;
    /// Purges dead letters.
    "dlq.purge" DlqPurge {
        /// The deployment.
        pub name: DeploymentName,
        /// The partition of its dead-letter topic.
        pub partition: u32,
        /// Their offsets, at most 256.
        pub offsets: Vec<Offset>,
    } -> DeadLettersMarked, Admin;
}

responses! {
    /// A topic.
    Topic(TopicDescription) in Box,
    /// All topics, by name.
    Topics(Vec<TopicDescription>),
    /// The producer's identity.
    Producer(ProducerIdentity),
    /// The broker's status.
    Status(BrokerStatus) in Box,
    /// The finished backup.
    Backup(BackupReport),
    /// The deployed version.
    Deployed(Deployed),
    /// A deployment.
    Deployment(DeploymentDescription) in Box,
    /// All deployments, by name.
    Deployments(Vec<DeploymentDescription>),
    /// The versions of a deployment, newest first.
    Versions(Vec<VersionDescription>),
    /// Settings that differ.
    Changes(Vec<SettingChange>),
    /// The limits of a deployment's instances.
    Limits(logmill_model::ModuleLimits),
    /// The trace of a record.
    Trace(crate::Trace),
    /// The lanes whose cursors were reset.
    Moved(Vec<MovedLane>),
    /// Some decisions of a deployment.
    Decisions(DecisionsPage),
    /// Some events of a key.
    Timeline(crate::TimelinePage),
    /// A replay.
    Replay(ReplayDescription) in Box,
    /// All replays, oldest first.
    Replays(Vec<ReplayDescription>),
    /// The stages of a pipeline, in the order of their repair.
    Stages(Vec<crate::PipelineStage>),
    /// A page of module state, with the position of the next one.
    #[serde(rename = "state_page")]
    StatePage(crate::StatePage),
    /// Lines of a deployment's log, oldest first.
    Log(Vec<ModuleLogLine>),
    /// A group member's assignment.
    Assignment(GroupAssignment),
    /// All groups, by name.
    Groups(Vec<GroupDescription>),
    /// A group.
    Group(GroupDescription),
    /// The offsets that were moved.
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
    /// The brokers that share a log.
    Cluster(ClusterDescription),
    /// A record was delayed.
    Schedule(ScheduleDescription),
    /// The next delayed records.
    Schedules(SchedulesPage),
    /// A delayed record.
    Delayed(DelayedRecord) in Box,
    /// Whether a delayed record was canceled in time.
    Canceled(bool),
    /// A cron entry.
    Cron(CronDescription) in Box,
    /// All cron entries, by name.
    Crons(Vec<CronDescription>),
    /// A webhook with its new secret.
    Webhook(WebhookSecret),
    /// Dead letters.
    #[serde(rename = "letters")]
    DeadLetters(DeadLettersPage),
    /// The result of a redrive or purge.
    Marked(DeadLettersMarked),
    /// Entries of the audit log.
    Audit(Vec<AuditEntry>),
    /// The effects of changes, in their order.
    Reports(Vec<ChangeReport>),
    /// A part of a component.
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

/// Selects leased records. All conditions that are present must hold.
#[serde_with::skip_serializing_none]
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LeaseFilter {
    /// The worker, as in [`PendingLease::worker`].
    pub worker: Option<String>,
    /// The topic.
    pub topic: Option<TopicName>,
    /// The partition.
    pub partition: Option<u32>,
    /// The offset. The queue, or `topic` and `partition`, must leave a single partition.
    pub offset: Option<Offset>,
    /// The minimum [age](PendingLease::age_ms), in milliseconds. An unknown age matches.
    pub min_age_ms: Option<u64>,
}

/// A record that a worker has leased and not settled. It has no lease ID: only the worker settles it.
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
    /// Milliseconds since the record was leased, including extensions. None if `worker` is.
    pub age_ms: Option<u64>,
    /// 1 for the first attempt.
    pub attempt: u32,
    /// When the lease expires; the end of the year 9999 if it lasts as long as a session.
    pub until_ts: Timestamp,
}

/// A page of leased records.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct PendingPage {
    /// The records, by topic, partition and offset.
    pub leases: Vec<PendingLease>,
    /// The position of the last one, if more follow.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub next: Option<(TopicPartition, Offset)>,
}

impl TopicCreate {
    /// A request without Kafka settings, labels, a placement or an owner.
    #[must_use]
    pub fn new(topic: TopicName, partitions: u32, policy: TopicPolicy) -> Self {
        let (kafka_settings, labels, placement, owner) = Default::default();
        Self {
            topic,
            partitions,
            policy,
            kafka_settings,
            labels,
            gateway: None,
            placement,
            owner,
            exchange: None,
        }
    }
}

impl TopicAlter {
    /// A request that changes nothing.
    #[must_use]
    pub fn new(topic: TopicName) -> Self {
        let (change, kafka_settings, labels, exchange, partitions, owner) = Default::default();
        Self {
            topic,
            change,
            kafka_settings,
            labels,
            gateway: None,
            exchange,
            partitions,
            webhook_key: None,
            mode: Mode::default(),
            owner,
        }
    }
}

impl From<QueueSeek> for ResetRequest {
    fn from(QueueSeek { queue: name, to, topic, partition, mode }: QueueSeek) -> Self {
        Self { name, to, topic, partition, forget_claims: false, forget_state: false, mode }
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
        all.clock_unconfirmed = all.clock_unconfirmed.or(more.clock_unconfirmed);
        all.corrupt.extend(more.corrupt);
        all.unreadable_webhook_secrets.extend(more.unreadable_webhook_secrets);
        // Every shard has a copy of the tokens.
        all.unreadable_access_keys.extend(more.unreadable_access_keys);
        all.unreadable_access_keys.sort();
        all.unreadable_access_keys.dedup();
        all.stalled_shards.extend(more.stalled_shards);
        all.waiting_replays.extend(more.waiting_replays);
        all.waiting_replays.sort_by_key(|waiting| waiting.replay);
        all.waiting_replays.dedup_by_key(|waiting| waiting.replay);
        all.history_holds.extend(more.history_holds);
        all.history_holds.sort_by_key(|hold| (hold.replay, hold.since));
        all.history_holds.dedup_by_key(|hold| hold.replay);
        all.panics.extend(more.panics);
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
        all.drain(..all.len().saturating_sub(self.0.max as usize));
    }
}
