//! Detects producers that partition keys differently, which would give a key state in two lanes.
//!
//! A *partitioner* is a hash function by which a Kafka client chooses a key's partition. Each key
//! rules out the partitioners that would have sent it to another lane. While one partitioner
//! remains, all keys so far agree with it, so none is in two lanes. A key that would rule out the
//! last one is *misplaced*.

use std::sync::atomic::{AtomicU8, Ordering};

use logmill_model::Partitioner;

/// The partitioners that the keys of a deployment have ruled out.
#[derive(Debug)]
pub struct Partitioners {
    /// The number of the deployment's lanes.
    lanes: u32,
    /// One bit for each partitioner that is ruled out.
    excluded: AtomicU8,
}

/// Whose set of ruled-out partitioners is kept, this shard's or the other one's, if the two sets
/// together would rule out all partitioners.
#[derive(Clone, Copy)]
pub(crate) enum Precedence {
    Own,
    Other,
}

/// The error for a key whose lane contradicts the partitioning of the deployment's earlier keys.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{}", self.describe())]
pub struct MisplacedKey {
    /// A partitioner that agrees with the earlier keys; `None` if they have not ruled out any.
    expected: Option<Partitioner>,
    /// A partitioner that agrees with this key; `None` if no known one does.
    found: Option<Partitioner>,
}

impl Partitioners {
    pub fn new(lanes: u32, excluded: u8) -> Self {
        Self { lanes, excluded: AtomicU8::new(excluded) }
    }

    /// Returns the partitioners that are ruled out, as one bit for each. A lane stores this in its
    /// cursor.
    pub(crate) fn excluded(&self) -> u8 {
        self.excluded.load(Ordering::Relaxed)
    }

    /// Adds the partitioners that `other` shards have ruled out. If none would remain, `precedence`
    /// decides which side is kept. The keys of the other side are misplaced from then on.
    pub(crate) fn merge(&self, other: u8, precedence: Precedence) {
        let merge = |own: u8| {
            let both = own | other;
            if Partitioner::ALL.into_iter().any(|partitioner| both & bit(partitioner) == 0) {
                return Some(both);
            }
            match precedence {
                Precedence::Own => None,
                Precedence::Other => Some(other),
            }
        };
        // An error means that the value is unchanged.
        let _ = self.excluded.fetch_update(Ordering::Relaxed, Ordering::Relaxed, merge);
    }

    /// Checks a key that was found in this `partition` of a source, and rules out the partitioners
    /// that disagree with it.
    ///
    /// # Errors
    /// Fails, and rules out nothing, if no partitioner would remain.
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
                let expected = if excluded == 0 { None } else { remaining().next() };
                let found = Partitioner::ALL.into_iter().find(fits);
                return Err(MisplacedKey { expected, found });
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
                // Another lane has ruled out a partitioner, which can happen only once for each.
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
        let found = match self.found {
            Some(hash) => format!("as by {hash}"),
            None => "by no known hash".to_owned(),
        };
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
