//! Remembers in which partitions a consumer's connection is behind, so that its backlog drains
//! evenly.
//!
//! A fetch response has room for only a few partitions. Kafka's Java client lists its partitions in
//! a fixed order, and relies on fetch sessions, which this broker lacks, to rotate that order. So
//! the partition that was served longest ago goes first.
//!
//! The Java client also omits partitions whose records it has buffered, and has only one fetch in
//! flight. If that fetch waited for new records in the remaining, drained partitions, the backlog
//! would wait too. So such a fetch ends early.

use std::collections::{HashMap, HashSet};
use std::hash::BuildHasher as _;
use std::time::Duration;

use tokio::time::Instant;

/// The maximum number of partitions that a [`Backlog`] remembers. When it is full, it forgets them
/// all.
const PARTITIONS_MAX: usize = 3500;
/// The lower bound of the shortened wait of a fetch that omits a partition with a backlog.
const WAIT_MIN: Duration = Duration::from_millis(1);

/// A hash of a topic name and partition number. A collision affects only the order in which
/// partitions are served, and how long a fetch waits.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Key(u64);

/// The partitions in which a connection is behind, each with the time when it was last served.
#[derive(Debug, Default)]
pub(crate) struct Backlog(HashMap<Key, Instant>);

impl Backlog {
    pub(crate) fn key(&self, topic: &str, partition: i32) -> Key {
        Key(self.0.hasher().hash_one((topic, partition)))
    }

    /// When a fetch response last had records of a partition with a backlog, or `None` if the
    /// partition has no backlog. A fetch serves the partitions without a backlog first, and then
    /// the others from the oldest time to the newest.
    pub(crate) fn served_at(&self, key: Key) -> Option<Instant> {
        self.0.get(&key).copied()
    }

    /// Notes that a response has records of the partition `key`. `has_more` means that further
    /// records remain in the partition.
    pub(crate) fn record(&mut self, key: Key, has_more: bool, now: Instant) {
        self.0.remove(&key);
        if has_more {
            if self.0.len() == PARTITIONS_MAX {
                self.0.clear();
            }
            self.0.insert(key, now);
        }
    }

    /// Returns how long a fetch of the `requested` partitions may wait, or `None` if the fetch
    /// omits no partition with a backlog.
    ///
    /// The limit grows while a partition stays omitted, because it may be paused or assigned to
    /// another consumer.
    pub(crate) fn wait_max(
        &self,
        requested: impl Iterator<Item = Key>,
        now: Instant,
    ) -> Option<Duration> {
        let requested: HashSet<Key> = requested.filter(|key| self.0.contains_key(key)).collect();
        let omitted = self.0.iter().filter(|(key, _)| !requested.contains(*key));
        let served = omitted.map(|(_, served)| *served).max()?;
        Some((now.saturating_duration_since(served) / 4).max(WAIT_MIN))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_omitted_backlog_shortens_the_wait_and_less_over_time() {
        let mut backlog = Backlog::default();
        let (behind, drained) = (backlog.key("t", 0), backlog.key("t", 1));
        let now = Instant::now();
        backlog.record(behind, true, now);
        backlog.record(drained, false, now);
        assert_eq!(backlog.wait_max([behind].into_iter(), now), None);
        assert_eq!(backlog.wait_max([drained].into_iter(), now), Some(WAIT_MIN));
        let later = now + Duration::from_secs(4);
        assert_eq!(backlog.wait_max([drained].into_iter(), later), Some(Duration::from_secs(1)));
        backlog.record(behind, false, later);
        assert_eq!(backlog.wait_max([drained].into_iter(), later), None);
    }
}
