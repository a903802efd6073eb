//! Limits how many denials are logged.

use std::num::NonZeroUsize;

use logmill_model::Timestamp;
use logmill_wire::{AuditEntry, Protocol};
use lru::LruCache;
use parking_lot::Mutex;

/// The denials that are logged per principal, protocol, operation and window.
const DENIALS_MAX: u64 = 5;

const DENIAL_WINDOW_MS: u64 = 60_000;

const DENIAL_KEYS_MAX: NonZeroUsize = NonZeroUsize::new(4096).expect("not zero");

/// A fixed-window rate limit, so that a misconfigured client cannot flood the audit log or the broker's log.
pub(crate) struct DenialLimiter(Mutex<LruCache<(String, Protocol, String), Window>>);

impl Default for DenialLimiter {
    fn default() -> Self {
        Self(Mutex::new(LruCache::new(DENIAL_KEYS_MAX)))
    }
}

impl DenialLimiter {
    /// Returns the number of denials omitted since the last logged one; None omits this one too.
    pub(crate) fn admit(&self, entry: &AuditEntry) -> Option<u64> {
        let key = (entry.principal.clone(), entry.protocol, entry.operation.clone());
        self.admit_at(key, entry.ts)
    }

    /// Like [`admit`](Self::admit), for a principal, protocol and operation.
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

#[derive(Default)]
struct Window {
    end: Timestamp,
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
