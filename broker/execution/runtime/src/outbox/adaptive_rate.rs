//! Learns the request rate that a host accepts from its 429 responses. Performs no IO.
//!
//! Retrying only the rejected request would leave all others running into the same limit. So the
//! first 429 sets a rate for all of a deployment's requests to the host, somewhat below what the
//! host has just accepted. Each accepted request raises that rate a little, and each further 429
//! lowers it by a fixed factor, as in TCP's congestion control and the adaptive retry mode of the
//! AWS SDKs. In the steady state, about one request in eighteen is rejected, whatever the limit.
//!
//! A series of 429 responses lowers the rate only once. If the host accepts nothing at all, that is
//! an outage, which the [breaker](super::breaker) handles, and after which the old rate is still
//! the best estimate.

use std::time::{Duration, Instant};

/// The factor by which a 429 lowers the rate.
const DECREASE: f64 = 0.7;
/// The fraction by which an accepted request raises the rate.
const INCREASE_PER_REQUEST: f64 = 0.02;
/// The largest fraction by which the rate rises in one second. At high rates, it would otherwise
/// overshoot far before the first 429 arrives.
const INCREASE_PER_SECOND: f64 = 0.2;
/// The time without a 429 after which the host has probably lifted its limit, so that the rate
/// rises faster.
const RECOVERY_AFTER: Duration = Duration::from_secs(10);
/// The factor by which the rate rises faster once there has been no 429 for [`RECOVERY_AFTER`].
const RECOVERY_SPEEDUP: f64 = 5.0;
/// The lowest rate after the first 429, in requests per second. So few requests have been sent by
/// then that they may prove little.
const FIRST_RATE_MIN: f64 = 5.0;
/// The lowest rate, in requests per second. The breaker spaces requests further if the host still
/// rejects them.
const RATE_MIN: f64 = 0.5;
/// The rate, in requests per second, above which the limit is removed.
const RATE_MAX: f64 = 100_000.0;

/// The rate at which one deployment sends to one host.
#[derive(Debug)]
pub(super) struct AdaptiveRate {
    /// The current rate in requests per second; `None` for no limit.
    limit: Option<f64>,
    /// The number of times that the rate was lowered.
    generation: Generation,
    /// Whether the host has accepted a request that was sent since the rate was last lowered.
    has_accepted: bool,
    last_rejection: Instant,
    sent: RecentRequests,
}

/// Identifies the rate at which a request was sent. Responses to requests from before a decrease
/// say nothing about the new rate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(super) struct Generation(u64);

/// Counts the requests that were not rejected, over about the last second.
#[derive(Debug)]
struct RecentRequests {
    second_start: Instant,
    this_second: u32,
    last_second: u32,
}

impl RecentRequests {
    /// Moves the window of the counts forward to `now`.
    fn advance(&mut self, now: Instant) {
        let seconds = now.saturating_duration_since(self.second_start).as_secs();
        if seconds > 0 {
            self.last_second = if seconds == 1 { self.this_second } else { 0 };
            self.this_second = 0;
            self.second_start += Duration::from_secs(seconds);
        }
    }

    fn per_second(&self) -> f64 {
        self.this_second.max(self.last_second).into()
    }
}

impl AdaptiveRate {
    pub(super) fn new(now: Instant) -> Self {
        Self {
            limit: None,
            generation: Generation::default(),
            has_accepted: false,
            last_rejection: now,
            sent: RecentRequests { second_start: now, this_second: 0, last_second: 0 },
        }
    }

    /// Returns how many requests per second may be sent; `None` if the host has shown no limit.
    pub(super) fn limit(&self) -> Option<f64> {
        self.limit
    }

    /// Counts a request that is being sent. Returns the generation with which its response must be
    /// reported.
    pub(super) fn on_request(&mut self, now: Instant) -> Generation {
        self.sent.advance(now);
        self.sent.this_second = self.sent.this_second.saturating_add(1);
        self.generation
    }

    /// Raises the rate after a response other than 429, unless its request was `sent_in` an earlier
    /// generation.
    pub(super) fn on_accepted(&mut self, sent_in: Generation, now: Instant) {
        let Some(rate) = self.limit else { return };
        if sent_in != self.generation {
            return;
        }
        self.has_accepted = true;

        let mut increase = INCREASE_PER_REQUEST.min(INCREASE_PER_SECOND / rate);
        if now.saturating_duration_since(self.last_rejection) >= RECOVERY_AFTER {
            increase *= RECOVERY_SPEEDUP;
        }
        let raised = rate * (1.0 + increase);
        self.limit = (raised <= RATE_MAX).then_some(raised);
    }

    /// Lowers the rate after a 429 response, unless the host has accepted no request since it was
    /// last lowered, or the request was `sent_in` an earlier generation.
    pub(super) fn on_rejected(&mut self, sent_in: Generation, now: Instant) {
        self.last_rejection = now;
        self.sent.advance(now);
        self.sent.this_second = self.sent.this_second.saturating_sub(1);

        // The limit may be far above the traffic, if that has been too light to reach it.
        let observed = (self.sent.per_second() * DECREASE).max(FIRST_RATE_MIN);
        let lowered = match self.limit {
            None => observed,
            Some(rate) if sent_in == self.generation && self.has_accepted => {
                (rate * DECREASE).clamp(RATE_MIN, observed)
            }
            Some(_) => return,
        };

        self.limit = Some(lowered);
        self.generation.0 += 1;
        self.has_accepted = false;
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::TokenBucket;

    use super::*;

    /// Sends requests one at a time, as fast as the rate allows, to a host that `accepts` some by
    /// their time. Returns the fraction of rejected requests, and the accepted ones per second.
    fn run(requests: u32, mut accepts: impl FnMut(Instant) -> bool, start: Instant) -> (f64, f64) {
        let mut rate = AdaptiveRate::new(start);
        let mut now = start;
        let mut rejected = 0;
        for _ in 0..requests {
            let generation = rate.on_request(now);
            if accepts(now) {
                rate.on_accepted(generation, now);
            } else {
                rejected += 1;
                rate.on_rejected(generation, now);
            }
            now += Duration::from_secs_f64(1.0 / rate.limit().unwrap_or(RATE_MAX));
        }
        let seconds = (now - start).as_secs_f64();
        (f64::from(rejected) / f64::from(requests), f64::from(requests - rejected) / seconds)
    }

    #[test]
    fn few_requests_are_rejected_and_most_of_the_limit_is_used() {
        for (limit, burst_ms) in [(10, 0), (10, 1000), (1, 0), (1000, 1000)] {
            let start = Instant::now();
            let burst = Duration::from_millis(burst_ms);
            let mut host = TokenBucket::full(limit.into(), burst, start);
            let accepts = |now| {
                let has_token = host.available(now) > 0;
                host.take(has_token.into(), now);
                has_token
            };
            let (rejected, per_second) = run(300 * limit.min(100), accepts, start);
            assert!(rejected < 0.15, "{limit}/s, burst {burst_ms} ms: {rejected}");
            assert!(per_second > 0.7 * f64::from(limit), "{limit}/s: {per_second}");
        }
    }

    #[test]
    fn an_outage_lowers_the_rate_only_once() {
        let now = Instant::now();
        let mut rate = AdaptiveRate::new(now);
        for _ in 0..101 {
            rate.on_request(now);
        }
        rate.on_rejected(Generation::default(), now);
        let after_first = rate.limit();
        assert_eq!(after_first, Some(100.0 * DECREASE));

        // A late success is from before the decrease.
        rate.on_accepted(Generation::default(), now);
        for _ in 0..50 {
            let generation = rate.on_request(now);
            rate.on_rejected(generation, now);
        }
        assert_eq!(rate.limit(), after_first);
    }

    #[test]
    fn a_single_rejection_is_soon_forgotten() {
        let start = Instant::now();
        let (_, per_second) = run(20_000, |now| now > start, start);
        assert!(per_second > 1000.0, "{per_second}");
    }
}
