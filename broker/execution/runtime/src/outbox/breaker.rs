//! A circuit breaker for the HTTP requests to one host. After several consecutive failures it
//! *opens*, so that an outage does not use up the records' attempts. Later, a single request
//! *probes* the host.
//!
//! A few records that always fail look like an outage too. So the probe is the record that was
//! tried least recently, and preferably an *untried* one, which is in its first attempt. Each lane
//! offers its best record, and the breaker chooses among the lanes of a webhook, or among the
//! requests of a module.
//!
//! The wait after a failed probe depends on what the failure shows:
//!
//! | Probe | Untried records wait | Retries wait |
//! |---|---|---|
//! | [`Health::Down`] | twice as long each time | as long as untried records |
//! | [`Health::Inconclusive`], on a first attempt | briefly; longer only after many such probes | unchanged, but at least as long as untried records |
//! | [`Health::Inconclusive`], on a retry | unchanged | twice as long each time |

use logmill_model::Timestamp;

use crate::limits::{
    BREAKER_FAILURES, BREAKER_MS, BREAKER_UNTRIED_MS, BREAKER_UNTRIED_PROBES, PROBE_MS_MAX,
};

/// How often a waiting record checks whether the probe has finished, in milliseconds.
const PROBE_POLL_MS: u64 = 100;
/// How long the next probe is reserved for a record that was tried less recently, in milliseconds.
/// The time is limited because that record may be gone.
const RESERVED_MS: u64 = 1000;

/// A host's health, as inferred from a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Up,
    /// The host accepted the connection, then failed in a way that the record may have caused.
    Inconclusive,
    /// The host is unreachable, or limits the request rate without naming a wait.
    Down,
    /// The host asked for no requests for this many milliseconds.
    Busy(u64),
}

/// The circuit breaker of one deployment for one host.
#[derive(Debug, Default)]
pub(super) struct Breaker {
    /// The number of consecutive failures while the breaker was closed.
    failures: u32,
    failed_probes: FailedProbes,
    state: State,
    /// The number of probes since the breaker opened.
    probes: u64,
    /// The least recently tried record among those that had to wait since the last probe.
    candidate: Option<Candidate>,
    /// The end of the pause that the host has requested.
    paused_until: Timestamp,
}

/// The numbers of failed probes since the breaker opened, by kind.
#[derive(Debug, Default)]
struct FailedProbes {
    /// The number of probes that found the host down.
    down: u32,
    /// The number of probes that failed inconclusively in their record's first attempt.
    untried: u32,
    /// The number of probes that failed inconclusively in a retry of their record.
    retried: u32,
}

/// The time until a breaker admits a request, by the kind of its record.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Waits {
    /// The wait for a record that was never tried, in milliseconds.
    pub(super) untried_ms: u64,
    /// The wait for a record that was tried before, in milliseconds. It is never shorter than
    /// `untried_ms`.
    pub(super) retry_ms: u64,
}

impl Waits {
    fn all(ms: u64) -> Self {
        Self { untried_ms: ms, retry_ms: ms }
    }
}

impl FailedProbes {
    /// Counts a probe that found the host down, and returns the waits before the next one.
    fn add_down(&mut self) -> Waits {
        self.down = self.down.saturating_add(1);
        Waits::all(doubled(*BREAKER_MS.start(), self.down))
    }

    /// Counts a probe that failed inconclusively, and returns the waits before the next one.
    /// `is_retry` is whether its record was tried before.
    fn add_inconclusive(&mut self, is_retry: bool) -> Waits {
        let count = if is_retry { &mut self.retried } else { &mut self.untried };
        *count = count.saturating_add(1);
        let untried_ms = doubled(BREAKER_UNTRIED_MS, self.untried / BREAKER_UNTRIED_PROBES);
        Waits { untried_ms, retry_ms: doubled(*BREAKER_MS.start(), self.retried).max(untried_ms) }
    }
}

/// Doubles a wait of `ms` milliseconds this many `times`, up to the breaker's maximum.
fn doubled(ms: u64, times: u32) -> u64 {
    ms.saturating_mul(1 << times.min(20)).min(*BREAKER_MS.end())
}

/// A record that should be the next probe.
#[derive(Debug, Clone, Copy)]
struct Candidate {
    /// When the record was last tried. `None`, for never, sorts first.
    tried_ts: Option<Timestamp>,
    /// Until when the next probe is reserved for this record, so that more recently tried records
    /// must wait. `None` until the first such record is held back, which starts that period.
    reserved_until: Option<Timestamp>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum State {
    /// All requests are admitted.
    #[default]
    Closed,
    /// No request is sent before the time for its kind: `untried` for a first attempt, and `retry`
    /// for any other.
    Open { untried: Timestamp, retry: Timestamp },
    /// One request is probing the host. If it has no result by the time `until`, another may.
    /// `is_retry` is whether its record was tried before.
    HalfOpen { until: Timestamp, is_retry: bool },
}

impl Breaker {
    pub(super) fn waits(&self, now: Timestamp) -> Waits {
        match self.state {
            State::Closed => Waits::all(0),
            State::Open { untried, retry } => {
                Waits { untried_ms: now.ms_until(untried), retry_ms: now.ms_until(retry) }
            }
            State::HalfOpen { until, .. } => Waits::all(now.ms_until(until).min(PROBE_POLL_MS)),
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state == State::Closed
    }

    pub(super) fn probes(&self) -> u64 {
        self.probes
    }

    /// Admits the request of a record that was last tried at `tried_ts`, or never if that is
    /// `None`. Unless the breaker is closed, an admitted request becomes the probe. Fails with the
    /// time that the request must wait, in milliseconds.
    pub(super) fn admit(&mut self, now: Timestamp, tried_ts: Option<Timestamp>) -> Result<(), u64> {
        if self.is_closed() {
            return Ok(());
        }

        let is_retry = tried_ts.is_some();
        let waits = self.waits(now);
        let wait_ms = if is_retry { waits.retry_ms } else { waits.untried_ms };
        if wait_ms > 0 {
            if self.candidate.is_none_or(|best| tried_ts < best.tried_ts) {
                self.candidate = Some(Candidate { tried_ts, reserved_until: None });
            }
            return Err(wait_ms);
        }
        if let Some(best) = &mut self.candidate
            && best.tried_ts < tried_ts
            && now < *best.reserved_until.get_or_insert_with(|| now.plus_ms(RESERVED_MS))
        {
            return Err(PROBE_POLL_MS);
        }

        self.state = State::HalfOpen { until: now.plus_ms(PROBE_MS_MAX), is_retry };
        self.probes += 1;
        self.candidate = None;
        Ok(())
    }

    /// Updates the breaker with the `health` that the result of an admitted request shows.
    pub(super) fn report(&mut self, health: Health, now: Timestamp) {
        let waits = match (health, self.state) {
            // The response to a request from before the pause does not end it.
            (Health::Up, State::Open { .. }) if now < self.paused_until => return,
            (Health::Up, _) => {
                *self = Self::default();
                return;
            }
            // Ignore requests that were sent before the breaker opened.
            (_, State::Open { .. }) => return,
            (Health::Busy(ms), _) => {
                let ms = ms.min(*BREAKER_MS.end());
                self.paused_until = now.plus_ms(ms);
                Waits::all(ms)
            }
            (Health::Down | Health::Inconclusive, State::Closed) => {
                self.failures += 1;
                if self.failures < BREAKER_FAILURES {
                    return;
                }
                Waits::all(*BREAKER_MS.start())
            }
            (Health::Down, State::HalfOpen { .. }) => self.failed_probes.add_down(),
            (Health::Inconclusive, State::HalfOpen { is_retry, .. }) => {
                self.failed_probes.add_inconclusive(is_retry)
            }
        };
        let untried = now.plus_ms(waits.untried_ms);
        self.state = State::Open { untried, retry: now.plus_ms(waits.retry_ms) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn failing(times: u32, now: Timestamp) -> Breaker {
        let mut breaker = Breaker::default();
        (0..times).for_each(|_| breaker.report(Health::Down, now));
        breaker
    }

    #[test]
    fn opens_after_consecutive_failures_and_admits_one_probe() {
        let now = Timestamp(1000);
        assert_eq!(failing(BREAKER_FAILURES - 1, now).admit(now, None), Ok(()));
        let mut breaker = failing(BREAKER_FAILURES, now);
        assert_eq!(breaker.admit(now, None), Err(*BREAKER_MS.start()));
        let later = now.plus_ms(*BREAKER_MS.start());
        assert_eq!(breaker.admit(later, None), Ok(()));
        assert_eq!(breaker.admit(later, None), Err(PROBE_POLL_MS), "only one probe");
        breaker.report(Health::Up, later);
        assert!(breaker.is_closed() && breaker.admit(later, None).is_ok());
    }

    /// An open breaker, and the time.
    struct Outage {
        breaker: Breaker,
        now: Timestamp,
    }

    impl Outage {
        fn new() -> Self {
            let now = Timestamp(1000);
            Self { breaker: failing(BREAKER_FAILURES, now), now }
        }

        /// Sends a probe as early as possible. Returns how long it waited.
        fn probe(&mut self, tried_ts: Option<Timestamp>, health: Health) -> u64 {
            let wait_ms = self.breaker.admit(self.now, tried_ts).unwrap_err();
            self.now = self.now.plus_ms(wait_ms);
            self.breaker.admit(self.now, tried_ts).unwrap();
            self.breaker.report(health, self.now);
            wait_ms
        }
    }

    const TRIED: Option<Timestamp> = Some(Timestamp(1));

    #[test]
    fn an_outage_or_a_failed_retry_doubles_the_wait_up_to_a_limit() {
        for (tried_ts, health) in
            [(None, Health::Down), (TRIED, Health::Down), (TRIED, Health::Inconclusive)]
        {
            let mut outage = Outage::new();
            let waits: Vec<_> = (0..10).map(|_| outage.probe(tried_ts, health)).collect();
            assert_eq!(waits[..3], [1000, 2000, 4000]);
            assert_eq!(waits.last(), Some(BREAKER_MS.end()));
        }
    }

    #[test]
    fn each_poison_record_delays_a_healthy_one_only_briefly() {
        for (poison_records, total_ms) in [(6, 2500), (20, 7250), (50, 34_750)] {
            let mut outage = Outage::new();
            let probes = (0..poison_records).map(|_| outage.probe(None, Health::Inconclusive));
            let waited_ms: u64 = probes.sum();
            assert_eq!(waited_ms + outage.probe(None, Health::Up), total_ms);
            assert!(outage.breaker.is_closed());
        }
    }

    #[test]
    fn failed_retries_do_not_delay_an_untried_record() {
        let mut outage = Outage::new();
        for _ in 0..10 {
            outage.probe(TRIED, Health::Inconclusive);
        }
        assert_eq!(outage.probe(None, Health::Inconclusive), BREAKER_UNTRIED_MS);
        assert_eq!(outage.probe(TRIED, Health::Inconclusive), *BREAKER_MS.end());
    }

    #[test]
    fn a_host_that_fails_every_record_gets_one_probe_per_minute_in_the_end() {
        let mut outage = Outage::new();
        let waits: Vec<_> = (0..180).map(|_| outage.probe(None, Health::Inconclusive)).collect();
        assert!(waits.iter().sum::<u64>() > 3_600_000);
        assert_eq!(waits.last(), Some(BREAKER_MS.end()));
    }

    #[test]
    fn an_outage_behind_a_gateway_costs_no_more_retries_than_an_unreachable_host() {
        let retries_in_an_hour = |health, untried_between| {
            let mut outage = Outage::new();
            let end = outage.now.plus_ms(3_600_000);
            let retries = (0..1000).take_while(|_| {
                for _ in 0..untried_between {
                    outage.probe(None, health);
                }
                outage.probe(TRIED, health);
                outage.now < end
            });
            retries.count()
        };
        let unreachable = retries_in_an_hour(Health::Down, 0);
        assert!(unreachable < 70, "{unreachable}");
        for untried_between in [0, 1, 20] {
            let retries = retries_in_an_hour(Health::Inconclusive, untried_between);
            assert!(retries <= unreachable, "{untried_between}: {retries}");
        }
    }

    #[test]
    fn poison_records_do_not_lengthen_the_wait_of_a_later_outage() {
        let mut outage = Outage::new();
        for _ in 0..10 {
            outage.probe(None, Health::Inconclusive);
        }
        outage.probe(None, Health::Down);
        assert_eq!(outage.breaker.waits(outage.now), Waits::all(2000));
    }

    #[test]
    fn a_failed_probe_of_a_busy_host_opens_the_breaker_again() {
        let mut outage = Outage { breaker: Breaker::default(), now: Timestamp(1000) };
        outage.breaker.report(Health::Busy(500), outage.now);
        outage.probe(None, Health::Down);
        assert_eq!(outage.probe(None, Health::Up), 2000);
    }

    #[test]
    fn late_responses_and_lost_probes_do_not_extend_the_wait() {
        let now = Timestamp(1000);
        let mut breaker = failing(BREAKER_FAILURES + 60, now);
        assert_eq!(breaker.waits(now), Waits::all(*BREAKER_MS.start()));
        let now = now.plus_ms(*BREAKER_MS.start());
        breaker.admit(now, None).unwrap();
        assert!(breaker.admit(now.plus_ms(PROBE_MS_MAX), None).is_ok());
    }

    #[test]
    fn the_probe_is_the_waiting_record_that_was_tried_least_recently() {
        let now = Timestamp(1000);
        let later = now.plus_ms(*BREAKER_MS.start());
        let recent = Some(Timestamp(900));
        for best in [None, Some(Timestamp(800))] {
            let mut breaker = failing(BREAKER_FAILURES, now);
            for tried_ts in [recent, best, recent] {
                assert!(breaker.admit(now, tried_ts).is_err());
            }
            assert!(breaker.admit(later, recent).is_err());
            assert_eq!(breaker.admit(later, best), Ok(()));
        }
    }

    #[test]
    fn a_record_that_does_not_return_delays_the_probe_only_briefly() {
        let now = Timestamp(1000);
        let mut breaker = failing(BREAKER_FAILURES, now);
        assert!(breaker.admit(now, None).is_err());
        let later = now.plus_ms(*BREAKER_MS.end());
        assert!(breaker.admit(later, Some(now)).is_err());
        assert_eq!(breaker.admit(later.plus_ms(RESERVED_MS), Some(now)), Ok(()));
    }

    #[test]
    fn a_busy_host_sets_the_wait() {
        let now = Timestamp(1000);
        let mut breaker = Breaker::default();
        breaker.report(Health::Busy(2500), now);
        breaker.report(Health::Up, now);
        assert_eq!(breaker.waits(now), Waits::all(2500), "despite a late success");
        breaker = Breaker::default();
        breaker.report(Health::Busy(u64::MAX), now);
        assert_eq!(breaker.waits(now), Waits::all(*BREAKER_MS.end()));
    }
}
