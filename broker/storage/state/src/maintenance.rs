//! Background maintenance: retention, snapshots, and support for the log's own maintenance.

pub mod aborted;
pub mod expired;
mod log_host;
pub mod processed;
pub mod retention;
pub mod snapshots;
