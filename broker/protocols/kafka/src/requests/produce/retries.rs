//! Lets a client retry the batches that it has sent after one with a retriable error. Pure.
//!
//! These batches have a sequence gap. After a timeout or a disconnection, librdkafka before 2.3 treats that as fatal
//! (<https://github.com/confluentinc/librdkafka/pull/4438>), so they get the error of the first batch instead.

use std::collections::HashMap;

use crate::error::{NOT_LEADER_OR_FOLLOWER, OUT_OF_ORDER_SEQUENCE, REQUEST_TIMED_OUT};

/// An idempotent producer has at most five requests in flight. A gap that outlasts them is real.
const FOLLOWING_MAX: u8 = 4;
const PARTITIONS_MAX: usize = 1024;

/// For each partition whose latest batches on a connection must be retried: the error, and how many more may get it.
#[derive(Default)]
pub(crate) struct Retries(HashMap<(String, i32), (i16, u8)>);

impl Retries {
    /// The error code to report for a batch, given its own. Must be called in the order of the requests.
    pub(super) fn report(&mut self, topic: &str, partition: i32, error: i16) -> i16 {
        let is_retriable = matches!(error, NOT_LEADER_OR_FOLLOWER | REQUEST_TIMED_OUT);
        if self.0.is_empty() && !is_retriable {
            return error;
        }
        let key = (topic.to_owned(), partition);
        let (error, following) = match self.0.remove(&key) {
            Some((first, left)) if error == OUT_OF_ORDER_SEQUENCE => (first, left - 1),
            _ if is_retriable => (error, FOLLOWING_MAX),
            _ => (error, 0),
        };
        if following > 0 {
            if self.0.len() >= PARTITIONS_MAX {
                self.0.clear();
            }
            self.0.insert(key, (error, following));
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
