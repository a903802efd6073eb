//! Logmill's domain types: names, ids, records, batches, commits, verdicts and policies.
//!
//! Everything here is a value or a pure function. **This crate opens no file, socket, task or
//! clock**, so formats and decisions can be tested without a broker. Byte layouts are tables in the
//! docs of the module that reads them; all integers in them are little-endian.

mod access;
mod audit;
mod batch;
mod byte_string;
mod cluster;
mod commit;
mod compression;
mod conditions;
mod corrupt;
mod dead_letter;
mod dead_letter_status;
mod deploy;
mod deployment;
mod describe;
mod disk;
mod duration;
mod envelope;
mod error;
mod expiry;
mod forms;
mod group;
mod header;
mod http_grants;
mod http_output;
mod idempotency;
mod ids;
pub mod internal;
mod later_failure;
pub mod limits;
mod module;
mod module_state;
mod names;
mod outgoing_webhook;
mod partitioner;
mod pointer;
mod position;
mod problem;
mod producer;
mod queue;
mod record;
mod record_form;
mod record_json;
mod replay;
mod reset;
mod rfc3339;
mod schedule;
mod secret;
mod topic;
mod trace;
mod version;
mod webhook;

pub use access::{Grant, Quotas, ResourceKind, Right, Rights, TokenDescription};
pub use audit::{AuditEntry, AuditQuery, Protocol};
pub use batch::{BatchBuilder, PlainBatch, RECORD_OVERHEAD_BYTES, RecordBatch, Records};
pub use cluster::{BrokerDescription, ClusterDescription, MoveStep};
pub use commit::{
    Append, Commit, Committed, Outcome, Precondition, Rejection, Revision, RevisionKey,
};
pub use compression::Compression;
pub use conditions::{RecordConditions, RecordFilter};
pub use corrupt::{CATALOG_LOSS, CATALOG_REPAIR_EFFECT, CorruptOffsets, CorruptionDescription};
pub use dead_letter::{DeadLetter, RecordSource};
pub use dead_letter_status::{
    DeadLetterEdit, DeadLetterStatus, DeadLetterSummary, DeadLettersMarked, DeadLettersPage,
    SkippedDeadLetters,
};
pub use deploy::{DeployRequest, Deployed, SettingChange, StartOffset};
pub use deployment::{
    Backoff, BuiltIn, Counts, DeploymentSettings, DesiredState, LimitsChange, ModuleLimits, Order,
    OutputGrant, Unrouted,
};
pub use describe::{
    BackupProgress, BackupReport, BrokerStatus, ClockJump, DeploymentDescription, DeploymentStatus,
    ExpressionFailures, LaneDescription, LaneState, LostOffsets, ModuleDescription, ModuleLogLine,
    PartitionDescription, RequestsDescription, SkippedLane, TopicDescription, UnconfirmedClock,
};
pub use disk::{CommitClass, DiskLevel, DiskUsage};
pub use duration::{format_duration, parse_duration};
pub use envelope::{ENVELOPE_BYTES, Envelope, ProducerStamp};
pub use error::Error;
pub use expiry::{TTL_HEADER, expiry};
pub use group::{
    GroupAssignment, GroupDescription, GroupMember, GroupPartition, GroupPoll, GroupReset,
    GroupState, MovedOffset, TopicPartition,
};
pub use header::{Header, HeaderRole};
pub use http_grants::HttpGrants;
pub use http_output::{HttpHeaderValue, HttpOutput};
pub use idempotency::{Idempotency, NoIdempotencyKey};
pub use ids::{
    ClusterId, Csn, DeploymentId, Epoch, LaneId, ModuleDigest, Offset, PartitionId, ShardId,
    Timestamp, TopicId,
};
pub use later_failure::LaterFailure;
pub use module::{Failure, FailureReason, LogLevel, Message, Output, RetryRequest, Verdict, World};
pub use module_state::{StateEntry, StateKey, StateQuery};
pub use names::{
    CronName, DeploymentName, GroupName, ProducerName, TokenName, TopicName, TopicPattern,
};
pub use outgoing_webhook::{CreateWebhook, WebhookKey, WebhookSecret, WebhookSettings};
pub use partitioner::{murmur2, partition_of_key};
pub use pointer::Pointer;
pub use position::StartPosition;
pub use problem::{Problem, ProblemKind};
pub use producer::{BatchKeys, DuplicateRecord, OutputSources, ProducerIdentity, SequencedBatch};
pub use queue::{
    Disposition, LeaseDescription, LeaseId, LeasedRecords, QueuePoll, QueueReply, SettleOutcome,
};
pub use record::{Record, RecordRef};
pub use record_json::{BytesJson, RecordJson, record_from_json};
pub use replay::{
    OutputsChange, ReplayBaseline, ReplayChange, ReplayCounts, ReplayDescription, ReplayDifference,
    ReplayId, ReplayMode, ReplayOutcome, ReplayOutput, ReplayPartition, ReplayRequest, ReplayState,
    ReplayVerdict, ReplayVerdicts,
};
pub use reset::{MovedLane, ResetRequest};
pub use schedule::{
    CronDescription, CronEntry, DelayedRecord, DeliverAt, ScheduleDescription, ScheduleId,
    ScheduleRequest, SchedulesPage,
};
pub use secret::{SealedSecret, Secret};
pub use topic::{
    DedupeWindow, KafkaCleanup, OnExpired, OnFull, PolicyChange, RetentionLimit, TopicPolicy,
};
pub use trace::{
    DecisionQuery, DecisionsPage, Trace, TracedAttempt, TracedDecision, TracedOutput, TracedSource,
    TracedVerdict, Waiting,
};
pub use version::VersionDescription;
pub use webhook::WebhookScheme;
