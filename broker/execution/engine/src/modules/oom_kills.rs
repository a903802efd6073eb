//! Reads the kernel's OOM kill counters, to detect whether the previous broker process was killed.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

/// The kernel's counts since boot.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub(crate) struct OomKills {
    /// On this machine.
    pub(crate) machine: Option<u64>,
    /// The ID and count of the process's cgroup. `None` in the root cgroup.
    pub(crate) cgroup: Option<(u64, u64)>,
}

impl OomKills {
    pub(crate) fn now() -> Self {
        Self { machine: count(Path::new("/proc/vmstat")), cgroup: cgroup_count() }
    }

    /// Whether the process that took the counts `before` may have been killed: each comparable
    /// count has grown.
    pub(crate) fn has_grown_since(&self, before: &Self) -> bool {
        let machine = self.machine.zip(before.machine).map(|(now, then)| now > then);
        // A restarted service may be in another group, which counts from 0.
        let cgroup = self.cgroup.zip(before.cgroup).filter(|(now, then)| now.0 == then.0);
        let cgroup = cgroup.map(|(now, then)| now.1 > then.1);
        let known = [machine, cgroup];
        known.contains(&Some(true)) && !known.contains(&Some(false))
    }
}

fn cgroup_count() -> Option<(u64, u64)> {
    let groups = std::fs::read_to_string("/proc/self/cgroup").ok()?;
    let group = groups.lines().find_map(|line| line.strip_prefix("0::/"))?;
    let dir = Path::new("/sys/fs/cgroup").join(group);
    Some((dir.metadata().ok()?.ino(), count(&dir.join("memory.events"))?))
}

fn count(file: &Path) -> Option<u64> {
    let text = std::fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| line.strip_prefix("oom_kill "))?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_kill_is_assumed_only_if_all_comparable_counts_have_grown() {
        let kills = |machine, cgroup| OomKills { machine, cgroup };
        let before = kills(Some(3), Some((7, 1)));
        for (now, has_grown) in [
            (before, false),
            (kills(Some(4), Some((7, 2))), true),
            // A process of another group was killed.
            (kills(Some(4), Some((7, 1))), false),
            // In a new group, only the machine's count matters.
            (kills(Some(4), Some((8, 0))), true),
            (kills(Some(3), Some((8, 5))), false),
            (kills(Some(4), None), true),
            (kills(None, Some((7, 2))), true),
            (OomKills::default(), false),
        ] {
            assert_eq!(now.has_grown_since(&before), has_grown, "{now:?}");
        }
        let now = OomKills::now();
        assert!(!now.has_grown_since(&now));
    }
}
