//! The kernel's counters of OOM kills and CPU time.

/// The counts of OOM kills since boot. Each is `None` if it is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OomKills {
    /// On this machine.
    pub machine: Option<u64>,
    /// The ID and count of the process's cgroup. `None` in the root cgroup.
    pub cgroup: Option<(u64, u64)>,
}

impl OomKills {
    /// Whether the process that took the counts `before` may have been killed: each comparable
    /// count has grown.
    #[must_use]
    pub fn has_grown_since(&self, before: &Self) -> bool {
        let machine = self.machine.zip(before.machine).map(|(now, then)| now > then);
        // A restarted service may be in another group, which counts from 0.
        let cgroup = self.cgroup.zip(before.cgroup).filter(|(now, then)| now.0 == then.0);
        let cgroup = cgroup.map(|(now, then)| now.1 > then.1);
        let known = [machine, cgroup];
        known.contains(&Some(true)) && !known.contains(&Some(false))
    }
}

/// CPU time since boot, in ticks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CpuTicks {
    pub(crate) busy: u64,
    pub(crate) all: u64,
}

impl CpuTicks {
    /// Returns the utilization of all CPUs since `earlier`, from 0 to 1.
    /// `None` if no tick has passed.
    #[must_use]
    pub fn busy_since(self, earlier: Self) -> Option<f64> {
        let all = self.all.checked_sub(earlier.all).filter(|all| *all > 0)?;
        Some(self.busy.saturating_sub(earlier.busy) as f64 / all as f64)
    }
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
    }
}
