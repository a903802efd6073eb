//! A per-host circuit breaker. After several consecutive failures it opens, so that an outage does
//! not use up the records' attempts. Later, a single request probes the host.
//!
//! A few records that always fail look like an outage too. So the probe is the record that was tried
//! least recently, and preferably never: each lane offers its best one, and the breaker chooses among
//! the lanes of a webhook, or among the requests of a module.

use logmill_model::Timestamp;

use crate::limits::{BREAKER_FAILURES, BREAKER_MS, SEND_TIME_MAX};

/// How often to check whether the probe request has finished, in milliseconds.
const PROBE_POLL_MS: u64 = 100;
/// How long the probe is reserved for a better record, in milliseconds. That record may be gone.
const RESERVED_MS: u64 = 1000;

/// A host's health, as inferred from a response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Health {
    Up,
    Down,
    /// The host asked for no requests for this many milliseconds.
    Busy(u64),
}

#[derive(Debug, Default)]
pub(super) struct Breaker {
    failures: u32,
    state: State,
    /// The number of probes since it opened.
    probes: u64,
    /// The best record that had to wait since the last probe.
    candidate: Option<Candidate>,
}

/// A record that should be the next probe.
#[derive(Debug, Clone, Copy)]
struct Candidate {
    /// When it was last tried. `None`, for never, sorts first.
    tried_ts: Option<Timestamp>,
    /// Until when other records wait for it. `None` until the first one does.
    reserved_until: Option<Timestamp>,
}

#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
enum State {
    #[default]
    Closed,
    /// Nothing is sent before this time.
    Open(Timestamp),
    /// One request is probing the host. If it has no result by this time, another may.
    HalfOpen(Timestamp),
}

impl Breaker {
    /// Time until a request may be sent, in milliseconds.
    pub(super) fn wait_ms(&self, now: Timestamp) -> u64 {
        match self.state {
            State::Closed => 0,
            State::Open(until) => now.ms_until(until),
            State::HalfOpen(until) => now.ms_until(until).min(PROBE_POLL_MS),
        }
    }

    pub(super) fn is_closed(&self) -> bool {
        self.state == State::Closed
    }

    pub(super) fn probes(&self) -> u64 {
        self.probes
    }

    /// Admits the request of a record that was last tried at `tried_ts`, or returns how long it must
    /// wait, in milliseconds.
    pub(super) fn admit(&mut self, now: Timestamp, tried_ts: Option<Timestamp>) -> Result<(), u64> {
        if self.is_closed() {
            return Ok(());
        }
        let wait_ms = self.wait_ms(now);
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
        let time_max = u64::try_from(SEND_TIME_MAX.as_millis()).unwrap_or(u64::MAX);
        self.state = State::HalfOpen(now.plus_ms(time_max));
        self.probes += 1;
        self.candidate = None;
        Ok(())
    }

    /// Records the result of an admitted request.
    pub(super) fn report(&mut self, health: Health, now: Timestamp) {
        let is_open = matches!(self.state, State::Open(_));
        match health {
            Health::Up => *self = Self::default(),
            // Ignore requests that were sent before the breaker opened.
            _ if is_open => {}
            Health::Busy(ms) => self.state = State::Open(now.plus_ms(ms.min(*BREAKER_MS.end()))),
            Health::Down => {
                self.failures = self.failures.saturating_add(1);
                if let Some(doublings) = self.failures.checked_sub(BREAKER_FAILURES) {
                    let wait_ms = BREAKER_MS.start().saturating_mul(1 << doublings.min(20));
                    self.state = State::Open(now.plus_ms(wait_ms.min(*BREAKER_MS.end())));
                }
            }
        }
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

    #[test]
    fn each_failed_probe_doubles_the_wait_up_to_a_limit() {
        let mut now = Timestamp(1000);
        let mut breaker = failing(BREAKER_FAILURES, now);
        let mut waits = Vec::new();
        for _ in 0..10 {
            let wait_ms = breaker.wait_ms(now);
            waits.push(wait_ms);
            now = now.plus_ms(wait_ms);
            breaker.admit(now, None).unwrap();
            breaker.report(Health::Down, now);
        }
        assert_eq!(waits[..3], [1000, 2000, 4000]);
        assert_eq!(waits.last(), Some(BREAKER_MS.end()));
    }

    #[test]
    fn late_responses_and_lost_probes_do_not_extend_the_wait() {
        let now = Timestamp(1000);
        let mut breaker = failing(BREAKER_FAILURES + 60, now);
        assert_eq!(breaker.wait_ms(now), *BREAKER_MS.start());
        let now = now.plus_ms(*BREAKER_MS.start());
        breaker.admit(now, None).unwrap();
        let time_max = u64::try_from(SEND_TIME_MAX.as_millis()).unwrap();
        assert!(breaker.admit(now.plus_ms(time_max), None).is_ok());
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
        assert_eq!(breaker.wait_ms(now), 2500);
        breaker = Breaker::default();
        breaker.report(Health::Busy(u64::MAX), now);
        assert_eq!(breaker.wait_ms(now), *BREAKER_MS.end());
    }
}
