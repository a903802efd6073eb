//! How long forwarded records were in transit. Pure.
//!
//! A record's append time is that of its arrival. With these summaries, a lane that reads it later, even after a
//! restart, still knows which timers were due only after its first commit.

use logmill_model::{Timestamp, serialize_as_array};

/// A period in which records took about equally long to arrive.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Delay {
    /// When the first of them was committed to its forwarding queue.
    since: Timestamp,
    /// None was appended later.
    until: Timestamp,
    /// None took longer, in milliseconds.
    ms: u64,
}

serialize_as_array!(Delay [since, until, ms]);

impl Delay {
    /// Adds a record to the `known` delays. Nothing is forgotten: for each order of magnitude, these have the newest
    /// period, and one that covers all earlier ones. So an outage does not blur the ordinary delays around it.
    pub fn add(known: &[Self], committed: Timestamp, appended: Timestamp) -> Box<[Self]> {
        let new = Self { since: committed, until: appended, ms: committed.ms_until(appended) };
        let (mut similar, mut all): (Vec<Self>, Vec<_>) =
            known.iter().partition(|old| old.ms.checked_ilog(4) == new.ms.checked_ilog(4));
        let continued = similar.pop_if(|newest| committed <= newest.until);
        all.extend(similar.into_iter().reduce(Self::union));
        all.push(continued.map_or(new, |newest| newest.union(new)));
        all.into()
    }

    fn union(self, other: Self) -> Self {
        Self {
            since: self.since.min(other.since),
            until: self.until.max(other.until),
            ms: self.ms.max(other.ms),
        }
    }

    /// The earliest time at which a record that was appended at `time` or later may have been committed.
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
