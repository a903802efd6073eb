//! Flow control of subscriptions.
//!
//! A subscriber grants the broker *credit*: the number of bytes that may be in flight to it. The
//! body of each data frame uses credit, and is *outstanding* until the subscriber returns that
//! credit.

/// The credit of one subscription, tracked by the broker, in bytes of data frames' bodies.
///
/// A frame may be sent if it fits in the remaining credit, or if nothing is outstanding: a batch
/// larger than the whole credit is sent alone, so the subscription can always continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Credit {
    /// The maximum number of outstanding bytes, as requested by the subscriber.
    window: u64,
    /// The bytes that were sent and for which the subscriber has not yet returned credit.
    outstanding: u64,
}

impl Credit {
    /// Starts with a credit of `window` bytes, capped at
    /// [`CREDIT_BYTES_MAX`](crate::limits::CREDIT_BYTES_MAX), and nothing outstanding.
    pub fn new(window: u64) -> Self {
        Self { window: window.min(crate::limits::CREDIT_BYTES_MAX), outstanding: 0 }
    }

    /// Returns the unused credit, in bytes.
    pub fn available(&self) -> u64 {
        self.window.saturating_sub(self.outstanding)
    }

    /// Whether a data frame with a body of this size may be sent now.
    pub fn allows(&self, body_bytes: u64) -> bool {
        self.outstanding == 0 || body_bytes <= self.available()
    }

    /// Uses the credit for a sent frame whose body has this size.
    pub fn spend(&mut self, body_bytes: u64) {
        self.outstanding = self.outstanding.saturating_add(body_bytes);
    }

    /// Restores credit that the subscriber has returned. Any amount beyond the outstanding bytes is
    /// ignored.
    pub fn give_back(&mut self, bytes: u64) {
        self.outstanding = self.outstanding.saturating_sub(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credit_limits_outstanding_bytes() {
        let mut credit = Credit::new(100);
        credit.spend(60);
        assert!(credit.allows(40) && !credit.allows(41));
        credit.spend(40);
        assert!(!credit.allows(1));
        credit.give_back(60);
        assert_eq!(credit.available(), 60);
    }

    #[test]
    fn a_batch_larger_than_the_credit_is_sent_alone() {
        let mut credit = Credit::new(10);
        assert!(credit.allows(1000));
        credit.spend(1000);
        assert!(!credit.allows(1));
        credit.give_back(999);
        assert!(credit.allows(9) && !credit.allows(10));
        credit.give_back(u64::MAX);
        assert_eq!(credit, Credit::new(10));
    }
}
