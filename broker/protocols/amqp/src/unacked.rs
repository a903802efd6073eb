//! Tracks the unacknowledged deliveries of a channel: their delivery tags, their deadlines under
//! `x-consumer-timeout`, and the channel's global prefetch count. This module performs no IO.

use std::collections::BTreeMap;
use std::time::Duration;

use logmill_model::ChunkMap;
use tokio::time::Instant;

use crate::error::{Code, Result};

/// An unacknowledged delivery.
#[derive(Clone)]
struct Entry<T> {
    delivery: T,
    /// Whether the delivery counts toward the global prefetch count. One from `basic.get` does not.
    is_counted: bool,
    /// When the delivery must be settled; `None` without a consumer timeout.
    deadline: Option<Instant>,
}

/// The unacknowledged deliveries of a channel. `T` is what is needed to settle one.
pub(crate) struct UnackedDeliveries<T> {
    /// The most recently assigned delivery tag, or 0 before the first.
    last_tag: u64,
    /// The deliveries by tag.
    deliveries: ChunkMap<u64, Entry<T>>,
    /// The timeouts of the deliveries that have one, by deadline and tag.
    timeouts: BTreeMap<(Instant, u64), Duration>,
    /// The number of deliveries that count toward the global prefetch count.
    counted: usize,
    /// The channel's global prefetch count, which limits the deliveries of all its consumers
    /// together; 0 for no limit.
    pub(crate) prefetch: u16,
}

impl<T: Clone> UnackedDeliveries<T> {
    pub(crate) fn new() -> Self {
        Self {
            last_tag: 0,
            deliveries: ChunkMap::default(),
            timeouts: BTreeMap::new(),
            counted: 0,
            prefetch: 0,
        }
    }

    /// Whether a consumer that acknowledges may get another delivery.
    pub(crate) fn has_capacity(&self) -> bool {
        self.prefetch == 0 || self.counted < usize::from(self.prefetch)
    }

    /// Assigns a tag to a delivery that needs no acknowledgment.
    pub(crate) fn next_tag(&mut self) -> u64 {
        self.last_tag += 1;
        self.last_tag
    }

    /// Assigns a tag to `delivery`, and keeps it until it is settled. `is_counted` is whether it
    /// counts toward the global prefetch count.
    pub(crate) fn add(&mut self, delivery: T, is_counted: bool) -> u64 {
        let tag = self.next_tag();
        self.counted += usize::from(is_counted);
        self.deliveries.insert(tag, Entry { delivery, is_counted, deadline: None });
        tag
    }

    /// Sets the `deadline` by which the delivery `tag` must be settled. Any earlier deadline of it
    /// must already have been removed from `timeouts`. `timeout` is the consumer timeout that the
    /// deadline derives from.
    pub(crate) fn set_deadline(&mut self, tag: u64, deadline: Instant, timeout: Duration) {
        if let Some((_, entry)) = self.deliveries.get_mut(&tag) {
            entry.deadline = Some(deadline);
            self.timeouts.insert((deadline, tag), timeout);
        }
    }

    /// Postpones each deadline by the part of a `stall` that followed its delivery. A stall is a
    /// time in which the broker has not read the connection, and this one has ended at `now`.
    pub(crate) fn postpone_deadlines(&mut self, stall: Duration, now: Instant) {
        for ((deadline, tag), timeout) in std::mem::take(&mut self.timeouts) {
            let postponed = (deadline + stall).min(now + timeout);
            self.set_deadline(tag, postponed.max(deadline), timeout);
        }
    }

    /// Returns the earliest deadline of any delivery, and the consumer timeout that it derives
    /// from.
    pub(crate) fn next_deadline(&self) -> Option<(Instant, Duration)> {
        self.timeouts.first_key_value().map(|((deadline, _), timeout)| (*deadline, *timeout))
    }

    /// Removes and returns up to `max` deliveries, oldest first.
    pub(crate) fn take_oldest(&mut self, max: usize) -> Vec<T> {
        std::iter::from_fn(|| self.take(*self.deliveries.first_key()?)).take(max).collect()
    }

    /// Removes and returns the delivery `tag`, if it is unacknowledged.
    fn take(&mut self, tag: u64) -> Option<T> {
        let Entry { delivery, is_counted, deadline } = self.deliveries.remove(&tag)?;
        self.counted -= usize::from(is_counted);
        if let Some(deadline) = deadline {
            self.timeouts.remove(&(deadline, tag));
        }
        Some(delivery)
    }

    /// Removes the delivery `tag` and passes it to `settle`. With `multiple`, first does so for all
    /// earlier ones, and tag 0 means all deliveries. Fails if the tag is unknown.
    pub(crate) fn remove(&mut self, tag: u64, multiple: bool, settle: impl FnMut(T)) -> Result<()> {
        let is_all = multiple && tag == 0;
        if !is_all && self.deliveries.get(&tag).is_none() {
            return Err(Code::PreconditionFailed.error(format!("unknown delivery tag {tag}")));
        }

        let range = if is_all {
            0..=u64::MAX
        } else if multiple {
            0..=tag
        } else {
            tag..=tag
        };
        let tags: Vec<u64> = self.deliveries.keys(range).collect();
        tags.into_iter().filter_map(|tag| self.take(tag)).for_each(settle);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn remove(unacked: &mut UnackedDeliveries<char>, tag: u64, multiple: bool) -> Option<String> {
        let mut removed = String::new();
        unacked.remove(tag, multiple, |name| removed.push(name)).ok()?;
        Some(removed)
    }

    #[test]
    fn a_tag_is_settled_once() {
        let mut unacked = UnackedDeliveries::new();
        let tags: Vec<u64> = "abcde".chars().map(|name| unacked.add(name, true)).collect();
        assert_eq!(tags, [1, 2, 3, 4, 5]);
        assert_eq!(remove(&mut unacked, 2, false).as_deref(), Some("b"));
        for (tag, multiple) in [(2, false), (2, true), (0, false), (6, true)] {
            assert_eq!(remove(&mut unacked, tag, multiple), None);
        }
        assert_eq!(remove(&mut unacked, 3, true).as_deref(), Some("ac"));
        assert_eq!(remove(&mut unacked, 0, true).as_deref(), Some("de"));
        assert_eq!(remove(&mut unacked, 0, true).as_deref(), Some(""));
    }

    #[test]
    fn only_counted_deliveries_use_the_prefetch() {
        let mut unacked = UnackedDeliveries::new();
        unacked.prefetch = 1;
        unacked.add('a', false);
        assert!(unacked.has_capacity());
        let tag = unacked.add('b', true);
        assert!(!unacked.has_capacity());
        remove(&mut unacked, tag, false).unwrap();
        assert!(unacked.has_capacity());
    }

    #[test]
    fn the_next_deadline_is_the_earliest_of_the_unsettled_deliveries() {
        let now = Instant::now();
        let after = |seconds| (now + Duration::from_secs(seconds), Duration::from_secs(seconds));
        let mut unacked = UnackedDeliveries::new();
        unacked.add('a', true);
        for (name, (deadline, timeout)) in [('b', after(9)), ('c', after(5))] {
            let tag = unacked.add(name, true);
            unacked.set_deadline(tag, deadline, timeout);
        }
        assert_eq!(unacked.next_deadline(), Some(after(5)));
        remove(&mut unacked, 3, false).unwrap();
        assert_eq!(unacked.next_deadline(), Some(after(9)));
        assert_eq!(unacked.take_oldest(9), ['a', 'b']);
        assert_eq!(unacked.next_deadline(), None);
    }

    #[test]
    fn a_stall_does_not_count_toward_a_timeout() {
        let start = Instant::now();
        let at = |seconds: u64| start + Duration::from_secs(seconds);
        let timeout = Duration::from_secs(5);
        // The stall lasts from second 2 to second 22.
        for (sent, expected) in [(0, 25), (10, 27), (23, 28)] {
            let mut unacked = UnackedDeliveries::new();
            let tag = unacked.add('a', true);
            unacked.set_deadline(tag, at(sent) + timeout, timeout);
            unacked.postpone_deadlines(Duration::from_secs(20), at(22));
            assert_eq!(unacked.next_deadline(), Some((at(expected), timeout)), "{sent}");
            remove(&mut unacked, tag, false).unwrap();
            assert_eq!(unacked.next_deadline(), None);
        }
    }
}
