//! The membership state of one broker: its view of its peers, and the shards that it owns or
//! claims.
//!
//! In each heartbeat *round*, the broker publishes its own state and polls its peers. A *claim*
//! announces that it will take over the shard of a peer that misses heartbeats. The *read lease* is
//! an owner's right to serve reads, which each round renews. A *handoff* passes a shard to another
//! live broker. A shard's *contents* are the facts that it publishes to the others, such as tokens
//! and end offsets.
//!
//! A *symptom* is a sign of a fault of this broker, such as a slow round. A *drained* broker is one
//! that an operator has told to hand off its shards. A *retired* broker has been gone for so long
//! that its peers have removed its heartbeat object. A shard's *load* is its write rate.
//!
//! All times are durations since this machine booted. CSN stands for commit sequence number.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use futures_util::TryStreamExt as _;
use futures_util::future::join_all;
use logmill_log::Impairment;
use logmill_model::internal::ShardContents;
use logmill_model::{Csn, ShardId};
use object_store::ObjectMeta;
use tokio::time::Instant;

use super::{DIRECTORY, Heartbeat, PolledHeartbeat, PolledHeartbeats, TIMELY_ROUND, decode_name};
use crate::assignment::balance::Meter;
use crate::assignment::{
    ContentsVersion, HEARTBEAT_INTERVAL, Member, Peer, Plan, READ_LEASE, View,
};
use crate::bucket::{Bucket, read};
use crate::health::{Health, Scope};
use crate::ownership::Ownership;

/// The time between measurements of the shards' loads. Each published change costs every peer a
/// read.
const MEASURE_EVERY: Duration = Duration::from_secs(10);
/// The factor by which a broker waits longer before it considers a peer dead, while it has symptoms
/// of a fault itself.
const UNSTEADY_PATIENCE: u32 = 3;

#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) shard_count: u16,
    /// The state that this broker publishes in its heartbeat.
    pub(super) me: Member,
    /// The revision of the state that this broker publishes, which is incremented whenever that
    /// state changes.
    pub(super) revision: u64,
    /// The peers by broker ID, including dead ones whose heartbeat object still exists.
    pub(super) others: BTreeMap<u32, Peer>,
    /// The metadata of each peer's heartbeat object, as last listed.
    pub(super) objects: BTreeMap<u32, ObjectMeta>,
    /// The shards that this broker owns or claims.
    pub(super) shards: BTreeMap<ShardId, LocalShard>,
    /// The newest CSN of each shard, as of when this broker or a retired one last owned it.
    pub(super) newest: BTreeMap<ShardId, u64>,
    /// The version of the newest contents that this broker has of each shard.
    pub(super) versions: BTreeMap<ShardId, ContentsVersion>,
    /// The contents of owned shards that are not yet written to the store.
    pub(super) unpublished: BTreeMap<ShardId, ShardContents>,
    /// The time from which the contents of each shard may be written again.
    pub(super) next_contents_writes: BTreeMap<ShardId, Instant>,
    /// When the last successful round began.
    pub(super) last_heartbeat: Duration,
    /// When the heartbeats of the peers were last observed.
    pub(super) observed_at: Duration,
    pub(super) health: Health,
    /// The IDs of the brokers that an operator has drained.
    pub(super) drained: BTreeSet<u32>,
    /// The ID of each retired broker, with the hash of the access token that it created, which
    /// stays valid.
    pub(super) retired: BTreeSet<(u32, String)>,
    /// When the loads of the shards were last measured.
    pub(super) measured: Duration,
    /// The time since which this broker has had a reason to hand off a shard: its load, or a fault
    /// that keeps it from serving the shard. `None` if it has no such reason.
    pub(super) move_wanted_since: Option<Duration>,
}

/// A shard that this broker owns or claims.
#[derive(Debug)]
pub(super) struct LocalShard {
    /// The shard's read lease, which is shared with its log.
    pub(super) ownership: Arc<Ownership>,
    /// When this broker decided to own the shard; `None` while it only claims it.
    pub(super) since: Option<Duration>,
    /// When a heartbeat first published the claim or the ownership; `None` until then.
    pub(super) published_at: Option<Duration>,
    /// Whether peers know of the ownership, so that the shard may be opened. If it were opened
    /// earlier, a broker that has just started might take it too.
    pub(super) is_announced: bool,
    /// Whether the shard was taken from a peer without a handoff, so that the former owner may
    /// still be serving reads.
    pub(super) is_taken_over: bool,
    /// Whether this broker must close the shard and release it, so that it moves to another broker.
    pub(super) is_moving: bool,
    /// When this broker named the shard's next owner; `None` if it is not handing the shard off.
    offered_at: Option<Duration>,
    /// The moving average of the shard's load.
    meter: Meter,
}

impl LocalShard {
    /// The time from which no former owner can serve reads any more. Returns `None` if that is not
    /// known yet, because the claim is not published.
    pub(super) fn settled_at(&self) -> Option<Duration> {
        if !self.is_taken_over {
            return Some(Duration::ZERO);
        }
        Some(self.published_at? + READ_LEASE)
    }
}

impl State {
    pub(super) fn view(&self, id: u32, now: Duration) -> View<'_> {
        View {
            id,
            shard_count: self.shard_count,
            me: &self.me,
            others: &self.others,
            drained: &self.drained,
            now,
        }
    }

    /// Whether a healthy peer could have taken the shards of this broker, whose ID is `id`, when
    /// the peers were last observed.
    pub(super) fn had_healthy_peer(&self, id: u32) -> bool {
        self.view(id, self.observed_at).has_healthy_peer()
    }

    /// Whether this broker, whose ID is `id`, owns a shard that it cannot serve, although a peer
    /// could.
    pub(super) fn should_step_down(&self, id: u32) -> bool {
        self.me.owns.iter().any(|shard| self.health.is_impaired(*shard))
            && self.had_healthy_peer(id)
    }

    /// Whether a newly owned shard needs another round before it may be opened.
    pub(super) fn is_announcing(&self) -> bool {
        self.shards.values().any(|local| local.since.is_some() && !local.is_announced)
    }

    /// Returns the shards that may be handed off now, each with the time at which it was acquired.
    /// A shard qualifies only once the read lease of its former owner has ended, since the receiver
    /// of a handoff waits for no lease.
    pub(super) fn movable(&self, now: Duration) -> BTreeMap<ShardId, Duration> {
        let settled =
            self.shards.iter().filter(|(_, local)| local.settled_at().is_some_and(|at| at <= now));
        settled.filter_map(|(shard, local)| Some((*shard, local.since?))).collect()
    }

    /// Measures the loads of the owned shards if that is due, and publishes those that have changed
    /// enough.
    pub(super) fn measure(&mut self, now: Duration) {
        if now < self.measured + MEASURE_EVERY {
            return;
        }
        self.measured = now;
        for (shard, local) in self.shards.iter_mut().filter(|(_, local)| !local.is_moving) {
            let Some(published) = self.me.loads.get_mut(shard) else { continue };
            let load = local.meter.sample(local.ownership.work(), *published, now);
            if std::mem::replace(published, load) != load {
                self.revision += 1;
            }
        }
    }

    /// Updates and returns the newest CSN of each shard that this broker or a retired one has
    /// owned.
    pub(super) fn newest(&mut self) -> BTreeMap<ShardId, u64> {
        for (shard, local) in self.shards.iter().filter(|(_, local)| local.since.is_some()) {
            let newest = self.newest.entry(*shard).or_default();
            *newest = local.ownership.newest().max(*newest);
        }
        self.newest.clone()
    }

    /// Records that this `version` of a shard's contents is in the store, so that the next
    /// heartbeat announces it. Returns the version that this broker announced before.
    pub(super) fn published(
        &mut self,
        shard: ShardId,
        version: ContentsVersion,
    ) -> Option<ContentsVersion> {
        if self.versions.get(&shard) == Some(&version) {
            self.unpublished.remove(&shard);
        }
        self.revision += 1;
        self.me.contents.insert(shard, version)
    }

    /// Records the current symptoms of this broker, whose ID is `id`, and updates the health that
    /// it publishes. `stalled` has the shards whose store requests are slow or fail.
    pub(super) fn assess_health(&mut self, id: u32, stalled: &BTreeSet<ShardId>, now: Duration) {
        let mut health = std::mem::take(&mut self.health);
        let view = self.view(id, now);
        for shard in stalled.intersection(&self.me.owns) {
            health.record(Scope::Shard(*shard), Impairment::Store, now);
        }
        if view.is_isolated() {
            health.record(Scope::Broker, Impairment::Isolated, now);
        }
        health.advance(now, |shard| view.shard_status(shard));

        let shards = (0..self.shard_count).map(ShardId);
        let impaired: BTreeSet<_> =
            shards.clone().filter(|shard| health.is_impaired(*shard)).collect();
        let probation: BTreeSet<_> =
            shards.filter(|shard| health.is_on_probation(*shard)).collect();
        if self.me.impaired != impaired || self.me.probation != probation {
            self.me.impaired = impaired;
            self.me.probation = probation;
            self.revision += 1;
        }
        self.health = health;
    }

    /// Records a failed round as a symptom, and restarts the timeouts of all peers that are not
    /// dead yet. A peer with the same fault stops its heartbeats, and taking its shards would help
    /// no client.
    pub(super) fn record_failed_round(&mut self, now: Duration) {
        self.health.record(Scope::Broker, Impairment::Store, now);
        for peer in self.others.values_mut().filter(|peer| !peer.is_dead(self.observed_at)) {
            peer.changed = self.observed_at;
        }
    }

    /// Discounts the time in which this broker was not polling from each peer's time without a
    /// heartbeat. Otherwise, the first broker to recover from an outage of the store would consider
    /// all others dead.
    fn excuse_unobserved_time(&mut self, now: Duration) {
        let elapsed = now.saturating_sub(self.observed_at);
        let mut observed = elapsed.min(TIMELY_ROUND);
        if self.health.is_unsteady() {
            observed /= UNSTEADY_PATIENCE;
        }
        for peer in self.others.values_mut() {
            peer.changed += elapsed - observed;
        }
        self.observed_at = now;
    }

    /// Updates the view of the peers from the heartbeats that a poll has `found`.
    pub(super) fn record_heartbeats(&mut self, found: PolledHeartbeats, now: Duration) {
        self.excuse_unobserved_time(now);
        // A peer whose object was deleted times out like any other.
        self.others.retain(|id, seen| found.contains_key(id) || !seen.is_dead(now));
        self.objects.retain(|id, _| found.contains_key(id));
        for (id, PolledHeartbeat { object, member }) in found {
            let is_changed = self.objects.get(&id) != Some(&object);
            self.objects.insert(id, object);
            if let Some(member) = member {
                self.others.insert(id, Peer { member, changed: now });
            } else if is_changed && let Some(seen) = self.others.get_mut(&id) {
                seen.changed = now;
            }
        }
    }

    /// Renews the read lease of each owned shard, unless a peer disputes it. The round started at
    /// `begin`, and wrote the state `published`.
    ///
    /// Also decides when a newly owned shard may be opened: only after a round that began once its
    /// claim was published. Of two brokers that take a shard at once, at least one thus sees the
    /// other, and withdraws.
    pub(super) fn confirm(&mut self, id: u32, begin: Duration, published: &Member, now: Duration) {
        let view = View {
            id,
            shard_count: self.shard_count,
            me: &self.me,
            others: &self.others,
            drained: &self.drained,
            now,
        };
        let mut withdrawn = Vec::new();
        for (shard, local) in &mut self.shards {
            if published.owns.contains(shard) || published.claims.contains(shard) {
                local.published_at.get_or_insert(now);
            }
            if !published.owns.contains(shard) {
                continue;
            }
            if !local.is_announced && view.has_other_owner(*shard) {
                withdrawn.push(*shard);
                continue;
            }
            local.is_announced |= local.published_at.is_some_and(|at| at < begin);
            if view.is_disputed(*shard) {
                local.ownership.dispute();
            } else {
                local.ownership.confirm(begin, READ_LEASE);
            }
        }

        for shard in withdrawn {
            self.shards.remove(&shard);
            self.me.owns.remove(&shard);
            self.revision += 1;
        }
    }

    /// Takes, claims and hands off the shards that `plan` lists, and updates the state to publish.
    pub(super) fn apply_plan(&mut self, plan: Plan, bucket: &Bucket, now: Duration) {
        let Plan { owns, claims, received, handoffs, move_wanted_since } = plan;
        let before = self.me.clone();
        self.move_wanted_since = move_wanted_since;

        self.shards.retain(|shard, local| {
            local.since.is_some() || owns.contains(shard) || claims.contains(shard)
        });
        for shard in owns.union(&claims) {
            let local = self.shards.entry(*shard).or_insert_with(|| LocalShard {
                ownership: Arc::new(Ownership::unconfirmed(&bucket.shard_location(*shard))),
                since: None,
                published_at: None,
                is_announced: false,
                is_taken_over: false,
                is_moving: false,
                offered_at: None,
                meter: Meter::default(),
            });
            if owns.contains(shard) && local.since.is_none() {
                local.since = Some(now);
                // A handoff has kept all other brokers from taking the shard or renewing a lease on
                // it, including dead ones whose last heartbeat still lists it.
                local.is_announced = received.contains(shard);
                local.is_taken_over = !received.contains(shard)
                    && self.others.values().any(|peer| peer.member.owns.contains(shard));

                // Continue from the load that was most recently published for the shard.
                let loads = self
                    .others
                    .values()
                    .filter_map(|peer| Some((peer.changed, *peer.member.loads.get(shard)?)));
                let load = loads.max().map_or(0, |(_, load)| load);
                local.meter = Meter::new(load, now);
                self.me.loads.insert(*shard, load);
            }
        }

        for (shard, local) in &mut self.shards {
            if !handoffs.contains_key(shard) {
                local.offered_at = None;
            } else if let Some(offered_at) = local.offered_at {
                // By then the peers have seen the handoff, and poll quickly.
                local.is_moving |= now >= offered_at + HEARTBEAT_INTERVAL;
            } else {
                local.offered_at = Some(now);
                local.ownership.prepare_to_leave();
            }
        }

        // A moving shard stays owned until it is released.
        self.me.loads.retain(|shard, _| owns.contains(shard) || handoffs.contains_key(shard));
        self.me.owns = owns;
        self.me.claims = claims;
        self.me.handoffs = handoffs;
        if self.me != before {
            self.revision += 1;
        }
    }
}

/// Reads all heartbeats, and returns the highest CSN that any broker has published for a shard. The
/// shard's log must reach at least that far. Returns 0 if there is none.
pub(crate) async fn last_published_csn(
    bucket: &Bucket,
    shard: ShardId,
) -> Result<Csn, object_store::Error> {
    let store = bucket.store();
    let dir = bucket.path(DIRECTORY);
    let objects: Vec<_> = store.list(Some(&dir)).try_collect().await?;
    let heartbeats = objects.iter().filter(|object| decode_name(&object.location).is_some());
    let reads: Vec<_> = heartbeats.map(|object| read(&*store, &object.location)).collect();

    let mut newest = 0;
    for json in join_all(reads).await {
        let Some(json) = json? else { continue };
        match serde_json::from_slice::<Heartbeat>(&json) {
            Ok(beat) => newest = newest.max(beat.newest.get(&shard).copied().unwrap_or_default()),
            Err(error) => tracing::warn!(%error, "failed to decode a heartbeat"),
        }
    }
    Ok(Csn(newest))
}
