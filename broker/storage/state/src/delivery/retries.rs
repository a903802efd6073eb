//! Decides whether and when a failed record is retried. Lanes, queues, replays and module tests all
//! follow this rule.
//!
//! A failure is of one of two kinds:
//!
//! - A module or worker *requests* a retry, usually because something that it needs is down. Such
//!   requests are honored until the deployment's retry period has ended, and the record has had
//!   `max_attempts` attempts in all.
//! - Any other failure is a *fault*, such as an exception or an expired lease. It will probably
//!   happen again, so a record is given up after `max_attempts` of them. Without a retry period,
//!   every failure is a fault.
//!
//! Under partition order, a failing record blocks all later ones. So consecutive records share one
//! period, which an [`Outage`] tracks. Otherwise a backlog would advance by one record per period.
//!
//! Whether the period has ended is decided when an attempt is scheduled, and not when it fails. A
//! module is therefore always told that its attempt [may be the last](DeliveryPolicy::may_be_last).

use logmill_model::{FailureReason, Offset, Order, Timestamp};

use super::{AttemptResult, DeliveryPolicy};
use crate::internal::{FailedAttempts, Outage, ParkedRecord, RequestedRetries};
use crate::seed::mix;

/// The number of a record's requested retries that may follow each other without any wait.
const UNPACED_RETRIES_MAX: u32 = 100;
/// The number of further retries that fit in a retry period, which is one per second in an hour.
/// Without this limit, a requested delay of 0 would occupy a core, and never end in a replay.
const PACED_RETRIES_MAX: u64 = 3600;

impl FailedAttempts {
    /// Returns the number of failed attempts that were not requests for a retry.
    pub fn faults(&self) -> u32 {
        self.attempts.saturating_sub(self.requested.map_or(0, |requested| requested.count))
    }

    /// Whether the record's retry period has ended by the time at which its next attempt is due.
    pub fn is_overdue(&self) -> bool {
        self.requested.is_some_and(|requested| requested.is_overdue)
    }
}

impl DeliveryPolicy {
    /// Applies the retry policy to the result of an attempt. `record` is the record's parked or
    /// leased state; `None` for a new record. `outage` is that of the record's partition.
    ///
    /// Returns the record's failed attempts including this one, and whether this was its last
    /// attempt. Returns `None` if `result` is not a failure. If the reason is a crash of the
    /// broker, each of the record's earlier crashes also counts as an attempt. A failure before the
    /// record was delivered, such as its expiry, does not count as one.
    pub fn fail(
        &self,
        offset: Offset,
        record: Option<&ParkedRecord>,
        outage: Option<&Outage>,
        result: AttemptResult,
    ) -> Option<(FailedAttempts, bool)> {
        let (reason, at, after_ms) = match result {
            AttemptResult::Failed { reason, at, after_ms } => (reason, at, after_ms),
            AttemptResult::Abandoned { at } => (FailureReason::Retry, at, Some(0)),
            _ => return None,
        };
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

        let backoff_ms = || self.backoff.wait_ms(attempts, mix(self.seed, offset.0, attempts));
        let mut failed = FailedAttempts {
            attempts,
            first_failed_ts: earlier.map_or(at, |failed| failed.first_failed_ts),
            last_failed_ts: at,
            retry_at: at.plus_ms(after_ms.unwrap_or_else(backoff_ms)),
            requested: earlier.and_then(|failed| failed.requested),
        };
        let is_last = if self.is_request(result) {
            self.count_request(&mut failed, outage);
            earlier.is_some_and(FailedAttempts::is_overdue) && attempts >= self.max_attempts
        } else {
            reason.is_permanent() || self.counted_attempts(&failed) >= self.max_attempts
        };
        if let Some(requested) = &mut failed.requested {
            requested.is_overdue |= requested.since.ms_until(failed.retry_at) >= self.retry_for_ms;
        }
        Some((failed, is_last))
    }

    /// Whether a fault or a request for a retry in a record's next attempt would be its last
    /// failure. `earlier` has the record's failed attempts so far.
    #[inline]
    pub fn may_be_last(&self, earlier: Option<&FailedAttempts>) -> bool {
        let counted = earlier.map_or(0, |failed| {
            if failed.is_overdue() { failed.attempts } else { self.counted_attempts(failed) }
        });
        counted.saturating_add(1) >= self.max_attempts
    }

    /// Returns the outage of a partition after an attempt with this `result`, for which
    /// [`fail`](Self::fail) has returned `failed`. Returns `None` if the outage stays as it is.
    pub fn outage_after(&self, result: AttemptResult, failed: &FailedAttempts) -> Option<Outage> {
        let is_shared = self.order == Order::Partition && self.is_request(result);
        let since = failed.requested.filter(|_| is_shared)?.since;
        let last_failed_ts = failed.last_failed_ts;
        Some(Outage { spent_ms: since.ms_until(last_failed_ts), last_failed_ts })
    }

    /// Whether `result` asks for a retry that does not count toward `max_attempts`.
    fn is_request(&self, result: AttemptResult) -> bool {
        self.retry_for_ms > 0
            && matches!(result, AttemptResult::Failed { reason: FailureReason::Retry, .. })
    }

    /// Returns how many of a record's attempts count toward `max_attempts`. The record may have
    /// requested retries under an earlier version, although this one has no retry period.
    fn counted_attempts(&self, failed: &FailedAttempts) -> u32 {
        if self.retry_for_ms > 0 { failed.faults() } else { failed.attempts }
    }

    /// Counts the latest attempt in `failed` as a request for a retry, and delays that retry if the
    /// record has had very many.
    fn count_request(&self, failed: &mut FailedAttempts, outage: Option<&Outage>) {
        let at = failed.last_failed_ts;
        let requested = failed.requested.get_or_insert_with(|| RequestedRetries {
            count: 0,
            since: at.minus_ms(self.inherited_ms(outage, at)),
            is_overdue: false,
        });
        requested.count = requested.count.saturating_add(1);
        if requested.count > UNPACED_RETRIES_MAX {
            let pause_ms = self.retry_for_ms.div_ceil(PACED_RETRIES_MAX);
            failed.retry_at = failed.retry_at.max(at.plus_ms(pause_ms));
        }
    }

    /// Returns how much of the retry period earlier records have used, for a record that first asks
    /// for a retry at the time `at`. After a whole period without a failure, that is a new outage.
    fn inherited_ms(&self, outage: Option<&Outage>, at: Timestamp) -> u64 {
        let continues = |outage: &&Outage| {
            self.order == Order::Partition && outage.last_failed_ts.ms_until(at) < self.retry_for_ms
        };
        outage.filter(continues).map_or(0, |outage| outage.spent_ms)
    }
}

impl AttemptResult {
    /// Whether this result shows that the consumer works, which ends an [`Outage`].
    #[inline]
    pub(super) fn is_success(self) -> bool {
        matches!(self, Self::Done { .. } | Self::Dropped)
    }
}

#[cfg(test)]
mod tests;
