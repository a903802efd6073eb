//! Remembers when the consumers of Redis consumer groups were last seen. Only `XINFO` and the reply
//! to `XGROUP CREATECONSUMER` depend on that, so it is kept in memory and not stored.

use std::collections::BTreeMap;

use logmill_model::{DeploymentId, Timestamp};
use parking_lot::Mutex;

use crate::limits::IDLE_CONSUMERS_MAX;

/// When a consumer last used its group.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Activity {
    /// When the consumer last tried to read or claim entries.
    pub(crate) seen_ts: Timestamp,
    /// When the consumer last got any entries; `None` if it has not since it was first seen.
    pub(crate) active_ts: Option<Timestamp>,
}

/// The activity of all consumers, by the ID of their group's queue and by their name.
#[derive(Default)]
pub(crate) struct Consumers(Mutex<BTreeMap<(DeploymentId, String), Activity>>);

impl Consumers {
    /// Records that the consumer `name` of `group` was seen at `now`, and has got entries if
    /// `is_active`. If [`IDLE_CONSUMERS_MAX`] are remembered, this first forgets the quarter that
    /// was seen least recently.
    pub(crate) fn touch(&self, group: DeploymentId, name: &str, now: Timestamp, is_active: bool) {
        let mut all = self.0.lock();
        if all.len() >= IDLE_CONSUMERS_MAX {
            let mut times = Vec::from_iter(all.values().map(|activity| activity.seen_ts));
            let (_, cutoff, _) = times.select_nth_unstable(IDLE_CONSUMERS_MAX / 4);
            all.retain(|_, activity| activity.seen_ts > *cutoff);
        }

        let activity = all.entry((group, name.to_owned())).or_default();
        activity.seen_ts = now;
        if is_active {
            activity.active_ts = Some(now);
        }
    }

    pub(crate) fn remove(&self, group: DeploymentId, name: &str) {
        self.0.lock().remove(&(group, name.to_owned()));
    }

    /// Returns the name and the activity of each remembered consumer of `group`.
    pub(crate) fn in_group(&self, group: DeploymentId) -> Vec<(String, Activity)> {
        let all = self.0.lock();
        let own = all.range((group, String::new())..).take_while(|((id, _), _)| *id == group);
        own.map(|((_, name), activity)| (name.clone(), *activity)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_least_recently_seen_consumers_are_forgotten() {
        let (consumers, group) = (Consumers::default(), DeploymentId(1));
        let last = IDLE_CONSUMERS_MAX as u64;
        for number in 0..=last {
            consumers.touch(group, &number.to_string(), Timestamp(number), false);
        }
        let kept = consumers.in_group(group);
        assert!(kept.len() < IDLE_CONSUMERS_MAX);
        assert!(kept.iter().all(|(_, activity)| activity.seen_ts.0 > last / 4));
    }
}
