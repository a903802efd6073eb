//! The Logmill engine: a single commit path for every durable change, and the lanes that run user
//! modules on topics.
//!
//! | to | see |
//! |---|---|
//! | create, alter, delete and describe topics | `requests/topics.rs` |
//! | keep the secrets of webhooks | `requests/webhooks.rs` |
//! | move a topic to another shard | `requests/move_topic.rs` |
//! | produce, through routers | `requests/produce.rs`, `modules/outputs.rs` |
//! | store each producer's batch once | `views/producers.rs` |
//! | subscribe, through a filter | `requests/subscribe.rs`, `requests/position.rs` |
//! | upload a module | `modules.rs` |
//! | deploy, pause, resume and delete deployments | `requests/deploy.rs`, `lanes/deployments.rs` |
//! | describe deployments and their lag | `requests/deploy/describe.rs`, `requests/deploy/lag.rs` |
//! | skip records that a lane has lost | `requests/deploy/lost.rs` |
//! | reset cursors | `requests/deploy/reset.rs` |
//! | pause a module that fails on every record | `lanes/breaker.rs`, `requests/deploy/breaker.rs` |
//! | isolate a record that crashes the broker | `modules/in_flight.rs`, `lanes/poison.rs` |
//! | report spans for traces | `spans.rs` |
//! | run a consumer | `lanes.rs`; `lanes/read.rs`, `lanes/run.rs`, `lanes/call.rs`, `lanes/commits.rs` |
//! | retry, order, park or dead-letter a record | `delivery.rs` |
//! | keep cursors and parked records | `views/cursors.rs` |
//! | lease records to workers outside the broker | `queues.rs`, `queues/`, `requests/queues.rs` |
//! | send HTTP requests: webhooks, and those of modules | `outbox.rs`, `outbox/`, `requests/outgoing_webhooks.rs` |
//! | keep module state | `views/keyed_state.rs`, `lanes/deployment_store.rs`; `lanes/store.rs`: within a run |
//! | list module state | `requests/deploy/state.rs` |
//! | handle each idempotency key once | `lanes/claims.rs` |
//! | share partitions in groups, and keep their offsets | `groups.rs`, `groups/`, `requests/groups.rs` |
//! | limit what clients may do | `requests/tokens.rs`, `principal.rs` |
//! | encrypt secrets | `secrets_key.rs` |
//! | trace a record | `requests/trace.rs` |
//! | list, redrive, edit and purge dead letters | `requests/dead_letters.rs`, `lanes/redrive.rs` |
//! | replay records | `requests/replay.rs`, `replay.rs`, `replay/partition.rs`, `replay/runner.rs` |
//! | deliver delayed records, and run cron entries | `schedules.rs`; `requests/schedules.rs`, `requests/crons.rs` |
//! | test a module without a broker | `replay/module_test.rs` |
//! | back up | `requests/backup.rs` |
//! | apply retention | `upkeep/retention.rs`; `commit/capacity.rs`: reject records when a topic is full |
//! | reclaim disk space | the log itself, with `upkeep/log_host.rs` |
//! | know what the other shards of a cluster have | `directory.rs` |
//! | recover state at the start | `recovery.rs`, `upgrade.rs` |
//! | commit a durable change | `commit.rs`, `commit/validator.rs`; `views.rs`: make it visible |
//!
//! No other crate uses both the log and the modules. **This one knows no network, no configuration file and
//! no clock but [`clock`].**

#![forbid(unsafe_code)]

mod accept_clock;
mod audit;
mod backup;
pub mod clock;
mod commit;
mod corrupt;
mod dead_letters;
mod delivery;
mod deployments;
mod directory;
mod egress;
mod engine;
mod error;
mod groups;
mod lanes;
mod limits;
mod maintenance;
mod matching;
mod modules;
mod outbox;
mod principal;
mod queues;
mod recovery;
mod replay;
mod schedules;
mod secrets_key;
mod seed;
mod services;
mod settings;
mod spans;
mod status;
mod supervisor;
mod tokens;
mod topics;
mod trace;
mod upgrade;
mod views;

pub use logmill_log::{BrokerAddress, BrokerView, Cluster, Contents};

pub use crate::deployments::Lag;
pub use crate::deployments::queues::Polled;
pub use crate::groups::admin::ClassicGroup;
pub use crate::groups::member::{ClassicMember, Join, Joined, MemberError};
pub use crate::groups::{CommittedOffset, Committer};
pub use crate::modules::crash_reports::report_crash;
pub use crate::modules::precompile::compile_ahead;
pub use crate::outbox::{HttpClient, HttpError, HttpRequest, HttpResponse};
pub use crate::queues::QueuedRecord;
pub use crate::recovery::expected::expected_state;
pub use crate::replay::module_test::{ModuleTest, TestedAttempt, TestedRecord};
pub use crate::tokens::{AccessKey, NewToken, Token};
pub use crate::topics::produce::{Ack, Produce};
pub use crate::topics::read::PartitionChunk;
pub use crate::topics::subscribe::{Chunk, Subscribe, Subscription};
pub use corrupt::CorruptRange;
pub use engine::{BeforeCall, Engine, Options};
pub use error::Error;
pub use principal::Principal;
pub use secrets_key::{SecretsKey, SecretsKeyError};
pub use spans::{Span, Tracer, Work};

#[cfg(test)]
mod tests;
