//! Flow control of subscriptions.

/// The credit of one subscription, tracked by the broker, in bytes of data frames' bodies.
///
/// A frame may be sent if it fits in the remaining credit, or if nothing is outstanding: a batch
/// larger than the whole credit is sent alone, so the subscription can always continue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Credit {
    window: u64,
    outstanding: u64,
}

impl Credit {
    /// Starts with this credit and nothing outstanding.
    pub fn new(window: u64) -> Self {
        Self { window: window.min(crate::limits::CREDIT_BYTES_MAX), outstanding: 0 }
    }

    /// The remaining credit, in bytes; 0 until the client returns credit.
    pub fn available(&self) -> u64 {
        self.window.saturating_sub(self.outstanding)
    }

    /// Whether a data frame with a body of this size may be sent now.
    pub fn allows(&self, body_bytes: u64) -> bool {
        self.outstanding == 0 || body_bytes <= self.available()
    }

    /// Accounts for a sent data frame.
    pub fn spend(&mut self, body_bytes: u64) {
        self.outstanding = self.outstanding.saturating_add(body_bytes);
    }

    /// Returns credit. More than is outstanding has no effect.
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
