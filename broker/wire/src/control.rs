//! Control requests and responses, each pair on its own stream.

use logmill_model::{
    CreateWebhook, CronEntry, CronName, DecisionQuery, DeployRequest, DeploymentName, GroupName,
    GroupPoll, GroupReset, MoveStep, Offset, PolicyChange, ProducerName, QueuePoll, ReplayId,
    ReplayRequest, ReplayState, ResetRequest, Rights, ScheduleId, ScheduleRequest, Secret, ShardId,
    StateQuery, TokenName, TopicName, TopicPartition, TopicPolicy, WebhookScheme,
};
use serde::{Deserialize, Serialize};

#[cfg(doc)]
use crate::Response;

/// A control request: `{"op": …}` and the fields.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "op", deny_unknown_fields)]
pub enum Request {
    /// Creates a topic. Answered by [`Response::Topic`].
    #[serde(rename = "topic.create")]
    TopicCreate {
        /// Its name.
        topic: TopicName,
        /// How many partitions it has.
        partitions: u32,
        /// How long records are kept; absent is the default.
        #[serde(default, skip_serializing_if = "TopicPolicy::is_default")]
        policy: TopicPolicy,
        /// The shard of a cluster to create it in; absent is the one of the connection.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        shard: Option<ShardId>,
    },
    /// Changes a topic's policy. Answered by [`Response::Topic`].
    #[serde(rename = "topic.alter")]
    TopicAlter {
        /// Its name.
        topic: TopicName,
        /// The changes; other settings stay.
        #[serde(default)]
        change: PolicyChange,
        /// The new number of partitions; it can only grow.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        partitions: Option<u32>,
        /// Whether later records of a key may be in another partition, though deployments need them together.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        accepts_moved_keys: bool,
        /// Whether the change may remove existing records.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        confirmed: bool,
    },
    /// Sets the secret with which a sender of webhooks signs what it sends to a topic over HTTP. Answered by
    /// [`Response::Topic`].
    #[serde(rename = "topic.webhook")]
    TopicWebhook {
        /// Its name.
        topic: TopicName,
        /// The scheme and the secret; absent removes them.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        webhook: Option<(WebhookScheme, Secret)>,
        /// Whether it may replace or remove another secret.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        confirmed: bool,
    },
    /// Lists the topics. Answered by [`Response::Topics`].
    #[serde(rename = "topic.ls")]
    TopicLs,
    /// Describes a topic. Answered by [`Response::Topic`].
    #[serde(rename = "topic.describe")]
    TopicDescribe {
        /// Its name.
        topic: TopicName,
    },
    /// Deletes a topic with its records. Answered by [`Response::Done`].
    #[serde(rename = "topic.delete")]
    TopicDelete {
        /// Its name.
        topic: TopicName,
    },
    /// Takes a step of moving a topic to another shard. Answered by [`Response::Topic`].
    #[serde(rename = "topic.move")]
    TopicMove {
        /// Its name.
        topic: TopicName,
        /// The new shard.
        shard: ShardId,
        /// The step.
        step: MoveStep,
    },
    /// Registers a producer. Answered by [`Response::Producer`].
    #[serde(rename = "producer.register")]
    ProducerRegister {
        /// The name for registering again, if any.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        name: Option<ProducerName>,
    },
    /// Returns the broker's status. Answered by [`Response::Status`].
    #[serde(rename = "status")]
    Status,
    /// Accepts the system clock after a jump. Answered by [`Response::Done`].
    #[serde(rename = "clock.accept")]
    ClockAccept,
    /// Copies all durable data to a directory on the broker's machine. Answered by
    /// [`Response::Backup`] when complete.
    #[serde(rename = "backup")]
    Backup {
        /// The absolute path of the directory.
        to: String,
    },
    /// Deploys a module, or a new version. Answered by [`Response::Deployed`].
    #[serde(rename = "module.deploy")]
    ModuleDeploy(Box<DeployRequest>),
    /// Lists the deployments. Answered by [`Response::Deployments`].
    #[serde(rename = "module.ls")]
    ModuleLs,
    /// Describes a deployment. Answered by [`Response::Deployment`].
    #[serde(rename = "module.describe")]
    ModuleDescribe {
        /// Its name.
        name: DeploymentName,
    },
    /// Pauses a deployment. Answered by [`Response::Done`].
    #[serde(rename = "module.pause")]
    ModulePause {
        /// Its name.
        name: DeploymentName,
    },
    /// Resumes a deployment. Answered by [`Response::Done`], or with `skip_lost` by
    /// [`Response::Skipped`].
    #[serde(rename = "module.resume")]
    ModuleResume {
        /// Its name.
        name: DeploymentName,
        /// Whether lost lanes skip the lost records.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        skip_lost: bool,
    },
    /// Lists the versions of a deployment, newest first. Answered by [`Response::Versions`].
    #[serde(rename = "module.versions")]
    ModuleVersions {
        /// Its name.
        name: DeploymentName,
    },
    /// Compares two versions. Answered by [`Response::Changes`].
    #[serde(rename = "module.diff")]
    ModuleDiff {
        /// The deployment.
        name: DeploymentName,
        /// The version before.
        from: u32,
        /// The version after.
        to: u32,
    },
    /// Activates an earlier version. Answered by [`Response::Deployed`].
    #[serde(rename = "module.rollback")]
    ModuleRollback {
        /// The deployment.
        name: DeploymentName,
        /// The version; absent is the one before the active one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        to: Option<u32>,
        /// As [`DeployRequest::confirmed`].
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        confirmed: bool,
    },
    /// Changes the limits of a deployment's instances. Answered by [`Response::Limits`].
    #[serde(rename = "module.limits")]
    ModuleLimits {
        /// The deployment.
        name: DeploymentName,
        /// Memory limit per instance, in bytes; absent keeps it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        memory_bytes: Option<u64>,
        /// Time limit per call, in milliseconds; absent keeps it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        deadline_ms: Option<u64>,
        /// Limit on the module state of a lane, in bytes; absent keeps it.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        max_state_bytes: Option<u64>,
    },
    /// Resets a deployment's cursors. Answered by [`Response::Moved`].
    #[serde(rename = "module.reset")]
    ModuleReset(ResetRequest),
    /// Traces a record. Answered by [`Response::Trace`].
    #[serde(rename = "trace")]
    Trace {
        /// Its topic.
        topic: TopicName,
        /// Its partition.
        partition: u32,
        /// Its offset.
        offset: Offset,
    },
    /// Lists decisions of a deployment, a page at a time. Answered by [`Response::Decisions`].
    #[serde(rename = "trace.of")]
    TraceOf(DecisionQuery),
    /// Starts a replay. Answered by [`Response::Replay`] at once.
    #[serde(rename = "replay.start")]
    ReplayStart(ReplayRequest),
    /// Lists the replays. Answered by [`Response::Replays`].
    #[serde(rename = "replay.ls")]
    ReplayLs,
    /// Describes a replay. Answered by [`Response::Replay`].
    #[serde(rename = "replay.show")]
    ReplayShow {
        /// Its id.
        replay: ReplayId,
        /// Whether to add the differences that were kept.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        examples: bool,
    },
    /// Pauses, resumes or cancels a replay. Answered by [`Response::Replay`].
    #[serde(rename = "replay.set")]
    ReplaySet {
        /// Its id.
        replay: ReplayId,
        /// Its new state: paused, running or canceled.
        state: ReplayState,
    },
    /// Deletes a deployment with its cursors; its topics stay. Answered by [`Response::Done`].
    #[serde(rename = "module.delete")]
    ModuleDelete {
        /// Its name.
        name: DeploymentName,
    },
    /// Reads a deployment's module state by lane and key, at most
    /// [`STATE_ENTRIES_MAX`](crate::limits::STATE_ENTRIES_MAX) keys. Answered by [`Response::State`].
    #[serde(rename = "module.state")]
    ModuleState(StateQuery),
    /// Reads a deployment's log. Answered by [`Response::Log`].
    #[serde(rename = "module.logs")]
    ModuleLogs {
        /// The deployment.
        name: DeploymentName,
        /// Only lines after this sequence; None from the oldest one.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        after: Option<u64>,
        /// Maximum number of lines, up to [`LOG_LINES_MAX`](crate::limits::LOG_LINES_MAX).
        max: u32,
        /// How long to wait for a line if there is none, in milliseconds, up to
        /// [`LOG_WAIT_MS_MAX`](crate::limits::LOG_WAIT_MS_MAX).
        #[serde(default)]
        wait_ms: u64,
    },
    /// Says what a member of a group reads, and asks what it may read. Answered by [`Response::Assignment`] when
    /// that changes, or after `wait_ms`.
    #[serde(rename = "group.poll")]
    GroupPoll(GroupPoll),
    /// Commits offsets of a group. Answered by [`Response::Done`].
    #[serde(rename = "group.commit")]
    GroupCommit {
        /// The group.
        group: GroupName,
        /// The member; absent for a client that doesn't poll.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        member: Option<String>,
        /// The offset of the next record to process in each partition.
        offsets: Vec<(TopicPartition, Offset)>,
    },
    /// Leaves a group. Answered by [`Response::Done`].
    #[serde(rename = "group.leave")]
    GroupLeave {
        /// The group.
        group: GroupName,
        /// The member.
        member: String,
    },
    /// Lists the groups. Answered by [`Response::Groups`].
    #[serde(rename = "group.ls")]
    GroupLs,
    /// Describes a group. Answered by [`Response::Group`].
    #[serde(rename = "group.describe")]
    GroupDescribe {
        /// Its name.
        group: GroupName,
    },
    /// Moves the offsets of a group without members. Answered by [`Response::MovedOffsets`].
    #[serde(rename = "group.reset")]
    GroupReset(GroupReset),
    /// Deletes a group without members. Answered by [`Response::Done`].
    #[serde(rename = "group.delete")]
    GroupDelete {
        /// Its name.
        group: GroupName,
    },
    /// Answers for records that a worker has, and leases new ones to it. Answered by [`Response::Queue`].
    #[serde(rename = "queue.poll")]
    QueuePoll(Box<QueuePoll>),
    /// Creates a token, or replaces that of the same name. Answered by [`Response::Token`].
    #[serde(rename = "token.create")]
    TokenCreate {
        /// Its name. `anonymous` stands for clients without a token.
        name: TokenName,
        /// What it allows.
        #[serde(flatten)]
        rights: Rights,
        /// When it expires, in milliseconds from now; absent is never.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        lasts_ms: Option<u64>,
        /// Whether it gets an access key as well, with which clients sign their requests as those of AWS do.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        aws: bool,
        /// Whether it may replace a valid token of this name.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        replace: bool,
    },
    /// Shows the brokers that share a log. Answered by [`Response::Cluster`].
    #[serde(rename = "cluster.status")]
    ClusterStatus,
    /// Lists the tokens. Answered by [`Response::Tokens`].
    #[serde(rename = "token.ls")]
    TokenLs,
    /// Revokes a token. Answered by [`Response::Done`].
    #[serde(rename = "token.revoke")]
    TokenRevoke {
        /// Its name.
        name: TokenName,
    },
    /// Delays a record. Answered by [`Response::Schedule`].
    #[serde(rename = "schedule.create")]
    ScheduleCreate(Box<ScheduleRequest>),
    /// Lists the next delayed records. Answered by [`Response::Schedules`].
    #[serde(rename = "schedule.ls")]
    ScheduleLs {
        /// Only those for this topic.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        topic: Option<TopicName>,
        /// Maximum number, up to 1000.
        max: u32,
    },
    /// Shows a delayed record. Answered by [`Response::Delayed`].
    #[serde(rename = "schedule.describe")]
    ScheduleDescribe {
        /// Its id.
        id: ScheduleId,
    },
    /// Cancels a delayed record. Answered by [`Response::Canceled`].
    #[serde(rename = "schedule.cancel")]
    ScheduleCancel {
        /// Its id.
        id: ScheduleId,
    },
    /// Creates a cron entry. Answered by [`Response::Cron`].
    #[serde(rename = "cron.create")]
    CronCreate(Box<CronEntry>),
    /// Lists the cron entries. Answered by [`Response::Crons`].
    #[serde(rename = "cron.ls")]
    CronLs,
    /// Deletes a cron entry. Answered by [`Response::Done`].
    #[serde(rename = "cron.delete")]
    CronDelete {
        /// Its name.
        name: CronName,
    },
    /// Creates a webhook. Answered by [`Response::Webhook`].
    #[serde(rename = "webhook.create")]
    WebhookCreate(Box<CreateWebhook>),
    /// Replaces the secret of a webhook. Answered by [`Response::Webhook`].
    #[serde(rename = "webhook.rotate")]
    WebhookRotate {
        /// Its name.
        name: DeploymentName,
    },
    /// Lists a deployment's dead letters in one partition. Answered by [`Response::DeadLetters`].
    #[serde(rename = "dlq.ls")]
    DlqLs {
        /// The deployment.
        name: DeploymentName,
        /// The partition of its dead-letter topic.
        partition: u32,
        /// The first offset.
        from: Offset,
        /// The offset after the last one; absent is the durable end.
        #[serde(default, skip_serializing_if = "Option::is_none")]
        to: Option<Offset>,
        /// Maximum number of dead letters, up to 1000.
        max: u32,
    },
    /// Sends dead letters back to their deployment. Answered by [`Response::Marked`].
    #[serde(rename = "dlq.redrive")]
    DlqRedrive {
        /// The deployment.
        name: DeploymentName,
        /// The partition of its dead-letter topic.
        partition: u32,
        /// Their offsets, at most 256.
        offsets: Vec<Offset>,
        /// Whether to only report what would change.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        dry_run: bool,
    },
    /// Purges dead letters. Answered by [`Response::Marked`].
    #[serde(rename = "dlq.purge")]
    DlqPurge {
        /// The deployment.
        name: DeploymentName,
        /// The partition of its dead-letter topic.
        partition: u32,
        /// Their offsets, at most 256.
        offsets: Vec<Offset>,
    },
}
