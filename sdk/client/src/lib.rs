//! Client library for Logmill, a durable log broker that speaks QUIC.
//!
//! [`Client`] is a connection; [`Producer`] sends records, [`Subscriber`] reads them, and [`Admin`]
//! creates topics and deploys modules. An ack means that the record is durable and readable. **A
//! producer's records are stored exactly once**, even if they are resent after a lost connection. A
//! subscription resumes where it left off. No other request is retried if it may have had an
//! effect; the [`Error`] reports when an outcome cannot be determined.
//!
//! ```no_run
//! # async fn example() -> Result<(), Box<dyn std::error::Error>> {
//! use logmill_client::{Client, ConnectOptions, Record, SubscribeOptions};
//!
//! let client = Client::connect(ConnectOptions::discover(None)?).await?;
//! client.admin().create_topic("greetings".parse()?, 1).await?;
//!
//! let producer = client.producer("greetings".parse()?).await?;
//! let record = Record { value: Some("hello".into()), ..Record::default() };
//! let ack = producer.send(record).await?.wait().await?;
//!
//! let options = SubscribeOptions::new("greetings".parse()?).until_end();
//! let mut greetings = client.subscribe(options).await?;
//! let first = greetings.next().await.expect("one record was produced")?;
//! assert_eq!(first.offset, ack.offset);
//! # Ok(())
//! # }
//! ```
//!
//! # Types
//!
//! An application needs no other Logmill crate. Every type in this API is exported at the root, or
//! else in [`model`] or [`wire`]. [`ops`] has the operations for [`Admin::call`].
//!
//! ```
//! use logmill_client::{Bytes, CertificateDer, CreateWebhook, Idempotency, Order};
//! use logmill_client::{model::ProducerIdentity, ops::TokenCreate, wire::GroupPoll};
//! ```

#![forbid(unsafe_code)]
#![warn(missing_docs, unnameable_types)]

mod admin;
mod client;
mod clock;
mod connection_file;
mod dead_letters;
mod discover;
mod error;
#[cfg(test)]
mod fake_broker;
mod fingerprint;
mod handshake;
mod link;
mod liveness;
mod options;
mod producer;
mod raw;
mod retry;
mod runtime_dir;
mod stream;
mod subscriber;
mod tls;
mod transport;
mod tunnel;
mod worker;

/// Compiles the example in the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

pub use admin::topics::TopicChange;
pub use admin::{Admin, AwsToken, LogQuery};
pub use bytes::Bytes;
pub use client::Client;
pub use connection_file::ConnectionFile;
pub use dead_letters::{DeadLetterEntry, DeadLetterReader};
pub use discover::ConnectTarget;
pub use error::Error;
pub use fingerprint::Fingerprint;
/// All domain types. The commonly used ones are also at the root of this crate.
pub use logmill_model as model;
pub use logmill_model::{
    Backoff, BackupReport, BackupRetention, BatchBuilder, BudgetKind, Compression, ConsumerSpec,
    CorruptOffsets, CorruptionDescription, Counts, CronName, Csn, DeadLetter, DedupeWindow,
    DeliverAt, DeliverySpec, DeploymentId, DeploymentKind, DeploymentName, DeploymentPatch,
    DeploymentSpec, DiskLevel, DiskUsage, Envelope, EnvironmentName, Epoch, EventTime,
    FailureReason, FilterPolicyScope, Grant, GroupName, Header, HeaderRole, HttpGrants,
    Idempotency, IdempotencyKeys, IdempotencyScope, KafkaChange, KafkaCleanup, KafkaSettings,
    KeyPlace, LabelChange, LaneId, LimitsChange, Lineage, LogLevel, MisplacedKeys,
    ModuleDescription, ModuleDigest, ModuleLimits, Offset, OnExpired, OnFull, OnUnprocessed, Order,
    OutputGrant, Owner, PartitionId, Placement, PlacementRequest, PlainBatch, Pointer,
    PolicyChange, ProducerName, ProducerStamp, ProjectName, Quotas, Record, RecordBatch,
    RecordConditions, RecordSelection, RecordSize, RecordSource, RepeatRule, ResourceKind,
    RetentionLimit, Right, Rights, ScheduleId, SealedSecret, Secret, SecretHeader, ShardId,
    StartPosition, StreamSpec, Timestamp, TokenDescription, TokenName, TopicId, TopicLabels,
    TopicName, TopicPattern, TopicPolicy, Unrouted, WebhookKey, WebhookScheme, WebhookSettings,
    World,
};
/// All types of the protocol. The commonly used ones are also at the root of this crate.
pub use logmill_wire as wire;
pub use logmill_wire::{
    AlterWebhook, AuditEntry, AuditQuery, BackupProgress, BrokerDescription, BrokerName,
    BrokerStatus, BudgetUsage, CallsDescription, Change, ChangeReport, ClockJump,
    ClusterDescription, ComponentChunk, Control, CreateWebhook, CronDescription, CronEntry,
    DeadLetterEdit, DeadLetterStatus, DeadLetterSummary, DeadLettersMarked, DeadLettersPage,
    DecisionQuery, DecisionsPage, DelayedRecord, DeployRequest, Deployed, DeploymentDescription,
    DeploymentStatus, Disposition, Downstream, Effect, ErrorCode, ExpressionFailures,
    GroupDescription, GroupMember, GroupPartition, GroupReset, GroupState, HistoryHold, Impact,
    ImpactKey, ImpactKind, LaneDescription, LaneState, LeaseDescription, LeaseId, LeasedRecords,
    Limits, LostOffsets, Mode, ModuleLogLine, MovedLane, MovedOffset, OpenTransaction, Operation,
    OutputsChange, PartitionDescription, Problem, ProblemKind, Protocol, QueuePoll, QueueReply,
    ReaderKind, RepairChoices, RepairCounts, RepairImpact, RepairRemainder, RepairSummary,
    ReplayBaseline, ReplayChange, ReplayCounts, ReplayDescription, ReplayDifference, ReplayId,
    ReplayMode, ReplayOutcome, ReplayOutput, ReplayPartition, ReplayRemoval, ReplayRequest,
    ReplayState, ReplayTimer, ReplayVerdict, ReplayVerdicts, RequestsDescription, ResetRequest,
    RetentionHold, ScheduleDescription, ScheduleRequest, SchedulesPage, SettingChange,
    SettleOutcome, Sharded, SkipReason, SkippedDeadLetters, SkippedLane, SkippedRecords,
    SourceOffset, StartOffset, StateDifference, StateLane, StatePage, StateRequest, StateValue,
    StillFailing, StreamLaneDescription, TaskPanics, TopicDescription, TopicPartition, TopicSpec,
    Trace, TracedAttempt, TracedCopy, TracedDecision, TracedForwarding, TracedOutput, TracedSource,
    TracedVerdict, UnconfirmedClock, VersionDescription, Waiting, WaitingCall, WaitingReplay,
    WebhookHeader, WebhookSecret, Welcome, ops,
};
pub use logmill_wire::{
    TimelineCause, TimelineChange, TimelineEvent, TimelineFailure, TimelineKind, TimelineOmission,
    TimelinePage, TimelineQuery, TimelineValue, TimelineWriter,
};
pub use options::{ConnectOptions, Trust};
pub use producer::{Ack, DeliveryHandle, Producer, ProducerOptions};
#[doc(hidden)]
pub use raw::RawConnection;
#[doc(hidden)]
pub use runtime_dir::{is_private_dir, runtime_dir};
pub use rustls::pki_types::CertificateDer;

pub use subscriber::{
    ConsumedBatch, ConsumedRecord, SubscribeOptions, Subscriber, UnevaluatedRecords,
};
pub use worker::{LeasedRecord, Worker, WorkerOptions};
