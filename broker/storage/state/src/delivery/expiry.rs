//! Decides whether a record has outlived its time to live (TTL). An expired record is not
//! delivered, but dropped or dead-lettered.
//!
//! The caller exempts records that an operator has redriven from a dead-letter topic, which are
//! handled regardless of their age.

use logmill_model::limits::HOPS_MAX;
use logmill_model::{DeadLetter, Failure, FailureReason, OnExpired, RecordView, Timestamp, expiry};

use crate::internal::TopicRecord;

/// Determines when the records of a topic expire, and what happens to them then.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExpiryPolicy {
    /// The default time to live, in milliseconds; `None` if only records with their own expiry
    /// expire.
    ttl_ms: Option<u64>,
    on_expired: OnExpired,
    /// Whether the queue routes its failed and expired records to another topic, which restarts
    /// their hop count.
    is_routed: bool,
}

impl ExpiryPolicy {
    /// Creates the policy from a topic's settings.
    pub fn new(topic: &TopicRecord) -> Self {
        Self { ttl_ms: topic.policy.ttl_ms, on_expired: topic.policy.on_expired, is_routed: false }
    }

    /// Combines the topic's policy with the settings of a queue. The shorter TTL applies. If the
    /// queue `is_routed`, which means that it has a route for failed records, expired records take
    /// that route too.
    #[must_use]
    pub fn for_queue(self, ttl_ms: Option<u64>, is_routed: bool) -> Self {
        let on_expired = if is_routed { OnExpired::DeadLetter } else { self.on_expired };
        Self { ttl_ms: self.ttl_ms.into_iter().chain(ttl_ms).min(), on_expired, is_routed }
    }

    /// Returns when a record expires; `None` if it never does. `hops` is the number of hops that it
    /// has taken.
    ///
    /// If expired records are dropped, a dead letter never expires. If they are dead-lettered, two
    /// kinds of records never expire, so that cycles of expiries end: one whose last failure was an
    /// expiry, and one at the hop limit, unless the queue routes its failed records to another
    /// topic.
    #[inline]
    pub fn expires_at(
        self,
        append_ts: Timestamp,
        hops: u8,
        record: &impl RecordView,
    ) -> Option<Timestamp> {
        let expires = expiry(self.ttl_ms, append_ts, record)?;
        let is_exempt = match self.on_expired {
            OnExpired::Drop => record.find_control(DeadLetter::MARKER).is_some(),
            OnExpired::DeadLetter => {
                (hops >= HOPS_MAX && !self.is_routed) || is_expired_dead_letter(record)
            }
        };
        if is_exempt { None } else { Some(expires) }
    }

    /// Returns the failure with which to settle a record if it has expired by `now`; otherwise
    /// `None`.
    #[inline]
    pub fn check(
        self,
        append_ts: Timestamp,
        hops: u8,
        record: &impl RecordView,
        now: Timestamp,
    ) -> Option<Failure> {
        let expires = self.expires_at(append_ts, hops, record).filter(|expires| now >= *expires)?;
        let detail = format!("it expired at {}", expires.to_rfc3339());
        Some(Failure { reason: FailureReason::Expired, detail, instance_lost: false })
    }

    /// Whether expired records are dropped instead of dead-lettered.
    pub fn drops(self) -> bool {
        self.on_expired == OnExpired::Drop
    }
}

/// Whether the record is a dead letter, or a copy of one, whose last failure was an expiry.
fn is_expired_dead_letter(record: &impl RecordView) -> bool {
    record
        .find_control(DeadLetter::MARKER)
        .and_then(|_| DeadLetter::from_record(&record.to_owned_record()))
        .is_some_and(|letter| letter.latest().reason == FailureReason::Expired.as_str())
}

#[cfg(test)]
mod tests {
    use logmill_model::{ModuleDigest, Offset, Record, RecordSource};

    use super::*;

    fn expires(on_expired: OnExpired, hops: u8, failures: &[FailureReason]) -> bool {
        let record = failures.iter().fold(Record::default(), |record, reason| {
            let source = RecordSource { topic: "t".into(), partition: 0, offset: Offset(0) };
            DeadLetter::new(*reason, "why", source, "q", 1, ModuleDigest([0; 32]))
                .attach_to(&record)
        });
        let policy = ExpiryPolicy { ttl_ms: Some(1), on_expired, is_routed: false };
        policy.expires_at(Timestamp::ZERO, hops, &record).is_some()
    }

    #[test]
    fn a_dead_letter_expires_unless_its_last_failure_was_an_expiry() {
        let (expired, rejected) = (FailureReason::Expired, FailureReason::Rejected);
        assert!(expires(OnExpired::DeadLetter, 1, &[rejected]));
        assert!(expires(OnExpired::DeadLetter, 1, &[expired, rejected]));
        assert!(!expires(OnExpired::DeadLetter, 1, &[expired]));
        assert!(!expires(OnExpired::DeadLetter, 1, &[rejected, expired]));
        assert!(!expires(OnExpired::Drop, 1, &[rejected]));
    }

    #[test]
    fn a_record_at_the_hop_limit_is_not_dead_lettered_by_expiry() {
        assert!(expires(OnExpired::DeadLetter, HOPS_MAX - 1, &[]));
        assert!(!expires(OnExpired::DeadLetter, HOPS_MAX, &[]));
        assert!(expires(OnExpired::Drop, HOPS_MAX, &[]));
    }
}
