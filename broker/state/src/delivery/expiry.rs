//! Record expiry: expired records are not delivered to consumers.
//!
//! The caller exempts redriven records, which are handled regardless of their age.

use logmill_model::{DeadLetter, Failure, FailureReason, OnExpired, Record, Timestamp, expiry};

use crate::internal::TopicRecord;

/// A topic's policy for expired records.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ExpiryPolicy {
    ttl_ms: Option<u64>,
    on_expired: OnExpired,
}

impl ExpiryPolicy {
    pub fn new(topic: &TopicRecord) -> Self {
        Self { ttl_ms: topic.policy.ttl_ms, on_expired: topic.policy.on_expired }
    }

    /// When a record expires; `None` if it never does. A dead letter does not expire if that would drop it.
    #[inline]
    pub fn expires_at(self, append_ts: Timestamp, record: &Record) -> Option<Timestamp> {
        let is_exempt = || self.drops() && record.control(DeadLetter::MARKER).is_some();
        expiry(self.ttl_ms, append_ts, record).filter(|_| !is_exempt())
    }

    /// Returns a failure if the record has expired.
    #[inline]
    pub fn check(self, append_ts: Timestamp, record: &Record, now: Timestamp) -> Option<Failure> {
        let expires = self.expires_at(append_ts, record).filter(|expires| now >= *expires)?;
        let detail = format!("it expired at {}", expires.to_rfc3339());
        Some(Failure { reason: FailureReason::Expired, detail, instance_lost: false })
    }

    /// Whether expired records are dropped instead of dead-lettered.
    pub fn drops(self) -> bool {
        self.on_expired == OnExpired::Drop
    }
}
