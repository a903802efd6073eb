//! Limits how many denied requests are logged, so that a misconfigured client cannot flood the
//! audit log or the broker's log.

use std::num::NonZeroUsize;

use logmill_model::Timestamp;
use logmill_wire::{AuditEntry, Protocol};
use lru::LruCache;
use parking_lot::Mutex;

/// The most denials that are logged in one window for the same principal, protocol and operation.
const DENIALS_MAX: u64 = 5;

/// The length of a rate-limiting window, in milliseconds.
const DENIAL_WINDOW_MS: u64 = 60_000;

/// The most combinations of principal, protocol and operation that are tracked. The least recently
/// used one is evicted.
const DENIAL_KEYS_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

/// A fixed-window rate limit on logged denials, for each principal, protocol and operation.
pub(crate) struct DenialLimiter(Mutex<LruCache<(String, Protocol, String), Window>>);

impl Default for DenialLimiter {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(DENIAL_KEYS_MAX)))
    }
}

impl DenialLimiter {
    /// Counts the denial in an audit entry. Returns `None` if it must not be logged, and otherwise
    /// the number of similar denials that were omitted since the last logged one.
    pub(crate) fn admit(&self, entry: &AuditEntry) -> Option<u64> {
        let key = (entry.principal.clone(), entry.protocol, entry.operation.clone());
        self.admit_at(key, entry.ts)
    }

    /// Like [`admit`](Self::admit), for a denial at the time `now` whose `key` is its principal,
    /// protocol and operation.
    pub(crate) fn admit_at(&self, key: (String, Protocol, String), now: Timestamp) -> Option<u64> {
        let mut windows = self.0.lock();
        let window = windows.get_or_insert_mut(key, Window::default);
        if now >= window.end {
            let next = Window { end: now.plus_ms(DENIAL_WINDOW_MS), denials: 1 };
            return Some(std::mem::replace(window, next).denials.saturating_sub(DENIALS_MAX));
        }
        window.denials += 1;
        (window.denials <= DENIALS_MAX).then_some(0)
    }
}

/// The current window of one principal, protocol and operation.
#[derive(Default)]
struct Window {
    end: Timestamp,
    /// The number of denials in the window, including the omitted ones.
    denials: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn omitted_denials_are_counted_in_the_next_window() {
        let limiter = DenialLimiter::default();
        let admit = |principal: &str, ts: u64| {
            let entry = serde_json::json!({"ts": ts, "principal": principal, "protocol": "quic",
                "address": "", "operation": "fetch", "resource": "", "result": ""});
            limiter.admit(&serde_json::from_value(entry).unwrap())
        };
        assert_eq!((0..8).filter_map(|ts| admit("a", ts)).count(), 5);
        assert_eq!(admit("b", 9), Some(0));
        assert_eq!(admit("a", DENIAL_WINDOW_MS), Some(3));
    }
}
