//! The durable state of one shard. A shard is one log with one owner; a standalone broker has a
//! single shard.
//!
//! Every change of durable state is a [`Commit`]: batches of records that are appended atomically.
//! Definitions, cursors and all other metadata are records of *internal topics* in the same log, so
//! no second store has to be kept consistent with it.
//!
//! - [`database`] assembles the parts below for the engine. Start there.
//! - [`commit`] has the *sequencer*, which validates commits and gives them a total order.
//! - [`internal`] defines the records of the internal topics.
//! - [`views`] folds those records into in-memory indexes, and [`recovery`] rebuilds them at
//!   startup.
//! - [`delivery`] decides which record a consumer gets next, and whether a failed one is retried.
//! - [`store`] keeps the state of modules, and [`keys`] the idempotency keys.
//! - [`maintenance`] has the background tasks, such as retention.
//!
//! **This crate runs no module, opens no network connection, and reads the time only from
//! [`clock`].**

#![forbid(unsafe_code)]

pub mod budget;
mod cache;
mod change;
pub mod clock;
pub mod commit;
pub mod corrupt;
pub mod database;
pub mod delivery;
pub mod erasure;
mod error;
pub mod fingerprints;
pub mod internal;
pub mod keys;
pub mod limits;
pub mod maintenance;
pub mod module_objects;
mod read_memory;
pub mod readers;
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
    RevisionKey, TransactionError, UnlocatedLetter,
};
pub use corrupt::CorruptRange;
pub use error::Error;
pub use logmill_catalog::Error as CatalogError;
pub use secrets_key::SecretsKeyError;
