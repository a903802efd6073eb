//! Clusters: brokers that share their logs on object storage.
//!
//! A cluster's data is divided into *shards*. Each shard is one log, which one broker *owns* at a
//! time. A commit is durable once it is in the object store, so it survives the loss of any broker.
//! [SlateDB](https://slatedb.io), a key-value database on object storage, stores each shard's log
//! and *fences* former owners: it rejects their writes once another broker has opened the log. The
//! brokers therefore need no consensus protocol.
//!
//! - `join.rs` and `bucket.rs` open a cluster, and `restore.rs` fills it from a backup.
//! - `connection.rs` reaches the store, with the endpoint and the credentials from the environment.
//! - `members.rs` exchanges heartbeats, from which `assignment.rs` decides who owns each shard.
//! - `ownership.rs` has the lease that keeps a former owner from serving stale reads.
//! - `health.rs` and `stalls.rs` detect a broker that runs but cannot serve its shards.
//! - `log.rs` implements a shard's log on SlateDB.
#![forbid(unsafe_code)]

mod assignment;
mod backup_store;
mod bucket;
mod connection;
mod error;
mod health;
mod join;
mod log;
mod members;
mod metered;
mod objects;
mod ownership;
mod release;
mod restore;
mod stalls;
mod writes;

pub use backup_store::connect_backup_store;
pub use bucket::Bucket;
pub use error::Error;
pub use join::{JoinOptions, join};
pub use log::{Sizes, SlateStore};
pub use members::Members;
pub use ownership::Ownership;
