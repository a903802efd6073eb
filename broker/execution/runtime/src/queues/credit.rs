//! Tracks since when a consuming session has had free credit. Performs no IO.
//!
//! *Free credit* is the number of further records that a session is ready to receive. A record does
//! not expire if a consumer had free credit for it when it became readable. The lane may reach that
//! record several commits later, so the moment at which credit became free is measured in offsets,
//! and does not depend on the speed of storage.
//!
//! In this file, a *consumer* is a consuming session, and a *grant* is an amount of credit that
//! became free at one time. Each grant stores the end offset that each partition had then.

use std::collections::{BTreeMap, VecDeque};

use logmill_model::{Offset, PartitionId};

/// The number of offsets that the grants of one consumer may store together. Once there are that
/// many, and at least two grants, further credit joins the last grant, and so counts from slightly
/// earlier.
const OFFSETS_MAX: usize = 32;

/// The readable end of each partition of a queue.
pub type PartitionEnds = BTreeMap<PartitionId, Offset>;

/// The free credit of a consumer, as grants in the order in which they became free. The oldest is
/// spent first.
pub(super) struct FreeCredit(VecDeque<Grant>);

/// An amount of credit that became free at one time.
struct Grant {
    /// The ends of the partitions at that time. The credit counts for the records from these
    /// offsets on.
    since: PartitionEnds,
    records: u32,
}

impl FreeCredit {
    /// Creates the credit of a new consumer, whose first grant will count from the offsets in
    /// `since`.
    pub(super) fn new(since: PartitionEnds) -> Self {
        Self(VecDeque::from([Grant { since, records: 0 }]))
    }

    /// Sets the total free credit to this number of `records`. An increase counts for the records
    /// from the offsets in `ends` on.
    pub(super) fn set(&mut self, records: u32, ends: PartitionEnds) {
        let before: u32 = self.0.iter().map(|grant| grant.records).sum();
        if records <= before {
            return self.spend(before - records);
        }

        let is_full = self.0.len() >= 2 && self.0.len() * ends.len() >= OFFSETS_MAX;
        match self.0.back_mut() {
            Some(last) if is_full || last.records == 0 || last.since == ends => {
                last.records += records - before;
            }
            _ => self.0.push_back(Grant { since: ends, records: records - before }),
        }
    }

    fn spend(&mut self, mut records: u32) {
        while let Some(first) = self.0.front_mut() {
            if first.records > records {
                first.records -= records;
                return;
            }
            records -= first.records;
            self.0.pop_front();
        }
    }

    /// Returns how much of the credit was already free when the record at `offset` became readable,
    /// in records.
    pub(super) fn on_arrival(&self, partition: PartitionId, offset: Offset) -> usize {
        let precedes =
            |grant: &&Grant| grant.since.get(&partition).is_none_or(|end| *end <= offset);
        self.0.iter().take_while(precedes).map(|grant| grant.records as usize).sum()
    }
}

#[cfg(test)]
mod tests {
    use logmill_model::TopicId;

    use super::*;

    const PARTITION: PartitionId = PartitionId::new(TopicId(33), 0);

    fn ends(end: u32) -> PartitionEnds {
        [(PARTITION, Offset(end.into()))].into()
    }

    #[test]
    fn credit_counts_from_when_it_became_free_and_the_oldest_is_spent_first() {
        let mut credit = FreeCredit::new(ends(1));
        for (records, end, expected) in [
            (2, 1, [0, 2, 2, 2]),
            (5, 2, [0, 2, 5, 5]),
            (4, 3, [0, 1, 4, 4]),
            (2, 3, [0, 0, 2, 2]),
            (0, 3, [0, 0, 0, 0]),
            (1, 3, [0, 0, 0, 1]),
        ] {
            credit.set(records, ends(end));
            assert_eq!([0, 1, 2, 3].map(|at| credit.on_arrival(PARTITION, Offset(at))), expected);
        }
    }

    #[test]
    fn the_grants_are_bounded_and_lose_no_credit() {
        let mut credit = FreeCredit::new(ends(0));
        for records in 1..=1000 {
            credit.set(records, ends(records));
        }
        assert_eq!(credit.0.len(), OFFSETS_MAX);
        assert_eq!(credit.on_arrival(PARTITION, Offset(1000)), 1000);
    }
}
