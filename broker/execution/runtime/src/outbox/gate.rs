//! Decides when a deployment may send an HTTP request to a host. A deployment has one *gate* for
//! each host.
//!
//! The broker caps the concurrent requests to each host. Beyond that, each deployment watches the
//! host's responses: its [breaker](super::breaker) holds requests during an outage, and its
//! [adaptive rate](super::adaptive_rate) spaces them after a 429, by requiring a *token* for each.
//! A *burst* is a series of requests after an idle period, and starts slowly.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use logmill_model::{Timestamp, as_ms};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, timeout_at};

use super::adaptive_rate::{AdaptiveRate, Generation};
use super::breaker::{Breaker, Health};
use super::outcome::Outcome;
use crate::limits::{HOST_REQUESTS_MAX, SENDS_MAX};
use crate::throttle::{Throttle, Tokens};

/// The number of requests that may be in flight at the start of a burst.
const SLOW_START_REQUESTS: usize = 8;
/// The interval at which one further request may join those in flight at the start of a burst.
const SLOW_START_STEP: Duration = Duration::from_millis(5);
/// The time without requests after which the next one begins a new burst.
const SLOW_START_AFTER_IDLE: Duration = Duration::from_secs(1);
/// The longest delay of a request that finds no token of the adaptive rate.
const POSTPONED_MAX: Duration = Duration::from_secs(60);

/// For each host that a running deployment sends to, the permits that limit the concurrent requests
/// of all deployments to it.
#[derive(Default)]
pub(super) struct Hosts(Mutex<HashMap<String, Weak<Semaphore>>>);

/// Admission control for one deployment's requests to one host.
pub(super) struct Gate {
    /// The host's [name](gate_name).
    host: String,
    /// The permits that limit the concurrent requests of all deployments to the host.
    permits: Arc<Semaphore>,
    /// The permits that limit the deployment's records in flight to this host, so that it cannot
    /// starve the deployment's other hosts.
    pub(super) slots: Arc<Semaphore>,
    breaker: Mutex<Breaker>,
    /// The health that the last failed request showed, and why it failed.
    failure: Mutex<(Health, String)>,
    pacing: Mutex<Pacing>,
    /// Enforces the adaptive rate, while there is one.
    throttle: Arc<Throttle>,
    slow_start: SlowStart,
}

/// The adaptive rate of a gate, and the schedule of the requests that it has postponed.
struct Pacing {
    rate: AdaptiveRate,
    /// When the request that was postponed last is due. The next one is due one token's interval
    /// later.
    last_postponed: Instant,
}

/// Staggers the first requests of a burst. If the host has a rate limit, only a few of them are
/// then in flight when its first 429 arrives. A host that responds quickly is not slowed.
struct SlowStart {
    permits: Arc<Semaphore>,
    burst: Mutex<Burst>,
}

struct Burst {
    start: Instant,
    last_request: Instant,
    /// The number of requests in the burst so far, up to the host's maximum of concurrent requests.
    requests: u32,
}

/// The permits of a gate that a request holds until its response arrives.
pub(super) struct Entered {
    _host: Option<OwnedSemaphorePermit>,
    _slow_start: Option<OwnedSemaphorePermit>,
}

/// Returns the name under which requests to `HOST:PORT` are limited. The default ports of HTTP and
/// HTTPS count as one host.
pub(super) fn gate_name(host_and_port: &str) -> &str {
    match host_and_port.rsplit_once(':') {
        Some((host, "80" | "443")) => host,
        _ => host_and_port,
    }
}

impl Hosts {
    /// Creates a deployment's gate for `HOST:PORT`, which shares its limit on concurrent requests
    /// with all other gates for that host.
    pub(super) fn gate(&self, host_and_port: &str) -> Gate {
        let host = gate_name(host_and_port);
        let mut hosts = self.0.lock();
        let known = hosts.get(host).and_then(Weak::upgrade);
        let permits = known.unwrap_or_else(|| {
            hosts.retain(|_, permits| permits.strong_count() > 0);
            let permits = Arc::new(Semaphore::new(HOST_REQUESTS_MAX));
            hosts.insert(host.to_owned(), Arc::downgrade(&permits));
            permits
        });

        let now = Instant::now();
        let rate = AdaptiveRate::new(now.into_std());
        Gate {
            host: host.to_owned(),
            permits,
            slots: Arc::new(Semaphore::new(SENDS_MAX / 2)),
            breaker: Mutex::default(),
            failure: Mutex::new((Health::Up, String::new())),
            pacing: Mutex::new(Pacing { rate, last_postponed: now }),
            // Its rate is set before its first use.
            throttle: Throttle::new(1.0),
            slow_start: SlowStart {
                permits: Arc::new(Semaphore::new(SLOW_START_REQUESTS)),
                burst: Mutex::new(Burst { start: now, last_request: now, requests: 0 }),
            },
        }
    }
}

impl SlowStart {
    /// Waits for one of the burst's initial permits, but only until it is this request's turn to
    /// join without one. Returns `None` in that case.
    async fn enter(&self) -> Option<OwnedSemaphorePermit> {
        let now = Instant::now();
        let turn = {
            let mut burst = self.burst.lock();
            if burst.requests == 0 || now - burst.last_request >= SLOW_START_AFTER_IDLE {
                *burst = Burst { start: now, last_request: now, requests: 0 };
            }
            burst.last_request = now;
            if (burst.requests as usize) < HOST_REQUESTS_MAX {
                burst.requests += 1;
            }
            burst.start + SLOW_START_STEP * burst.requests
        };
        if turn <= now {
            return None;
        }
        timeout_at(turn, Arc::clone(&self.permits).acquire_owned()).await.ok()?.ok()
    }
}

impl Gate {
    /// Whether requests to `HOST:PORT` pass this gate.
    pub(super) fn is_for(&self, host_and_port: &str) -> bool {
        self.host == gate_name(host_and_port)
    }

    pub(super) fn breaker(&self) -> MutexGuard<'_, Breaker> {
        self.breaker.lock()
    }

    /// Waits until the host has room for another request.
    pub(super) async fn enter(&self) -> Entered {
        let slow_start = self.slow_start.enter().await;
        let host = Arc::clone(&self.permits).acquire_owned().await.ok();
        Entered { _host: host, _slow_start: slow_start }
    }

    /// Returns the throttle from which a request needs a token; `None` unless the host's 429
    /// responses limit the rate.
    pub(super) fn throttle(&self) -> Option<&Arc<Throttle>> {
        self.pacing.lock().rate.limit().map(|_| &self.throttle)
    }

    /// Takes a token of the [throttle](Self::throttle), or returns `None` if no token is needed. If
    /// none is available, fails with the time that the request must wait, in milliseconds.
    /// Successive waits are one token's interval apart, so that the requests do not all return at
    /// once.
    pub(super) fn try_token(&self) -> Result<Option<Tokens>, u64> {
        let mut pacing = self.pacing.lock();
        let Some(per_second) = pacing.rate.limit() else { return Ok(None) };
        if let Some(token) = self.throttle.try_acquire(1) {
            return Ok(Some(token));
        }

        let now = Instant::now();
        let due = pacing.last_postponed.max(now) + Duration::from_secs_f64(1.0 / per_second);
        pacing.last_postponed = due.min(now + POSTPONED_MAX);
        Err(as_ms(pacing.last_postponed - now))
    }

    /// Counts a request that is being sent. Returns the generation of the adaptive rate, which must
    /// be passed to [`report`](Self::report).
    pub(super) fn begin(&self) -> Generation {
        self.pacing.lock().rate.on_request(Instant::now().into_std())
    }

    /// Updates the breaker and the adaptive rate with the outcome of a request.
    pub(super) fn report(&self, sent_in: Generation, outcome: &Outcome, now: Timestamp) {
        if outcome.health != Health::Up {
            *self.failure.lock() = (outcome.health, outcome.detail.clone());
        }
        self.breaker().report(outcome.health, now);

        let rate = &mut self.pacing.lock().rate;
        if outcome.is_rate_limited {
            rate.on_rejected(sent_in, Instant::now().into_std());
        } else if outcome.health == Health::Up {
            rate.on_accepted(sent_in, Instant::now().into_std());
        }
        if let Some(per_second) = rate.limit() {
            self.throttle.set_rate(per_second);
        }
    }

    /// Describes for operators why the breaker holds requests back.
    pub(super) fn describe_breaker(&self) -> String {
        let (health, failure) = self.failure.lock().clone();
        let host = &self.host;
        match health {
            Health::Inconclusive => format!(
                "{host} is reachable, but several requests in a row have failed: {failure}; their records may be the cause, so records are sent one at a time, untried ones first"
            ),
            Health::Busy(_) => {
                format!(
                    "{host} has requested a pause: {failure}; its records are held until it ends"
                )
            }
            Health::Up | Health::Down => {
                format!("{host} is down: {failure}; its records are held until it responds")
            }
        }
    }

    /// Describes for operators why requests are spaced, if they are.
    pub(super) fn describe_rate(&self) -> Option<String> {
        let per_second = self.pacing.lock().rate.limit()?;
        let host = &self.host;
        Some(format!("throttled to {per_second:.1}/s, because {host} has responded with 429"))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::future::join_all;

    use super::*;

    #[test]
    fn deployments_share_the_permits_of_a_host_as_long_as_one_needs_them() {
        let hosts = Hosts::default();
        let a = hosts.gate("a:80");
        let b = hosts.gate("a:443");
        let other = hosts.gate("a:81");
        assert!(Arc::ptr_eq(&a.permits, &b.permits) && !Arc::ptr_eq(&a.permits, &other.permits));
        drop((a, b));
        let _c = hosts.gate("c:80");
        assert_eq!(hosts.0.lock().len(), 2, "a:81 and c");
    }

    #[tokio::test(start_paused = true)]
    async fn a_burst_starts_with_a_few_requests_and_soon_has_all() {
        let gate = Hosts::default().gate("a:80");
        for _burst in 0..2 {
            let start = Instant::now();
            let requests = (0..HOST_REQUESTS_MAX).map(|_| async {
                let entered = gate.enter().await;
                (start.elapsed(), entered)
            });
            let entered = join_all(requests).await;
            let at_once = entered.iter().filter(|(delay, _)| delay.is_zero()).count();
            assert_eq!(at_once, SLOW_START_REQUESTS);
            assert!(start.elapsed() < Duration::from_millis(400));

            drop(entered);
            tokio::time::advance(SLOW_START_AFTER_IDLE).await;
        }
    }
}
