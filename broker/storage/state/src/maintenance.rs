//! The background tasks of a shard: retention, the deletion of obsolete internal records,
//! snapshots, and support for the log's own maintenance.
//!
//! Retention works in *passes*, each of which moves the starts (the first offsets) of some
//! partitions.

pub mod aborted;
pub mod closed_letters;
pub mod expired;
mod log_host;
pub mod processed;
pub mod retention;
pub mod snapshots;

/// How much of its work a pass of retention has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pass {
    /// Every partition now starts where its policy requires.
    Complete,
    /// The start of some partition could move, but has to stay for now, for example because a
    /// consumer is being positioned in it.
    Held,
    /// There were more starts to move than fit one commit, so another pass should follow at once.
    Partial,
}
