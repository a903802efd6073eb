//! Decides which shards a broker should own, from the heartbeats that it has observed. Performs no
//! I/O.
//!
//! There is no leader: each broker computes a [`Plan`] for itself from its own [`View`]. Clocks are
//! never compared. A peer is *suspect*, and later *dead*, once its heartbeat has not changed for a
//! while by the observer's clock; until it is suspect, it is *active*. Views may differ, so two
//! brokers may want the same shard. The store then fences the one that opened the log first.
//!
//! Fencing does not cover reads, so a broker *claims* a suspect peer's shard before taking it. An
//! owner stops serving reads when it sees a claim, or at the latest after [`READ_LEASE`]. The new
//! owner therefore waits that long after its claim.
//!
//! A live owner gives a shard away by a *handoff*: it names the next owner in its heartbeat, closes
//! the log and releases the shard. The handoff stays in the heartbeat until the shard has an owner.
//! A broker does so to balance the load, when an operator has *drained* it, when it shuts down, and
//! when it is [*impaired*](crate::health): running, but unable to serve the shard. A broker that
//! was recently impaired is on *probation*, and any other is *healthy*. The *takers* are the
//! brokers that may be given more shards.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use logmill_log::BrokerAddress;
use logmill_model::{Epoch, ShardId};
use serde::{Deserialize, Serialize};

use crate::health::ShardStatus;

pub(crate) mod balance;

/// The time between two heartbeats of a broker.
pub(crate) const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// How long an owner may serve reads after starting its last heartbeat.
pub(crate) const READ_LEASE: Duration = Duration::from_millis(2500);
/// The time without a heartbeat after which a peer is suspect, and its shards are claimed.
const SUSPECT_AFTER: Duration = Duration::from_millis(1700);
/// The time without a heartbeat after which a peer is dead, and its shards are taken over.
pub(crate) const DEAD_AFTER: Duration = Duration::from_millis(4000);
/// Minimum time a shard stays with its owner before it may be rebalanced.
const REBALANCE_DELAY: Duration = Duration::from_secs(10);
/// How long a broker must have had a reason to hand off a shard before it does so. Views are stale
/// for much less, so two brokers do not act on the same imbalance, and an impaired broker first
/// learns whether its peers have the same fault.
const MOVE_DELAY: Duration = Duration::from_secs(5);

/// The state that a broker publishes in its heartbeat.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Member {
    pub(crate) address: BrokerAddress,
    #[serde(default)]
    pub(crate) release: crate::release::Release,
    /// The shards whose log the broker has open, or is opening.
    pub(crate) owns: BTreeSet<ShardId>,
    /// The shards that the broker will open if their owner keeps missing heartbeats.
    pub(crate) claims: BTreeSet<ShardId>,
    /// Whether the broker is shutting down.
    pub(crate) is_leaving: bool,
    /// For each shard, the last version of its contents that the broker has published. The contents
    /// are the facts that other shards need, such as tokens and end offsets.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) contents: BTreeMap<ShardId, ContentsVersion>,
    /// The load of each shard that the broker owns or hands off: its average write rate, in KiB per
    /// second.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) loads: BTreeMap<ShardId, u64>,
    /// The ID of the next owner of each shard that the broker is handing off.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) handoffs: BTreeMap<ShardId, u32>,
    /// The shards that the broker is unable to serve at the moment, whether or not it owns them.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) impaired: BTreeSet<ShardId>,
    /// The shards that the broker is unable to serve, or was recently. The broker is healthy if
    /// there are none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(crate) probation: BTreeSet<ShardId>,
    /// The ID of a peer that did not respond when this broker last tried to reach it, although
    /// another peer did. `None` if there is no such peer.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) unreachable_peer: Option<u32>,
}

/// The version of the facts that a shard publishes to the others, such as tokens and end offsets.
/// Versions are ordered by the owner's epoch, and then by number.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) struct ContentsVersion {
    pub(crate) epoch: Epoch,
    pub(crate) number: u64,
}

/// This broker's view of a peer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Peer {
    /// The state in the peer's latest heartbeat.
    pub(crate) member: Member,
    /// When the peer's heartbeat last changed, as time since this machine's boot. It is moved
    /// forward by any time in which this broker could not observe heartbeats, so that such time
    /// does not count against the peer.
    pub(crate) changed: Duration,
}

/// What one broker knows about the cluster at one moment.
#[derive(Debug, Clone, Copy)]
pub(crate) struct View<'a> {
    /// The ID of the observing broker.
    pub(crate) id: u32,
    pub(crate) shard_count: u16,
    /// The state of the observing broker.
    pub(crate) me: &'a Member,
    /// The observer's peers by ID, including dead ones.
    pub(crate) others: &'a BTreeMap<u32, Peer>,
    /// The IDs of the brokers that an operator has drained.
    pub(crate) drained: &'a BTreeSet<u32>,
    /// The current time, since the observer's machine booted.
    pub(crate) now: Duration,
}

/// The shards that this broker should own, claim and hand off.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Plan {
    pub(crate) owns: BTreeSet<ShardId>,
    pub(crate) claims: BTreeSet<ShardId>,
    /// The shards that this broker should own because their former owners have just handed them off
    /// to it. They are a subset of `owns`.
    pub(crate) received: BTreeSet<ShardId>,
    /// The ID of the next owner of each shard that this broker should hand off.
    pub(crate) handoffs: BTreeMap<ShardId, u32>,
    /// The time since which this broker has had a reason to hand off a shard, either its load or an
    /// impairment. `None` if it has no such reason.
    pub(crate) move_wanted_since: Option<Duration>,
}

/// The published states of some brokers, by broker ID.
type Brokers<'a> = BTreeMap<u32, &'a Member>;

impl Peer {
    /// How long the peer's heartbeat has been unchanged.
    pub(crate) fn silent(&self, now: Duration) -> Duration {
        now.saturating_sub(self.changed)
    }

    pub(crate) fn is_dead(&self, now: Duration) -> bool {
        self.silent(now) >= DEAD_AFTER
    }

    pub(crate) fn is_suspect(&self, now: Duration) -> bool {
        self.silent(now) >= SUSPECT_AFTER
    }
}

impl<'a> View<'a> {
    fn shards(self) -> impl Iterator<Item = ShardId> {
        (0..self.shard_count).map(ShardId)
    }

    /// Returns this broker and the peers that satisfy `filter`.
    fn brokers(self, filter: impl Fn(&Peer) -> bool) -> Brokers<'a> {
        let peers = self.others.iter().filter(|(_, peer)| filter(peer));
        peers.map(|(id, peer)| (*id, &peer.member)).chain([(self.id, self.me)]).collect()
    }

    /// Returns the brokers that may be given more shards: the active ones of this release that are
    /// not shutting down. Drained brokers are included only if there is no other, or if only drained ones are
    /// healthy.
    fn takers(self) -> Brokers<'a> {
        let mut takers = self.brokers(|peer| !peer.is_suspect(self.now));
        // A broker of another release may have been suspended during an upgrade.
        takers.retain(|_, member| !member.is_leaving && member.release == self.me.release);
        if prefer_healthy(&takers).keys().any(|id| !self.drained.contains(id)) {
            takers.retain(|id, _| !self.drained.contains(id));
        }
        takers
    }

    /// Returns the shards that have no owner, or a dead one.
    pub(crate) fn unowned(self) -> BTreeSet<ShardId> {
        let live = self.brokers(|peer| !peer.is_dead(self.now));
        let is_owned = |shard: &ShardId| live.values().any(|member| member.owns.contains(shard));
        self.shards().filter(|shard| !is_owned(shard)).collect()
    }

    /// Whether any shard is about to get a new owner, by a handoff or a failover.
    pub(crate) fn is_changing(self) -> bool {
        let live = self.brokers(|peer| !peer.is_dead(self.now));
        let is_giving = |member: &&Member| {
            !member.handoffs.is_empty() || (member.is_leaving && !member.owns.is_empty())
        };
        let is_failing = |peer: &Peer| {
            peer.is_suspect(self.now) && !peer.is_dead(self.now) && !peer.member.owns.is_empty()
        };
        let can_take_unowned = !self.unowned().is_empty() && !self.takers().is_empty();
        live.values().any(is_giving) || self.others.values().any(is_failing) || can_take_unowned
    }

    /// Whether a healthy peer could take the shards of this broker.
    pub(crate) fn has_healthy_peer(self) -> bool {
        healthy(&self.takers()).keys().any(|id| *id != self.id)
    }

    /// Whether at least two active peers report that they cannot reach this broker. With only one,
    /// the fault may be on either side.
    pub(crate) fn is_isolated(self) -> bool {
        let active = self.brokers(|peer| !peer.is_suspect(self.now));
        active.values().filter(|member| member.unreachable_peer == Some(self.id)).count() >= 2
    }

    /// Reports whether a shard is owned by this broker, served by a peer, or not served at all.
    pub(crate) fn shard_status(self, shard: ShardId) -> ShardStatus {
        let live = self.brokers(|peer| !peer.is_dead(self.now));
        match live.iter().find(|(_, member)| member.owns.contains(&shard)) {
            Some((id, _)) if *id == self.id => ShardStatus::OwnedHere,
            Some((_, owner)) if !owner.impaired.contains(&shard) => ShardStatus::ServedElsewhere,
            _ => ShardStatus::NotServed,
        }
    }

    /// Whether an active peer owns this shard.
    pub(crate) fn has_other_owner(self, shard: ShardId) -> bool {
        let mut responsive = self.others.values().filter(|peer| !peer.is_suspect(self.now));
        responsive.any(|peer| peer.member.owns.contains(&shard))
    }

    /// Whether a peer that is not dead claims this shard, believes that it owns it, or hands it off
    /// to a broker other than the observing one.
    pub(crate) fn is_disputed(self, shard: ShardId) -> bool {
        let wants = |member: &Member| {
            member.owns.contains(&shard)
                || member.claims.contains(&shard)
                || member.handoffs.get(&shard).is_some_and(|to| *to != self.id)
        };
        self.others.values().any(|peer| !peer.is_dead(self.now) && wants(&peer.member))
    }
}

/// Returns those of the `brokers` that are not on probation for any shard.
fn healthy<'a>(brokers: &Brokers<'a>) -> Brokers<'a> {
    let mut healthy = brokers.clone();
    healthy.retain(|_, member| member.probation.is_empty());
    healthy
}

/// Returns those of the `brokers` that are not on probation, or all of them if each one is.
fn prefer_healthy<'a>(brokers: &Brokers<'a>) -> Brokers<'a> {
    let healthy = healthy(brokers);
    if healthy.is_empty() { brokers.clone() } else { healthy }
}

/// Returns the brokers to which an impaired owner may hand off `shard`: the `takers` that are not
/// on probation for it, and that can serve all their own shards.
///
/// A broker that is on probation only for other shards is the last resort. It must qualify, because
/// a shard that no broker can open puts all of them on probation, and that must not keep other
/// shards from moving.
fn rescuers<'a>(takers: &Brokers<'a>, shard: ShardId) -> Brokers<'a> {
    let mut able = takers.clone();
    able.retain(|_, member| {
        !member.probation.contains(&shard) && member.impaired.is_disjoint(&member.owns)
    });
    prefer_healthy(&able)
}

/// Computes which shards the observing broker should own, claim and hand off.
///
/// `acquired_at` has each shard that the broker may hand off now, with the time at which it
/// acquired it. `move_wanted_since` comes from the previous plan.
pub(crate) fn plan(
    view: View<'_>,
    acquired_at: &BTreeMap<ShardId, Duration>,
    move_wanted_since: Option<Duration>,
) -> Plan {
    let View { id, me, now, .. } = view;
    let active = view.brokers(|peer| !peer.is_suspect(now));
    let takers = view.takers();
    let mut plan = take_unowned(view, &active, &takers);

    // A handoff continues while its target is eligible, until the shard has another owner.
    plan.handoffs.clone_from(&me.handoffs);
    plan.handoffs.retain(|shard, to| {
        let is_taken = active.values().any(|member| member.owns.contains(shard));
        takers.contains_key(to) && (me.owns.contains(shard) || !is_taken)
    });

    let movable = me.owns.iter().copied().filter(|shard| acquired_at.contains_key(shard));
    let wanted_since = move_wanted_since.unwrap_or(now);
    let has_waited = now >= wanted_since + MOVE_DELAY;
    let can_be_rescued = |shard: &ShardId| !rescuers(&takers, *shard).is_empty();

    if !takers.contains_key(&id) {
        // This broker is drained or shutting down, so all its shards go at once.
        balance::give_away(me, movable, &prefer_healthy(&takers), &mut plan.handoffs);
    } else if me.impaired.intersection(&me.owns).any(can_be_rescued) {
        // It cannot serve some of its shards, but a peer could.
        plan.move_wanted_since = Some(wanted_since);
        if has_waited {
            for shard in movable.filter(|shard| me.impaired.contains(shard)) {
                let rescuers = rescuers(&takers, shard);
                balance::give_away(me, std::iter::once(shard), &rescuers, &mut plan.handoffs);
            }
        }
    } else if is_at_rest(view, &active, &takers)
        && let Some(next) = balance::next_move(&healthy(&takers))
        && next.from == id
    {
        // The best way to balance the load is to move one of its shards.
        plan.move_wanted_since = Some(wanted_since);
        let may_move =
            acquired_at.get(&next.shard).is_some_and(|time| now >= *time + REBALANCE_DELAY);
        if may_move && has_waited {
            plan.handoffs.insert(next.shard, next.to);
        }
    }
    plan
}

/// Whether no shard is changing its owner: no active broker has a claim or a handoff, and each
/// shard has exactly one active owner, which is a taker.
fn is_at_rest(view: View<'_>, active: &Brokers<'_>, takers: &Brokers<'_>) -> bool {
    let owners = |brokers: &Brokers<'_>, shard: &ShardId| {
        brokers.values().filter(|member| member.owns.contains(shard)).count()
    };
    active.values().all(|member| member.handoffs.is_empty() && member.claims.is_empty())
        && view.shards().all(|shard| owners(active, &shard) == 1 && owners(takers, &shard) == 1)
}

/// Computes the first part of the observing broker's plan: it keeps its shards, and takes or claims
/// its part of those that have no active owner.
///
/// A shard goes to the broker that a handoff names. The others go to the brokers with the fewest
/// shards, since different views agree on those counts more often than on loads.
fn take_unowned(view: View<'_>, active: &Brokers<'_>, takers: &Brokers<'_>) -> Plan {
    let View { id, me, others, now, .. } = view;
    let mut plan = Plan { owns: me.owns.clone(), ..Plan::default() };
    let mut counts: BTreeMap<u32, usize> =
        takers.iter().map(|(id, member)| (*id, member.owns.len())).collect();

    for shard in view.shards() {
        if active.values().any(|member| member.owns.contains(&shard)) {
            continue;
        }
        let named = active
            .values()
            .filter_map(|member| member.handoffs.get(&shard).copied())
            .find(|to| takers.contains_key(to));
        let Some(next) = named.or_else(|| next_owner(shard, takers, &counts)) else { break };
        *counts.entry(next).or_default() += 1;
        if next != id {
            continue;
        }

        // A suspect owner may still be serving reads.
        if others.values().any(|peer| peer.member.owns.contains(&shard) && !peer.is_dead(now)) {
            plan.claims.insert(shard);
            continue;
        }
        plan.owns.insert(shard);
        if named.is_some() {
            plan.received.insert(shard);
        }
    }
    plan
}

/// Chooses the next owner of a shard: among the healthiest `takers`, the one with the fewest shards
/// according to `counts`. Ties are broken by a hash of the shard and broker IDs, so that all
/// brokers choose alike.
fn next_owner(shard: ShardId, takers: &Brokers<'_>, counts: &BTreeMap<u32, usize>) -> Option<u32> {
    let hash =
        |id: u32| (u64::from(id) ^ u64::from(shard.0) << 32).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let best = takers.iter().min_by_key(|(id, member)| {
        let health = (
            member.impaired.contains(&shard),
            member.probation.contains(&shard),
            !member.probation.is_empty(),
        );
        (health, counts.get(id), hash(**id))
    });
    best.map(|(id, _)| *id)
}

#[cfg(test)]
mod tests {
    use proptest::collection::vec;
    use proptest::prelude::{ProptestConfig, proptest};

    use super::*;

    fn shards(numbers: &[u16]) -> BTreeSet<ShardId> {
        numbers.iter().copied().map(ShardId).collect()
    }

    fn seconds(seconds: f64) -> Duration {
        Duration::from_secs_f64(seconds)
    }

    /// A broker that owns `owns` of four shards and, at 100 s, was silent for `silent` seconds.
    fn seen(owns: &[u16], silent: f64) -> Peer {
        let member = Member { owns: shards(owns), ..Member::default() };
        Peer { member, changed: seconds(100.0 - silent) }
    }

    /// The plan of a broker that acquired its shards, and became overloaded, at `times`.
    fn plan_with(id: u32, all: &[Peer], drained: &[u32], times: (f64, f64)) -> Plan {
        let mut others: BTreeMap<u32, Peer> = (0..).zip(all.iter().cloned()).collect();
        let me = others.remove(&id).unwrap().member;
        let drained = drained.iter().copied().collect();
        let since = me.owns.iter().map(|shard| (*shard, seconds(times.0))).collect();
        let view = View {
            id,
            shard_count: 4,
            me: &me,
            others: &others,
            drained: &drained,
            now: seconds(100.0),
        };
        plan(view, &since, Some(seconds(times.1)))
    }

    fn plan_of(id: u32, all: &[Peer]) -> Plan {
        plan_with(id, all, &[], (100.0, 100.0))
    }

    fn handoffs(pairs: &[(u16, u32)]) -> BTreeMap<ShardId, u32> {
        pairs.iter().map(|(shard, to)| (ShardId(*shard), *to)).collect()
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
    fn a_broker_of_another_release_is_given_no_shard() {
        let mut all = [seen(&[0, 1, 2], 0.0), seen(&[], 0.5)];
        all[1].member.release.format = 1;
        let plan = plan_with(0, &all, &[], (80.0, 80.0));
        assert_eq!((plan.owns, plan.handoffs), (shards(&[0, 1, 2, 3]), handoffs(&[])));
    }

    #[test]
    fn rebalancing_is_delayed_and_never_moves_the_only_shard() {
        let moved = |all: &[Peer], times| plan_with(0, all, &[], times).handoffs;
        let all = [seen(&[0, 1, 2], 0.0), seen(&[3], 0.5)];
        assert_eq!(moved(&all, (95.0, 80.0)), handoffs(&[]));
        assert_eq!(moved(&all, (80.0, 98.0)), handoffs(&[]));
        assert_eq!(moved(&all, (80.0, 80.0)), handoffs(&[(2, 1)]));
        let (owner, idle) = (seen(&[0], 0.0).member, Member::default());
        assert_eq!(balance::next_move(&[(0, &owner), (1, &idle)].into()), None);
    }

    #[test]
    fn two_busy_shards_are_separated_although_the_counts_are_equal() {
        let mut all = [seen(&[0, 1], 0.0), seen(&[2, 3], 0.5)];
        all[0].member.loads = [(ShardId(0), 5000), (ShardId(1), 5000)].into();
        assert_eq!(plan_with(0, &all, &[], (80.0, 80.0)).handoffs, handoffs(&[(1, 1)]));
    }

    #[test]
    fn drained_broker_hands_off_everything_unless_it_is_the_last_one() {
        let plan = |all: &[Peer]| plan_with(0, all, &[0], (100.0, 100.0));
        let all = [seen(&[0, 1], 0.0), seen(&[2], 0.5), seen(&[3], 0.5)];
        assert_eq!(plan(&all).handoffs, handoffs(&[(0, 1), (1, 2)]));
        assert_eq!(plan(&[seen(&[], 0.0), seen(&[0, 1], 0.5)]), Plan::default());
        let last = plan(&[seen(&[0], 0.0), seen(&[1, 2, 3], 9.0)]);
        assert_eq!((last.owns.len(), last.handoffs.len()), (4, 0));
    }

    #[test]
    fn handoff_reaches_the_named_broker_and_excludes_all_others() {
        let mut all = [seen(&[], 0.5), seen(&[1, 2, 3], 0.5), seen(&[], 0.5), seen(&[0], 60.0)];
        all[0].member.handoffs = handoffs(&[(0, 1)]);
        assert_eq!(plan_of(1, &all).received, shards(&[0]));
        assert!(plan_of(0, &all).owns.is_empty() && plan_of(2, &all).owns.is_empty());
        // The dead broker returns, and must not renew its lease.
        let others = BTreeMap::from([(0, all[0].clone())]);
        let (drained, now) = (BTreeSet::new(), seconds(100.0));
        let view = View {
            id: 3,
            shard_count: 4,
            me: &all[3].member,
            others: &others,
            drained: &drained,
            now,
        };
        assert!(view.is_disputed(ShardId(0)));
        assert!(!View { id: 1, ..view }.is_disputed(ShardId(0)));
    }

    /// Runs a round per second. `initial` has the owner and the weight of each shard. In the first
    /// half, published weights are off by up to 10%. Views are one or two rounds old.
    fn simulate(count: usize, initial: &[(usize, u64)], noise: &[u64]) {
        const ROUNDS: usize = 600;
        let shard_count = u16::try_from(initial.len()).unwrap();
        let weight = |shard: &ShardId| initial[usize::from(shard.0)].1 * 100;
        let all: BTreeSet<_> = (0..).take(initial.len()).map(ShardId).collect();
        let mut members = vec![Member::default(); count];
        for (shard, (owner, _)) in all.iter().zip(initial) {
            members[owner % count].owns.insert(*shard);
        }
        let mut since: BTreeMap<_, _> = all.iter().map(|shard| (*shard, Duration::ZERO)).collect();
        let mut overloaded = vec![None; count];
        let mut history = vec![members.clone(); 2];
        let mut moving = None;
        let mut moves = 0;
        for round in 0..ROUNDS {
            let now = Duration::from_secs(round as u64);
            let load = |shard: &ShardId| {
                let at = (round / 10 * 13 + usize::from(shard.0)) % noise.len();
                let percent = if round < ROUNDS / 2 { noise[at] } else { 100 };
                (*shard, weight(shard) * percent / 100 - balance::IDLE_WEIGHT)
            };
            for (id, at) in (0..).zip(0..count) {
                members[at].loads = all.iter().map(load).collect();
                let lag = usize::from(noise[(round * 5 + at) % noise.len()] < 100);
                let stale = history[history.len() - 1 - lag].iter().cloned();
                let mut others: BTreeMap<u32, Peer> =
                    (0..).zip(stale.map(|member| Peer { member, changed: now })).collect();
                others.remove(&id);
                let me = members[at].clone();
                let view = View {
                    id,
                    shard_count,
                    me: &me,
                    others: &others,
                    drained: &BTreeSet::new(),
                    now,
                };
                let mut next = plan(view, &since, overloaded[at]);
                for shard in next.owns.difference(&me.owns) {
                    assert_eq!(moving.take(), Some((*shard, id)), "the named broker takes it");
                    since.insert(*shard, now);
                }
                if let Some((shard, to)) = next.handoffs.first_key_value()
                    && me.handoffs.is_empty()
                {
                    assert_eq!(moving.replace((*shard, *to)), None, "one move at a time");
                    let total = |at: usize| members[at].owns.iter().map(weight).sum::<u64>();
                    // The sum of the squared totals falls, so no assignment can recur.
                    assert!(total(*to as usize) + weight(shard) < total(at));
                    moves += 1;
                }
                next.owns.retain(|shard| !me.handoffs.contains_key(shard));
                overloaded[at] = next.move_wanted_since;
                members[at] = Member { owns: next.owns, handoffs: next.handoffs, ..me };
            }
            history.push(members.clone());
        }
        assert_eq!(moving, None);
        assert_eq!(balance::next_move(&(0..).zip(&members).collect()), None);
        assert!(moves <= 2 * initial.len(), "{moves} moves");
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(32))]

        #[test]
        fn balancing_converges_despite_noisy_loads_and_stale_views(
            count in 2..=5_usize,
            initial in vec((0..5_usize, 1..50_u64), 1..=12),
            noise in vec(90..=110_u64, 97),
        ) {
            simulate(count, &initial, &noise);
        }
    }

    #[test]
    fn a_probation_for_another_shard_does_not_keep_a_broker_from_rescuing_one() {
        let on_probation = Member { probation: [ShardId(1)].into(), ..Member::default() };
        let takers = Brokers::from([(7, &on_probation)]);
        assert_eq!(rescuers(&takers, ShardId(0)).len(), 1);
        assert!(rescuers(&takers, ShardId(1)).is_empty());
    }
}
