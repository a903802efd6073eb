//! The definitions of a cluster's topics and deployments, and the rules for changing them.
//!
//! [`Catalog`] holds the definitions. [`planner::plan`] turns the commands of a [`Principal`] into
//! the next catalog and its *impacts*: the destructive effects that the client must accept. **This
//! crate performs no IO:** it gets everything that is not in the catalog as [`Facts`].

#![forbid(unsafe_code)]

pub mod cascade;
mod catalog;
pub mod dependencies;
pub mod egress;
mod error;
mod facts;
pub mod limits;
pub mod planner;
mod principal;
pub mod settings;

pub use catalog::{
    Catalog, DeploymentMeasure, DeploymentSet, Measure, PartitionChange, Role, TopicMeasure,
    TopicSet,
};
pub use error::Error;
pub use facts::{Environment, Facts};
pub use principal::{MissingGrants, Principal, Token, is_exclusive};
