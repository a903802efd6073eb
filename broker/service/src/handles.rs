//! The handles through which protocols use topics, queues, consumer groups and transactions.
//!
//! A handle to one resource is authorized, and bound to the local shard of that resource, when it
//! is opened.

pub(crate) mod atomic;
pub(crate) mod group;
pub(crate) mod metadata;
pub(crate) mod queue;
pub(crate) mod reader;
pub(crate) mod scan;
pub(crate) mod session;
pub(crate) mod subscribers;
pub(crate) mod times;
pub(crate) mod topology;
pub(crate) mod transaction;
pub(crate) mod writer;
