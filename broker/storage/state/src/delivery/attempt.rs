//! The results of an attempt to handle a record, and the retry policy that decides what follows a
//! failure.
//!
//! A record that is *parked* stays without an outcome, and is delivered again when it is due.

use logmill_model::{Counts, FailureReason, Offset, Timestamp};

use super::DeliveryPolicy;
use crate::internal::{FailedAttempts, ParkedRecord};
use crate::seed::mix;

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
            Self::Released | Self::Postponed { .. } => {}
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
        | FailureReason::UnrecordedCall
        | FailureReason::ProbableDuplicate
        | FailureReason::Unlisted => {}
        FailureReason::Error | FailureReason::MissingKey | FailureReason::InvalidRecord => {
            counts.errors += 1;
        }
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

impl DeliveryPolicy {
    /// Applies the retry policy to the result of an attempt. `record` is the record's parked or
    /// leased state; `None` for a new record.
    ///
    /// Returns the record's failed attempts including this one, and whether this was its last
    /// attempt. Returns `None` if `result` is not a failure. If the reason is a crash of the
    /// broker, each of the record's earlier crashes also counts as an attempt. A failure before the
    /// record was delivered, such as its expiry, does not count as one.
    pub fn fail(
        &self,
        offset: Offset,
        record: Option<&ParkedRecord>,
        result: AttemptResult,
    ) -> Option<(FailedAttempts, bool)> {
        let AttemptResult::Failed { reason, at, after_ms } = result else { return None };
        let earlier =
            record.and_then(|record| record.failed.as_deref()).filter(|failed| failed.attempts > 0);

        let mut attempts = earlier.map_or(0, |failed| failed.attempts);
        if reason == FailureReason::Crash
            && let Some(record) = record
        {
            attempts = attempts.saturating_add(record.crashes);
        }
        if !reason.is_undelivered() {
            attempts = attempts.saturating_add(1);
        }

        let wait_ms = || self.backoff.wait_ms(attempts, mix(self.seed, offset.0, attempts));
        let failed = FailedAttempts {
            attempts,
            first_failed_ts: earlier.map_or(at, |failed| failed.first_failed_ts),
            last_failed_ts: at,
            retry_at: at.plus_ms(after_ms.unwrap_or_else(wait_ms)),
        };
        Some((failed, reason.is_permanent() || attempts >= self.max_attempts))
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
        }),
    }
}

#[cfg(test)]
mod tests;
