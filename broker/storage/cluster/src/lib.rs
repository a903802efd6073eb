//! Brokers that share a log on object storage.
//!
//! A commit is durable once it is in the store, so it survives the loss of any broker.
//! [SlateDB](https://slatedb.io) stores each shard's log and fences former owners. This crate
//! defines the storage layout and assigns shards to brokers.
#![forbid(unsafe_code)]

mod assignment;
mod bucket;
mod error;
mod health;
mod join;
mod log;
mod members;
mod metered;
mod objects;
mod ownership;
mod restore;
mod stalls;

pub use bucket::Bucket;
pub use error::Error;
pub use join::join;
pub use log::{Sizes, SlateStore};
pub use members::Members;
pub use ownership::Ownership;
