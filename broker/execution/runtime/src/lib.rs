//! Runs the deployments of one shard.
//!
//! The [`supervisor`] starts a lane for each deployment and partition. A lane invokes a module
//! ([`lanes`]), leases records to workers ([`queues`]) or sends them over HTTP ([`outbox`]).
//! [`rules`] adds the copies of bindings to every commit. **This crate reads the catalog, and never
//! changes it.**
//!
//! In this crate, an *invocation* is one execution of a module's handler for a record or timer. An
//! *HTTP call* is a request that a handler makes, and whose response it needs ([`calls`]).

#![forbid(unsafe_code)]

pub mod calls;
mod error;
pub mod lanes;
pub mod limits;
pub mod modules;
pub mod outbox;
pub mod queues;
pub mod requests;
pub mod rules;
pub mod spans;
pub mod supervisor;
mod throttle;

pub use error::Error;
pub use logmill_catalog::Error as CatalogError;
pub use logmill_state::Error as StateError;
