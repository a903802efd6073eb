//! Summaries of how long the records that other shards have forwarded were in transit.
//!
//! A forwarded record is first *committed* to a forwarding queue in its shard of origin, and later
//! *appended* to its partition. Only the latter time is stored with it. With these summaries, a
//! lane that reads the record, even after a restart, still knows which timers became due only after
//! it was first committed.

use logmill_model::{Timestamp, serialize_as_array};

/// A period in which forwarded records took about equally long to arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Delay {
    /// When the first record of the period was committed to its forwarding queue.
    since: Timestamp,
    /// The latest time at which a record of the period was appended to its partition.
    until: Timestamp,
    /// The longest time that a record of the period was in transit, in milliseconds.
    ms: u64,
}

serialize_as_array!(Delay [since, until, ms]);

impl Delay {
    /// Returns the `known` periods, extended to cover a record that was committed and appended at
    /// these times.
    ///
    /// No record is forgotten, but the result stays small. For each order of magnitude (each power
    /// of 4) of the delay, it has the newest period, and one that covers all earlier ones. So an
    /// outage does not blur the ordinary delays around it.
    pub fn add(known: &[Self], committed: Timestamp, appended: Timestamp) -> Box<[Self]> {
        let new = Self { since: committed, until: appended, ms: committed.ms_until(appended) };
        let (mut similar, mut all): (Vec<Self>, Vec<_>) =
            known.iter().partition(|old| old.ms.checked_ilog(4) == new.ms.checked_ilog(4));
        let continued = similar.pop_if(|newest| committed <= newest.until);
        all.extend(similar.into_iter().reduce(Self::union));
        all.push(continued.map_or(new, |newest| newest.union(new)));
        all.into()
    }

    /// Returns the smallest period that covers both.
    fn union(self, other: Self) -> Self {
        Self {
            since: self.since.min(other.since),
            until: self.until.max(other.until),
            ms: self.ms.max(other.ms),
        }
    }

    /// Returns the earliest time at which a record that was appended at `time` or later may have
    /// been committed in its shard of origin, according to the periods `all`.
    pub fn earliest_commit(all: &[Self], time: Timestamp) -> Timestamp {
        let later = all.iter().filter(|delay| time <= delay.until);
        later.map(|delay| time.minus_ms(delay.ms).max(delay.since)).fold(time, Timestamp::min)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_delay_is_forgotten_and_outages_hold_no_later_time() {
        let took = |at: u64| {
            if at < 5_000_000 && at.is_multiple_of(100_000) { 8000 } else { 50 + at % 151 }
        };
        let commits = (0..86_400_000).step_by(10_000);
        let add =
            |known: Box<[Delay]>, at| Delay::add(&known, Timestamp(at), Timestamp(at + took(at)));
        let delays = commits.clone().fold(Box::default(), add);
        assert_eq!(delays.len(), 6);
        for at in commits {
            let earliest = Delay::earliest_commit(&delays, Timestamp(at + took(at))).0;
            assert!(earliest <= at && (at < 5_000_000 || earliest >= at - 200), "{at}: {earliest}");
        }
    }

    #[test]
    fn a_steady_flow_is_one_period() {
        let add = |known: Box<[Delay]>, at| Delay::add(&known, Timestamp(at), Timestamp(at + 100));
        let delays = (0..10_000).step_by(50).fold(Box::default(), add);
        assert_eq!(delays.len(), 1);
        assert_eq!(Delay::earliest_commit(&delays, Timestamp(5000)), Timestamp(4900));
    }
}
