//! Acknowledges and transfers [unlimited leases](logmill_model::QueueSpec::unlimited_leases) by their offsets.
//!
//! The lane checks the conditions of a change when it makes it, so only one of several workers gets an old lease.

use logmill_model::{Offset, Timestamp};
use logmill_state::commit::CommitPart;
use tokio::sync::oneshot;

/// Acknowledgments that take effect only if a [joint commit](logmill_state::commit::JointCommit) does.
#[derive(Debug)]
pub struct JointAck {
    /// The offsets of the records, at most [`ANSWERS_MAX`](logmill_wire::QueuePoll::ANSWERS_MAX).
    pub offsets: Vec<Offset>,
    /// Receives whether each record was leased.
    pub leased: oneshot::Sender<Vec<bool>>,
    /// Receives the lane's commit, if any was. The lane waits until that is proposed or dropped.
    pub part: oneshot::Sender<CommitPart>,
}

/// A change of the leases at some offsets.
#[derive(Debug, Clone)]
pub struct LeaseChange {
    /// The offsets of the records, at most [`ANSWERS_MAX`](logmill_wire::QueuePoll::ANSWERS_MAX).
    pub offsets: Vec<Offset>,
    /// Changes only the leases of this worker.
    pub holder: Option<String>,
    /// Changes only the leases that are at least this old, in milliseconds.
    pub min_age_ms: u64,
    /// What happens to them.
    pub action: LeaseAction,
}

/// What happens to a lease.
#[derive(Debug, Clone)]
pub enum LeaseAction {
    /// Its record is done.
    Ack,
    /// A worker gets its record, under a new lease.
    Transfer {
        /// The name of the worker.
        worker: String,
        /// The time from which the age of the new lease counts; None for now.
        since: Option<Timestamp>,
        /// The attempt that the record is then in.
        attempt: TransferAttempt,
    },
}

/// How a transfer counts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransferAttempt {
    /// It continues the current attempt.
    Same,
    /// It begins another one.
    Next,
    /// It begins the one with this number, from 1.
    Number(u32),
}
