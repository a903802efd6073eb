//! Background maintenance: retention, snapshots, and support for the log's own maintenance.

pub mod aborted;
pub mod expired;
mod log_host;
pub mod processed;
pub mod retention;
pub mod snapshots;

/// How much of its work a pass has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Pass {
    /// Every partition starts where its policy requires.
    Complete,
    /// A start could move, but is held for now.
    Held,
    /// There are more starts to move than fit one commit.
    Partial,
}
