//! The integration tests of this crate, in one binary: most of their time is spent waiting for leases.

#![expect(clippy::unwrap_used, reason = "a test fails by panicking")]

mod conformance;
mod costs;
mod harness;
#[path = "../../log/tests/harness/mod.rs"]
mod log;
mod members;
mod owners;
mod purge;
