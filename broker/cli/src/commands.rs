//! The commands, one file each.

pub(crate) mod audit;
pub(crate) mod backup;
pub(crate) mod bench;
pub(crate) mod binding;
pub(crate) mod clock;
pub(crate) mod cluster;
pub(crate) mod console;
pub(crate) mod consume;
pub(crate) mod cron;
pub(crate) mod demo;
pub(crate) mod dev;
pub(crate) mod dlq;
pub(crate) mod group;
pub(crate) mod inspect;
pub(crate) mod module;
pub(crate) mod produce;
pub(crate) mod queue;
pub(crate) mod replay;
pub(crate) mod schedule;
pub(crate) mod serve;
pub(crate) mod status;
pub(crate) mod token;
pub(crate) mod top;
pub(crate) mod topic;
pub(crate) mod trace;
pub(crate) mod webhook;
