//! Detects producers that partition keys differently, which would give a key state in two lanes.
//!
//! Each key rules out the partitioners that would have sent it to another lane. While one remains, all
//! keys so far agree with it, so none is in two lanes. A key that rules out the last one is *misplaced*.

use std::sync::atomic::{AtomicU8, Ordering};

use logmill_model::Partitioner;

/// The partitioners that a deployment's keys have ruled out, as a bit for each.
#[derive(Debug)]
pub struct Partitioners {
    lanes: u32,
    excluded: AtomicU8,
}

/// A key in a lane that contradicts the earlier keys of its deployment.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.describe())]
pub struct MisplacedKey {
    /// A partitioner that agrees with the earlier keys.
    expected: Option<Partitioner>,
    /// A partitioner that agrees with this key.
    found: Option<Partitioner>,
}

impl Partitioners {
    pub fn new(lanes: u32, excluded: u8) -> Self {
        Self { lanes, excluded: AtomicU8::new(excluded) }
    }

    /// See [`StreamProgress::excluded_partitioners`](logmill_state::internal::StreamProgress).
    pub(crate) fn excluded(&self) -> u8 {
        self.excluded.load(Ordering::Relaxed)
    }

    /// Adds what other lanes have ruled out. If that contradicts this, the other lanes win only if they
    /// `take_precedence`; the keys of the losers are misplaced from then on.
    pub(crate) fn merge(&self, other: u8, take_precedence: bool) {
        let merge =
            |own: u8| match Partitioner::ALL.into_iter().any(|one| (own | other) & bit(one) == 0) {
                true => Some(own | other),
                false => take_precedence.then_some(other),
            };
        // An error means that it is unchanged.
        let _ = self.excluded.fetch_update(Ordering::Relaxed, Ordering::Relaxed, merge);
    }

    /// Checks a key of a source's partition, and learns from it unless it is misplaced.
    pub fn check(&self, key: &[u8], partition: u32) -> Result<(), MisplacedKey> {
        let fits = |partitioner: &Partitioner| {
            partitioner.partition(key, self.lanes) == partition % self.lanes
        };
        let mut excluded = self.excluded();
        loop {
            let remaining =
                || Partitioner::ALL.into_iter().filter(move |one| excluded & bit(*one) == 0);
            let after =
                remaining().filter(|one| !fits(one)).fold(excluded, |all, one| all | bit(one));
            if remaining().all(|one| after & bit(one) != 0) {
                let expected = remaining().next().filter(|_| excluded != 0);
                return Err(MisplacedKey {
                    expected,
                    found: Partitioner::ALL.into_iter().find(fits),
                });
            }
            if after == excluded {
                return Ok(());
            }
            match self.excluded.compare_exchange(
                excluded,
                after,
                Ordering::Relaxed,
                Ordering::Relaxed,
            ) {
                Ok(_) => return Ok(()),
                // Another lane has ruled one out, which can happen only once for each.
                Err(current) => excluded = current,
            }
        }
    }
}

fn bit(partitioner: Partitioner) -> u8 {
    1 << partitioner as u8
}

impl MisplacedKey {
    fn describe(&self) -> String {
        let found = self
            .found
            .map_or_else(|| "by no known hash".to_owned(), |hash| format!("as by {hash}"));
        let Some(expected) = self.expected else {
            return format!("its key is partitioned {found}; let its producer partition by key");
        };
        let setting = match expected {
            Partitioner::Murmur2 => "murmur2_random",
            Partitioner::Crc32 => "consistent_random",
            Partitioner::Fnv1a => "fnv1a_random",
        };
        format!(
            "its key is partitioned {found}, but earlier keys by {expected}, so it may have state in another lane; let all producers partition by {expected} (in librdkafka: partitioner={setting})"
        )
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_one_partitioner_is_accepted_and_a_second_is_detected() {
        let keys = || (0..1000_u32).map(|key| key.to_string().into_bytes());
        for first in Partitioner::ALL {
            let partitioners = Partitioners::new(4, 0);
            for key in keys() {
                // A topic may have any multiple of the lanes.
                assert_eq!(partitioners.check(&key, first.partition(&key, 12)), Ok(()));
            }
            for second in Partitioner::ALL.into_iter().filter(|second| *second != first) {
                for key in keys() {
                    let partition = second.partition(&key, 4);
                    let checked = partitioners.check(&key, partition);
                    assert_eq!(checked.is_ok(), partition == first.partition(&key, 4));
                    assert!(checked.err().is_none_or(|error| error.expected == Some(first)));
                }
            }
        }
    }
}
