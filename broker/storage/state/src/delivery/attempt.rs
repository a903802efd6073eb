//! The results of an attempt to handle a record.
//!
//! A record that is *parked* stays without an outcome, and is delivered again when it is due.

use logmill_model::{Counts, FailureReason, Timestamp};

use crate::internal::FailedAttempts;

/// The result of one attempt to handle a record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptResult {
    /// The record was handled successfully.
    Done {
        /// The number of records that handling it has produced.
        outputs: u64,
    },
    /// The consumer has dropped the record on purpose.
    Dropped,
    /// The record was not handled, because an earlier record had the same idempotency key.
    Duplicate,
    /// The record was not handled, because its time to live has passed.
    Expired,
    /// The attempt has failed. The record is retried, unless the reason is permanent or this was
    /// its last attempt.
    Failed {
        reason: FailureReason,
        /// When the attempt failed.
        at: Timestamp,
        /// The retry delay that the consumer requests, in milliseconds; `None` to use the backoff.
        after_ms: Option<u64>,
    },
    /// The session of the record's worker ended at the time `at`, so the record is retried at once.
    /// Its reason is `retry`, but nobody has asked for that: the record may have crashed the worker,
    /// so the attempt counts toward `max_attempts`.
    Abandoned { at: Timestamp },
    /// The record was given back unhandled. It is parked, and no delay is added. This does not
    /// count as an attempt.
    Released,
    /// The record was given back unhandled. It is parked, and due `after_ms` milliseconds after the
    /// time `at`. This does not count as an attempt.
    Postponed { at: Timestamp, after_ms: u64 },
    /// The module has made an HTTP call, which has the [number](crate::internal::ParkedCalls)
    /// `ticket` among the record's calls. The record is parked until the [response
    /// arrives](super::Delivery::answer_call). This does not count as an attempt.
    Waiting { ticket: u32 },
}

/// The state of a record after an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Settlement {
    /// The record has its final outcome.
    Final,
    /// The record is parked for another attempt.
    Retry,
    /// The record has failed for the last time, after these attempts. The caller must write its
    /// dead letter in the same commit.
    DeadLetter(FailedAttempts),
}

impl AttemptResult {
    /// Returns why the attempt has failed, or `None` if this result is not a failure.
    pub fn failure_reason(self) -> Option<FailureReason> {
        match self {
            Self::Failed { reason, .. } => Some(reason),
            Self::Abandoned { .. } => Some(FailureReason::Retry),
            _ => None,
        }
    }

    /// Whether this result is the record's outcome by itself, regardless of the retry policy.
    #[inline]
    pub(super) fn is_final(self) -> bool {
        matches!(self, Self::Done { .. } | Self::Dropped | Self::Duplicate | Self::Expired)
    }

    /// Adds this result to a lane's counters.
    #[inline]
    pub(super) fn count(self, counts: &mut Counts) {
        match self {
            Self::Done { outputs } => {
                counts.done += 1;
                counts.outputs += outputs;
            }
            Self::Dropped => counts.dropped += 1,
            Self::Duplicate => counts.duplicates += 1,
            Self::Expired => counts.expired += 1,
            Self::Failed { reason, .. } => count_failure(counts, reason),
            Self::Waiting { .. } => counts.calls += 1,
            Self::Abandoned { .. } | Self::Released | Self::Postponed { .. } => {}
        }
    }
}

/// Adds a failed attempt to the counter for its kind of reason, if there is one.
fn count_failure(counts: &mut Counts, reason: FailureReason) {
    match reason {
        FailureReason::Rejected
        | FailureReason::Retry
        | FailureReason::Expired
        | FailureReason::Overflow
        | FailureReason::Unsent
        | FailureReason::Conflicting
        | FailureReason::Retracted
        | FailureReason::Hops
        | FailureReason::CallChanged
        | FailureReason::CallUncertain
        | FailureReason::UnrecordedCall
        | FailureReason::ProbableDuplicate
        | FailureReason::Unlisted => {}
        FailureReason::Error
        | FailureReason::MissingKey
        | FailureReason::InvalidRecord
        | FailureReason::Undecidable => counts.errors += 1,
        FailureReason::Deadline => counts.timed_out += 1,
        FailureReason::Trap
        | FailureReason::Memory
        | FailureReason::OutputLimit
        | FailureReason::NotGranted
        | FailureReason::InvalidOutput
        | FailureReason::StateLimit
        | FailureReason::InvalidCall
        | FailureReason::Crash => counts.trapped += 1,
    }
}

/// Returns `failed` with its retry time set to `after_ms` milliseconds after `at`. For a record
/// that has never failed, creates a value with zero attempts to carry that time.
pub(super) fn postponed(
    failed: Option<Box<FailedAttempts>>,
    at: Timestamp,
    after_ms: u64,
) -> Box<FailedAttempts> {
    let retry_at = at.plus_ms(after_ms);
    match failed {
        Some(mut failed) => {
            failed.retry_at = retry_at;
            failed
        }
        None => Box::new(FailedAttempts {
            attempts: 0,
            first_failed_ts: at,
            last_failed_ts: at,
            retry_at,
            requested: None,
        }),
    }
}

#[cfg(test)]
mod tests;
