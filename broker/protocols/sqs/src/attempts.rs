//! Recent `ReceiveMessage` responses by `ReceiveRequestAttemptId`, for clients that retry a receive on a
//! FIFO queue. After an eviction or a restart, the messages return when their visibility timeout expires.

use logmill_model::{DeploymentName, Timestamp};
use logmill_wire::LeaseId;
use lru::LruCache;

/// How long SQS remembers an attempt.
const WINDOW_MS: u64 = 5 * 60 * 1000;
/// The memory for all attempts.
const BYTES_MAX: usize = 16 << 20;
/// The memory for an attempt's key and up to ten leases.
const ENTRY_BYTES: usize = 1024;

/// A queue and an attempt id.
type Key = (DeploymentName, String);

/// The result of a receive.
#[derive(Debug, Clone)]
pub(crate) struct Attempt {
    pub(crate) received_ts: Timestamp,
    pub(crate) leases: Vec<LeaseId>,
    pub(crate) response: Vec<u8>,
}

#[derive(Debug)]
pub(crate) struct Attempts {
    entries: LruCache<Key, Attempt>,
    bytes: usize,
}

impl Default for Attempts {
    fn default() -> Self {
        Self { entries: LruCache::unbounded(), bytes: 0 }
    }
}

impl Attempts {
    pub(crate) fn get(&self, key: &Key, now: Timestamp) -> Option<Attempt> {
        self.entries
            .peek(key)
            .filter(|attempt| now < attempt.received_ts.plus_ms(WINDOW_MS))
            .cloned()
    }

    pub(crate) fn insert(&mut self, key: Key, attempt: Attempt) {
        let size = |attempt: &Attempt| ENTRY_BYTES + attempt.response.len();
        self.bytes += size(&attempt);
        self.bytes -= self.entries.put(key, attempt).as_ref().map_or(0, size);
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
