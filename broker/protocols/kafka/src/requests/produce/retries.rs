//! Lets a client retry the batches that it has sent after one that failed with a retriable error.
//! Pure.
//!
//! Those later batches have a gap in their sequence numbers. After a timeout or a disconnection,
//! librdkafka before 2.3 treats such a gap as fatal
//! (<https://github.com/confluentinc/librdkafka/pull/4438>), so they get the error of the first
//! batch instead.

use std::collections::HashMap;

use crate::error::{NOT_LEADER_OR_FOLLOWER, OUT_OF_ORDER_SEQUENCE, REQUEST_TIMED_OUT};

/// How many batches after a failed one may get its error. An idempotent producer has at most five
/// requests in flight, so a gap that outlasts them is real.
const FOLLOWING_MAX: u8 = 4;
/// The maximum number of partitions that [`Retries`] remembers. When it is full, it forgets them
/// all.
const PARTITIONS_MAX: usize = 1024;

/// The partitions whose latest batches on a connection must be retried, by topic name and index.
#[derive(Default)]
pub(crate) struct Retries(HashMap<(String, i32), Failed>);

/// A retriable error of a batch, which the following batches of its partition may inherit.
struct Failed {
    error: i16,
    /// How many more batches may get the error. Never zero.
    following: u8,
}

impl Retries {
    /// Returns the error code to report for a batch whose own code is `error`. Must be called for
    /// all batches, in the order of their requests.
    pub(super) fn report(&mut self, topic: &str, partition: i32, error: i16) -> i16 {
        let is_retriable = matches!(error, NOT_LEADER_OR_FOLLOWER | REQUEST_TIMED_OUT);
        if self.0.is_empty() && !is_retriable {
            return error;
        }

        let key = (topic.to_owned(), partition);
        let (error, following) = match self.0.remove(&key) {
            Some(first) if error == OUT_OF_ORDER_SEQUENCE => (first.error, first.following - 1),
            _ if is_retriable => (error, FOLLOWING_MAX),
            _ => (error, 0),
        };
        if following > 0 {
            if self.0.len() >= PARTITIONS_MAX {
                self.0.clear();
            }
            self.0.insert(key, Failed { error, following });
        }
        error
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_gaps_that_directly_follow_a_retriable_error_are_retried() {
        const GAP: i16 = OUT_OF_ORDER_SEQUENCE;
        const MOVED: i16 = NOT_LEADER_OR_FOLLOWER;
        let mut retries = Retries::default();
        let mut report =
            |partition, errors: [i16; 3]| errors.map(|error| retries.report("t", partition, error));
        assert_eq!(report(0, [GAP, MOVED, GAP]), [GAP, MOVED, MOVED]);
        assert_eq!(report(1, [GAP, MOVED, 0]), [GAP, MOVED, 0]);
        assert_eq!(report(0, [GAP; 3]), [MOVED; 3]);
        for partition in [0, 1] {
            assert_eq!(report(partition, [GAP; 3]), [GAP; 3]);
        }
    }
}
