//! Rate limits: how they are written, and the token bucket that enforces them.

use std::fmt;
use std::num::NonZeroU32;
use std::str::FromStr;
use std::time::{Duration, Instant};

use serde_with::{DeserializeFromStr, SerializeDisplay};

use crate::Error;
use crate::duration::{format_duration, parse_duration};

/// A rate limit: a number of deliveries per period.
///
/// The text form is `COUNT/PERIOD`, where the period is a unit or a duration: `14/s`, `100/m`,
/// `5000/h`, `1000/d` or `50/10s`. Deliveries are spaced evenly, so `60/m` and `1/s` have the same
/// effect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, SerializeDisplay, DeserializeFromStr)]
pub struct Rate {
    count: NonZeroU32,
    period_ms: u64,
}

impl Rate {
    /// The longest period of a rate, in milliseconds: one day.
    const PERIOD_MS_MAX: u64 = 24 * 3_600_000;

    /// Creates a rate of `count` deliveries per second.
    pub fn from_per_second(count: NonZeroU32) -> Self {
        Self { count, period_ms: 1000 }
    }

    /// Returns the deliveries per second. The result is always positive.
    pub fn per_second(self) -> f64 {
        f64::from(self.count.get()) * 1000.0 / self.period_ms as f64
    }

    /// Returns the deliveries per second, rounded down to a whole number, but at least 1.
    pub fn whole_per_second(self) -> NonZeroU32 {
        let whole = u64::from(self.count.get()) * 1000 / self.period_ms;
        NonZeroU32::new(u32::try_from(whole).unwrap_or(u32::MAX)).unwrap_or(NonZeroU32::MIN)
    }
}

impl FromStr for Rate {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self, Error> {
        let invalid = || Error::Rate(text.to_owned());
        let (count, period) = text.split_once('/').ok_or_else(invalid)?;
        let count = count.parse().map_err(|_| invalid())?;
        let period_ms = parse_duration(period).or_else(|| parse_duration(&format!("1{period}")));
        match period_ms {
            Some(period_ms @ 1..=Self::PERIOD_MS_MAX) => Ok(Self { count, period_ms }),
            _ => Err(invalid()),
        }
    }
}

impl fmt::Display for Rate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let period = format_duration(self.period_ms);
        // `1s` is written as `s`, but `15s` stays.
        let unit = period.strip_prefix('1').filter(|rest| rest.starts_with(char::is_alphabetic));
        write!(f, "{}/{}", self.count, unit.unwrap_or(&period))
    }
}

/// A token bucket that refills at a constant rate. The caller supplies the time.
///
/// The bucket stores only the moment at which it is full again, as in the generic cell rate
/// algorithm (ITU-T I.371). Taking more tokens than it holds puts it into debt, which suits costs
/// that are known only afterward.
#[derive(Debug, Clone)]
pub struct TokenBucket {
    tokens_per_second: f64,
    /// The size of the bucket: it holds the tokens that accrue in this period, or one token if that
    /// is more.
    burst: Duration,
    /// The moment at which the bucket is full, if no more tokens are taken.
    full_at: Instant,
}

impl TokenBucket {
    /// Creates a full bucket, which holds the tokens that accrue in the period `burst`, and at
    /// least one. The rate must be positive.
    pub fn full(tokens_per_second: f64, burst: Duration, now: Instant) -> Self {
        Self { tokens_per_second, burst, full_at: now }
    }

    /// Creates a bucket of the same size as [`full`](Self::full) does, but without any tokens.
    pub fn empty(tokens_per_second: f64, burst: Duration, now: Instant) -> Self {
        let full = Self::full(tokens_per_second, burst, now);
        Self { full_at: now + full.capacity(), ..full }
    }

    /// Returns the time in which the bucket gains this many tokens.
    fn refill_time(&self, tokens: u64) -> Duration {
        Duration::from_secs_f64(tokens as f64 / self.tokens_per_second)
    }

    /// Returns the time in which the bucket fills from empty.
    fn capacity(&self) -> Duration {
        self.burst.max(self.refill_time(1))
    }

    /// Returns how long it takes until this many tokens can be taken without debt. For 0 tokens, it
    /// is the time until any debt is paid.
    pub fn wait_for(&self, tokens: u64, now: Instant) -> Duration {
        let missing = self.full_at.saturating_duration_since(now);
        (missing + self.refill_time(tokens)).saturating_sub(self.capacity())
    }

    /// Returns the number of whole tokens in the bucket at the time `now`.
    #[expect(clippy::cast_possible_truncation, clippy::cast_sign_loss, reason = "it rounds down")]
    pub fn available(&self, now: Instant) -> u64 {
        if !self.wait_for(1, now).is_zero() {
            return 0;
        }
        let filled = self.capacity().saturating_sub(self.full_at.saturating_duration_since(now));
        // Rounding must not hide the token that `wait_for` has promised.
        ((filled.as_secs_f64() * self.tokens_per_second) as u64).max(1)
    }

    /// Takes tokens from the bucket. If it has too few, it goes into debt.
    pub fn take(&mut self, tokens: u64, now: Instant) {
        self.full_at = self.full_at.max(now) + self.refill_time(tokens);
    }

    /// Puts back tokens that were taken but not used.
    pub fn refund(&mut self, tokens: u64) {
        self.full_at = self.full_at.checked_sub(self.refill_time(tokens)).unwrap_or(self.full_at);
    }

    /// Changes the rate, which must be positive. The bucket stays as full as it was, in relation to its size.
    pub fn set_rate(&mut self, tokens_per_second: f64, now: Instant) {
        let missing = self.full_at.saturating_duration_since(now).div_duration_f64(self.capacity());
        self.tokens_per_second = tokens_per_second;
        self.full_at = now + self.capacity().mul_f64(missing);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BURST: Duration = Duration::from_millis(100);

    fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn a_rate_round_trips_through_text() {
        for (text, per_second) in
            [("14/s", 14.0), ("30/m", 0.5), ("7200/h", 2.0), ("50/10s", 5.0), ("1/100ms", 10.0)]
        {
            let rate: Rate = text.parse().unwrap();
            assert_eq!(rate.to_string(), text);
            assert!((rate.per_second() - per_second).abs() < 1e-9, "{text}");
        }
        for bad in ["", "5", "0/s", "-1/s", "1.5/s", "/s", "5/", "5/0s", "5/2d", "5/week", "5/1"] {
            assert_eq!(bad.parse::<Rate>(), Err(Error::Rate(bad.to_owned())));
        }
    }

    #[test]
    fn an_empty_bucket_fills_at_its_rate_up_to_its_burst() {
        let start = Instant::now();
        let bucket = TokenBucket::empty(200.0, BURST, start);
        let available = [0, 4, 5, 52, 100, 9000].map(|time| bucket.available(start + ms(time)));
        assert_eq!(available, [0, 0, 1, 10, 20, 20]);
    }

    #[test]
    fn a_slow_bucket_holds_one_token() {
        let start = Instant::now();
        let mut bucket = TokenBucket::empty(0.5, BURST, start);
        assert_eq!(bucket.wait_for(1, start), ms(2000));

        let later = start + ms(60_000);
        assert_eq!(bucket.available(later), 1);
        bucket.take(1, later);
        assert_eq!(bucket.wait_for(1, later), ms(2000));
        bucket.refund(1);
        assert_eq!(bucket.available(later), 1);
    }

    #[test]
    fn debt_is_paid_before_the_next_token() {
        let start = Instant::now();
        let mut bucket = TokenBucket::full(10.0, ms(1000), start);
        bucket.take(30, start);
        assert_eq!(bucket.wait_for(0, start), ms(2000));
        assert_eq!(bucket.wait_for(1, start), ms(2100));
    }

    #[test]
    fn a_new_rate_does_not_fill_the_bucket() {
        let start = Instant::now();
        let mut bucket = TokenBucket::empty(10.0, BURST, start);
        bucket.set_rate(2.0, start);
        assert_eq!(bucket.wait_for(1, start), ms(500));
    }
}
