//! Shard assignment, computed from the heartbeats that one broker has observed.
//!
//! Clocks are never compared: a broker is considered dead once its heartbeat has not changed for a
//! while by the observer's clock. Views may differ, so two brokers may want the same shard. The
//! store then fences the one that opened the log first.
//!
//! Fencing does not cover reads, so a broker *claims* a shard before taking it. An owner stops
//! serving reads when it sees a claim, or at the latest after [`READ_LEASE`]. The new owner therefore
//! waits that long after its claim.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logmill_log::BrokerAddress;
use logmill_model::{Epoch, ShardId};
use serde::{Deserialize, Serialize};

/// Heartbeat interval.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long an owner may serve reads after starting its last heartbeat.
pub(crate) const READ_LEASE: Duration = Duration::from_millis(2500);
/// Time without a heartbeat after which a broker's shards are claimed.
const SUSPECT_AFTER: Duration = Duration::from_millis(1700);
/// Time without a heartbeat after which a broker's shards are taken over.
const DEAD_AFTER: Duration = Duration::from_millis(4000);
/// Minimum time a shard stays with its owner before it may be rebalanced.
const REBALANCE_DELAY: Duration = Duration::from_secs(10);

/// The state that a broker publishes in its heartbeat.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) address: BrokerAddress,
    /// The shards whose log it has open, or is opening.
    pub(crate) owns: BTreeSet<ShardId>,
    /// The shards it will open if their owner keeps missing heartbeats.
    pub(crate) claims: BTreeSet<ShardId>,
    pub(crate) is_leaving: bool,
    /// All shards known to it.
    pub(crate) shards: BTreeSet<ShardId>,
    /// The last published contents version of each of its shards.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) contents: BTreeMap<ShardId, ContentsVersion>,
}

/// Version of a shard's contents, ordered by epoch, then by number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ContentsVersion {
    pub(crate) epoch: Epoch,
    pub(crate) number: u64,
}

/// This broker's view of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Seen {
    pub(crate) member: Member,
    /// When its heartbeat last changed, by the local monotonic clock.
    pub(crate) changed: Duration,
}

/// The shards that this broker should own and claim.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) owns: BTreeSet<ShardId>,
    pub(crate) claims: BTreeSet<ShardId>,
}

impl Seen {
    fn silent(&self, now: Duration) -> Duration {
        now.saturating_sub(self.changed)
    }

    pub(crate) fn is_dead(&self, now: Duration) -> bool {
        self.silent(now) >= DEAD_AFTER
    }

    fn is_suspect(&self, now: Duration) -> bool {
        self.silent(now) >= SUSPECT_AFTER
    }
}

/// Computes the plan for broker `id`. `since` holds the time it acquired each shard.
pub(crate) fn plan(
    id: u32,
    me: &Member,
    others: &BTreeMap<u32, Seen>,
    since: &BTreeMap<ShardId, Duration>,
    now: Duration,
) -> Plan {
    let mut plan = Plan { owns: me.owns.clone(), claims: BTreeSet::new() };
    // Shard count of each broker that is eligible for more shards.
    let eligible =
        others.iter().filter(|(_, peer)| !peer.is_suspect(now) && !peer.member.is_leaving);
    let mut loads: BTreeMap<u32, usize> =
        eligible.map(|(id, peer)| (*id, peer.member.owns.len())).collect();
    if !me.is_leaving {
        loads.insert(id, me.owns.len());
    }
    for shard in me.shards.iter().copied().filter(|shard| !me.owns.contains(shard)) {
        let owners = || others.values().filter(|peer| peer.member.owns.contains(&shard));
        if owners().any(|peer| !peer.is_suspect(now)) {
            continue;
        }
        let Some(next) = next_owner(shard, &loads) else { return plan };
        *loads.entry(next).or_default() += 1;
        if next != id {
            continue;
        }
        match owners().all(|peer| peer.is_dead(now)) {
            true => plan.owns.insert(shard),
            false => plan.claims.insert(shard),
        };
    }
    // The first shard moves last because it hosts the groups.
    for shard in me.owns.iter().rev() {
        let stays =
            since.get(shard).is_none_or(|since| now.saturating_sub(*since) < REBALANCE_DELAY);
        let others = loads.iter().filter(|(other, _)| **other != id);
        let least = others.min_by_key(|(_, load)| **load).map(|(other, load)| (*other, *load));
        let mine = loads.get(&id).copied().unwrap_or_default();
        if let Some((other, load)) = least.filter(|(_, least)| mine >= least + 2)
            && !stays
            && !me.is_leaving
        {
            loads.extend([(id, mine - 1), (other, load + 1)]);
            plan.owns.remove(shard);
        }
    }
    plan
}

/// The broker with the fewest shards. Ties are broken by a hash of the shard and broker IDs.
fn next_owner(shard: ShardId, loads: &BTreeMap<u32, usize>) -> Option<u32> {
    let mixed =
        |id: u32| (u64::from(id) ^ u64::from(shard.0) << 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    loads.iter().min_by_key(|(id, load)| (**load, mixed(**id))).map(|(id, _)| *id)
}

/// Whether another broker claims a shard, or believes that it owns it.
pub(crate) fn is_disputed(shard: ShardId, others: &BTreeMap<u32, Seen>, now: Duration) -> bool {
    let wants =
        |peer: &Seen| peer.member.owns.contains(&shard) || peer.member.claims.contains(&shard);
    others.values().any(|peer| !peer.is_dead(now) && wants(peer))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shards(numbers: &[u16]) -> BTreeSet<ShardId> {
        numbers.iter().copied().map(ShardId).collect()
    }

    fn seconds(seconds: f64) -> Duration {
        Duration::from_secs_f64(seconds)
    }

    /// A broker that owns `owns` of four shards and, at 100 s, was silent for `silent` seconds.
    fn seen(owns: &[u16], silent: f64) -> Seen {
        let member =
            Member { owns: shards(owns), shards: shards(&[0, 1, 2, 3]), ..Member::default() };
        Seen { member, changed: seconds(100.0 - silent) }
    }

    fn plan_of(id: u32, all: &[Seen]) -> Plan {
        let mut others: BTreeMap<u32, Seen> = (0..).zip(all.iter().cloned()).collect();
        let me = others.remove(&id).unwrap().member;
        plan(id, &me, &others, &BTreeMap::new(), seconds(100.0))
    }

    #[test]
    fn shards_of_a_silent_broker_are_claimed_then_taken_by_one_peer() {
        for (silent, owned, claimed) in [(1.0, 0, 0), (2.0, 0, 2), (3.9, 0, 2), (4.1, 2, 0)] {
            let all = [seen(&[0, 3], silent), seen(&[1], 0.5), seen(&[2], 0.5)];
            let plans = [plan_of(1, &all), plan_of(2, &all)];
            let taken: BTreeSet<_> = plans.iter().flat_map(|plan| &plan.owns).collect();
            assert_eq!(taken.len(), 2 + owned, "after {silent} s");
            let count = plans.iter().map(|plan| plan.owns.len()).sum::<usize>();
            assert_eq!(count, taken.len(), "no shard is taken twice");
            assert_eq!(plans.iter().map(|plan| plan.claims.len()).sum::<usize>(), claimed);
        }
    }

    #[test]
    fn released_shard_is_taken_immediately_except_by_a_leaving_broker() {
        let mut all = [seen(&[], 0.5), seen(&[], 0.5)];
        all[0].member.is_leaving = true;
        assert_eq!(plan_of(0, &all), Plan::default());
        assert_eq!(plan_of(1, &all).owns, shards(&[0, 1, 2, 3]));
    }

    #[test]
    fn rebalancing_is_delayed_and_never_moves_the_only_shard() {
        let me = seen(&[0, 1, 2], 0.0).member;
        let others = BTreeMap::from([(2, seen(&[3], 0.5))]);
        let since = |at| shards(&[0, 1, 2]).into_iter().map(|shard| (shard, seconds(at))).collect();
        assert_eq!(plan(1, &me, &others, &since(95.0), seconds(100.0)).owns.len(), 3);
        assert_eq!(plan(1, &me, &others, &since(80.0), seconds(100.0)).owns, shards(&[0, 1]));
        let idle = BTreeMap::from([(2, seen(&[], 0.5))]);
        let left = plan(1, &me, &idle, &since(80.0), seconds(100.0)).owns;
        assert_eq!(left, shards(&[0, 1]), "releases no more than the peer will take");
        let me = Member { owns: shards(&[0]), shards: shards(&[0]), ..Member::default() };
        let others = BTreeMap::from([(2, seen(&[], 0.5))]);
        assert_eq!(plan(1, &me, &others, &since(80.0), seconds(100.0)).owns, shards(&[0]));
    }
}
