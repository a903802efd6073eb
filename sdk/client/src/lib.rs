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

#![forbid(unsafe_code)]
#![warn(missing_docs)]

mod admin;
mod client;
mod clock;
mod connection_file;
mod discover;
mod error;
#[cfg(test)]
mod fake_broker;
mod fingerprint;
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
mod worker;

/// Compiles the example in the README.
#[cfg(doctest)]
#[doc = include_str!("../README.md")]
mod readme {}

pub use admin::topics::TopicChange;
pub use admin::{Admin, AwsToken, LogQuery};
pub use client::Client;
pub use connection_file::ConnectionFile;
pub use error::Error;
pub use fingerprint::Fingerprint;
pub use logmill_model::{
    Backoff, BatchBuilder, Compression, ConsumerSpec, Counts, CronName, Csn, DeadLetter, DeliverAt,
    DeliverySpec, DeploymentKind, DeploymentName, DeploymentPatch, DeploymentSpec, DiskUsage,
    Envelope, EnvironmentName, Epoch, FailureReason, Grant, GroupName, Header, HeaderRole,
    LimitsChange, LogLevel, ModuleDescription, ModuleDigest, ModuleLimits, Offset, OnExpired,
    OnFull, OutputGrant, Owner, PlainBatch, PolicyChange, ProducerName, ProjectName, Quotas,
    Record, RecordBatch, RecordConditions, RecordSource, ResourceKind, RetentionLimit, Right,
    Rights, ScheduleId, Secret, ShardId, StartPosition, Timestamp, TokenDescription, TokenName,
    TopicName, TopicPattern, TopicPolicy, Unrouted, WebhookScheme, World,
};
pub use logmill_wire::{
    AuditEntry, AuditQuery, BrokerStatus, ComponentChunk, Control, CronDescription, CronEntry,
    DeadLetterEdit, DeadLetterStatus, DeadLetterSummary, DeadLettersMarked, DeadLettersPage,
    DecisionQuery, DecisionsPage, DelayedRecord, DeployRequest, Deployed, DeploymentDescription,
    DeploymentStatus, Disposition, Effect, ErrorCode, GroupDescription, GroupMember,
    GroupPartition, GroupReset, GroupState, LaneDescription, LaneState, LeaseId, Limits,
    LostOffsets, ModuleLogLine, MovedLane, MovedOffset, Operation, OutputsChange,
    PartitionDescription, Plan, Protocol, QueuePoll, QueueReply, ReplayBaseline, ReplayChange,
    ReplayCounts, ReplayDescription, ReplayDifference, ReplayId, ReplayMode, ReplayOutcome,
    ReplayOutput, ReplayPartition, ReplayRequest, ReplayState, ReplayVerdict, ReplayVerdicts,
    ResetRequest, ScheduleDescription, ScheduleRequest, SchedulesPage, SettingChange,
    SettleOutcome, Sharded, SkippedDeadLetters, SkippedLane, StartOffset, StateEntry, StateKey,
    StateQuery, TopicDescription, TopicPartition, Trace, TracedAttempt, TracedCopy, TracedDecision,
    TracedOutput, TracedSource, TracedVerdict, VersionDescription, Waiting, Welcome, ops,
};
pub use options::{ConnectOptions, Trust};
pub use producer::{Ack, DeliveryHandle, Producer, ProducerOptions};
#[doc(hidden)]
pub use raw::RawConnection;
#[doc(hidden)]
pub use runtime_dir::{is_private_dir, runtime_dir};

pub use subscriber::{ConsumedBatch, ConsumedRecord, SubscribeOptions, Subscriber};
pub use worker::{LeasedRecord, Worker, WorkerOptions};
