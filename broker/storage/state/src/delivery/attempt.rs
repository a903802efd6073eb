//! Settles an attempt based on its result, the earlier attempts and the policy.

use logmill_model::{Counts, FailureReason, Offset, Timestamp};

use super::DeliveryPolicy;
use crate::internal::{FailedAttempts, ParkedRecord};
use crate::seed::mix;

/// The result of an attempt.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum AttemptResult {
    Done {
        outputs: u64,
    },
    Dropped,
    /// Not handled, because an earlier record has its idempotency key.
    Duplicate,
    /// Not handled, because its time to live has passed.
    Expired,
    /// Failed at time `at`. `after_ms` is a retry delay requested by the consumer.
    Failed {
        reason: FailureReason,
        at: Timestamp,
        after_ms: Option<u64>,
    },
    /// Released unhandled: parked and due immediately. Does not count as an attempt.
    Released,
    /// Like `Released`, but due after a delay.
    Postponed {
        at: Timestamp,
        after_ms: u64,
    },
    /// The module has made the HTTP call with this [ticket](crate::internal::ParkedCalls). The record is parked until the
    /// call is [answered](super::Delivery::answer_call). Does not count as an attempt.
    Waiting {
        ticket: u32,
    },
}

/// The state of a record after an attempt.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Settlement {
    /// The record has its final outcome.
    Final,
    /// The record is parked for another attempt.
    Retry,
    /// The record is dead-lettered. The dead letter must be in the same commit.
    DeadLetter(FailedAttempts),
}

impl AttemptResult {
    #[inline]
    pub(super) fn is_final(self) -> bool {
        matches!(self, Self::Done { .. } | Self::Dropped | Self::Duplicate | Self::Expired)
    }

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
        | FailureReason::ProbableDuplicate => {}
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
    /// Returns the record's failed attempts, including this one, and whether it was the last;
    /// `None` if it did not fail. A crash result accounts for all counted crashes.
    pub fn fail(
        &self,
        offset: Offset,
        record: Option<&ParkedRecord>,
        result: AttemptResult,
    ) -> Option<(FailedAttempts, bool)> {
        let AttemptResult::Failed { reason, at, after_ms } = result else { return None };
        let before =
            record.and_then(|record| record.failed.as_deref()).filter(|failed| failed.attempts > 0);
        let crashes =
            record.filter(|_| reason == FailureReason::Crash).map_or(0, |record| record.crashes);
        let this = u32::from(!reason.is_undelivered());
        let attempts =
            before.map_or(0, |failed| failed.attempts).saturating_add(crashes).saturating_add(this);
        let wait_ms = || self.backoff.wait_ms(attempts, mix(self.seed, offset.0, attempts));
        let failed = FailedAttempts {
            attempts,
            first_failed_ts: before.map_or(at, |failed| failed.first_failed_ts),
            last_failed_ts: at,
            retry_at: at.plus_ms(after_ms.unwrap_or_else(wait_ms)),
        };
        Some((failed, reason.is_permanent() || attempts >= self.max_attempts))
    }
}

/// Returns `failed` with a new retry time.
pub(super) fn postponed(
    failed: Option<Box<FailedAttempts>>,
    at: Timestamp,
    after_ms: u64,
) -> Box<FailedAttempts> {
    let retry_at = at.plus_ms(after_ms);
    let untried = || {
        let first_failed_ts = at;
        let last_failed_ts = at;
        Box::new(FailedAttempts { attempts: 0, first_failed_ts, last_failed_ts, retry_at })
    };
    let mut failed = failed.unwrap_or_else(untried);
    failed.retry_at = retry_at;
    failed
}

#[cfg(test)]
mod tests;
