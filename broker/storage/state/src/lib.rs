//! The durable state of one shard: the sequencer that orders commits, the views that fold internal
//! topics, their recovery, and the delivery core that decides the outcome of records.
//!
//! Start with [`database::Database`], which the features of the engine share. **This crate runs no
//! module, and knows no network and no clock but [`clock`].**

#![forbid(unsafe_code)]

pub mod budget;
mod cache;
mod change;
pub mod clock;
pub mod commit;
pub mod corrupt;
pub mod database;
pub mod delivery;
mod error;
pub mod fingerprints;
pub mod internal;
pub mod keys;
pub mod limits;
pub mod maintenance;
pub mod module_objects;
mod read_memory;
pub mod recovery;
pub mod schedule_ids;
pub mod secrets_key;
pub mod seed;
pub mod split;
pub mod store;
pub mod testing;

pub mod views;

pub use change::{
    Append, Commit, Committed, OnFullQueue, Outcome, Overflowed, Precondition, Rejection, Revision,
    RevisionKey, TransactionError,
};
pub use corrupt::CorruptRange;
pub use error::Error;
pub use logmill_catalog::Error as CatalogError;
pub use secrets_key::SecretsKeyError;
