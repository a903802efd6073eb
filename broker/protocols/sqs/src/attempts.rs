//! A cache of recent `ReceiveMessage` responses, for clients that retry a receive on a FIFO queue.
//!
//! An *attempt* is a receive with a `ReceiveRequestAttemptId`. A retry with the same ID gets the
//! same messages. After an eviction or a restart, it does not, and the messages return when their
//! visibility timeout expires.

use logmill_model::{DeploymentName, Timestamp};
use logmill_wire::LeaseId;
use lru::LruCache;

/// How long an attempt can be retried, in milliseconds: five minutes, as in SQS.
const WINDOW_MS: u64 = 5 * 60 * 1000;
/// The memory limit of the cache, in bytes.
const BYTES_MAX: usize = 16 << 20;
/// The estimated size of a cache entry without its response, in bytes. It covers the key and up to
/// ten lease IDs.
const ENTRY_BYTES: usize = 1024;

/// Identifies an attempt by its queue and its `ReceiveRequestAttemptId`.
type Key = (DeploymentName, String);

/// The result of a receive.
#[derive(Debug, Clone)]
pub(crate) struct Attempt {
    pub(crate) received_ts: Timestamp,
    /// The leases of the received messages, which a retry extends.
    pub(crate) leases: Vec<LeaseId>,
    /// The JSON body of the response.
    pub(crate) response: Vec<u8>,
}

/// The cached attempts of all queues. Beyond [`BYTES_MAX`], the oldest ones are evicted.
#[derive(Debug)]
pub(crate) struct Attempts {
    entries: LruCache<Key, Attempt>,
    /// The estimated size of all entries, in bytes.
    bytes: usize,
}

impl Default for Attempts {
    fn default() -> Self {
        Self { entries: LruCache::unbounded(), bytes: 0 }
    }
}

impl Attempts {
    /// Returns the attempt with this key, unless it was evicted or is older than [`WINDOW_MS`].
    pub(crate) fn get(&self, key: &Key, now: Timestamp) -> Option<Attempt> {
        self.entries
            .peek(key)
            .filter(|attempt| now < attempt.received_ts.plus_ms(WINDOW_MS))
            .cloned()
    }

    /// Adds or replaces an attempt, and evicts the oldest ones if the cache is then too large.
    pub(crate) fn insert(&mut self, key: Key, attempt: Attempt) {
        let size = |attempt: &Attempt| ENTRY_BYTES + attempt.response.len();
        self.bytes += size(&attempt);
        if let Some(replaced) = self.entries.put(key, attempt) {
            self.bytes -= size(&replaced);
        }

        while self.bytes > BYTES_MAX
            && let Some((_, oldest)) = self.entries.pop_lru()
        {
            self.bytes -= size(&oldest);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn attempts_are_limited_by_size_and_age() {
        let key = |id: &str| ("q.fifo".parse().unwrap(), id.to_owned());
        let mut attempts = Attempts::default();
        for id in ["a", "b", "b", "c"] {
            let response = vec![0; BYTES_MAX / 3];
            attempts.insert(
                key(id),
                Attempt { received_ts: Timestamp::ZERO, leases: Vec::new(), response },
            );
        }
        let kept = ["a", "b", "c"].map(|id| attempts.get(&key(id), Timestamp::ZERO).is_some());
        assert_eq!(kept, [false, true, true]);
        assert!(attempts.get(&key("c"), Timestamp(WINDOW_MS)).is_none());
    }
}
