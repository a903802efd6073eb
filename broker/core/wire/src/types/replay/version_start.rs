//! Where a replay must start to cover the records that one version of a module has handled.

use logmill_model::{Timestamp, is_default};
use serde::{Deserialize, Serialize};

/// The start from which a replay covers every record that a version has handled.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct VersionStart {
    /// The version's number.
    pub version: u32,
    /// The append time of the version's oldest record, which precedes its deployment if it began
    /// with a backlog. It is the current time if the version has handled nothing.
    pub from: Timestamp,
    /// Whether the history of the version's oldest records is gone. `from` is then the earliest
    /// start that is still possible.
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_cut: bool,
}

impl VersionStart {
    /// Combines the starts that two shards have found: the earlier one, unless the other shard
    /// lacks the history for it.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        let [earlier, later] = if self.from <= other.from { [self, other] } else { [other, self] };
        if later.is_cut { later } else { earlier }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_merged_start_is_the_earliest_that_all_shards_allow() {
        let start = |from, is_cut| VersionStart { version: 1, from: Timestamp(from), is_cut };
        for (a, b, expected) in [
            (start(3, false), start(5, false), start(3, false)),
            (start(3, false), start(5, true), start(5, true)),
            (start(3, true), start(5, false), start(3, true)),
            (start(3, true), start(5, true), start(5, true)),
        ] {
            assert_eq!([a.merge(b), b.merge(a)], [expected; 2]);
        }
    }
}
