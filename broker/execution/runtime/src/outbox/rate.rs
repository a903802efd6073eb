//! Limits the requests of a webhook per second. Pure.

use std::num::NonZeroU32;

use logmill_model::Timestamp;

/// Counts the requests in the current second.
pub(super) struct RateLimit {
    max: NonZeroU32,
    second: u64,
    used: u32,
}

impl RateLimit {
    pub(super) fn new(max: NonZeroU32) -> Self {
        Self { max, second: 0, used: 0 }
    }

    /// Counts a request, or returns how long it must wait, in milliseconds.
    pub(super) fn admit(&mut self, now: Timestamp) -> Result<(), u64> {
        if self.second != now.0 / 1000 {
            self.second = now.0 / 1000;
            self.used = 0;
        }
        if self.used == self.max.get() {
            return Err(1000 - now.0 % 1000);
        }
        self.used += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_request_over_the_limit_waits_for_the_next_second() {
        let mut limit = RateLimit::new(NonZeroU32::new(2).unwrap());
        let admitted = [5000, 5100, 5200, 6000].map(|ms| limit.admit(Timestamp(ms)));
        assert_eq!(admitted, [Ok(()), Ok(()), Err(800), Ok(())]);
    }
}
