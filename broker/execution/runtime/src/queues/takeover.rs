//! Requests that acknowledge or transfer [unlimited
//! leases](logmill_model::QueueSpec::unlimited_leases), which have no deadline and are addressed by
//! the offsets of their records.
//!
//! The lane checks the conditions of a change at the moment when it applies it, so only one of
//! several competing workers takes over an old lease.

use logmill_model::{Offset, Timestamp};
use logmill_state::commit::CommitPart;
use tokio::sync::oneshot;

/// Acknowledgments that take effect only if a [joint commit](logmill_state::commit::JointCommit)
/// does, which several writers share.
#[derive(Debug)]
pub struct JointAck {
    /// The offsets of the records, at most [`ANSWERS_MAX`](logmill_wire::QueuePoll::ANSWERS_MAX).
    pub offsets: Vec<Offset>,
    /// Receives, for each offset, whether its record had an unlimited lease and is thus
    /// acknowledged.
    pub leased: oneshot::Sender<Vec<bool>>,
    /// Receives the lane's part of the joint commit, if any record was acknowledged. The lane waits
    /// until that part is proposed or dropped.
    pub part: oneshot::Sender<CommitPart>,
}

/// A request to acknowledge or transfer the unlimited leases of some records.
#[derive(Debug, Clone)]
pub struct LeaseChange {
    /// The offsets of the records, at most [`ANSWERS_MAX`](logmill_wire::QueuePoll::ANSWERS_MAX).
    pub offsets: Vec<Offset>,
    /// If set, only the leases of the worker with this name are changed.
    pub holder: Option<String>,
    /// Only the leases that are at least this old are changed, in milliseconds.
    pub min_age_ms: u64,
    /// The change to make to each lease that meets the conditions.
    pub action: LeaseAction,
}

/// A change of an unlimited lease.
#[derive(Debug, Clone)]
pub enum LeaseAction {
    /// Acknowledges the leased record.
    Ack,
    /// Gives the leased record to a worker, under a new lease.
    Transfer {
        /// The name of the worker that gets the record.
        worker: String,
        /// The time from which the age of the new lease counts; `None` for now.
        since: Option<Timestamp>,
        /// How the transfer changes the record's attempt number.
        attempt: TransferAttempt,
    },
}

/// How the transfer of a lease changes its record's attempt number.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TransferAttempt {
    /// The new lease continues the current attempt.
    Same,
    /// The new lease begins the next attempt.
    Next,
    /// The new lease begins the attempt with this number, from 1.
    Number(u32),
}
