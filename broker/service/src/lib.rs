//! The service layer between the protocols and the engine.
//!
//! A protocol crate only decodes requests and encodes responses. This crate does everything that is
//! the same for all protocols: it authenticates and authorizes clients, enforces quotas and memory
//! budgets, finds the shard that must run a request or forwards the request to that shard's owner,
//! and records metrics and audit entries. A *shard* is a log with one owning broker, and its
//! *engine* runs the requests.
//!
//! A protocol gets a [`Peer`] for each connection from the [`Service`], and exchanges the client's
//! credentials for a [`Caller`]. It reaches the engine only through that caller:
//!
//! - [`Caller::call`] runs a typed operation, such as creating a topic.
//! - [`TopicWriter`], [`TopicReader`], [`Queue`], [`Group`] and [`Transaction`] are handles to one
//!   resource, which are authorized when they are opened.
//! - [`Metadata`] and [`Topology`] look up and change definitions, and [`Console`] has the requests
//!   of the web console.
//! - [`Caller::identity`] describes the client's connection, rights and quota.
//!
//! Every error is a [`Fault`] with an [`ErrorCode`]. The `# Errors` sections of this crate name
//! those codes in words: "other shard" is [`ErrorCode::OtherShard`].

#![forbid(unsafe_code)]

pub mod admission;
mod audit;
mod authentication;
mod batch_validator;
mod batches;
mod caller;
mod console;
mod context;
mod credential;
mod denials;
mod dispatch;
mod forwarding;
mod handlers;
mod handles;
mod identity;
pub mod limits;
mod links;
mod memory;
pub mod metrics;
mod operation;
mod peer;
mod permission;
mod quota;
mod redaction;
mod scram;
mod service;
mod shard;
mod spread;
pub mod tcp;
mod time_index;
mod token;
mod transfer;

pub use authentication::AccessKey;
pub use batches::{Batches, ExplicitKeys, Published, Stored};
pub use caller::Caller;
pub use console::Console;
pub use forwarding::placement::Resource;
pub use forwarding::unknown_outcome;
pub use handlers::queues::QueueStats;
pub use handles::atomic::{AtomicCounts, AtomicWrite};
pub use handles::group::{Group, GroupError, Groups};
pub use handles::metadata::{Metadata, TopicPlacement};
pub use handles::queue::{Queue, Queues};
pub use handles::reader::{FetchFormat, Subscription, TopicReader};
pub use handles::scan::Scan;
pub use handles::session::QueueSession;
pub use handles::times::{TimeLookup, TimeTarget};
pub use handles::topology::Topology;
pub use handles::transaction::{Transaction, Transactions};
pub use handles::writer::{Storing, TopicWriter, WriteOrder};
pub use identity::Identity;
pub use links::{
    ForwardedStream, InFlight, LinkStream, Links, OpeningStream, Origin, Route, Traffic,
};
pub use logmill_engine::{
    Ack, ActiveProducer, Binding, BindingEnds, BrokerAddress, BrokerView, ClassicGroup, Command,
    CommittedOffset, Credit, DeclaredTopics, Endpoints, Isolation, Join, Joined, LinkCredential,
    MemberError, PartitionChunk, Polled, Produce, ProduceRequest, QueueDeclaration, QueueState,
    QueuedRecord, RemoveIf, RetryPosition, SecretsKey, SessionRole, TransactionRecord,
    TransactionResult, TransactionState, Unavailable, clock,
};
pub use logmill_engine::{BoxError, WebhookDelivery, WebhookFormat, WebhookFormatFactory};
pub use logmill_engine::{
    Discard, ExpireIf, Extent, HeldLease, LeaseAction, LeaseChange, LeaseTable, TopicExpiry,
    TransferAttempt,
};
pub use logmill_engine::{GROUP_IDLE_MS, InvalidFilterPolicy, check_filter_policy};
pub use logmill_wire::{ErrorCode, Fault};
pub use memory::{MemoryBudget, MemoryPermit};
pub use operation::{Cost, Handler};
pub use peer::Peer;
pub use permission::Permission;
pub use quota::Meter;
pub use scram::{ScramExchange, ScramHash};
pub use service::{NotReady, Service};
pub use shard::{Phase, Shard};
pub use token::{OperatorToken, TokenHash, hash_token, random_token};
pub use transfer::TransferDeadline;

/// The operations for [`Caller::call`]: those of the native protocol's control streams, and those
/// that only uploads and other protocols offer.
pub mod ops {
    pub use logmill_wire::ops::*;

    pub use crate::handlers::dead_letters::DlqEdit;
    pub use crate::handlers::deployments::ModuleUpload;
    pub use crate::handlers::groups::GroupDeleteOffsets;
    pub use crate::handlers::queues::QueuePurge;
    pub use crate::handlers::topics::TopicTrim;
}

/// The result of a request, whose error is by default the [`Fault`] that the client gets.
pub type Result<T, E = Fault> = std::result::Result<T, E>;

/// Converts the fault for a missing topic or deployment to `Ok(None)`.
///
/// # Errors
/// Any other fault.
pub fn unless_missing<T>(result: Result<T>) -> Result<Option<T>> {
    match result {
        Err(Fault { code: ErrorCode::UnknownTopic | ErrorCode::UnknownDeployment, .. }) => Ok(None),
        result => result.map(Some),
    }
}
