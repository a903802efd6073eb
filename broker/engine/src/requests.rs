//! Requests of applications and operators, one file for each kind.

mod audit;
pub(crate) mod backup;
mod clock;
mod crons;
pub(crate) mod dead_letters;
pub(crate) mod deploy;
pub(crate) mod groups;
mod move_topic;
mod outgoing_webhooks;
pub(crate) mod partition;
mod partitions;
pub(crate) mod position;
pub(crate) mod produce;
pub(crate) mod queues;
mod replay;
mod schedules;
pub(crate) mod status;
pub(crate) mod subscribe;
pub(crate) mod tokens;
pub(crate) mod topics;
pub(crate) mod trace;
mod webhooks;
