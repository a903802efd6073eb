//! Logmill's domain types: names, ids, records, batches, commits, verdicts and policies.
//!
//! Everything here is a value or a pure function. **This crate opens no file, socket, task or
//! clock**, so formats and decisions can be tested without a broker. Byte layouts are tables in the
//! docs of the module that reads them; all integers in them are little-endian.

#![warn(unnameable_types)]

mod access;
mod batch;
mod budget;
mod cause;
mod chunk_map;
mod compression;
mod conditions;
mod correction;
mod corrupt;
mod dead_letter;
mod deaths;
mod deployment;
mod disk;
mod duration;
mod envelope;
mod error;
mod exchange;
mod expiry;
mod foreign_name;
mod forms;
mod gateway_topic;
mod header;
mod http_call;
mod http_grants;
mod http_limits;
mod http_output;
mod idempotency;
mod ids;
pub mod internal;
mod kafka_settings;
mod key_text;
mod labels;
mod later_failure;
pub mod limits;
mod lineage;
mod message;
mod module;
mod names;
pub mod newer;
mod offset_set;
mod outgoing_webhook;
mod owner;
mod partitioner;
mod placement;
mod pointer;
mod position;
mod private_name;
mod producer;
mod queue_policy;
mod rate;
mod read;
mod record;
pub mod record_form;
mod repeat_rule;
mod restores;
mod rfc3339;
mod schedule;
mod search;
mod secret;
mod source_position;
mod stream;
mod subscription;
mod text;
mod topic;
mod transaction;
pub mod varint;
mod webhook;

pub use access::{Grant, Quotas, ResourceKind, Right, Rights, TokenDescription};
pub use batch::{
    BatchBuilder, BatchPacker, EncodedRecord, PlainBatch, RECORD_OVERHEAD_BYTES, RecordBatch,
    Records,
};
pub use budget::BudgetKind;
pub use cause::{CauseGroup, CauseGroups, cause_of};
pub use chunk_map::{ChunkMap, ChunkSet};
pub use compression::Compression;
pub use conditions::{FilterPolicyScope, RecordConditions, RecordFilter, RecordSelection};
pub use correction::{
    ContentStatus, Correction, CorrectionCause, CorrectionKind, Place, RequestCorrection,
    Unplaceable,
};
pub use corrupt::{CATALOG_LOSS, CATALOG_REPAIR_EFFECT, CorruptOffsets, CorruptionDescription};
pub use dead_letter::{DeadLetter, RecordOrigin, RecordSource};
pub use deaths::{DeadRecord, Death, DeathHistory, DeathReason, RouteEnd};
pub use deployment::{
    Annotations, Backoff, ConsumerSpec, Counts, DeadLetterRoute, DedupeScope, DeliverySpec,
    DeploymentKind, DeploymentPatch, DeploymentSpec, DesiredState, FailureAction, IdempotencyKeys,
    InapplicableSetting, LimitsChange, ModuleLimits, OnFailure, Order, OutputGrant, Overflow,
    QueueLifetime, QueueSpec, Reference, RouteTarget, Unrouted, Update,
};
pub use disk::{BackupReport, BackupRetention, CommitClass, DiskLevel, DiskUsage};
pub use duration::{as_ms, format_duration, parse_duration};
pub use envelope::{BatchOrigin, ENVELOPE_BYTES, Envelope, ProducerStamp};
pub use error::Error;
pub use exchange::{Exchange, ExchangeKind, ExchangeRef};
pub use expiry::{TTL_HEADER, expiry};
pub use foreign_name::{ForeignName, ReaderNaming, ReaderScope};
pub use forms::{UnknownName, find_by_name, is_default};
pub use gateway_topic::GatewayTopic;
pub use header::{Header, HeaderRef, HeaderRole};
pub use http_call::{CallFailure, CallResponse, CallResult, ChangedCalls, HttpCall};
pub use http_grants::HttpGrants;
pub use http_limits::HttpLimits;
pub use http_output::{HttpHeaderValue, HttpOutput};
pub use idempotency::{Idempotency, IdempotencyScope, NoIdempotencyKey};
pub use ids::{
    ClusterId, Csn, DeploymentId, Epoch, LaneId, ModuleDigest, Offset, PartitionId, ShardId,
    Timestamp, TopicId,
};
pub use kafka_settings::{KafkaChange, KafkaCodec, KafkaSettings};
pub use key_text::{InvalidKey, format_key, parse_binary_key, parse_key};
pub use labels::{LabelChange, TopicLabels};
pub use later_failure::LaterFailure;
pub use lineage::Lineage;
pub use message::{MessageAttribute, as_uuid};
pub use module::{
    Failure, FailureReason, LogLevel, Message, ModuleDescription, Output, OutputOptions, OutputRef,
    RetryRequest, Verdict, VerdictRef, World,
};
pub use names::{
    CronName, DeploymentName, EnvironmentName, GroupName, ProducerName, ProjectName, TokenName,
    TopicName, TopicPattern, TransactionalId, matches_wildcards,
};
pub use offset_set::OffsetSet;
pub use outgoing_webhook::{SecretHeader, WebhookKey, WebhookSettings};
pub use owner::Owner;
pub use partitioner::{Partitioner, murmur2, partition_of_key};
pub use placement::{Placement, PlacementRequest};
pub use pointer::Pointer;
pub use position::StartPosition;
pub use private_name::{PrivateKind, PrivateName};
pub use producer::{
    BatchKeys, DuplicateRecord, OutputSources, ProducerIdentity, RecordIndex, SequencedBatch,
};
pub use queue_policy::{QueuePolicy, QueuePolicyParser, UnsupportedPolicy};
pub use rate::{Rate, TokenBucket};
pub use read::{CorrectedPage, ReadRecord, ReadRecords};
pub use record::{Record, RecordParts, RecordRef, RecordView};
pub use repeat_rule::{FirstTry, KeyPlace, RepeatRule};
pub use restores::Restores;
pub use schedule::{DeliverAt, MissedRuns, ScheduleId};
pub use search::{Search, SearchCursor, SearchFailure, SearchMatch, SearchPage};
pub use secret::{SealedSecret, Secret};
pub use source_position::{is_source_position, split_source_position, without_source_positions};
pub use stream::{
    Clocks, Due, Entry, EventTime, InvalidEventTime, InvalidTimer, MisplacedKeys, NoEventTime,
    StreamSpec, TimeDomain, Timer, format_entry_name, parse_entry_name,
};
pub use subscription::{
    FanOutSubscriber, FanOutSubscription, SubscriberEndpoint, SubscriberMessageType,
    SubscriberProtocol, SubscriberWebhook, SubscriptionState,
};
pub use text::{NotUtf8, counted, decode_text, is_unsafe_to_display, shell_word, strip_bom};
pub use topic::{
    DedupeWindow, KafkaCleanup, OnExpired, OnFull, OnUnprocessed, PolicyChange, RecordSize,
    RetentionLimit, TopicLifetime, TopicPolicy,
};
pub use transaction::{AbortedRange, TransactionIndex, TransactionRole};
pub use webhook::WebhookScheme;
