//! Remembers when consumers were last seen. Only `XINFO` shows that, so it is not stored.

use std::collections::BTreeMap;

use logmill_model::{DeploymentId, Timestamp};
use parking_lot::Mutex;

use crate::limits::IDLE_CONSUMERS_MAX;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Activity {
    /// When it last tried to read or claim entries.
    pub(crate) seen_ts: Timestamp,
    /// When it last got any.
    pub(crate) active_ts: Option<Timestamp>,
}

/// By the queue of the group, and by name.
#[derive(Default)]
pub(crate) struct Consumers(Mutex<BTreeMap<(DeploymentId, String), Activity>>);

impl Consumers {
    pub(crate) fn touch(&self, group: DeploymentId, name: &str, now: Timestamp, is_active: bool) {
        let mut all = self.0.lock();
        if all.len() >= IDLE_CONSUMERS_MAX {
            let mut times = Vec::from_iter(all.values().map(|activity| activity.seen_ts));
            let oldest_quarter = *times.select_nth_unstable(IDLE_CONSUMERS_MAX / 4).1;
            all.retain(|_, activity| activity.seen_ts > oldest_quarter);
        }
        let activity = all.entry((group, name.to_owned())).or_default();
        activity.seen_ts = now;
        activity.active_ts = is_active.then_some(now).or(activity.active_ts);
    }

    pub(crate) fn remove(&self, group: DeploymentId, name: &str) {
        self.0.lock().remove(&(group, name.to_owned()));
    }

    pub(crate) fn of(&self, group: DeploymentId) -> Vec<(String, Activity)> {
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
        let kept = consumers.of(group);
        assert!(kept.len() < IDLE_CONSUMERS_MAX);
        assert!(kept.iter().all(|(_, activity)| activity.seen_ts.0 > last / 4));
    }
}
