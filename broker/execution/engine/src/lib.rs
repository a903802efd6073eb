//! The features of one shard: topics, deployments, queues, groups, schedules and replays.
//!
//! [`Engine`] opens the shard and has a handle for each feature, such as [`Engine::topics`]. Each
//! feature is one directory, and these depend on each other without cycles; `broker/ARCHITECTURE.md`
//! has the layers. No other crate uses both the log and the modules. **This one knows no network, no
//! configuration file and no clock but [`clock`].**

#![forbid(unsafe_code)]

mod audit;
mod backup;
mod backward;
mod cascade;
mod components;
mod dead_letters;
mod dependencies;
mod deployments;
mod egress;
mod engine;
mod executor;
mod groups;
mod lanes;
mod limits;
mod matching;
mod modules;
mod notifications;
mod options;
mod outbox;
mod planner;
mod precompile;
mod principal;
mod queues;
mod rebuild;
mod reconciler;
mod replay;
mod rules;
mod schedules;
mod settings;
mod shards;
mod spans;
mod state_value;
mod supervisor;
mod tokens;
mod topics;
mod trace;
mod transactions;

pub use logmill_log::{
    BrokerAddress, BrokerView, Cluster, Contents, EssentialTasks, LinkCredential, LogStore,
    spawn_logged,
};
pub use logmill_state::corrupt::CorruptRange;
pub use logmill_state::internal::{
    AuditRecord, TransactionRecord, TransactionResult, TransactionState,
};
pub use logmill_state::recovery::expected::expected_state;
pub use logmill_state::secrets_key::{SecretsKey, SecretsKeyError};
pub use logmill_state::store::StateBudget;
pub use logmill_state::views::producers::ActiveProducer;
pub use logmill_state::{Error, MemberError, TransactionError, clock};

pub use crate::audit::AuditLog;
pub use crate::backup::Backups;
pub use crate::backward::ScanQuota;
pub use crate::cascade::Removal;
pub use crate::components::Components;
pub use crate::dead_letters::DeadLetters;
pub use crate::deployments::queues::session::{Credit, Session};
pub use crate::deployments::queues::state::QueueState;
pub use crate::deployments::queues::{Polled, Queues};
pub use crate::deployments::reset::Cursors;
pub use crate::deployments::{Lag, Reports};
pub use crate::engine::{Engine, Unavailable};
pub use crate::executor::{ApplyError, Executor};
pub use crate::groups::admin::ClassicGroup;
pub use crate::groups::member::{ClassicMember, Join, Joined};
pub use crate::groups::{CommittedOffset, Committer, Groups};
pub use crate::lanes::call::BeforeCall;
pub use crate::limits::GROUP_IDLE_MS;
pub use crate::matching::{InvalidFilterPolicy, check_filter_policy};
pub use crate::modules::crash_reports::report_crash;
pub use crate::notifications::{Notification, Notifications, SigningCertificate};
pub use crate::options::Options;
pub use crate::outbox::{BoxError, HttpClient, HttpError, HttpRequest, HttpResponse};
pub use crate::planner::declarations::{
    Binding, BindingEnds, DeclaredTopics, QueueDeclaration, RemoveIf,
};
pub use crate::planner::tokens::{AccessKey, NewToken};
pub use crate::planner::{Command, Endpoints, Maintenance, Observed, Outcome};
pub use crate::precompile::compile_ahead;
pub use crate::principal::{MissingGrants, Principal, Token};
pub use crate::queues::sessions::SessionRole;
pub use crate::queues::{QueuedRecord, RetryPosition};
pub use crate::rebuild::Rebuilds;
pub use crate::replay::Replays;
pub use crate::replay::module_test::{
    ModuleTest, TestResponse, TestedAttempt, TestedRecord, TestedTimer,
};
pub use crate::rules::wait::{BlockedBy, FormatReason, WaitReason};
pub use crate::schedules::Schedules;
pub use crate::shards::{RoomPermit, Shards};
pub use crate::spans::{Span, Tracer, Work};
pub use crate::supervisor::connections::OwnerConnection;
pub use crate::tokens::Tokens;
pub use crate::topics::Topics;
pub use crate::topics::produce::{Ack, Produce, Producing};
pub use crate::topics::read::PartitionChunk;
pub use crate::topics::subscribe::{Chunk, Subscribe, Subscription};
pub use crate::trace::Traces;
pub use crate::trace::timeline::TimelinePart;
pub use crate::transactions::Transactions;
pub use logmill_log::TaskFuture;
pub use logmill_state::database::Isolation;
pub use logmill_state::database::peers::{PeerRequest, PeerResponse, ShardLinks};

// For the helpers that the unit tests share with the integration tests.
#[cfg(test)]
extern crate self as logmill_engine;
#[cfg(test)]
mod tests;
