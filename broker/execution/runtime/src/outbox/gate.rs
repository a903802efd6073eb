//! Limits traffic to a host: caps concurrent requests across the broker, and blocks deployments
//! whose [breaker](super::breaker) is open.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use logmill_model::Timestamp;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Semaphore;

use super::breaker::{Breaker, Health};
use super::outcome::Outcome;
use crate::limits::{HOST_REQUESTS_MAX, SENDS_MAX};

/// The permits of each host that a running deployment sends to.
#[derive(Default)]
pub(super) struct Hosts(Mutex<HashMap<String, Weak<Semaphore>>>);

/// Admission control for one deployment's requests to one host.
pub(super) struct Gate {
    /// `HOST:PORT`.
    host: String,
    pub(super) permits: Arc<Semaphore>,
    /// Limits this host's in-flight records, so it cannot starve the lane's other hosts.
    pub(super) slots: Semaphore,
    breaker: Mutex<Breaker>,
    /// What the last failed request shows about the host, and why it failed.
    failure: Mutex<(Health, String)>,
}

impl Hosts {
    /// Creates a gate for `HOST:PORT`.
    pub(super) fn gate(&self, host: &str) -> Gate {
        let mut hosts = self.0.lock();
        let known = hosts.get(host).and_then(Weak::upgrade);
        let permits = known.unwrap_or_else(|| {
            hosts.retain(|_, permits| permits.strong_count() > 0);
            let permits = Arc::new(Semaphore::new(HOST_REQUESTS_MAX));
            hosts.insert(host.to_owned(), Arc::downgrade(&permits));
            permits
        });
        Gate {
            host: host.to_owned(),
            permits,
            slots: Semaphore::new(SENDS_MAX / 2),
            breaker: Mutex::default(),
            failure: Mutex::new((Health::Up, String::new())),
        }
    }
}

impl Gate {
    pub(super) fn breaker(&self) -> MutexGuard<'_, Breaker> {
        self.breaker.lock()
    }

    /// Records the result of a request that the breaker admitted.
    pub(super) fn report(&self, outcome: &Outcome, now: Timestamp) {
        if outcome.health != Health::Up {
            *self.failure.lock() = (outcome.health, outcome.detail.clone());
        }
        self.breaker().report(outcome.health, now);
    }

    /// Describes for operators why requests are held back.
    pub(super) fn describe(&self) -> String {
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
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deployments_share_the_permits_of_a_host_as_long_as_one_needs_them() {
        let hosts = Hosts::default();
        let a = hosts.gate("a:80");
        let b = hosts.gate("a:80");
        let other = hosts.gate("a:81");
        assert!(Arc::ptr_eq(&a.permits, &b.permits) && !Arc::ptr_eq(&a.permits, &other.permits));
        drop((a, b));
        let _c = hosts.gate("c:80");
        assert_eq!(hosts.0.lock().len(), 2, "a:81 and c:80");
    }
}
