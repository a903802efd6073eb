//! The kernel's counters of OOM kills and CPU time.

/// The number of processes that the kernel has killed for lack of memory (OOM kills). Each count is
/// `None` if it is unknown.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub struct OomKills {
    /// The number of OOM kills on this machine since it booted.
    pub machine: Option<u64>,
    /// The ID of this process's cgroup, and the number of OOM kills in it. `None` in the root
    /// cgroup.
    pub cgroup: Option<(u64, u64)>,
}

impl OomKills {
    /// Whether an OOM kill may have ended the process that read the counts `before`. That is so if
    /// at least one count is comparable, and all comparable counts have grown.
    #[must_use]
    pub fn has_grown_since(&self, before: &Self) -> bool {
        let machine_has_grown = self.machine.zip(before.machine).map(|(now, then)| now > then);
        let cgroup_has_grown = match (self.cgroup, before.cgroup) {
            // A restarted service may be in another group, which counts from 0.
            (Some((id, now)), Some((earlier_id, then))) if id == earlier_id => Some(now > then),
            _ => None,
        };
        let has_grown = [machine_has_grown, cgroup_has_grown];
        has_grown.contains(&Some(true)) && !has_grown.contains(&Some(false))
    }
}

/// The time of all CPUs since boot, in the kernel's clock ticks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct CpuTicks {
    /// The ticks in which a CPU was neither idle nor waiting for I/O.
    pub(crate) busy: u64,
    /// All ticks, busy or not.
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
