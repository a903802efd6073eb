//! The features of one shard: topics, consumer groups, transactions, schedules, and changes to the
//! catalog. A *shard* is a log with one owner; a standalone broker has one.
//!
//! [`Engine`] opens the shard and has a handle for each feature, such as [`Engine::topics`]. Each
//! feature is one directory, and the features depend on each other without cycles.
//! `broker/ARCHITECTURE.md` describes the layers above and below.
//!
//! **This crate uses no network, no configuration file and no clock other than [`clock`].**

#![forbid(unsafe_code)]

mod audit;
mod backup;
mod components;
mod cron_skips;
mod dead_letters;
mod deletion;
mod deployments;
mod engine;
mod erasures;
mod error;
mod executor;
mod groups;
mod limits;
mod options;
mod precompile;
mod reconciler;
mod schedules;
mod shards;
mod tokens;
mod topics;
mod transactions;

pub use limits::INLINE_COMMANDS_MAX;
pub use logmill_catalog::Error as CatalogError;
pub use logmill_catalog::cascade::Removal;
pub use logmill_catalog::planner::declarations::{
    Binding, BindingEnds, DeclaredTopics, QueueDeclaration, QueueState, RemoveIf,
};
pub use logmill_catalog::planner::expiry::{ExpireIf, TopicExpiry};
pub use logmill_catalog::planner::tokens::{AccessKey, NewToken};
pub use logmill_catalog::planner::{Command, Endpoints, Maintenance, Observed, Outcome};
pub use logmill_catalog::{MissingGrants, Principal, Token};
pub use logmill_history::Error as HistoryError;
pub use logmill_history::backward::ScanQuota;
pub use logmill_history::replay::Replays;
pub use logmill_history::replay::module_test::{
    ModuleTest, TestResponse, TestResponses, TestedAttempt, TestedRecord, TestedTimer,
};
pub use logmill_history::trace::Traces;
pub use logmill_history::trace::timeline::TimelinePart;
pub use logmill_log::{
    BrokerAddress, BrokerView, Cluster, Contents, Impairment, LinkCredential, LogStore, Observation,
};
pub use logmill_matching::{InvalidFilterPolicy, check_filter_policy};
pub use logmill_runtime::Error as RuntimeError;
pub use logmill_runtime::lanes::call::BeforeCall;
pub use logmill_runtime::limits::REQUESTS_FINISH_MAX;
pub use logmill_runtime::modules::crash_reports::report_crash;
pub use logmill_runtime::outbox::format::{WebhookDelivery, WebhookFormat, WebhookFormatFactory};
pub use logmill_runtime::outbox::{
    BodyCut, BoxError, HttpClient, HttpError, HttpRequest, HttpResponse,
};
pub use logmill_runtime::queues::sessions::SessionRole;
pub use logmill_runtime::queues::takeover::{LeaseAction, LeaseChange, TransferAttempt};
pub use logmill_runtime::queues::{QueuedRecord, RetryPosition};
pub use logmill_runtime::rules::wait::{BlockedBy, FormatReason, WaitReason};
pub use logmill_runtime::spans::{Span, Tracer, Work};
pub use logmill_runtime::supervisor::connections::OwnerConnection;
pub use logmill_state::budget::Budgets;
pub use logmill_state::commit::JointCommit;
pub use logmill_state::corrupt::CorruptRange;
pub use logmill_state::database::backlog::Lookup;
pub use logmill_state::database::peers::{PeerRequest, PeerResponse, ShardLinks};
pub use logmill_state::database::{Discard, Extent, Isolation};
pub use logmill_state::internal::{
    AuditRecord, TransactionRecord, TransactionResult, TransactionState,
};
pub use logmill_state::recovery::expected::expected_state;
pub use logmill_state::secrets_key::{SecretsKey, SecretsKeyError};
pub use logmill_state::store::StateBudget;
pub use logmill_state::views::producers::ActiveProducer;
pub use logmill_state::{Error as StateError, TransactionError, clock, split};

pub use crate::audit::AuditLog;
pub use crate::backup::{BackupOptions, Backups};
pub use crate::components::Components;
pub use crate::dead_letters::{DeadLetters, RedriveOptions};
pub use crate::deletion::Deletion;
pub use crate::deployments::queues::session::{Credit, Session};
pub use crate::deployments::queues::unlimited::{HeldLease, LeaseTable};
pub use crate::deployments::queues::{Polled, Queues};
pub use crate::deployments::reset::Cursors;
pub use crate::deployments::{Lag, Reports};
pub use crate::engine::{Engine, Unavailable};
pub use crate::erasures::Erasures;
pub use crate::error::{Error, MemberError};
pub use crate::executor::{ApplyError, Executor};
pub use crate::groups::admin::ClassicGroup;
pub use crate::groups::member::{ClassicMember, Join, Joined};
pub use crate::groups::{CommittedOffset, Committer, Groups};
pub use crate::limits::GROUP_IDLE_MS;
pub use crate::options::Options;
pub use crate::precompile::compile_ahead;
pub use crate::schedules::Schedules;
pub use crate::shards::{RoomPermit, Shards};
pub use crate::tokens::Tokens;
pub use crate::topics::Topics;
pub use crate::topics::produce::acks::{Ack, Producing, Queued};
pub use crate::topics::produce::{Produce, ProduceRequest};
pub use crate::topics::read::PartitionChunk;
pub use crate::topics::subscribe::{Chunk, Subscribe, Subscription};
pub use crate::transactions::Transactions;
pub use logmill_backup::Location as BackupLocation;

// For the helpers that the unit tests share with the integration tests.
#[cfg(test)]
extern crate self as logmill_engine;
#[cfg(test)]
mod tests;
