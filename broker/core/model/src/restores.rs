//! What a log knows about the backups from which it was restored.
//!
//! The original log went on after its backup, and its work may have had effects that the restored
//! log knows nothing of. So a restored log is *held*: it runs nothing until an operator *releases*
//! it. Afterwards, it remembers each *gap* between a backup and its release.

use serde::{Deserialize, Serialize};

use crate::Timestamp;

/// The number of gaps beyond which the oldest two are merged.
const GAPS_MAX: usize = 16;

/// The restores in the history of a log. Each shard stores this as a JSON object next to its log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Restores {
    /// The time of the backup, while the log is held.
    pub held: Option<Timestamp>,
    /// Oldest first.
    gaps: Vec<Gap>,
}

/// A time in which another copy of the log may have worked.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
struct Gap {
    backup_ts: Timestamp,
    released_ts: Timestamp,
}

impl Restores {
    /// The name of the object. A log that was never restored has none.
    pub const OBJECT: &str = "backups/restores.json";

    /// Returns the restores of a copy that is restored from this log's backup of this time.
    #[must_use]
    pub fn restored(&self, backup_ts: Timestamp) -> Self {
        Self { held: self.held.or(Some(backup_ts)), gaps: self.gaps.clone() }
    }

    /// Returns these restores after a release at `now`. If the original `was_idle` since its backup,
    /// there is no gap.
    #[must_use]
    pub fn released(&self, now: Timestamp, was_idle: bool) -> Self {
        let gap =
            self.held.filter(|_| !was_idle).map(|backup_ts| Gap { backup_ts, released_ts: now });
        let mut gaps = Vec::from_iter(self.gaps.iter().copied().chain(gap));
        if gaps.len() > GAPS_MAX {
            gaps[0].backup_ts = gaps.remove(0).backup_ts;
        }
        Self { held: None, gaps }
    }

    /// Returns the earliest time at which another copy of the log may have done work that has been
    /// possible since `earliest`; `None` if none can have.
    pub fn first_chance(&self, earliest: Timestamp) -> Option<Timestamp> {
        let gap = self.gaps.iter().find(|gap| earliest < gap.released_ts)?;
        Some(gap.backup_ts.max(earliest))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn after(restores: &Restores, backup: u64, release: u64) -> Restores {
        restores.restored(Timestamp(backup)).released(Timestamp(release), false)
    }

    #[test]
    fn the_original_may_have_done_work_from_its_backup_until_the_release() {
        let restores = after(&after(&Restores::default(), 10, 20), 30, 40);
        for (earliest, expected) in [(0, Some(10)), (15, Some(15)), (20, Some(30)), (40, None)] {
            assert_eq!(restores.first_chance(Timestamp(earliest)), expected.map(Timestamp));
        }
        let idle = Restores::default().restored(Timestamp(10)).released(Timestamp(20), true);
        assert_eq!(idle, Restores::default());
    }

    #[test]
    fn neither_a_backup_of_a_held_log_nor_many_restores_hide_the_first_gap() {
        let held = Restores::default().restored(Timestamp(10));
        let mut restores = after(&held, 15, 20);
        for backup in 21..100 {
            restores = after(&restores, backup, backup + 1);
        }
        assert_eq!(restores.gaps.len(), GAPS_MAX);
        assert_eq!(restores.first_chance(Timestamp::ZERO), Some(Timestamp(10)));
    }
}
